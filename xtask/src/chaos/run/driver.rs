//! Begins the planned faults at their times, and ends them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::{POLL_EVERY, Progress, describe_exit, epoch, statuses};
use crate::chaos::cluster::Cluster;
use crate::chaos::load::Gateways;
use crate::chaos::net::Net;
use crate::chaos::plan::{ETCD, FIRST_SEQUENCER, Fault, Node, PlannedFault};

/// A fault that has ended.
pub(super) struct PastFault {
    pub(super) fault: Fault,
    pub(super) began: Duration,
    pub(super) ended: Duration,
}

/// A fault under way.
struct ActiveFault {
    fault: Fault,
    began: Duration,
    ends: Duration,
    /// The nodes that the fault keeps down.
    down: Vec<Node>,
    /// The id of the process that the fault has stopped with SIGSTOP.
    stopped: Option<u32>,
}

/// The state of the faults in a run.
pub(super) struct Driver<'a> {
    cluster: &'a mut Cluster,
    net: Net,
    gateways: &'a Gateways,
    progress: &'a Progress,
    nodes: &'a [Node],
    active: Vec<ActiveFault>,
    pub(super) past: Vec<PastFault>,
    /// The epoch at the time of the latest kill of the active sequencer.
    pub(super) epoch_of_kill: Option<u64>,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        cluster: &'a mut Cluster,
        net: Net,
        gateways: &'a Gateways,
        progress: &'a Progress,
        nodes: &'a [Node],
    ) -> Self {
        let (active, past, epoch_of_kill) = (Vec::new(), Vec::new(), None);
        Self { cluster, net, gateways, progress, nodes, active, past, epoch_of_kill }
    }

    /// Carries out all faults. Their times count from `start`. When `lasting` has passed, all faults end.
    pub(super) fn carry_out(
        &mut self,
        faults: &[PlannedFault],
        lasting: Duration,
        start: Instant,
    ) -> anyhow::Result<()> {
        let mut coming = faults.iter().peekable();
        loop {
            let now = start.elapsed();
            while let Some(fault) = coming.next_if(|fault| fault.at <= now) {
                self.begin(fault, now)?;
            }

            let is_over = now >= lasting;
            let must_end = |active: &ActiveFault| is_over || active.ends <= now;
            while let Some(index) = self.active.iter().position(must_end) {
                let active = self.active.swap_remove(index);
                self.end(active, now)?;
            }

            if is_over && coming.peek().is_none() {
                return Ok(());
            }
            if let Some((node, status)) = self.cluster.restart_ended()? {
                self.progress.print(&describe_exit(self.cluster, node, status));
            }
            std::thread::sleep(POLL_EVERY);
        }
    }

    fn begin(&mut self, planned: &PlannedFault, now: Duration) -> anyhow::Result<()> {
        let (mut down, mut stopped) = (Vec::new(), None);
        let mut text = planned.fault.to_string();

        match &planned.fault {
            Fault::Kill(node) | Fault::Damage(node) => down.push(*node),
            Fault::KillActive => {
                let node = self.active_sequencer();
                text = format!("{text}, {node}");
                down.push(node);
            }
            Fault::KillAll => down.extend(self.nodes.iter().filter(|node| **node != ETCD)),
            Fault::Pause(node) => stopped = self.cluster.pause(*node)?,
            Fault::Partition(_) | Fault::OneWay(..) => {}
            Fault::SlowDisk(node, bits_per_s) => self.cluster.set_rate(*node, Some(*bits_per_s))?,
            Fault::FullDisk(node) => self.cluster.fill(*node)?,
            Fault::ClockStep(node, by_s) => self.cluster.set_clock(*node, *by_s)?,
        }

        for node in &down {
            self.cluster.kill(*node)?;
        }
        if let Fault::Damage(node) = &planned.fault {
            self.cluster.damage(*node)?;
        }

        self.progress.print(&format!("{text}, for {:.1} s", planned.lasting.as_secs_f64()));
        let (fault, ends) = (planned.fault.clone(), now + planned.lasting);
        self.active.push(ActiveFault { fault, began: now, ends, down, stopped });
        self.update_cuts()
    }

    fn end(&mut self, active: ActiveFault, now: Duration) -> anyhow::Result<()> {
        match &active.fault {
            Fault::Pause(node) => self.cluster.resume(*node, active.stopped)?,
            Fault::SlowDisk(node, _) => self.cluster.set_rate(*node, None)?,
            Fault::FullDisk(node) => self.cluster.make_room(*node)?,
            Fault::Kill(_)
            | Fault::KillActive
            | Fault::KillAll
            | Fault::Partition(_)
            | Fault::OneWay(..)
            | Fault::Damage(_)
            | Fault::ClockStep(..) => {}
        }

        for node in active.down {
            self.cluster.release(node)?;
        }
        self.past.push(PastFault { fault: active.fault, began: active.began, ended: now });
        self.update_cuts()
    }

    /// Updates the network, so that exactly the active partitions are in effect.
    fn update_cuts(&mut self) -> anyhow::Result<()> {
        let cuts = self.active.iter().flat_map(|active| active.fault.cuts(self.nodes));
        self.net.set_cuts(cuts.collect::<BTreeSet<_>>())
    }

    /// The active sequencer, according to the engine that knows the latest epoch. If no engine names an
    /// active sequencer, returns the first sequencer. Also sets `epoch_of_kill`.
    fn active_sequencer(&mut self) -> Node {
        let statuses = statuses(self.gateways);
        self.epoch_of_kill = epoch(&statuses);

        let latest = statuses.iter().flatten().max_by_key(|status| status["epoch"].as_u64());
        let sequencers = latest.and_then(|status| status["sequencers"].as_array());
        let active = sequencers.into_iter().flatten().find(|entry| entry["role"] == "active");
        let id = active.and_then(|entry| entry["node"].as_u64());

        let is_active =
            |node: &Node| node.role() == "sequencer" && Some(u64::from(node.id())) == id;
        self.nodes.iter().copied().find(is_active).unwrap_or(FIRST_SEQUENCER)
    }
}
