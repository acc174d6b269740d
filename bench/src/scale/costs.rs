//! Measures how much processor time one append costs each node of a cluster under load.
//!
//! The load comes from one client, which stands for an engine. A second measurement has *followers*: further
//! clients that only follow the log, as all engines do. A third one has so many that they forward records to
//! each other. It checks what the simulation assumes of the sequencer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use halfmoon_cluster::settings::NodeSettings;
use halfmoon_cluster::supervisor::Usage;
use halfmoon_meta::MetaStore;
use halfmoon_rdma::Choice;
use halfmoon_reactor::Polling;
use halfmoon_wire::{NodeId, Role, encoded_len};
use serde::Serialize;

use super::times::{Of, processor_ns};
use crate::floors::floors;
use crate::log_client::LogClient;

/// The number of appends in flight.
const DEPTH: usize = 128;
/// The number of nodes that get each record without followers: the client and three storage nodes.
const RECEIVERS: f64 = 4.0;
/// This many followers do not forward. So they all get their records from the sequencer.
const FOLLOWERS: u32 = 7;
/// The number of engines in the check: the client and its followers.
pub(super) const CHECKED_ENGINES: u32 = 16;
/// The id of the client that appends.
const CLIENT: NodeId = NodeId(99);
/// The id of the first follower.
const FIRST_FOLLOWER: u32 = 80;
/// How long followers may take to come up.
const UP_WITHIN: Duration = Duration::from_secs(30);
/// How often clients that only follow the log check whether they have to go on, in ns.
const POLL_EVERY_NS: u64 = 50_000_000;

/// The costs of one append. The fields in ns are processor time.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Costs {
    /// What it costs the sequencer to order the record.
    pub order_ns: f64,
    /// What it costs the sequencer to copy the record to one node.
    pub copy_ns: f64,
    /// What it costs a storage node to store the record.
    pub store_ns: f64,
    /// What it costs the engine to make the append.
    pub append_ns: f64,
    /// What it costs another engine to read the record.
    pub follow_ns: f64,
    /// The size of the record.
    pub record_bytes: f64,
    /// The time of a message in one direction, in µs.
    pub delay_us: f64,
    /// The time of a flush, in µs.
    pub flush_us: f64,
    /// All that an append costs the sequencer with 16 engines. The simulation does not use this.
    pub checked_ns: f64,
}

/// A cluster without engines, whose costs are measured.
pub struct Cluster<'a> {
    /// Opens the metadata of the cluster.
    pub meta: &'a (dyn Fn() -> anyhow::Result<Arc<dyn MetaStore>> + Sync),
    /// Lists the nodes of the cluster.
    pub nodes: &'a dyn Fn() -> Vec<Usage>,
    /// The settings of the nodes.
    pub settings: &'a NodeSettings,
    /// A directory on the disk that the nodes use.
    pub directory: &'a Path,
    /// The size of the payload of each record that is appended.
    pub payload_bytes: usize,
}

/// The processor time of the nodes and of the client.
#[derive(Clone, Copy)]
struct ProcessorTimes {
    sequencer_ns: f64,
    /// The time of all storage nodes together.
    storage_ns: f64,
    /// The time of the client, which runs on this thread.
    client_ns: f64,
}

/// The results of one load.
#[derive(Clone, Copy)]
struct Load {
    /// The number of appends.
    appends: f64,
    /// The processor times per append.
    times: ProcessorTimes,
}

/// The state that the threads of the followers share.
#[derive(Default)]
struct Followers {
    /// Whether they pass records on to each other.
    are_forwarders: bool,
    /// The number of followers that have come up.
    up: AtomicU32,
    /// Whether the load has ended.
    is_over: AtomicBool,
}

/// Measures the costs of an append. There are three measurements, each of which takes the time `lasting`.
pub fn measure(cluster: &Cluster<'_>, lasting: Duration) -> anyhow::Result<Costs> {
    let floors = floors(cluster.directory, Duration::ZERO, cluster.settings)?;
    let mut log = LogClient::join((cluster.meta)()?, CLIENT, Polling::Sleeping, Choice::Auto)?;
    // The first appends do not count.
    log.peak(DEPTH, cluster.payload_bytes, lasting / 4)?;

    let alone = load(cluster, &mut log, lasting)?.times;
    let (with_followers, follow_ns) = load_with_followers(cluster, &mut log, FOLLOWERS, lasting)?;
    let (checked, _) = load_with_followers(cluster, &mut log, CHECKED_ENGINES - 1, lasting)?;

    // The additional work of the sequencer is to copy the records to the followers.
    let additional_ns = with_followers.sequencer_ns - alone.sequencer_ns;
    let copy_ns = (additional_ns / f64::from(FOLLOWERS)).max(0.0);
    Ok(Costs {
        order_ns: (alone.sequencer_ns - RECEIVERS * copy_ns).max(0.0),
        copy_ns,
        store_ns: alone.storage_ns / 3.0,
        append_ns: alone.client_ns,
        follow_ns,
        record_bytes: f64::from(u32::try_from(encoded_len(1, cluster.payload_bytes))?),
        delay_us: floors.d_us,
        flush_us: floors.f_us,
        checked_ns: checked.sequencer_ns,
    })
}

/// Appends for the time `lasting`, and measures the processor times.
fn load(cluster: &Cluster<'_>, log: &mut LogClient, lasting: Duration) -> anyhow::Result<Load> {
    let before = processor_times(cluster)?;
    let calls = log.peak(DEPTH, cluster.payload_bytes, lasting)?;
    let after = processor_times(cluster)?;
    #[expect(clippy::cast_precision_loss, reason = "a count far below 2^53")]
    let appends = calls.succeeded().max(1) as f64;
    let times = ProcessorTimes {
        sequencer_ns: (after.sequencer_ns - before.sequencer_ns) / appends,
        storage_ns: (after.storage_ns - before.storage_ns) / appends,
        client_ns: (after.client_ns - before.client_ns) / appends,
    };
    Ok(Load { appends, times })
}

/// Like [`load`], but with followers. Returns the processor times per append, and the time in ns that one
/// follower spends per append.
fn load_with_followers(
    cluster: &Cluster<'_>,
    log: &mut LogClient,
    followers: u32,
    lasting: Duration,
) -> anyhow::Result<(ProcessorTimes, f64)> {
    let shared = Followers { are_forwarders: followers > FOLLOWERS, ..Followers::default() };
    std::thread::scope(|scope| {
        let (shared, meta) = (&shared, cluster.meta);
        let mut threads = Vec::new();
        for number in 0..followers {
            let node = NodeId(FIRST_FOLLOWER + number);
            threads.push(scope.spawn(move || follow(meta()?, node, shared)));
        }

        let load = shared.wait_until_up(followers, log).and_then(|()| load(cluster, log, lasting));
        shared.is_over.store(true, Ordering::Release);
        let mut all_ns = 0.0;
        for thread in threads {
            all_ns += thread.join().map_err(|_| anyhow::anyhow!("a follower panicked"))??;
        }

        let Load { appends, times } = load?;
        Ok((times, all_ns / f64::from(followers) / appends))
    })
}

/// Follows the log until the load is over. Returns the processor time that this took, in ns.
fn follow(meta: Arc<dyn MetaStore>, node: NodeId, shared: &Followers) -> anyhow::Result<f64> {
    let mut log = LogClient::dial(meta, node, Role::Engine, Polling::Sleeping, Choice::Auto)?;
    if shared.are_forwarders {
        log.driver.forward_at("127.0.0.1:0")?;
    }
    log.wait_until_up()?;
    shared.up.fetch_add(1, Ordering::Release);
    let before_ns = processor_ns(Of::ThisThread)?;
    while !shared.is_over.load(Ordering::Acquire) {
        follow_briefly(&mut log)?;
    }
    Ok(processor_ns(Of::ThisThread)? - before_ns)
}

fn follow_briefly(log: &mut LogClient) -> anyhow::Result<()> {
    let executor = log.driver.executor();
    log.run(UP_WITHIN, async move { executor.sleep(POLL_EVERY_NS).await })
}

impl Followers {
    /// The client goes on meanwhile. Otherwise, its lease could end.
    fn wait_until_up(&self, followers: u32, log: &mut LogClient) -> anyhow::Result<()> {
        let deadline = Instant::now() + UP_WITHIN;
        while self.up.load(Ordering::Acquire) < followers {
            anyhow::ensure!(Instant::now() < deadline, "the followers of the log did not come up");
            follow_briefly(log)?;
        }
        Ok(())
    }
}

/// The processor times that the nodes and this thread have used so far.
fn processor_times(cluster: &Cluster<'_>) -> anyhow::Result<ProcessorTimes> {
    let client_ns = processor_ns(Of::ThisThread)?;
    let mut times = ProcessorTimes { sequencer_ns: 0.0, storage_ns: 0.0, client_ns };
    for node in (cluster.nodes)() {
        let ns = processor_ns(Of::Process(node.process))?;
        match node.role {
            "sequencer" => times.sequencer_ns += ns,
            "storage" => times.storage_ns += ns,
            _ => {}
        }
    }
    Ok(times)
}
