//! The answers to clients that wait while the engine is stopped.

use std::assert_matches;
use std::sync::Arc;
use std::thread;

use halfmoon::{App, Function};
use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_roots::command::{Command, Commands, Invoked};
use halfmoon_wire::broken::assert_found;
use halfmoon_workers::pool::PoolConfig;
use tokio::sync::oneshot;

use super::{Gate, TestEngine, keyed, returned, unkeyed};

/// The function `f`, which waits at the gate and then calls `g`. If it has an input, it writes first.
/// `concurrency` limits how many run at once.
fn app(gate: &Gate, concurrency: u32) -> App {
    let gate = gate.clone();
    let function = Function::new("f", move |ctx, input| {
        if !input.is_empty() {
            ctx.write("t", "k", input)?;
        }
        gate.pass();
        Ok(ctx.call("g", b"")?.to_vec())
    });
    let app = App::new().table("t").function("g", |_, _| Ok(b"callee".to_vec()));
    app.function_with(function.concurrency(concurrency))
}

impl TestEngine {
    /// Does what happens when an engine is asked to stop.
    fn drain(&self) {
        self.inner.drain();
        self.workers.drain();
    }

    /// Does what happens when an engine ends.
    fn end(&self) {
        self.workers.stop();
        self.inner.executor().clear();
        self.inner.dismiss("it ends");
    }
}

#[test]
fn a_draining_engine_ends_running_roots_and_refuses_those_that_wait() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app(&gate, 1));
    let running = engine.invoke(unkeyed("f", b""));
    engine.until_at_gate(&gate, 1);
    let waiting = engine.invoke(keyed("f", "waiting", b""));
    engine.until("one that waits", |engine| engine.counted(|m| &m.queue_waiting) == 1);

    engine.drain();
    let outcome = engine.answer(waiting);
    let Invoked::Unavailable(why) = &outcome else { panic!("{outcome:?}") };
    assert!(why.contains("no effect"), "{why}");
    assert_matches!(engine.call(keyed("f", "late", b"")), Invoked::Unavailable(_));

    gate.open();
    assert_eq!(returned(&engine.answer(running)), Some(&b"callee"[..]));
    engine.until("no root", |engine| engine.inner.unfinished() == 0);
}

#[test]
fn clients_that_still_wait_at_the_end_learn_whether_their_call_may_have_had_effects() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app(&gate, 2));
    let without_effect = engine.invoke(keyed("f", "without effect", b""));
    let with_effect = engine.invoke(keyed("f", "with effect", b"v"));
    let with_reused_key = engine.invoke(keyed("f", "without effect", b"another input"));
    engine.until_at_gate(&gate, 2);

    engine.end();
    let outcome = engine.answer(without_effect);
    let Invoked::Unavailable(why) = &outcome else { panic!("{outcome:?}") };
    assert!(why.contains("no effect"), "{why}");
    let outcome = engine.answer(with_effect);
    let Invoked::Unsure(why) = &outcome else { panic!("{outcome:?}") };
    assert!(why.contains("goes on"), "{why}");
    assert_matches!(engine.answer(with_reused_key), Invoked::Unavailable(_));
    gate.open();
}

#[test]
fn a_client_is_answered_even_if_its_root_is_dropped() {
    let gate = Gate::default();
    let mut engine = TestEngine::new(app(&gate, 2));
    let mut answer = engine.invoke(unkeyed("f", b""));
    engine.until_at_gate(&gate, 1);

    // This drops the root while its client still waits.
    engine.inner.executor().clear();
    drop(engine);
    assert_matches!(answer.try_recv(), Ok(Invoked::Unsure(_)));
    gate.open();
}

#[test]
fn commands_that_come_while_the_queue_closes_are_all_answered() {
    /// Sends 100 commands. Returns the receivers of the answers.
    fn send_commands(commands: &Commands) -> Vec<oneshot::Receiver<Invoked>> {
        let mut answers = Vec::new();
        for _ in 0..100 {
            let (reply, answer) = oneshot::channel();
            let invoke = Box::new(unkeyed("f", b""));
            commands.push(Command::Invoke(invoke, reply)).unwrap();
            answers.push(answer);
        }
        answers
    }

    for _ in 0..100 {
        let commands = Commands::new(|| {});
        let gateway_threads = [0, 1].map(|_| {
            let commands = Arc::clone(&commands);
            thread::spawn(move || send_commands(&commands))
        });
        commands.close("it ends");
        for thread in gateway_threads {
            for answer in thread.join().unwrap() {
                let outcome = answer.blocking_recv().unwrap();
                assert_matches!(&outcome, Invoked::Unavailable(why) if why.contains("not begun"));
            }
        }
    }
}

#[test]
fn a_key_is_unused_only_if_the_engine_sees_that_the_cluster_has_no_such_call() {
    fn is_unused(engine: &mut TestEngine, key: &str) -> bool {
        let (reply, answer) = oneshot::channel();
        engine.carry_out(Command::IsKeyUnused(keyed("f", key, b"").id, reply));
        engine.answer(answer)
    }
    let (gate, pool) = (Gate::new_open(), PoolConfig::for_cores(2));
    let mut starting =
        TestEngine::in_world(World::new(), app(&gate, 1), pool, (ENGINE, INCARNATION));
    assert!(!is_unused(&mut starting, "new"));

    let mut engine = TestEngine::new(app(&gate, 1));
    assert!(returned(&engine.call(keyed("f", "used", b"v"))).is_some());
    engine.until("no root", |engine| engine.inner.unfinished() == 0);
    engine.drain();
    assert_eq!(["used", "new"].map(|key| is_unused(&mut engine, key)), [false, true]);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[(
        "RefusalIgnoresKey",
        a_key_is_unused_only_if_the_engine_sees_that_the_cluster_has_no_such_call,
    )]);
}
