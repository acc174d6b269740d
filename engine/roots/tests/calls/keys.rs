//! The answers to requests under an idempotency key.

use halfmoon::App;
use halfmoon_protocol::ids;
use halfmoon_registry::manifest::Protocol;
use halfmoon_roots::command::{Ended, Invoke, Invoked};
use halfmoon_wire::SeqNum;
use halfmoon_wire::broken::assert_found;

use super::inherited::{app, foreign_init, heir, invoke_with_wrong_input};
use super::{Gate, TestEngine, keyed, returned};

#[test]
fn a_request_with_the_logged_input_succeeds_even_if_one_with_another_input_came_first() {
    let gate = Gate::default();
    let mut heir = heir(&gate);
    let wrong = invoke_with_wrong_input(&mut heir);
    let right = heir.invoke(keyed("f", "key", b"right"));
    heir.rounds(20);
    heir.world.sequencer().answer_tails();
    gate.open();
    assert_eq!(heir.answer(wrong), Invoked::KeyReused);
    let outcome = heir.answer(right);
    assert_eq!(returned(&outcome), Some(&b"right"[..]), "{outcome:?}");
}

#[test]
fn a_request_with_another_input_is_refused_while_the_root_with_its_key_still_runs() {
    let gate = Gate::default();
    let mut heir = heir(&gate);
    let right = heir.invoke(keyed("f", "key", b"right"));
    heir.until_at_gate(&gate, 2);
    assert_eq!(heir.call(keyed("f", "key", b"wrong")), Invoked::KeyReused);

    gate.open();
    assert_eq!(returned(&heir.answer(right)), Some(&b"right"[..]));
}

#[test]
fn an_expired_call_does_not_refuse_a_caller_that_knows_the_later_one() {
    let mut engine = TestEngine::new(app(&Gate::new_open()));
    engine.result("f", "key", b"old");
    engine.trim();
    while engine.end_of_log() < 30 {
        engine.result("f", &engine.end_of_log().to_string(), b"");
    }

    // The engine is cut off. Meanwhile, the key expires, and another engine begins the later call.
    engine.world.sequencer().holds_tails = true;
    let first = engine.invoke(keyed("f", "key", b"in"));
    engine.rounds(500);
    foreign_init(Protocol::Auto).put_into_log_of(&engine);
    let second = engine.invoke(keyed("f", "key", b"in"));
    engine.world.sequencer().answer_tails();

    assert_eq!(returned(&engine.answer(second)), Some(&b"in"[..]));
    assert_eq!(returned(&engine.answer(first)), Some(&b"in"[..]));
}

#[test]
fn a_call_that_the_log_has_under_the_quoted_key_is_found() {
    let mut engine = TestEngine::new(echo());
    let recorded = keyed("f", "\"k1\"", b"in");
    assert_eq!(returned(&engine.call(recorded.clone())), Some(&b"in"[..]));

    let plain = keyed("f", "k1", b"in");
    let again = Invoke { known_ids: vec![plain.id, recorded.id], ..plain };
    let Invoked::KnownAs(known) = engine.call(again) else { panic!("not found in the log") };
    assert_eq!((known.id, known.known_ids.len()), (recorded.id, 0));

    let other = keyed("f", "k2", b"in");
    let other = Invoke { known_ids: vec![other.id], ..other };
    assert_eq!(returned(&engine.call(other)), Some(&b"in"[..]));
}

fn echo() -> App {
    App::new().function("f", |_, input| Ok(input.to_vec()))
}

#[test]
fn a_key_is_free_again_after_its_request_was_refused() {
    let mut engine = TestEngine::new(echo());
    engine.world.sequencer().holds_tails = true;
    let beyond_the_end = SeqNum(1 << 40);
    let first = Invoke { cursor: beyond_the_end, ..keyed("f", "key", b"first") };
    let first = engine.invoke(first);
    engine.until("the request for the tail", |e| !e.world.sequencer().tails.is_empty());
    let second = engine.invoke(keyed("f", "key", b"second"));
    engine.rounds(20);

    engine.world.sequencer().answer_tails();
    let Invoked::BeyondTail { cursor, .. } = engine.answer(first) else { panic!("not refused") };
    assert_eq!(cursor, beyond_the_end);
    assert_eq!(returned(&engine.answer(second)), Some(&b"second"[..]));
}

#[test]
fn a_cursor_beyond_the_end_of_the_log_is_refused() {
    let mut engine = TestEngine::new(echo());
    let end = engine.inner.log().applied();
    let request = Invoke { cursor: end.next(), ..keyed("f", "a", b"") };
    let refused = Invoked::BeyondTail { cursor: end.next(), tail: end };
    assert_eq!(engine.call(request), refused);
}

#[test]
fn an_engine_waits_for_the_log_up_to_the_cursor_of_a_request() {
    let mut engine = TestEngine::new(echo());
    let applied = engine.inner.log().applied();
    // This adds a record that the engine has not seen yet.
    engine.world.log.borrow_mut().move_safe_point(0);
    let request = Invoke { cursor: applied.next(), ..keyed("f", "b", b"in") };
    assert_eq!(returned(&engine.call(request)), Some(&b"in"[..]));
}

/// An engine whose `f` spawns `draw` with its own input, and the key `k`.
fn spawning() -> TestEngine {
    let app = App::new()
        .function("f", |ctx, input| {
            Ok(ctx.key_next_spawn("k").spawn("draw", input)?.to_string().into())
        })
        .function("draw", |ctx, _| Ok(ctx.uuid()?.to_string().into()));
    TestEngine::new(app)
}

/// A client's request for the call that `f` spawns.
fn spawned(input: &[u8]) -> Invoke {
    Invoke { id: ids::root("default.draw", b"k"), ..keyed("draw", "k", input) }
}

#[test]
fn spawns_and_requests_with_one_key_meet_in_one_call() {
    let (mut engine, id) = (spawning(), spawned(b"").id);
    assert_eq!(engine.result("f", "1", b"in"), id.0.to_string().as_bytes());
    let Ended::Returned(drawn) = engine.end_of(id) else { panic!() };

    assert_eq!(engine.result("f", "2", b"in"), id.0.to_string().as_bytes());
    engine.trim();
    assert_eq!(engine.result("f", "3", b"in"), id.0.to_string().as_bytes());
    assert_eq!(returned(&engine.call(spawned(b"in"))), Some(&drawn[..]));
    assert_eq!(engine.entries().iter().filter(|entry| entry.body.detached().is_some()).count(), 1);

    assert_eq!(engine.call(spawned(b"other")), Invoked::KeyReused);
    let Invoked::Ended { ended: Ended::Failed(error), .. } = engine.call(keyed("f", "4", b"other"))
    else {
        panic!()
    };
    assert!(error.contains("another input"), "{error}");
}

#[test]
fn two_spawned_calls_with_one_key_share_no_random_numbers() {
    let [first, second] = ["1", "2"].map(|key| {
        let mut engine = spawning();
        engine.result("f", key, b"in");
        engine.end_of(spawned(b"").id)
    });
    assert_ne!(first, second);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[("KeyNamesCall", two_spawned_calls_with_one_key_share_no_random_numbers)]);
}
