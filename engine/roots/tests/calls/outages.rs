//! Long outages of the log and the state store do not count as failures of functions.

use std::time::Duration;

use halfmoon::{App, Function, Protocol, Table};

use super::{Gate, TestEngine, keyed, returned, unkeyed};

/// The length of an outage, in rounds. It is longer than two attempts with the pause between them, and longer
/// than every wait for the log or the state store.
const OUTAGE_ROUNDS: usize = 60_000;

#[test]
fn a_long_outage_of_the_storage_nodes_parks_no_root() {
    let function = Function::new("f", |ctx, _| {
        let value = ctx.read("t", "k")?;
        Ok(value.map_or_else(|| b"none".to_vec(), |value| value.to_vec()))
    });

    let table = Table::new("t").protocol(Protocol::HalfmoonWrite);
    let mut engine =
        TestEngine::new(App::new().table(table).function_with(function.max_attempts(2)));
    engine.mute_storage();

    let request = keyed("f", "key", b"");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.rounds(OUTAGE_ROUNDS);
    assert!(engine.counted(|m| &m.attempts_total) > 2);
    let trouble = engine.trouble(id).unwrap();
    assert!(trouble.contains("not answer"), "{trouble}");

    engine.unmute_storage();
    let outcome = engine.answer(answer);
    assert_eq!(returned(&outcome), Some(&b"none"[..]), "{outcome:?}");
}

#[test]
fn a_long_outage_of_the_sequencer_parks_no_root() {
    let function = Function::new("f", |ctx, input| {
        ctx.write("t", "k", input)?;
        Ok(input.to_vec())
    });
    let function = function.max_attempts(2).timeout(Duration::from_secs(10));
    let mut engine = TestEngine::new(App::new().table("t").function_with(function));
    engine.world.kill_sequencer();

    let request = keyed("f", "key", b"in");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.rounds(OUTAGE_ROUNDS);
    assert!(engine.counted(|m| &m.attempts_total) > 2);
    let trouble = engine.trouble(id).unwrap();
    assert!(trouble.contains("not answer"), "{trouble}");

    engine.world.start_sequencer();
    let outcome = engine.answer(answer);
    assert_eq!(returned(&outcome), Some(&b"in"[..]), "{outcome:?}");
    assert_eq!(engine.counted(|m| &m.roots_parked_total), 0);
}

#[test]
fn a_binary_that_cannot_be_fetched_for_a_while_parks_no_root() {
    let function = Function::new("f", |_, input| Ok(input.to_vec())).max_attempts(1);
    let mut engine = TestEngine::new(App::new().function_with(function));
    let binaries = engine.directory.path().join("binaries");
    std::fs::remove_dir_all(&binaries).unwrap();
    std::fs::create_dir(&binaries).unwrap();
    engine.mute_storage();

    let request = keyed("f", "key", b"in");
    let id = request.id;
    let answer = engine.invoke(request);
    engine.until("another attempt", |engine| engine.counted(|m| &m.attempts_total) > 1);
    let trouble = engine.trouble(id).unwrap();
    assert!(trouble.contains("cannot fetch binary"), "{trouble}");

    engine.unmute_storage();
    let outcome = engine.answer(answer);
    assert_eq!(returned(&outcome), Some(&b"in"[..]), "{outcome:?}");
}

#[test]
fn a_read_only_root_whose_client_has_gone_ends_with_its_attempt() {
    let function = Function::new("f", |ctx, _| {
        ctx.read("t", "k")?;
        Ok(vec![])
    });
    let table = Table::new("t").protocol(Protocol::HalfmoonWrite);
    let mut engine = TestEngine::new(App::new().table(table).function_with(function.read_only()));

    engine.mute_storage();
    drop(engine.invoke(unkeyed("f", b"")));
    engine.until("the end of the attempt", |engine| engine.inner.unfinished() == 0);
}

#[test]
fn a_root_whose_client_has_gone_holds_the_safe_point_while_its_init_is_under_way() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let function = Function::new("f", move |ctx, _| {
        at_gate.pass();
        ctx.write("t", "k", b"v")?;
        Ok(vec![])
    });

    let function = function.timeout(Duration::from_secs(3));
    let mut engine = TestEngine::new(App::new().table("t").function_with(function));
    let client = engine.invoke(unkeyed("f", b""));
    engine.until_at_gate(&gate, 1);
    drop(client);

    // The log goes on after the root's cursor. Then the storage nodes flush nothing more.
    (0..5).for_each(|_| engine.world.log.borrow_mut().move_safe_point(0));
    let end = engine.end_of_log();
    engine.until("the end of the log", |engine| engine.inner.log().applied().0 == end);
    engine.commit_up_to(end);
    gate.open();
    engine.until("the first append", |engine| engine.inner.log().unanswered() > 0);
    engine.rounds(OUTAGE_ROUNDS / 10);

    // The engine reports its least horizon, and the sequencer moves the safe point up to that.
    let safe_point = engine.inner.least_horizon().unwrap_or(engine.inner.log().applied());
    engine.world.log.borrow_mut().move_safe_point(safe_point.0);
    engine.commit_all();
    let end = engine.end_of_log();
    engine.until("the Init", |engine| engine.inner.log().applied().0 >= end);
    engine.until("the end of the root, or its parking", |engine| {
        let has_ended = engine.inner.unfinished() == 0 && engine.inner.unfinished_of_cluster() == 0;
        has_ended || engine.counted(|m| &m.roots_parked_total) > 0
    });
    assert_eq!(engine.counted(|m| &m.roots_parked_total), 0);
}
