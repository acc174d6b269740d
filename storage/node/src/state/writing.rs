//! The path of a write: into the state log and the overlay, and once it is durable, into the embedded
//! database.

use std::collections::VecDeque;

use halfmoon_fold::key::{self, Kind};
use halfmoon_log::Extent;
use halfmoon_transport::LaneId;
use halfmoon_wire::{Message, SeqNum, StateReply, StateRequest, broken};

use crate::lanes::{Lanes, RequestId};
use crate::limits::{
    APPLY_MAX, DELAYED_WRITES_MAX_BYTES, FRAGMENT_MAX_BYTES, LARGE_WRITE_STEPS, OVERLAY_MAX_BYTES,
};
use crate::state::answer::{Pending, Wanted};
use crate::state::cache::Cache;
use crate::state::entry::{Put, PutRule, is_not_older, split};
use crate::state::request::{PeerRequest, RequestError, parse_put};
use crate::state::{OverlayValue, SYNC_DIVISOR, State};

/// Entries of the state log are numbered from 1. So a request that waits for entry 0 continues at once.
const NO_ENTRY: u64 = 0;

/// A write request that waits for room, in the overlay or on the disk.
pub(super) struct DelayedWrite {
    pub(super) lane: LaneId,
    /// The message with the request.
    pub(super) message: Vec<u8>,
}

/// Tells the large writes among `puts` where these entries of the state log have their values.
pub(super) fn note_extents(puts: &mut VecDeque<Put>, entries: &[(u64, Extent)]) {
    for (entry, extent) in entries {
        let owner = puts.partition_point(|put| put.last_entry < *entry);
        if let Some(put) = puts.get_mut(owner).filter(|put| put.is_large()) {
            put.extents.push(*extent);
        }
    }
}

impl<F: Clone> State<F> {
    /// Handles the request for a write.
    pub(super) fn write(
        &mut self,
        request: &PeerRequest<'_>,
        lanes: &mut Lanes,
    ) -> Result<(), RequestError> {
        // A deletion makes room on the disk, so it does not wait for that.
        let is_deletion = matches!(
            request.content,
            StateRequest::PutCell { value: None, .. } | StateRequest::ForgetCell { .. }
        );
        if !(self.has_room_to_write() || is_deletion && self.overlay_bytes < OVERLAY_MAX_BYTES) {
            self.delay_write(request, lanes);
            return Ok(());
        }

        let (id, content) = (request.id, &request.content);
        if let StateRequest::PutCell { at, .. } = *content
            && at <= self.folded
            && self.folded > SeqNum::ZERO
            && !broken!(LateCellTaken)
        {
            // The log is folded past the writer's position, so its root has ended. The write could bring back
            // a value whose tombstone is deleted.
            lanes.answer(id, StateReply::TooOld);
            return Ok(());
        }

        let put = match parse_put(id.lane, content, lanes, self.garbage.tombstone_round) {
            Err(why @ RequestError::Changed) => {
                tracing::warn!(%why, lane = ?id.lane, "a write is refused");
                let reply = StateReply::Failed("the staged value is not the one announced");
                lanes.answer(id, reply);
                return Ok(());
            }
            parsed => parsed?,
        };

        self.snapshots.note_write(content);
        if let StateRequest::PutValue { id, at, .. } = *content {
            self.garbage.note_put(id, at);
        }
        if let StateRequest::PutBinary { hash, at, .. } = *content
            && !broken!(BinaryPutForgotten)
        {
            self.garbage.note_put(key::id_of_binary(&hash), at);
            self.garbage.has_new_binaries = true;
        }

        let last_entry = self.put(put);
        self.resume_after(last_entry, Pending { id, wanted: Wanted::Durable }, lanes);
        Ok(())
    }

    /// Logs a write, unless it is known to change nothing. Returns the entry of the state log that has to be
    /// durable before the write is answered. If there is a newer value, that is the entry of the newer value.
    pub(super) fn put(&mut self, mut put: Put) -> u64 {
        if let Some(last_entry) = self.find_equal_or_newer(&put) {
            return last_entry;
        }

        let entry_max = self.log.body_max().min(FRAGMENT_MAX_BYTES);
        split(&put, entry_max, |head, value| {
            self.log.append_entry(head, value);
        });

        let last_entry = self.last_accepted();
        put.last_entry = last_entry;
        self.add_to_overlay(put);
        last_entry
    }

    /// Looks in the overlay and the cache for a value that makes this write unnecessary. Returns the entry of
    /// the state log after which that value is durable.
    fn find_equal_or_newer(&self, put: &Put) -> Option<u64> {
        let Put { rule, key, value, .. } = put;
        // Every reader of a cell's large value stores it under the same id, so equal writes are frequent. But
        // while garbage is being collected, the database may be about to delete the value that is there.
        if *rule == PutRule::Always && self.garbage.is_busy {
            return None;
        }
        let is_enough = |current: &[u8]| match rule {
            PutRule::IfNewer => is_not_older(key, current, value),
            PutRule::Always => *current == **value,
        };

        if let Some(current) = self.overlay.get(key).filter(|current| is_enough(&current.value)) {
            return Some(current.last_entry);
        }
        // Everything in the cache is durable.
        self.cache.get(key).filter(|current| is_enough(current)).map(|_| NO_ENTRY)
    }

    /// Adds a write to the overlay, where readers find it until the database has it. Also queues it for the
    /// database.
    pub(super) fn add_to_overlay(&mut self, put: Put) {
        self.overlay_bytes += put.len();
        let before = self.overlay.get(&put.key);
        let is_beaten = put.rule == PutRule::IfNewer
            && before.is_some_and(|before| is_not_older(&put.key, &before.value, &put.value));

        if !is_beaten {
            let new = OverlayValue {
                value: put.value.clone(),
                last_entry: put.last_entry,
                is_newest: put.rule == PutRule::Always
                    || before.is_some_and(|before| before.is_newest)
                    || self.cache.get(&put.key).is_some(),
                absent_at_batch: before
                    .map_or(self.applied_batches, |before| before.absent_at_batch),
            };
            self.overlay.insert(put.key.clone(), new);
        }
        self.unapplied.push_back(put);
    }

    /// How many bytes of the state log may be on their way to the disk. A large value is written in steps, so
    /// that flushes of the log get in between. That ends once another write waits with it.
    pub(super) fn write_window(&self) -> usize {
        let mut waiting =
            self.unapplied.iter().rev().take_while(|put| put.last_entry > self.durable());
        match (waiting.next(), waiting.next()) {
            (Some(put), None) => (put.value.len() / LARGE_WRITE_STEPS).max(FRAGMENT_MAX_BYTES),
            _ => usize::MAX,
        }
    }

    /// Passes durable writes on to the database, one batch at a time.
    pub(super) fn apply_next_batch(&mut self) {
        if !self.applying.is_empty() {
            return;
        }

        // If a snapshot is still to be taken, the writes after it have to wait.
        let upto = self.durable().min(self.keep_snapshot_if_due());
        while self.applying.len() < APPLY_MAX
            && self.unapplied.front().is_some_and(|put| put.last_entry <= upto)
        {
            self.applying.extend(self.unapplied.pop_front());
        }
        if !self.applying.is_empty() {
            self.database.apply(self.applying.clone());
        }
    }

    /// Notes that the database has written a batch, and continues what has waited for that.
    pub(super) fn finish_batch(&mut self, lanes: &mut Lanes) {
        self.applied_batches += 1;
        for put in std::mem::take(&mut self.applying) {
            self.overlay_bytes -= put.len();
            self.unsynced_bytes += put.len() as u64;
            self.last_applied = put.last_entry;
            self.move_to_cache(put);
        }

        self.write_bookmark_if_due();
        if self.unsynced_bytes >= self.log.config().segment_bytes / SYNC_DIVISOR {
            self.persist();
        }
        self.apply_next_batch();
        self.read_binaries(lanes);
        self.read_pages(lanes);
        self.resume_delayed_writes(lanes);
    }

    /// Removes a write from the overlay, because the database has it. If the overlay has a later one, that
    /// stays.
    fn move_to_cache(&mut self, put: Put) {
        let Some(current) = self.overlay.get(&put.key) else { return };
        if current.last_entry != put.last_entry {
            return;
        }
        let Some(removed) = self.overlay.remove(&put.key) else { return };

        // The reminders of garbage collection are never read through the cache. A base is cached only once it
        // is read.
        let is_worth_caching =
            !Kind::Base.matches(&put.key) && !Kind::TombstoneReminder.matches(&put.key);
        if removed.is_newest && is_worth_caching {
            let insert = if put.is_large() { Cache::insert_briefly } else { Cache::insert };
            insert(&mut self.cache, put.key, removed.value);
        }
    }

    /// Whether there is room for writes, in memory and on the disk.
    const fn has_room_to_write(&self) -> bool {
        self.has_room && self.overlay_bytes < OVERLAY_MAX_BYTES
    }

    /// Keeps the request for a write until there is room. Refuses it if too many wait.
    fn delay_write(&mut self, request: &PeerRequest<'_>, lanes: &mut Lanes) {
        let PeerRequest { id, epoch, content } = *request;
        let RequestId { lane, token } = id;
        let message = Message::State { token, epoch, request: content }.to_bytes();
        if self.delayed_bytes + message.len() > DELAYED_WRITES_MAX_BYTES {
            let busy = StateReply::Failed("busy: too many writes wait for the disk");
            return lanes.answer(id, busy);
        }
        self.delayed_bytes += message.len();
        self.delayed_writes.push_back(DelayedWrite { lane, message });
    }

    /// Handles the delayed writes, as far as there is room.
    pub(super) fn resume_delayed_writes(&mut self, lanes: &mut Lanes) {
        while self.has_room_to_write()
            && let Some(DelayedWrite { lane, message }) = self.delayed_writes.pop_front()
        {
            self.delayed_bytes -= message.len();
            let Ok(Message::State { token, epoch, request }) = Message::parse(&message) else {
                continue;
            };
            // All checks are repeated, because the epoch may have ended in the meantime.
            let request = PeerRequest { id: RequestId { lane, token }, epoch, content: request };
            if let Err(why) = self.request(&request, lanes) {
                lanes.close(lane, &why);
            }
        }
    }

    /// Continues with a request once the state log is durable up to an entry.
    pub(super) fn resume_after(&mut self, entry: u64, pending: Pending, lanes: &mut Lanes) {
        if entry <= self.durable() {
            self.resume(pending, lanes);
        } else {
            self.waiting_for_flush.entry(entry).or_default().push(pending);
        }
    }

    /// Continues with a request that has waited for the state log.
    pub(super) fn resume(&mut self, pending: Pending, lanes: &mut Lanes) {
        match pending.wanted {
            Wanted::Durable => pending.answer(StateReply::Done, lanes),
            Wanted::Value { .. }
            | Wanted::Bases { .. }
            | Wanted::Binary { .. }
            | Wanted::Page { .. }
            | Wanted::Missed(_)
            | Wanted::ObjectKeys(_) => self.read(pending, lanes),
        }
    }
}
