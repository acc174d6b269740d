//! Commits that follow each other without waiting for a flush. A commit is *pending* from when its engine has
//! sent it until that has applied it. The next body on the engine *follows*: it reads what pending commits
//! write.
//!
//! - PC1. An engine lists the pending commits that have had a reservation, but only for as long as it would
//!   accept them itself, after the applied log and the earlier ones in the list. Otherwise, a body would see
//!   half a transfer, or one transaction twice.
//! - PC2. A run takes its cursor and a copy of the list at one moment. A first run never follows, because it
//!   may leave no record (T2).
//! - PC3. If a run has read a pending write, its commit has the condition that this very append is the last
//!   record of the object. A run that has followed has conditions even if it writes nothing.
//! - PC4. The record says that its run has followed. Replays and checkpoints then read just before the
//!   record. No other attempt takes the record for that of its own run, even if the cursors are equal.
//! - PC5. A run that follows is told no earlier time than the calls of the pending commits may have been. The
//!   record has that time.
//! - PC6. One cursor no longer means one content. So the ids of stored values have a nonce (P7).
//! - PC7. Nothing leaves a run that follows before its record is committed. If its function fails, the driver
//!   waits for what the run has followed. The failure does not count unless all of that is in the log.
//! - PC8. A reservation ends when its commit is listed. An object with a pending write counts as contended,
//!   and as changed.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::task::{Poll, Waker};

use halfmoon_wire::{Condition, LocalId, SeqNum, Tag};
use hashbrown::HashTable;

use crate::change::Writes;
use crate::payload::Stored;
use crate::{Object, Ops};

/// The most commits in the list. With a flush of 10 ms, that is enough for 25,000 commits a second.
const COMMITS_MAX: usize = 256;
/// No further commit is listed if those in the list have so many reads and writes.
const OBJECTS_MAX: usize = 64 * 1024;
/// The most bytes of their values.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// A commit that was pending when it was listed.
#[derive(Debug)]
pub struct PendingCommit {
    local: LocalId,
    writes: Writes,
    /// The tag of each write with its index, by that tag.
    tags: HashTable<(Tag, usize)>,
    /// No later time than this was told to its call, apart from those of the log, in ns since 1970.
    now_ns: u64,
    fate: Cell<Fate>,
    /// The tasks that wait for its fate.
    wakers: RefCell<Vec<Waker>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Fate {
    Pending,
    At(SeqNum),
    /// The engine does not count on the commit any more. It may get into the log all the same.
    Dropped,
}

/// The write of an object that a run has read.
#[derive(Clone, Debug)]
pub(crate) enum Version {
    /// The last one up to this position.
    At(SeqNum),
    Pending(Rc<PendingCommit>),
}

/// What has to hold when a commit is ordered.
#[derive(Debug)]
pub(crate) struct Premises {
    /// The tag of its instance's steps, and its place there.
    pub(crate) step: (Tag, u64),
    pub(crate) reads: Vec<(Tag, Version)>,
}

/// The premises of a commit in the list.
#[derive(Debug)]
struct Listed {
    /// Its reads are in the order of their tags.
    premises: Premises,
    /// The commits whose writes it has read.
    followed: Vec<Rc<PendingCommit>>,
}

/// The pending commits of one engine, in the order in which they were sent (PC1).
#[derive(Default, Debug)]
pub struct PendingCommits {
    list: VecDeque<(Rc<PendingCommit>, Listed)>,
    /// The reads and writes of the list, and the bytes of its values.
    objects: usize,
    bytes: usize,
}

/// The commits that a run follows (PC2).
#[derive(Clone, Debug)]
pub struct Predecessors(Rc<[Rc<PendingCommit>]>);

/// Keeps a commit in the list until this is dropped, at the latest.
pub(crate) struct Listing<'a>(&'a RefCell<PendingCommits>, Rc<PendingCommit>);

impl PendingCommit {
    fn writes(&self, tag: Tag) -> bool {
        self.writes_with(tag).next().is_some()
    }

    fn writes_with(&self, tag: Tag) -> impl Iterator<Item = &(Object, Option<Stored>)> {
        let found = self.tags.iter_hash(tag.0).filter(move |(own, _)| *own == tag);
        found.map(|(_, index)| &self.writes[*index])
    }

    fn bytes(&self) -> usize {
        self.writes.iter().flat_map(|(_, value)| value).map(Stored::inline_bytes).sum()
    }

    fn settle(&self, fate: Fate) {
        self.fate.set(fate);
        self.wakers.take().into_iter().for_each(Waker::wake);
    }
}

impl Version {
    /// The position of the write, or a later one. `None`: the write is not applied.
    fn position(&self) -> Option<SeqNum> {
        match self {
            Self::At(seq) => Some(*seq),
            Self::Pending(commit) => match commit.fate.get() {
                Fate::At(seq) => Some(seq),
                Fate::Pending | Fate::Dropped => None,
            },
        }
    }

    /// The condition that this is still the last write of the object with this tag (PC3).
    pub(crate) fn condition(&self, ops: &impl Ops, tag: Tag) -> Condition {
        match (self, self.position()) {
            (Self::Pending(_), None) if broken!(FollowsByLength) => {
                let pending = ops.pending().borrow().writers(tag).count() as u64;
                Condition::Length { tag, length: ops.tag_end(tag).0 + pending }
            }
            (Self::Pending(commit), None) => Condition::LastIs { tag, local: commit.local },
            (_, after) => Condition::NothingAfter { tag, after: after.unwrap_or_default() },
        }
    }
}

impl PendingCommits {
    /// The commits that a run follows if it begins now. `None`: there are none.
    pub(crate) fn predecessors(&self) -> Option<Predecessors> {
        let all = self.list.iter().map(|(commit, _)| Rc::clone(commit));
        (!self.list.is_empty()).then(|| Predecessors(all.collect()))
    }

    /// The commits that write an object with this tag, the last one first.
    fn writers(&self, tag: Tag) -> impl Iterator<Item = &Rc<PendingCommit>> {
        self.list.iter().rev().map(|(commit, _)| commit).filter(move |commit| commit.writes(tag))
    }

    /// Whether an object has a pending write (PC8).
    pub(crate) fn is_written(&self, tag: Tag) -> bool {
        self.writers(tag).next().is_some()
    }

    /// Whether a commit with these reads would be accepted after the applied log and the list.
    pub(crate) fn are_unchanged(&self, ops: &impl Ops, reads: &[(Tag, Version)]) -> bool {
        let is_last = |(tag, read): &(Tag, Version)| match (self.writers(*tag).next(), read) {
            (Some(last), Version::Pending(read)) => Rc::ptr_eq(last, read),
            (Some(_), Version::At(_)) => false,
            (None, read) => read.position().is_some_and(|seq| ops.tag_end(*tag).1 <= seq),
        };
        reads.iter().all(is_last) || broken!(JoinsUnjudged)
    }

    /// Whether a commit may be listed (PC1).
    pub(crate) fn accepts(&self, ops: &impl Ops, Premises { step, reads }: &Premises) -> bool {
        let has_room =
            self.list.len() < COMMITS_MAX && self.objects < OBJECTS_MAX && self.bytes < BYTES_MAX;
        let is_place_free = ops.tag_end(step.0).0 <= step.1
            && self.list.iter().all(|(_, other)| other.premises.step.0 != step.0);
        has_room && (is_place_free || broken!(PlaceUnjudged)) && self.are_unchanged(ops, reads)
    }

    /// Handles an applied record with these tags. `local` is its id, if this incarnation has appended it.
    pub fn apply(&mut self, seq: SeqNum, local: Option<LocalId>, tags: impl Iterator<Item = Tag>) {
        if self.list.is_empty() {
            return;
        }
        if let Some(index) = self.list.iter().position(|(commit, _)| Some(commit.local) == local) {
            self.remove(index, Fate::At(seq));
            // The sequencer has refused those before it, or has put them off.
            let mut overtaken = 0..index;
            if index > 0 {
                self.drop_where(|_| overtaken.next().is_some());
            }
            return;
        }

        let mut tags = Vec::from_iter(tags);
        tags.sort_unstable();
        let has = |tag: Tag| tags.binary_search(&tag).is_ok();
        self.drop_where(|Premises { step, reads }| {
            let is_changed = |(tag, read): &(Tag, Version)| has(*tag) && read.position().is_some();
            let changes_read = |tag: &Tag| {
                let first = reads.partition_point(|(own, _)| own < tag);
                reads[first..].iter().take_while(|(own, _)| own == tag).any(is_changed)
            };
            // A narrow record does not pay for a wide commit, nor the other way round.
            let is_outdated = match tags.len() < reads.len() {
                true => tags.iter().any(changes_read),
                false => reads.iter().any(is_changed),
            };
            has(step.0) && !broken!(PlaceUnjudged) || is_outdated && !broken!(StaysAfterConflict)
        });
    }

    /// Drops some commits, and all that follow a dropped one.
    fn drop_where(&mut self, mut is_doomed: impl FnMut(&Premises) -> bool) {
        let mut index = 0;
        while let Some((_, Listed { premises, followed })) = self.list.get(index) {
            let follows_dropped = followed.iter().any(|commit| commit.fate.get() == Fate::Dropped);
            if is_doomed(premises) || follows_dropped && !broken!(FollowerStays) {
                self.remove(index, Fate::Dropped);
            } else {
                index += 1;
            }
        }
    }

    fn remove(&mut self, index: usize, fate: Fate) {
        let Some((commit, Listed { premises, .. })) = self.list.remove(index) else { return };
        self.objects -= commit.writes.len() + premises.reads.len();
        self.bytes -= commit.bytes();
        commit.settle(fate);
    }

    /// The ids of the commits.
    #[cfg(any(all(test, clippy), feature = "mutants"))]
    pub(crate) fn ids(&self) -> Vec<LocalId> {
        self.list.iter().map(|(commit, _)| commit.local).collect()
    }
}

impl<'a> Listing<'a> {
    /// Lists a commit that was just sent, and that the list [accepts](PendingCommits::accepts).
    pub(crate) fn new(
        all: &'a RefCell<PendingCommits>,
        local: LocalId,
        mut premises: Premises,
        writes: Writes,
        now_ns: u64,
    ) -> Self {
        let mut tags = HashTable::with_capacity(writes.len());
        for (index, tag) in writes.iter().map(|(object, _)| object.tag()).enumerate() {
            tags.insert_unique(tag.0, (tag, index), |(tag, _): &(Tag, _)| tag.0);
        }
        premises.reads.sort_unstable_by_key(|(tag, _)| *tag);
        let mut followed =
            Vec::from_iter(premises.reads.iter().filter_map(|(_, read)| match read {
                Version::Pending(commit) => Some(Rc::clone(commit)),
                Version::At(_) => None,
            }));
        followed.sort_unstable_by_key(|commit| commit.local.0);
        followed.dedup_by_key(|commit| commit.local);
        let (fate, wakers) = (Cell::new(Fate::Pending), RefCell::default());
        let commit = Rc::new(PendingCommit { local, writes, tags, now_ns, fate, wakers });

        let mut pending = all.borrow_mut();
        pending.objects += commit.writes.len() + premises.reads.len();
        pending.bytes += commit.bytes();
        pending.list.push_back((Rc::clone(&commit), Listed { premises, followed }));
        Self(all, commit)
    }
}

impl Drop for Listing<'_> {
    /// The commit is refused, or nobody waits for its answer, unless it was applied before.
    fn drop(&mut self) {
        if self.1.fate.get() == Fate::Pending {
            let mut all = self.0.borrow_mut();
            if let Some(index) = all.list.iter().position(|(it, _)| Rc::ptr_eq(it, &self.1)) {
                all.remove(index, Fate::Dropped);
                all.drop_where(|_| false);
            }
        }
    }
}

impl Predecessors {
    /// The last of these commits that writes an object with this tag, and its value. `None`: the object is
    /// deleted.
    pub(crate) fn last_write(
        &self,
        tag: Tag,
        object: &Object,
    ) -> Option<(&Rc<PendingCommit>, Option<&Stored>)> {
        self.0.iter().rev().find_map(|commit| {
            let written = commit.writes_with(tag).find(|(name, _)| name == object)?;
            Some((commit, written.1.as_ref()))
        })
    }

    /// The latest time that one of their calls may have been told, apart from those of the log (PC5).
    pub(crate) fn now_ns(&self) -> u64 {
        self.0.iter().map(|commit| commit.now_ns).max().unwrap_or(0)
    }

    /// Whether none of them is pending any more.
    #[must_use]
    pub fn are_settled(&self) -> bool {
        self.0.iter().all(|commit| commit.fate.get() != Fate::Pending)
    }

    /// Waits until none of them is pending any more. Returns whether all of them are in the log (PC7).
    pub async fn settled(&self) -> bool {
        for commit in self.0.iter().rev() {
            std::future::poll_fn(|context| {
                if commit.fate.get() != Fate::Pending {
                    return Poll::Ready(());
                }
                let mut wakers = commit.wakers.borrow_mut();
                if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
                    wakers.push(context.waker().clone());
                }
                Poll::Pending
            })
            .await;
        }
        self.0.iter().all(|commit| commit.fate.get() != Fate::Dropped)
    }
}
