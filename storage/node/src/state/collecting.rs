//! Garbage collection in the state store. `role/collecting.rs` decides what is deleted and when, and explains
//! the *rounds* of deletion. The embedded database carries out one task at a time.

use std::collections::BTreeSet;
use std::sync::Arc;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Base, Key, Task, TaskResult, expiry_ns, lapses_at};
use halfmoon_log::Log;
use halfmoon_wire::payload::KeptRoot;
use halfmoon_wire::{SeqNum, ValueId, broken};
use xxhash_rust::xxh3::xxh3_64;

use crate::limits::STORED_SINCE_ROUND_MAX;
use crate::state::State;
use crate::state::entry::Put;

/// What the state store notes for garbage collection.
#[derive(Default)]
pub(super) struct GarbageState {
    /// Whether the database is working on a task.
    pub(super) is_busy: bool,
    /// The result of the last task, until the role takes it.
    pub(super) result: Option<TaskResult>,
    /// The last entry of the state log with a copied base or result. The database must have this entry before
    /// anything is folded. Otherwise the overlay would show the copy instead of a newer value.
    pub(super) last_copied: u64,
    /// The highest position of a base, or cursor of a result, that was copied since this start.
    latest_copied: SeqNum,
    /// The highest position in any request that has stored a value or a binary. A value is not deleted before
    /// the safe point has passed the position in its request.
    pub(super) latest_put: SeqNum,
    /// The values and binaries that were stored since the last round of deletions began.
    pub(super) stored_since_round: Arc<BTreeSet<ValueId>>,
    /// Whether binaries were stored since the last call of [`State::take_new_binaries`]. Some of them may
    /// never be deployed.
    pub(super) has_new_binaries: bool,
    /// The round to which the next deletable tombstones belong.
    pub(super) tombstone_round: u64,
    /// Results have expired up to this time, by the records that were folded last,
    /// in ns since 1970.
    pub(super) expired_upto_ns: u64,
    /// The stamp for the reminders of results (F5 in `halfmoon-fold`).
    stamp: u64,
}

impl GarbageState {
    /// The state of a node that has just read its state log back, and has folded the log up to `folded`.
    pub(super) fn new(state_log: &Log, folded: SeqNum) -> Self {
        // The id of a log is random, and each start adds a batch. So no other node or start has this pair.
        let start = [state_log.config().id.0, state_log.durable().number];
        let stamp = xxh3_64(start.map(u64::to_le_bytes).as_flattened());
        // The numbers of rounds follow the folded position. So this number is higher than almost all that
        // were used before this start, and later rounds soon pass the rest.
        Self { tombstone_round: folded.0, stamp, ..Self::default() }
    }

    /// Notes that a value or binary was stored. It is not deleted before the safe point has passed `at`.
    pub(super) fn note_put(&mut self, id: ValueId, at: SeqNum) {
        self.latest_put = self.latest_put.max(at);
        if self.stored_since_round.len() < STORED_SINCE_ROUND_MAX {
            Arc::make_mut(&mut self.stored_since_round).insert(id);
        }
    }
}

impl<F: Clone> State<F> {
    /// Whether the database can do a task of garbage collection now.
    pub(crate) fn can_run_task(&self) -> bool {
        // Before the first batch of this start is durable, the next start could get the same stamp.
        self.has_begun()
            && !self.garbage.is_busy
            && !self.is_snapshot_waiting()
            && self.last_applied >= self.garbage.last_copied
    }

    /// The stamp for the next task.
    pub(crate) const fn stamp(&self) -> u64 {
        self.garbage.stamp
    }

    /// The position up to which bases may be ahead of the folded records (F6 in `halfmoon-fold`). `tail` is
    /// the end of the log at some time after this start. All bases from before were committed by then.
    pub(crate) fn ahead_upto(&self, tail: Option<SeqNum>) -> SeqNum {
        tail.unwrap_or(SeqNum::MAX).max(self.garbage.latest_copied)
    }

    /// Gives a task of garbage collection to the database.
    pub(crate) fn run_task(&mut self, task: Task) {
        self.garbage.is_busy = true;
        self.database.run_task(task);
    }

    /// Takes the result of the last task.
    pub(crate) fn take_task_result(&mut self) -> Option<TaskResult> {
        self.garbage.result.take()
    }

    /// Returns whether binaries were stored since the last call.
    pub(crate) const fn take_new_binaries(&mut self) -> bool {
        std::mem::replace(&mut self.garbage.has_new_binaries, false)
    }

    /// Begins a round of deleting stored values and binaries. Those that are stored from now on are noted.
    /// Returns the highest position in the requests that stored the earlier ones.
    pub(crate) fn begin_value_round(&mut self) -> SeqNum {
        self.garbage.stored_since_round = Arc::default();
        self.garbage.latest_put
    }

    /// The values and binaries that were stored since the round began. `None` if they were too many to note.
    pub(crate) fn stored_since_round(&self) -> Option<&Arc<BTreeSet<ValueId>>> {
        let stored = &self.garbage.stored_since_round;
        (stored.len() < STORED_SINCE_ROUND_MAX).then_some(stored)
    }

    /// Ends the current round of deletable tombstones, and returns its number. Later tombstones belong to the
    /// next round.
    pub(crate) fn end_tombstone_round(&mut self) -> u64 {
        let round = self.garbage.tombstone_round;
        self.garbage.tombstone_round = self.folded.0.max(round + 1);
        round
    }

    /// Notes that the database has done a task, and which keys it has changed.
    pub(super) fn finish_task(&mut self, result: TaskResult, changed: &[Key]) {
        self.garbage.is_busy = false;
        // Reads that began before the task may have found old values. Counting the task as a batch keeps
        // those values out of the cache.
        self.applied_batches += 1;
        if !broken!(OldBaseCached) {
            changed.iter().for_each(|key| self.cache.remove(key));
        }
        if let TaskResult::Folded { upto, expired_upto_ns, .. } = result {
            self.folded = upto;
            // The time follows the log also backwards. Otherwise, after a clock was ahead once, all new
            // results would expire at once.
            if expired_upto_ns > 0 {
                self.garbage.expired_upto_ns = expired_upto_ns;
            }
        }
        self.garbage.result = Some(result);
    }

    /// The time up to which results have expired, in ns since 1970.
    pub(crate) const fn expired_upto_ns(&self) -> u64 {
        self.garbage.expired_upto_ns
    }

    /// Writes a copied value, under the same rules as any other write. The value is durable once the state
    /// log is durable up to the returned entry.
    pub(crate) fn put_copied(&mut self, put: Put) -> u64 {
        // The result may replace one whose reminder has the stamp.
        let is_about_result =
            Kind::Result.matches(&put.key) || Kind::ExpiryReminder.matches(&put.key);
        if is_about_result && !broken!(StampTrustedAfterCopy) {
            self.garbage.stamp = self.garbage.stamp.wrapping_add(1);
        }

        // The sources may delete a result and its reminder before the copy reaches the reminders.
        if Kind::Result.matches(&put.key)
            && lapses_at(&put.key, &put.value).is_none()
            && let Some(expiry_ns) = expiry_ns(&put.value)
        {
            let key = key::reminder(Kind::ExpiryReminder, expiry_ns, &put.key);
            self.put(Put::new(key, Arc::from([])));
        }

        let mut copied = put.clone();
        copied.last_entry = self.put(put);
        self.note_copied(&copied);
        copied.last_entry
    }

    /// Notes a write that was copied from another node.
    pub(super) fn note_copied(&mut self, put: &Put) {
        let position = if Kind::Base.matches(&put.key) {
            Base::parse(&put.value).ok().map(|base| base.seq)
        } else if Kind::Result.matches(&put.key) {
            KeptRoot::decode(&put.value).ok().and_then(|kept| kept.init.cursor)
        } else {
            return;
        };
        self.garbage.last_copied = self.garbage.last_copied.max(put.last_entry);
        if let Some(position) = position.filter(|_| !broken!(CopiedBaseForgotten)) {
            self.garbage.latest_copied = self.garbage.latest_copied.max(position);
        }
    }
}
