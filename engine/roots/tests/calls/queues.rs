//! Functions in queues. An input such as `["a",1]` has a key, and a number by which the test knows its call.

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use halfmoon::{App, Error, Function, Limits, Queue};
use halfmoon_api::queues::{self, QueuesQuery};
use halfmoon_registry::manifest::Manifest;
use halfmoon_roots::command::{
    Command, Deployed, Ended, Invoke, Invoked, NotDone, RootStatus, Wait,
};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::{InstanceId, wait};
use tokio::sync::oneshot;

use super::launches::HOUR_NS;
use super::providers::{Provider, tries};
use super::suspended::{HEIR, app_with};
use super::{Gate, TestEngine, keyed, returned};

const KEYED: Queue = Queue::new("q").by("/0");
const HOUR: Duration = Duration::from_hours(1);

/// The inputs of the attempts that have begun, in their order.
#[derive(Clone, Default)]
struct Begun(Arc<Mutex<Vec<String>>>);

impl Begun {
    /// A function `f` that notes its input. A call with the number 1 then waits at the gate.
    fn function(&self, gate: &Gate) -> Function {
        self.named("f", gate)
    }

    fn named(&self, name: &str, gate: &Gate) -> Function {
        let (begun, gate) = (self.clone(), gate.clone());
        let function = Function::new(name, move |_, input| {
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

    /// Does something, and waits for its append. The log gets that in [`Self::let_appends_in`].
    fn hold_append<T>(&mut self, act: impl FnOnce(&mut Self) -> T) -> T {
        self.world.sequencer().loses_appends = true;
        let (seen, acted) = (self.world.sequencer().appends_seen, act(self));
        self.until("an append", |engine| engine.world.sequencer().appends_seen > seen);
        acted
    }

    fn let_appends_in(&mut self) {
        self.world.sequencer().loses_appends = false;
        self.world.sequencer().drop_lanes();
    }

    fn begin_release(&mut self, app: &App) -> oneshot::Receiver<Deployed> {
        self.begin_deploy(Manifest::parse(app.manifest().as_bytes()).unwrap(), None, b"new", false)
    }

    /// Waits until all keys that the log has written to the wait table are deleted.
    pub(super) fn until_nothing_is_left(&mut self) {
        self.until("an empty wait table", |engine| {
            let entries = engine.entries();
            let writes = entries.iter().flat_map(|entry| entry.writes());
            let writes = writes.filter(|(object, _)| *object.table == *wait::TABLE);
            let last: std::collections::BTreeMap<_, _> = writes.collect();
            last.values().all(Option::is_none)
        });
    }
}

/// An engine at which the call `a1` waits at the gate, and `a2` to `a4` behind it.
fn with_line() -> (TestEngine, Begun, Gate, [InstanceId; 4]) {
    let (begun, gate) = (Begun::default(), Gate::default());
    let mut engine = TestEngine::new(app_with(begun.function(&gate).queue(KEYED)));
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
    let mut engine = TestEngine::new(app_with(function.queue(KEYED)));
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
    let mut engine = TestEngine::new(app_with(function.max_attempts(1).queue(KEYED)));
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
    let (provider, minute) = (Provider::refusing(2), Duration::from_mins(1));
    let function = provider.function("f").queue(KEYED.at_once(8).rate(1, minute));
    let mut engine = TestEngine::new(app_with(function));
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
fn an_undo_call_does_not_wait_for_the_rate_of_the_function_that_has_noted_it() {
    let minute = Duration::from_mins(1);
    for (limits, is_cancelled) in
        [(tries(1), false), (tries(9), true), (Limits::new().retry_for(minute), false)]
    {
        let (pay, refund) = (Provider::away(), Provider::away_for(minute));
        let paying = pay.clone();
        let function = Function::new("f", move |ctx, _| {
            ctx.undo("refund", "");
            paying.charge(ctx.limit_next(limits))
        });
        let app = app_with(function.waits().queue(KEYED.rate(1, HOUR)));
        let mut engine = TestEngine::new(app.function_with(refund.function("refund")));
        let id = engine.enter("a", 1);
        engine.until("the request", |_| pay.requests() == 1);

        // The undo call fails, too. Its root is suspended, and does not wait for the rate then either.
        for minutes in 0..3 {
            engine.until("a rest", |engine| engine.inner.unfinished() == 0);
            if is_cancelled && minutes == 0 {
                engine.cancel(id);
            }
            engine.pass(HOUR_NS / 30);
            engine.go_on_for(Duration::from_millis(300));
        }
        engine.until("a rest", |engine| engine.inner.unfinished() == 0);
        assert!(pay.requests() == 1 && refund.requests() >= 2, "{limits:?}: {}", refund.requests());
    }
}

#[test]
fn a_function_that_goes_on_after_its_last_try_waits_for_the_rate() {
    let provider = Provider::refusing(1);
    let paying = provider.clone();
    let function =
        Function::new("f", move |ctx, _| match paying.charge(ctx.limit_next(tries(1))) {
            Err(Error::InDoubt(_)) => paying.charge(ctx),
            other => other,
        });
    let mut engine = TestEngine::new(app_with(function.queue(KEYED.rate(1, HOUR))));
    let id = engine.enter("a", 1);
    engine.until("a rest", |engine| provider.requests() > 0 && engine.inner.unfinished() == 0);
    assert_eq!(provider.requests(), 1);

    engine.pass(2 * HOUR_NS);
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("receipt".into()), 2));
}

#[test]
fn a_release_that_changes_the_keys_is_refused_while_the_queue_has_calls() {
    let (mut engine, begun, gate, calls) = with_line();
    let changes = [
        ("f", Queue::new("q").by("/1")),
        ("f", Queue::new("other").by("/0")),
        ("renamed", Queue::new("q")),
        ("f", Queue::new("q")),
    ];
    let manifests =
        changes.map(|(name, queue)| app_with(begun.named(name, &gate).queue(queue)).manifest());
    for manifest in &manifests {
        let Err(NotDone::Refused(why)) = engine.deploy_with(manifest, None, b"new", false) else {
            panic!("{manifest}")
        };
        assert!(why.contains("in place of the queue q by \"/0\""), "{why}");
    }

    gate.open();
    engine.end_of(calls[3]);
    engine.deploy(&manifests[0], None, b"new");
}

#[test]
fn a_release_of_other_keys_is_refused_if_a_call_enters_after_its_check() {
    let app = |queue| app_with(Begun::default().function(&Gate::new_open()).queue(queue));
    let mut engine = TestEngine::new(app(Queue::new("q")));
    let call = engine.hold_append(|engine| engine.invoke(request("a", 1)));
    let release = engine.hold_append(|engine| engine.begin_release(&app(KEYED)));
    engine.let_appends_in();
    assert_matches!(engine.answer(release), Err(NotDone::Refused(_)));
    assert!(returned(&engine.answer(call)).is_some());
}

#[test]
fn calls_that_a_release_of_other_keys_overtakes_enter_their_new_lines() {
    let (begun, gate) = (Begun::default(), Gate::default());
    let app = |queue| {
        let gate = gate.clone();
        let spawner = Function::new("spawner", move |ctx, input| {
            gate.pass();
            ctx.spawn("f", input).map(|_| Vec::new())
        });
        app_with(begun.function(&Gate::new_open()).queue(queue))
            .function_with(spawner.timeout(HOUR / 6))
    };
    let mut engine = TestEngine::new(app(Queue::new("q")));
    let start_at_ns = Some(engine.world.log.borrow().clock_ns + HOUR_NS);
    engine.call(Invoke { wait: Wait::Accepted, start_at_ns, ..request("a", 1) });
    engine.until_waiting(1);
    engine.start_with("spawner", r#"["a",2]"#);
    engine.until_at_gate(&gate, 1);

    let release = engine.hold_append(|engine| engine.begin_release(&app(KEYED)));
    engine.hold_append(|engine| engine.pass(2 * HOUR_NS));
    engine.hold_append(|_| gate.open());
    // The first of these would be a holder, and the second a waiter.
    let _callers = [3, 4].map(|number| {
        engine.hold_append(|engine| {
            engine.invoke(Invoke { wait: Wait::Accepted, ..request("a", number) })
        })
    });
    engine.let_appends_in();
    engine.answer(release).unwrap();

    engine.until("all calls", |_| begun.0.lock().unwrap().len() == 4);
    let entries = engine.entries();
    let mut places = entries.iter().flat_map(|it| it.inits()).filter_map(|it| it.queuing.as_ref());
    assert!(places.all(|it| it.key == b"a"));
}

#[test]
fn old_code_spawns_into_the_line_that_a_key_has_now() {
    let (begun, gate) = (Begun::default(), Gate::default());
    let app = |queue| {
        let spawner = Function::new("spawner", |ctx, input| {
            ctx.promise("promises", "p", None)?;
            ctx.spawn("f", input).map(|_| Vec::new())
        });
        app_with(begun.function(&gate).queue(queue)).function_with(spawner.waits())
    };
    let mut engine = TestEngine::new(app(Queue::new("q")));
    let spawner = engine.start_with("spawner", r#"["a",2]"#);
    engine.deploy(&app(KEYED).manifest(), None, b"new");
    engine.enter("a", 1);
    engine.resolve("promises", b"go");
    engine.end_of(spawner);
    engine.go_on_for(Duration::from_millis(100));

    assert_eq!(engine.counted(|m| &m.suspended_waiting), 1);
    gate.open();
    engine.until("both calls", |_| begun.all() == "a1 a2");
}

#[test]
fn the_waiters_of_a_removed_function_run_its_last_version() {
    let (mut engine, begun, gate, calls) = with_line();
    let is_kept = |engine: &mut TestEngine, binary: &[u8]| {
        engine.deploy(&App::new().function("mark", |_, _| Ok(Vec::new())).manifest(), None, binary);
        engine.ask(Command::ListVersions).versions.len() > 1
    };
    engine.undeploy("f");
    assert!(is_kept(&mut engine, b"second"));

    gate.open();
    assert_eq!((engine.end_of(calls[3]), &*begun.all()), (done(), "a1 a2 a3 a4"));
    engine.go_on_for(Duration::from_secs(2));
    assert!(!is_kept(&mut engine, b"third"));
}

#[test]
fn overdue_starts_of_all_functions_enter_in_the_order_of_their_times() {
    let (begun, gate, count) = (Begun::default(), Gate::new_open(), 70);
    let app = app_with(begun.function(&gate).queue(KEYED));
    let mut engine = TestEngine::new(app.function_with(begun.named("g", &gate).queue(KEYED)));
    let first_ns = engine.world.log.borrow().clock_ns + HOUR_NS;
    for number in (0..count).rev() {
        let function = keyed(if number % 3 == 0 { "g" } else { "f" }, "", b"").function;
        let start_at_ns = Some(first_ns + u64::from(number));
        engine.call(Invoke { wait: Wait::Accepted, function, start_at_ns, ..request("a", number) });
    }
    engine.trim_once_suspended();

    engine.world.log.borrow_mut().clock_ns += 2 * HOUR_NS;
    let mut engine = engine.replaced_by(HEIR);
    let in_order: Vec<_> = (0..count).map(|number| format!("a{number}")).collect();
    engine.until("all calls", |_| begun.0.lock().unwrap().len() == in_order.len());
    assert_eq!(begun.all(), in_order.join(" "));
}

#[test]
fn in_a_paused_cluster_only_new_calls_get_their_turns() {
    let begun = Begun::default();
    let function = begun.function(&Gate::new_open()).queue(KEYED.rate(1, HOUR));
    let mut engine = TestEngine::new(app_with(function));
    let [first, old] = [1, 2].map(|number| engine.enter("a", number));
    engine.end_of(first);
    engine.until_waiting(1);

    engine.inner.pause();
    engine.pass(2 * HOUR_NS);
    let new = engine.enter("b", 1);
    engine.go_on_for(Duration::from_secs(1));
    assert_eq!((engine.end_of(new), &*begun.all()), (done(), "a1 b1"));
    engine.inner.end_pause();
    assert_eq!(engine.end_of(old), done());
}

#[test]
fn an_input_without_its_key_is_refused_and_nothing_is_recorded() {
    let function = Begun::default().function(&Gate::default());
    let mut engine = TestEngine::new(app_with(function.queue(KEYED)));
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
    let mut engine = TestEngine::new(app);
    let id = engine.enter("a", 1);
    let Ended::Failed(error) = engine.end_of(id) else { panic!("it is not refused") };
    assert!(error.contains("last would wait for f, which waits for it"), "{error}");
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("RetryIgnoresRate", a_rate_counts_retries_and_holds_no_root_meanwhile),
        (
            "UndoWaitsForRate",
            an_undo_call_does_not_wait_for_the_rate_of_the_function_that_has_noted_it,
        ),
        ("DebtUnpaid", a_function_that_goes_on_after_its_last_try_waits_for_the_rate),
        ("ReleaseSplitsKey", a_release_that_changes_the_keys_is_refused_while_the_queue_has_calls),
        ("ReleaseMissesEntry", a_release_of_other_keys_is_refused_if_a_call_enters_after_its_check),
        ("EntryMissesRelease", calls_that_a_release_of_other_keys_overtakes_enter_their_new_lines),
        ("SpawnedIntoOldLine", old_code_spawns_into_the_line_that_a_key_has_now),
        ("BinaryOfWaiterDropped", the_waiters_of_a_removed_function_run_its_last_version),
        ("EntriesInAnyOrder", overdue_starts_of_all_functions_enter_in_the_order_of_their_times),
        ("AncestorsForgotten", a_call_cannot_wait_for_an_ancestor),
    ]);
}
