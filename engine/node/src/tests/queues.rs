//! Functions in queues. An input such as `["a",1]` has a key, and a number by which the test knows its call.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use halfmoon::{App, Error, Function, Queue};
use halfmoon_api::queues::{self, QueuesQuery};
use halfmoon_roots::command::{Command, Ended, Invoke, Invoked, RootStatus, Wait};
use halfmoon_wire::broken::Broken;
use halfmoon_wire::version::WAITING;
use halfmoon_wire::{InstanceId, wait};
use tokio::sync::oneshot;

use super::providers::Provider;
use super::suspended::app_with;
use super::{Gate, TestEngine, assert_found, keyed, returned};

const KEYED: Queue = Queue::new("q").by("/0");
const HOUR: Duration = Duration::from_secs(3600);

/// The inputs of the attempts that have begun, in their order.
#[derive(Clone, Default)]
struct Begun(Arc<Mutex<Vec<String>>>);

impl Begun {
    /// A function `f` that notes its input. A call with the number 1 then waits at the gate.
    fn function(&self, gate: &Gate) -> Function {
        let (begun, gate) = (self.clone(), gate.clone());
        let function = Function::new("f", move |_, input| {
            let (key, number): (String, u32) = serde_json::from_slice(input)?;
            begun.0.lock().unwrap().push(format!("{key}{number}"));
            if number == 1 {
                gate.pass();
            }
            Ok(Vec::new())
        });
        function.timeout(HOUR / 6)
    }

    fn all(&self) -> String {
        self.0.lock().unwrap().join(" ")
    }
}

fn request(key: &str, number: u32) -> Invoke {
    let input = format!("[{key:?},{number}]");
    keyed("f", &input, input.as_bytes())
}

fn done() -> Ended {
    Ended::Returned("".into())
}

impl TestEngine {
    fn enter(&mut self, key: &str, number: u32) -> InstanceId {
        let request = Invoke { wait: Wait::Accepted, ..request(key, number) };
        let id = request.id;
        assert_eq!(self.call(request), Invoked::Accepted);
        id
    }

    /// The queue `q` with its keys, once this many calls are suspended in it.
    fn queue_with(&mut self, waiting: u64) -> queues::Queue {
        let mut found = None;
        self.until("the waiters", |engine| {
            let (reply, answer) = oneshot::channel();
            let query = QueuesQuery { name: Some("q".to_owned()), key: None };
            engine.carry_out(Command::ListQueues(query, reply));
            found = engine.answer(answer).ok().and_then(|mut all| all.queues.pop());
            let is_listed = |it: &queues::Queue| it.waiting == waiting;
            found.as_ref().is_some_and(is_listed) && engine.inner.unfinished() <= 1
        });
        found.unwrap()
    }

    /// Waits until all keys that the log has written to the wait table are deleted.
    fn until_nothing_is_left(&mut self) {
        self.until("an empty wait table", |engine| {
            let entries = engine.entries();
            let writes = entries.iter().flat_map(|entry| entry.writes());
            let writes = writes.filter(|(object, _)| object.table == wait::TABLE);
            let last: std::collections::BTreeMap<_, _> = writes.collect();
            last.values().all(Option::is_none)
        });
    }
}

/// An engine at which the call `a1` waits at the gate, and `a2` to `a4` behind it.
fn with_line() -> (TestEngine, Begun, Gate, [InstanceId; 4]) {
    let (begun, gate) = (Begun::default(), Gate::default());
    let mut engine = TestEngine::with_waits(app_with(begun.function(&gate).queue(KEYED)));
    let calls = [1, 2, 3, 4].map(|number| engine.enter("a", number));
    engine.until_at_gate(&gate, 1);
    engine.queue_with(3);
    (engine, begun, gate, calls)
}

#[test]
fn the_calls_of_a_key_run_in_their_order_and_delay_no_other_key() {
    let (mut engine, begun, gate, calls) = with_line();
    assert_eq!(returned(&engine.call(request("b", 2))), Some(&[][..]));

    gate.open();
    assert_eq!((engine.end_of(calls[3]), &*begun.all()), (done(), "a1 b2 a2 a3 a4"));
    engine.until_nothing_is_left();
}

#[test]
fn calls_of_a_free_key_are_not_suspended_even_if_they_come_together() {
    let function = Begun::default().function(&Gate::new_open());
    let mut engine = TestEngine::with_waits(app_with(function.queue(KEYED)));
    for answer in [1, 2, 3].map(|number| engine.invoke(request("a", number))) {
        assert_eq!(returned(&engine.answer(answer)), Some(&[][..]));
    }
    assert_eq!(engine.counted(|m| &m.suspensions_total), 0);
}

#[test]
fn a_line_outlasts_its_engine_and_a_waiter_that_is_cancelled_never_runs() {
    let (mut engine, begun, gate, calls) = with_line();
    engine.cancel(calls[2]);
    assert_eq!(engine.end_of(calls[2]), Ended::Cancelled);

    let mut engine = engine.killed();
    engine.until_at_gate(&gate, 2);
    gate.open();
    assert_eq!((engine.end_of(calls[3]), &*begun.all()), (done(), "a1 a1 a2 a4"));
    engine.until_nothing_is_left();
}

#[test]
fn a_queue_shows_who_runs_and_a_waiter_whom_it_waits_for() {
    let (mut engine, _, gate, calls) = with_line();
    let queue = engine.queue_with(3);
    let [key] = &queue.keys[..] else { panic!("{queue:?}") };
    assert_eq!((queue.running, &*key.key, key.running, key.waiting), (1, "a", 1, 3));
    assert!(key.calls.iter().map(|call| call.id.parse().ok()).eq(calls.map(Some)));

    let RootStatus::Waiting { what, .. } = engine.status(calls[2]) else { panic!() };
    assert!(
        what.ends_with(&format!("the queue q with the key \"a\", behind {}", calls[0])),
        "{what}"
    );
    gate.open();
}

#[test]
fn a_parked_call_holds_up_its_key_until_it_is_cancelled_and_the_status_says_so() {
    let function = Function::new("f", |_, input| match input.ends_with(b"1]") {
        true => Err(Error::retry("away")),
        false => Ok(Vec::new()),
    });
    let mut engine = TestEngine::with_waits(app_with(function.max_attempts(1).queue(KEYED)));
    let [first, second] = [1, 2].map(|number| engine.enter("a", number));
    engine.trim_once_suspended();

    let stall = format!("with the key \"a\" stands still behind the parked call {first}");
    let problems = |engine: &TestEngine| halfmoon_roots::describe(&engine.inner).problems;
    engine.until("the problem", |engine| problems(engine).iter().any(|it| it.contains(&stall)));
    engine.cancel(first);
    assert_eq!(engine.end_of(second), done());
}

#[test]
fn a_release_with_a_higher_limit_lets_more_calls_run() {
    let (mut engine, begun, gate, calls) = with_line();
    let wider = app_with(begun.function(&gate).queue(KEYED.at_once(2)));
    engine.deploy(&wider.manifest(), None, super::BINARY);
    let last = engine.enter("a", 5);
    assert_eq!((engine.end_of(last), &*begun.all()), (done(), "a1 a2 a3 a4 a5"));
    gate.open();
    assert_eq!(engine.end_of(calls[0]), done());
}

#[test]
fn a_rate_counts_retries_and_holds_no_root_meanwhile() {
    let (provider, minute) = (Provider::refusing(2), Duration::from_secs(60));
    let function = provider.function("f").queue(KEYED.at_once(8).rate(1, minute));
    let mut engine = TestEngine::with_waits(app_with(function));
    let id = engine.enter("a", 1);
    for so_far in 1..=3 {
        engine.until("a request", |engine| {
            assert!(!matches!(engine.status(id), RootStatus::Parked { .. }));
            provider.requests() >= so_far
        });
        engine.until("a rest", |engine| engine.inner.unfinished() == 0);
        engine.go_on_for(Duration::from_secs(2));
        assert_eq!(provider.requests(), so_far);
        engine.world.log.borrow_mut().clock_ns += u64::try_from(minute.as_nanos()).unwrap();
    }
    assert_eq!(engine.end_of(id), Ended::Returned("receipt".into()));
    engine.until_nothing_is_left();
}

#[test]
fn an_input_without_its_key_is_refused_and_nothing_is_recorded() {
    let function = Begun::default().function(&Gate::default());
    let mut engine = TestEngine::with_waits(app_with(function.queue(KEYED)));
    let why = "f is in the queue q, and the input has no key at /0".to_owned();
    assert_eq!(engine.call(keyed("f", "key", b"[]")), Invoked::WithoutKey(why));
    assert_eq!(engine.entries(), []);
}

#[test]
fn a_call_cannot_wait_for_an_ancestor() {
    let calling = |name, callee: &'static str| {
        Function::new(name, move |ctx, input| Ok(ctx.call(callee, input)?.to_vec())).waits()
    };
    let app = App::new()
        .function_with(calling("f", "middle").queue(KEYED.at_once(2)))
        .function_with(calling("middle", "last"))
        .function_with(Function::new("last", |_, _| Ok(Vec::new())).queue(KEYED.at_once(2)));
    let mut engine = TestEngine::with_waits(app);
    let id = engine.enter("a", 1);
    let Ended::Failed(error) = engine.end_of(id) else { panic!("it is not refused") };
    assert!(error.contains("last would wait for f, which waits for it"), "{error}");
}

#[test]
#[should_panic(expected = "queue")]
fn a_queue_is_not_deployed_before_all_nodes_know_queues() {
    let function = Begun::default().function(&Gate::default());
    TestEngine::with_version(app_with(function.queue(KEYED)), WAITING);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        (Broken::RetryIgnoresRate, a_rate_counts_retries_and_holds_no_root_meanwhile),
        (Broken::AncestorsForgotten, a_call_cannot_wait_for_an_ancestor),
    ]);
}
