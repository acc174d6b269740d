//! Lets benchmarks kill, stop, cut off and replace the nodes that a supervisor runs.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_api::Credentials;
use halfmoon_meta::{NodeEntry, cluster, disks, nodes};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Pid, Signal};

use super::{Kind, Node, Shared};
use crate::http::Server;
use crate::local::layout;
use crate::local::partition::{Cut, CutDirection};
use crate::{Cluster, Joining, LaneTraffic, Part, engine_server};

impl Shared {
    /// Calls `act` with the node of a part.
    fn with_node<R>(
        &self,
        part: Part,
        act: impl FnOnce(&mut Node) -> anyhow::Result<R>,
    ) -> anyhow::Result<R> {
        let id = self.id_of(part)?;
        let mut nodes = self.lock();
        act(nodes.by_id.get_mut(&id).context("no such node")?)
    }

    /// The node of a part.
    fn id_of(&self, part: Part) -> anyhow::Result<NodeId> {
        match part {
            Part::Engine(index) => Ok(layout::engine(u32::try_from(index)?)),
            Part::Storage(index) => cluster::read(&*self.opened.meta)?
                .members
                .nodes()
                .get(index)
                .copied()
                .context("no such storage node"),
            Part::Sequencer => self.active_sequencer().context("no sequencer is active"),
        }
    }
}

impl Cluster for Shared {
    fn engines(&self) -> usize {
        self.lock().by_id.values().filter(|node| node.kind == Kind::Engine).count()
    }

    fn gateway(&self, engine: usize) -> Option<Server> {
        let id = layout::engine(u32::try_from(engine).ok()?);
        let entry = nodes::find(&*self.opened.meta, Role::Engine, id).ok()??;
        engine_server(&Credentials::own(), &entry, entry.gateway?).ok()
    }

    fn directory(&self) -> Option<&Path> {
        Some(self.layout.root())
    }

    fn kill_for(&self, part: Part, down: Duration) -> anyhow::Result<()> {
        self.with_node(part, |node| {
            node.held_until = Instant::now() + down;
            Ok(node.running()?.kill()?)
        })
    }

    fn pause(&self, part: Part) -> anyhow::Result<u32> {
        self.with_node(part, |node| {
            let pid = node.running()?.id();
            anyhow::ensure!(signal(pid, Signal::STOP), "process {pid} is gone");
            Ok(pid)
        })
    }

    fn resume(&self, pid: u32) -> anyhow::Result<()> {
        anyhow::ensure!(signal(pid, Signal::CONT), "process {pid} is gone");
        Ok(())
    }

    fn cut(&self, part: Part, direction: CutDirection) -> anyhow::Result<bool> {
        let Some(relays) = &self.relays else { return Ok(false) };
        relays.set_cut(Some(Cut { node: self.id_of(part)?, direction }));
        Ok(true)
    }

    fn heal(&self) {
        self.relays.iter().for_each(|relays| relays.set_cut(None));
    }

    fn lose_storage(&self, index: usize) -> anyhow::Result<u32> {
        let members = cluster::read(&*self.opened.meta)?.members.nodes();
        let node = *members.get(index).context("no such storage node")?;
        let directory = self.layout.node(Kind::Storage.name(), node);
        remove(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;

        // The node may have ended by itself, because its directory is gone.
        if let Err(error) =
            self.with_node(Part::Storage(index), |node| Ok(node.running()?.kill()?))
        {
            tracing::debug!(%error, %node, "the node was not killed");
        }
        Ok(node.0)
    }

    fn replace_storage(&self, old: u32) -> anyhow::Result<u32> {
        let meta = &*self.opened.meta;
        let (info, have_served) = (cluster::read(meta)?, disks::list(meta)?);
        let is_spare = |entry: &NodeEntry| {
            let node = entry.node();
            entry.role() == Role::Storage && !info.is_needed(node) && !have_served.contains(&node)
        };

        let new = nodes::list(meta)?.into_iter().find(is_spare).context("no spare runs")?.node();
        cluster::replace_member(meta, NodeId(old), new)?;
        Ok(new.0)
    }

    fn joining(&self, node: u32) -> anyhow::Result<Joining> {
        Ok(Joining::of(&cluster::read(&*self.opened.meta)?, NodeId(node)))
    }

    fn lane_traffic(&self) -> Option<LaneTraffic> {
        let nodes = self.lock();
        let mut total = nodes.past_traffic;
        for node in nodes.by_id.values() {
            if let Some(traffic) = self.traffic_of(node) {
                total.add(traffic);
            }
        }
        Some(total)
    }

    fn kill_process(&self, pid: u32) -> bool {
        signal(pid, Signal::KILL)
    }
}

/// The most tries to remove a directory while its node still writes to it.
const REMOVALS_MAX: usize = 100;

/// Removes a directory, even if its node creates a new file there meanwhile.
fn remove(directory: &Path) -> std::io::Result<()> {
    for _ in 1..REMOVALS_MAX {
        match std::fs::remove_dir_all(directory) {
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
            removed => return removed,
        }
    }
    std::fs::remove_dir_all(directory)
}

/// Sends a signal to a process. Returns `false` if there is no such process.
fn signal(pid: u32, signal: Signal) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| rustix::process::kill_process(pid, signal).is_ok())
}
