//! One run of `chaos`: a cluster comes up, clients make reservations while faults begin and end, and then
//! everything is judged.

mod driver;
mod verdict;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::Value;

use super::cluster::{self, Cluster, Setup};
use super::load::{CLIENTS, Gateways, History, Load};
use super::net::{self, Net};
use super::plan::{self, ENGINES, Node, PlannedFault};
use super::{MachineSupport, Options, machine_support};
use crate::http::Reply;
use crate::run::target;
use driver::{Driver, PastFault};

/// How long the cluster may take to come up.
const UP_WITHIN: Duration = Duration::from_secs(60);
/// Pause between two checks of a condition.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// The most characters that are shown of a node's last line.
const LAST_LINE_MAX_CHARS: usize = 120;
/// How long the load goes on after the last fault of an outage of etcd, which is the death of the active
/// sequencer. A standby takes over within this time.
const AFTER_OUTAGE: Duration = Duration::from_secs(8);

/// Prints what happens, with the time since the start of the run.
pub(super) struct Progress(Instant);

impl Progress {
    fn print(&self, what: &str) {
        println!("[{:>6.2} s] {what}", self.0.elapsed().as_secs_f64());
    }
}

/// Runs everything, in the namespaces of this process. Returns whether nothing was wrong.
pub(super) fn run(options: &Options) -> anyhow::Result<bool> {
    let seed = options.seed.context("the seed was drawn outside")?;
    let progress = Progress(Instant::now());
    let etcd = options.uses_etcd();
    let nodes: Vec<Node> = Node::all(etcd).collect();
    let MachineSupport { capabilities, disk_kind, .. } = machine_support(etcd);

    let (faults, lasting) = match options.etcd_outage.map(Duration::from_secs) {
        Some(outage) => {
            let faults = plan::etcd_outage(outage);
            let last = faults.last().map_or(Duration::ZERO, |fault| fault.at);
            (faults, last + AFTER_OUTAGE)
        }
        None => (plan::draw(seed, options.lasting(), capabilities), options.lasting()),
    };

    println!(
        "chaos: seed {seed}, {} faults in {} s; 3 storage nodes, 2 sequencers, 2 engines, each in a \
         network of its own; metadata in {}",
        faults.len(),
        lasting.as_secs(),
        if etcd { "etcd, in another" } else { "a directory" }
    );

    let folder = cluster::folder(seed);
    fs::create_dir_all(&folder)?;
    let net = Net::make(&nodes)?;
    let program = copy_program(&folder)?;
    let faketime = cluster::find_faketime();
    let setup = Setup { folder: folder.clone(), program, disk_kind, faketime, etcd };
    let run = Run { nodes, faults, lasting, progress, is_outage: options.etcd_outage.is_some() };

    let result = Cluster::create(setup, &run.nodes).and_then(|cluster| run.carry_out(cluster, net));
    let findings = match result {
        Ok(findings) => findings,
        Err(error) => vec![format!("{error:#}")],
    };
    let count = run.faults.len();

    if findings.is_empty() {
        fs::remove_dir_all(&folder).ok();
        println!("chaos {count} faults, passed");
        return Ok(true);
    }

    for finding in &findings {
        println!("WRONG: {finding}");
    }

    let meta = if etcd { "etcd" } else { "directory" };
    let arguments = match options.etcd_outage {
        Some(outage) => format!("--etcd-outage {outage}"),
        None => format!("--seed {seed} --seconds {}", options.seconds),
    };
    println!("logs, disks and history: {}", folder.display());
    println!("chaos {count} faults, FAILED: cargo xtask chaos --meta {meta} {arguments}");
    Ok(false)
}

/// Copies `halfmoon` into the folder of the run, so that no build replaces it meanwhile.
fn copy_program(folder: &Path) -> anyhow::Result<PathBuf> {
    let program = folder.join("halfmoon");
    fs::copy(target().join("debug/halfmoon"), &program).context("halfmoon is not built")?;
    Ok(program)
}

/// The plan of a run.
struct Run {
    nodes: Vec<Node>,
    faults: Vec<PlannedFault>,
    /// How long clients make reservations.
    lasting: Duration,
    progress: Progress,
    /// Whether the run tests an outage of etcd, instead of faults from a seed.
    is_outage: bool,
}

/// What has happened in a run.
struct Events {
    history: History,
    /// When each fault began and ended.
    faults: Vec<PastFault>,
    /// The epoch at the time of the latest kill of the active sequencer.
    epoch_of_kill: Option<u64>,
}

impl Run {
    /// Runs a cluster under load and faults, and judges it. Returns what was wrong.
    fn carry_out(&self, mut cluster: Cluster, net: Net) -> anyhow::Result<Vec<String>> {
        let gateways = Gateways::new(ENGINES.map(net::gateway).to_vec());
        for node in &self.nodes {
            cluster.start(*node)?;
        }
        wait_until_up(&mut cluster, &gateways)?;
        gateways.deploy(&cluster.setup().program, UP_WITHIN)?;
        self.progress.print("the cluster is up, and has the travel application");

        let (is_over, history) = (AtomicBool::new(false), Mutex::new(History::default()));
        let load = Load::new(&gateways, &is_over, &history);
        let mut driver = Driver::new(&mut cluster, net, &gateways, &self.progress, &self.nodes);

        std::thread::scope(|scope| {
            for _ in 0..CLIENTS {
                scope.spawn(|| load.run());
            }
            let result = driver.carry_out(&self.faults, self.lasting, load.began);
            is_over.store(true, Ordering::Release);
            result
        })?;

        let (faults, epoch_of_kill) = (driver.past, driver.epoch_of_kill);
        let history = history.into_inner().unwrap_or_else(PoisonError::into_inner);
        self.progress.print("no more faults, no more requests");
        verdict::judge(self, cluster, &gateways, Events { history, faults, epoch_of_kill })
    }
}

/// Waits until both engines are ready.
fn wait_until_up(cluster: &mut Cluster, gateways: &Gateways) -> anyhow::Result<()> {
    let end = Instant::now() + UP_WITHIN;
    let is_up = || {
        let replies = gateways.each("/healthz");
        replies.iter().all(|reply| reply.as_ref().is_some_and(|reply| reply.status == 200))
    };
    while !is_up() {
        anyhow::ensure!(Instant::now() < end, "the cluster does not come up; its logs say why");
        cluster.restart_ended()?;
        std::thread::sleep(POLL_EVERY);
    }
    Ok(())
}

/// The status of each engine. `None`: the engine does not answer.
fn statuses(gateways: &Gateways) -> Vec<Option<Value>> {
    let parse = |reply: Option<Reply>| {
        let reply = reply.filter(|reply| reply.status == 200)?;
        serde_json::from_slice(&reply.body).ok()
    };
    gateways.each("/v1/status").into_iter().map(parse).collect()
}

/// The highest epoch that an engine knows.
fn epoch(statuses: &[Option<Value>]) -> Option<u64> {
    statuses.iter().flatten().filter_map(|status| status["epoch"].as_u64()).max()
}

/// Describes how a node has ended, with the last line of its log.
fn describe_exit(cluster: &Cluster, node: Node, status: ExitStatus) -> String {
    let file = cluster.setup().folder.join(format!("{node}.log"));
    let bytes = fs::read(file).unwrap_or_default();
    let log = String::from_utf8_lossy(&bytes);
    let mut last = log.lines().last().unwrap_or("its log is empty").to_owned();
    if last.chars().count() > LAST_LINE_MAX_CHARS {
        last = last.chars().take(LAST_LINE_MAX_CHARS).chain(['…']).collect();
    }
    format!("{node} has ended by itself ({status}): {last}")
}
