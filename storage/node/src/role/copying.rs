//! Copies the state to this node, if the node is a new member, or has lost some of the state. The module
//! `copy` decides what to ask of which node, and merges the answers. This module sends the requests, writes
//! the merged values, and records that the copy is complete.
//!
//! A member that finds damage still answers reads of all other values. If a mend cannot help, it gives up its
//! own store, but only once enough other members can send it all of the state.

mod damage;

use std::time::Instant;

use halfmoon_fold::{Fold, Task};
use halfmoon_meta::ClusterInfo;
use halfmoon_transport::LaneId;
use halfmoon_wire::{NodeId, NodeStatus, SeqNum, StateReply, StoredItem, broken};

use super::Core;
use crate::copy::mend::Mend;
use crate::copy::{CopyStep, StateCopy};
use crate::disk::Disk;
use crate::host::LostState;
use crate::limits::{COPY_LOG_EVERY, COPY_RETRY_MAX, COPY_TURN_BYTES};
use crate::metrics::{add, set};
use crate::{Forecast, KeyValueEvent, NodeError};
use damage::Watch;

/// The state of this node's copy.
pub(super) struct Copying {
    stage: Stage,
    /// What the metadata store says, until the node acts on it.
    record: Option<StateRecord>,
    /// The bytes that were received.
    received_bytes: u64,
    /// The size of the largest state store among the sources; 0 if none has told it.
    source_bytes: u64,
    forecast: Forecast,
    /// The last entry of the state log that holds a copied value.
    last_entry: u64,
    /// The position up to which the log is folded into the copy.
    folded: SeqNum,
    /// When the progress was last logged.
    last_logged: Option<Instant>,
    /// Set if the node once had all of the state, and has lost some of it.
    lost_state: Option<LostState>,
    /// The damage that was found, while the node still answers for the rest.
    damage: Option<NodeError>,
    /// Whether the node has skipped records since its start, because no other member had them any more.
    has_skipped_records: bool,
    watch: Watch,
}

/// What the metadata store says about the state.
struct StateRecord {
    /// Whether this node has all of it.
    is_here: bool,
    /// The nodes that were replaced and have all of it.
    replaced: Vec<NodeId>,
    /// How many nodes together have all of it.
    sources_needed: usize,
}

/// The stages on the way to having all of the state. A new member goes from `Unknown` to `Complete`. A member
/// with damage begins at `Probe`, and restarts after `GiveUp`.
enum Stage {
    /// The node does not know yet whether it has to copy the state.
    Unknown,
    /// The state is being copied.
    Copy(Box<StateCopy>),
    /// The copy is complete, and is being flushed, together with the position from which this node folds the
    /// log.
    Flush,
    /// The helper is recording that the node has all of the state.
    Record,
    /// The metadata store could not record that the node has all of the state. The helper is asked again at
    /// this time.
    RecordAgain(Instant),
    /// The node has all of the state, and this is recorded.
    Complete,
    /// Like `Complete`, but other members are asked for single values that are damaged here.
    Mend(Box<Mend>),
    /// Some of the state does not read back. Other members are asked for theirs, to see whether enough of
    /// them can send it.
    Probe(Box<StateCopy>),
    /// Enough members can send their state. The helper is recording that this node gives up its own store.
    GiveUp,
    /// Too few members can send their state. They are asked again at this time.
    ProbeAgain(Instant),
}

impl Copying {
    /// `has_all_state` and `lost_state` are what the node's directory says.
    pub(super) fn new(has_all_state: bool, lost_state: Option<LostState>) -> Self {
        Self {
            stage: if has_all_state { Stage::Complete } else { Stage::Unknown },
            record: None,
            received_bytes: 0,
            source_bytes: 0,
            forecast: Forecast::default(),
            last_entry: 0,
            folded: SeqNum::ZERO,
            last_logged: None,
            lost_state,
            damage: None,
            has_skipped_records: false,
            watch: Watch::default(),
        }
    }

    /// Notes what the metadata store says about the state.
    pub(super) fn learn(&mut self, info: &ClusterInfo, own_node: NodeId) {
        self.record = Some(StateRecord {
            is_here: info.has_state(own_node),
            replaced: info.replaced(),
            sources_needed: info.sources_needed(),
        });
    }

    /// The copy that is asking other nodes for their state, if there is one. It may be a probe, or a mend.
    pub(super) fn under_way(&mut self) -> Option<&mut StateCopy> {
        match &mut self.stage {
            Stage::Copy(copy) | Stage::Probe(copy) => Some(copy),
            Stage::Mend(mend) => Some(&mut mend.copy),
            Stage::Unknown
            | Stage::Flush
            | Stage::Record
            | Stage::RecordAgain(_)
            | Stage::Complete
            | Stage::GiveUp
            | Stage::ProbeAgain(_) => None,
        }
    }

    /// Whether the node is known to lack the state, and has not received all of it yet.
    pub(super) const fn must_copy(&self) -> bool {
        self.is_copying() || self.lost_state.is_some()
    }

    /// Whether a copy has gone on from its bookmark, and so needs the log from there on.
    pub(super) fn is_resumed(&self) -> bool {
        matches!(&self.stage, Stage::Copy(copy) if copy.is_resumed())
    }

    /// Whether the node has found that it lacks a part of the state, and is about to copy it.
    pub(super) const fn has_damage(&self) -> bool {
        self.damage.is_some()
    }

    /// Notes that the log has begun anew.
    pub(super) const fn note_skipped_records(&mut self) {
        self.has_skipped_records = true;
    }

    const fn is_copying(&self) -> bool {
        matches!(self.stage, Stage::Copy(_))
    }

    pub(super) fn note_source(&mut self, status: &NodeStatus) {
        self.source_bytes = self.source_bytes.max(status.store.bytes);
    }

    /// About how many bytes are still to be copied.
    pub(super) fn bytes_left(&self) -> u64 {
        let Stage::Copy(copy) = &self.stage else { return 0 };
        self.source_bytes.saturating_sub(copy.merged_bytes())
    }

    fn log_progress(&mut self, now: Instant) {
        let Stage::Copy(copy) = &self.stage else { return };
        let is_due = |last| now.saturating_duration_since(last) >= COPY_LOG_EVERY;
        if self.last_logged.is_none_or(is_due) {
            self.last_logged = Some(now);
            let left = self.forecast.describe(copy.merged_bytes(), self.source_bytes, now);
            tracing::info!(bytes = self.received_bytes, "copying the state from peers{left}");
        }
    }
}

impl<D: Disk> Core<D> {
    /// Begins a copy if the node needs one, according to its directory and the metadata store. Does nothing
    /// before both logs have their first batches on disk.
    pub(super) fn begin_copy(&mut self) -> Result<(), NodeError> {
        let record = self.copying.record.take_if(|_| self.has_recorded_logs);
        let Some(StateRecord { is_here: is_in_metadata, replaced, sources_needed }) = record else {
            return Ok(());
        };

        if let Some(LostState { old_database }) = &self.copying.lost_state {
            if !self.copying.is_copying() {
                let mut copy = StateCopy::repair(self.config.node).with_sources(sources_needed);
                if old_database.is_some() {
                    copy = copy.with_own_store();
                }
                self.go_on_with(copy);
                tracing::info!(node = %self.config.node,
                    "this node lacks some of the state, and copies it from its peers");
            }
            return Ok(());
        }

        self.end_mend();
        let is_in_directory = matches!(self.copying.stage, Stage::Complete);
        match (is_in_directory, is_in_metadata) {
            (true, true) => self.state.set_has_all_state(),
            // The node has had all of the state from the start, or the end of the copy was not recorded in
            // both places.
            (true, false) | (false, true) => {
                self.state.set_has_all_state();
                self.copying.stage = Stage::Record;
                self.helper.record_all_state()?;
            }
            (false, false) if self.copying.under_way().is_none() => {
                let copy = StateCopy::new(self.config.node, replaced).with_sources(sources_needed);
                self.go_on_with(copy);
                tracing::info!(node = %self.config.node, "this node copies the state from its peers");
            }
            (false, false) => {}
        }

        Ok(())
    }

    /// Starts a copy of the state where the last process has left it.
    fn go_on_with(&mut self, copy: StateCopy) {
        let copy = copy.with_bookmark(&self.state.take_bookmark()).with_log();
        if copy.is_resumed() {
            tracing::info!(node = %self.config.node, bytes = copy.merged_bytes(),
                "the copy of the state goes on where it was");
        }
        self.copying.stage = Stage::Copy(self.start_copy(copy));
    }

    /// Starts a copy, which has to know the epoch that the node is in.
    fn start_copy(&self, mut copy: StateCopy) -> Box<StateCopy> {
        if let Some(epoch) = self.replica.epoch() {
            copy.enter_epoch(epoch, &self.members, self.now);
        }
        Box::new(copy)
    }

    /// Begins to ask other members whether they can send their state.
    fn probe_members(&mut self) {
        let copy = StateCopy::repair(self.config.node);
        self.copying.stage = Stage::Probe(self.start_copy(copy));
    }

    /// Notes that part of the state does not read back. A copy that is already under way repairs this.
    pub(super) fn note_damage(&mut self, damage: NodeError) {
        self.end_mend();
        let has_all =
            matches!(self.copying.stage, Stage::Complete | Stage::Record | Stage::RecordAgain(_));
        if !has_all || !self.state.has_all_state() {
            return;
        }
        if self.copying.has_skipped_records && matches!(damage, NodeError::FoldLost { .. }) {
            tracing::warn!(node = %self.config.node,
                "this node has missed more of the log than the others keep, and copies the state");
        } else {
            tracing::warn!(node = %self.config.node, %damage,
                "a value does not read back: other members answer for it until it is copied from them");
        }
        self.copying.damage = Some(damage);
        self.probe_members();
    }

    /// Handles the helper's answer to the request to give up the store. If the store is given up, returns the
    /// damage as an error, which restarts the node. Otherwise, the members are probed again later.
    pub(super) fn note_given_up(&mut self, is_given_up: bool) -> Result<(), NodeError> {
        self.copying.stage = Stage::ProbeAgain(self.now + COPY_RETRY_MAX);
        match self.copying.damage.take_if(|_| is_given_up) {
            Some(damage) => Err(damage),
            None => Ok(()),
        }
    }

    /// Passes the pages of the node's own old store to the copy.
    fn read_old_database(&mut self) {
        let Stage::Copy(copy) = &mut self.copying.stage else { return };
        let Some(LostState { old_database: Some(database) }) = &mut self.copying.lost_state else {
            return;
        };
        let folded = database.synced().folded;

        while let Some(event) = database.next() {
            let result = match &event {
                KeyValueEvent::Page { id, page } => {
                    let items = page.items.iter().map(|(key, value)| StoredItem {
                        key,
                        total: u32::try_from(value.len()).unwrap_or(u32::MAX),
                        bytes: value,
                    });
                    let reply = StateReply::Page { items: items.collect(), end: page.end, folded };
                    copy.add_own_page(*id, &reply, self.now)
                }
                KeyValueEvent::Unreadable { id, hole: Some(hole), .. } => {
                    copy.add_own_page(*id, &hole.reply(folded), self.now)
                }
                KeyValueEvent::Unreadable { id, hole: None, .. } => {
                    let unreadable = StateReply::Failed("it does not read back");
                    copy.add_own_page(*id, &unreadable, self.now)
                }
                KeyValueEvent::Applied
                | KeyValueEvent::TaskDone { .. }
                | KeyValueEvent::Persisted(_)
                | KeyValueEvent::Value { .. }
                | KeyValueEvent::Values { .. }
                | KeyValueEvent::Binary { .. }
                | KeyValueEvent::SnapshotKept { .. }
                | KeyValueEvent::MendEnded
                | KeyValueEvent::Failed(_) => Ok(0),
            };
            if let Err(error) = result {
                tracing::warn!(%error, "the store that was set aside has returned an invalid page");
            }
        }
    }

    /// Handles the answer of a peer that was asked for a page of its state.
    pub(super) fn add_copied_page(&mut self, lane: LaneId, token: u64, reply: &StateReply<'_>) {
        let now = self.now;
        let Some(copy) = self.copying.under_way() else { return };
        let received = match copy.add_page(lane, token, reply, now) {
            Ok(received) => received as u64,
            Err(error) => return self.lanes.close(lane, &error),
        };
        if received > 0 && self.copying.is_copying() {
            self.copying.received_bytes += received;
            add(&self.metrics.copied_bytes, received);
            self.copying.log_progress(now);
        }
    }

    /// Continues the copy: asks for the next pages, and writes the merged values, as far as there is room.
    pub(super) fn copy_state(&mut self) -> Result<(), NodeError> {
        if let Some(damage) = self.state.take_damage() {
            self.note_damage(damage);
        }

        self.watch_damage()?;
        self.mend_next();
        self.search_log();
        self.read_old_database();
        self.write_copied();
        let now = self.now;
        while let Some(step) = self.copying.under_way().and_then(|copy| copy.next_step(now)) {
            match step {
                CopyStep::LookUp(node) => self.helper.find(node)?,
                CopyStep::Send { lane, message } => self.lanes.send_bytes(lane, message),
                CopyStep::Close(lane) => self.closing.push(lane),
                CopyStep::ReadOwn { token, after } => {
                    if let Some(lost) = &mut self.copying.lost_state
                        && let Some(database) = &mut lost.old_database
                    {
                        database.scan(token, after);
                    }
                }
            }
        }

        self.begin_next_stage()?;
        set(&self.metrics.state_whole, u64::from(self.state.has_all_state()));
        Ok(())
    }

    /// Begins the next stage if this one is over.
    fn begin_next_stage(&mut self) -> Result<(), NodeError> {
        let now = self.now;
        match &mut self.copying.stage {
            // While the log lacks its next records, they may turn out to be gone (C7).
            Stage::Copy(copy) if copy.is_over() && !(copy.is_resumed() && self.fetch.is_some()) => {
                self.closing.extend(copy.lanes());
                self.copying.folded = copy.folded();
                self.copying.stage = Stage::Flush;
                self.copying.lost_state = None;
            }
            // Each source has begun to send its state.
            Stage::Probe(copy) if copy.has_next() || copy.is_over() => {
                self.closing.extend(copy.lanes());
                self.copying.stage = Stage::GiveUp;
                self.helper.give_up_state()?;
            }
            Stage::ProbeAgain(at) if now >= *at => self.probe_members(),
            Stage::Unknown
            | Stage::Copy(_)
            | Stage::Flush
            | Stage::Record
            | Stage::RecordAgain(_)
            | Stage::Complete
            | Stage::Mend(_)
            | Stage::Probe(_)
            | Stage::GiveUp
            | Stage::ProbeAgain(_) => {}
        }

        let must_record = match self.copying.stage {
            Stage::Flush => self.is_copy_durable(),
            Stage::RecordAgain(at) => now >= at,
            Stage::Unknown
            | Stage::Copy(_)
            | Stage::Record
            | Stage::Complete
            | Stage::Mend(_)
            | Stage::Probe(_)
            | Stage::GiveUp
            | Stage::ProbeAgain(_) => false,
        };
        if must_record {
            self.copying.stage = Stage::Record;
            self.helper.record_all_state()?;
        }
        Ok(())
    }

    /// Whether the copy is durable: both its values, and the position up to which the log is folded into
    /// them. If the position is not durable yet, this takes the next step towards that.
    fn is_copy_durable(&mut self) -> bool {
        let are_values_durable = self.state.durable() >= self.copying.last_entry;
        if !are_values_durable && !broken!(CopiedBeforeDurable) {
            return false;
        }

        // The log may lag behind the copy. Until it has caught up, it would look as if it had lost records.
        let upto = self.copying.folded;
        if self.replica.log().durable().end < upto {
            return false;
        }
        if self.state.durably_folded() >= upto {
            return true;
        }
        if self.state.folded() >= upto {
            self.state.persist();
        } else if self.state.can_run_task() {
            self.state.run_task(Task::Fold(Fold::empty(upto)));
        }
        false
    }

    /// Whether more merged values can be written without waiting.
    pub(super) fn has_more_to_copy(&mut self) -> bool {
        self.copying.is_copying()
            && self.state.has_room_to_copy()
            && self.copying.under_way().is_some_and(|copy| copy.has_next())
    }

    /// Notes that the directory says that all of the state is here. A crash does not change that any more, so
    /// the state is served from now on. If the metadata store does not say so yet, the helper is asked again
    /// later.
    pub(super) fn finish_copy(&mut self, in_metadata_store: bool) {
        if !self.state.has_all_state() {
            self.state.set_has_all_state();
            self.state.remove_bookmark();
            self.request_tail();
            tracing::info!(node = %self.config.node, bytes = self.copying.received_bytes,
                "this node has all of the state");
        }
        self.copying.stage = if in_metadata_store {
            Stage::Complete
        } else {
            Stage::RecordAgain(self.now + COPY_RETRY_MAX)
        };
    }

    /// Writes merged values, as far as there is room in this turn.
    fn write_copied(&mut self) {
        let Stage::Copy(copy) = &mut self.copying.stage else { return };
        if copy.note_log_start(self.replica.log().accepted().trimmed, self.now) {
            self.state.remove_bookmark();
            tracing::warn!(node = %self.config.node,
                "this node has missed more of the log than the others keep, so its copy begins anew");
        }

        let mut bytes = 0;
        while bytes < COPY_TURN_BYTES
            && self.state.has_room_to_copy()
            && let Some(put) = copy.next()
        {
            bytes += put.key.len() + put.value.len();
            let last_entry = self.state.put_copied(put);
            self.copying.last_entry = self.copying.last_entry.max(last_entry);
        }
        if bytes > 0 {
            self.state.offer_bookmark(copy.bookmark());
        }
    }
}
