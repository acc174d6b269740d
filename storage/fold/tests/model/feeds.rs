//! The model of rule F9: all short logs, with each way in which a member can come to its state.

use halfmoon_wire::broken::assert_found;
use halfmoon_wire::feed::{self, Piece};

use super::*;

const TABLE: &str = "ns.t";

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Commit,
    /// Opens a feed that is closed, and closes one that is open.
    Toggle,
    /// Lets the oldest commit of the feed expire, or else commits.
    Expire,
}

/// A log, and what each of its beginnings says.
struct Log {
    records: Vec<Vec<u8>>,
    commits: Vec<u64>,
    /// The position after which the feed has all commits, after each number of records.
    begins: Vec<Option<u64>>,
}

impl Log {
    fn of(steps: &[Step]) -> Self {
        let mut log = Self { records: Vec::new(), commits: Vec::new(), begins: vec![None] };
        for (seq, step) in (1..).zip(steps) {
            let before = *log.begins.last().unwrap();
            let oldest = before.and_then(|after| log.commits.iter().find(|seq| **seq > after));
            let (value, after) = match (step, before, oldest) {
                (Step::Toggle, None, _) => (Some(Vec::new()), Some(seq)),
                (Step::Toggle, Some(_), _) => (None, None),
                (Step::Expire, _, Some(&oldest)) => {
                    (Some(oldest.to_le_bytes().to_vec()), Some(oldest))
                }
                (Step::Commit | Step::Expire, ..) => {
                    log.records.push(write(seq, 1, Some(inline(seq as u8))));
                    log.commits.push(seq);
                    log.begins.push(before);
                    continue;
                }
            };
            let body =
                Body::Change { writes: vec![(feed::object(TABLE), value.map(Stored::Inline))] };
            let entry = Entry {
                instance: InstanceId(0),
                run: RunId(0),
                init: None,
                argument_hash: None,
                body,
            };
            log.records.push(record(
                seq,
                &[feed::object(TABLE).tag(), tag::feeds()],
                &entry.encode(),
            ));
            log.begins.push(after);
        }
        log
    }

    fn fold(&self, store: &mut Store, from: usize, upto: usize) {
        store.fold(&self.records[from..upto], upto as u64);
        store.run(Task::Delete(Delete::default()));
    }

    /// The commits up to `upto` that the feed has after `len` records.
    fn kept(&self, len: usize, upto: usize) -> Vec<u64> {
        let range = self.begins[len].map_or(u64::MAX, |after| after + 1)..=upto as u64;
        self.commits.iter().copied().filter(|seq| range.contains(seq)).collect()
    }
}

fn is_piece(key: &[u8]) -> bool {
    key::parse_object(key).is_some_and(|(object, _)| object.table == feed::CHANGES)
}

/// The positions of the commits in a store.
fn commits_in(store: &Store) -> Vec<u64> {
    let commit = |(key, stored): (&Key, &Arc<[u8]>)| {
        let key = key::parse_object(key).unwrap().0.key;
        let Piece { part, .. } = Piece::decode(key, &stored[Base::HEAD_BYTES..]).unwrap();
        assert!(part.changes().map(|it| it.value).eq([feed::NewValue::Bytes(&[part.seq.0 as u8])]));
        part.seq.0
    };
    store.0.iter().filter(|(key, _)| is_piece(key)).map(commit).collect()
}

/// A member has the feed's object of one moment, and the pieces of another one. A copy leaves that, and so
/// does a crash of a store with parts. The member goes on from the earlier moment, in one fold or in many.
fn check(steps: &[Step]) {
    let (log, len) = (Log::of(steps), steps.len());
    let mut moments = vec![Store::default()];
    for upto in 1..=len {
        let mut store = moments[upto - 1].clone();
        log.fold(&mut store, upto - 1, upto);
        moments.push(store);
    }

    for (of_object, of_pieces) in (0..=len).flat_map(|one| (0..=len).map(move |other| (one, other)))
    {
        for at_once in [1, len] {
            let mut store = moments[of_object].clone();
            store.0.retain(|key, _| !is_piece(key));
            store
                .0
                .extend(moments[of_pieces].0.clone().into_iter().filter(|(key, _)| is_piece(key)));
            store.run(Task::Delete(Delete::default()));

            for from in (of_object.min(of_pieces)..len).step_by(at_once) {
                let upto = len.min(from + at_once);
                log.fold(&mut store, from, upto);
                let found = commits_in(&store);
                let has_all = log.kept(len, upto).iter().all(|seq| found.contains(seq));
                assert!(has_all, "{steps:?} {of_object} {of_pieces} {upto}: {found:?}");
            }
            assert_eq!(commits_in(&store), log.kept(len, len), "{steps:?} {of_object} {of_pieces}");
        }
    }
}

#[test]
fn a_member_has_exactly_the_commits_of_a_feed_whatever_it_has_copied_or_lost() {
    const LEN: u32 = 6;
    for number in 0..3_usize.pow(LEN) {
        let step =
            |digit| [Step::Commit, Step::Toggle, Step::Expire][number / 3_usize.pow(digit) % 3];
        check(&Vec::from_iter((0..LEN).map(step)));
    }
}

#[test]
fn many_expired_commits_are_deleted_in_several_tasks() {
    let steps = [&[Step::Toggle][..], &[Step::Commit; 4000], &[Step::Toggle]].concat();
    let (log, mut store) = (Log::of(&steps), Store::default());
    store.fold(&log.records[..4001], 4001);
    store.fold(&log.records[4001..], 4002);
    assert_eq!(commits_in(&store).len(), 4000);

    let has_more = |result| matches!(result, TaskResult::Deleted { has_more: true, .. });
    assert!(has_more(store.run(Task::Delete(Delete::default()))));
    assert!(!has_more(store.run(Task::Delete(Delete::default()))));
    assert_eq!(commits_in(&store), [0; 0]);
}

#[test]
fn the_planted_bugs_of_feeds_are_found() {
    let test = a_member_has_exactly_the_commits_of_a_feed_whatever_it_has_copied_or_lost;
    assert_found(&[
        ("FeedOpensAfterFold", test),
        ("FeedBeginsAtLastWrite", test),
        ("FeedLosesFirstCommit", test),
    ]);
}
