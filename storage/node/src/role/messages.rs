//! Handles what arrives from peers: new lanes, messages, and the ends of lanes.

use std::sync::atomic::Ordering;

use halfmoon_log::{LogState, StreamError, StreamOutcome, WelcomeInfo};
use halfmoon_transport::{Event, LaneId, RegionId};
use halfmoon_wire::health::Health;
use halfmoon_wire::{
    Epoch, Hello, Message, NodeId, NodeStatus, Role as PeerRole, SeqNum, StateRequest, StoreStatus,
    StoreTroubles,
};

use super::Core;
use crate::disk::Disk;
use crate::lanes::RequestId;
use crate::limits::STAGINGS_MAX;
use crate::reads::{ReadRequest, Requester};
use crate::state::PeerRequest;

impl<D: Disk> Core<D> {
    pub(super) fn handle(&mut self, event: Event<'_>) {
        match event {
            Event::Up { lane, hello, .. } => self.lane_up(lane, hello),
            Event::Message { lane, bytes } => match Message::parse(bytes) {
                Ok(message) => self.handle_message(lane, message),
                Err(error) => self.lanes.close(lane, &error),
            },
            Event::Down { lane, reason } => {
                if let Some(gone) = self.lanes.remove(lane) {
                    let Hello { node, role, .. } = gone.hello;
                    // Observers connect for a short time only.
                    if role == PeerRole::Observer {
                        tracing::debug!(%lane, "an observer has gone");
                    } else {
                        tracing::info!(%lane, peer = %node, ?role, %reason, "a lane is down");
                    }
                } else if reason.needs_operator() {
                    tracing::warn!(%lane, %reason, "a peer is turned away");
                }
                self.lane_down(lane);
            }
            Event::Written { .. } | Event::Room { .. } => {}
        }
    }

    /// Drops everything that waits for a lane that is down.
    fn lane_down(&mut self, lane: LaneId) {
        self.replica.forget_seal(lane.raw());
        self.contact.lane_down(lane);
        self.state.lane_down(lane);
        self.reads.lane_down(lane);
        if let Some(fetch) = &mut self.fetch {
            fetch.lane_down(lane, self.now);
        }
        if let Some(copy) = self.copying.under_way() {
            copy.lane_down(lane, self.now);
        }
        self.refill.lane_down(lane, self.now);
        self.sequencer.take_if(|sequencer| *sequencer == lane);
    }

    /// Accepts a new lane, unless the peer is not the expected one.
    fn lane_up(&mut self, lane: LaneId, hello: &[u8]) {
        let hello = match Hello::parse(hello) {
            Ok(hello) if hello.cluster == self.config.cluster => hello,
            Ok(hello) => {
                tracing::warn!(%lane, cluster = %format_args!("{:032x}", hello.cluster),
                    "refusing a node of another cluster");
                return self.closing.push(lane);
            }
            Err(error) => {
                tracing::warn!(%lane, %error, "refusing a peer");
                return self.closing.push(lane);
            }
        };

        // Only engines store large values, so only they need a staging region.
        if hello.role == PeerRole::Engine {
            // The engine may have written to other members while it had no lane to this one.
            self.refill.request(self.now);
            self.waiting_for_staging.push_back(lane);
            if self.waiting_for_staging.len() + self.lanes.staging_count() > STAGINGS_MAX {
                tracing::warn!(%lane, limit = STAGINGS_MAX, "an engine has to wait for a staging \
                    region, and cannot store large values until then");
            }
        }

        // A sequencer has one lane. Messages that still arrive on an earlier one are dropped.
        if hello.role == PeerRole::Sequencer {
            while let Some(earlier) = self.lanes.find_sequencer(hello.node) {
                self.lanes.remove(earlier);
                self.closing.push(earlier);
            }
        }

        if let Some(copy) = self.copying.under_way()
            && !copy.lane_up(lane, &hello, true, self.now)
        {
            tracing::warn!(%lane, found = %hello.node, "the peer is not the dialled node");
            return self.closing.push(lane);
        }

        self.refill.lane_up(lane, &hello, self.now);
        let is_engine = hello.role == PeerRole::Engine;
        self.lanes.add(lane, hello);
        if is_engine && (self.store_lag.is_behind() || self.troubles != StoreTroubles::default()) {
            self.tell_engines_of_store();
        }
        if self.copying.under_way().is_some_and(|copy| copy.lanes().any(|own| own == lane)) {
            // The answer says how much there is to copy.
            self.lanes.send(lane, &Message::AskStatus);
        }
        if let Some(fetch) = &mut self.fetch {
            let step = fetch.lane_up(lane, self.now);
            self.send_fetch_request(step);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a storage node takes no other messages")]
    fn handle_message(&mut self, lane: LaneId, message: Message<'_>) {
        let Some(role) = self.lanes.get(lane).map(|lane| lane.hello.role) else { return };
        let from_sequencer = role == PeerRole::Sequencer;
        match message {
            Message::Stream { epoch, first, records } if from_sequencer => {
                if let Err(error) = self.replica.stream(epoch, first, records) {
                    self.lanes.close(lane, &error);
                }
            }
            Message::Seal { epoch } if from_sequencer => {
                self.contact.note_seal(lane, epoch);
                self.replica.seal(lane.raw(), epoch);
            }
            Message::Heartbeat { epoch, .. } if from_sequencer => self.contact.hear(lane, epoch),
            Message::AskContact => self.lanes.send(lane, &self.contact.answer()),
            Message::Health(Health::Deserted(epoch)) if from_sequencer => {
                self.contact.note_deserted(epoch);
            }
            Message::Health(Health::Probe(probe)) if from_sequencer => {
                self.answer_probe(lane, probe)
            }
            Message::Health(Health::AskDeserted) => self.lanes.send(lane, &self.contact.deserted()),
            Message::Welcome { epoch, start, ref history, window_start, tail, members, .. }
                if from_sequencer =>
            {
                let peers = members.iter().filter(|member| **member != self.config.node).count();
                let folded = self.folded_for_catching_up();
                let info = WelcomeInfo { epoch, start, peers, history, window_start, tail, folded };
                self.handle_welcome(lane, info, members);
            }
            Message::Confirm { epoch, token } => self.confirm(lane, epoch, token),
            Message::WatermarkHere { epoch, region } => {
                self.lanes.set_watermark_region(lane, epoch, RegionId(region));
            }
            Message::Progress { epoch, committed, folded_by_all } if from_sequencer => {
                self.handle_progress(lane, epoch, committed, folded_by_all);
            }
            Message::ReadLog { token, epoch, as_sealed, from, max_bytes } => {
                let requester = Requester::Peer(RequestId { lane, token });
                let log_state = if as_sealed { LogState::Sealed } else { LogState::Following };
                let request = ReadRequest { requester, epoch, log_state, from, max_bytes };
                self.reads.ask(request, &self.replica, &mut self.lanes, &self.metrics);
            }
            Message::LogChunk { token, epoch, first, records, .. } => {
                self.add_fetched(lane, token, epoch, first, records);
            }
            Message::State { token, epoch, request } => {
                let id = RequestId { lane, token };
                self.handle_state_request(role, &PeerRequest { id, epoch, content: request });
            }
            Message::AskPace => self.asking_pace.push(lane),
            Message::AskStatus => self.send_status(lane),
            Message::Status(status) if role == PeerRole::Storage => {
                self.copying.note_source(&status)
            }
            Message::StateAnswer { token, reply } if role == PeerRole::Storage => {
                self.add_copied_page(lane, token, &reply);
                self.add_missed_page(lane, token, &reply);
            }
            _ => self.refuse_message(lane, &message),
        }
    }

    /// Confirms an epoch, unless a higher one is promised.
    fn confirm(&mut self, lane: LaneId, epoch: Epoch, token: u64) {
        if self.replica.log().accepted().promised <= epoch {
            self.lanes.send(lane, &Message::Confirmed { epoch, token });
        }
    }

    /// Notes how far the log is committed, and how far all members have folded it.
    fn handle_progress(&mut self, lane: LaneId, epoch: Epoch, committed: SeqNum, folded: SeqNum) {
        // Commits show that the sequencer works, as its heartbeats do.
        self.contact.hear(lane, epoch);
        self.replica.note_committed(epoch, committed);
        if self.replica.epoch() == Some(epoch) {
            self.collecting.note_progress(committed, folded);
        }
    }

    /// Hands a sequencer's welcome to the log, which follows that sequencer unless the welcome is outdated.
    fn handle_welcome(&mut self, lane: LaneId, info: WelcomeInfo<'_>, members: Vec<NodeId>) {
        let (epoch, tail) = (info.epoch, info.tail);
        if let Err(error) = self.replica.welcome(info) {
            self.lanes.close(lane, &error);
            if matches!(error, StreamError::Committed { .. } | StreamError::Trimmed { .. }) {
                self.lost_records = Some(error);
            }
        } else if self.replica.epoch() == Some(epoch) {
            self.enter_epoch(lane, epoch, tail, members);
        }
    }

    /// Notes that this node is in an epoch with these members, whose log reaches up to `tail`. `lane` leads
    /// to the epoch's sequencer.
    fn enter_epoch(&mut self, lane: LaneId, epoch: Epoch, tail: SeqNum, members: Vec<NodeId>) {
        self.sequencer = Some(lane);
        self.collecting.enter_epoch(tail);
        self.readiness.note_welcome(tail);
        self.refill.enter_epoch(epoch, &members, self.now);
        self.refill_report.note_welcome(tail);
        if let Some(copy) = self.copying.under_way() {
            copy.enter_epoch(epoch, &members, self.now);
        }

        if self.members != members {
            // The peer that was asked for records may have been replaced, and may no longer have them.
            self.end_fetch();
        }
        self.members = members;
    }

    /// Handles a request for the state, from a peer with this role.
    fn handle_state_request(&mut self, role: PeerRole, request: &PeerRequest<'_>) {
        let lane = request.id.lane;
        if let StateRequest::Snapshot { from } = request.content {
            return self.request_snapshot(request.id, from);
        }

        if let StateRequest::Compare { .. } = request.content {
            if role != PeerRole::Storage {
                return self.lanes.close(lane, &"it compares the state, but is not a storage node");
            }
            self.note_promise();
            return self.state.compare(request, self.collecting.tail(), &mut self.lanes);
        }

        if self.state.has_snapshot(lane) {
            self.note_snapshot_read(lane);
        } else if matches!(
            request.content,
            StateRequest::Scan { .. } | StateRequest::ScanUnless { .. }
        ) {
            if role != PeerRole::Storage {
                let why = "it asked for all of the state, but is not a storage node";
                return self.lanes.close(lane, &why);
            }
            // A node that was replaced does not always get a `Seal` for a new epoch. So it promises the epoch
            // that the request names.
            self.replica.promise(request.epoch);
        }

        self.note_promise();
        if let Err(why) = self.state.request(request, &mut self.lanes) {
            self.lanes.close(lane, &why);
        }
    }

    pub(super) fn send_status(&mut self, lane: LaneId) {
        let store = StoreStatus {
            bytes: self.state.size().bytes,
            is_behind: self.store_lag.is_behind(),
            bytes_to_copy: self.copying.bytes_left(),
            troubles: self.troubles,
        };

        let (epoch, durable) = self.replica.watermark().unwrap_or_default();
        let log = self.replica.log().accepted();
        let status = NodeStatus {
            promised: log.promised,
            end: log.end,
            epoch,
            durable,
            copied_bytes: self.metrics.copied_bytes.load(Ordering::Relaxed),
            start: log.trimmed,
            folded: self.state.folded(),
            store,
        };
        self.lanes.send(lane, &Message::Status(status));
    }

    /// Closes the lane of a peer that has sent a message which its role may not send.
    fn refuse_message(&mut self, lane: LaneId, message: &Message<'_>) {
        let text = format!("{message:?}");
        let name = text.split([' ', '{']).next().unwrap_or_default();
        self.lanes.close(lane, &format_args!("it sent {name}, which its role may not send here"));
    }

    /// Adds records that a peer has sent for the fetch. If they are not the next ones, another peer is asked.
    fn add_fetched(
        &mut self,
        lane: LaneId,
        token: u64,
        epoch: Epoch,
        first: SeqNum,
        records: &[u8],
    ) {
        if self.fetch.as_ref().is_none_or(|fetch| fetch.token != token) {
            return;
        }

        let result = self.replica.fetched(epoch, first, records);
        let is_progress = matches!(result, Ok(StreamOutcome::Accepted | StreamOutcome::Full));
        if let Some(fetch) = self.fetch.as_mut().filter(|_| !is_progress) {
            fetch.fail(self.now);
        }
        if let Err(error) = result {
            self.lanes.close(lane, &error);
        }
    }
}
