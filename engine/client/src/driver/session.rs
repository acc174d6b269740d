//! The lanes of a client. A [`Session`] dials peers, handles their messages, and sends what waits for them.

mod followers;
mod inbox;
mod links;
mod sequencers;
mod source;

use std::cell::Cell;
use std::rc::Rc;

use halfmoon_index::Outcome;
use halfmoon_transport::{Endpoint, Event, LaneId, SendError, Source, Transport};
use halfmoon_wire::health::{EngineCheck, Health};
use halfmoon_wire::{Message, NodeId, Refusal, Role, SeqNum, broken};

use crate::core::{Core, Ended, Item, Outbox, bump};
use crate::directory::{Addresses, Directory};
use crate::driver::Options;
use crate::requests::Peer;
use crate::value::NewValue;
use followers::Followers;
use links::StorageLink;
use sequencers::Sequencers;

/// The most records that are applied in one turn, so that a long log does not hold up other work.
const APPLY_PER_TURN: usize = 8 * 1024;

/// If a task waits for the sequencer and nothing is applied for this long, in ns, the directory is asked for
/// another sequencer.
const STALL_NS: u64 = 100_000_000;

/// An engine sends its next report early once it has applied this many bytes of records since the last one.
/// Storage nodes cannot fold these records before the report, and have only limited memory for them.
const REPORT_AFTER_BYTES: u64 = 8 << 20;

/// Appends that wait at the same time travel in one message of up to this many bytes. They share its
/// checksum, and with RDMA its write.
const BATCH_MAX_BYTES: usize = 32 << 10;

/// All lanes of a client.
pub(super) struct Session<D> {
    core: Rc<Core>,
    directory: D,
    cluster: u128,
    role: Role,
    addresses: Addresses,
    /// The longest time between two look-ups, and when the next one is due, in ns.
    look_up_every_ns: u64,
    next_look_up_ns: u64,
    sequencers: Sequencers,
    storage: Vec<StorageLink>,
    source: source::Source,
    followers: Followers,
    /// Lanes that have to be closed, for example because the peer broke the protocol.
    to_close: Vec<LaneId>,
    /// `None` while there is no active sequencer.
    report_times: Option<ReportTimes>,
    /// Whether the lane to the sequencer has refused an append in this turn. It tells when it has room again.
    is_lane_full: bool,
    /// The number of times that the client has found or lost its sequencer. A task that catches up with the
    /// log uses this number to notice that it was started for an earlier sequencer.
    sequencer_changes: Rc<Cell<u64>>,
    last_progress: Progress,
}

/// When the client last made progress. The client uses this to notice that the log has stalled.
struct Progress {
    applied: SeqNum,
    at_ns: u64,
}

/// When reports to the active sequencer are due.
#[derive(Clone, Copy, Debug)]
struct ReportTimes {
    /// The time between two reports, in ns.
    every_ns: u64,
    next_ns: u64,
    /// The next report is also due once the total size of the applied records reaches this many bytes.
    next_bytes: u64,
}

impl<D> Session<D> {
    pub(super) fn core(&self) -> &Rc<Core> {
        &self.core
    }

    /// The lanes that are up, with their peers.
    pub(super) fn lanes(&self) -> impl Iterator<Item = (Role, NodeId, LaneId)> {
        let sequencers = self.sequencers.lanes().map(|(node, lane)| (Role::Sequencer, node, lane));
        let storage = self.storage.iter().filter_map(|storage| {
            let lane = storage.link.lane_up()?;
            Some((Role::Storage, storage.node, lane))
        });
        let engines = self.source.followed().into_iter().chain(self.followers.lanes());
        sequencers.chain(storage).chain(engines.map(|(node, lane)| (Role::Engine, node, lane)))
    }

    /// Lets other engines follow this one at an address where its endpoint listens.
    pub(super) fn forward_at(&mut self, address: String) {
        self.followers.address = Some(address);
    }
}

impl<D: Directory> Session<D> {
    pub(super) fn new(core: Rc<Core>, mut directory: D, options: &Options) -> Self {
        let Options { cluster, role, look_up_every_ns, .. } = *options;
        directory.ask();
        Self {
            look_up_every_ns,
            next_look_up_ns: core.executor.now_ns().saturating_add(look_up_every_ns),
            core,
            directory,
            cluster,
            role,
            addresses: Addresses::default(),
            sequencers: Sequencers::default(),
            storage: Vec::new(),
            source: source::Source::default(),
            followers: Followers::default(),
            to_close: Vec::new(),
            report_times: None,
            is_lane_full: false,
            sequencer_changes: Rc::default(),
            last_progress: Progress { applied: SeqNum::ZERO, at_ns: 0 },
        }
    }

    /// Handles an event of the endpoint.
    pub(super) fn handle(&mut self, event: Event<'_>) {
        match event {
            Event::Up { lane, hello, dialled, .. } => self.up(lane, hello, dialled),
            Event::Message { lane, bytes } => {
                if self.to_close.contains(&lane) {
                    return;
                }
                if let Err(fault) = self.message(lane, bytes) {
                    let peer = self.peer(lane);
                    tracing::warn!(?peer, %fault, "a peer broke the protocol; its lane is closed");
                    self.to_close.push(lane);
                }
            }
            // Each turn tries to send everything that waits.
            Event::Written { .. } | Event::Room { .. } => {}
            Event::Down { lane, reason } => self.down(lane, &reason),
        }
    }

    /// Closes lanes that are no longer wanted, dials missing peers, and tells storage nodes where to write
    /// their watermarks.
    pub(super) fn connect<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        for lane in self.to_close.drain(..) {
            endpoint.close(lane);
        }

        let now_ns = self.core.executor.now_ns();
        if self.core.needs_look_up.take() || now_ns >= self.next_look_up_ns {
            self.next_look_up_ns = now_ns.saturating_add(self.look_up_every_ns);
            self.directory.ask();
        }
        if let Some(addresses) = self.directory.poll() {
            self.learn(addresses, endpoint);
        }

        if self.core.ended.get().is_some() {
            return;
        }

        self.watch_for_stall();
        self.dial(endpoint);
        self.tell_watermark_places(endpoint);
    }

    /// Reads the watermarks that storage nodes have written.
    pub(super) fn read_watermarks(&mut self) {
        let mut applied_log = self.core.applied_log.borrow_mut();
        for storage in &mut self.storage {
            if let Some((epoch, seq)) = storage.new_watermark() {
                applied_log.watermark(epoch, storage.node, seq);
            }
        }
    }

    /// Applies what is committed. Returns whether there is more.
    pub(super) fn apply(&mut self) -> bool {
        let core = &self.core;
        if core.ended.get().is_some() {
            return false;
        }

        let before = core.applied();
        let progress = {
            let mut applied_log = core.applied_log.borrow_mut();
            core.arrivals.borrow_mut().note(applied_log.next_needed(), core.executor.now_ns());
            let mut submissions = core.submissions.borrow_mut();
            let progress = applied_log.apply(APPLY_PER_TURN, |record| submissions.applied(record));
            if applied_log.is_open() {
                submissions.opened();
            }
            submissions.settle(applied_log.applied(), applied_log.safe_point());
            progress
        };

        let applied = core.applied();
        if applied > before {
            self.notify_observers(before);
        }
        self.answer_appends();
        if applied > before {
            core.counts.applied.set(core.counts.applied.get() + (applied.0 - before.0));
            core.applied_alarms.borrow_mut().fire(applied.0);
        }

        core.applied_log.borrow_mut().trim_cache();
        match progress {
            Ok(progress) => progress.more,
            Err(error) => {
                tracing::error!(%error, "the log breaks its own rules; this engine stops using it");
                core.end(Ended::Broken);
                false
            }
        }
    }

    /// Passes new records on to the engines that follow this one. Returns whether there were any.
    #[inline(always)]
    pub(super) fn forward<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) -> bool {
        self.followers.are_any()
            && self.followers.forward(&self.core.applied_log.borrow(), endpoint)
    }

    /// Sends what waits: appends in order, then the messages to each peer.
    pub(super) fn send<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        for node in self.core.outboxes.borrow_mut().to_close.drain(..) {
            if let Some(lane) = self.storage_lane(node) {
                endpoint.close(lane);
            }
        }

        self.forward(endpoint);
        self.tend_source(endpoint);
        self.report();
        self.tell_fitness(endpoint);
        self.is_lane_full = false;
        if let Some(lane) = self.sequencers.active() {
            send_outbox(endpoint, lane, &mut self.core.outboxes.borrow_mut().sequencer);
            if self.report_times.is_some() {
                self.send_appends(endpoint, lane);
            }
        }

        let mut outboxes = self.core.outboxes.borrow_mut();
        if outboxes.members.iter().all(|member| member.outbox.items.is_empty()) {
            return;
        }
        for storage in &self.storage {
            if let Some(lane) = storage.link.lane_up()
                && let Some(member) = outboxes.member(storage.node)
            {
                send_outbox(endpoint, lane, &mut member.outbox);
            }
        }
    }

    /// The next time at which there is something to do, even if nothing comes from the network.
    pub(super) fn wake_at_ns(&self) -> Option<u64> {
        let core = &self.core;
        let is_stalled_at_ns = self.last_progress.at_ns + STALL_NS;
        // Reports and appends are only due while there is an active sequencer. Appends also wait until its
        // epoch is open, which takes a flush on a quorum.
        let reports = self.report_times.filter(|_| self.role == Role::Engine);
        let may_append = self.report_times.is_some() && core.submissions.borrow().is_open();
        let may_append = may_append && !self.is_lane_full;
        let times = [
            core.executor.next_deadline_ns(),
            core.needs_sequencer().then_some(is_stalled_at_ns),
            self.sequencers.wake_at_ns(),
            self.source.wake_at_ns(),
            reports.map(|report| report.next_ns),
            may_append.then(|| core.send_by_ns.get()),
            core.submissions.borrow().next_retry_ns().filter(|_| may_append),
        ];
        let dials = self.storage.iter().map(|storage| storage.link.retry_at_ns());
        earliest(times.into_iter().chain(dials))
    }

    /// Shows the records after `before` to the observers.
    fn notify_observers(&self, before: SeqNum) {
        let mut observers = std::mem::take(&mut *self.core.observers.borrow_mut());
        if !observers.is_empty() {
            let applied_log = self.core.applied_log.borrow();
            for seq in before.0 + 1..=applied_log.applied().0 {
                if let Some(record) = applied_log.record(SeqNum(seq)) {
                    observers.iter_mut().for_each(|observer| observer(record));
                }
            }
        }

        // Puts the observers back, together with any that were added meanwhile.
        let mut kept = self.core.observers.borrow_mut();
        let added = std::mem::replace(&mut *kept, observers);
        kept.extend(added);
    }

    /// Hands the answers to appends to the tasks that wait for them.
    fn answer_appends(&self) {
        let mut submissions = self.core.submissions.borrow_mut();
        let mut appends = self.core.appends.borrow_mut();
        while let Some(answer) = submissions.poll_answer() {
            if let Outcome::Refused(Refusal::Conflict { .. }) = answer.outcome {
                bump(&self.core.counts.conflicts);
            }
            appends.answer(answer.token, answer.outcome);
        }
    }

    /// Sends all appends that wait, if at least one of them is due.
    fn send_appends<T: Transport>(&mut self, endpoint: &mut Endpoint<T>, lane: LaneId) {
        let now_ns = self.core.executor.now_ns();
        let mut submissions = self.core.submissions.borrow_mut();
        let is_due = |at_ns: u64| at_ns <= now_ns;
        if !is_due(self.core.send_by_ns.get()) && !submissions.next_retry_ns().is_some_and(is_due) {
            return;
        }

        let batch_max_bytes = BATCH_MAX_BYTES.min(endpoint.max_message_bytes(lane));
        while let Some(message) = submissions.next_to_send(now_ns, batch_max_bytes) {
            match endpoint.send(lane, &[message]) {
                Ok(()) => submissions.sent(),
                Err(SendError::Full | SendError::Dead) => {
                    self.is_lane_full = true;
                    return;
                }
                Err(error @ SendError::TooLong { .. }) => {
                    tracing::error!(%error, "the sequencer's ring is too small for a record");
                    endpoint.close(lane);
                    return;
                }
            }
        }

        if submissions.is_open() {
            self.core.send_by_ns.set(u64::MAX);
            self.core.grouped.set(0);
        }
    }

    /// Sends a report to the sequencer, if one is due. The report renews the engine's lease, and lets the
    /// safe point move.
    fn report(&mut self) {
        let now_ns = self.core.executor.now_ns();
        let Some(times) = self.report_times.as_mut() else { return };
        let applied_bytes = self.core.applied_log.borrow().applied_bytes();
        let is_due = now_ns >= times.next_ns || applied_bytes >= times.next_bytes;
        if !is_due || self.role != Role::Engine {
            return;
        }

        times.next_ns = now_ns.saturating_add(times.every_ns);
        times.next_bytes = applied_bytes + REPORT_AFTER_BYTES;
        let applied = self.core.applied();
        let least_horizon =
            self.core.least_horizon.borrow()().filter(|_| !broken!(RootsNotReported));
        let least_horizon = least_horizon.map_or(applied, |horizon| horizon.min(applied));
        let answered = self.core.submissions.borrow().answered();
        let report = Message::Report { applied, least_horizon, answered };
        self.core.say(Peer::Sequencer, &report);
    }

    /// Tells all sequencers whether this engine can work, if that is due.
    fn tell_fitness<T: Transport>(&self, endpoint: &mut Endpoint<T>) {
        let Some(check) = self.core.watch.borrow_mut().untold.take() else { return };
        let for_standbys = self.core.watch.borrow().for_standbys(check.fitness);
        for (_, lane) in self.sequencers.lanes() {
            let is_active = self.sequencers.active() == Some(lane);
            let fitness = if is_active { check.fitness } else { for_standbys };
            let check = Box::new(EngineCheck { fitness, ..check.clone() });
            let message = Message::Health(Health::EngineCheck(check));
            // Appends may fill the lane to the active sequencer. Its outbox goes before them.
            if is_active {
                self.core.say(Peer::Sequencer, &message);
            } else {
                endpoint.send(lane, &[&message.to_bytes()]).ok();
            }
        }
    }

    /// Tells the sequencer that this engine stops, so that others take over its roots at once. If this
    /// message is lost, they take over when the engine's lease ends.
    pub(super) fn leave<T: Transport>(&self, endpoint: &mut Endpoint<T>) {
        if let Some(lane) = self.sequencers.active().filter(|_| self.role == Role::Engine) {
            endpoint.send(lane, &[&Message::Leave.to_bytes()]).ok();
        }
    }

    /// Asks the directory for sequencers if a task waits and nothing was applied for [`STALL_NS`]. Another
    /// sequencer may have taken over.
    fn watch_for_stall(&mut self) {
        let now_ns = self.core.executor.now_ns();
        let applied = self.core.applied();
        if applied != self.last_progress.applied || !self.core.needs_sequencer() {
            self.last_progress = Progress { applied, at_ns: now_ns };
        } else if now_ns >= self.last_progress.at_ns + STALL_NS {
            self.last_progress.at_ns = now_ns;
            self.directory.ask();
        }
    }

    fn storage_lane(&self, node: NodeId) -> Option<LaneId> {
        let storage = self.storage.iter().find(|storage| storage.node == node)?;
        storage.link.lane()
    }
}

/// The earliest of some times, in ns. `u64::MAX` is never reached, so it counts as none.
#[inline]
fn earliest(times: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    let at_ns = times.fold(u64::MAX, |least, at_ns| least.min(at_ns.unwrap_or(u64::MAX)));
    (at_ns < u64::MAX).then_some(at_ns)
}

/// Sends the items of an outbox in order, until the lane is full.
#[inline]
fn send_outbox<T: Transport>(endpoint: &mut Endpoint<T>, lane: LaneId, outbox: &mut Outbox) {
    if !outbox.items.is_empty() {
        send_items(endpoint, lane, outbox);
    }
}

fn send_items<T: Transport>(endpoint: &mut Endpoint<T>, lane: LaneId, outbox: &mut Outbox) {
    while let Some(item) = outbox.items.front() {
        let sent = match item {
            Item::Message(bytes) => endpoint.send(lane, &[bytes]),
            Item::Write { to, value } => endpoint.write(lane, *to, source(value), None),
        };
        match sent {
            Ok(()) => drop(outbox.items.pop_front()),
            Err(SendError::Full | SendError::Dead) => return,
            Err(error @ SendError::TooLong { .. }) => {
                // If the lane stayed open, the task that sent the message would wait for an answer for ever.
                tracing::error!(%error, "a message does not fit the peer's ring");
                endpoint.close(lane);
                return;
            }
        }
    }
}

fn source(value: &NewValue) -> Source<'_> {
    match value {
        NewValue::Bytes(bytes) => Source::bytes(bytes),
        NewValue::Shared(bytes) => Source::bytes((**bytes).as_ref()),
        NewValue::Memory { memory, offset, len, .. } => {
            Source::Memory { memory: memory.clone(), offset: *offset, len: *len as usize }
        }
    }
}
