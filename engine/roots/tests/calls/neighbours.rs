//! Invocations that share a worker with one that keeps the thread, or is cancelled.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use halfmoon::{App, AsyncCtx, Function};
use halfmoon_roots::command::Invoked;

use super::{Gate, TestEngine, assert_cancelled, keyed, returned};

/// A time limit that no test reaches.
const LONG: Duration = Duration::from_mins(10);
/// A time limit that is reached soon, but is enough for an attempt that nothing holds up.
const SHORT: Duration = Duration::from_secs(12);

/// A blocking function with one attempt, which waits at a gate.
fn waiting(name: &str, gate: &Gate) -> Function {
    let gate = gate.clone();
    let function = Function::new(name, move |_, _| {
        gate.pass();
        Ok(b"out".to_vec())
    });
    function.timeout(LONG).max_attempts(1)
}

/// An async function with one attempt, which keeps its thread until a gate is open.
fn hog(gate: &Gate) -> Function {
    let gate = gate.clone();
    let function = Function::new_async("hog", async move |_: &mut AsyncCtx, _: &[u8]| {
        gate.pass();
        Ok(b"out".to_vec())
    });
    function.max_attempts(1)
}

#[test]
fn a_call_is_not_blamed_if_it_or_its_callee_waits_for_a_thread_that_another_keeps() {
    for victim in ["polite", "caller"] {
        let gate = Gate::default();
        let polite = async |_: &mut AsyncCtx, _: &[u8]| Ok(b"out".to_vec());
        let caller = Function::new("caller", |ctx, _| Ok(ctx.call("callee", b"")?.to_vec()));
        let app = App::new()
            .function_with(hog(&gate).timeout(LONG))
            .function_with(Function::new_async("polite", polite).timeout(SHORT).max_attempts(1))
            .function_with(Function::new_async("callee", polite).timeout(LONG))
            .function_with(caller.timeout(SHORT).max_attempts(1));

        let mut engine = TestEngine::new(app);
        let of_hog = engine.invoke(keyed("hog", "key", b""));
        engine.until_at_gate(&gate, 1);
        let outcome = engine.call(keyed(victim, "key", b""));
        assert_eq!(returned(&outcome), Some(&b"out"[..]), "{victim}: {outcome:?}");

        // The hog is within its own time limit. So it is not blamed for the end of its worker either.
        engine.until_at_gate(&gate, 2);
        gate.open();
        assert_eq!(returned(&engine.answer(of_hog)), Some(&b"out"[..]), "{victim}");
    }
}

#[test]
fn calls_that_keep_the_thread_beyond_their_limit_are_blamed_once_they_are_alone() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(App::new().function_with(hog(&gate).timeout(SHORT / 4)));
    for answer in ["a", "b"].map(|key| engine.invoke(keyed("hog", key, b""))) {
        let outcome = engine.answer(answer);
        let Invoked::GaveUp { error } = &outcome else { panic!("{outcome:?}") };
        assert!(error.contains("hog did not end within"), "{error}");
    }
    assert_eq!(engine.counted(|m| &m.attempts_total), 4);
}

#[test]
fn async_calls_that_wait_too_long_for_something_else_are_blamed_at_once() {
    let gate = Gate::new_open();
    let at_gate = gate.clone();
    let waits = async move |_: &mut AsyncCtx, _: &[u8]| {
        at_gate.pass();
        std::future::pending().await
    };
    let function = Function::new_async("waits", waits).timeout(SHORT / 2).max_attempts(1);
    let mut engine = TestEngine::new(App::new().function_with(function));
    let answers = ["a", "b"].map(|key| engine.invoke(keyed("waits", key, b"")));
    engine.until("a worker", |engine| engine.counted(|m| &m.invocations_running) == 2);
    engine.rounds(10);
    // The test's clock stands still until the system has let the thread run.
    while gate.arrived() < 2 {
        std::thread::yield_now();
    }

    for answer in answers {
        assert_matches!(engine.answer(answer), Invoked::GaveUp { .. });
    }
    assert_eq!(engine.counted(|m| &m.attempts_total), 2);
}

#[test]
fn a_cancelled_call_that_goes_on_takes_its_worker_along_and_the_others_are_not_blamed() {
    // With the short limit, the attempt is over and the root is parked before it is cancelled.
    for (limit, is_parked) in [(LONG, false), (SHORT, true)] {
        let (stuck, others) = (Gate::default(), Gate::default());
        let at_gate = stuck.clone();
        let function = Function::new("f", move |ctx, _| {
            ctx.write("t", "k", "v")?;
            at_gate.pass();
            Ok(vec![])
        });
        let app = App::new().table("t").function_with(function.timeout(limit).max_attempts(1));
        let mut engine = TestEngine::new(app.function_with(waiting("other", &others)));
        let of_other = engine.invoke(keyed("other", "key", b""));
        let request = keyed("f", "key", b"");
        let id = request.id;
        let _answer = engine.invoke(request);
        engine.until_at_gate(&others, 1);
        engine.until_at_gate(&stuck, 1);
        engine.until("a parked root", |it| it.counted(|m| &m.parked) == u64::from(is_parked));

        let end = engine.cancel(id).unwrap();
        assert_cancelled(&engine.answer(end));
        engine.until("a kill", |engine| engine.counted(|m| &m.workers_killed_total) == 1);
        engine.until_at_gate(&others, 2);
        others.open();
        assert_eq!(returned(&engine.answer(of_other)), Some(&b"out"[..]));
    }
}

#[test]
fn a_cancelled_call_that_ends_takes_its_worker_along_only_if_it_may_have_left_a_process() {
    for has_descendant in [false, true] {
        let (others, is_running) = (Gate::default(), Arc::new(AtomicBool::new(false)));
        let runs = Arc::clone(&is_running);
        let function = Function::new_async("f", async move |_: &mut AsyncCtx, _: &[u8]| {
            runs.store(true, Ordering::SeqCst);
            std::future::pending().await
        });
        let app = App::new().function_with(function.timeout(LONG));
        let mut engine = TestEngine::new(app.function_with(waiting("other", &others)));
        engine.control.have_descendants.set(has_descendant);
        let of_other = engine.invoke(keyed("other", "key", b""));
        let request = keyed("f", "key", b"");
        let id = request.id;
        let answer = engine.invoke(request);
        engine.until_at_gate(&others, 1);
        engine.until("the function", |_| is_running.load(Ordering::SeqCst));

        drop(engine.cancel(id));
        assert_cancelled(&engine.answer(answer));
        let later_ns = engine.world.now_ns + 3_000_000_000;
        engine.until("some seconds", |engine| engine.world.now_ns >= later_ns);
        assert_eq!(engine.counted(|m| &m.workers_killed_total), u64::from(has_descendant));
        others.open();
        assert_eq!(returned(&engine.answer(of_other)), Some(&b"out"[..]));
    }
}
