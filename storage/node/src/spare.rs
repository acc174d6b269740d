//! A *spare*: a storage node that waits to become a member.
//!
//! A spare publishes its address, and answers requests for its status. It promises nothing and sends no data,
//! because the cluster does not count on its disk.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use halfmoon_meta::{NodeEntry, cluster, disks, nodes, versions};
use halfmoon_rdma::{Wire, wire};
use halfmoon_reactor::{Reactor, SharedReactor};
use halfmoon_transport::{Endpoint, EndpointOptions, Event, LaneId};
use halfmoon_wire::{Hello, Message, NodeStatus, Role as RoleKind};

use crate::data_dir::DataDir;
use crate::limits::SLEEP_MAX;
use crate::run::reactor_options;
use crate::{Config, NodeError};

/// How often the spare checks whether it has become a member.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Waits until the node is a member of the cluster. Returns `false` if `stop` was set before that.
///
/// # Errors
/// [`NodeError::NoLongerMember`] if the node or its directory has stored something before. It was replaced,
/// and its data is not needed.
pub(crate) fn wait(config: &Config, stop: &AtomicBool) -> Result<bool, NodeError> {
    let (node, cluster) = (config.role.node, config.role.cluster);
    let meta = &*config.meta;
    if cluster::read(meta)?.is_needed(node) {
        return Ok(true);
    }

    // The lock is held while the node waits, so that no other process uses the directory.
    let directory = DataDir::open(&config.role.data_dir)?;
    if directory.identity(node, cluster)?.is_some() || disks::find(meta, node)?.is_some() {
        return Err(NodeError::NoLongerMember { node });
    }

    let mut spare = Spare::start(config)?;
    versions::publish(meta, &spare.entry, config.versions)?;
    nodes::publish(meta, &spare.entry)?;
    tracing::info!(%node, address = %spare.entry.address,
        "a spare: `halfmoon node add {node}` or `halfmoon node replace OLD {node}` makes it a member");

    let mut next_check = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        spare.turn()?;
        if Instant::now() < next_check {
            continue;
        }

        next_check = Instant::now() + CHECK_EVERY;
        match cluster::read(meta) {
            Ok(info) if info.is_needed(node) => {
                // Another process with the same node number may have claimed a disk first.
                if disks::find(meta, node)?.is_some() {
                    nodes::withdraw(meta, &spare.entry)?;
                    return Err(NodeError::NoLongerMember { node });
                }
                tracing::info!(%node, "this spare has become a member");
                return Ok(true);
            }
            Ok(_) => {}
            Err(error) => error.log("it is not known whether this spare is a member"),
        }
    }

    if let Err(error) = nodes::withdraw(meta, &spare.entry) {
        tracing::warn!(%error, "the address stays published");
    }
    Ok(false)
}

/// A spare that answers requests for its status.
struct Spare {
    reactor: SharedReactor,
    endpoint: Endpoint<Wire>,
    /// What the spare has published about itself.
    entry: NodeEntry,
    cluster: u128,
}

impl Spare {
    fn start(config: &Config) -> Result<Self, NodeError> {
        let (node, cluster) = (config.role.node, config.role.cluster);
        let reactor = Reactor::shared(reactor_options(config))?;
        let incarnation = nodes::next_incarnation(&*config.meta, node)?;
        let hello = Hello { cluster, role: RoleKind::Storage, node, incarnation };
        let versions = config.versions;
        let options = EndpointOptions { versions, ..EndpointOptions::new(hello.to_bytes()) };

        let mut endpoint = Endpoint::new(wire(reactor.clone(), config.transport), options);
        let address = config.published(endpoint.listen(&config.listen)?)?;
        let entry = NodeEntry::new(RoleKind::Storage, node, incarnation, address);

        Ok(Self { reactor, endpoint, entry, cluster })
    }

    /// Answers what has arrived, and waits for the next message.
    fn turn(&mut self) -> Result<(), NodeError> {
        let cluster = self.cluster;
        let mut status_requests: Vec<LaneId> = Vec::new();
        let mut foreign_lanes = Vec::new();
        let turn = self.endpoint.poll(&mut |event| match event {
            Event::Up { lane, hello, .. } => {
                if Hello::parse(hello).is_ok_and(|hello| hello.cluster != cluster) {
                    foreign_lanes.push(lane);
                }
            }
            Event::Message { lane, bytes } => {
                if matches!(Message::parse(bytes), Ok(Message::AskStatus)) {
                    status_requests.push(lane);
                }
            }
            Event::Down { .. } | Event::Written { .. } | Event::Room { .. } => {}
        });

        let status = Message::Status(NodeStatus::default());
        for lane in status_requests {
            // A peer that does not accept the answer has gone, or asks again.
            self.endpoint.send(lane, &[&status.to_bytes()]).ok();
        }
        for lane in foreign_lanes {
            self.endpoint.close(lane);
        }

        self.endpoint.flush();
        let sleep = if turn.more { Duration::ZERO } else { SLEEP_MAX };
        self.reactor.borrow_mut().wait(sleep)?;
        Ok(())
    }
}
