//! How old the data may be that a root reads. The tail lease limits this: an engine without one starts no
//! roots.

use halfmoon::{App, Function};
use halfmoon_roots::TAIL_LEASE_NS;
use halfmoon_wire::SeqNum;

use super::{TestEngine, returned, unkeyed};

fn engine() -> TestEngine {
    let function = Function::new("f", |ctx, _| {
        let value = ctx.read("t", "k")?;
        Ok(value.map_or_else(|| b"none".to_vec(), |value| value.to_vec()))
    });
    TestEngine::new(App::new().table("t").function_with(function.read_only()))
}

/// Lets enough time pass that the tail lease has certainly ended.
fn outlast_lease(engine: &mut TestEngine) {
    let end_ns = engine.world.now_ns + 2 * TAIL_LEASE_NS;
    engine.until("the time", |engine| engine.world.now_ns >= end_ns);
}

#[test]
fn an_engine_that_is_cut_off_starts_no_roots_after_its_tail_lease() {
    let mut engine = engine();
    engine.world.kill_sequencer();

    // The lease has not ended yet.
    let outcome = engine.call(unkeyed("f", b""));
    assert_eq!(returned(&outcome), Some(&b"none"[..]), "{outcome:?}");

    outlast_lease(&mut engine);
    let mut answer = engine.invoke(unkeyed("f", b""));
    outlast_lease(&mut engine);
    assert!(answer.try_recv().is_err(), "the engine may lack what was committed since");

    engine.world.start_sequencer();
    let outcome = engine.answer(answer);
    assert_eq!(returned(&outcome), Some(&b"none"[..]), "{outcome:?}");
}

#[test]
fn a_root_waits_for_all_records_that_the_log_had_when_the_lease_was_renewed() {
    let mut engine = engine();

    // The next three records are ordered, but not committed.
    engine.commit_up_to(engine.inner.log().applied().0);
    (0..3).for_each(|_| engine.world.log.borrow_mut().move_safe_point(0));
    let end = SeqNum(engine.end_of_log());
    outlast_lease(&mut engine);
    assert!(engine.inner.log().applied() < end);

    let mut answer = engine.invoke(unkeyed("f", b""));
    outlast_lease(&mut engine);
    assert!(answer.try_recv().is_err(), "the last records may still be committed");

    engine.commit_all();
    engine.answer(answer);
    assert!(engine.inner.log().applied() >= end);
}

#[test]
fn an_engine_is_ready_again_as_soon_as_a_late_answer_has_come() {
    let mut engine = engine();
    engine.commit_up_to(engine.inner.log().applied().0);
    engine.world.log.borrow_mut().move_safe_point(0);
    let end = SeqNum(engine.end_of_log());
    (0..2).for_each(|_| outlast_lease(&mut engine));
    assert!(!engine.inner.lease().is_recent(engine.world.now_ns));

    engine.commit_all();
    engine.until("the record", |engine| engine.inner.log().applied() >= end);
    assert!(engine.inner.lease().is_recent(engine.world.now_ns));
}
