//! Injects faults into a cluster while a load runs:
//!
//! - Workers, engines, storage nodes and sequencers are killed.
//! - Nodes are stopped (SIGSTOP) or cut off from the network until the others consider them dead. Then they
//!   are resumed or reconnected.
//! - Storage nodes lose their disks and are replaced.
//!
//! The time is divided into *ticks*. One worker is killed in each tick. All other faults are spread over the
//! ticks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::status::Worker;
use halfmoon_cluster::partition::CutDirection;
use halfmoon_cluster::{Cluster, Gateways, Joining, Part};
use serde::Serialize;

use crate::takeover::Watch;

/// The number of faults of each kind. By default there are none.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Workers to kill. Every other kill waits until a worker runs a function that changes something.
    pub workers: u32,
    /// Nodes to kill.
    pub kills: Nodes,
    /// Nodes to stop. They are resumed once the others consider them dead.
    pub stops: Nodes,
    /// Nodes to cut off, in one direction or in both, until the others consider them dead.
    pub cuts: Nodes,
    /// Storage nodes that lose their disk and are replaced.
    pub replacements: u32,
    /// The pause before each tick.
    pub pause: Duration,
}

/// A number of nodes for each role.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Nodes {
    /// Engines.
    pub engines: u32,
    /// Storage nodes.
    pub storage: u32,
    /// Sequencers. A fault always hits the sequencer that is active at that time.
    pub sequencers: u32,
}

/// The faults that have happened.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Faults {
    /// Workers that were killed.
    pub workers: u32,
    /// The killed workers that were running a function which changes something.
    pub aimed: u32,
    /// Nodes that were killed.
    pub kills: Nodes,
    /// Nodes that were stopped, and then resumed.
    pub stops: Nodes,
    /// Nodes that were cut off, and then connected again.
    pub cuts: Nodes,
    /// Storage nodes that lost their disk, and whose successor has all of the state.
    pub replaced: u32,
}

/// One fault, and when it began.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    /// The time at which the fault began.
    pub at: Instant,
    /// What has happened.
    pub fault: Fault,
}

/// What has happened to a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A worker was killed.
    WorkerKilled,
    /// A node was killed.
    Killed(Role),
    /// A node was stopped for a while.
    Stopped(Role),
    /// A node was cut off for a while.
    CutOff(Role),
    /// A storage node has lost its disk.
    DiskLost,
}

/// A role whose nodes suffer faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// An engine.
    Engine,
    /// A member.
    Storage,
    /// The active sequencer.
    Sequencer,
}

/// How long to wait for a worker that runs a function which changes something. After that, any worker is
/// killed.
const CHANGE_WITHIN: Duration = Duration::from_secs(3);
/// How long to wait for any worker.
const WORKER_WITHIN: Duration = Duration::from_secs(6);
/// How often the engines are polled for a worker to kill.
const WORKER_POLL_EVERY: Duration = Duration::from_millis(2);

/// Sequencers are killed this many ticks earlier than other nodes, so that not everything happens at once.
const SEQUENCER_KILLS_EARLIER: u32 = 2;
/// Stops come this many ticks earlier than kills.
const STOPS_EARLIER: u32 = 1;
/// Cuts come this many ticks later than kills.
const CUTS_LATER: u32 = 1;

/// The number of the first engine and of the first storage node to be stopped. Kills begin with number 0, so
/// that the faults hit different nodes.
const FIRST_STOPPED: u32 = 1;
/// The number of the first engine and of the first storage node to be cut off.
const FIRST_CUT_OFF: u32 = 2;
/// The number of the first storage node to lose its disk.
const FIRST_REPLACED: u32 = 2;

/// The number of storage nodes in a cluster.
const STORAGE_NODES: usize = 3;
/// How long a spare may take to appear. The last one may just have been used.
const SPARE_WITHIN: Duration = Duration::from_mins(1);
/// How long a new member may take to copy the state.
const COPIED_WITHIN: Duration = Duration::from_mins(2);
/// How often the cluster is polled while a storage node is replaced.
const POLL_EVERY: Duration = Duration::from_millis(200);

impl Role {
    const ALL: [Self; 3] = [Self::Engine, Self::Storage, Self::Sequencer];

    /// The node of this role with this number. After the last node comes the first one again.
    fn part(self, number: u32, cluster: &dyn Cluster) -> Part {
        match self {
            Self::Engine => Part::Engine(number as usize % cluster.engines()),
            Self::Storage => Part::Storage(number as usize % STORAGE_NODES),
            Self::Sequencer => Part::Sequencer,
        }
    }

    /// How long a node is stopped or cut off: longer than the others take to consider it dead. For an engine,
    /// that time depends on its lease. For a storage node, it depends on the timeout of requests to the state
    /// store. For a sequencer, it depends on how long standbys tolerate its silence.
    const fn time_away(self) -> Duration {
        match self {
            Self::Engine | Self::Storage => Duration::from_secs(3),
            Self::Sequencer => Duration::from_millis(1500),
        }
    }
}

impl Nodes {
    const fn of(&self, role: Role) -> u32 {
        match role {
            Role::Engine => self.engines,
            Role::Storage => self.storage,
            Role::Sequencer => self.sequencers,
        }
    }

    const fn of_mut(&mut self, role: Role) -> &mut u32 {
        match role {
            Role::Engine => &mut self.engines,
            Role::Storage => &mut self.storage,
            Role::Sequencer => &mut self.sequencers,
        }
    }

    /// The number of nodes in all roles.
    #[must_use]
    pub const fn total(&self) -> u32 {
        self.engines + self.storage + self.sequencers
    }
}

impl Faults {
    /// The number of processes that were killed.
    #[must_use]
    pub const fn killed(&self) -> u32 {
        self.workers + self.kills.total()
    }

    /// Describes the faults in one line.
    #[must_use]
    pub fn described(&self) -> String {
        let Self { workers, aimed, kills, stops, cuts, replaced } = *self;
        let Nodes { engines, storage, sequencers } = kills;
        let mut text = format!(
            "{workers:>2} workers ({aimed} during a change), {engines} engines, {storage} storage, \
             {sequencers} sequencers"
        );
        for (what, nodes) in [("stopped", stops), ("cut off", cuts)] {
            if nodes.total() > 0 {
                let Nodes { engines, storage, sequencers } = nodes;
                text += &format!(
                    "; {what}: {engines} engines, {storage} storage, {sequencers} sequencers"
                );
            }
        }
        if replaced > 0 {
            text += &format!("; disks lost and replaced: {replaced}");
        }
        text
    }
}

/// Carries out the plan. `changes` has the names of the functions that change something. `progress` is called
/// with all faults so far. `watch` is told about each node before it is killed, stopped or cut off. Returns
/// the numbers of the faults, and each of them.
///
/// # Errors
/// A storage node could not be replaced.
pub async fn carry_out(
    plan: Plan,
    gateways: Arc<Gateways>,
    changes: Vec<String>,
    progress: impl Fn(&Faults) + Send,
    watch: &mut Watch,
) -> anyhow::Result<(Faults, Vec<Event>)> {
    let cluster = Arc::clone(gateways.cluster());
    let ticks = plan.workers.max(1);
    let mut done = Faults::default();
    let mut cuts_tried = 0;
    let mut events = Vec::new();
    // Notes a fault if it has happened, and returns how many have: one or none.
    let mut note = |at, fault, has_happened: bool| {
        events.extend(has_happened.then_some(Event { at, fault }));
        u32::from(has_happened)
    };

    for tick in 0..ticks {
        tokio::time::sleep(plan.pause).await;
        if plan.workers > 0 {
            let target = if tick.is_multiple_of(2) { Target::InChange } else { Target::Any };
            let was_in_change = kill_worker(&gateways, &changes, target, tick as usize).await;
            done.workers += note(Instant::now(), Fault::WorkerKilled, was_in_change.is_some());
            done.aimed += u32::from(was_in_change == Some(true));
        }

        for role in Role::ALL {
            let earlier = match role {
                Role::Sequencer => SEQUENCER_KILLS_EARLIER,
                Role::Engine | Role::Storage => 0,
            };
            let killed = done.kills.of_mut(role);
            if is_due(tick + earlier, ticks, plan.kills.of(role), *killed) {
                let part = role.part(*killed, &*cluster);
                watch.dies(part).await;
                *killed += note(Instant::now(), Fault::Killed(role), kill(&*cluster, part));
            }
        }

        for role in Role::ALL {
            let stopped = done.stops.of_mut(role);
            if is_due(tick + STOPS_EARLIER, ticks, plan.stops.of(role), *stopped) {
                let part = role.part(FIRST_STOPPED + *stopped, &*cluster);
                watch.dies(part).await;
                *stopped += note(
                    Instant::now(),
                    Fault::Stopped(role),
                    stop(&cluster, part, role.time_away()).await,
                );
            }
        }

        for role in Role::ALL {
            let cut_off = done.cuts.of_mut(role);
            if tick >= CUTS_LATER && is_due(tick - CUTS_LATER, ticks, plan.cuts.of(role), *cut_off)
            {
                let part = role.part(FIRST_CUT_OFF + *cut_off, &*cluster);
                watch.dies(part).await;
                let direction = CutDirection::by_turn(cuts_tried);
                cuts_tried += 1;
                *cut_off += note(
                    Instant::now(),
                    Fault::CutOff(role),
                    cut(&cluster, part, direction, role.time_away()).await,
                );
            }
        }

        if is_due(tick, ticks, plan.replacements, done.replaced) {
            let index = (FIRST_REPLACED + done.replaced) as usize % STORAGE_NODES;
            done.replaced += note(Instant::now(), Fault::DiskLost, true);
            replace(&*cluster, index).await?;
        }
        progress(&done);
    }
    Ok((done, events))
}

/// Whether another fault is due in this tick, if `done` of the `wanted` faults have happened. The faults are
/// spread evenly over all ticks.
const fn is_due(tick: u32, ticks: u32, wanted: u32, done: u32) -> bool {
    done < wanted && (tick + 1) * (wanted + 1) >= (done + 1) * ticks
}

/// Kills a node. Returns whether that was possible.
fn kill(cluster: &dyn Cluster, part: Part) -> bool {
    match cluster.kill(part) {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(%error, ?part, "could not be killed");
            false
        }
    }
}

/// A process that is stopped. Dropping this resumes the process.
struct Stopped {
    cluster: Arc<dyn Cluster>,
    pid: u32,
}

impl Drop for Stopped {
    fn drop(&mut self) {
        if let Err(error) = self.cluster.resume(self.pid) {
            tracing::warn!(%error, "could not be resumed");
        }
    }
}

/// Stops a node for some time. Returns whether that was possible.
async fn stop(cluster: &Arc<dyn Cluster>, part: Part, lasting: Duration) -> bool {
    match cluster.pause(part) {
        Ok(pid) => {
            let stopped = Stopped { cluster: Arc::clone(cluster), pid };
            tokio::time::sleep(lasting).await;
            drop(stopped);
            true
        }
        Err(error) => {
            tracing::warn!(%error, ?part, "could not be stopped");
            false
        }
    }
}

/// A node that is cut off. Dropping this connects the node again.
struct CutOff(Arc<dyn Cluster>);

impl Drop for CutOff {
    fn drop(&mut self) {
        self.0.heal();
    }
}

/// Cuts a node off for some time. Returns whether that was possible.
async fn cut(
    cluster: &Arc<dyn Cluster>,
    part: Part,
    direction: CutDirection,
    lasting: Duration,
) -> bool {
    match cluster.cut(part, direction) {
        Ok(true) => {
            let cut_off = CutOff(Arc::clone(cluster));
            tokio::time::sleep(lasting).await;
            drop(cut_off);
            true
        }
        Ok(false) => false,
        Err(error) => {
            tracing::warn!(%error, ?part, "could not be cut off");
            false
        }
    }
}

/// Takes the disk of a storage node away, and waits until its successor has all of the state.
async fn replace(cluster: &dyn Cluster, index: usize) -> anyhow::Result<()> {
    let old = cluster.lose_storage(index)?;
    let deadline = tokio::time::Instant::now() + SPARE_WITHIN;
    let new = loop {
        match cluster.replace_storage(old) {
            Ok(new) => break new,
            Err(error) if tokio::time::Instant::now() > deadline => {
                return Err(error).with_context(|| format!("storage node {old} was not replaced"));
            }
            Err(error) => tracing::debug!(%error, "not replaced yet"),
        }
        tokio::time::sleep(POLL_EVERY).await;
    };

    let deadline = tokio::time::Instant::now() + COPIED_WITHIN;
    while cluster.joining(new)? != Joining::Whole {
        anyhow::ensure!(
            tokio::time::Instant::now() < deadline,
            "storage node {new} has not copied the state within {COPIED_WITHIN:?}"
        );
        tokio::time::sleep(POLL_EVERY).await;
    }
    Ok(())
}

/// The worker that is to be killed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    /// A worker that runs a function which changes something. The kill waits for such a worker.
    InChange,
    /// Any worker.
    Any,
}

/// Kills a worker. The engines are searched for a suitable one in turn, beginning with `first_engine`.
/// Returns whether the worker was in a change, or `None` if none was killed.
async fn kill_worker(
    gateways: &Gateways,
    changes: &[String],
    target: Target,
    first_engine: usize,
) -> Option<bool> {
    let is_in_change = |worker: &&Worker| {
        worker.function.as_ref().is_some_and(|function| changes.contains(function))
    };
    let is_idle = |worker: &&Worker| worker.function.is_none();

    let engines = gateways.cluster().engines();
    let begin = tokio::time::Instant::now();
    while begin.elapsed() <= WORKER_WITHIN {
        let must_be_in_change = target == Target::InChange && begin.elapsed() < CHANGE_WITHIN;
        for engine in first_engine..first_engine + engines {
            let workers = workers(gateways, engine % engines).await;
            let victim = if must_be_in_change {
                workers.iter().find(is_in_change)
            } else {
                let mut suitable = workers.iter().filter(|one| is_in_change(one) || is_idle(one));
                suitable.next().or(workers.first())
            };

            if let Some(worker) = victim
                && gateways.cluster().kill_process(worker.pid)
            {
                return Some(is_in_change(&worker));
            }
        }
        tokio::time::sleep(WORKER_POLL_EVERY).await;
    }
    tracing::warn!("no worker was found to kill");
    None
}

/// Kills any worker. Returns `false` if there is none.
pub(crate) async fn kill_any_worker(gateways: &Gateways) -> bool {
    for engine in 0..gateways.cluster().engines() {
        let workers = workers(gateways, engine).await;
        if workers.iter().any(|worker| gateways.cluster().kill_process(worker.pid)) {
            return true;
        }
    }
    false
}

/// Lists the workers of an engine. The list is empty if the engine does not answer.
async fn workers(gateways: &Gateways, engine: usize) -> Vec<Worker> {
    let Some(client) = gateways.client(engine) else { return Vec::new() };
    let status = client.ask(&Request::status().timeout(Duration::from_secs(1))).await;
    status.map(|status| status.workers).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_spread_evenly_over_all_ticks() {
        let ticks_with_a_fault = |faults: u32| {
            let (mut ticks, mut done) = (Vec::new(), 0);
            for tick in 0..20 {
                if is_due(tick, 20, faults, done) {
                    ticks.push(tick);
                    done += 1;
                }
            }
            ticks
        };
        assert_eq!(ticks_with_a_fault(1), [9]);
        assert_eq!(ticks_with_a_fault(2), [6, 13]);
    }
}
