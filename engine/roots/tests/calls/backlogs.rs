//! Promises that are resolved faster than their function takes its calls.

use halfmoon::Function;
use halfmoon_roots::command::{Invoke, Invoked, Wait};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::wait::Ready;

use super::launches::{HOUR_NS, returns};
use super::suspended::{HEIR, app_with};
use super::{AWAKE_MAX, Gate, TestEngine, keyed};

/// More calls than an engine wakes at once.
const CALLS: usize = 3 * AWAKE_MAX;

impl TestEngine {
    fn ready_roots(&self) -> usize {
        self.wait_keys().iter().filter_map(|key| Ready::parse(key)).count()
    }
}

#[test]
fn the_backlog_of_one_function_is_late_by_itself_and_outlasts_its_engine() {
    let gate = Gate::default();
    let waiter = |name, gate: Gate| {
        let function = Function::new(name, move |ctx, _| {
            ctx.promise("promises", "p", None)?;
            gate.pass();
            Ok(Vec::new())
        });
        function.waits().concurrency(1).timeout(std::time::Duration::from_mins(10))
    };
    let app = app_with(waiter("f", gate.clone())).function_with(waiter("idle", Gate::new_open()));
    let mut engine = TestEngine::new(app);

    let mut start = |function, number: usize| {
        let request = Invoke { wait: Wait::Accepted, ..keyed(function, &number.to_string(), b"") };
        let id = request.id;
        assert_eq!(engine.call(request), Invoked::Accepted);
        id
    };
    let slow: Vec<_> = (0..CALLS).map(|number| start("f", number)).collect();
    let idle: Vec<_> = (0..8).map(|number| start("idle", number)).collect();
    engine.trim_once_suspended();

    engine.resolve("promises", b"");
    let is_marker = |key: &Vec<u8>| key[0] == halfmoon_wire::wait::MARKER;
    // The engine has a marker for two virtual seconds at most. It needs no worker to delete it.
    for _ in 0..20 {
        if engine.wait_keys().iter().any(is_marker) {
            engine.rounds(100);
        }
    }
    assert!(!engine.wait_keys().iter().any(is_marker), "the marker waits for the backlog");
    idle.into_iter().for_each(|id| assert_eq!(engine.end_of(id), returns("")));
    assert!(engine.ready_roots() > 0);

    engine.pass(HOUR_NS);
    engine.until("the metric", |engine| engine.counted(|m| &m.wake_backlog_seconds) >= 3600);

    // The heir has to find the ready roots in the state store.
    engine.inner.drain();
    gate.open();
    engine.trim_once_suspended();
    assert!(engine.ready_roots() > 0);
    let mut engine = engine.replaced_by(HEIR);
    slow.into_iter().for_each(|id| assert_eq!(engine.end_of(id), returns("")));
    engine.until("an empty wait table", |engine| engine.wait_keys().is_empty());
}

#[test]
fn each_planted_bug_is_found() {
    let test = the_backlog_of_one_function_is_late_by_itself_and_outlasts_its_engine;
    assert_found(&[("MarkerWaitsForRoom", test)]);
}
