//! The transport over RDMA and TCP.
//!
//! A *link* is the RDMA connection of a lane. A *control message* is a short message between the two ends of
//! a link. A *trial* finds out whether a lane over TCP could use RDMA by now.
//!
//! This file has the state of the transport, and ends lanes. The modules below it decide whether a lane uses
//! RDMA (`negotiation`), try RDMA again later (`trial`), handle what links report (`links`), queue writes
//! (`writes`), and notice adapters that come or go (`hotplug`).

mod hotplug;
mod links;
mod negotiation;
mod trial;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_reactor::{SharedReactor, UserId, Watch as _};
use halfmoon_tcp::{Tcp, UnixSockets};
use halfmoon_transport::{
    Access, Carrier, DialError, DownReason, ExposeError, LaneId, ListenError, Memory, NoRdma,
    Occurrence, PostError, RegionId, RemoteSpan, Source, Token, Traffic, Transport,
    TransportTraffic,
};

use crate::addresses::Host;
use crate::choice::Choice;
use crate::conversation::Conversation;
use crate::device_watcher::DeviceWatcher;
use crate::event_poll::{ALARMS, COMPLETIONS, EventPoll};
use crate::exposures::Exposures;
use crate::link::{DIRECT_BYTES, LinkEvent, Stage};
use crate::link_table::LinkTable;
use crate::message::Message;
use crate::shared_copies::SharedCopies;
use crate::trial_schedule::TrialSchedule;
use crate::verbs::Device;
use crate::work::Finished;

/// If an RDMA lane ends sooner than this after its start, and the reason is unclear, RDMA counts as failed.
const SHORT_LIFE: Duration = Duration::from_secs(30);

/// How long a closed lane waits until the peer has everything that was posted.
const CLOSE_TIME: Duration = Duration::from_secs(1);

/// The time between two *sweeps*, which look at the deadlines of all lanes. Other turns visit only lanes with
/// work.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// One-sided writes over RDMA where both sides can use it, and over TCP elsewhere.
///
/// Every lane begins over TCP. Its TCP connection stays, because it shows when the peer is gone.
pub struct Rdma {
    tcp: Tcp,
    reactor: SharedReactor,
    user: UserId,
    choice: Choice,
    host: Host,
    /// The adapters that are open.
    devices: Vec<Arc<Device>>,
    /// If `devices` is empty, the reason.
    no_adapter: Option<NoRdma>,
    /// Why a lane does not use RDMA, if the reason concerns only this lane.
    why_tcp: BTreeMap<LaneId, NoRdma>,
    /// The events of all adapters. `None`: this node never uses RDMA, and does not look for adapters.
    events: Option<EventPoll>,
    next_sweep: Instant,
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
    links: LinkTable,
    /// Lanes over RDMA that were closed, and still send.
    closing: Vec<LaneId>,
    /// Lanes on which the last poll has found something.
    written: Vec<LaneId>,
    /// Why a link has failed last.
    last_failure: Option<DownReason>,
    trials: TrialSchedule,
    /// A lane whose trial has succeeded. The next flush ends it, so that it is dialled again over RDMA.
    renewed: Option<LaneId>,
    /// The addresses of lanes that this side has dialled, until it greets the peer.
    dialled_addresses: BTreeMap<LaneId, String>,
    exposures: Exposures,
    copies: SharedCopies,
    occurrences: Vec<Occurrence>,
    /// A buffer that is empty between calls. Its memory is kept, so that a turn does not allocate.
    tcp_occurrences: Vec<Occurrence>,
    /// A buffer that is reused like `tcp_occurrences`.
    link_events: Vec<LinkEvent>,
    /// Another such buffer.
    finished: Vec<Finished>,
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
    /// The conversation with the peer that decides about the transport. `None` until this side has greeted.
    conversation: Option<Conversation>,
    phase: Phase,
}

/// How far a lane has come with RDMA.
enum Phase {
    /// The lane does not use RDMA yet.
    Undecided,
    /// The lane has used RDMA since this time.
    Up(Instant),
    /// The lane was closed. It goes down once all of its writes have left, or at the deadline.
    Closing { reason: DownReason, deadline: Instant },
    /// This side has ended the lane. The lane is removed when its TCP connection has ended, too.
    Ended(DownReason),
}

impl LaneState {
    const fn new(dialled_address: Option<String>) -> Self {
        Self { dialled_address, conversation: None, phase: Phase::Undecided }
    }

    /// Whether this side has dialled the lane.
    const fn is_dialler(&self) -> bool {
        self.dialled_address.is_some()
    }

    /// Whether the lane uses RDMA.
    const fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Up(_) | Phase::Closing { .. })
    }

    const fn is_undecided(&self) -> bool {
        matches!(self.phase, Phase::Undecided)
    }

    /// Whether the lane has come up over RDMA only a short time ago.
    fn is_young(&self) -> bool {
        matches!(self.phase, Phase::Up(since) if since.elapsed() < SHORT_LIFE)
    }

    /// Whether the conversation should have led to a decision by now.
    fn is_late(&self, now: Instant) -> bool {
        let deadline = self.conversation.as_ref().and_then(|conversation| conversation.deadline);
        self.is_undecided() && deadline.is_some_and(|deadline| now > deadline)
    }

    /// Why RDMA would fail again with this peer, if the end of the TCP connection suggests that.
    fn why_rdma_fails(&mut self) -> Option<NoRdma> {
        let conversation = self.conversation.as_mut()?;
        let has_failed = match self.phase {
            Phase::Undecided => negotiation::is_slow(conversation),
            Phase::Up(_) => matches!(conversation.receive(), Some(Ok(Message::Refused))),
            Phase::Closing { .. } | Phase::Ended(_) => false,
        };
        has_failed.then(|| match conversation.receive() {
            Some(Ok(Message::NoMemory)) => NoRdma::Memory,
            Some(_) | None => NoRdma::FailedBefore,
        })
    }
}

impl Rdma {
    /// A transport without lanes. If there is no adapter to use, it logs one line about that.
    #[must_use]
    pub fn new(reactor: SharedReactor, choice: Choice) -> Self {
        Self::on(Host::this(), reactor, choice)
    }

    pub(crate) fn on(host: Host, reactor: SharedReactor, choice: Choice) -> Self {
        let (listed, tcp) = (host.listed(), Tcp::of_process(reactor.clone()));
        let may_use_rdma = choice.allows_rdma(tcp.is_encrypted());
        let opened =
            if may_use_rdma { open_devices(&host, choice) } else { Err(NoRdma::NotWanted) };
        let (mut devices, mut no_adapter) = match opened {
            Ok(devices) => (devices, None),
            Err(why) => (Vec::new(), Some(why)),
        };

        let user = reactor.borrow_mut().register();
        let (links, waker) = (LinkTable::default(), reactor.borrow().waker());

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
            reactor.borrow_mut().watch(links.queues.clone());
            reactor.borrow_mut().start(user, COMPLETIONS, events.wait(COMPLETIONS));
            reactor.borrow_mut().start(user, ALARMS, events.wait(ALARMS));
        }

        let watcher = events.as_ref().and_then(|_| {
            let refused =
                |error| tracing::warn!(%error, "RDMA devices that come or go will not be noticed");
            DeviceWatcher::start(host.clone(), listed).map_err(refused).ok()
        });

        let sockets = match choice {
            Choice::Auto if devices.is_empty() => UnixSockets::Everywhere,
            Choice::Auto => UnixSockets::OnLoopback,
            Choice::Tcp | Choice::Rdma => UnixSockets::Nowhere,
        };

        Self {
            tcp: tcp.with_unix_sockets(sockets),
            reactor,
            user,
            choice,
            host,
            devices,
            no_adapter,
            why_tcp: BTreeMap::new(),
            events,
            next_sweep: Instant::now(),
            next_check: Instant::now(),
            watcher,
            // An adapter may be listed before it can be opened.
            open_attempts: hotplug::OPEN_ATTEMPTS,
            lanes: BTreeMap::new(),
            tcp_lanes: BTreeMap::new(),
            links,
            closing: Vec::new(),
            written: Vec::new(),
            last_failure: None,
            trials: TrialSchedule::new(Instant::now()),
            renewed: None,
            dialled_addresses: BTreeMap::new(),
            exposures: Exposures::new(waker),
            copies: SharedCopies::default(),
            occurrences: Vec::new(),
            tcp_occurrences: Vec::new(),
            link_events: Vec::new(),
            finished: Vec::new(),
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

    /// Why a link has failed last, even if its lane went on over TCP.
    #[must_use]
    pub const fn last_failure(&self) -> Option<&DownReason> {
        self.last_failure.as_ref()
    }

    /// Lets lanes begin over TCP also within this machine.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn without_unix_sockets(self) -> Self {
        Self { tcp: self.tcp.with_unix_sockets(UnixSockets::Nowhere), ..self }
    }

    /// Takes the events or the alarms of the adapters, and asks for the next ones.
    #[inline(never)]
    fn take_events(&mut self) {
        let done = self.reactor.borrow_mut().take(self.user);
        let (Some(done), Some(events)) = (done, &self.events) else { return };
        for device in &self.devices {
            if done.token == COMPLETIONS {
                self.links.queues.borrow_mut().take_events(device);
                continue;
            }
            for event in device.take_alarms() {
                tracing::warn!(device = device.name(), event, "an RDMA device reports an event");
            }
        }
        self.reactor.borrow_mut().start(self.user, done.token, events.wait(done.token));

        if self.devices.iter().any(|device| device.file.is_shut()) {
            self.close_removed_devices();
        }
    }

    /// Ends a lane that has failed. Its queue pair is destroyed at once, and its connection is closed.
    fn fail_lane(&mut self, lane: LaneId, reason: DownReason) {
        if self.links.get(lane).is_some() {
            self.note_failure(lane, &reason);
        }
        self.end_lane(lane, reason);
    }

    /// Sees to it that the next lane to this peer uses TCP, if RDMA is to blame for the end of this one.
    fn note_failure(&mut self, lane: LaneId, reason: &DownReason) {
        let Some(state) = self.lanes.get(&lane) else { return };
        // A lane that is corrupt soon after its start points to an adapter, and a later one to the peer.
        if *reason == DownReason::OutOfBounds || *reason == DownReason::Corrupt && !state.is_young()
        {
            return;
        }

        let peer = self.tcp.addresses(lane).map(|(_, peer)| tracing::field::display(peer));
        tracing::warn!(%lane, peer, %reason, "a lane failed over RDMA");
        let lacks_memory = *reason == DownReason::Lost(std::io::ErrorKind::OutOfMemory);
        let why = if lacks_memory { NoRdma::Memory } else { NoRdma::FailedBefore };
        match &state.dialled_address {
            Some(address) => self.trials.note_lane_broken_by(why, address, Instant::now()),
            None if state.is_up() => {
                self.send(lane, Message::Refused);
                if lacks_memory {
                    self.send(lane, Message::NoMemory);
                }
            }
            None => {}
        }
    }

    fn end_lane(&mut self, lane: LaneId, reason: DownReason) {
        let Some(state) = self.lanes.get_mut(&lane) else { return };
        if !matches!(state.phase, Phase::Ended(_)) {
            state.phase = Phase::Ended(reason.clone());
            self.links.remove(lane);
            self.tcp.close(lane, reason);
        }
    }

    /// Handles the end of a lane's TCP connection.
    fn handle_down(&mut self, lane: LaneId, mut reason: DownReason) {
        // The peer's last words are published only when their reports are taken.
        if self.is_rdma(lane) {
            self.poll_links();
        }
        // The adapter has to stop writing before the end of the lane is reported.
        self.links.remove(lane);
        self.dialled_addresses.remove(&lane);
        self.why_tcp.remove(&lane);
        self.tcp_lanes.remove(&lane);

        if let Some(mut state) = self.lanes.remove(&lane) {
            if let Some(why) = state.why_rdma_fails()
                && let Some(address) = &state.dialled_address
            {
                self.trials.note_lane_broken_by(why, address, Instant::now());
            }
            if let Phase::Closing { reason: own, .. } | Phase::Ended(own) = state.phase {
                reason = own;
            }
        }

        self.exposures.remove_lane(lane);
        self.occurrences.push(Occurrence::Down { lane, reason });
    }

    /// Does all that depends on the time.
    #[inline(never)]
    fn sweep(&mut self) {
        let now = Instant::now();
        self.next_sweep = now + SWEEP_INTERVAL;
        self.check_devices(now);
        self.end_late_trial(now);
        self.end_late_negotiations(now);
        for lane in self.links.lanes_where(|link| link.check_stall(now)) {
            self.link_failed(lane, DownReason::Lost(std::io::ErrorKind::TimedOut));
        }
        self.exposures.revoke_late(now);
    }

    /// Ends the lanes that were closed, once their writes have left or their time is over.
    fn end_closed_lanes(&mut self) {
        for lane in std::mem::take(&mut self.closing) {
            let phase = self.lanes.get(&lane).map(|state| &state.phase);
            let Some(Phase::Closing { reason, deadline }) = phase else { continue };
            if self.links.get(lane).is_none_or(|link| link.is_empty())
                || Instant::now() >= *deadline
            {
                self.end_lane(lane, reason.clone());
            } else {
                self.closing.push(lane);
            }
        }
    }

    /// Handles what the adapters have reported.
    #[inline(always)]
    fn poll_links(&mut self) {
        if self.links.queues.borrow_mut().ready() {
            self.handle_reports();
        }
    }
}

/// Opens the adapters that may be used. Logs one line that names them, or says why there are none.
fn open_devices(host: &Host, choice: Choice) -> Result<Vec<Arc<Device>>, NoRdma> {
    let all = host.open().map_err(|why| {
        tracing::info!(%why, "RDMA is not available, so lanes use TCP");
        NoRdma::NoLibrary
    })?;

    let has_any = !all.is_empty();
    let devices = host.usable(all, choice);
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
        if !self.is_rdma(lane) {
            return self.tcp.close(lane, reason);
        }
        let Some(link) = self.links.open(lane) else { return };
        link.close();
        if reason == DownReason::Corrupt {
            self.note_failure(lane, &reason);
        }
        if let Some(state) = self.lanes.get_mut(&lane) {
            state.phase = Phase::Closing { reason, deadline: Instant::now() + CLOSE_TIME };
            self.closing.push(lane);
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

    #[inline(always)]
    fn post_write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), PostError> {
        let link = self.links.open(lane).filter(|_| token.is_none());
        let Some(len) = link.and_then(|link| link.write_now(to, &source)) else {
            return self.queue_write(lane, to, source, token);
        };
        self.posted_bytes += len as u64;
        Ok(())
    }

    #[inline]
    fn post_shared(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        copy: &mut Option<u64>,
    ) -> Result<(), PostError> {
        // A copy of a short message costs less than a second work request.
        if source.len() >= DIRECT_BYTES && self.queue_shared(lane, to, &source, copy).is_some() {
            return Ok(());
        }
        self.post_write(lane, to, source, None)
    }

    #[inline]
    fn publish(&mut self, lane: LaneId, to: RemoteSpan, word: u64) -> Result<(), PostError> {
        match self.links.open(lane) {
            Some(link) => link.publish(to, word),
            None => self.tcp_for(lane)?.publish(lane, to, word),
        }
    }

    fn prepare(&mut self, lane: LaneId, region: RegionId) -> bool {
        self.links.open(lane).is_none_or(|link| link.prepare(region))
    }

    #[inline]
    fn has_room(&self, lane: LaneId) -> bool {
        match self.links.get(lane) {
            Some(link) if link.stage() == Stage::Open => link.has_room(),
            Some(_) | None => !self.lanes.contains_key(&lane) && self.tcp.has_room(lane),
        }
    }

    #[inline]
    fn flush(&mut self) {
        if self.links.has_due() {
            self.flush_links();
        }
        if !self.closing.is_empty() {
            self.end_closed_lanes();
        }
        self.tcp.flush();
        // The lane ends only now, so that everything that was posted on it has been sent.
        if let Some(lane) = self.renewed.take() {
            self.tcp.close(lane, DownReason::Renewed);
        }
    }

    #[inline(always)]
    fn poll(&mut self, occurrences: &mut Vec<Occurrence>) {
        self.written.clear();
        self.poll_tcp();
        if self.events.is_some() {
            self.poll_links();
            if self.reactor.borrow().has_done(self.user) {
                self.take_events();
            }
            if self.exposures.has_orders() {
                self.take_registrations();
            }
            if Instant::now() >= self.next_sweep {
                self.sweep();
            }
        }
        if !self.occurrences.is_empty() {
            occurrences.append(&mut self.occurrences);
        }
    }

    fn written_lanes(&self) -> Option<&[LaneId]> {
        Some(&self.written)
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

#[cfg(test)]
mod tests;
