//! Negotiates with the peer whether a new lane uses RDMA. `message.rs` describes the steps, and the *first
//! word* that each side writes over RDMA to test the connection.

use std::io;
use std::time::{Duration, Instant};

use halfmoon_tcp::Tcp;
use halfmoon_transport::{DownReason, LaneId, NoRdma, Occurrence, Transport as _};

use super::{LaneState, Phase, Rdma};
use crate::addresses::PortAddress;
use crate::choice::Choice;
use crate::conversation::Conversation;
use crate::link::Link;
use crate::message::{Decision, End, Message};

/// How long the first words of both sides may take. After that, the side that dialled decides for TCP. With
/// `Choice::Rdma`, it first dials again.
pub(super) const DECIDE_TIME: Duration = Duration::from_secs(3);

/// How long the side that was dialled waits for the other side's decision.
pub(super) const WAIT_TIME: Duration = Duration::from_secs(5);

/// Where RDMA works, the first words take less than this. If a lane ends after a longer negotiation without a
/// decision, RDMA counts as failed with that peer. The side that dialled then uses TCP for the next lane to
/// that address.
const USUAL_TIME: Duration = Duration::from_millis(200);

/// Whether the negotiation of a dialled lane has taken longer than [`USUAL_TIME`] so far.
pub(super) fn is_slow(conversation: &Conversation) -> bool {
    let Some(deadline) = conversation.deadline else { return false };
    // The negotiation began `DECIDE_TIME` before its deadline.
    Instant::now() + DECIDE_TIME > deadline + USUAL_TIME
}

impl Rdma {
    /// Greets, and offers RDMA if this side has it.
    pub(super) fn offer(&mut self, lane: LaneId, greeting: &[u8]) {
        if let Some(address) = self.dialled_addresses.remove(&lane) {
            self.lanes.insert(lane, LaneState::new(Some(address)));
        }

        let Some(state) = self.lanes.get_mut(&lane) else {
            return self.tcp.greet(lane, greeting);
        };

        state.conversation = Conversation::new(&mut self.tcp, lane);
        match &state.conversation {
            Some(conversation) => {
                self.exposures.skip(conversation.region);
                self.tcp.greet_offering(lane, greeting, conversation.region);
            }
            None => {
                self.lanes.remove(&lane);
                self.tcp.greet(lane, greeting);
            }
        }
    }

    /// Handles the events of the TCP connections, and what peers have said on them.
    #[inline(always)]
    pub(super) fn poll_tcp(&mut self) {
        self.tcp.poll(&mut self.tcp_occurrences);
        if !self.tcp_occurrences.is_empty() {
            self.handle_tcp_occurrences();
        }
        if self.tcp.written_lanes().is_some_and(|lanes| !lanes.is_empty()) {
            self.visit_tcp_lanes();
        }
    }

    #[inline(never)]
    fn visit_tcp_lanes(&mut self) {
        for index in 0.. {
            let Some(&lane) = self.tcp.written_lanes().and_then(|lanes| lanes.get(index)) else {
                break;
            };
            self.written.push(lane);
            self.read_conversation(lane);
        }
    }

    #[cold]
    fn handle_tcp_occurrences(&mut self) {
        let mut occurrences = std::mem::take(&mut self.tcp_occurrences);
        for occurrence in occurrences.drain(..) {
            match occurrence {
                Occurrence::Incoming { lane } => {
                    if self.events.is_some() {
                        self.lanes.insert(lane, LaneState::new(None));
                    }
                    self.occurrences.push(occurrence);
                }
                Occurrence::Greeted { lane, greeting } => self.handle_greeting(lane, greeting),
                Occurrence::Completed { .. } => self.occurrences.push(occurrence),
                Occurrence::Down { lane, reason } => {
                    // The peer may have decided, sent messages and closed the lane, all since the last turn.
                    if self.lanes.get(&lane).is_some_and(|state| !state.is_dialler()) {
                        self.read_conversation(lane);
                    }
                    self.handle_down(lane, reason);
                }
            }
        }

        self.tcp_occurrences = occurrences;
    }

    /// Handles the peer's greeting. If both sides offer RDMA, the negotiation begins, and the greeting is
    /// reported at its end.
    fn handle_greeting(&mut self, lane: LaneId, greeting: Vec<u8>) {
        let peer_region = self.tcp.offered(lane);
        let state = self.lanes.get_mut(&lane).filter(|state| state.conversation.is_some());
        let (Some(peer_region), Some(state)) = (peer_region, state) else {
            self.use_tcp(lane);
            return self.occurrences.push(Occurrence::Greeted { lane, greeting });
        };

        let time = if state.is_dialler() { DECIDE_TIME } else { WAIT_TIME };
        if let Some(conversation) = &mut state.conversation {
            conversation.begin(peer_region, greeting, Instant::now() + time);
        }
        let failure = state.dialled_address.as_ref().and_then(|address| {
            let is_patient = self.choice == Choice::Rdma && !self.trials.keeps_failing(address);
            self.trials.why_broken(address).filter(|_| !is_patient)
        });
        self.talk(lane, |conversation, tcp| conversation.send_mark(tcp, lane));

        let refusal = self.no_adapter.or(failure);
        if let Some(why) = refusal.or_else(|| self.add_link(lane).err()) {
            self.refuse(lane, why);
        }
    }

    /// Makes one end of a link, on the port that belongs to the lane's connection.
    pub(super) fn add_link(&mut self, lane: LaneId) -> Result<(), NoRdma> {
        let (local, _) = self.tcp.addresses(lane).ok_or(NoRdma::NoConnection)?;
        let (device, address) = self.host.locate(&self.devices, local.ip())?;
        self.links.add(lane, &device, address).map_err(|error| self.cause(lane, &error))?;
        // Both sides register their rings now, at the same time. They connect one after the other.
        if self.lanes.contains_key(&lane) {
            self.exposures.register_for(lane, &device).map_err(|error| self.cause(lane, &error))?;
        }
        Ok(())
    }

    /// Logs why a link cannot be set up. Returns the reason that is reported.
    fn cause(&mut self, lane: LaneId, error: &io::Error) -> NoRdma {
        let why = with_advice(error);
        tracing::warn!(%lane, error = why, "this lane cannot use RDMA");
        self.last_failure = Some(DownReason::Adapter { why });
        if error.kind() == io::ErrorKind::OutOfMemory {
            NoRdma::Memory
        } else {
            NoRdma::NoConnection
        }
    }

    /// The conversation of a lane that does not use RDMA yet.
    fn conversation(&mut self, lane: LaneId) -> Option<&mut Conversation> {
        let state = self.lanes.get_mut(&lane).or_else(|| self.tcp_lanes.get_mut(&lane));
        let conversation = state.filter(|state| state.is_undecided())?.conversation.as_mut();
        conversation.filter(|conversation| conversation.has_begun())
    }

    /// Writes to the peer's side of the conversation. Those bytes do not count as traffic.
    fn talk(&mut self, lane: LaneId, write: impl FnOnce(&mut Conversation, &mut Tcp)) {
        let state = self.lanes.get_mut(&lane).or_else(|| self.tcp_lanes.get_mut(&lane));
        if let Some(conversation) = state.and_then(|state| state.conversation.as_mut()) {
            let before = self.tcp.traffic().tcp.bytes;
            write(conversation, &mut self.tcp);
            self.negotiation_bytes += self.tcp.traffic().tcp.bytes - before;
        }
    }

    /// Sends the peer a message of the negotiation.
    pub(super) fn send(&mut self, lane: LaneId, message: Message) {
        self.talk(lane, |conversation, tcp| conversation.send(tcp, lane, message));
    }

    /// Tells the peer where this side's end is, unless that was done. Returns whether it was done now.
    pub(super) fn send_end(&mut self, lane: LaneId) -> Result<bool, NoRdma> {
        let end = self.links.get(lane).ok_or(NoRdma::NoConnection)?.local_end();
        let conversation = self.conversation(lane).ok_or(NoRdma::NoConnection)?;
        let is_new = !std::mem::replace(&mut conversation.has_sent_end, true);
        if is_new {
            self.send(lane, Message::End(end));
        }
        Ok(is_new)
    }

    /// Refuses RDMA on a lane, because this side cannot use it there.
    pub(super) fn refuse(&mut self, lane: LaneId, why: NoRdma) {
        self.why_tcp.entry(lane).or_insert(why);
        let Some(state) = self.lanes.get(&lane) else { return };
        if state.is_dialler() {
            self.decide(lane, Decision::Tcp);
        } else {
            self.links.remove(lane);
            self.send(lane, Message::Refused);
        }
    }

    /// Why the proof of a link has failed: the path is too narrow, or else `otherwise`.
    pub(super) fn why_unproven(&self, lane: LaneId, otherwise: NoRdma) -> NoRdma {
        if self.links.get(lane).is_some_and(Link::seems_narrow) {
            NoRdma::NarrowPath
        } else {
            otherwise
        }
    }

    /// Decides whether a lane uses RDMA. Only the side that has dialled does this.
    fn decide(&mut self, lane: LaneId, decision: Decision) {
        self.send(lane, Message::Decided(decision));
        self.apply_decision(lane, decision);
    }

    /// Carries out the decision, and reports the peer's greeting.
    fn apply_decision(&mut self, lane: LaneId, decision: Decision) {
        let state = self.lanes.get_mut(&lane);
        let Some(conversation) = state.and_then(|state| state.conversation.as_mut()) else {
            return;
        };

        let greeting = std::mem::take(&mut conversation.greeting);
        match decision {
            Decision::Rdma => self.use_rdma(lane),
            Decision::Tcp => self.use_tcp(lane),
        }
        self.occurrences.push(Occurrence::Greeted { lane, greeting });
    }

    /// Lets a lane use RDMA from now on.
    fn use_rdma(&mut self, lane: LaneId) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        let now = Instant::now();
        state.phase = Phase::Up(now);
        if let Some(address) = &state.dialled_address {
            self.trials.note_rdma_lane(address, now);
        }

        if let Some(link) = self.links.get_mut(lane) {
            let PortAddress { port, gid_index, fabric, .. } = *link.address();
            let device = link.device().name();
            tracing::info!(%lane, device, port, gid_index, ?fabric, "the lane uses RDMA");
            link.open();
        }
    }

    /// Lets a lane use TCP from now on. If its peer offers RDMA as well, there may be trials.
    fn use_tcp(&mut self, lane: LaneId) {
        self.links.remove(lane);
        self.exposures.drop_registrations_for(lane);
        let Some(state) = self.lanes.remove(&lane) else { return };
        let why = self.why_tcp.get(&lane).copied().unwrap_or(NoRdma::NotOffered);
        if let Some(address) = &state.dialled_address {
            if self.choice == Choice::Rdma {
                tracing::warn!(%lane, %address, %why, "RDMA was asked for, but the lane has to use TCP");
            } else if self.no_adapter.is_none() {
                tracing::info!(%lane, %address, %why, "this lane cannot use RDMA");
            }
            self.trials.note_tcp_lane(address, Instant::now());
        }

        let Some(conversation) = &state.conversation else { return };
        if conversation.has_begun() {
            self.tcp_lanes.insert(lane, state);
        } else {
            self.tcp.withdraw(conversation.region);
        }
    }

    /// Handles what the peer of a lane has said, in the negotiation or in a trial.
    fn read_conversation(&mut self, lane: LaneId) {
        while let Some(message) = self.conversation(lane).and_then(Conversation::receive) {
            match (message, self.tcp_lanes.contains_key(&lane)) {
                (Ok(message), false) => self.handle_message(lane, message),
                (Ok(message), true) => self.handle_trial_message(lane, message),
                (Err(_), false) => return self.fail_lane(lane, DownReason::Corrupt),
                (Err(_), true) => return self.tcp.close(lane, DownReason::Corrupt),
            }
        }

        // The side that dialled begins as soon as it has the peer's mark.
        if self.links.get(lane).is_some()
            && self.lanes.get(&lane).is_some_and(LaneState::is_dialler)
            && self.conversation(lane).is_some_and(|conversation| conversation.has_mark)
            && let Err(why) = self.send_end(lane)
        {
            self.refuse(lane, why);
        }
    }

    /// Handles a message of the negotiation from the peer.
    fn handle_message(&mut self, lane: LaneId, message: Message) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        let (is_dialler, has_link) = (state.is_dialler(), self.links.get(lane).is_some());
        match message {
            Message::End(end) => {
                // Without a link, this side has refused already.
                if has_link && let Err(why) = self.connect(lane, &end) {
                    self.refuse(lane, why);
                }
            }
            Message::Refused if is_dialler => {
                self.refuse(lane, self.why_unproven(lane, NoRdma::PeerCannot));
            }
            Message::Arrived if is_dialler => {
                if let Some(conversation) = &mut state.conversation {
                    conversation.word_delivered = true;
                }
                self.decide_if_ready(lane);
            }
            Message::Decided(Decision::Rdma) if !is_dialler => {
                // The peer may decide this only after this side has sent `Arrived`. This side sends that when
                // it has received the peer's first word.
                let has_reported = has_link
                    && state
                        .conversation
                        .as_ref()
                        .is_some_and(|conversation| conversation.word_received);
                if !has_reported {
                    return self.fail_lane(lane, DownReason::Corrupt);
                }
                self.apply_decision(lane, Decision::Rdma);
            }
            Message::Decided(Decision::Tcp) if !is_dialler => {
                let why = self.why_unproven(lane, NoRdma::PeerCannot);
                self.why_tcp.entry(lane).or_insert(why);
                self.apply_decision(lane, Decision::Tcp);
            }
            Message::Refused
            | Message::NoMemory
            | Message::Busy
            | Message::Arrived
            | Message::Decided(_) => {
                self.fail_lane(lane, DownReason::Corrupt);
            }
        }
    }

    /// Connects this side's end of a link with the peer's. If the peer has answered this side's `End`, it is
    /// connected, and gets the proof. Otherwise this side answers, and waits for the peer's proof.
    pub(super) fn connect(&mut self, lane: LaneId, end: &End) -> Result<(), NoRdma> {
        let has_mark = self.conversation(lane).is_some_and(|conversation| conversation.has_mark);
        let (true, Some((_, peer)), Some(link)) =
            (has_mark, self.tcp.addresses(lane), self.links.get_mut(lane))
        else {
            return Err(NoRdma::NoConnection);
        };
        let own_end = link.local_end();
        own_end.check_peer(end, peer.ip()).inspect_err(|why| {
            tracing::warn!(%lane, %peer, ours = ?own_end.fabric, theirs = ?end.fabric, "{why}");
        })?;

        let connected = link.connect(end, &self.host.settings).and_then(|()| {
            // The link of a trial carries no other writes.
            if self.lanes.contains_key(&lane) {
                let controls = self.exposures.register_for(lane, link.device())?;
                controls.into_iter().for_each(|control| link.push_control(control));
            }
            Ok(())
        });
        connected.map_err(|error| self.cause(lane, &error))?;

        if !self.send_end(lane)? {
            self.send_proof(lane);
        }
        Ok(())
    }

    fn send_proof(&mut self, lane: LaneId) {
        if let Some(Err(error)) = self.links.get_mut(lane).map(Link::send_proof) {
            self.post_failed(lane, &error);
        }
    }

    /// Handles the peer's `Hello`, the control message that ends its proof.
    pub(super) fn handle_hello(&mut self, lane: LaneId) {
        let has_proof = self.links.get(lane).is_some_and(Link::has_proof);
        let Some(conversation) = self.conversation(lane).filter(|_| has_proof) else {
            return self.link_failed(lane, DownReason::Corrupt);
        };
        conversation.word_received = true;
        self.send_proof(lane);
        if self.links.get(lane).is_none() {
            return;
        }

        match (self.lanes.get(&lane), self.tcp_lanes.get(&lane)) {
            (Some(state), _) if state.is_dialler() => self.decide_if_ready(lane),
            (_, Some(state)) if state.is_dialler() => self.succeed_if_ready(lane),
            _ => self.send(lane, Message::Arrived),
        }
    }

    /// Decides for RDMA once the first words of both sides have arrived.
    fn decide_if_ready(&mut self, lane: LaneId) {
        let conversation = self.lanes.get(&lane).and_then(|state| state.conversation.as_ref());
        if conversation.is_some_and(Conversation::has_proven_rdma) {
            self.decide(lane, Decision::Rdma);
        }
    }

    /// Notes that the first words of a lane did not arrive. If this side has dialled the lane, the next lane
    /// to that address uses TCP at once.
    pub(super) fn note_failed_negotiation(&mut self, lane: LaneId) {
        if let Some(address) =
            self.lanes.get(&lane).and_then(|state| state.dialled_address.as_ref())
        {
            self.trials.note_broken_lane(address, Instant::now());
        }
    }

    /// Ends negotiations that have taken too long.
    pub(super) fn end_late_negotiations(&mut self, now: Instant) {
        let late = self.lanes.iter().filter(|(_, state)| state.is_late(now));
        let late: Vec<_> =
            late.map(|(lane, state)| (*lane, state.dialled_address.clone())).collect();
        for (lane, dialled_address) in late {
            let Some(address) = dialled_address else {
                self.end_lane(lane, DownReason::Silent);
                continue;
            };

            let why = self.why_unproven(lane, NoRdma::Late);
            tracing::warn!(%lane, %address, "{why}");
            self.trials.note_broken_lane(&address, now);
            if self.choice == Choice::Rdma && !self.trials.keeps_failing(&address) {
                // The operator has asked for RDMA, and the peer may only have been busy.
                self.end_lane(lane, DownReason::Adapter { why: why.to_string() });
            } else {
                self.refuse(lane, why);
            }
        }
    }
}

/// Describes an error, with what an operator can do about it, if that is known.
pub(super) fn with_advice(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::OutOfMemory {
        let why = "memory cannot be registered: raise the limit of locked memory \
                   (ulimit -l unlimited, or LimitMEMLOCK=infinity in the service)";
        return why.to_owned();
    }
    error.to_string()
}
