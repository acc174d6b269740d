//! Runs a storage node on the calling thread, with a reactor and a transport of its own.
//!
//! After four kinds of errors, the node restarts its [`Role`] instead of exiting. If a write has failed
//! because its disk is full, the node waits for room, and reads its logs back. If part of the state
//! does not read back, the node begins a new store, and copies the state from its peers. If a peer finds the
//! directory old, the node rebuilds all of it. If the host refuses a file or a thread, the node tries again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use halfmoon_meta::marks::{Keeper, Standing};
use halfmoon_meta::{NodeEntry, Witness, cluster, disks, nodes, versions};
use halfmoon_rdma::{Wire, wire};
use halfmoon_reactor::{Backend, Options, Reactor, SharedReactor};
use halfmoon_transport::metrics::note_turn;
use halfmoon_transport::{Endpoint, EndpointOptions, TrafficGauge};
use halfmoon_wire::{Hello, Role as RoleKind, broken};

use crate::admission::{self, Admitted};
use crate::disk::ReactorDisk;
use crate::error::room;
use crate::limits::{
    RESTART_LEAST, ROOM_CHECK_EVERY, ROOM_LOG_AFTER, ROOM_RETRY_MAX, ROOM_RETRY_MIN, SLEEP_MAX,
    STOP_TIMEOUT,
};
use crate::marker::{Marker, MarkerWork};
use crate::metrics::set;
use crate::reserve::Reserve;
use crate::scrub::Scrubber;
use crate::{Config, Durability, Metrics, NodeError, Role, RoleConfig, spare};

/// Runs a storage node until it fails, or until `stop` is set, which is noticed within [`SLEEP_MAX`]. The
/// node publishes its address once it serves. A node that is not a member and has never stored anything
/// publishes its address at once, and waits as a spare until it is a member. While its disk is full, the node
/// takes no values. It continues by itself once there is room.
pub fn run(config: Config, stop: &AtomicBool) -> Result<(), NodeError> {
    run_with(config, stop, |_| {})
}

/// Like [`run`]. `started` gets the metrics of the node when it serves for the first time.
pub fn run_with(
    config: Config,
    stop: &AtomicBool,
    started: impl FnOnce(Arc<Metrics>),
) -> Result<(), NodeError> {
    if !spare::wait(&config, stop)? {
        return Ok(());
    }

    let mut started = Some(started);
    let mut status = StatusReports { config: &config, last_full: None, last_reported: None };
    let must_stop = || stop.load(Ordering::Relaxed);

    loop {
        let began = Instant::now();
        let Err(error) = serve(&config, stop, &mut started, &mut status) else { return Ok(()) };
        config.traffic.pause();

        if error.is_state_lost() || matches!(error, NodeError::OldDisk { .. }) {
            tracing::debug!(node = %config.role.node, %error, "the node restarts");
            // Without this pause, a disk that keeps losing data would cause restarts in a busy loop.
            std::thread::sleep(RESTART_LEAST.saturating_sub(began.elapsed()));
        } else if error.may_pass() {
            tracing::warn!(node = %config.role.node, %error, "the node waits, and tries again");
            std::thread::sleep(RESTART_LEAST);
        } else if error.is_disk_full() {
            status.report_full_disk(&error);
            // If there is reserved room, the node tries again at once. The embedded database can use that
            // room, too.
            if !Reserve::of(&config.role).release() {
                wait_for_room(&config.role, stop);
            }
        } else if !(must_stop() && matches!(error, NodeError::StillWritten { .. })) {
            return Err(error);
        }

        if must_stop() {
            return Ok(());
        }
    }
}

/// Reports when the disk is full or old, and when the node serves again.
struct StatusReports<'a> {
    config: &'a Config,
    /// When the disk was full last.
    last_full: Option<Instant>,
    last_reported: Option<Status>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Status {
    Serves,
    WaitsForRoom,
    WaitsForMembers,
}

impl StatusReports<'_> {
    /// Reports that the disk is full. This is logged only once while the disk stays full, however often the
    /// node tries again.
    fn report_full_disk(&mut self, error: &NodeError) {
        let now = Instant::now();
        let before = self.last_full.replace(now);
        if before.is_none_or(|before| now.saturating_duration_since(before) >= ROOM_LOG_AFTER) {
            tracing::error!(node = %self.config.role.node, "{error}");
        }
        if self.last_reported.replace(Status::WaitsForRoom) != Some(Status::WaitsForRoom) {
            (self.config.on_wait)(Some(error));
        }
    }

    fn report_old_disk(&mut self, error: &NodeError) {
        if self.last_reported.replace(Status::WaitsForMembers) != Some(Status::WaitsForMembers) {
            tracing::warn!(node = %self.config.role.node, "{error}");
            (self.config.on_wait)(Some(error));
        }
    }

    fn report_serving(&mut self) {
        if self.last_reported.replace(Status::Serves) != Some(Status::Serves) {
            (self.config.on_wait)(None);
        }
    }
}

/// Waits until there is room for the segments that a node begins with, but not longer than
/// [`ROOM_RETRY_MAX`]. Then the node tries anyway, because less room may be enough. If the file system
/// reports enough room from the start, the cause may be a quota. Then this waits for the whole time.
fn wait_for_room(config: &RoleConfig, stop: &AtomicBool) {
    let needed = config.segment_bytes + config.state_segment_bytes;
    let has_enough = || room(&config.data_dir).is_none_or(|room| room >= needed);
    let (began, had_enough) = (Instant::now(), has_enough());
    while !stop.load(Ordering::Relaxed) && began.elapsed() < ROOM_RETRY_MAX {
        std::thread::sleep(ROOM_CHECK_EVERY);
        if began.elapsed() >= ROOM_RETRY_MIN && !had_enough && has_enough() {
            return;
        }
    }
}

/// Runs the node once, from reading its directory back to its end. `started` is called when the node serves
/// for the first time.
fn serve(
    config: &Config,
    stop: &AtomicBool,
    started: &mut Option<impl FnOnce(Arc<Metrics>)>,
    status: &mut StatusReports<'_>,
) -> Result<(), NodeError> {
    let reactor = Reactor::shared(reactor_options(config))?;
    let (node, metrics) = (config.role.node, &config.metrics);
    let backend = reactor.borrow().backend();
    tracing::info!(%node, backend = backend.describe(), "storage node is starting");
    set(&metrics.io_uring, u64::from(backend == Backend::Uring));

    let Some(Serving { mut role, marker, entry }) = start(config, &reactor, stop, status)? else {
        return Ok(());
    };
    let mut unready = role.unready();
    status.report_serving();
    if let Some(started) = started.take() {
        started(metrics.clone());
    }

    let files = role.take_store_files();
    let scrubber = Scrubber::start(&config.role, config.scrub, files, metrics.clone())?;
    let _pinned = halfmoon_reactor::pinning::pin();
    while !stop.load(Ordering::Relaxed) {
        turn(&mut role, &reactor, &config.traffic)?;
        marker.note(role.holdings())?;
        if let Err(error) = role.check_log() {
            marker.end(Standing::Ahead, role.holdings());
            return Err(error);
        }
        if role.unready() != unready {
            unready = role.unready();
            (config.on_unready)(unready);
        }
        match role.full_disk() {
            Some(error) => status.report_full_disk(error),
            None => status.report_serving(),
        }
        match scrubber.damage() {
            Some(damage @ NodeError::StateDamaged { .. }) => role.note_damage(damage),
            Some(damage) => return Err(damage),
            None => {}
        }
    }

    drop(scrubber);
    let deadline = Instant::now() + STOP_TIMEOUT;
    finish(&mut role, &reactor, &config.traffic, deadline)?;
    marker.end(Standing::Stopped, role.holdings());
    // A failure here does no harm. The address then stays published, and a peer that dials it finds no
    // process.
    if let Err(error) = nodes::withdraw(&*config.meta, &entry) {
        tracing::warn!(%error, "the address stays published");
    }

    role.close(deadline);
    tracing::info!(%node, "storage node has stopped");
    Ok(())
}

/// A node that has published its address.
struct Serving {
    role: Role<Wire, ReactorDisk>,
    marker: Marker,
    entry: NodeEntry,
}

/// Reads the directory back, and publishes the node. `None` if `stop` is set while the node may not serve
/// yet.
fn start(
    config: &Config,
    reactor: &SharedReactor,
    stop: &AtomicBool,
    status: &mut StatusReports<'_>,
) -> Result<Option<Serving>, NodeError> {
    let (meta, node, cluster) = (&*config.meta, config.role.node, config.role.cluster);
    let incarnation = nodes::next_incarnation(meta, node)?;
    let admitted = admission::wait(config, incarnation, stop, |why| status.report_old_disk(why))?;
    let Some(Admitted { read_back, mut history, admission }) = admitted else { return Ok(None) };
    let directory = read_back.directory.clone();

    let hello = Hello { cluster, role: RoleKind::Storage, node, incarnation };
    let options =
        EndpointOptions { versions: config.versions, ..EndpointOptions::new(hello.to_bytes()) };
    let endpoint = Endpoint::new(wire(reactor.clone(), config.transport), options);
    let wake = Arc::new(reactor.borrow().waker());
    let mut role = Role::open_with(
        config.role.clone(),
        endpoint,
        ReactorDisk::new(reactor.clone()),
        config.meta.clone(),
        wake,
        config.metrics.clone(),
        read_back,
    )?;
    while !role.has_begun() {
        role.turn(Instant::now())?;
        reactor.borrow_mut().wait(SLEEP_MAX)?;
    }

    if broken!(FailedStartTakesMark) {
        Keeper::begin(meta, &admission, &history, role.holdings().progress)?;
    }
    // A start that cannot listen must leave the mark alone. Peers are only accepted in the next turn.
    let address = config.published(role.endpoint_mut().listen(&config.listen)?)?;

    // The node has not answered any request yet. From here on it belongs to this directory, and to no other.
    disks::claim(meta, node, role.log_id())?;
    if history.note(&admission) {
        history.record.get_or_insert(cluster::read(meta)?);
        directory.set_history(&history)?;
    }
    if config.role.durability == Durability::MemoryQuorum {
        directory.flush_logs()?;
    }
    let mut keeper = Keeper::begin(meta, &admission, &history, role.holdings().progress)?;
    // The cluster's entry in the metadata store is read only after the claim. A node that has claimed a disk
    // is never added as a new member again. So the entry will not tell it later to copy the state.
    role.learn(&cluster::read(meta)?);
    role.turn(Instant::now())?;
    (config.on_unready)(role.unready());

    let entry = NodeEntry::new(RoleKind::Storage, node, incarnation, address);
    versions::publish(meta, &entry, config.versions)?;
    nodes::publish(meta, &entry)?;
    tracing::info!(%node, %address, "storage node serves");

    keeper.set_address(address.to_string());
    let (config, witness) = (config.clone(), Witness::new(cluster));
    let work = MarkerWork { config, directory, history, keeper, witness, entry: entry.clone() };
    let marker = Marker::start(work, role.holdings())?;
    Ok(Some(Serving { role, marker, entry }))
}

pub(crate) fn reactor_options(config: &Config) -> Options {
    Options { backend: config.no_uring.then_some(Backend::Poll), polling: config.polling }
}

/// Does one turn of the role, and waits for the next event.
fn turn(
    role: &mut Role<Wire, ReactorDisk>,
    reactor: &SharedReactor,
    traffic: &TrafficGauge,
) -> Result<(), NodeError> {
    let now = Instant::now();
    let more = role.turn(now)?;
    traffic.update_if_due(now, || role.traffic(), role.lanes());
    let sleep = if more { Duration::ZERO } else { SLEEP_MAX };
    note_turn(now.elapsed());
    reactor.borrow_mut().wait(sleep)?;
    Ok(())
}

/// Flushes what was accepted, and then records on disk that everything is durable.
fn finish(
    role: &mut Role<Wire, ReactorDisk>,
    reactor: &SharedReactor,
    traffic: &TrafficGauge,
    deadline: Instant,
) -> Result<(), NodeError> {
    let flush = |role: &mut Role<Wire, ReactorDisk>| {
        while !role.is_idle() && Instant::now() < deadline {
            turn(role, reactor, traffic)?;
        }
        Ok::<_, NodeError>(())
    };
    flush(role)?;
    role.mark();
    flush(role)?;

    traffic.note(role.traffic());
    Ok(())
}
