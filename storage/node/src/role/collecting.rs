//! Garbage collection: decides what this node folds, trims and deletes, and when. The package `halfmoon-fold`
//! decides how that changes the state store.
//!
//! A record, a base or a kept result *names* a stored value if it has the value's id. A value that nothing
//! names is *unnamed*.
//!
//! The node works in *cycles*. A cycle folds the log up to the newest safe point, then deletes what is due,
//! and then searches a few stored values for unnamed ones. Unnamed values, tombstones and results cannot be
//! deleted at once. They are deleted in *rounds*, which last for several cycles (G4 to G6).
//!
//! - G1. Records before the newest committed safe point are folded, because no reader has a cursor there any
//!   more. A node folds only as far as its log is durable, and equals the log of the epoch.
//! - G2. The node reports to the sequencer only the folds that are durable.
//! - G3. Records of safe points also say where the log may begin. The log is trimmed up to there, but never
//!   beyond what is durably folded here.
//! - G4. An unnamed value is deleted once no record can name it any more. Its round waits for two things:
//!   - The safe point passes every position at which a root may have stored the value. After that, such a
//!     root appends nothing more.
//!   - Everything up to there is folded. If the value is still unnamed then, it stays so.
//!
//!   A value that is stored again in the meantime waits for the next round. Binaries of functions are deleted
//!   in the same way. A deployment counts as a root that began at the position where its binary was stored.
//! - G5. The tombstone of a cell is deleted once no older value can come back. Its round waits for four
//!   things:
//!   - An engine says that every member has the tombstone, or something newer.
//!   - The safe point passes everything that is committed by then. So every root has ended that may have read
//!     or written an older value.
//!   - All members have folded the record of that safe point. From then on, they refuse messages that are
//!     still on their way from such roots. No older value may be on its way from another member either (R3 in
//!     `refill.rs`).
//!   - The state log has trimmed the writes that this node accepted until then. So they are in the embedded
//!     database, and are not replayed after a crash.
//! - G6. An expired result is deleted once every member has folded the end of its root. Its round waits until
//!   every member has folded what this node had folded when the round began.
//!
//! A cycle is due after a period (`fold_every`), after [`FOLD_AFTER_BYTES`] of log, or if the disk is full.
//! So an object that is written often reaches the state store only once per cycle. A cycle that is due after
//! its period begins with a pause, which differs between the members. Within a cycle, the node pauses after
//! each task of the embedded database, for as long as the task took. If the next cycle is due already, the
//! log may grow faster than it is folded, so the node stops pausing. After a few tasks, the changes are made
//! durable. So the beginning of a long log is trimmed while its end is still being folded, and a crash costs
//! little.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use halfmoon_fold::key::Kind;
use halfmoon_fold::{Delete, Fold, Key, RangeEnds, Sweep, Task, TaskResult};
use halfmoon_log::LogState;
use halfmoon_wire::limits::RECORD_MAX_BYTES;
use halfmoon_wire::{Message, Records, Retention, SeqNum, ValueId, broken};

use super::Core;
use crate::NodeError;
use crate::disk::Disk;
use crate::limits::{
    FOLD_AFTER_BYTES, FOLD_DELAY_DIVISOR, FOLD_EVERY, FOLD_PIECE_BYTES, FOLD_SYNC_PIECES,
    FOLD_TURN_BYTES, SWEEP_VALUES,
};
use crate::metrics::{add, set};
use crate::reads::{OwnAnswer, ReadRequest, Requester};
use crate::stagger::Stagger;

/// The state of garbage collection.
pub(super) struct Collecting {
    /// The committed position, as the sequencer of this epoch has reported it; 0 if it has not.
    committed: SeqNum,
    /// The position up to which the log may be trimmed, according to the records of safe points (G3).
    log_start: SeqNum,
    /// The position up to which every member has folded the log. It never falls.
    folded_by_all: SeqNum,
    /// The sequencer's last report of `folded_by_all` in this epoch. A report may be lower than
    /// `folded_by_all`: it is 0 while a member copies the state.
    last_folded_by_all: SeqNum,
    /// The position up to which this node has folded the log, as it last told the sequencer.
    reported_folded: Option<SeqNum>,
    cycle: Cycle,
    /// When the last cycle began.
    cycle_began: Option<Instant>,
    /// The bytes that were written to the log since then.
    written_bytes: u64,
    /// When the embedded database got the task that it works on.
    task_began: Option<Instant>,
    /// The end of the pause at the beginning of the cycle, or after the last task.
    paused_until: Option<Instant>,
    /// Where the ranges of the next [`Delete`] task begin.
    next_ranges: RangeEnds,
    /// Results that have expired before this time can be deleted (G6).
    expired_before_ns: u64,
    result_round: Option<ResultRound>,
    value_round: Option<ValueRound>,
    tombstone_round: Option<TombstoneRound>,
    /// The end of the log, according to the last *welcome*: the message in which a sequencer describes its
    /// log. `None` before the first one.
    tail: Option<SeqNum>,
    /// The last binary or stored value that the search for unnamed ones (the *sweep*) has checked.
    last_swept: Key,
}

/// One cycle of garbage collection.
#[derive(Default)]
struct Cycle {
    /// The position up to which this cycle folds.
    goal: SeqNum,
    /// How long the results are kept that it folds.
    retention: Retention,
    /// The records that are folded next.
    records: Vec<Bytes>,
    /// The total size of these records.
    record_bytes: usize,
    /// The last position of these records.
    read_upto: SeqNum,
    /// Whether further records are being read from disk.
    is_reading: bool,
    /// The number of folds since the database was last told to make them durable.
    unsynced_folds: usize,
    /// Whether due items are still to be deleted.
    must_delete: bool,
    /// Whether the search for unnamed values is still to be continued in this cycle.
    must_sweep: bool,
}

/// The round in which stored values and binaries are deleted (G4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ValueRound {
    /// The round deletes the stored values and binaries that were found unnamed when the log was folded up to
    /// here.
    found_upto: SeqNum,
    /// No root has stored one of them at a later position.
    last_stored: SeqNum,
    /// Set once the safe point has passed `last_stored`. The record of that safe point is at or before this
    /// position.
    passed_at: Option<SeqNum>,
}

/// The round in which tombstones are deleted (G5). It ends with the epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TombstoneRound {
    /// The number of this round. Tombstones of earlier rounds are deleted with it.
    number: u64,
    /// The position up to which this node had folded the log when the round began. A report of the sequencer
    /// in which all members have folded further must be newer than the round. Only such a report sets
    /// `committed`.
    folded_at_begin: SeqNum,
    /// A position at or after everything that was committed when the round began. `None` until the sequencer
    /// has reported one.
    committed: Option<SeqNum>,
    /// Set once the safe point has passed `committed`. The record of that safe point is at or before this
    /// position.
    passed_at: Option<SeqNum>,
    /// Set once all members have folded that record. This is the last entry that the state log had accepted
    /// by then.
    last_entry: Option<u64>,
}

/// The round in which expired results are deleted (G6).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ResultRound {
    /// The round deletes the results that have expired before this time, in ns since 1970.
    expired_before_ns: u64,
    /// Their roots have ended at or before this position.
    ended_upto: SeqNum,
}

impl Cycle {
    /// Adds records to those that are folded next.
    fn add_part(&mut self, part: Bytes) {
        if !part.is_empty() {
            self.record_bytes += part.len();
            self.records.push(part);
        }
    }
}

impl Collecting {
    pub(super) fn new() -> Self {
        Self {
            committed: SeqNum::ZERO,
            log_start: SeqNum::ZERO,
            folded_by_all: SeqNum::ZERO,
            last_folded_by_all: SeqNum::ZERO,
            reported_folded: None,
            cycle: Cycle::default(),
            cycle_began: None,
            written_bytes: 0,
            task_began: None,
            paused_until: None,
            next_ranges: RangeEnds::default(),
            expired_before_ns: 0,
            result_round: None,
            value_round: None,
            tombstone_round: None,
            tail: None,
            last_swept: Arc::from([]),
        }
    }

    /// Notes that this node is in a new epoch, whose log reaches up to `tail`.
    pub(super) fn enter_epoch(&mut self, tail: SeqNum) {
        self.committed = SeqNum::ZERO;
        self.reported_folded = None;
        self.last_folded_by_all = SeqNum::ZERO;
        self.tombstone_round = None;
        self.tail = self.tail.max(Some(tail));
        if let Some(round) = &mut self.value_round {
            round.last_stored = round.last_stored.max(tail);
            round.passed_at = None;
        }
    }

    /// Notes what the sequencer of the epoch has reported: the committed position, and the position up to
    /// which every member has folded the log.
    pub(super) fn note_progress(&mut self, committed: SeqNum, folded_by_all: SeqNum) {
        self.committed = self.committed.max(committed);
        // The report falls while a member copies the state. The earlier position still holds, because the
        // member copies from others that have folded this far.
        self.folded_by_all = self.folded_by_all.max(folded_by_all);
        self.last_folded_by_all = folded_by_all;
        if let Some(round) = &mut self.tombstone_round
            && folded_by_all > round.folded_at_begin
        {
            round.committed.get_or_insert(committed);
        }
    }

    /// Notes that all of the state was copied to this node. It does not know at which positions the copied
    /// values were stored, so it deletes none of them before its next welcome.
    fn note_copied(&mut self) {
        self.tail = None;
        // Reminders in the state store mark the binaries that may be deleted. The nodes that this one has
        // copied from may no longer have all of those reminders. So the search begins again.
        self.last_swept = Arc::from([]);
    }

    /// The end of the log, according to the last welcome that this node got while it had all of the state. If
    /// a write was made before that welcome, its writer knew no later position.
    pub(super) const fn tail(&self) -> Option<SeqNum> {
        self.tail
    }

    /// The position up to which every member has folded the log.
    pub(super) const fn folded_by_all(&self) -> SeqNum {
        self.folded_by_all
    }

    /// Notes that this many bytes are written to the log.
    pub(super) const fn note_written(&mut self, bytes: u64) {
        self.written_bytes += bytes;
    }

    /// When the current cycle began, unless it is over. The log is folded up to `folded`.
    pub(super) fn cycle_under_way(&self, folded: SeqNum) -> Option<Instant> {
        let cycle = &self.cycle;
        self.cycle_began.filter(|_| folded < cycle.goal || cycle.must_delete || cycle.must_sweep)
    }

    /// Whether it is time for the next cycle.
    fn is_cycle_due(&self, every: Duration, now: Instant) -> bool {
        self.written_bytes >= FOLD_AFTER_BYTES
            || self.cycle_began.is_none_or(|began| now.saturating_duration_since(began) >= every)
    }

    /// Notes that a cycle begins. It pauses first, unless the log grows fast.
    fn note_cycle(&mut self, every: Duration, stagger: Stagger, now: Instant) {
        if self.written_bytes < FOLD_AFTER_BYTES {
            let pause = stagger.part_of(every.min(FOLD_EVERY) / FOLD_DELAY_DIVISOR);
            self.paused_until = self.paused_until.max(Some(now + pause));
        }
        (self.cycle_began, self.written_bytes) = (Some(now), 0);
    }

    /// Adds records that were read from disk.
    fn add_records(&mut self, records: &[u8]) {
        let mut part = Vec::with_capacity(records.len());
        for record in Records::new(records).flatten() {
            if record.seq() == self.cycle.read_upto.next() && record.seq() <= self.cycle.goal {
                part.extend_from_slice(record.bytes());
                self.cycle.read_upto = record.seq();
            }
        }
        self.cycle.add_part(part.into());
    }

    /// Ends the round of results if every member has folded their ends, and then begins the next one.
    fn continue_result_round(&mut self, folded: SeqNum, expired_upto_ns: u64) {
        let is_over = |round: &mut ResultRound| {
            self.folded_by_all >= round.ended_upto || broken!(ResultDeletedEarly)
        };
        if let Some(round) = self.result_round.take_if(is_over) {
            self.expired_before_ns = round.expired_before_ns;
        }
        let expired_before_ns = expired_upto_ns.saturating_add(1);
        self.result_round.get_or_insert(ResultRound { expired_before_ns, ended_upto: folded });
    }

    /// Notes when the first of the newly folded results expires. The time in the log may go back. So the
    /// result may expire before the next range begins, or before the time of a round that does not cover it.
    fn note_new_results(&mut self, first_expiry_ns: u64) {
        let of_round = self.result_round.as_mut().map(|round| &mut round.expired_before_ns);
        let times = [&mut self.next_ranges.expiries, &mut self.expired_before_ns];
        for time in times.into_iter().chain(of_round) {
            *time = first_expiry_ns.min(*time);
        }
    }

    /// Returns the task that deletes what is due. `last_trimmed` is the last entry that the state log has
    /// trimmed.
    fn delete_task(
        &self,
        folded: SeqNum,
        stored_since_round: Option<&Arc<BTreeSet<ValueId>>>,
        last_trimmed: u64,
        stamp: u64,
    ) -> Delete {
        let begin = self.next_ranges;
        let folded_by_all = if broken!(DeletionForgotten) { folded } else { self.folded_by_all };

        // The state log no longer has older writes, so a crash does not bring them back (G5).
        let are_writes_trimmed = |round: &TombstoneRound| {
            round.last_entry.is_some_and(|last| last_trimmed >= last)
                || broken!(TombstoneDeletedEarly)
        };
        let tombstones_end = match self.tombstone_round.filter(are_writes_trimmed) {
            Some(round) => round.number + 1,
            None => begin.tombstones,
        };

        // Everything that a root could append must be folded (G4). The node must also know which values were
        // stored since the round began.
        let is_ready = |round: &ValueRound| {
            round.passed_at.is_some_and(|passed_at| folded >= passed_at)
                || broken!(ValueDeletedEarly)
        };
        let value_round = self.value_round.filter(is_ready);
        let (unnamed_end, needs_end) = match value_round.filter(|_| stored_since_round.is_some()) {
            Some(round) => (round.found_upto.0 + 1, round.last_stored.0.saturating_add(1)),
            None => (begin.unnamed, begin.needs),
        };

        Delete {
            deletions: begin.deletions..folded_by_all.0 + 1,
            expiries: begin.expiries..self.expired_before_ns,
            unnamed: begin.unnamed..unnamed_end,
            needs: begin.needs..needs_end,
            tombstones: begin.tombstones..tombstones_end,
            stored_since_round: stored_since_round.cloned().unwrap_or_default(),
            folded,
            stamp,
        }
    }

    /// Notes that everything up to the ends of these ranges is deleted. Ends the rounds whose items are
    /// deleted.
    fn finish_deletion(&mut self, ends: RangeEnds) {
        if ends.unnamed > self.next_ranges.unnamed {
            self.value_round = None;
        }
        if ends.tombstones > self.next_ranges.tombstones {
            self.tombstone_round = None;
        }
        self.next_ranges = ends;
    }
}

impl<D: Disk> Core<D> {
    /// Continues garbage collection. Returns whether there is more to do without waiting.
    pub(super) fn collect_garbage(&mut self) -> bool {
        self.handle_task_result();
        self.report_folded();
        if !self.state.has_all_state() || self.check_lost_log() {
            return false;
        }
        self.replica.log_mut().note_folded(self.state.folded());
        self.follow_safe_point();
        self.trim();

        let is_paused = self.collecting.paused_until.is_some_and(|until| self.now < until);
        let is_late = self.collecting.is_cycle_due(self.config.fold_every, self.now);
        let must_pause = is_paused && !is_late && !self.must_make_room();
        if must_pause || !self.state.can_run_task() {
            return false;
        }

        let folded = self.state.folded();
        if folded < self.collecting.cycle.goal {
            return self.fold();
        }
        if folded > self.state.durably_folded() {
            self.state.persist();
            return false;
        }

        if self.collecting.cycle.must_delete {
            let (stored, last_trimmed) =
                (self.state.stored_since_round(), self.state.last_trimmed());
            let delete =
                self.collecting.delete_task(folded, stored, last_trimmed, self.state.stamp());
            self.begin_task(Task::Delete(delete));
        } else if self.collecting.cycle.must_sweep {
            let after = self.collecting.last_swept.clone();
            self.begin_task(Task::Sweep(Sweep { after, count: SWEEP_VALUES, folded }));
        }
        false
    }

    /// Whether garbage collection continues without pauses, because it has to make room on the disk.
    fn must_make_room(&self) -> bool {
        self.room.error().is_some()
    }

    /// Gives a task to the embedded database.
    fn begin_task(&mut self, task: Task) {
        self.collecting.task_began = Some(self.now);
        self.state.run_task(task);
    }

    /// Asks the sequencer for another welcome, which has the current end of the log. The node needs that once
    /// it has copied all of the state. To ask, it answers the epoch's seal again.
    pub(super) fn request_tail(&mut self) {
        self.collecting.note_copied();
        if let Some((lane, epoch)) = self.sequencer.zip(self.replica.epoch()) {
            self.replica.seal(lane.raw(), epoch);
        }
    }

    /// The position up to which this node has folded its log, or is folding it. `None` if it copies all of
    /// the state. See [`WelcomeInfo::folded`](halfmoon_log::WelcomeInfo::folded).
    pub(super) fn folded_for_catching_up(&self) -> Option<SeqNum> {
        if self.copying.is_resumed() {
            // What the sources had folded does not show that the records in this log are committed. But a
            // record of this log names as its start only what a quorum has folded of the records before it.
            let newest = self.replica.log().safe_point(SeqNum::MAX);
            return Some(newest.map_or(SeqNum::ZERO, |found| found.start));
        }
        (!self.copying.must_copy()).then(|| self.state.folded().max(self.collecting.cycle.goal))
    }

    /// Returns whether the state store lacks records that the log no longer has, because the log was trimmed
    /// or cut before this node had folded them. If so, this notes the damage, and the state is copied from
    /// other members.
    fn check_lost_log(&mut self) -> bool {
        let (log, folded) = (self.replica.log().accepted(), self.state.folded());
        let (start, end) = (log.trimmed, log.end);
        let is_lost = start > folded || end < folded;
        if is_lost {
            self.note_damage(NodeError::FoldLost { folded, start, end });
        }
        is_lost
    }

    /// Finds the newest committed safe point, continues the rounds, and begins a cycle if one is due.
    fn follow_safe_point(&mut self) {
        let Some((_, watermark)) = self.replica.watermark() else { return };
        let log = self.replica.log();
        let committed = self.collecting.committed.min(watermark).min(log.durable().end);
        let Some(found) = log.safe_point(committed) else { return };
        self.collecting.log_start = self.collecting.log_start.max(found.start);
        self.continue_rounds(found.safe_point, committed);

        let goal = if broken!(FoldedPastSafePoint) { committed } else { found.safe_point.prev() };
        let folded = self.state.folded();
        let is_cycle_over = self.collecting.cycle_under_way(folded).is_none();
        let is_due =
            self.must_make_room() || self.collecting.is_cycle_due(self.config.fold_every, self.now);
        if is_cycle_over && goal > folded && is_due {
            self.begin_cycle(goal, found.retention);
        }
    }

    /// Notes for both rounds what the safe point has passed. The record of this safe point is committed, and
    /// is at or before `committed`.
    fn continue_rounds(&mut self, safe_point: SeqNum, committed: SeqNum) {
        let collecting = &mut self.collecting;
        if let Some(round) = &mut collecting.value_round
            && safe_point > round.last_stored
        {
            round.passed_at.get_or_insert(committed);
        }

        let Some(round) = &mut collecting.tombstone_round else { return };
        if round.committed.is_some_and(|position| safe_point > position) {
            round.passed_at.get_or_insert(committed);
        }
        let is_folded =
            round.passed_at.is_some_and(|position| collecting.last_folded_by_all >= position);
        if is_folded && !self.refill.holds_back(round.number) {
            round.last_entry.get_or_insert(self.state.last_accepted());
        }
    }

    /// Begins a cycle that folds the log up to `goal`. Also begins the rounds that are not under way. The
    /// node's own setting counts only if the safe point has no retention.
    fn begin_cycle(&mut self, goal: SeqNum, retention: Option<Retention>) {
        let own = Retention::new(self.config.keep_results_ns());
        let retention = retention.filter(|_| !broken!(OwnSettingForgets)).unwrap_or(own);
        let folded = self.state.folded();
        self.collecting.note_cycle(self.config.fold_every, Stagger::of(self.config.node), self.now);
        self.collecting.cycle = Cycle {
            goal,
            retention,
            read_upto: folded,
            must_delete: true,
            must_sweep: true,
            ..Cycle::default()
        };

        self.begin_value_round(folded);
        self.collecting.continue_result_round(folded, self.state.expired_upto_ns());
        if self.collecting.tombstone_round.is_none() {
            self.collecting.tombstone_round = Some(TombstoneRound {
                number: self.state.end_tombstone_round(),
                folded_at_begin: self.state.durably_folded(),
                committed: None,
                passed_at: None,
                last_entry: None,
            });
        }
    }

    /// Begins a round of deleting stored values, unless one is under way. If too many values were stored
    /// since that round began, it begins again.
    fn begin_value_round(&mut self, folded: SeqNum) {
        let Some(tail) = self.collecting.tail else { return };
        if self.collecting.value_round.is_some() && self.state.stored_since_round().is_some() {
            return;
        }
        let log_end = self.replica.log().accepted().end;
        let last_stored = tail.max(log_end).max(self.state.begin_value_round());
        let round = ValueRound { found_upto: folded, last_stored, passed_at: None };
        self.collecting.value_round = Some(round);
    }

    /// Folds the next records, or reads them first. Returns whether there is more to do without waiting.
    fn fold(&mut self) -> bool {
        let cycle = &mut self.collecting.cycle;
        let has_room = self.room.may_fold(cycle.record_bytes + RECORD_MAX_BYTES);
        let is_full = cycle.record_bytes >= FOLD_PIECE_BYTES || cycle.record_bytes > 0 && !has_room;
        if cycle.read_upto == cycle.goal || (is_full && !cycle.is_reading) {
            if self.room.may_fold(cycle.record_bytes) {
                self.fold_records();
            }
            return false;
        }

        if cycle.is_reading {
            let Some(answer) = self.reads.take_fold_answer() else { return false };
            cycle.is_reading = false;
            // After a refusal, the node asks again in a later turn.
            let OwnAnswer::Records(records) = answer else { return false };
            self.collecting.add_records(&records);
            return true;
        }

        // Most records are still in memory.
        let from = cycle.read_upto.next();
        if let Some(found) = self.replica.log().read_tail(from, cycle.goal, FOLD_TURN_BYTES) {
            found.parts.into_iter().for_each(|part| cycle.add_part(part));
            cycle.read_upto = found.last;
            return true;
        }

        let Some(epoch) = self.replica.epoch() else { return false };
        cycle.is_reading = true;
        let request = ReadRequest {
            requester: Requester::Fold,
            epoch,
            log_state: LogState::Following,
            from,
            max_bytes: u32::try_from(FOLD_TURN_BYTES).unwrap_or(u32::MAX),
        };
        self.reads.ask(request, &self.replica, &mut self.lanes, &self.metrics);
        false
    }

    /// Gives the records that were read to the embedded database, which folds them.
    fn fold_records(&mut self) {
        let cycle = &mut self.collecting.cycle;
        let (records, upto) = (std::mem::take(&mut cycle.records), cycle.read_upto);
        cycle.record_bytes = 0;
        cycle.unsynced_folds += 1;
        let must_sync = cycle.unsynced_folds == FOLD_SYNC_PIECES;
        if must_sync {
            cycle.unsynced_folds = 0;
        }

        let (retention, stamp) = (cycle.retention, self.state.stamp());
        let ahead_upto = self.state.ahead_upto(self.collecting.tail);
        self.begin_task(Task::Fold(Fold { records, upto, retention, stamp, ahead_upto }));
        if must_sync {
            self.state.persist();
        }
    }

    /// Handles the result of a task.
    fn handle_task_result(&mut self) {
        let Some(result) = self.state.take_task_result() else { return };
        let (now, collecting) = (self.now, &mut self.collecting);
        let duration =
            collecting.task_began.take().map(|began| now.saturating_duration_since(began));
        collecting.paused_until = duration.map(|duration| now + duration);

        match result {
            TaskResult::Folded { first_expiry_ns, .. } => {
                collecting.note_new_results(first_expiry_ns)
            }
            TaskResult::Deleted { counts, has_more, ends, .. } => {
                add(&self.metrics.deleted_versions, counts.values);
                add(&self.metrics.deleted_binaries, counts.binaries);
                if counts.binaries > 0 {
                    tracing::info!(node = %self.config.node, count = counts.binaries,
                        "binaries that no function has any more are deleted");
                }

                collecting.cycle.must_delete = has_more;
                if !has_more {
                    collecting.finish_deletion(ends);
                }
            }
            TaskResult::Swept { last } => {
                collecting.cycle.must_sweep = false;
                collecting.last_swept = last.unwrap_or_else(|| {
                    // The search begins again. It leaves out binaries if none were stored in the meantime.
                    let with_binaries = self.state.take_new_binaries();
                    if with_binaries { Arc::from([]) } else { Arc::from([Kind::Value as u8]) }
                });
            }
        }
    }

    /// Tells the sequencer how far this node has folded, if that has changed. A sequencer that reports no
    /// progress itself does not collect garbage, so it is not told.
    fn report_folded(&mut self) {
        let has_all_state = self.state.has_all_state();
        let folded = if has_all_state { self.state.durably_folded() } else { SeqNum::ZERO };
        set(&self.metrics.folded, folded.0);
        let Some((lane, epoch)) = self.sequencer.zip(self.replica.epoch()) else { return };
        let collecting = &mut self.collecting;
        if collecting.committed > SeqNum::ZERO && collecting.reported_folded != Some(folded) {
            collecting.reported_folded = Some(folded);
            self.lanes.send(lane, &Message::Folded { epoch, seq: folded });
        }
    }

    /// Trims the log as far as its records say, and as far as it is durably folded here (G3).
    fn trim(&mut self) {
        let start = self.collecting.log_start.min(self.state.durably_folded());
        if start > self.replica.log().accepted().trimmed {
            self.replica.log_mut().trim(start);
        }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::NodeId;

    use super::*;

    /// The pause with which a node begins a cycle, after this many bytes of log.
    fn first_pause(node: u32, written_bytes: u64) -> Duration {
        let (mut collecting, now) = (Collecting::new(), Instant::now());
        collecting.note_written(written_bytes);
        collecting.note_cycle(FOLD_EVERY, Stagger::of(NodeId(node)), now);
        assert!(collecting.is_cycle_due(FOLD_EVERY, now + FOLD_EVERY), "the period is not longer");
        collecting.paused_until.map_or(Duration::ZERO, |until| until - now)
    }

    #[test]
    fn members_fold_at_different_times_unless_the_log_grows_fast() {
        let mut pauses = [1, 2, 3].map(|node| first_pause(node, 1000));
        pauses.sort_unstable();
        let longest = FOLD_EVERY / FOLD_DELAY_DIVISOR;
        assert!(pauses.array_windows().all(|[one, next]| *next - *one > longest / 5), "{pauses:?}");
        assert!(pauses[2] < longest);

        assert_eq!([1, 2, 3].map(|node| first_pause(node, FOLD_AFTER_BYTES)), [Duration::ZERO; 3]);
    }
}
