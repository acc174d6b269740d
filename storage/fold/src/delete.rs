//! Deletes the garbage that is due. A *reminder* is a key in the state store that says what may be deleted,
//! and when. `key.rs` lists the kinds of reminders.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use halfmoon_wire::payload::{KeptRoot, Object};
use halfmoon_wire::{SeqNum, ValueId, broken};

use crate::binaries::{Binaries, Verdict};
use crate::key::{self, Key, Kind};
use crate::task::{add_reminder, fetch_each};
use crate::value::{Base, BaseValue, StampedReminder};
use crate::{DeletedCounts, Feeds, Outcome, RangeEnds, StoreContents, TaskResult, Writes};

/// The most reminders of one kind that one task handles. The limit keeps tasks short, because other writes to
/// the state store wait for them.
pub(crate) const REMINDERS_MAX: usize = 1024;

/// A task stops after it has deleted this many pieces of binaries, or a few more.
const PIECES_MAX: usize = 1024;

/// A task that deletes what is due.
///
/// The key of each reminder has a number, `when`, which is a position, a time or a round. For each kind of
/// reminder, the task has a range of these numbers. The reminders in that range are due. Each range begins
/// where that of the previous task ended, because the embedded database is slow at skipping deleted keys.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Delete {
    /// The range for [`Kind::DeletionReminder`]: positions that every member has folded. If an object was
    /// deleted at such a position, the task removes its base.
    pub deletions: Range<u64>,
    /// The range for [`Kind::ExpiryReminder`]: times, in ns since 1970. The task deletes the results that
    /// were kept until then. The store itself drops all short results that expire before the end (F8).
    pub expiries: Range<u64>,
    /// The range for [`Kind::UnnamedReminder`]: positions up to which the log was folded when the reminders
    /// were written. The task deletes the stored value or binary of each reminder, unless something names it
    /// now.
    pub unnamed: Range<u64>,
    /// The range for [`Kind::NeedReminder`]: positions that the safe point has passed. These reminders no
    /// longer count, so the task deletes them.
    pub needs: Range<u64>,
    /// The range for [`Kind::TombstoneReminder`]: rounds of tombstones. No older write can arrive any more,
    /// so the task deletes the tombstones.
    pub tombstones: Range<u64>,
    /// The stored values and binaries that were stored since the current round began. They are kept, because
    /// a record that names them may still arrive.
    pub stored_since_round: Arc<BTreeSet<ValueId>>,
    /// The log is folded up to here.
    pub folded: SeqNum,
    /// The node's stamp. Results whose reminders have it are deleted without being read (F5).
    pub stamp: u64,
}

impl Delete {
    pub(crate) fn run<S: StoreContents>(
        self,
        store: &S,
        feeds: &Feeds,
    ) -> Result<Outcome, S::Error> {
        let (mut writes, mut result_bytes) = (Writes::new(), 0);
        let mut has_more = self.delete_bases(store, &mut writes)?;
        has_more |= self.delete_results(store, &mut writes, &mut result_bytes)?;
        has_more |= self.delete_unnamed(store, &mut writes)?;
        has_more |= self.delete_tombstones(store, &mut writes)?;
        has_more |= self.delete_needs(store, &mut writes)?;
        has_more |= feeds.delete_expired(store, &mut writes)?;

        let mut counts = DeletedCounts::default();
        for (key, _) in writes.iter().filter(|(_, value)| value.is_none()) {
            counts.values += u64::from(Kind::Value.matches(key));
            counts.binaries += u64::from(key::is_first_piece(key));
        }
        let ends = RangeEnds {
            deletions: self.deletions.end,
            expiries: self.expiries.end,
            unnamed: self.unnamed.end,
            needs: self.needs.end,
            tombstones: self.tombstones.end,
        };
        Ok(Outcome { writes, result: TaskResult::Deleted { counts, result_bytes, has_more, ends } })
    }

    /// Deletes the bases of deleted objects. Returns whether more may be due. The other `delete_` methods
    /// return the same.
    fn delete_bases<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
    ) -> Result<bool, S::Error> {
        let reminders = due_reminders(store, Kind::DeletionReminder, &self.deletions)?;
        fetch_each(store, subjects(&reminders), |key, (seq, reminder), found| {
            let base = found.and_then(|stored| Base::parse(stored).ok());
            // The object may have been written again since.
            if base == Some(Base { seq: SeqNum(seq), value: BaseValue::Deleted }) {
                writes.insert(key, None);
            }
            writes.insert(reminder.clone(), None);
        })?;
        Ok(reminders.len() == REMINDERS_MAX)
    }

    /// Deletes the results that have expired, and adds their bytes to `result_bytes`. The stored values that
    /// they name get reminders, so a later task deletes them.
    fn delete_results<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
        result_bytes: &mut u64,
    ) -> Result<bool, S::Error> {
        let reminders = due_reminders(store, Kind::ExpiryReminder, &self.expiries)?;
        let mut delete = |writes: &mut Writes, key: Key, len: u64| {
            let bytes = key.len() as u64 + len;
            if writes.insert(key, None).is_none() {
                *result_bytes += bytes;
            }
        };

        // The reminders follow each other on the disk, and were just read. Their results are scattered.
        let mut to_read = Vec::new();
        let subjects = subjects(&reminders)
            .map(|(key, (until_ns, reminder))| (reminder.clone(), (until_ns, key)));
        fetch_each(store, subjects, |reminder, (until_ns, key), found| {
            writes.insert(reminder, None);
            let is_own = |reminder: &StampedReminder| {
                reminder.stamp == self.stamp || broken!(ForeignStampTrusted)
            };
            match found.and_then(StampedReminder::parse).filter(is_own) {
                Some(stamped) => delete(writes, key, stamped.result_bytes.into()),
                None => to_read.push((key, until_ns)),
            }
        })?;

        fetch_each(store, to_read, |key, until_ns, found| {
            let Some(stored) = found else { return };
            let Ok(kept) = KeptRoot::decode(stored) else { return };
            // The result may be that of a later root with the same idempotency key, and be kept for longer.
            let Some(end) = kept.end.as_ref().filter(|end| end.kept_until_ns <= until_ns) else {
                return;
            };

            // The result's own reminder may be another one, and must not outlast it (F5).
            writes.insert(key::reminder(Kind::ExpiryReminder, end.kept_until_ns, &key), None);
            delete(writes, key, stored.len() as u64);
            kept.stored_values(|value| {
                let value = key::value_of(&value);
                add_reminder(writes, key::reminder(Kind::UnnamedReminder, self.folded.0, &value));
            });
        })?;
        Ok(reminders.len() == REMINDERS_MAX)
    }

    /// Deletes the stored values and binaries that nothing names.
    fn delete_unnamed<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
    ) -> Result<bool, S::Error> {
        let reminders = due_reminders(store, Kind::UnnamedReminder, &self.unnamed)?;
        let subjects: Vec<_> = subjects(&reminders).collect();
        let of_values =
            store.read_each(&subjects, |store, (key, _)| self.judge_value(store, key))?;

        let (mut binaries, mut pieces) = (None, 0);
        for ((key, (when, reminder)), of_value) in subjects.iter().zip(of_values) {
            let verdict = match key::parse_binary(key) {
                Some(hash) => self.judge_binary(store, &hash, SeqNum(*when), &mut binaries)?,
                None => of_value,
            };

            if verdict == Verdict::Delete {
                pieces += delete_value_or_pieces(store, key, writes)?;
            }
            if pieces >= PIECES_MAX {
                // The binary may have more pieces. Its reminder stays, so the next task deletes them.
                return Ok(true);
            }

            writes.insert(Key::clone(reminder), None);
            if verdict == Verdict::JudgeLater {
                add_reminder(writes, key::reminder(Kind::UnnamedReminder, self.folded.0, key));
            }
        }
        Ok(reminders.len() == REMINDERS_MAX)
    }

    /// Decides whether a binary is deleted. `binaries` is read from the store at the first call, and reused
    /// after that.
    fn judge_binary<S: StoreContents>(
        &self,
        store: &S,
        hash: &[u8; 32],
        noted_at: SeqNum,
        binaries: &mut Option<Binaries>,
    ) -> Result<Verdict, S::Error> {
        if self.stored_since_round.contains(&key::id_of_binary(hash)) {
            return Ok(Verdict::JudgeLater);
        }
        let binaries = match binaries {
            Some(binaries) => binaries,
            None => binaries.insert(Binaries::read(store, self.needs.end)?),
        };
        Ok(binaries.judge(hash, noted_at))
    }

    /// Decides whether the stored value with this key is deleted.
    fn judge_value<S: StoreContents>(&self, store: &S, key: &[u8]) -> Result<Verdict, S::Error> {
        let id = key::parse_object(key).and_then(|(_, id)| id);
        if id.is_some_and(|id| self.stored_since_round.contains(&id)) {
            return Ok(Verdict::JudgeLater);
        }
        Ok(if is_named(store, key)? { Verdict::Keep } else { Verdict::Delete })
    }

    /// Deletes tombstones of cells.
    fn delete_tombstones<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
    ) -> Result<bool, S::Error> {
        let reminders = due_reminders(store, Kind::TombstoneReminder, &self.tombstones)?;
        writes.extend(reminders.iter().map(|reminder| (reminder.clone(), None)));

        let tombstones: Vec<_> = reminders
            .iter()
            .filter_map(|reminder| {
                key::parse_reminder(reminder)?.1.split_last_chunk::<{ key::TOMBSTONE_BYTES }>()
            })
            .collect();
        // A cell may have been written again since. Its value may be large, so it is not kept.
        let cells = store.read_each(&tombstones, |store, (cell, tombstone)| {
            let is_unchanged = store.get(cell)?.is_some_and(|found| found.as_ref() == *tombstone);
            Ok(is_unchanged.then(|| Key::from(*cell)))
        })?;
        writes.extend(cells.into_iter().flatten().map(|cell| (cell, None)));
        Ok(reminders.len() == REMINDERS_MAX)
    }

    /// Deletes the reminders that say which binaries a root may still run, once they no longer count.
    fn delete_needs<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
    ) -> Result<bool, S::Error> {
        let reminders = due_reminders(store, Kind::NeedReminder, &self.needs)?;
        writes.extend(reminders.iter().map(|reminder| (reminder.clone(), None)));
        Ok(reminders.len() == REMINDERS_MAX)
    }
}

/// Returns the first reminders of a kind in a range of positions, times or rounds.
fn due_reminders<S: StoreContents>(
    store: &S,
    kind: Kind,
    range: &Range<u64>,
) -> Result<Vec<Key>, S::Error> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    let (from, upto) = (key::reminder(kind, range.start, &[]), key::reminder(kind, range.end, &[]));
    store.keys(&from, &upto, REMINDERS_MAX)
}

/// The key that each reminder is about, with the reminder's `when` and the reminder itself.
fn subjects(reminders: &[Key]) -> impl Iterator<Item = (Key, (u64, &Key))> {
    reminders.iter().filter_map(|reminder| {
        let (when, about) = key::parse_reminder(reminder)?;
        Some((Key::from(about), (when, reminder)))
    })
}

/// Deletes a stored value, or the first pieces of a binary. Returns the number of deleted pieces, which is 0
/// for a stored value.
fn delete_value_or_pieces<S: StoreContents>(
    store: &S,
    key: &[u8],
    writes: &mut Writes,
) -> Result<usize, S::Error> {
    if !Kind::Binary.matches(key) {
        writes.insert(Arc::from(key), None);
        return Ok(0);
    }
    let pieces = store.keys(key, &key::after_pieces(key), PIECES_MAX)?;
    let count = pieces.len();
    writes.extend(pieces.into_iter().map(|piece| (piece, None)));
    Ok(count)
}

/// Whether something in the store names the stored value with this key. A value of an object can be named by
/// the object's base. A value of a root can be named by the root's kept result.
///
/// # Errors
/// If the store cannot be read.
pub fn is_named<S: StoreContents>(store: &S, key: &[u8]) -> Result<bool, S::Error> {
    // A key that does not parse is kept.
    let Some((object, Some(id))) = key::parse_object(key) else { return Ok(true) };

    if let Some(root) = Object::instance_of(object) {
        let found = store.get(&key::result(root))?;
        let kept = found.as_ref().and_then(|stored| KeptRoot::decode(stored.as_ref()).ok());
        let mut is_named = false;
        if let Some(kept) = kept {
            kept.stored_values(|value| is_named |= value.id == id);
        }
        return Ok(is_named);
    }

    let found = store.get(&key::base(object))?;
    let base = found.as_ref().and_then(|stored| Base::parse(stored.as_ref()).ok());
    Ok(base.is_some_and(|base| base.value.ids().any(|named| named == id)))
}
