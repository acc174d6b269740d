//! Negotiates with the peer whether a new lane uses RDMA. `message.rs` describes the steps, and the *first
//! word* that each side writes over RDMA to test the connection.

use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use halfmoon_transport::{DownReason, LaneId, NoRdma, Occurrence, Transport as _};

use super::{LaneState, Rdma};
use crate::addresses::{self, PortAddress};
use crate::choice::Choice;
use crate::conversation::Conversation;
use crate::link::Link;
use crate::message::{Decision, End, Message, gid_of};
use crate::verbs::Device;

/// How long the first words of both sides may take. After that, the side that dialled decides for TCP. With
/// `Choice::Rdma`, it ends the lane instead.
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

    /// Handles the events of the TCP connections.
    pub(super) fn poll_tcp(&mut self) {
        let mut occurrences = std::mem::take(&mut self.tcp_occurrences);
        self.tcp.poll(&mut occurrences);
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
                Occurrence::Down { lane, reason } => self.handle_down(lane, reason),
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

        if let Some(why) = self.no_adapter {
            return self.refuse(lane, why);
        }
        if self.choice == Choice::Auto
            && let Some(address) = &state.dialled_address
            && self.trials.avoids_rdma(address)
        {
            return self.refuse(lane, NoRdma::FailedBefore);
        }

        if let Err(error) = self.begin_link(lane) {
            tracing::info!(%lane, %error, "this lane cannot use RDMA");
            self.refuse(lane, cause(&error));
        }
    }

    /// Makes this side's end of a link, and tells the peer where it is.
    fn begin_link(&mut self, lane: LaneId) -> io::Result<()> {
        let link = self.new_link(lane)?;
        let end = link.local_end();
        let Some(state) = self.lanes.get_mut(&lane) else { return Ok(()) };
        state.link = Some(link);
        self.send(lane, Message::End(end));
        Ok(())
    }

    /// Makes one end of a link, on the adapter that has the address of the lane's connection.
    pub(super) fn new_link(&mut self, lane: LaneId) -> io::Result<Link> {
        let (local, _) = self.tcp.addresses(lane).ok_or(io::ErrorKind::NotConnected)?;
        let (device, address) = self.port_address_of(gid_of(local.ip()))?;

        // Packet numbers have 24 bits.
        self.packet_counter = self.packet_counter.wrapping_add(0x01_00_01);
        let first_packet = self.packet_counter & 0xff_ff_ff;

        let link = Link::new(&device, address, lane.raw(), first_packet).map_err(with_advice)?;
        self.queues.borrow_mut().add(lane, Rc::clone(link.completions()));
        Ok(link)
    }

    /// The adapter that has this address, with the port and the index at which it has the address.
    fn port_address_of(&self, octets: [u8; 16]) -> io::Result<(Rc<Device>, PortAddress)> {
        for device in &self.devices {
            if let Some(gid) = addresses::find(device.name(), &octets) {
                let address = PortAddress {
                    port: gid.port,
                    gid_index: gid.index,
                    gid: octets,
                    mtu: device.mtu(gid.port)?,
                };
                return Ok((Rc::clone(device), address));
            }
        }
        let why = "no RDMA device has the address of this connection";
        Err(io::Error::new(io::ErrorKind::AddrNotAvailable, why))
    }

    /// Sends the peer a message of the negotiation.
    pub(super) fn send(&mut self, lane: LaneId, message: Message) {
        let state = self.lanes.get_mut(&lane).or_else(|| self.tcp_lanes.get_mut(&lane));
        if let Some(conversation) = state.and_then(|state| state.conversation.as_mut()) {
            let before = self.tcp.traffic().tcp.bytes;
            conversation.send(&mut self.tcp, lane, message);
            self.negotiation_bytes += self.tcp.traffic().tcp.bytes - before;
        }
    }

    /// Refuses RDMA on a lane, because this side cannot use it there.
    pub(super) fn refuse(&mut self, lane: LaneId, why: NoRdma) {
        self.why_tcp.entry(lane).or_insert(why);
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        if state.is_dialler() {
            self.decide(lane, Decision::Tcp);
        } else {
            state.link = None;
            self.queues.borrow_mut().remove(lane);
            self.send(lane, Message::Refused);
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
        if let Some(conversation) = state.conversation.take() {
            self.tcp.withdraw(conversation.region);
        }

        let now = Instant::now();
        if let Some(address) = &state.dialled_address {
            self.trials.note_rdma_lane(address, now);
        }

        if let Some(link) = &mut state.link {
            state.up_since = Some(now);
            tracing::info!(%lane, device = link.device().name(), "the lane uses RDMA");
            link.revoke_first_word();
        }
    }

    /// Lets a lane use TCP from now on. If its peer offers RDMA as well, there may be trials.
    fn use_tcp(&mut self, lane: LaneId) {
        self.queues.borrow_mut().remove(lane);
        self.exposures.drop_registrations_for(lane);
        let Some(mut state) = self.lanes.remove(&lane) else { return };
        state.link = None;
        if let Some(address) = &state.dialled_address {
            if self.choice == Choice::Rdma {
                tracing::warn!(%lane, "RDMA was asked for, but the lane has to use TCP");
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

    /// Handles what peers say about lanes that are not decided yet.
    pub(super) fn poll_negotiations(&mut self) {
        let undecided = self
            .lanes_where(|state| state.conversation.as_ref().is_some_and(Conversation::has_begun));
        for lane in undecided {
            // The conversation ends with the decision, and this loop with the conversation.
            while let Some(conversation) =
                self.lanes.get_mut(&lane).and_then(|state| state.conversation.as_mut())
            {
                match conversation.receive() {
                    None => break,
                    Some(Ok(message)) => self.handle_message(lane, message),
                    Some(Err(_)) => {
                        self.fail_lane(lane, DownReason::Corrupt);
                        break;
                    }
                }
            }
        }
    }

    /// Handles a message of the negotiation from the peer.
    fn handle_message(&mut self, lane: LaneId, message: Message) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        let is_dialler = state.is_dialler();
        match message {
            Message::End(end) => {
                // Without a link, this side has refused already.
                if state.link.is_some() {
                    self.connect_and_send_first_word(lane, &end);
                }
            }
            Message::Refused if is_dialler => {
                self.why_tcp.entry(lane).or_insert(NoRdma::PeerCannot);
                self.decide(lane, Decision::Tcp);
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
                let has_reported = state.link.is_some()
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
                self.why_tcp.entry(lane).or_insert(NoRdma::PeerCannot);
                self.apply_decision(lane, Decision::Tcp);
            }
            Message::Refused | Message::Busy | Message::Arrived | Message::Decided(_) => {
                self.fail_lane(lane, DownReason::Corrupt);
            }
        }
    }

    /// Connects to the peer's end. Then tells the peer where the regions are that it may write to, and sends
    /// the first word.
    fn connect_and_send_first_word(&mut self, lane: LaneId, end: &End) {
        if let Err(why) = self.connect(lane, end) {
            return self.refuse(lane, why);
        }
        if let Err(error) = self.announce_regions(lane).map_err(with_advice) {
            tracing::warn!(%lane, %error, "this lane cannot use RDMA");
            return self.refuse(lane, cause(&error));
        }
        if let Some(link) = self.link_of(lane) {
            link.send_first_word();
        }
    }

    /// Connects this side's end of a link with the peer's.
    pub(super) fn connect(&mut self, lane: LaneId, end: &End) -> Result<(), NoRdma> {
        // The address in `end` has to be that of the TCP peer. Otherwise, this side would write to a third
        // machine.
        let peer = self.tcp.addresses(lane).map(|(_, peer)| gid_of(peer.ip()));
        if peer != Some(end.gid) {
            tracing::warn!(%lane, "the peer's adapter has another address than the peer");
            return Err(NoRdma::PeerElsewhere);
        }
        let link = self.link_of(lane).ok_or(NoRdma::NoConnection)?;
        link.connect(end).map_err(|error| {
            tracing::info!(%lane, %error, "this lane cannot use RDMA");
            NoRdma::NoConnection
        })
    }

    /// Handles the peer's `Hello`, the note that follows its first word.
    pub(super) fn handle_hello(&mut self, lane: LaneId) {
        let Some(state) = self.lanes.get_mut(&lane) else { return self.handle_trial_hello(lane) };
        let is_dialler = state.is_dialler();
        let has_first_word = state.link.as_ref().is_some_and(Link::has_first_word);
        let Some(conversation) = state.conversation.as_mut().filter(|_| has_first_word) else {
            return self.fail_lane(lane, DownReason::Corrupt);
        };

        conversation.word_received = true;
        if is_dialler {
            self.decide_if_ready(lane);
        } else {
            self.send(lane, Message::Arrived);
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
    pub(super) fn end_late_negotiations(&mut self) {
        let now = Instant::now();
        let late = self.lanes_where(|state| state.is_late(now));
        for lane in late {
            if !self.lanes.get(&lane).is_some_and(LaneState::is_dialler) {
                self.fail_lane(lane, DownReason::Silent);
                continue;
            }

            tracing::info!(%lane, "the first write over RDMA did not arrive in time");
            self.why_tcp.insert(lane, NoRdma::Late);
            match self.choice {
                // The operator has asked for RDMA, and both sides have it. So the lane ends, and is dialled
                // again.
                Choice::Rdma => self.fail_lane(lane, DownReason::Lost(io::ErrorKind::TimedOut)),
                Choice::Auto | Choice::Tcp => {
                    self.note_failed_negotiation(lane);
                    self.decide(lane, Decision::Tcp);
                }
            }
        }
    }
}

/// The reason that is reported for a failure on this side.
pub(super) fn cause(error: &io::Error) -> NoRdma {
    #[expect(clippy::wildcard_enum_match_arm, reason = "all others come from the adapter")]
    match error.kind() {
        io::ErrorKind::OutOfMemory => NoRdma::Memory,
        io::ErrorKind::AddrNotAvailable => NoRdma::NoAddress,
        io::ErrorKind::NetworkDown => NoRdma::PortDown,
        _ => NoRdma::NoConnection,
    }
}

/// Adds to an error what an operator can do about it, if that is known.
pub(super) fn with_advice(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::OutOfMemory {
        let why = "memory cannot be registered: raise the limit of locked memory \
                   (ulimit -l unlimited, or LimitMEMLOCK=infinity in the service)";
        return io::Error::new(io::ErrorKind::OutOfMemory, why);
    }
    error
}
