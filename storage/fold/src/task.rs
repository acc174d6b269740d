//! The tasks of garbage collection, and their results.

use std::collections::BTreeMap;
use std::convert::Infallible;

use halfmoon_wire::SeqNum;

use crate::fold::FoldShare;
use crate::key::Key;
use crate::{Base, DecodedSlice, Delete, Feeds, Fold, Partition, Slice, Sweep, lapses_at};

/// The contents of a state store, as a task reads them.
pub trait StoreContents {
    /// The bytes of a value.
    type Value: AsRef<[u8]> + Send;
    /// Why the store cannot be read.
    type Error: Send;

    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Self::Value>, Self::Error>;

    /// Reads the head of a cell, and the length of the whole cell. Any bytes may follow the head.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn cell_head(&self, key: &[u8]) -> Result<Option<(Self::Value, usize)>, Self::Error> {
        let cell = self.get(key)?;
        let len = cell.as_ref().map(|cell| cell.as_ref().len());
        Ok(cell.zip(len))
    }

    /// Whether there is a base with this key, and its object is not deleted. A store need not read the value
    /// of the object for that.
    ///
    /// # Errors
    /// If the store cannot be read.
    fn has_object(&self, base: &[u8]) -> Result<bool, Self::Error> {
        Ok(self.get(base)?.is_some_and(|stored| Base::has_value(stored.as_ref())))
    }

    /// The keys from `from` on and below `upto`, in order, at most `max`. No values are read, so the keys of
    /// lapsed results may be among them.
    fn keys(&self, from: &[u8], upto: &[u8], max: usize) -> Result<Vec<Key>, Self::Error>;

    /// Calls `read` for each item, and returns the results in the order of the items. A store that waits for
    /// a disk makes several calls at the same time.
    fn read_each<I: Sync, T: Send>(
        &self,
        items: &[I],
        read: impl Fn(&Self, &I) -> Result<T, Self::Error> + Sync,
    ) -> Result<Vec<T>, Self::Error> {
        items.iter().map(|item| read(self, item)).collect()
    }
}

/// The most bases or results that a task fetches together, and so holds in memory. That is some 16 MiB if
/// each result has an input and an output as long as a record allows.
const FETCHED_MAX: usize = 256;

/// A piece of work for garbage collection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Task {
    /// Fold the next records of the log.
    Fold(Fold),
    /// Delete what is due.
    Delete(Delete),
    /// Search for stored values and binaries that nothing names.
    Sweep(Sweep),
}

/// What one part of a store has to do for a task (F7).
pub struct Share(Work);

enum Work {
    Fold(FoldShare),
    Delete(Delete, Feeds),
    Sweep(Sweep),
}

/// The changes that a task makes to the store: the new value of each key. `None` deletes the key.
pub type Writes = BTreeMap<Key, Option<Vec<u8>>>;

/// What a task returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// The changes. Either all of them are written, or none.
    pub writes: Writes,
    /// What the node learns from the task.
    pub result: TaskResult,
}

/// What a node learns from a task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TaskResult {
    /// Records are folded.
    Folded {
        /// The log is folded up to here.
        upto: SeqNum,
        /// Results have expired up to this time, in ns since 1970. It follows from the latest timestamp among
        /// the folded records, and is 0 if there were none.
        expired_upto_ns: u64,
        /// The earliest time at which a result from the folded records expires; `u64::MAX` if there is none.
        first_expiry_ns: u64,
    },
    /// Some of what was due is deleted.
    Deleted {
        /// How much was deleted.
        counts: DeletedCounts,
        /// The bytes of the deleted results, with their keys.
        result_bytes: u64,
        /// Whether more may be due. Then the same task has to run again.
        has_more: bool,
        /// Where the ranges of the next task begin, once `has_more` is false.
        ends: RangeEnds,
    },
    /// Some stored values or binaries were searched.
    Swept {
        /// The last key that was checked. `None` if the search has reached the end.
        last: Option<Key>,
    },
}

/// Where the ranges of a [`Delete`] end. The ranges of the next one begin there.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RangeEnds {
    /// The end of [`Delete::deletions`].
    pub deletions: u64,
    /// The end of [`Delete::expiries`].
    pub expiries: u64,
    /// The end of [`Delete::unnamed`].
    pub unnamed: u64,
    /// The end of [`Delete::needs`].
    pub needs: u64,
    /// The end of [`Delete::tombstones`].
    pub tombstones: u64,
}

/// How many stored values and binaries were deleted.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DeletedCounts {
    /// Stored values.
    pub values: u64,
    /// Binaries of functions.
    pub binaries: u64,
}

impl Task {
    /// Decides what to change in a store of one part with these contents.
    pub fn run<S: StoreContents>(self, store: &S) -> Result<Outcome, S::Error> {
        self.divide(Partition::ONE, Feeds::read(store)?).remove(0).run(store)
    }

    /// Returns the share of each part. [`TaskResult::join`] combines their results. `feeds` are those
    /// of the whole store.
    #[must_use]
    pub fn divide(self, partition: Partition, feeds: Feeds) -> Vec<Share> {
        let decode = |slices: Vec<_>| Ok(slices.into_iter().map(Slice::decode).collect());
        let Ok(shares) = self.divide_with::<Infallible>(partition, feeds, decode);
        shares
    }

    /// Like [`Self::divide`]. For a fold, `decode` gets at most one slice for each part, and has to return
    /// all of them in their order.
    pub fn divide_with<E>(
        self,
        partition: Partition,
        feeds: Feeds,
        decode: impl FnOnce(Vec<Slice>) -> Result<Vec<DecodedSlice>, E>,
    ) -> Result<Vec<Share>, E> {
        let parts = 0..partition.parts();
        Ok(match self {
            Self::Fold(fold) => {
                let shares = fold.divide(partition, feeds, decode)?;
                shares.into_iter().map(Work::Fold).map(Share).collect()
            }
            Self::Delete(delete) => {
                parts.map(|_| Share(Work::Delete(delete.clone(), feeds.clone()))).collect()
            }
            Self::Sweep(sweep) => parts.map(|_| Share(Work::Sweep(sweep.clone()))).collect(),
        })
    }
}

impl TaskResult {
    /// The time before which the short results in the store have lapsed with this task (F8). It may be 0.
    #[must_use]
    pub const fn lapsed_before_ns(&self) -> u64 {
        if let Self::Deleted { ends, .. } = self { ends.expiries } else { 0 }
    }

    /// Whether an entry of the store has lapsed with this task.
    #[must_use]
    pub fn drops(&self, key: &[u8], stored: &[u8]) -> bool {
        let before_ns = self.lapsed_before_ns();
        before_ns > 0 && lapses_at(key, stored).is_some_and(|at_ns| at_ns < before_ns)
    }

    /// Adds the result of another share of the same task.
    pub fn join(&mut self, other: Self) {
        match (self, other) {
            (Self::Folded { first_expiry_ns, .. }, Self::Folded { first_expiry_ns: other, .. }) => {
                *first_expiry_ns = other.min(*first_expiry_ns);
            }
            (
                Self::Deleted { counts, result_bytes, has_more, .. },
                Self::Deleted {
                    counts: more, result_bytes: bytes, has_more: other_has_more, ..
                },
            ) => {
                counts.values += more.values;
                counts.binaries += more.binaries;
                *result_bytes += bytes;
                *has_more |= other_has_more;
            }
            // The parts that have got further check a few keys again.
            (Self::Swept { last }, Self::Swept { last: other }) => {
                *last = last.take().into_iter().chain(other).min();
            }
            _ => unreachable!("all shares of a task are of one kind"),
        }
    }
}

impl Share {
    /// Decides what to change in the part, which has these contents.
    pub fn run<S: StoreContents>(self, store: &S) -> Result<Outcome, S::Error> {
        let may_delete = matches!(self.0, Work::Delete(..));
        let outcome = match self.0 {
            Work::Fold(fold) => fold.run(store),
            Work::Delete(delete, feeds) => delete.run(store, &feeds),
            Work::Sweep(sweep) => sweep.run(store),
        }?;

        let only_writes = || outcome.writes.values().all(Option::is_some);
        assert!(
            may_delete || only_writes(),
            "F2 to F4: nothing is deleted before its reminder is due"
        );
        Ok(outcome)
    }
}

/// Writes a reminder.
pub(crate) fn add_reminder(writes: &mut Writes, reminder: Key) {
    writes.insert(reminder, Some(Vec::new()));
}

/// Fetches the values of many keys together. Calls `visit` with each key, its item and its value, in order.
pub(crate) fn fetch_each<S: StoreContents, I: Sync>(
    store: &S,
    items: impl IntoIterator<Item = (Key, I)>,
    mut visit: impl FnMut(Key, I, Option<&[u8]>),
) -> Result<(), S::Error> {
    let mut items = items.into_iter().peekable();
    while items.peek().is_some() {
        let some: Vec<_> = items.by_ref().take(FETCHED_MAX).collect();
        let values = store.read_each(&some, |store, (key, _)| store.get(key))?;
        for ((key, item), value) in some.into_iter().zip(values) {
            visit(key, item, value.as_ref().map(AsRef::as_ref));
        }
    }
    Ok(())
}
