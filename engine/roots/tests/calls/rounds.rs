//! Loops that run under one id, round by round.

use std::collections::BTreeSet;
use std::time::Duration;

use halfmoon::{Error, Function};
use halfmoon_roots::command::{Choice, Ended, Invoked, RootStatus};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Body, Entry};
use halfmoon_wire::{Origin, RecordKind, RunId, tag, wait};

use super::kinds::cancelled;
use super::providers::Provider;
use super::suspended::app_with;
use super::{TestEngine, keyed, returned};

#[test]
fn each_round_has_its_own_random_numbers_and_children_and_leaves_nothing() {
    let function = Function::new("f", |ctx, so_far| {
        ctx.undo("mark", "undone");
        let (own, of_child) = (ctx.uuid()?.0.to_le_bytes(), ctx.call("child", "")?);
        let so_far = [so_far, &own, &of_child].concat();
        if so_far.len() < 5 * 32 { Err(Error::next_round(so_far)) } else { Ok(so_far) }
    });
    let child = Function::new("child", |ctx, _| Ok(ctx.instance().to_le_bytes().to_vec()));
    let mut engine = TestEngine::new(app_with(function.waits()).function_with(child.waits()));

    let answer = engine.call(keyed("f", "key", b""));
    assert_eq!(returned(&answer).unwrap().chunks(16).collect::<BTreeSet<_>>().len(), 10);
    assert_eq!(returned(&engine.call(keyed("f", "key", b""))), returned(&answer));
    assert_eq!(engine.call(keyed("f", "key", b"other")), Invoked::KeyReused);
    assert_eq!(engine.count_writes(), 0);

    let (mut children, mut most) = (BTreeSet::new(), 0);
    for entry in engine.entries() {
        for (object, value) in
            entry.writes().filter(|(object, _)| object.key.first() == Some(&wait::CHILD))
        {
            _ = if value.is_some() {
                children.insert(object.clone())
            } else {
                children.remove(object)
            };
            most = most.max(children.len());
        }
    }
    assert_eq!((most, children.len()), (1, 0));
}

#[test]
fn a_cancel_that_just_misses_the_end_of_a_round_reaches_a_later_one() {
    let gate = super::Gate::default();
    let at_gate = gate.clone();
    let function = Function::new("f", move |ctx, input| {
        if input == b"in" {
            at_gate.pass();
            return Err(Error::next_round("second"));
        }
        ctx.sleep(Duration::from_secs(2)).map(|()| Vec::new())
    });
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.until_at_gate(&gate, 1);

    // The sequencer puts off the record that ends the round. Another engine's request comes before it.
    engine.world.sequencer().overloaded = usize::MAX;
    gate.open();
    engine.until("the end of the round", |engine| engine.world.sequencer().overloaded < usize::MAX);
    let ask =
        Entry { instance: id, run: RunId(0), init: None, argument_hash: None, body: Body::Ask };
    let (origin, tags) = (Origin::default(), [tag::inbox(id)]);
    engine.world.log.borrow_mut().put(RecordKind::Data, origin, &tags, &ask.encode());
    engine.world.sequencer().overloaded = 0;
    assert_eq!(engine.end_of(id), Ended::CancelledWith("the call was cancelled".to_owned()));
}

#[test]
fn a_loop_that_never_waits_is_told_at_the_end_of_its_round() {
    // The undo call fails once, so the end of the round is replayed.
    let (mail, recall) = (Provider::slow(), Provider::refusing(1));
    let sending = mail.clone();
    let function = Function::new("f", move |ctx, input| {
        ctx.undo("recall", "");
        sending.charge(ctx)?;
        if input == b"in" { Err(Error::next_round("last")) } else { Ok(Vec::new()) }
    });
    let app = app_with(function.waits()).function_with(recall.function("recall"));
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    engine.until_at_gate(&mail.gate, 1);

    engine.cancel(id);
    mail.gate.open();
    assert_eq!(engine.end_of(id), cancelled());
    assert_eq!((mail.requests(), recall.requests()), (1, 2));
}

#[test]
fn a_call_that_waits_is_resumed_with_the_version_that_is_named_and_waits_again() {
    let function =
        Function::new("f", |ctx, _| ctx.promise("promises", "p", None).map(|_| Vec::new()));
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.trim_once_suspended();

    engine.deploy(&engine.app.manifest(), None, b"a mended binary");
    engine.resume_with(id, Some(Choice::Current));
    engine.until("its next wait", |engine| matches!(engine.status(id), RootStatus::Waiting { .. }));
    let has_version = |body: &Body| matches!(body, Body::Checkpoint { resume_seq: Some(_), .. });
    assert!(engine.entries().iter().any(|entry| has_version(&entry.body)));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("RoundForgetsCancel", a_cancel_that_just_misses_the_end_of_a_round_reaches_a_later_one),
        ("RoundNotTold", a_loop_that_never_waits_is_told_at_the_end_of_its_round),
    ]);
}
