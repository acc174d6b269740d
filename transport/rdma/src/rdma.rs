//! The transport over RDMA and TCP.
//!
//! A *link* is the RDMA connection of a lane. A *note* is a short message between the two ends of a link. A
//! *trial* finds out whether a lane over TCP could use RDMA by now.
//!
//! This file has the state of the transport, and ends lanes. The modules below it decide whether a lane uses
//! RDMA (`negotiation`), try RDMA again later (`trial`), handle what links report (`links`), and notice
//! adapters that come or go (`hotplug`).

mod hotplug;
mod links;
mod negotiation;
mod trial;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_reactor::{Op, SharedReactor, UserId};
use halfmoon_tcp::{Tcp, UnixSockets};
use halfmoon_transport::{
    Access, Carrier, DialError, DownReason, ExposeError, LaneId, ListenError, Memory, NoRdma,
    Occurrence, PostError, RegionId, RemoteSpan, Source, Token, Traffic, Transport,
    TransportTraffic,
};

use crate::addresses;
use crate::choice::Choice;
use crate::completion_queues::CompletionQueues;
use crate::conversation::Conversation;
use crate::device_watcher::DeviceWatcher;
use crate::event_poll::EventPoll;
use crate::exposures::Exposures;
use crate::link::{DIRECT_BYTES, Link, LinkEvent};
use crate::trial_schedule::TrialSchedule;
use crate::verbs::{self, Device};

/// If a peer ends an RDMA lane sooner than this after its start, RDMA counts as failed with this peer.
const SHORT_LIFE: Duration = Duration::from_secs(30);

/// How long a closed lane waits until the peer has everything that was posted.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// One-sided writes over RDMA where both sides can use it, and over TCP elsewhere.
///
/// Every lane begins over TCP. Its TCP connection stays, because it shows when the peer is gone.
pub struct Rdma {
    tcp: Tcp,
    reactor: SharedReactor,
    user: UserId,
    choice: Choice,
    /// The adapters that are open.
    devices: Vec<Rc<Device>>,
    /// If `devices` is empty, the reason.
    no_adapter: Option<NoRdma>,
    /// Why a lane does not use RDMA, if the reason concerns only this lane.
    why_tcp: BTreeMap<LaneId, NoRdma>,
    /// The events of all adapters. `None`: this node never uses RDMA, and does not look for adapters.
    events: Option<EventPoll>,
    /// When to check next whether adapters have come or gone, and whether a trial is due.
    next_check: Instant,
    /// `None`: adapters that come or go are not noticed.
    watcher: Option<DeviceWatcher>,
    /// How many more attempts are made to open new adapters.
    open_attempts: u8,
    /// Lanes that use RDMA, or whose transport is not decided yet. All other lanes use TCP.
    lanes: BTreeMap<LaneId, LaneState>,
    /// Lanes over TCP whose peers offer RDMA as well. Such a lane has a link during a trial.
    tcp_lanes: BTreeMap<LaneId, LaneState>,
    trials: TrialSchedule,
    /// A lane whose trial has succeeded. The next flush ends it, so that it is dialled again over RDMA.
    renewed: Option<LaneId>,
    /// The addresses of lanes that this side has dialled, until it greets the peer.
    dialled_addresses: BTreeMap<LaneId, String>,
    exposures: Exposures,
    queues: Rc<RefCell<CompletionQueues>>,
    /// A counter that grows by a large step with each link. Its low bits are the sequence number of the
    /// link's first packet. So the numbers of two links begin far apart, and no packet is taken for one of an
    /// earlier link.
    packet_counter: u32,
    occurrences: Vec<Occurrence>,
    /// A buffer that is empty between calls. Its memory is kept, so that a turn does not allocate.
    tcp_occurrences: Vec<Occurrence>,
    /// A buffer that is reused like `tcp_occurrences`.
    link_events: Vec<LinkEvent>,
    /// Bytes of writes that were posted on links.
    posted_bytes: u64,
    /// The part of `posted_bytes` that was copied first, because it was in memory that adapters cannot read.
    copied_bytes: u64,
    /// Bytes that were written over TCP to decide which transport lanes use.
    negotiation_bytes: u64,
}

/// A lane that uses RDMA, or may come to use it.
struct LaneState {
    /// The address that this side has dialled. `None`: the peer has dialled.
    dialled_address: Option<String>,
    /// The conversation with the peer that decides about the transport. `None` once the lane uses RDMA.
    conversation: Option<Conversation>,
    link: Option<Link>,
    closing: Option<Closing>,
    /// Set when this side has ended the lane. The lane is removed when its TCP connection has ended, too.
    down_reason: Option<DownReason>,
    /// When the lane began to use RDMA.
    up_since: Option<Instant>,
}

/// The state of a lane that was closed. The lane goes down once all of its writes have left.
struct Closing {
    reason: DownReason,
    /// The lane goes down at this time, even if writes are still queued.
    deadline: Instant,
}

impl LaneState {
    fn new(dialled_address: Option<String>) -> Self {
        Self {
            dialled_address,
            conversation: None,
            link: None,
            closing: None,
            down_reason: None,
            up_since: None,
        }
    }

    /// Whether this side has dialled the lane.
    const fn is_dialler(&self) -> bool {
        self.dialled_address.is_some()
    }

    /// Whether the lane uses RDMA.
    fn is_up(&self) -> bool {
        self.conversation.is_none() && self.link.is_some() && self.down_reason.is_none()
    }

    /// The link, if the lane takes writes over it.
    fn open_link(&mut self) -> Option<&mut Link> {
        if self.is_up() && self.closing.is_none() { self.link.as_mut() } else { None }
    }

    /// Whether the conversation should have led to a decision by now.
    fn is_late(&self, now: Instant) -> bool {
        let deadline = self.conversation.as_ref().and_then(|conversation| conversation.deadline);
        deadline.is_some_and(|deadline| now > deadline)
    }

    /// Whether a closed lane can go down now.
    fn is_closed(&self, now: Instant) -> bool {
        let Some(closing) = &self.closing else { return false };
        self.link.as_ref().is_none_or(Link::is_empty) || now >= closing.deadline
    }
}

impl Rdma {
    /// A transport without lanes. If there is no adapter to use, it logs one line about that.
    #[must_use]
    pub fn new(reactor: SharedReactor, choice: Choice) -> Self {
        let listed = addresses::listed();
        let (mut devices, mut no_adapter) = match choice {
            Choice::Tcp => (Vec::new(), Some(NoRdma::NotWanted)),
            Choice::Auto | Choice::Rdma => match open_devices(choice) {
                Ok(devices) => (devices, None),
                Err(why) => (Vec::new(), Some(why)),
            },
        };

        let user = reactor.borrow_mut().register();
        let queues = Rc::new(RefCell::new(CompletionQueues::default()));
        reactor.borrow_mut().watch(queues.clone());

        // A node without adapters watches for new ones, unless it was told to use TCP, or has no libibverbs.
        let events = match (no_adapter, EventPoll::of(&devices)) {
            (Some(NoRdma::NotWanted | NoRdma::NoLibrary), _) => None,
            (_, Ok(events)) => Some(events),
            (_, Err(error)) => {
                tracing::warn!(%error, "events of RDMA devices cannot be received, so lanes use TCP");
                devices.clear();
                no_adapter = Some(NoRdma::NoDevice);
                None
            }
        };

        if let Some(events) = &events {
            let op = Op::Readable(Arc::clone(events.descriptor()));
            reactor.borrow_mut().start(user, 0, op);
        }

        let watcher = events.as_ref().and_then(|_| {
            let refused =
                |error| tracing::warn!(%error, "RDMA devices that come or go will not be noticed");
            DeviceWatcher::start(listed).map_err(refused).ok()
        });

        let sockets = match choice {
            Choice::Auto if devices.is_empty() => UnixSockets::Everywhere,
            Choice::Auto => UnixSockets::OnLoopback,
            Choice::Tcp | Choice::Rdma => UnixSockets::Nowhere,
        };

        Self {
            tcp: Tcp::of_process(reactor.clone()).with_unix_sockets(sockets),
            reactor,
            user,
            choice,
            devices,
            no_adapter,
            why_tcp: BTreeMap::new(),
            events,
            next_check: Instant::now(),
            watcher,
            // An adapter may be listed before it can be opened.
            open_attempts: hotplug::OPEN_ATTEMPTS,
            lanes: BTreeMap::new(),
            tcp_lanes: BTreeMap::new(),
            trials: TrialSchedule::new(Instant::now()),
            renewed: None,
            dialled_addresses: BTreeMap::new(),
            exposures: Exposures::default(),
            queues,
            packet_counter: 0,
            occurrences: Vec::new(),
            tcp_occurrences: Vec::new(),
            link_events: Vec::new(),
            posted_bytes: 0,
            copied_bytes: 0,
            negotiation_bytes: 0,
        }
    }

    /// Whether a lane uses RDMA.
    #[must_use]
    pub fn is_rdma(&self, lane: LaneId) -> bool {
        self.lanes.get(&lane).is_some_and(LaneState::is_up)
    }

    /// Takes the events of the adapters, and asks for the next ones.
    fn take_events(&mut self) {
        let done = self.reactor.borrow_mut().take(self.user);
        let (Some(_), Some(events)) = (done, &self.events) else { return };
        for device in &self.devices {
            let note_event = |key| self.queues.borrow_mut().note_event(LaneId::from_raw(key));
            let is_open = device.take_events(note_event);
            if !is_open {
                self.next_check = Instant::now();
            }
        }
        let op = Op::Readable(Arc::clone(events.descriptor()));
        self.reactor.borrow_mut().start(self.user, 0, op);
    }

    /// Ends a lane that has failed. Its queue pair is destroyed at once, and its connection is closed.
    fn fail_lane(&mut self, lane: LaneId, reason: DownReason) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        if state.down_reason.is_some() {
            return;
        }

        state.down_reason = Some(reason.clone());
        state.conversation = None;
        self.queues.borrow_mut().remove(lane);

        // `Corrupt` and `OutOfBounds` do not count as failures of RDMA here. `handle_down` counts a corrupt
        // lane, but only if its life was short.
        if state.link.take().is_some()
            && !matches!(reason, DownReason::Corrupt | DownReason::OutOfBounds)
            && let Some(address) = state.dialled_address.clone()
        {
            tracing::warn!(%lane, %address, %reason, "a lane failed over RDMA");
            self.trials.note_broken_lane(&address, Instant::now());
        }

        self.tcp.close(lane, reason);
    }

    /// Handles the end of a lane's TCP connection.
    fn handle_down(&mut self, lane: LaneId, reason: DownReason) {
        self.dialled_addresses.remove(&lane);
        self.why_tcp.remove(&lane);
        self.queues.borrow_mut().remove(lane);
        self.tcp_lanes.remove(&lane);

        // Why this side has ended the lane, if it has.
        let mut own_reason = None;
        if let Some(mut state) = self.lanes.remove(&lane) {
            // The adapter has to stop writing before the end of the lane is reported.
            drop(state.link.take());
            own_reason = state.down_reason.or(state.closing.map(|closing| closing.reason));

            // Three things suggest that RDMA would fail again with this peer:
            // - The peer has ended the lane soon after its start. RDMA may have failed on its side.
            // - The lane was corrupt soon after its start. Some adapters are configured to make a later write
            //   visible before an earlier one.
            // - The lane has ended in a negotiation that took unusually long.
            let was_short = state.up_since.is_some_and(|since| since.elapsed() < SHORT_LIFE);
            let is_suspicious =
                own_reason.as_ref().is_none_or(|reason| *reason == DownReason::Corrupt);
            let is_slow = state.conversation.as_ref().is_some_and(negotiation::is_slow);
            if (was_short && is_suspicious || is_slow)
                && let Some(address) = state.dialled_address
            {
                self.trials.note_broken_lane(&address, Instant::now());
            }
        }

        self.exposures.remove_lane(lane);
        let reason = own_reason.unwrap_or(reason);
        self.occurrences.push(Occurrence::Down { lane, reason });
    }

    /// The lanes in `self.lanes` that `is_wanted` accepts.
    fn lanes_where(&self, is_wanted: impl Fn(&LaneState) -> bool) -> Vec<LaneId> {
        let wanted = self.lanes.iter().filter(|(_, state)| is_wanted(state));
        wanted.map(|(lane, _)| *lane).collect()
    }

    /// Ends the lanes whose adapter has stalled.
    fn end_stalled_lanes(&mut self) {
        if self.lanes.is_empty() {
            return;
        }
        let now = Instant::now();
        let stalled =
            self.lanes_where(|state| state.link.as_ref().is_some_and(|link| link.is_stalled(now)));
        for lane in stalled {
            self.fail_lane(lane, DownReason::Lost(std::io::ErrorKind::TimedOut));
        }
    }

    /// Ends the lanes that were closed, once their writes have left or their time is over.
    fn end_closed_lanes(&mut self) {
        let closed = self.lanes_where(|state| {
            state.closing.is_some()
                && state.down_reason.is_none()
                && state.is_closed(Instant::now())
        });
        for lane in closed {
            let Some(state) = self.lanes.get_mut(&lane) else { continue };
            state.down_reason = state.closing.as_ref().map(|closing| closing.reason.clone());
            self.queues.borrow_mut().remove(lane);
            drop(state.link.take());
            self.tcp.close(lane, DownReason::Closed);
        }
    }
}

/// Opens the adapters that may be used. Logs one line that names them, or says why there are none.
fn open_devices(choice: Choice) -> Result<Vec<Rc<Device>>, NoRdma> {
    let all = verbs::devices().map_err(|why| {
        tracing::info!(%why, "RDMA is not available, so lanes use TCP");
        NoRdma::NoLibrary
    })?;

    let has_any = !all.is_empty();
    let devices = addresses::usable(all, choice);
    if devices.is_empty() {
        let why = if has_any { NoRdma::SoftwareOnly } else { NoRdma::NoDevice };
        tracing::info!(%why, "RDMA is not available, so lanes use TCP");
        return Err(why);
    }

    let names: Vec<&str> = devices.iter().map(|device| device.name()).collect();
    tracing::info!(?names, "RDMA devices");
    Ok(devices)
}

impl Transport for Rdma {
    fn listen(&mut self, address: &str) -> Result<String, ListenError> {
        self.tcp.listen(address)
    }

    fn dial(&mut self, address: &str) -> Result<LaneId, DialError> {
        let lane = self.tcp.dial(address)?;
        if self.events.is_some() {
            self.dialled_addresses.insert(lane, address.to_owned());
        }
        Ok(lane)
    }

    fn greet(&mut self, lane: LaneId, greeting: &[u8]) {
        self.offer(lane, greeting);
    }

    fn close(&mut self, lane: LaneId, reason: DownReason) {
        match self.lanes.get_mut(&lane) {
            Some(state) if state.is_up() => {
                let deadline = Instant::now() + CLOSE_TIME;
                state.closing.get_or_insert(Closing { reason, deadline });
            }
            Some(_) | None => self.tcp.close(lane, reason),
        }
    }

    fn expose(&mut self, memory: Arc<dyn Memory>, access: Access) -> Result<RegionId, ExposeError> {
        let region = self.tcp.expose(memory.clone(), access)?;
        self.exposures.add(region, memory, access);
        self.announce_new_region(region.0, access);
        Ok(region)
    }

    fn withdraw(&mut self, region: RegionId) {
        self.tcp.withdraw(region);
        self.ask_peers_to_leave(region);
    }

    fn post_write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), PostError> {
        let Some(state) = self.lanes.get_mut(&lane) else {
            return self.tcp.post_write(lane, to, source, token);
        };
        let link = state.open_link().ok_or(PostError::Dead)?;

        // If the memory is already registered, a long write leaves directly from there.
        let len = source.len();
        let registered = match &source {
            Source::Memory { memory, .. } if len >= DIRECT_BYTES => {
                self.exposures.registration_of(memory, link.device())
            }
            Source::Memory { .. } | Source::Bytes { .. } => None,
        };
        let is_copied = matches!(source, Source::Memory { .. }) && registered.is_none();

        link.push_write(to, source, token, registered)?;
        self.posted_bytes += len as u64;
        self.copied_bytes += if is_copied { len as u64 } else { 0 };
        Ok(())
    }

    fn has_room(&self, lane: LaneId) -> bool {
        let Some(state) = self.lanes.get(&lane) else { return self.tcp.has_room(lane) };
        state.is_up() && state.closing.is_none() && state.link.as_ref().is_some_and(Link::has_room)
    }

    fn flush(&mut self) {
        self.flush_links();
        self.end_closed_lanes();
        self.tcp.flush();
        // The lane ends only now, so that everything that was posted on it has been sent.
        if let Some(lane) = self.renewed.take() {
            self.tcp.close(lane, DownReason::Renewed);
        }
    }

    fn poll(&mut self, occurrences: &mut Vec<Occurrence>) {
        self.take_events();
        self.check_devices();
        self.poll_tcp();
        self.poll_negotiations();
        self.poll_trials();
        self.poll_links();
        self.end_closed_lanes();
        self.end_late_trial();
        self.end_late_negotiations();
        self.end_stalled_lanes();
        self.exposures.revoke_late();
        occurrences.append(&mut self.occurrences);
    }

    fn verify_peer(&self, lane: LaneId, hello: &[u8]) -> Result<(), DownReason> {
        self.tcp.verify_peer(lane, hello)
    }

    fn traffic(&self) -> Traffic {
        let lanes = self.lanes.values().filter(|state| state.is_up()).count() as u64;
        let mut traffic = self.tcp.traffic();
        // The TCP connections of RDMA lanes are up as well, but carry nothing.
        traffic.tcp.lanes = traffic.tcp.lanes.saturating_sub(lanes);
        traffic.tcp.bytes -= self.negotiation_bytes;
        traffic.rdma =
            TransportTraffic { lanes, bytes: self.posted_bytes, copied: self.copied_bytes };
        traffic
    }

    fn carrier(&self, lane: LaneId) -> Option<Carrier> {
        match self.lanes.get(&lane) {
            Some(state) => state.is_up().then_some(Carrier::Rdma),
            None => match self.tcp.carrier(lane)? {
                Carrier::Unix => Some(Carrier::Unix),
                Carrier::Tcp(_) | Carrier::Rdma => {
                    let why = self.why_tcp.get(&lane).copied().or(self.no_adapter);
                    // If this side knows no reason of its own, the peer did not offer RDMA.
                    Some(Carrier::Tcp(why.unwrap_or(NoRdma::NotOffered)))
                }
            },
        }
    }
}

impl Drop for Rdma {
    /// Removes the completion queues of all lanes from the reactor, which may outlive this object.
    fn drop(&mut self) {
        for lane in self.lanes.keys().chain(self.tcp_lanes.keys()) {
            self.queues.borrow_mut().remove(*lane);
        }
    }
}

#[cfg(all(test, feature = "verbs"))]
mod tests;
