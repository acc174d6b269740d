//! Tests of what is rare or wrong: two names with one tag, records that do not parse, functions whose steps
//! differ from those of an earlier attempt, keys that are used with two inputs, and transactions with many
//! conflicts.

use std::rc::Rc;

use halfmoon_wire::{RunId, SeqNum, tag};

use super::explore::make_stage;
use super::program::Op::{Read, Transaction, Write};
use super::program::TransactionBody::Increment;
use super::program::{Op, Scenario, WantedCheckpoints, root_id};
use super::scenarios::{A, B, S, X, case, root};
use super::stage::{Never, Stage, When};
use super::world::TestValue;
use crate::broken::{self, Broken};
use crate::ops::Append;
use crate::payload::{Body, Entry, Stored};
use crate::{Object, Stop};

/// A program of one root with a key, and two attempts.
fn alone(ops: &[Op]) -> Rc<Scenario> {
    Rc::new(case("alone", &[ops], &[root(0, true, &[When::AtTail, When::AtTail])]))
}

/// Lets one strand make a move. Returns false if it has none.
fn step(stage: &Stage, strand: usize) -> bool {
    let next = stage.moves().into_iter().find(|chosen| chosen.strand() == Some(strand));
    next.map(|chosen| stage.make_move(chosen)).is_some()
}

/// Appends a record that no strand has made.
fn plant(stage: &Stage, tag: halfmoon_wire::Tag, payload: Vec<u8>) {
    let kind = crate::payload::kind(&payload);
    let append =
        Append { tags: vec![tag], conditions: vec![], horizon: SeqNum::ZERO, payload, kind };
    stage.0.borrow_mut().world.append(&append);
}

/// What the strands have noticed. Empty: nothing is wrong.
fn violation(stage: &Stage) -> String {
    stage.0.borrow().violation.clone().unwrap_or_default()
}

#[test]
fn a_step_of_another_instance_under_the_same_tag_is_a_fault() {
    let stage = make_stage(&alone(&[Write(A, 1)]));
    assert!(step(&stage, 0), "the first attempt starts");
    let other = Entry {
        instance: root_id(7),
        run: RunId(1),
        init: None,
        argument_hash: None,
        body: Body::Fence,
    };
    plant(&stage, tag::step(root_id(0)), other.encode());
    assert!(step(&stage, 0), "the attempt meets the record by a conflict");
    assert!(violation(&stage).contains("tag collision"), "{}", violation(&stage));

    let stage = make_stage(&alone(&[Write(A, 1)]));
    plant(&stage, tag::step(root_id(0)), other.encode());
    assert!(step(&stage, 0), "the attempt meets the record when it loads its steps");
    assert!(violation(&stage).contains("tag collision"), "{}", violation(&stage));
}

#[test]
fn a_write_of_another_object_under_the_same_tag_is_passed_over() {
    let roots = [root(0, false, &[When::AtTail]), root(1, false, &[When::AtTail])];
    let stage = make_stage(&Rc::new(case("tags", &[&[Write(A, 5)], &[Read(A)]], &roots)));
    while step(&stage, 0) {}

    let other = Object { table: "another".into(), key: (*b"k").into() };
    let value = Some(Stored::Inline(vec![9, 9, 9, 9]));
    let body = Body::Write { object: other, value };
    let entry =
        Entry { instance: root_id(7), run: RunId(1), init: None, argument_hash: None, body };
    plant(&stage, tag::object("a", b"k"), entry.encode());

    while step(&stage, 1) {}
    let state = stage.0.borrow();
    let observed = state.replies[1].observed.as_ref().unwrap();
    assert_eq!((observed[0].object, observed[0].value), (A, 5));
}

#[test]
fn a_step_that_does_not_parse_is_a_fault() {
    let stage = make_stage(&alone(&[Read(A)]));
    plant(&stage, tag::step(root_id(0)), b"nonsense".to_vec());
    assert!(step(&stage, 0));
    assert!(violation(&stage).contains("does not parse"), "{}", violation(&stage));
}

#[test]
fn a_record_that_gets_the_place_of_a_trimmed_step_is_not_replayed() {
    let stop_with = |bug| {
        broken::set(bug);
        let stage = make_stage(&alone(&[Write(A, 1)]));
        stage.0.borrow_mut().has_slow_replays = true;
        while step(&stage, 0) {}
        assert!(step(&stage, 1), "the second attempt knows of the step, and is about to read it");

        let steps = tag::step(root_id(0));
        stage.0.borrow_mut().world.streams.remove(&steps);
        let later = Entry {
            instance: root_id(0),
            run: RunId(1),
            init: None,
            argument_hash: None,
            body: Body::Fence,
        };
        plant(&stage, steps, later.encode());
        while step(&stage, 1) {}
        violation(&stage)
    };
    assert!(stop_with(Some(Broken::StepOfLaterRun)).contains("in an earlier attempt"));
    assert_eq!(stop_with(None), format!("root 0: {}", Stop::<TestValue, Never>::SnapshotTooOld));
}

/// Makes a new stage with a copy of the log of `stage`. Its roots run `functions` instead of the scenario's
/// own.
fn with_functions(stage: &Stage, mut scenario: Scenario, functions: &[&[Op]]) -> Stage {
    scenario.functions = functions.iter().map(|ops| ops.to_vec()).collect();
    let other = make_stage(&Rc::new(scenario));
    for record in &stage.0.borrow().world.log {
        let tags = record.tags.iter().map(|(tag, _)| *tag).collect();
        let (horizon, payload) = (record.horizon, record.payload.to_vec());
        let kind = crate::payload::kind(&payload);
        let append = Append { tags, conditions: vec![], horizon, payload, kind };
        other.0.borrow_mut().world.append(&append);
    }
    other
}

#[test]
fn a_step_that_differs_from_the_recorded_one_is_a_fault() {
    let first = case("first", &[&[Write(A, 1)]], &[root(0, true, &[When::AtTail])]);
    let stage = make_stage(&Rc::new(first.clone()));
    while step(&stage, 0) {}
    let stage = with_functions(&stage, first, &[&[Write(B, 1)]]);
    while step(&stage, 0) {}
    assert!(violation(&stage).contains("in an earlier attempt"), "{}", violation(&stage));
}

/// A parked root can be resumed with another version of its function. That version has to make the same
/// steps, but its log-free operations may differ.
#[test]
fn a_changed_function_may_make_other_reads_before_a_checkpoint_but_not_other_steps() {
    let mut first =
        case("first", &[&[Write(A, 1), Write(B, 1)]], &[root(0, true, &[When::AtTail; 2])]);
    first.checkpoints = WantedCheckpoints { count: 1, from: 1 };
    let stage = make_stage(&Rc::new(first.clone()));
    while stage.0.borrow().world.counts.checkpoints == 0 {
        assert!(step(&stage, 0), "the first attempt makes a checkpoint");
    }

    let more = with_functions(
        &stage,
        first.clone(),
        &[&[Read(B), Write(A, 1), Read(A), Write(X, 2), Read(B)]],
    );
    while step(&more, 1) {}
    assert_eq!(violation(&more), "");
    let state = more.0.borrow();
    let observed = state.replies[0].observed.as_ref().unwrap();
    let values: Vec<u32> = observed.iter().map(|one| one.value).collect();
    assert_eq!(values, [0, 1, 1, 12, 0]);
    assert_eq!(state.world.cells.len(), 1, "only the write after the checkpoint was made");

    let other = with_functions(&stage, first, &[&[Write(B, 1)]]);
    while step(&other, 1) {}
    assert!(violation(&other).contains("in an earlier attempt"), "{}", violation(&other));
}

#[test]
fn a_key_used_with_another_input_is_refused() {
    let mut scenario = case("key", &[&[Write(A, 1)]], &[root(0, true, &[When::AtTail; 2])]);
    scenario.roots[0].inputs = vec![1];
    let stage = make_stage(&Rc::new(scenario));
    while step(&stage, 0) {}
    while step(&stage, 1) {}
    assert!(violation(&stage).contains("with another input"), "{}", violation(&stage));
}

#[test]
fn a_transaction_runs_until_it_commits_however_many_conflicts_it_meets() {
    let writers = 100;
    let functions: Vec<Vec<Op>> = std::iter::once(vec![Transaction(Increment(S)), Read(S)])
        .chain((0..writers).map(|_| vec![Write(S, 5)]))
        .collect();
    let functions: Vec<&[Op]> = functions.iter().map(Vec::as_slice).collect();
    let mut roots = vec![root(0, true, &[When::AtTail, When::AtTail])];
    for writer in 1..=writers {
        roots.push(root(u8::try_from(writer).unwrap(), false, &[When::AtTail]));
    }

    let scenario = Rc::new(case("conflicts", &functions, &roots));
    let stage = make_stage(&scenario);
    assert!(step(&stage, 0), "the transaction starts and wants to commit");
    for writer in 0..writers {
        assert!(stage.0.borrow().replies.iter().all(|reply| reply.root != 0));
        while step(&stage, 2 + writer) {}
        assert!(step(&stage, 0), "the commit meets a conflict");
    }

    while step(&stage, 0) {}
    while step(&stage, 1) {}
    let state = stage.0.borrow();
    let own: Vec<_> = state.replies.iter().filter(|reply| reply.root == 0).collect();
    assert_eq!(own.len(), 2);
    assert_eq!(own[0], own[1]);
    let observed = own[0].observed.as_ref().unwrap();
    assert_eq!(
        (observed[1].object, observed[1].value),
        (S, 6),
        "the transaction adds one to the last value"
    );
}

/// Earlier releases gave up after 64 runs, and recorded that.
#[test]
fn a_transaction_that_was_recorded_as_given_up_does_not_run_again() {
    let roots = [root(0, true, &[When::AtTail, When::AtTail])];
    let scenario =
        Rc::new(case("given up", &[&[Write(A, 1), Transaction(Increment(S)), Read(S)]], &roots));
    let stage = make_stage(&scenario);
    assert!(step(&stage, 0), "the root starts and wants to write");
    assert!(step(&stage, 0), "the root has written");
    let first = Entry::decode(&stage.0.borrow().world.log[0].payload).unwrap();
    let body = Body::TooManyConflicts { transaction: 0 };
    plant(&stage, tag::step(root_id(0)), Entry { init: None, body, ..first }.encode());

    while step(&stage, 0) {}
    while step(&stage, 1) {}
    assert_eq!(violation(&stage), "");
    let state = stage.0.borrow();
    let observed: Vec<_> = state.replies.iter().map(|reply| &reply.observed).collect();
    assert_eq!(observed.len(), 2);
    assert_eq!(observed[0], observed[1]);
    let observed = observed[0].as_ref().unwrap();
    assert_eq!(observed[1].object, super::program::NO_OBJECT, "given up");
    assert_eq!((observed[2].object, observed[2].value), (S, 0), "nothing is written");
}
