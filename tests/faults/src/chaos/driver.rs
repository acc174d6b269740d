//! Begins faults and ends them. Meanwhile, it restarts the nodes that end by themselves.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use halfmoon_api::status::SequencerRole;

use super::net::{self, Link, Net};
use super::nodes::Nodes;
use super::plan::{Fault, Kind, Node, PlannedFault, SEQUENCERS};
use super::stage::Stage;
use crate::gateways::{END_WITHIN, is_ready};

/// Pause between two checks of a condition.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// A fault under way.
struct ActiveFault {
    fault: Fault,
    /// When the fault ends. `None`: it is ended by whoever has begun it.
    ends: Option<Instant>,
    /// The nodes that the fault keeps down.
    down: Vec<Node>,
    /// The id of the process that the fault has stopped with SIGSTOP.
    stopped: Option<u32>,
}

/// The state of the faults in a run.
pub(super) struct Driver<'a> {
    pub(super) cluster: Nodes,
    net: Net,
    stage: &'a Stage,
    active: Vec<ActiveFault>,
    /// How many faults of each kind have begun.
    pub(super) counts: BTreeMap<Kind, usize>,
}

impl<'a> Driver<'a> {
    pub(super) fn new(cluster: Nodes, net: Net, stage: &'a Stage) -> Self {
        Self { cluster, net, stage, active: Vec::new(), counts: BTreeMap::new() }
    }

    /// Carries out planned faults. Their times count from now. When `lasting` has passed, all faults end.
    pub(super) fn carry_out(
        &mut self,
        faults: &[PlannedFault],
        lasting: Duration,
    ) -> anyhow::Result<()> {
        let start = Instant::now();
        for planned in faults {
            self.pass(planned.at.saturating_sub(start.elapsed()))?;
            self.begin(planned.fault.clone(), Some(planned.lasting))?;
        }

        self.pass(lasting.saturating_sub(start.elapsed()))?;
        while !self.active.is_empty() {
            self.end(0)?;
        }
        Ok(())
    }

    /// Keeps up a fault for as long as `meanwhile` takes.
    pub(super) fn during<T>(
        &mut self,
        fault: Fault,
        meanwhile: impl FnOnce(&mut Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.begin(fault, None)?;
        let result = meanwhile(self);
        self.end(self.active.len() - 1)?;
        result
    }

    /// Lets time pass.
    pub(super) fn pass(&mut self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        self.until(|| Instant::now() >= end)
    }

    /// Does something on another thread, and looks after the cluster meanwhile.
    pub(super) fn supervise<T: Send>(
        &mut self,
        work: impl FnOnce() -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<T> {
        std::thread::scope(|scope| {
            let work = scope.spawn(work);
            self.until(|| work.is_finished())?;
            work.join().map_err(|_| anyhow::anyhow!("a thread of the run has panicked"))?
        })
    }

    /// Waits until all nodes say that they are ready.
    pub(super) fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + END_WITHIN;
        for node in Node::all(false) {
            self.until(|| is_ready(net::gateway(node)) || Instant::now() > end)?;
            anyhow::ensure!(Instant::now() <= end, "{node} does not get ready; its log says why");
        }
        Ok(())
    }

    /// Waits until the status has a problem with these words.
    pub(super) fn expect_problem(&mut self, words: &str) -> anyhow::Result<()> {
        let gateways = &self.stage.gateways;
        let is_named = || gateways.problems().iter().any(|it| it.contains(words));
        self.expect(&format!("the status says {words:?}"), is_named)
    }

    /// Waits until the cluster has done something.
    pub(super) fn expect(&mut self, what: &str, holds: impl Fn() -> bool) -> anyhow::Result<()> {
        let end = Instant::now() + END_WITHIN;
        self.until(|| holds() || Instant::now() > end)?;
        anyhow::ensure!(
            Instant::now() <= end,
            "waited too long until {what}; the problems are {:?}",
            self.stage.gateways.problems()
        );
        self.stage.print(what);
        Ok(())
    }

    /// Waits for a condition. Meanwhile, faults end at their times, and nodes that have ended are restarted.
    pub(super) fn until(&mut self, holds: impl Fn() -> bool) -> anyhow::Result<()> {
        while !holds() {
            let is_due = |active: &ActiveFault| active.ends.is_some_and(|at| at <= Instant::now());
            while let Some(index) = self.active.iter().position(is_due) {
                self.end(index)?;
            }
            if let Some(exit) = self.cluster.restart_ended()? {
                self.stage.print(&exit);
            }
            std::thread::sleep(POLL_EVERY);
        }
        Ok(())
    }

    fn begin(&mut self, fault: Fault, lasting: Option<Duration>) -> anyhow::Result<()> {
        let (mut down, mut stopped) = (Vec::new(), None);
        let mut text = fault.to_string();

        match &fault {
            Fault::Kill(node) | Fault::Damage(node) => down.push(*node),
            Fault::KillActive => {
                let node = self.active_sequencer();
                text = format!("{text}, {node}");
                down.push(node);
            }
            Fault::KillAll => down.extend(Node::all(false)),
            Fault::Reboot(zone) => down.extend(zone.nodes()),
            Fault::Restart(node) => self.cluster.ask_to_end(*node)?,
            Fault::Pause(node) => stopped = self.cluster.pause(*node)?,
            Fault::Partition(_) | Fault::OneWay(..) | Fault::Cut(..) | Fault::Delay(..) => {}
            Fault::SlowDisk(node, bits_per_s) => self.cluster.set_rate(*node, Some(*bits_per_s))?,
            Fault::FullDisk(node) => self.cluster.fill(*node)?,
            Fault::ClockStep(node, by_s, drift) => self.cluster.set_clock(*node, *by_s, *drift)?,
        }

        for node in &down {
            self.cluster.kill(*node)?;
        }
        if let Fault::Damage(node) = &fault {
            self.cluster.damage(*node)?;
        }

        if let Some(lasting) = lasting {
            text = format!("{text}, for {:.1} s", lasting.as_secs_f64());
        }
        self.stage.print(&text);
        *self.counts.entry(fault.kind()).or_default() += 1;
        let ends = lasting.map(|lasting| Instant::now() + lasting);
        self.active.push(ActiveFault { fault, ends, down, stopped });
        self.update_links()
    }

    /// Ends the active fault with this index.
    fn end(&mut self, index: usize) -> anyhow::Result<()> {
        let active = self.active.remove(index);
        match &active.fault {
            Fault::Restart(node) => self.cluster.release(*node)?,
            Fault::Pause(node) => self.cluster.resume(*node, active.stopped)?,
            Fault::SlowDisk(node, _) => self.cluster.set_rate(*node, None)?,
            Fault::FullDisk(node) => self.cluster.make_room(*node)?,
            Fault::Kill(_)
            | Fault::KillActive
            | Fault::KillAll
            | Fault::Reboot(_)
            | Fault::Partition(_)
            | Fault::OneWay(..)
            | Fault::Cut(..)
            | Fault::Delay(..)
            | Fault::Damage(_)
            | Fault::ClockStep(..) => {}
        }

        for node in active.down {
            self.cluster.release(node)?;
        }
        self.update_links()
    }

    /// Updates the network, so that exactly the active faults are in effect. The worst one counts for a link.
    fn update_links(&mut self) -> anyhow::Result<()> {
        let nodes = self.stage.setup.nodes();
        let mut links: BTreeMap<(Node, Node), Link> = BTreeMap::new();
        for (direction, link) in self.active.iter().flat_map(|active| active.fault.links(&nodes)) {
            let worst = links.entry(direction).or_insert(link);
            *worst = link.max(*worst);
        }
        self.net.set_links(links)
    }

    /// The active sequencer, according to the engine that knows the latest epoch. If no engine names an
    /// active sequencer, returns the first sequencer.
    pub(super) fn active_sequencer(&self) -> Node {
        let statuses = self.stage.gateways.statuses();
        let latest = statuses.iter().flatten().max_by_key(|status| status.epoch);
        let mut sequencers = latest.into_iter().flat_map(|status| &status.sequencers);
        let active = sequencers.find(|sequencer| sequencer.role == SequencerRole::Active);

        let is_active = |node: &Node| active.is_some_and(|active| active.node == node.id());
        SEQUENCERS.into_iter().find(is_active).unwrap_or(SEQUENCERS[0])
    }
}
