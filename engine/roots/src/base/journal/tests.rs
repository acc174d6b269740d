mod stops;

use std::assert_matches;
use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_protocol::call::{Ended, Point, Status};
use halfmoon_protocol::suspend::Reached;
use halfmoon_wire::{InstanceId, RunId};

use super::*;

const ROOT: InstanceId = InstanceId(1);
const REACHED: Reached = Reached { run: RunId(1), place: 1, is_before_step: false };

type Shared = Rc<RefCell<Journals>>;

fn read(key: u8) -> Asked {
    Asked::of(&Operation::Read { table: "t".to_owned(), key: vec![key] }, None).unwrap()
}

fn write(key: u8) -> Asked {
    Asked::of(&Operation::Write { table: "t".to_owned(), key: vec![key], value: None }, None)
        .unwrap()
}

const fn plain(kind: Kind) -> Asked {
    Asked { kind, names: 0 }
}

fn woken_with(journals: &[u8]) -> Shared {
    let all = Shared::default();
    all.borrow_mut().begin_run(RunId(1), journals).unwrap();
    all.borrow_mut().begin_attempt(JOURNALS_MAX_BYTES);
    all
}

fn attempt(all: &Shared, operations: &[(Asked, Recorded<'_>)]) -> Recorder {
    let mut recorder = Recorder::new(all, Slot::ROOT, ROOT);
    recorder.note_reached(Some(REACHED));
    go_on(&mut recorder, operations);
    recorder
}

fn go_on(recorder: &mut Recorder, operations: &[(Asked, Recorded<'_>)]) {
    for (asked, answer) in operations {
        recorder.ask(Some(*asked), false);
        recorder.record(Some(*answer));
    }
}

/// The journals of a root that was suspended and woken.
fn after_wake(all: &Shared) -> Option<Shared> {
    all.borrow().of_failed(LastLooks::Kept).map(|(journals, _)| woken_with(&journals))
}

/// Asserts that the journal answers an operation like this.
fn assert_replays(
    recorder: &mut Recorder,
    asked: Asked,
    is_other_version: bool,
    answer: Recorded<'_>,
) {
    let Replay::Entry(entry) = recorder.ask(Some(asked), is_other_version) else {
        panic!("{asked:?} is not replayed");
    };
    assert_eq!(Recorder::answer_in(&entry), Some(answer));
    recorder.record(Some(answer));
}

#[test]
fn a_woken_root_gets_the_answers_of_its_longest_attempt() {
    let all = woken_with(&[]);
    let operations = [(read(1), Recorded::Value(b"old")), (write(1), Recorded::Done)];
    drop(attempt(&all, &operations));
    drop(attempt(&all, &operations[..1]));

    let all = after_wake(&all).unwrap();
    // An attempt that fails during the replay loses nothing.
    drop(attempt(&all, &[]));
    let all = after_wake(&all).unwrap();
    let mut woken = attempt(&all, &[]);
    for (asked, answer) in operations {
        assert!(woken.left_out(false).is_some());
        assert_replays(&mut woken, asked, false, answer);
    }
    assert_eq!((woken.left_out(false), woken.ask(Some(write(2)), false)), (None, Replay::New));
}

#[test]
fn journals_are_not_whole_until_an_attempt_gets_past_an_unanswered_write() {
    let all = woken_with(&[]);
    let mut first = attempt(&all, &[]);
    first.ask(Some(write(1)), false);
    first.begin_effect();
    assert!(after_wake(&all).is_none(), "the function still runs");
    drop(first);

    drop(attempt(&all, &[]));
    assert!(after_wake(&all).is_none());
    drop(attempt(&all, &[(write(1), Recorded::Done)]));
    assert!(after_wake(&all).is_some());
}

#[test]
fn journals_that_contradict_each_other_or_lack_a_value_are_not_whole() {
    let all = woken_with(&[]);
    drop(attempt(&all, &[(write(1), Recorded::Done)]));
    drop(attempt(&all, &[(read(1), Recorded::Absent), (read(2), Recorded::Absent)]));
    assert!(after_wake(&all).is_none());

    let (all, operations) = (woken_with(&[]), [(read(1), Recorded::Value(&[0; 100]))]);
    for (max_bytes, is_whole) in [(99, false), (200, true)] {
        all.borrow_mut().begin_attempt(max_bytes);
        drop(attempt(&all, &operations));
        assert_eq!(after_wake(&all).is_some(), is_whole);
    }
}

#[test]
fn only_the_run_of_a_transaction_that_has_committed_is_replayed() {
    let (begin, end) =
        ((plain(Kind::Begin), Recorded::Done), (plain(Kind::End), Recorded::Committed));
    let committed = [begin, (read(1), Recorded::Value(b"new")), end];

    let all = woken_with(&[]);
    let mut recorder = attempt(&all, &[begin, (read(1), Recorded::Value(b"old"))]);
    recorder.forget_transaction();
    go_on(&mut recorder, &committed);
    go_on(&mut recorder, &[begin, (read(2), Recorded::Absent)]);
    drop(recorder);

    let all = after_wake(&all).unwrap();
    let mut woken = attempt(&all, &[]);
    committed
        .into_iter()
        .for_each(|(asked, answer)| assert_replays(&mut woken, asked, false, answer));
    assert_eq!(woken.ask(Some(begin.0), false), Replay::New);
}

#[test]
fn a_callee_goes_on_under_its_id_unless_it_has_ended() {
    let (all, call) = (woken_with(&[]), (plain(Kind::Call), Recorded::Begun));
    drop(attempt(&all, &[call, call]));
    let [ended, unended] = [0, 1].map(|number| Slot::ROOT.callee(number));
    for slot in [ended, unended] {
        go_on(&mut Recorder::new(&all, slot, InstanceId(9)), &[(write(1), Recorded::Done)]);
    }
    let end =
        Ended { status: Status::Failed, result: b"no".to_vec().into(), point: Point::default() };
    all.borrow_mut().note_end(ended, &end, halfmoon_protocol::ReadSet::default());

    let all = after_wake(&all).unwrap();
    let result = CallResult { has_failed: true, bytes: b"no"[..].into() };
    assert_eq!(all.borrow().woken_result(ended), Some(result));
    assert_eq!(all.borrow().woken_id(unended), Some(InstanceId(9)));
    assert_replays(
        &mut Recorder::new(&all, unended, InstanceId(9)),
        write(1),
        false,
        Recorded::Done,
    );
}

#[test]
fn only_a_chosen_version_may_read_other_objects_and_none_may_write_others() {
    let all = woken_with(&[]);
    let reads = [(read(1), Recorded::Absent), (read(2), Recorded::Value(b"2"))];
    drop(attempt(&all, &[reads[0], reads[1], (write(1), Recorded::Done), reads[0]]));
    let all = after_wake(&all).unwrap();
    let mut woken = attempt(&all, &[]);

    assert_eq!(
        woken.ask(Some(read(3)), false),
        Replay::Differs { number: 0, recorded: Kind::Read }
    );
    assert_eq!(woken.ask(Some(read(3)), true), Replay::New);
    assert_replays(&mut woken, read(2), true, Recorded::Value(b"2"));
    assert_matches!(woken.ask(Some(write(2)), true), Replay::Differs { recorded: Kind::Write, .. });
    assert_replays(&mut woken, write(1), true, Recorded::Done);
    assert_eq!((woken.left_out(true), woken.left_out(false)), (None, Some((2, Kind::Read))));
}

#[test]
fn a_batch_is_in_the_journal_only_once_the_log_has_it() {
    let all = woken_with(&[]);
    let with_batch = || {
        let mut recorder = attempt(&all, &[(read(1), Recorded::Absent)]);
        recorder.ask(Some(write(1)), false);
        recorder.begin_batch();
        recorder.record(Some(Recorded::Done));
        recorder
    };
    drop(with_batch());
    assert!(after_wake(&all).is_none());

    with_batch().end_batch();
    let mut woken = attempt(&after_wake(&all).unwrap(), &[]);
    assert_replays(&mut woken, read(1), false, Recorded::Absent);
    assert_replays(&mut woken, write(1), false, Recorded::Done);
}

#[test]
fn a_spawn_of_a_release_without_starts_is_repeated_only_if_a_person_accepts_its_input() {
    let (all, version) = (woken_with(&[]), halfmoon_registry::manifest::Version::of(b"next"));
    let spawn = Asked { kind: Kind::Spawn, names: hash(Some(b"pay")) };
    drop(attempt(&all, &[(spawn, Recorded::Instance(7))]));
    let all = after_wake(&all).unwrap();
    all.borrow_mut().add_unknown_starts();

    for (accepts, expected) in [(false, Err(Difference::Unknown)), (true, Ok(()))] {
        let start = Start::new(Way::Spawned, "pay", 1, version);
        assert_eq!(attempt(&all, &[]).begin_start(start, version, accepts, false), expected);
    }
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    assert_found(&[
        (
            "UnknownInputPasses",
            a_spawn_of_a_release_without_starts_is_repeated_only_if_a_person_accepts_its_input,
        ),
        ("JournalHasLostBatch", a_batch_is_in_the_journal_only_once_the_log_has_it),
        ("JournalOfLastAttempt", a_woken_root_gets_the_answers_of_its_longest_attempt),
        (
            "JournalLacksWrite",
            journals_are_not_whole_until_an_attempt_gets_past_an_unanswered_write,
        ),
    ]);
}
