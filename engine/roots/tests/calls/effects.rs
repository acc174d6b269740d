//! Errors say whether an invocation may have had effects. They never deny effects that are possible.

use std::assert_matches;
use std::time::Duration;

use halfmoon::{App, Function};
use halfmoon_host::DEPTH_MAX;
use halfmoon_registry::manifest::Protocol;
use halfmoon_roots::command::{Invoke, Invoked, RootStatus, Wait};
use halfmoon_workers::pool::PoolConfig;

use super::{Gate, Setup, TestEngine, assert_cancelled, assert_parked, keyed, returned, unkeyed};

/// The function `f` calls `g` and crashes. The engine sends the Init of `f` at the call, but `g` does not
/// wait for it.
fn crashing() -> App {
    let crash = Function::new("f", |ctx, _| {
        ctx.call("g", b"")?;
        panic!("deliberate failure");
    });
    App::new().function_with(crash.max_attempts(1)).function("g", |_, _| Ok(vec![]))
}

/// Lets the sequencer take appends again. The engine sends those that were lost once more, over new lanes.
fn accept_appends(engine: &mut TestEngine) {
    engine.world.sequencer().loses_appends = false;
    engine.world.sequencer().drop_lanes();
}

#[test]
fn a_root_is_not_given_up_while_its_init_is_under_way() {
    let mut engine = TestEngine::new(crashing());
    engine.world.sequencer().loses_appends = true;
    let request = unkeyed("f", b"");
    let id = request.id;
    assert_eq!(engine.call(request), Invoked::Running);
    assert!(engine.trouble(id).is_some());

    accept_appends(&mut engine);
    engine.until("the root parked", |engine| engine.counted(|m| &m.roots_parked_total) == 1);
    let RootStatus::Parked { error, .. } = engine.status(id) else { panic!("not parked") };
    assert!(error.contains("deliberate failure"), "{error}");
}

#[test]
fn a_root_whose_init_gets_into_the_log_before_it_is_given_up_is_parked() {
    let mut engine = TestEngine::new(crashing());
    engine.commit_up_to(engine.end_of_log());
    let answer = engine.invoke(unkeyed("f", b""));
    engine.until("the call of `g`", |engine| engine.counted(|m| &m.calls_total) == 1);
    engine.until("the crash", |engine| engine.workers.status().len() < 2);
    engine.rounds(100);

    engine.commit_all();
    let outcome = engine.answer(answer);
    assert_parked(&outcome);
}

#[test]
fn an_unlogged_root_that_has_written_is_parked_and_not_given_up() {
    let function = Function::new("f", |ctx, _| {
        ctx.write("t", "k", b"v")?;
        panic!("deliberate failure");
    });
    let app = App::new().table("t").function_with(function.max_attempts(1));
    let mut engine = TestEngine::new(Setup { protocol: Some(Protocol::Unlogged), ..app.into() });
    let outcome = engine.call(unkeyed("f", b""));
    assert_parked(&outcome);
}

#[test]
fn an_unlogged_root_that_did_nothing_is_given_up() {
    let function = Function::new("f", |_, _| panic!("deliberate failure"));
    let app = App::new().function_with(function.max_attempts(1));
    let mut engine = TestEngine::new(Setup { protocol: Some(Protocol::Unlogged), ..app.into() });
    let outcome = engine.call(unkeyed("f", b""));
    assert_matches!(&outcome, Invoked::GaveUp { .. });
}

#[test]
fn an_unlogged_root_that_no_caller_waits_for_is_attempted_again() {
    let gate = Gate::new_open();
    let at_gate = gate.clone();
    let app = App::new().function("f", |ctx, _| ctx.spawn("g", b"").map(|_| vec![]));
    let app = app.function("g", move |_, _| {
        at_gate.pass();
        assert!(at_gate.arrived() > 1, "deliberate crash of the first attempt");
        Ok(vec![])
    });
    let mut engine = TestEngine::new(Setup { protocol: Some(Protocol::Unlogged), ..app.into() });
    assert_eq!(returned(&engine.call(unkeyed("f", b""))), Some(&b""[..]));
    engine.until_at_gate(&gate, 2);
    engine.until("its end", |engine| engine.inner.unfinished() == 0);
}

#[test]
fn a_root_that_finds_no_worker_is_not_refused_while_its_init_is_under_way() {
    let (caller_gate, callee_gate) = (Gate::default(), Gate::default());
    let (at_caller_gate, at_callee_gate) = (caller_gate.clone(), callee_gate.clone());
    let caller = Function::new("f", move |ctx, _| {
        let callee = ctx.begin_call("g", b"")?;
        at_caller_gate.pass();
        ctx.call("g", b"")?;
        Ok(ctx.join(callee)?.to_vec())
    });
    // The attempt waits for the log. When its time is up, another one begins.
    let caller = caller.timeout(Duration::from_secs(1));
    let app = App::new().function_with(caller).function("g", move |_, _| {
        at_callee_gate.pass();
        Ok(b"out".to_vec())
    });

    // There is room for one root and one callee that run, and for one invocation that waits.
    let workers_max = DEPTH_MAX + 1;
    let pool = PoolConfig { workers_max, queue_max: 1, ..PoolConfig::for_cores(2) };
    let mut engine = TestEngine::new(Setup { pool, ..app.into() });
    engine.world.sequencer().loses_appends = true;
    let request = keyed("f", "a", b"");
    let id = request.id;
    let mut receiver = engine.invoke(request);
    engine.until_at_gate(&caller_gate, 1);
    engine.until_at_gate(&callee_gate, 1);
    caller_gate.open();

    // Whenever the queue has a free place, another root takes it. So the first root's next attempt finds
    // none.
    let (mut others, mut answer) = (0, None);
    engine.until("an answer", |engine| {
        if engine.inner.metrics().snapshot().queue_waiting == 0 {
            others += 1;
            drop(engine.invoke(keyed("f", &format!("other {others}"), b"")));
        }
        answer = receiver.try_recv().ok();
        answer.is_some()
    });
    assert_eq!(answer, Some(Invoked::Running));
    assert!(engine.trouble(id).is_some());

    callee_gate.open();
    accept_appends(&mut engine);
    engine.until("its end", |engine| matches!(engine.status(id), RootStatus::Ended { .. }));
}

/// The function `f` waits at the gate and calls `g`. Because `g` writes, the Init of `f` has to be in the log
/// before that write.
fn calling(gate: &Gate) -> App {
    let gate = gate.clone();
    let app = App::new().table("t").function("f", move |ctx, input| {
        gate.pass();
        Ok(ctx.call("g", input)?.to_vec())
    });
    app.function("g", |ctx, input| {
        ctx.write("t", "k", input)?;
        Ok(input.to_vec())
    })
}

#[test]
fn a_root_that_is_cancelled_before_its_init_does_not_wait_for_its_callee() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(calling(&gate));
    let request = keyed("f", "key", b"in");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.until_at_gate(&gate, 1);
    engine.cancel(id);
    gate.open();
    assert_cancelled(&engine.answer(answer));
    assert_eq!(engine.counted(|m| &m.attempts_total), 1, "the first attempt has not timed out");
}

#[test]
fn a_root_whose_init_is_refused_below_the_safe_point_starts_over() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(calling(&gate));
    let answer = engine.invoke(keyed("f", "key", b"in"));
    engine.until_at_gate(&gate, 1);
    let end = engine.end_of_log();
    engine.world.log.borrow_mut().move_safe_point(end + 1);
    gate.open();
    let outcome = engine.answer(answer);
    assert_eq!(returned(&outcome), Some(&b"in"[..]), "{outcome:?}");
    assert_eq!(engine.counted(|m| &m.attempts_total), 2);
}

#[test]
fn starting_a_root_that_was_cancelled_before_is_answered_as_cancelled() {
    let mut engine = TestEngine::new(App::new().function("f", |_, _| Ok(vec![])));
    let request = Invoke { wait: Wait::Accepted, ..keyed("f", "key", b"in") };
    engine.cancel_unseen(request.id);
    let outcome = engine.call(request);
    assert_cancelled(&outcome);
}
