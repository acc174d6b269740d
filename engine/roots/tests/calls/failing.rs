//! Invocations that fail. They are tried again for a long time, go on once the cause is mended, and can be
//! cancelled.

use std::assert_matches;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function};
use halfmoon_client::testing::{ENGINE, INCARNATION};
use halfmoon_registry::manifest::Version;
use halfmoon_roots::command::{
    Cancelled, Choice, Command, Ended, Filter, Invoked, Restarted, RootStatus, State,
};
use halfmoon_wire::{Incarnation, InstanceId, NodeId};
use tokio::sync::oneshot;

use super::{Gate, TestEngine, assert_cancelled, assert_parked, keyed, returned, unkeyed};

/// The engine that takes over from [`ENGINE`].
const HEIR: (NodeId, Incarnation) = (NodeId(10), Incarnation(1));
const MENDED_BINARY: &[u8] = b"what is deployed after the failure";

/// What the function does.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Behaviour {
    /// The function writes, and then asks for another attempt.
    #[default]
    AskForRetry,
    /// The function writes, and then crashes.
    Crash,
    /// The function writes, waits at the gate, and returns.
    Return,
    /// Like `Return`, but the function has a side effect before its write.
    ReturnWithOtherSteps,
}

/// The function `f`, which does what the test has set.
#[derive(Clone, Default)]
struct ControlledFunction {
    behaviour: Arc<Mutex<Behaviour>>,
    gate: Gate,
}

impl ControlledFunction {
    fn new(behaviour: Behaviour) -> Self {
        let function = Self::default();
        function.set(behaviour);
        function
    }

    fn set(&self, behaviour: Behaviour) {
        *self.behaviour.lock().unwrap() = behaviour;
    }

    /// An app with this function. `limit` sets the limits of the function.
    fn app(&self, limit: impl Fn(Function) -> Function) -> App {
        let Self { behaviour, gate } = self.clone();
        let function = Function::new("f", move |ctx, input| {
            let behaviour = *behaviour.lock().unwrap();
            if behaviour == Behaviour::ReturnWithOtherSteps {
                ctx.side_effect(|| b"no write".to_vec())?;
            }
            ctx.write("t", "k", input)?;
            match behaviour {
                Behaviour::AskForRetry => return Err(Error::retry("the provider is away")),
                Behaviour::Crash => panic!("deliberate failure"),
                Behaviour::Return | Behaviour::ReturnWithOtherSteps => gate.pass(),
            }
            Ok(b"out".to_vec())
        });
        App::new().table("t").function_with(limit(function))
    }
}

fn deploy_mended(engine: &mut TestEngine) {
    let manifest = engine.app.manifest();
    engine.deploy(&manifest, None, MENDED_BINARY);
}

/// The version of the binary that runs now.
fn running_version(engine: &TestEngine) -> Option<Version> {
    let workers = engine.workers.status();
    let busy = workers.into_iter().find(|worker| worker.first_invocation.is_some());
    busy.map(|worker| worker.version)
}

/// Calls the function, which writes something and is parked.
fn call_and_park(engine: &mut TestEngine) -> InstanceId {
    let request = keyed("f", "key", b"in");
    let id = request.id;
    assert_parked(&engine.call(request));
    id
}

#[test]
fn a_root_that_asks_for_retries_for_a_long_time_is_not_parked() {
    let function = ControlledFunction::default();
    function.gate.open();
    let mut engine = TestEngine::new(function.app(|function| function));
    let request = keyed("f", "key", b"in");
    let id = request.id;
    let Invoked::Retrying(retry) = engine.call(request) else { panic!("not retrying") };
    assert_eq!(retry.error, "the provider is away");
    assert!(retry.ends_in_ms.unwrap() > 3_000_000, "{retry:?}");

    engine.until("more attempts", |engine| engine.counted(|m| &m.attempts_total) > 12);
    let unfinished = vec![State::Running, State::Retrying, State::Parked];
    let listing = engine.list(with_states(unfinished));
    assert_eq!(listing.unfinished, [(ENGINE.0, 1)].into());
    let [root] = &listing.listed[..] else { panic!("{listing:?}") };
    assert_eq!(root.state, State::Retrying);
    assert_eq!(root.error.as_deref(), Some("the provider is away"));

    engine.until("a long pause", |engine| {
        let RootStatus::Retrying(retry) = engine.status(id) else { panic!("not retrying") };
        retry.next_in_ms.is_some_and(|ms| ms > 6_000)
    });
    let outcome = engine.call(keyed("f", "key", b"in"));
    assert_matches!(outcome, Invoked::Retrying(_), "a client is answered during the pause");

    function.set(Behaviour::Return);
    engine.until("its end", |engine| matches!(engine.status(id), RootStatus::Ended { .. }));
    assert_eq!(returned(&engine.call(keyed("f", "key", b"in"))), Some(&b"out"[..]));
    assert_eq!(engine.counted(|m| &m.roots_parked_total), 0);
    assert_eq!(engine.inner.resting(), 0);
}

fn with_states(states: Vec<State>) -> Filter {
    Filter { states, function: None, namespaces: None, limit: 9, ids: None, with_suspended: true }
}

#[test]
fn a_failing_call_without_effects_is_given_up() {
    let function = |_: &mut Ctx, _: &[u8]| Err(Error::retry("the provider is away"));
    let mut engine = TestEngine::new(App::new().function("f", function));
    let outcome = engine.call(unkeyed("f", b""));
    assert_matches!(&outcome, Invoked::GaveUp { error } if error.contains("away"));
}

#[test]
fn a_parked_root_is_resumed_with_the_new_version_and_an_heir_keeps_that_version() {
    let function = ControlledFunction::new(Behaviour::Crash);
    let mut engine = TestEngine::new(function.app(|function| function.max_attempts(2)));
    let id = call_and_park(&mut engine);
    deploy_mended(&mut engine);
    function.set(Behaviour::Return);
    engine.resume(id);
    engine.until_at_gate(&function.gate, 1);
    assert_eq!(running_version(&engine), Some(Version::of(MENDED_BINARY)));

    let mut heir = engine.replaced_by(HEIR);
    heir.world.log.borrow_mut().evict((ENGINE, INCARNATION), HEIR);
    heir.until_at_gate(&function.gate, 2);
    assert_eq!(running_version(&heir), Some(Version::of(MENDED_BINARY)), "the log has the choice");
    function.gate.open();
    heir.until("its end", |heir| matches!(heir.status(id), RootStatus::Ended { .. }));
}

#[test]
fn a_root_that_the_new_version_cannot_replay_is_parked_and_goes_on_with_the_old_one() {
    let function = ControlledFunction::new(Behaviour::Crash);
    function.gate.open();
    let mut engine = TestEngine::new(function.app(|function| function.max_attempts(1)));
    let id = call_and_park(&mut engine);
    deploy_mended(&mut engine);
    function.set(Behaviour::ReturnWithOtherSteps);
    engine.resume(id);
    engine.until("the root parked", |engine| engine.counted(|m| &m.roots_parked_total) == 2);
    let RootStatus::Parked { error, .. } = engine.status(id) else { panic!("not parked") };
    assert!(error.contains("step 0 was a write") && error.contains("version=recorded"), "{error}");

    function.set(Behaviour::Return);
    engine.resume_with(id, Some(Choice::Recorded));
    engine.until("its end", |engine| matches!(engine.status(id), RootStatus::Ended { .. }));
}

/// With the first limit, the root is parked after one attempt. With the second, it waits for its next
/// attempt.
#[test]
fn a_root_without_a_running_attempt_is_cancelled_at_once_and_not_attempted_again() {
    for limit in [|function: Function| function.max_attempts(1), |function| function] {
        let function = ControlledFunction::new(Behaviour::Crash);
        let mut engine = TestEngine::new(function.app(limit));
        let request = keyed("f", "key", b"in");
        let id = request.id;
        let outcome = engine.call(request);
        assert_matches!(outcome, Invoked::Parked { .. } | Invoked::Retrying(_));
        engine.until("the end of its attempt", |engine| engine.inner.is_quiet());

        let attempts = engine.counted(|m| &m.attempts_total);
        let end = engine.cancel(id).unwrap();
        assert_cancelled(&engine.answer(end));
        engine.until("its Finish", |engine| engine.inner.unfinished_of_cluster() == 0);
        engine.until("its end", |engine| engine.inner.unfinished() == 0);
        assert_eq!(engine.inner.least_horizon(), None, "the safe point is released");
        assert_eq!(engine.counted(|m| &m.attempts_total), attempts);

        let listed = engine.list(with_states(vec![State::Cancelled])).listed;
        let [cancelled] = &listed[..] else { panic!("{listed:?}") };
        assert_eq!((&cancelled.id, cancelled.engine), (&id.to_string(), ENGINE.0));
    }
}

#[test]
fn the_worker_of_a_cancelled_root_is_killed_if_its_function_hangs() {
    let function = ControlledFunction::new(Behaviour::Return);
    let app = function.app(|function| function.timeout(Duration::from_secs(500)));
    let mut engine = TestEngine::new(app);
    let request = keyed("f", "key", b"in");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.until_at_gate(&function.gate, 1);
    drop(engine.cancel(id));
    assert_cancelled(&engine.answer(answer));
    assert_eq!(engine.counted(|m| &m.workers_killed_total), 1);
}

#[test]
fn a_call_that_was_never_sent_cannot_be_cancelled_and_may_be_sent_later() {
    let function = ControlledFunction::new(Behaviour::Return);
    function.gate.open();
    let mut engine = TestEngine::new(function.app(|function| function));
    let request = keyed("f", "key", b"in");
    let (reply, cancelled) = oneshot::channel();
    engine.carry_out(Command::Cancel(request.id, reply));
    assert_matches!(engine.answer(cancelled), Cancelled::Unknown);
    assert_eq!(returned(&engine.call(request)), Some(&b"out"[..]));
}

#[test]
fn a_call_that_is_nested_too_deep_is_an_error_that_its_caller_can_handle() {
    let app = App::new().function("f", |ctx, _| match ctx.call("f", b"") {
        Err(Error::Refused { text, .. }) => Ok(text.into_bytes()),
        result => Ok(result?.to_vec()),
    });
    let mut engine = TestEngine::new(app);
    let outcome = engine.call(unkeyed("f", b""));
    assert_eq!(returned(&outcome), Some(&b"calls are nested more than 16 deep"[..]), "{outcome:?}");
    assert_eq!(engine.counted(|m| &m.attempts_total), 1);
}

#[test]
fn a_failed_call_can_be_started_again_under_the_same_key() {
    let is_mended = Arc::new(AtomicBool::new(false));
    let works = Arc::clone(&is_mended);
    let app = App::new().table("t").function("f", move |ctx, input| {
        ctx.write("t", "k", input)?;
        if works.load(Ordering::SeqCst) { Ok(input.to_vec()) } else { Err("a bad release".into()) }
    });
    let mut engine = TestEngine::new(app);
    let request = || keyed("f", "key", b"in");
    let id = request().id;
    let restart = |engine: &mut TestEngine| {
        let (reply, answer) = oneshot::channel();
        engine.carry_out(Command::Restart(id, reply));
        engine.answer(answer)
    };

    // A request with the same key gets the same answer, even when the cause is mended.
    for mended in [false, true] {
        is_mended.store(mended, Ordering::SeqCst);
        let outcome = engine.call(request());
        assert_matches!(&outcome, Invoked::Ended { ended: Ended::Failed(_), .. });
    }

    assert_eq!(restart(&mut engine), Restarted::Started(Invoked::Accepted));
    assert_eq!(returned(&engine.call(request())), Some(&b"in"[..]));

    // Another request to start the call again finds the result, and starts nothing.
    let finished = engine.counted(|m| &m.roots_finished_total);
    let Restarted::Started(outcome) = restart(&mut engine) else { panic!("not started again") };
    assert_eq!(returned(&outcome), Some(&b"in"[..]));
    assert_eq!(engine.counted(|m| &m.roots_finished_total), finished);

    let RootStatus::Ended { ended, .. } = engine.status(id) else { panic!("not ended") };
    assert_matches!(ended, Ended::Returned(_));
    assert_eq!(engine.call(keyed("f", "key", b"other")), Invoked::KeyReused);
}

#[test]
fn a_failed_call_is_started_again_at_most_64_times() {
    let app = App::new().table("t").function("f", |ctx, input| {
        ctx.write("t", "k", input)?;
        Err("a bad release".into())
    });
    let mut engine = TestEngine::new(app);
    let request = || keyed("f", "key", b"in");

    for restarts in 0..=64 {
        let outcome = engine.call(request());
        assert_matches!(&outcome, Invoked::Ended { ended: Ended::Failed(_), .. });

        let (reply, answer) = oneshot::channel();
        engine.carry_out(Command::Restart(request().id, reply));
        let expected =
            if restarts < 64 { Restarted::Started(Invoked::Accepted) } else { Restarted::Gone };
        assert_eq!(engine.answer(answer), expected, "after {restarts} restarts");
    }
}

#[test]
fn a_function_that_returns_inside_a_transaction_fails_at_its_first_attempt() {
    let table = halfmoon::Table::new("t").transactional();
    let app = App::new().table(table).function("f", |ctx, _| {
        let body = |txn: &mut halfmoon::Txn<'_>| -> halfmoon::Result<()> {
            txn.write("t", "k", "v")?;
            panic!("deliberate failure")
        };
        let transaction = AssertUnwindSafe(|| ctx.transaction(body));
        assert!(catch_unwind(transaction).is_err());
        Ok(vec![])
    });
    let mut engine = TestEngine::new(app);
    let outcome = engine.call(keyed("f", "key", b""));
    let Invoked::Ended { ended: Ended::Failed(error), .. } = outcome else { panic!("{outcome:?}") };
    assert!(error.contains("inside a transaction"), "{error}");
    assert_eq!(engine.counted(|m| &m.attempts_total), 1);
}

#[test]
fn a_callee_that_asks_for_retries_is_attempted_again_before_its_caller_gets_an_answer() {
    let is_mended = Arc::new(AtomicBool::new(false));
    let works = Arc::clone(&is_mended);
    let app = App::new().table("t").function("f", |ctx, _| {
        ctx.write("t", "k", "v")?;
        Ok(ctx.call("g", b"")?.to_vec())
    });
    let app = app.function("g", move |_, _| {
        if works.load(Ordering::SeqCst) {
            Ok(b"out".to_vec())
        } else {
            Err(Error::retry("the provider is away"))
        }
    });
    let mut engine = TestEngine::new(app);
    let answer = engine.invoke(keyed("f", "key", b""));
    engine.until("more attempts", |engine| engine.counted(|m| &m.attempts_total) > 3);
    is_mended.store(true, Ordering::SeqCst);
    assert_eq!(returned(&engine.answer(answer)), Some(&b"out"[..]));
}
