//! Lists the keys of a table whose writes are in the log. The state store has those that are folded, and the
//! engine keeps the later writes itself. Together, they say exactly which keys exist at the end of the
//! applied log.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, Range};
use std::rc::Rc;

use halfmoon_client::RangePage;
use halfmoon_wire::{SeqNum, broken};

use crate::base::Base;
use crate::base::ops::OpsError;

/// How long the state store may take to list some keys, in ns.
pub(crate) const LIST_WITHIN_NS: u64 = 10_000_000_000;

/// The most keys of the log that one list looks at.
const LOG_KEYS_MAX: usize = 1024;

/// The writes to one table that may not be folded yet. The size of the log bounds their number.
#[derive(Default)]
pub(crate) struct TableKeys(RefCell<LogKeys>);

#[derive(Default)]
struct LogKeys {
    /// The position of each key's last write, and whether the key exists since.
    last: BTreeMap<Rc<[u8]>, (SeqNum, bool)>,
    /// All writes, the oldest first.
    writes: VecDeque<(SeqNum, Rc<[u8]>)>,
    /// The writes up to this position are forgotten.
    forgotten: SeqNum,
    /// For each list under way, the position after which it needs the writes.
    needed: Vec<SeqNum>,
}

/// Keeps the writes after a position from being forgotten, until it is dropped.
struct Need<'a> {
    keys: &'a TableKeys,
    after: SeqNum,
}

impl TableKeys {
    /// Notes a write that comes after all others.
    pub(crate) fn note(&self, key: &[u8], exists: bool, seq: SeqNum) {
        let (mut log, key) = (self.0.borrow_mut(), Rc::<[u8]>::from(key));
        log.last.insert(Rc::clone(&key), (seq, exists));
        log.writes.push_back((seq, key));
    }

    /// Notes a write that comes before all others.
    pub(crate) fn note_earlier(&self, key: &[u8], exists: bool, seq: SeqNum) {
        let (mut log, key) = (self.0.borrow_mut(), Rc::<[u8]>::from(key));
        log.last.entry(Rc::clone(&key)).or_insert((seq, exists));
        log.writes.push_front((seq, key));
    }

    /// Forgets the writes up to the start of the log, unless a list still needs them.
    pub(crate) fn trim(&self, start: SeqNum) {
        let LogKeys { last, writes, forgotten, needed } = &mut *self.0.borrow_mut();
        *forgotten = needed.iter().copied().fold(start, SeqNum::min).max(*forgotten);
        let count = writes.partition_point(|(seq, _)| seq <= forgotten);
        for (seq, key) in writes.drain(..count) {
            if last.get(&key).is_some_and(|(last, _)| *last == seq) {
                last.remove(&key);
            }
        }
    }

    /// Visits the keys that were written or deleted after a position, each with the position of that, the
    /// latest first. The caller holds the log from there on.
    pub(crate) fn visit_since(&self, after: SeqNum, mut visit: impl FnMut(&[u8], SeqNum)) {
        let log = self.0.borrow();
        let later = log.writes.iter().rev().take_while(|(seq, _)| *seq > after);
        later.for_each(|(seq, key)| visit(key, *seq));
    }

    /// Lists the keys in a range that had none at the position `after`. `None`: only the state store can
    /// tell, or they are many.
    pub(crate) fn list_new(
        &self,
        base: &Base,
        range: Range<&[u8]>,
        after: SeqNum,
    ) -> Option<Vec<Vec<u8>>> {
        let log = self.0.borrow();
        let nothing = RangePage { keys: Vec::new(), end: range.end.to_vec() };
        let page = log.apply_to(range.start, nothing, SeqNum::MAX);
        let is_whole = log.forgotten.max(base.log.index_start()) <= after && page.end == range.end;
        is_whole.then_some(page.keys)
    }

    /// Lists the first keys of `table` in a range that is not empty, as they are when this returns.
    pub(crate) async fn list(
        &self,
        base: &Base,
        table: &str,
        range: Range<&[u8]>,
    ) -> Result<RangePage, OpsError> {
        self.list_since(base, table, range, SeqNum::MAX).await
    }

    /// Like [`Self::list`], but with the keys that were deleted after the position `at` (D4 in
    /// `data/snapshots.rs`).
    pub(crate) async fn list_since(
        &self,
        base: &Base,
        table: &str,
        range: Range<&[u8]>,
        at: SeqNum,
    ) -> Result<RangePage, OpsError> {
        let after = self.0.borrow().forgotten.max(base.log.index_start());
        self.0.borrow_mut().needed.push(after);
        let _need = Need { keys: self, after };

        let (from, deadline_ns) = (range.start, base.now_ns() + LIST_WITHIN_NS);
        let folded = match after {
            // The log was never trimmed.
            SeqNum::ZERO => RangePage { keys: Vec::new(), end: range.end.to_vec() },
            _ => base.state.bases_in(table, range, after, deadline_ns).await?,
        };

        if broken!(ListOnlyBases) {
            return Ok(folded);
        }
        Ok(self.0.borrow().apply_to(from, folded, at))
    }
}

impl LogKeys {
    /// Applies the writes to a page of the state store that begins at the key `from`.
    fn apply_to(
        &self,
        from: &[u8],
        RangePage { keys, mut end }: RangePage,
        at: SeqNum,
    ) -> RangePage {
        let mut keys: BTreeSet<Vec<u8>> = keys.into_iter().collect();
        let written =
            self.last.range::<[u8], _>((Bound::Included(from), Bound::Excluded(&end[..])));

        for (count, (key, (seq, exists))) in (1..=LOG_KEYS_MAX).zip(written) {
            if *exists || *seq > at && !broken!(SnapshotMissesDeleted) {
                keys.insert(key.to_vec());
            } else {
                keys.remove(&**key);
            }
            if count == LOG_KEYS_MAX {
                end = [key, &[0][..]].concat();
            }
        }

        keys.split_off(&end);
        RangePage { keys: keys.into_iter().collect(), end }
    }
}

impl Drop for Need<'_> {
    fn drop(&mut self) {
        let needed = &mut self.keys.0.borrow_mut().needed;
        if let Some(index) = needed.iter().position(|after| *after == self.after) {
            needed.swap_remove(index);
        }
    }
}
