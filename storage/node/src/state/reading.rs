//! Reads from the overlay, the cache, or the embedded database on its threads.
//!
//! A *base* is the value of an object where the log begins. An engine needs it if its index has no write of
//! the object. The request names two positions: the reader's *cursor*, as of which it reads, and
//! `min_folded`, after which the reader's index has all records.
//!
//! - The node answers only if it has folded the log up to `min_folded`. Otherwise both the node and the
//!   reader's index might lack a write.
//! - The answer is "too old" if the base is newer than the cursor. The object may have had another value as
//!   of the cursor. The same holds if there is no base, and the node has folded the log beyond the cursor.
//!   The reader then starts over at a newer cursor.

use std::sync::Arc;

use halfmoon_fold::{Base, BaseValue, Key, expiry_ns, key};
use halfmoon_wire::patch::Patched;
use halfmoon_wire::payload::Stored;
use halfmoon_wire::{ObjectKey, SeqNum, ShortBase, StateReply, broken, many};

use crate::lanes::{Lanes, RequestId};
use crate::limits::STATE_READS_MAX;
use crate::metrics::add;
use crate::state::answer::{LANE_BUSY, Pending, ValueForm, Wanted};
use crate::state::entry::is_not_older;
use crate::state::{DatabaseRead, State};

/// A read of a binary that waits until the database has everything that was written before.
pub(super) struct BinaryRead {
    /// The last entry of the state log before the request.
    pub(super) needed: u64,
    pub(super) pending: Pending,
}

impl<F: Clone> State<F> {
    /// Reads the value of a key. It is answered from memory if possible.
    pub(super) fn read(&mut self, pending: Pending, lanes: &mut Lanes) {
        let Wanted::Value { key, landing, .. } = &pending.wanted else { return };
        if landing.is_some() && lanes.is_busy(pending.id.lane) {
            return pending.answer(LANE_BUSY, lanes);
        }

        let overlaid = self.overlay.get(key);
        if let Some(newest) = overlaid.filter(|overlaid| overlaid.is_newest) {
            let last_entry = newest.last_entry;
            if last_entry > self.durable() {
                return self.resume_after(last_entry, pending, lanes);
            }
            add(&self.metrics.state_memory_hits, 1);
            let value = newest.value.clone();
            return self.answer_value(&pending, Some(value), lanes);
        }

        let is_overlaid = overlaid.is_some();
        if let Some(cached) = self.cache.get(key).filter(|_| !is_overlaid) {
            add(&self.metrics.state_memory_hits, 1);
            let value = cached.clone();
            return self.answer_value(&pending, Some(value), lanes);
        }

        if self.database_reads.len() >= STATE_READS_MAX {
            return pending.answer(StateReply::Failed("busy: too many reads"), lanes);
        }
        let key = key.clone();
        let id = self.note_database_read(pending, is_overlaid);
        self.database.read(id, key);
    }

    /// Handles the value that the database has found. In the meantime, a newer one may have entered the
    /// overlay.
    pub(super) fn finish_read(
        &mut self,
        read: DatabaseRead,
        found: Option<Arc<[u8]>>,
        lanes: &mut Lanes,
    ) {
        let DatabaseRead { pending, batch, was_overlaid, .. } = read;
        let Wanted::Value { key, .. } = &pending.wanted else { return };

        let Some(overlaid) = self.overlay.get_mut(key) else {
            if was_overlaid && !broken!(MovedWriteMissed) {
                // The value has moved from the overlay to the database during the read. The read may have
                // missed it, so it is repeated.
                return self.read(pending, lanes);
            }
            // A write may have overtaken the read. This reader may get the older value, but no later one.
            let is_current = batch == self.applied_batches || broken!(OvertakenReadCached);
            if let Some(found) = found.as_ref().filter(|_| is_current) {
                self.cache.insert(key.clone(), found.clone());
            }
            return self.answer_value(&pending, found, lanes);
        };

        if overlaid.absent_at_batch > batch {
            // Since the read began, one write has moved to the database, and another one has entered the
            // overlay. The read may have missed the first write, so it is repeated.
            return self.read(pending, lanes);
        }
        if let Some(found) = found.filter(|found| is_not_older(key, found, &overlaid.value)) {
            // The database will ignore the value in the overlay, because its own is newer.
            return self.answer_value(&pending, Some(found), lanes);
        }

        overlaid.is_newest = true;
        self.read(pending, lanes);
    }

    /// Answers a read with the value that was found.
    fn answer_value(&mut self, pending: &Pending, stored: Option<Arc<[u8]>>, lanes: &mut Lanes) {
        let Wanted::Value { form, landing, .. } = &pending.wanted else { return };
        let ValueForm::Base { cursor } = *form else {
            // An expired result stays in the store for a while (F3 in `halfmoon-fold`).
            let has_expired = |stored: &[u8]| {
                *form == ValueForm::Result
                    && expiry_ns(stored).is_some_and(|expiry| expiry <= self.expired_upto_ns())
            };
            let stored = stored.filter(|stored| !has_expired(stored));
            return pending.answer_value(*form, stored, *landing, lanes);
        };

        let Some(stored) = stored else {
            let is_too_old = self.folded > cursor && !broken!(BaseNewerThanCursor);
            let reply = if is_too_old { StateReply::TooOld } else { StateReply::Value(None) };
            return pending.answer(reply, lanes);
        };
        match Base::parse(&stored) {
            Ok(base) if base.seq > cursor && !broken!(BaseNewerThanCursor) => {
                pending.answer(StateReply::TooOld, lanes);
            }
            Ok(Base { seq, value: BaseValue::Deleted }) => {
                pending.answer(StateReply::Value(Some((seq, None))), lanes);
            }
            Ok(Base { seq, value: BaseValue::Patched(id, basis, patch) }) => {
                let stored = Stored::Patched(Box::new(Patched { id, basis, patch: patch.into() }));
                pending.answer(StateReply::StoredBase(seq, stored), lanes);
            }
            Ok(Base { seq, value: BaseValue::Large(id) }) => {
                pending.answer(StateReply::StoredBase(seq, Stored::Large(id)), lanes);
            }
            Ok(Base { value: BaseValue::Inline(_), .. }) | Err(_) => {
                pending.answer_value(*form, Some(stored), *landing, lanes);
            }
        }
    }

    /// Reads the bases of many objects of a table. Each is read once, so this passes the cache by.
    pub(super) fn read_bases(
        &mut self,
        id: RequestId,
        (table, keys): (&str, &[u8]),
        cursor: SeqNum,
        lanes: &mut Lanes,
    ) {
        if self.database_reads.len() >= STATE_READS_MAX || lanes.is_busy(id.lane) {
            return lanes.answer(id, StateReply::Failed("busy: too many reads"));
        }
        let keys = many::decode_keys(keys).unwrap_or_default().into_iter();
        let keys: Arc<[Key]> = keys.map(|key| key::base(ObjectKey { table, key })).collect();
        let is_overlaid = keys.iter().any(|key| self.overlay.contains_key(key));
        let pending = Pending { id, wanted: Wanted::Bases { keys: keys.clone(), cursor } };
        let id = self.note_database_read(pending, is_overlaid);
        self.database.read_many(id, keys);
    }

    /// Answers with the bases that are plain. The reader asks for each other one by itself.
    pub(super) fn finish_bases(
        &self,
        read: &DatabaseRead,
        values: &[Option<Arc<[u8]>>],
        lanes: &mut Lanes,
    ) {
        let Wanted::Bases { keys, cursor } = &read.pending.wanted else { return };
        let is_seen = |seq: SeqNum| seq <= *cursor || broken!(BaseNewerThanCursor);
        let bases =
            keys.iter().zip(values).map(|(key, stored)| match stored.as_deref().map(Base::parse) {
                _ if read.was_overlaid || self.overlay.contains_key(key) => ShortBase::Other,
                None if is_seen(self.folded) => ShortBase::Absent,
                Some(Ok(Base { seq, value: BaseValue::Deleted })) if is_seen(seq) => {
                    ShortBase::Present(seq, None)
                }
                Some(Ok(Base { seq, value: BaseValue::Inline(value) })) if is_seen(seq) => {
                    ShortBase::Present(seq, Some(value))
                }
                None | Some(_) => ShortBase::Other,
            });
        read.pending.answer(StateReply::Bases(bases.collect()), lanes);
    }

    /// Whether this node has folded the log up to where the reader's index begins.
    pub(super) fn has_folded(&self, min_folded: SeqNum) -> bool {
        self.folded >= min_folded || broken!(BaseNotFolded)
    }

    /// Notes a read that the database is about to begin. Returns its id.
    pub(super) fn note_database_read(&mut self, pending: Pending, was_overlaid: bool) -> u64 {
        let (batch, folded) = (self.applied_batches, self.folded);
        self.last_read += 1;
        self.database_reads
            .insert(self.last_read, DatabaseRead { pending, batch, was_overlaid, folded });
        self.last_read
    }

    /// Whether the database has everything up to an entry of the state log.
    pub(super) fn has_applied(&self, entry: u64) -> bool {
        // `last_applied` may stay lower, for example if a crash has interrupted the last write in the state
        // log.
        let has_everything = self.unapplied.is_empty() && self.applying.is_empty();
        self.last_applied >= entry || has_everything
    }

    /// Begins the reads of binaries that can run now. Such a read does not look in the overlay. So it waits
    /// until the database has everything that was written before the request.
    pub(super) fn read_binaries(&mut self, lanes: &mut Lanes) {
        while let Some(next) = self.binary_reads.front()
            && self.has_applied(next.needed)
            && let Some(BinaryRead { pending, .. }) = self.binary_reads.pop_front()
        {
            let Wanted::Binary { hash, offset } = pending.wanted else { continue };
            if self.database_reads.len() >= STATE_READS_MAX {
                pending.answer(StateReply::Failed("busy: too many reads"), lanes);
                continue;
            }
            let id = self.note_database_read(pending, false);
            self.database.read_binary(id, hash, offset);
        }
    }
}
