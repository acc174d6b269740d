//! The storage role, without a thread. The program that runs it (its *host*) calls it turn by turn, and
//! passes in the time.

mod clock;
mod collecting;
mod copying;
mod messages;
mod readiness;
mod refilling;
mod room;
mod snapshots;
mod store_lag;
mod troubles;

use std::collections::VecDeque;
use std::fs::File;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use halfmoon_log::limits::{SEGMENT_MAX_BYTES, SEGMENT_MIN_BYTES};
use halfmoon_log::{Effect, Replica, StreamError, WatermarkRule};
use halfmoon_meta::recover::Holdings;
use halfmoon_meta::{ClusterInfo, MetaStore, cluster};
use halfmoon_transport::{
    Access, Carrier, Endpoint, HeapMemory, LaneId, PeerLane, Traffic, Transport, Wake,
};
use halfmoon_wire::{Epoch, Message, NodeId, SeqNum, StoreTroubles};

use crate::contact::Contact;
use crate::data_dir::DataDir;
use crate::disk::{Disk, DiskDone};
use crate::fetch::{Fetch, FetchStep};
use crate::helper::{HelperThread, HelperWork};
use crate::host::{Helper, HelperEvent, LogKind, NodeParts};
use crate::lanes::Lanes;
use crate::limits::{MARK_AFTER, MESSAGE_HEAD_BYTES, REPORT_EVERY, STAGINGS_MAX};
use crate::log_writer::{LogWriter, TOKEN_SHIFT};
use crate::metrics::{Metrics, add, set};
use crate::pace::FlushTimes;
use crate::read_back::{ReadBack, progress};
use crate::reads::{READ_KIND, Reads};
use crate::refill::Refill;
use crate::reserve::Reserve;
use crate::stagger::Stagger;
use crate::state::{State, StateParts, StoreFiles, StoreSetup};
use crate::{Durability, NodeError, RoleConfig, Unready, repair};
use clock::Clock;
use collecting::Collecting;
use copying::Copying;
use readiness::Readiness;
use refilling::RefillReport;
use room::Room;
use snapshots::BackupSnapshots;
use store_lag::StoreLag;

/// A storage node without a thread of its own. The thread that hosts it calls [`Role::turn`].
pub struct Role<T, D: Disk> {
    endpoint: Endpoint<T>,
    core: Core<D>,
    store_files: Option<StoreFiles>,
}

/// All parts of the role except the endpoint. The endpoint passes its events to the core.
struct Core<D: Disk> {
    config: RoleConfig,
    disk: D,
    /// This is dropped before the helper, which has the lock of the directory.
    state: State<D::File>,
    helper: Box<dyn Helper<D::File>>,
    replica: Replica,
    log_writer: LogWriter<D::File>,
    flush_times: FlushTimes,
    /// The lanes on which a peer has asked for the node's pace in this turn.
    asking_pace: Vec<LaneId>,
    reads: Reads,
    lanes: Lanes,
    /// The lane of the sequencer whose epoch this node follows.
    sequencer: Option<LaneId>,
    contact: Contact,
    clock: Clock,
    /// The last watermark, with its epoch, if the sequencer has not been told yet.
    unreported: Option<(Epoch, SeqNum)>,
    last_report: Option<Report>,
    /// Why a welcome was refused: its log lacks records that this node knows to be committed.
    lost_records: Option<StreamError>,
    /// The members of the current epoch.
    members: Vec<NodeId>,
    /// The fetch of records that the sequencer can no longer send.
    fetch: Option<Fetch>,
    copying: Copying,
    refill: Refill,
    refill_report: RefillReport,
    readiness: Readiness,
    collecting: Collecting,
    snapshots: BackupSnapshots,
    room: Room,
    store_lag: StoreLag,
    /// The troubles that the engines were told.
    troubles: StoreTroubles,
    /// Lanes of engines that wait for a *staging region*, the memory into which an engine writes large
    /// values.
    waiting_for_staging: VecDeque<LaneId>,
    /// Lanes that will be closed at the end of the turn.
    closing: Vec<LaneId>,
    metrics: Arc<Metrics>,
    /// The time of this turn.
    now: Instant,
    /// When the log was last written.
    last_write: Instant,
    /// Whether both logs have their first batches on disk, and the directory's identity is written.
    has_recorded_logs: bool,
}

/// A report to the sequencer of how far the log is durable.
struct Report {
    epoch: Epoch,
    at: Instant,
}

impl<T: Transport, D: Disk<File = Arc<File>>> Role<T, D> {
    /// Reads the node's directory back, or creates it. The call blocks, because the node can serve nothing
    /// until it is done.
    pub fn open(
        config: RoleConfig,
        endpoint: Endpoint<T>,
        disk: D,
        meta: Arc<dyn MetaStore>,
        wake: Arc<dyn Wake>,
    ) -> Result<Self, NodeError> {
        check_settings(&config)?;
        let (directory, stop) = (DataDir::open(&config.data_dir)?, AtomicBool::new(false));
        let read_back = ReadBack::open(&config, directory, &*meta, &stop)?;
        Self::open_with(config, endpoint, disk, meta, wake, Arc::default(), read_back)
    }

    /// Like [`Self::open`], with logs that are read back, and with metrics that outlive this role.
    pub(crate) fn open_with(
        config: RoleConfig,
        endpoint: Endpoint<T>,
        disk: D,
        meta: Arc<dyn MetaStore>,
        wake: Arc<dyn Wake>,
        metrics: Arc<Metrics>,
        read_back: ReadBack,
    ) -> Result<Self, NodeError> {
        let ReadBack { directory, mut identity, is_new, log_dir, log, state_dir, state_log, puts } =
            read_back;

        // Open the embedded database, or begin a new one.
        let logs = repair::Logs {
            are_new: is_new,
            trimmed: log.log.accepted().trimmed,
            state_trimmed: state_log.log.accepted().trimmed.0,
        };
        let may_copy = || Ok(cluster::read(&*meta)?.members.nodes().len() > 1);
        directory.allow_packed_results(&mut identity)?;
        let setup = StoreSetup::of(&config, &identity, wake.clone());
        let store = repair::open(&directory, &mut identity, logs, may_copy, &setup, &state_dir)?;
        if store.lost_state.is_some()
            && let Err(error) = cluster::mark_lost(&*meta, config.node)
        {
            tracing::warn!(node = %config.node, %error,
                "the metadata store cannot record that this node copies the state again");
        }

        let reserve = Reserve::of(&config);
        let work = HelperWork { directory, identity, log_dir, state_dir, reserve, meta };
        let helper = HelperThread::start(work, is_new, wake)?;
        let files = store.database.files();
        let parts = NodeParts {
            disk,
            helper: Box::new(helper),
            database: Box::new(store.database),
            log,
            state_log,
            puts,
            has_all_state: identity.has_all_state,
            lost_state: store.lost_state,
        };
        let mut role = Self::assemble(config, endpoint, parts, Instant::now(), metrics)?;
        role.store_files = Some(files);
        Ok(role)
    }

    /// Takes the files of the state store, to check them on another thread. The store cannot be opened again
    /// before they are dropped.
    pub(crate) fn take_store_files(&mut self) -> Option<StoreFiles> {
        self.store_files.take()
    }
}

impl<T: Transport, D: Disk> Role<T, D> {
    /// Creates a node from its parts. `config.data_dir` is not used.
    pub fn from_parts(
        config: RoleConfig,
        endpoint: Endpoint<T>,
        parts: NodeParts<D>,
        now: Instant,
    ) -> Result<Self, NodeError> {
        Self::assemble(config, endpoint, parts, now, Arc::default())
    }

    fn assemble(
        config: RoleConfig,
        endpoint: Endpoint<T>,
        parts: NodeParts<D>,
        now: Instant,
        metrics: Arc<Metrics>,
    ) -> Result<Self, NodeError> {
        let (flushes, watermark_rule) = match config.durability {
            Durability::Flush => (config.flushes(), WatermarkRule::AfterFlush),
            Durability::MemoryQuorum => (false, WatermarkRule::FromMemory),
        };
        let NodeParts { disk, helper, database, log, state_log, puts, .. } = parts;
        let (has_all_state, stagger) = (parts.has_all_state, Stagger::of(config.node));
        let cache_bytes = usize::try_from(config.cache_bytes()).unwrap_or(usize::MAX);
        let state = StateParts {
            log: state_log,
            puts,
            database,
            flushes,
            has_all_state,
            stagger,
            cache_bytes,
        };

        let core = Core {
            contact: Contact::new(log.log.accepted().promised, now),
            clock: Clock::of_machine(),
            refill: Refill::new(config.node, now),
            refill_report: RefillReport::default(),
            readiness: Readiness::new(log.log.accepted().end, now),
            replica: Replica::new(watermark_rule, log.log),
            log_writer: LogWriter::new(LogKind::Log, log.segments, flushes, stagger),
            flush_times: FlushTimes::default(),
            asking_pace: Vec::new(),
            reads: Reads::default(),
            state: State::open(state, metrics.clone())?,
            copying: Copying::new(has_all_state, parts.lost_state),
            collecting: Collecting::new(),
            snapshots: BackupSnapshots::default(),
            room: Room::default(),
            store_lag: StoreLag::new(now),
            troubles: StoreTroubles::default(),
            lanes: Lanes::default(),
            sequencer: None,
            unreported: None,
            last_report: None,
            lost_records: None,
            members: Vec::new(),
            fetch: None,
            waiting_for_staging: VecDeque::new(),
            closing: Vec::new(),
            metrics,
            now,
            last_write: now,
            has_recorded_logs: false,
            config,
            disk,
            helper,
        };

        let mut role = Self { endpoint, core, store_files: None };
        role.core.begin()?;
        Ok(role)
    }

    /// Lets the node read the time since 1970, in ns, from this clock, and not from that of the machine.
    pub fn use_clock(&mut self, clock_ns: impl Fn() -> u64 + 'static) {
        self.core.clock = Clock::new(clock_ns);
    }

    /// The endpoint, for listening and dialling.
    pub fn endpoint_mut(&mut self) -> &mut Endpoint<T> {
        &mut self.endpoint
    }

    /// The traffic on all lanes.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.endpoint.transport().traffic()
    }

    /// Lists the lanes that are up.
    pub fn lanes(&self) -> impl Iterator<Item = PeerLane> {
        self.core.lanes.list(|lane| self.endpoint.transport().carrier(lane))
    }

    /// The metrics of the node.
    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        self.core.metrics.clone()
    }

    /// Does everything that can be done now. Returns whether there is more to do without waiting. After an
    /// error nothing more is acknowledged, and the role cannot be used any more.
    pub fn turn(&mut self, now: Instant) -> Result<bool, NodeError> {
        let Self { endpoint, core, .. } = self;
        core.refill.note_pause(now.saturating_duration_since(core.now), now);
        core.now = now;
        core.contact.pass_time(now);

        // Handle what has happened.
        let turn = endpoint.poll(&mut |event| core.handle(event));
        core.handle_helper_events(endpoint)?;
        core.handle_disk_events()?;
        core.record_logs()?;
        core.begin_copy()?;
        core.note_promise();
        core.state.handle_database_events(&mut core.lanes)?;
        core.watch_room()?;
        core.state.set_room(core.room.error().is_none(), &mut core.lanes);

        // Continue the work in the background.
        core.take_snapshot();
        core.copy_state()?;
        core.refill_state()?;
        let has_more_garbage = core.collect_garbage();
        core.watch_store();
        core.watch_troubles();

        // Write to the disk, and send the answers.
        core.carry_out_effects();
        core.begin_writes()?;
        core.do_timed_work()?;
        for lane in core.closing.drain(..) {
            endpoint.close(lane);
        }
        core.give_staging_regions(endpoint);
        core.tell_pace(endpoint);
        core.lanes.flush(endpoint, core.replica.watermark());
        Ok(turn.more || has_more_garbage || core.has_more_to_copy())
    }

    /// Learns from `info` whether this node has all of the state. The caller reads `info` from the metadata
    /// store, after the node has claimed its directory there. If neither `info` nor the disk says that the
    /// node has all of the state, the node copies it from the other members and from replaced nodes. Before
    /// this call the node answers no reads.
    pub fn learn(&mut self, info: &ClusterInfo) {
        self.core.copying.learn(info, self.core.config.node);
    }

    /// Notes that part of the state does not read back. It is then copied from other members.
    pub(crate) fn note_damage(&mut self, damage: NodeError) {
        self.core.note_damage(damage);
    }

    /// Why the node takes no more values, if its disk is full. The node continues with other work.
    pub(crate) fn full_disk(&self) -> Option<&NodeError> {
        self.core.room.error()
    }

    /// Why the cluster cannot count on this node yet. `None` if it has the log and the state.
    #[must_use]
    pub fn unready(&self) -> Option<Unready> {
        self.core.unready()
    }

    /// The id of the log, which was chosen at random when the directory was created.
    #[must_use]
    pub fn log_id(&self) -> u64 {
        self.core.replica.log().config().id.0
    }

    /// What the directory has flushed.
    #[must_use]
    pub fn holdings(&self) -> Holdings {
        let Core { replica, state, .. } = &self.core;
        let has_all_state = state.has_all_state();
        let folded = if has_all_state { state.durably_folded() } else { SeqNum::ZERO };
        let progress = progress(replica.log(), state.log(), folded);
        Holdings { log: self.log_id(), has_all_state, is_old: false, progress }
    }

    /// Checks that no sequencer lacks records which this node knows to be committed. Otherwise the host ends
    /// the node, whose state would not fit the log of the others.
    pub fn check_log(&mut self) -> Result<(), NodeError> {
        self.core.lost_records.take().map_or(Ok(()), |error| Err(NodeError::Ahead(error)))
    }

    /// Whether the first batches of both logs since this start are on disk. From then on the node can serve.
    #[must_use]
    pub fn has_begun(&self) -> bool {
        self.core.has_recorded_logs
    }

    /// Whether all accepted data is on disk.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.core.replica.log().is_idle() && self.core.state.is_idle()
    }

    /// Writes a mark to each log, which says on disk that everything before it is durable. The host calls
    /// this before an orderly shutdown.
    pub fn mark(&mut self) {
        self.core.mark();
    }

    /// Ends an orderly shutdown. Until the deadline, the node does what makes its next start quick.
    pub(crate) fn close(mut self, deadline: Instant) {
        self.core.state.close(deadline);
    }
}

impl<D: Disk> Core<D> {
    /// Writes the first batches of both logs after this start.
    fn begin(&mut self) -> Result<(), NodeError> {
        let is_direct = self.log_writer.is_direct();
        let flushes = self.config.durability == Durability::Flush;
        set(&self.metrics.direct_io, u64::from(is_direct));
        set(&self.metrics.flush_before_ack, u64::from(flushes));

        let end = self.replica.log().accepted().end;
        tracing::info!(node = %self.config.node, %end, direct = is_direct,
            durability = ?self.config.durability, "storage node has read its log back");
        if !is_direct {
            tracing::warn!(
                dir = %self.config.data_dir.display(),
                "the file system refuses O_DIRECT: segments go through the page cache, and each \
                 flush writes it out; slower, and just as durable"
            );
        }

        self.begin_writes()
    }

    /// Carries out the effects of the replica.
    fn carry_out_effects(&mut self) {
        while let Some(effect) = self.replica.poll_effect() {
            match effect {
                Effect::Sealed { asker, promised, history, end } => {
                    let lane = LaneId::from_raw(asker);
                    self.lanes.send(lane, &Message::Sealed { promised, history, end });
                }
                Effect::Watermark { epoch, seq } => {
                    set(&self.metrics.durable_seq, seq.0);
                    self.readiness.note_watermark(seq);
                    self.unreported = Some((epoch, seq));
                }
                Effect::Follow { from, .. } => {
                    self.end_fetch();
                    if let Some(lane) = self.sequencer {
                        self.lanes.send(lane, &Message::Follow { from });
                    }
                }
                Effect::BeganAnew { start } => {
                    self.copying.note_skipped_records();
                    tracing::info!(node = %self.config.node, %start, "the log begins anew");
                }
                Effect::Fetch { epoch, from } => self.fetch_records(epoch, from),
            }
        }

        self.report_watermark();
        set(&self.metrics.promised, self.replica.log().accepted().promised.0);
    }

    /// Tells the sequencer how far the log is durable. No append waits for this report, because engines read
    /// the watermarks from their own memory. So a busy node reports only now and then. The first report of an
    /// epoch is sent at once, because it may open the epoch.
    fn report_watermark(&mut self) {
        let Some((epoch, seq)) = self.unreported else { return };
        let is_due = self.last_report.as_ref().is_none_or(|last| {
            last.epoch != epoch || self.now.saturating_duration_since(last.at) >= REPORT_EVERY
        });
        if let Some(lane) = self.sequencer.filter(|_| is_due) {
            self.lanes.send(lane, &Message::Durable { epoch, seq });
            self.unreported = None;
            self.last_report = Some(Report { epoch, at: self.now });
        }
    }

    /// Begins to fetch records from other storage nodes, or continues from a later position.
    fn fetch_records(&mut self, epoch: Epoch, from: SeqNum) {
        if let Some(fetch) = &mut self.fetch {
            let step = fetch.continue_from(epoch, from, self.now);
            return self.send_fetch_request(step);
        }
        let own = self.config.node;
        let peers = self.members.iter().copied().filter(|member| *member != own).collect();
        self.fetch = Some(Fetch::new(epoch, from, peers, self.now));
    }

    fn end_fetch(&mut self) {
        if let Some(fetch) = self.fetch.take() {
            self.closing.extend(fetch.end());
        }
    }

    /// Sends the request of the fetch, if that is its next step.
    fn send_fetch_request(&mut self, step: FetchStep) {
        let (FetchStep::Ask(lane), Some(fetch)) = (step, &self.fetch) else { return };
        let max_bytes = halfmoon_wire::limits::MESSAGE_MAX_BYTES - MESSAGE_HEAD_BYTES;
        let max_bytes = u32::try_from(max_bytes).unwrap_or(u32::MAX);
        let (token, epoch, from) = (fetch.token, fetch.epoch, fetch.from);
        self.lanes
            .send(lane, &Message::ReadLog { token, epoch, as_sealed: false, from, max_bytes });
    }

    fn handle_helper_events<T: Transport>(
        &mut self,
        endpoint: &mut Endpoint<T>,
    ) -> Result<(), NodeError> {
        while let Some(event) = self.helper.next() {
            match event {
                HelperEvent::Prepared(log, segment) => {
                    self.room.note_prepared(log);
                    match log {
                        LogKind::Log => self.log_writer.add_segment(segment),
                        LogKind::StateLog => self.state.add_segment(segment),
                    }
                }
                HelperEvent::NoRoom(log, error) => self.note_full_disk(log, error),
                HelperEvent::Failed(error) => return Err(error),
                HelperEvent::StateRecorded { in_metadata_store } => {
                    self.finish_copy(in_metadata_store);
                }
                HelperEvent::StateGivenUp { is_given_up } => self.note_given_up(is_given_up)?,
                HelperEvent::RefillUnrecorded => self.refill.request(self.now),
                HelperEvent::PeerAddress { node, address } => {
                    self.dial_peer(node, address, endpoint);
                }
            }
        }

        Ok(())
    }

    /// Dials a peer whose address was looked up, for the fetch of records, or to copy or refill the state.
    fn dial_peer<T: Transport>(
        &mut self,
        node: NodeId,
        address: Option<SocketAddr>,
        endpoint: &mut Endpoint<T>,
    ) {
        let fetch = self.fetch.as_mut().filter(|fetch| fetch.wants_address(node));
        let copy = self.copying.under_way().filter(|copy| copy.wants_address(node));
        if fetch.is_none() && copy.is_none() && !self.refill.wants_address(node) {
            return;
        }

        let lane = address.and_then(|address| {
            endpoint
                .dial(&address.to_string())
                .inspect_err(|error| tracing::warn!(%node, %error, "a peer cannot be dialled"))
                .ok()
        });
        match (fetch, copy, lane) {
            (Some(fetch), _, Some(lane)) => fetch.dialled(lane),
            (Some(fetch), _, None) => fetch.fail(self.now),
            (None, Some(copy), lane) => copy.dialled(node, lane, self.now),
            (None, None, lane) => self.refill.dialled(lane, self.now),
        }
    }

    /// Tells the state store which epoch is promised.
    fn note_promise(&mut self) {
        let (promised, is_durable) = self.replica.promised();
        self.state.note_promise(promised, is_durable);
    }

    fn handle_disk_events(&mut self) -> Result<(), NodeError> {
        const LOG: u64 = LogKind::Log as u64;
        while let Some(DiskDone { token, result, buffer }) = self.disk.next_done() {
            let number = token & ((1 << TOKEN_SHIFT) - 1);
            match token >> TOKEN_SHIFT {
                READ_KIND => self.reads.finish_read(
                    number,
                    &result,
                    buffer,
                    &self.replica,
                    &mut self.lanes,
                    &self.metrics,
                )?,
                LOG => {
                    let number = self.log_writer.finish_write(number, result, buffer)?;
                    self.flush_times.note_done(number, self.now);
                    self.replica.completed(number);
                }
                _ => self.state.finish_write(number, result, buffer, &mut self.lanes)?,
            }
        }

        Ok(())
    }

    /// Records in the directory that both logs have begun, once their first batches since this start are on
    /// disk.
    fn record_logs(&mut self) -> Result<(), NodeError> {
        let has_log = self.replica.log().durable().ticket.0 > 0;
        if !self.has_recorded_logs && has_log && self.state.has_begun() {
            self.helper.record_logs()?;
            self.has_recorded_logs = true;
        }
        Ok(())
    }

    /// Begins as many writes of both logs as possible, so that one system call submits all of them. Also
    /// begins reads of the log, asks the helper for new segments, and hands trimmed ones back to it.
    fn begin_writes(&mut self) -> Result<(), NodeError> {
        let Self { replica, log_writer, flush_times, disk, helper, metrics, now, .. } = self;
        let (mut writes, mut bytes) = (0, 0);
        log_writer.begin_writes(disk, |newest_segment, out| {
            let write = replica.next_write(newest_segment, out)?;
            flush_times.note_begun(write.number, *now);
            writes += 1;
            bytes += write.len as u64;
            Some(write)
        });
        if writes > 0 {
            add(&metrics.log_writes, writes);
            add(&metrics.log_write_bytes, bytes);
            self.collecting.note_written(bytes);
            self.last_write = self.now;
        }

        let may_prepare = self.room.may_prepare(self.now);
        if may_prepare {
            log_writer.prepare_segment(replica.log(), &mut **helper)?;
        }
        self.drop_segments()?;

        let Self { replica, log_writer, disk, helper, metrics, .. } = self;
        let segments = log_writer.segment_count() as u64;
        set(&metrics.log_batches, replica.log().durable().number);
        set(&metrics.log_start, replica.log().accepted().trimmed.0);
        set(&metrics.log_segments, segments);
        set(&metrics.log_bytes, segments * self.config.segment_bytes);

        self.state.begin_writes(disk, &mut **helper, may_prepare)?;
        self.reads.begin_reads(replica, log_writer, disk, &mut self.lanes);

        // Laying out a write can cause effects: a replica whose queue was full asks for records again.
        self.carry_out_effects();
        Ok(())
    }

    /// Drops trimmed segments of the log. Some are kept for members that lag behind, unless the disk is full.
    fn drop_segments(&mut self) -> Result<(), NodeError> {
        let kept_max = self.lag_segments();
        loop {
            let log = self.replica.log_mut();
            // The first condition saves counting in most turns.
            let are_too_many = self.log_writer.segment_count() as u64 > kept_max
                && log.trimmed_segments() as u64 > kept_max;
            let must_free = are_too_many || self.room.error().is_some();
            let keep_after = if must_free { SeqNum::MAX } else { self.collecting.folded_by_all() };

            let Some(dropped) = log.drop_segment(keep_after) else { return Ok(()) };
            self.log_writer.close_segment(dropped);
            self.helper.recycle(LogKind::Log, dropped)?;
            self.room.note_freed(self.now);
        }
    }

    /// Does what is due at this time: writes a mark to each idle log, and takes the next step of a fetch.
    fn do_timed_work(&mut self) -> Result<(), NodeError> {
        if self.now.saturating_duration_since(self.last_write) >= MARK_AFTER {
            self.last_write = self.now;
            self.mark();
            self.begin_writes()?;
        }

        let Some(fetch) = &mut self.fetch else { return Ok(()) };
        let step = fetch.next_step(self.now);
        self.closing.extend(fetch.take_unused_lanes());
        if let FetchStep::LookUp(node) = step {
            self.helper.find(node)?;
        }
        self.send_fetch_request(step);
        Ok(())
    }

    /// Writes a *mark* to each log that needs one. A mark says on disk that everything before it is durable.
    fn mark(&mut self) {
        if self.replica.log().needs_mark() {
            self.replica.log_mut().mark();
        }
        self.state.mark();
    }

    /// Answers the peers that have asked for the node's pace.
    fn tell_pace<T: Transport>(&mut self, endpoint: &Endpoint<T>) {
        while let Some(lane) = self.asking_pace.pop() {
            let carrier = self.sequencer.and_then(|lane| endpoint.transport().carrier(lane));
            let transport = carrier.map_or("", Carrier::name);
            self.lanes
                .send(lane, &Message::Pace { flush_ns: self.flush_times.median_ns(), transport });
        }
    }

    /// Gives engines staging regions for large values, in the order in which they connected. If there is none
    /// left, an engine waits until another one has gone.
    fn give_staging_regions<T: Transport>(&mut self, endpoint: &mut Endpoint<T>) {
        while let Some(lane) = self.waiting_for_staging.front().copied() {
            let is_up = self.lanes.get(lane).is_some();
            if is_up && self.lanes.staging_count() >= STAGINGS_MAX {
                return;
            }
            self.waiting_for_staging.pop_front();
            if is_up {
                self.give_staging_region(lane, endpoint);
            }
        }
    }

    fn give_staging_region<T: Transport>(&mut self, lane: LaneId, endpoint: &mut Endpoint<T>) {
        let memory = Arc::new(HeapMemory::new(self.config.staging_bytes));
        let Ok(region) = endpoint.expose(memory.clone(), Access::Lane(lane)) else { return };
        let len = self.config.staging_bytes as u64;
        if let Some(found) = self.lanes.get_mut(lane) {
            found.staging = Some(memory);
        }
        self.lanes.send(lane, &Message::Staging { region: region.0, len });
    }
}

/// Checks the settings that are not checked where they are parsed.
pub(crate) fn check_settings(config: &RoleConfig) -> Result<(), NodeError> {
    for (name, value) in [
        ("segment_bytes", config.segment_bytes),
        ("state_segment_bytes", config.state_segment_bytes),
    ] {
        let allowed = "a multiple of 4096 from 512 KiB to 1 GiB";
        if !(SEGMENT_MIN_BYTES..=SEGMENT_MAX_BYTES).contains(&value) || value % 4096 != 0 {
            return Err(NodeError::Setting { name, value, allowed });
        }
    }

    Ok(())
}
