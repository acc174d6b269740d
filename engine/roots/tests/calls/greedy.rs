//! Functions and clients that exhaust a resource: workers, tasks, memory, or places in the log.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use halfmoon::{App, Function, Protocol, Table};
use halfmoon_channel::{Refusal, RunsAs};
use halfmoon_host::{Host as _, WorkerRequest};
use halfmoon_registry::manifest::Version;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::Invoked;
use halfmoon_wire::FunctionName;
use halfmoon_workers::pool::PoolConfig;

use super::{BINARY, Gate, Setup, TestEngine, keyed, returned, unkeyed};

/// The length of a large value, in bytes. A worker's memory has room for few of them.
const LARGE: usize = 900 * 1024;

/// Runs a function that sends messages until `stop` is set. The engine must go on with its turns meanwhile.
fn check_engine_goes_on(app: App, stop: &AtomicBool) {
    let mut engine = TestEngine::new(app);
    let answer = engine.invoke(unkeyed("f", b""));
    engine.until("a busy worker", |engine| engine.counted(|m| &m.workers_busy) == 1);
    engine.rounds(100);
    stop.store(true, Ordering::Relaxed);
    assert!(returned(&engine.answer(answer)).is_some());
}

#[test]
fn a_function_that_logs_without_end_does_not_hold_up_its_engine() {
    let stop = Arc::new(AtomicBool::new(false));
    let is_stopped = Arc::clone(&stop);
    let app = App::new().function("f", move |ctx, _| {
        while !is_stopped.load(Ordering::Relaxed) {
            ctx.log(halfmoon::Level::Debug, "x")?;
        }
        Ok(vec![])
    });
    check_engine_goes_on(app, &stop);
}

#[test]
fn a_transaction_that_writes_without_end_does_not_hold_up_its_engine() {
    let stop = Arc::new(AtomicBool::new(false));
    let is_stopped = Arc::clone(&stop);
    let app = App::new().table(Table::new("t").transactional()).function("f", move |ctx, _| {
        ctx.transaction(|txn| {
            while !is_stopped.load(Ordering::Relaxed) {
                txn.write("t", "k", b"v")?;
            }
            Ok(())
        })?;
        Ok(vec![])
    });
    check_engine_goes_on(app, &stop);
}

#[test]
fn a_worker_is_idle_again_if_the_task_that_waited_for_it_has_gone() {
    let mut engine = TestEngine::new(App::new().function("f", |_, _| Ok(vec![])));
    let workers = Rc::clone(&engine.workers);
    let function = FunctionName::parse("f", DEFAULT_NAMESPACE).unwrap();
    let request = WorkerRequest {
        version: Version::of(BINARY),
        function: function.clone(),
        concurrency: 0,
        depth: 0,
        root: function,
        recursive: false,
        runs_as: RunsAs::Thread,
        interpreted: false,
        invocations_max: None,
        is_deferred: false,
    };

    let mut acquiring = workers.acquire(request);
    assert!(acquiring.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    engine.until("a worker", |engine| engine.counted(|m| &m.workers_busy) == 1);
    drop(acquiring);
    engine.until("an idle worker", |engine| engine.counted(|m| &m.workers_busy) == 0);
}

#[test]
fn a_function_that_begins_more_calls_than_the_queue_holds_gets_all_results() {
    let caller = Function::new("f", |ctx, _| {
        let calls: Result<Vec<_>, _> = (0..100).map(|_| ctx.begin_call("g", b"")).collect();
        ctx.join_all(calls?)?;
        Ok(b"out".to_vec())
    });
    let callee = Function::new("g", |_, _| Ok(vec![]));
    // The test's clock goes on while the system starts threads for the workers.
    let [caller, callee] =
        [caller, callee].map(|function| function.timeout(Duration::from_mins(10)));
    let app = App::new().function_with(callee).function_with(caller);
    let pool = PoolConfig { queue_max: 32, ..PoolConfig::for_cores(2) };
    let mut engine = TestEngine::new(Setup { pool, ..app.into() });
    assert_eq!(returned(&engine.call(unkeyed("f", b""))), Some(&b"out"[..]));
}

#[test]
fn a_timeout_while_a_callee_waits_for_a_worker_does_not_use_up_the_callers_attempts() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let slow = Function::new("g", move |_, input| {
        if input.is_empty() {
            at_gate.pass();
        }
        Ok(vec![])
    });
    let slow = slow.concurrency(1).timeout(Duration::from_mins(10));
    let caller = Function::new("f", |ctx, _| Ok(ctx.call("g", b"short")?.to_vec()));
    let caller = caller.timeout(Duration::from_secs(3)).max_attempts(1);
    let mut engine = TestEngine::new(App::new().function_with(slow).function_with(caller));

    let first = engine.invoke(keyed("g", "other", b""));
    engine.until_at_gate(&gate, 1);
    let second = engine.invoke(keyed("f", "key", b""));
    engine.until("another attempt", |engine| engine.counted(|m| &m.attempts_total) > 2);
    gate.open();
    assert!(returned(&engine.answer(first)).is_some());
    assert!(returned(&engine.answer(second)).is_some());
}

#[test]
fn a_lack_of_tasks_does_not_use_up_the_functions_attempts() {
    let app = App::new().function("g", |_, _| Ok(vec![]));
    let caller = Function::new("f", |ctx, _| Ok(ctx.call("g", b"")?.to_vec()));
    let mut engine = TestEngine::new(app.function_with(caller.max_attempts(1)));

    // Fills the executor, except for one slot. So the root gets a task, and its callee does not.
    let mut tasks = Vec::new();
    while let Ok(task) = engine.inner.executor().spawn(std::future::pending::<()>()) {
        tasks.push(task);
    }
    tasks.pop().unwrap().abort();

    let answer = engine.invoke(keyed("f", "key", b""));
    engine.until("another attempt", |engine| engine.counted(|m| &m.attempts_total) > 1);
    tasks.into_iter().for_each(|task| task.abort());
    assert!(returned(&engine.answer(answer)).is_some());
}

#[test]
fn a_read_that_is_repeated_after_values_were_freed_is_replayed() {
    let app = App::new()
        .table("r")
        .table(Table::new("w").protocol(Protocol::HalfmoonWrite))
        .function("put", |ctx, _| {
            ctx.write("r", "k", vec![7; LARGE])?;
            ctx.write("w", "k", vec![7; LARGE])?;
            Ok(vec![])
        })
        .function("f", |ctx, _| {
            // The function holds on to values until the worker has no room for another one.
            let mut held = Vec::new();
            loop {
                match ctx.read("r", "k") {
                    Ok(value) => held.push(value),
                    Err(halfmoon::Error::Refused { code: Refusal::ArenaFull, .. }) => break,
                    Err(error) => return Err(error),
                }
            }
            let read = match ctx.read("w", "k") {
                Err(halfmoon::Error::Refused { code: Refusal::ArenaFull, .. }) => {
                    held.clear();
                    ctx.read("w", "k")
                }
                read => read,
            };
            let len = read?.map_or(0, |value| value.len());
            ctx.write("r", "len", len.to_le_bytes())?;
            assert!(ctx.attempt() > 1, "deliberate crash of the first attempt");
            Ok(b"out".to_vec())
        });

    let mut engine = TestEngine::new(app);
    assert!(returned(&engine.call(keyed("put", "key", b""))).is_some());
    let outcome = engine.call(keyed("f", "key", b""));
    assert_eq!(returned(&outcome), Some(&b"out"[..]), "{outcome:?}");
}

#[test]
fn a_function_that_forgets_to_free_values_leaves_room_for_others() {
    let app = App::new().table("t").function("put", |ctx, _| {
        ctx.write("t", "k", vec![7; LARGE])?;
        Ok(vec![])
    });
    let app = app.function("f", |ctx, _| {
        // A C function that lacks its hm_value_free does the same.
        std::mem::forget(ctx.read("t", "k")?);
        Ok(b"out".to_vec())
    });
    let mut engine = TestEngine::new(app);
    assert!(returned(&engine.call(keyed("put", "key", b""))).is_some());
    for number in 0..30 {
        let outcome = engine.call(keyed("f", &number.to_string(), b""));
        assert_eq!(returned(&outcome), Some(&b"out"[..]), "{number}: {outcome:?}");
    }
}

#[test]
fn repeated_requests_to_cancel_take_one_place_in_the_log() {
    let mut engine = TestEngine::new(App::new().function("f", |_, _| Ok(vec![])));
    let id = keyed("f", "never sent", b"").id;
    engine.cancel_unseen(id);
    let places = engine.inner.log().places().taken;
    (0..10).for_each(|_| engine.cancel_unseen(id));
    assert_eq!(engine.inner.log().places().taken, places);
}

#[test]
fn a_root_whose_result_cannot_be_stored_yet_is_not_attempted_again() {
    let function = Function::new("f", |ctx, _| {
        ctx.write("t", "k", b"v")?;
        assert!(ctx.attempt() == 1, "a second attempt would have another outcome");
        Ok(vec![7; 40_000])
    });

    let mut engine = TestEngine::new(App::new().table("t").function_with(function.max_attempts(2)));
    let id = keyed("f", "key", b"").id;
    engine.mute_storage();

    let first = engine.call(keyed("f", "key", b""));
    assert!(returned(&first).is_some(), "{first:?}");

    // These rounds take longer than the time limit of an operation of the state store.
    engine.rounds(20_000);
    engine.unmute_storage();
    engine.until("its end", |engine| engine.inner.own_horizon(id).is_none());
    assert_eq!(engine.counted(|m| &m.attempts_total), 1);
    let second = engine.call(keyed("f", "key", b""));
    assert_eq!(returned(&first), returned(&second), "{second:?}");
}

#[test]
fn an_engine_follows_a_new_sequencer_even_if_no_task_can_be_spawned() {
    let mut engine = TestEngine::new(App::new().function("f", |_, _| Ok(vec![])));
    while engine.inner.executor().spawn(std::future::pending::<()>()).is_ok() {}
    let epoch = engine.inner.log().epoch();
    engine.world.kill_sequencer();
    engine.world.start_sequencer();
    engine.until("the next epoch", |engine| {
        engine.inner.log().epoch() > epoch && engine.inner.log().is_open()
    });
}

#[test]
fn roots_that_run_can_end_when_the_log_is_full_and_others_are_refused() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let mut engine = TestEngine::new(App::new().table("t").function("f", move |ctx, _| {
        at_gate.pass();
        ctx.write("t", "k", b"v")?;
        Ok(b"out".to_vec())
    }));
    let first = engine.invoke(keyed("f", "first", b""));
    engine.until_at_gate(&gate, 1);

    // The next sequencer accepts no more places than there are now, except from roots that run.
    engine.world.kill_sequencer();
    let places = engine.inner.log().places().taken;
    engine.world.log.borrow_mut().places_max = Some(places);
    engine.world.start_sequencer();
    engine.until("the limit", |engine| engine.inner.log().places().max == places);
    let outcome = engine.call(keyed("f", "second", b""));
    let Invoked::Overloaded(why) = outcome else { panic!("{outcome:?}") };
    assert!(why.contains("the log is full"), "{why}");

    gate.open();
    assert_eq!(returned(&engine.answer(first)), Some(&b"out"[..]));
    engine.until("its end", |engine| engine.inner.unfinished() == 0);
    assert_eq!(returned(&engine.call(keyed("f", "first", b""))), Some(&b"out"[..]));
    assert!(engine.inner.log().places().taken > places);
}
