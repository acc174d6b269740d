//! Handles the messages of peers. A client that has a new sequencer also catches up here: it asks storage
//! nodes for the part of the log that the sequencer no longer has in memory.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use halfmoon_index::{EnterError, Entered, StreamError};
use halfmoon_transport::{LaneId, RegionId};
use halfmoon_wire::health::Health;
use halfmoon_wire::{
    DecodeError, Epoch, EpochStart, Message, NodeId, SeqNum, StateReply, ValueSource,
};
use thiserror::Error;

use super::{ReportTimes, Session};
use crate::core::{Backoff, Core, Ended, bump};
use crate::directory::Directory;
use crate::log::{LogPart, LogRead};
use crate::requests::{Bytes, Peer, ReadCell, ReadValue, Reply};
use crate::staging::Staging;

/// How many bytes of the log are read at once while the client catches up.
const CATCH_UP_BYTES: u32 = 256 * 1024;

/// If this many bytes of records wait to be committed, a client that catches up pauses before it reads more.
const CATCH_UP_HELD_BYTES: usize = 32 << 20;

/// The length of this pause, in ns.
const CATCH_UP_PAUSE_NS: u64 = 1_000_000;

/// How many reports an engine sends during one lease. There are several, so that one late report does not end
/// the lease.
const REPORTS_PER_LEASE: u64 = 3;

/// Why a peer's lane is closed.
#[derive(Debug, Error)]
pub(super) enum Fault {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Enter(#[from] EnterError),
    #[error("a message that is never sent {0}")]
    Unexpected(&'static str),
    #[error("its history does not end with its own epoch")]
    History,
    #[error("there is no room for another task")]
    Busy,
}

/// What the welcome of a sequencer says about its log, as far as this client needs it.
struct Welcome<'a> {
    epoch: Epoch,
    start: SeqNum,
    history: &'a [EpochStart],
    window_start: SeqNum,
    members: &'a [NodeId],
    lease_ms: u32,
    places_max: u64,
}

impl<D: Directory> Session<D> {
    /// Handles a message of a peer that has introduced itself.
    pub(super) fn message(&mut self, lane: LaneId, bytes: &[u8]) -> Result<(), Fault> {
        match self.peer(lane) {
            Some(Peer::Sequencer) => self.sequencer_says(lane, Message::parse(bytes)?),
            Some(Peer::Storage(node)) => self.storage_says(node, Message::parse(bytes)?),
            None if self.sequencers.is_up(lane) => {
                let message = Message::parse(bytes)?;
                if !matches!(message, Message::Welcome { .. } | Message::Health(_)) {
                    return Err(Fault::Unexpected("before a welcome"));
                }
                self.sequencer_says(lane, message)
            }
            None if self.source.is_on(lane) => self.forwarder_says(lane, &Message::parse(bytes)?),
            None => self.followers.hear(lane, bytes),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "this role sends no other messages")]
    fn sequencer_says(&mut self, lane: LaneId, message: Message<'_>) -> Result<(), Fault> {
        match message {
            Message::Stream { epoch, first, records } => {
                self.source.note_stream();
                Ok(self.core.applied_log.borrow_mut().extend(epoch, first, records)?)
            }
            Message::Source { forwarder } => {
                self.set_source(forwarder);
                Ok(())
            }
            Message::Health(Health::Standing(standing)) => {
                if let Some(node) = self.sequencers.node_of(lane) {
                    self.core.watch.borrow_mut().note_standing(node, *standing);
                }
                Ok(())
            }
            Message::Refused { epoch, local, refusal } => {
                let now_ns = self.core.executor.now_ns();
                let mut submissions = self.core.submissions.borrow_mut();
                submissions.refused(epoch, local, refusal, now_ns);
                Ok(())
            }
            Message::Tail { token, seq, time_ns, doubt_ns } => {
                self.core.doubt_ns.set(doubt_ns);
                if let Some(time_ns) = time_ns {
                    self.core.told_time_ns.set(Some((time_ns, self.core.executor.now_ns())));
                }
                self.core.take_answer(Peer::Sequencer, token, Reply::Tail(seq));
                Ok(())
            }
            Message::Welcome {
                epoch,
                start,
                history,
                window_start,
                members,
                lease_ms,
                places_max,
                ..
            } => {
                let welcome = Welcome {
                    epoch,
                    start,
                    history: &history,
                    window_start,
                    members: &members,
                    lease_ms,
                    places_max,
                };
                self.welcomed(lane, &welcome)
            }
            _ => Err(Fault::Unexpected("by a sequencer")),
        }
    }

    /// Follows the sequencer that has sent this welcome, unless it was deposed.
    fn welcomed(&mut self, lane: LaneId, welcome: &Welcome<'_>) -> Result<(), Fault> {
        let epoch = welcome.epoch;
        let epoch_start = welcome.history.last().filter(|start| start.epoch == epoch);
        let epoch_start = *epoch_start.ok_or(Fault::History)?;
        let opening = epoch_start.first;

        let core = self.core.clone();
        let entered =
            core.applied_log.borrow_mut().enter(epoch_start, welcome.start, welcome.members);
        match entered {
            Ok(Entered::Again) => {}
            Ok(Entered::New) => {
                core.submissions.borrow_mut().enter(epoch);
                bump(&core.counts.epochs);
                tracing::info!(%epoch, %opening, "entered an epoch");
            }
            Err(error @ EnterError::Diverged { .. }) => {
                tracing::error!(%error, "this engine stops using the log");
                core.end(Ended::Broken);
                return Err(error.into());
            }
            Err(error @ EnterError::Old { .. }) => {
                // This sequencer does not know yet that another one has taken over.
                tracing::info!(%error, "this sequencer was deposed, so its lane is closed");
                self.to_close.push(lane);
                return Ok(());
            }
        }

        // In a client that has just started, the applied log begins where the log begins. That position
        // counts as applied.
        core.applied_alarms.borrow_mut().fire(core.applied().0);

        // The members are set before anything that can fail, because an epoch's requests have to go to its
        // members.
        self.set_members(welcome.members);
        self.set_active(lane);
        self.forget_source();
        core.places_max.set(welcome.places_max);

        // Appends may have to be sent again.
        core.send_by_ns.set(0);
        core.lane_up(Peer::Sequencer);

        let every_ns = u64::from(welcome.lease_ms) * 1_000_000 / REPORTS_PER_LEASE;
        let next_ns = core.executor.now_ns();
        self.report_times = Some(ReportTimes { every_ns, next_ns, next_bytes: 0 });

        self.sequencer_changes.set(self.sequencer_changes.get() + 1);
        let catch_up = CatchUp {
            core: core.clone(),
            sequencer_changes: self.sequencer_changes.clone(),
            changes_at_start: self.sequencer_changes.get(),
            window_start: welcome.window_start,
        };
        core.executor.spawn_reserved(catch_up.run()).map_err(|_| Fault::Busy)?;

        Ok(())
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "this role sends no other messages")]
    fn storage_says(&mut self, node: NodeId, message: Message<'_>) -> Result<(), Fault> {
        let peer = Peer::Storage(node);
        match message {
            Message::LogChunk { token, epoch, first, records, .. } => {
                let records = records.to_vec();
                self.core.take_answer(peer, token, Reply::Log { epoch, first, records });
                Ok(())
            }
            Message::StateAnswer { token, reply } => {
                self.core.take_answer(peer, token, copied(reply));
                Ok(())
            }
            Message::Staging { region, len } => {
                let mut outboxes = self.core.outboxes.borrow_mut();
                if let Some(member) = outboxes.member(node) {
                    member.staging = Some(Staging::new(RegionId(region), len));
                }
                outboxes.change();
                Ok(())
            }
            Message::Status(status) => {
                if let Some(member) = self.core.outboxes.borrow_mut().member(node) {
                    member.watch.note_status(status);
                    member.store = status.store;
                }
                Ok(())
            }
            _ => Err(Fault::Unexpected("by a storage node")),
        }
    }
}

/// A task that asks storage nodes for the records before the sequencer's window. It then asks the sequencer
/// to stream the rest.
struct CatchUp {
    core: Rc<Core>,
    /// See [`Session::sequencer_changes`].
    sequencer_changes: Rc<Cell<u64>>,
    /// The value of `sequencer_changes` when this task began.
    changes_at_start: u64,
    /// The first position that the sequencer has in memory.
    window_start: SeqNum,
}

impl CatchUp {
    async fn run(self) {
        let core = &self.core;
        let mut backoff = Backoff::new();
        while self.is_needed() && core.ended.get().is_none() {
            let (next, held_bytes) = {
                let applied_log = core.applied_log.borrow();
                (applied_log.next_needed(), applied_log.held_bytes())
            };

            if next >= self.window_start {
                core.say(Peer::Sequencer, &Message::Follow { from: next });
                return;
            }

            if held_bytes > CATCH_UP_HELD_BYTES {
                core.executor.sleep(CATCH_UP_PAUSE_NS).await;
                continue;
            }

            match self.read_some(next).await {
                Some(Ok(())) => backoff = Backoff::new(),
                Some(Err(error)) => {
                    tracing::warn!(%error, "records from a storage node do not fit the log");
                    core.executor.sleep(backoff.next_ns(core)).await;
                }
                None => return,
            }
        }
    }

    /// Whether the sequencer for which this task was started is still the active one.
    fn is_needed(&self) -> bool {
        self.sequencer_changes.get() == self.changes_at_start
    }

    /// Reads records from `next` on, from the first node that has some. Returns `None` if this task is no
    /// longer needed. If more than half of the nodes have trimmed the record at `next`, the client can never
    /// catch up, so it ends.
    async fn read_some(&self, next: SeqNum) -> Option<Result<(), StreamError>> {
        let core = &self.core;
        let mut read = LogRead::new(core, next, CATCH_UP_BYTES);
        let mut backoff = Backoff::new();
        let mut trimmed = BTreeSet::new();
        while self.is_needed() && core.ended.get().is_none() {
            read.begin_round();
            while let Some((node, part)) = read.next_answer().await {
                if !self.is_needed() {
                    return None;
                }
                match part {
                    LogPart::Records(epoch, records) => {
                        return Some(core.applied_log.borrow_mut().extend(epoch, next, &records));
                    }
                    LogPart::Trimmed(start) => {
                        if core.applied_log.borrow_mut().skip_trimmed(start) {
                            core.applied_alarms.borrow_mut().fire(core.applied().0);
                            return Some(Ok(()));
                        }
                        trimmed.insert(node);
                    }
                    LogPart::Nothing => {}
                }
            }

            if self.is_needed() && trimmed.len() > core.storage_nodes().len() / 2 {
                let applied = core.applied();
                tracing::error!(%applied, "the log was trimmed past this engine's position");
                core.end(Ended::Behind);
                return None;
            }
            core.executor.sleep(backoff.next_ns(core)).await;
        }

        None
    }
}

/// Copies an answer of the state store out of its message.
fn copied(reply: StateReply<'_>) -> Reply {
    let bytes = |value: ValueSource<'_>| match value {
        ValueSource::Inline(bytes) => Bytes::Here(bytes.to_vec()),
        ValueSource::Staged { len, .. } => Bytes::Landed(len),
    };
    match reply {
        StateReply::Done => Reply::Done,
        StateReply::Cell(cell) => {
            Reply::Cell(cell.map(|cell| ReadCell { rank: cell.rank, value: cell.value.map(bytes) }))
        }
        StateReply::Rank(rank) => Reply::Rank(rank),
        StateReply::Value(found) => {
            Reply::Value(found.map(|(seq, value)| ReadValue { seq, value: value.map(bytes) }))
        }
        StateReply::StoredBase(seq, stored) => Reply::StoredBase(seq, stored),
        StateReply::Bases(bases) => Reply::Bases(bases.iter().map(|base| base.copied()).collect()),
        StateReply::NeedRoom { len } => Reply::NeedRoom(len),
        StateReply::Binary { total, bytes } => Reply::Binary { total, bytes: bytes.to_vec() },
        StateReply::NoBinary => Reply::NoBinary,
        StateReply::TooOld => Reply::TooOld,
        StateReply::Page { items, end, folded } => {
            let items = items.iter().map(|item| (item.key.to_vec(), item.bytes.to_vec())).collect();
            Reply::Keys { items, is_last: end, folded }
        }
        // An engine never asks a storage node to take a snapshot of its state, or to compare it.
        StateReply::Snapshot(_)
        | StateReply::Missed { .. }
        | StateReply::Same { .. }
        | StateReply::Hole { .. } => Reply::Failed,
        StateReply::Failed(why) => {
            tracing::debug!(why, "a storage node cannot serve a request");
            Reply::Failed
        }
    }
}
