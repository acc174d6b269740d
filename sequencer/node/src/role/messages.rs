//! Handles the messages of peers.

use halfmoon_order::takeover::Contact;
use halfmoon_order::{Forwarder, SealedLog};
use halfmoon_transport::LaneId;
use halfmoon_wire::health::Health;
use halfmoon_wire::{
    AppendView, DecodeError, Epoch, Incarnation, Message, NodeId, Role as WireRole, SeqNum,
    append_views,
};

use super::{Core, HeldEpoch, Phase, Stage, Violation};
use crate::epoch::{EngineReport, TailAsker};
use crate::host::{Now, Request, RoleError};

/// An engine that has sent a message.
#[derive(Clone, Copy)]
pub(super) struct Sender {
    pub(super) lane: LaneId,
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
}

impl Core {
    pub(super) fn handle_message(
        &mut self,
        now: Now,
        lane: LaneId,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        // A lane that is being closed is no longer known, and its messages are dropped.
        let Some(peer) = self.peers.find(lane) else { return Ok(()) };
        let (role, node, incarnation) = (peer.role, peer.node, peer.incarnation);

        // Appends are the most frequent messages. They are parsed without an allocation.
        if let Some(appends) = append_views(bytes) {
            if role != WireRole::Engine {
                return Err(Violation::NotAllowed { role });
            }
            for parsed in appends {
                let (epoch, append) = parsed?;
                self.append(Sender { lane, node, incarnation }, epoch, &append);
            }
            return Ok(());
        }

        match (role, Message::parse(bytes)?) {
            (WireRole::Engine, Message::Report { applied, least_horizon, answered }) => {
                if let Some(open) = self.stage.open_mut() {
                    let report = EngineReport { applied, least_horizon, answered };
                    open.note_report(now, node, incarnation, report);
                }
                Ok(())
            }
            (WireRole::Engine, Message::Health(health)) => {
                self.engine_health(now, Sender { lane, node, incarnation }, health)
            }
            (WireRole::Engine, Message::Leave) => {
                if let Some(open) = self.stage.open_mut() {
                    open.leases.note_leaving(now.mono_ns, node, incarnation);
                }
                Ok(())
            }
            (WireRole::Engine | WireRole::Observer, Message::AskTail { token }) => {
                let Some(open) = self.stage.open_mut() else { return Ok(()) };
                Ok(open.tails.ask(TailAsker { lane, token }, open.order.tail())?)
            }
            (WireRole::Observer, Message::AskPace) => {
                self.peers.tell(lane, &Message::Pace { flush_ns: 0, transport: "" });
                Ok(())
            }
            (WireRole::Engine, Message::AskSource { forwards_at }) => {
                if let Some(open) = self.stage.open_mut() {
                    let own = forwards_at.map(|at| Forwarder { node, address: at.to_owned() });
                    open.sources.add(lane, own);
                }
                Ok(())
            }
            (WireRole::Engine, Message::Unfollow) => {
                if let Some(peer) = self.peers.find_mut(lane) {
                    peer.next_record = None;
                }
                Ok(())
            }
            (_, Message::Follow { from }) => self.follow(lane, from),
            (WireRole::Storage, message) => self.storage_message(now, lane, node, &message),
            (WireRole::Sequencer, message) => self.sequencer_message(now, lane, &message),
            (role, _) => Err(Violation::NotAllowed { role }),
        }
    }

    fn engine_health(&mut self, now: Now, sender: Sender, health: Health) -> Result<(), Violation> {
        let Health::EngineCheck(check) = health else {
            return Err(Violation::NotAllowed { role: WireRole::Engine });
        };
        self.note_fitness(now, sender, check.fitness);
        if let Some(peer) = self.peers.find_mut(sender.lane) {
            peer.note_report(check.clock_ahead_ns, check.settings);
        }
        Ok(())
    }

    /// Judges an append, and tells the engine if it is refused.
    fn append(&mut self, sender: Sender, epoch: Epoch, append: &AppendView<'_>) {
        let Some(open) = self.stage.open_mut() else { return };
        if epoch != open.order.epoch() {
            self.counts.misdirected += 1;
            return;
        }

        let Sender { lane, node, incarnation } = sender;
        let refused = open.append(node, incarnation, append, &mut self.counts);
        if let Some(refusal) = refused {
            let local = append.local;
            self.peers.tell(lane, &Message::Refused { epoch, local, refusal });
        }
    }

    /// Sends the stream to a peer from now on, beginning with the record `from`.
    fn follow(&mut self, lane: LaneId, from: SeqNum) -> Result<(), Violation> {
        let Some(open) = self.stage.open() else { return Ok(()) };
        if from == SeqNum::ZERO {
            let what = "the position from which it asked for the stream";
            return Err(DecodeError::Value { what, value: 0 }.into());
        }
        if from > open.window.next() {
            return Err(Violation::BeyondTheEnd { from });
        }

        if let Some(peer) = self.peers.find_mut(lane) {
            peer.next_record = Some(from);
        }
        Ok(())
    }

    fn storage_message(
        &mut self,
        now: Now,
        lane: LaneId,
        node: NodeId,
        message: &Message<'_>,
    ) -> Result<(), Violation> {
        if let (Message::Confirmed { epoch, .. }, Some(held)) = (message, self.stage.held_mut()) {
            held.heartbeats.note_answer(node);
            self.note_confirmed(node, *epoch);
        }

        match (message, &mut self.stage) {
            (&Message::Contact { epoch, silence_ns }, Stage::Standby(standby)) => {
                standby.note_contact(now.mono_ns, node, Contact { epoch, silence_ns });
            }
            (Message::Health(Health::Deserted(epoch)), _) => self.note_deserted(now, node, *epoch),
            (Message::Health(Health::ProbeAnswer(answer)), Stage::Holding(held)) => {
                held.heartbeats.note_answer(node);
                self.note_probe_answer(lane, answer);
            }
            (Message::Health(Health::ProbeAnswer(_)), Stage::Standby(_)) => {}
            (message, Stage::Standby(_)) => self.learn_from_storage(now, message)?,
            (message, Stage::Holding(_)) => self.message_of_epoch(now, lane, node, message)?,
        }
        Ok(())
    }

    /// Handles what a storage node says about the log of the epoch that this sequencer holds.
    fn message_of_epoch(
        &mut self,
        now: Now,
        lane: LaneId,
        node: NodeId,
        message: &Message<'_>,
    ) -> Result<(), Violation> {
        let is_doubtful =
            matches!(message, Message::Sealed { .. }) && self.may_have_promised_another(node);
        let Stage::Holding(held) = &mut self.stage else { return Ok(()) };
        let own = held.epoch;

        match (message, &mut held.phase) {
            (Message::Sealed { promised, .. }, _) if *promised > own || is_doubtful => {
                self.failure = Some(RoleError::Deposed { own, promised: *promised });
            }
            (Message::Sealed { promised, history, end }, Phase::Recovering(takeover)) => {
                self.storage_lanes.note_sealed(lane);
                let log = SealedLog { history: history.clone(), end: *end };
                takeover.recovery.note_sealed(node, *promised, log)?;
            }
            (Message::Sealed { end, .. }, Phase::Open(_)) => {
                self.welcome_storage_node(now, lane, *end)
            }

            (Message::LogChunk { token, records, .. }, Phase::Recovering(takeover)) => {
                takeover.recovery.add_records(node, *token, records)?;
            }
            (Message::Durable { epoch, seq }, Phase::Open(_)) if *epoch == own => {
                self.note_watermark(node, *seq);
            }
            (Message::Folded { epoch, seq }, Phase::Open(open)) if *epoch == own => {
                open.folds.note_folded(node, *seq);
            }
            (Message::Confirmed { epoch, token }, Phase::Open(open)) if *epoch == own => {
                open.tails.note_confirmed(node, *token);
            }

            // The message is late, or of an earlier epoch.
            (
                Message::LogChunk { .. }
                | Message::Durable { .. }
                | Message::Folded { .. }
                | Message::Confirmed { .. }
                | Message::AskPace
                | Message::Pace { .. }
                | Message::Contact { .. },
                _,
            ) => {}
            _ => return Err(Violation::NotAllowed { role: WireRole::Storage }),
        }

        Ok(())
    }

    /// Welcomes a storage node that was sealed after the epoch had opened. It also gets what it may have
    /// missed: the progress of the log, and the last request to confirm the epoch. Its own log ends at `end`.
    fn welcome_storage_node(&mut self, now: Now, lane: LaneId, end: SeqNum) {
        if self.refuse_shrunk_log(now, lane, end) {
            return;
        }
        let Some(open) = self.stage.open_mut() else { return };
        self.storage_lanes.note_sealed(lane);
        open.repeat_progress();
        self.peers.tell(lane, &open.welcome());
        if let Some(token) = open.tails.unanswered_round() {
            self.peers.tell(lane, &Message::Confirm { epoch: open.order.epoch(), token });
        }
    }

    /// Notes how far a storage node has flushed the log of this epoch.
    fn note_watermark(&mut self, node: NodeId, watermark: SeqNum) {
        let Some(HeldEpoch { epoch, members, phase: Phase::Open(open), .. }) =
            self.stage.held_mut()
        else {
            return;
        };
        self.storage_lanes.note_success(node);
        let is_opening_committed = open.note_watermark(node, watermark);
        if !is_opening_committed {
            return;
        }

        tracing::info!(epoch = epoch.0, "the opening record is committed");
        self.requests.push_back(Request::MarkMembersCommitted(*epoch));
        // A quorum of the new members now has the whole log, so the lanes to former members are closed.
        for lane in self.storage_lanes.set_nodes(members) {
            self.close_lane(lane);
        }
    }
}
