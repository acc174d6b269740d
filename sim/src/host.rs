//! The machines of a simulated cluster. They run the real roles in a simulated environment.

pub(crate) mod engine;
pub(crate) mod sequencer;
pub(crate) mod storage;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use halfmoon_wire::NodeId;

use crate::check::Judge;
use crate::disk::Crash;
use crate::meta::SimMeta;
use crate::net::{Host, Net, SimTransport};
use crate::shared::Shared;
use crate::time::{Clock, WallClock};

/// The cluster's id.
pub(crate) const CLUSTER: u128 = 0x5eed;

/// What all machines share. Clones are handles to the same environment.
#[derive(Clone)]
pub(crate) struct Env {
    pub(crate) seed: u64,
    pub(crate) shared: Rc<Shared>,
    pub(crate) net: Net,
    pub(crate) meta: SimMeta,
    pub(crate) judge: Judge,
    /// The `Instant` that stands for virtual time zero. Only differences to it mean anything.
    pub(crate) base: Instant,
    /// The machine of each *site*, if it is known. A site is an endpoint of the network. Each process of a
    /// node has one.
    sites: Rc<RefCell<Vec<Option<usize>>>>,
}

/// What tells one machine from the others.
pub(crate) struct Identity {
    /// The machine's number.
    pub(crate) machine: usize,
    /// The node that runs there.
    pub(crate) node: NodeId,
    /// The machine's address in the network.
    pub(crate) host: Host,
    pub(crate) clock: Clock,
    pub(crate) wall_clock: WallClock,
}

/// The result of a machine's turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TurnResult {
    /// The next turn is at this time, or earlier if something arrives.
    SleepUntil(u64),
    /// The machine's process has ended.
    Died,
}

/// A machine of the cluster, up or down.
pub(crate) trait Machine {
    /// The machine's address in the network.
    fn host(&self) -> Host;

    /// Whether the machine's process runs.
    fn is_up(&self) -> bool;

    /// Starts the machine's process. Returns `false` if the start has failed and has to be tried again.
    fn start(&mut self) -> bool;

    /// Runs one turn of the node's event loop.
    fn turn(&mut self) -> TurnResult;

    /// Ends the machine's process.
    fn crash(&mut self, crash: Crash);
}

impl Env {
    pub(crate) fn new(seed: u64, shared: Rc<Shared>, net: Net, judge: Judge) -> Self {
        let meta = SimMeta::new(seed);
        let sites = Rc::default();
        Self { seed, shared, net, meta, judge, base: Instant::now(), sites }
    }

    pub(crate) fn now(&self) -> u64 {
        self.shared.now()
    }

    /// Makes the transport of a new process on a machine.
    pub(crate) fn transport(&self, machine: usize, host: Host) -> SimTransport {
        let transport = self.net.transport(host);
        let mut sites = self.sites.borrow_mut();
        let len = sites.len().max(transport.site() + 1);
        sites.resize(len, None);
        sites[transport.site()] = Some(machine);
        transport
    }

    /// The machine that a site of the network belongs to, if it is known.
    pub(crate) fn owner(&self, site: usize) -> Option<usize> {
        self.sites.borrow().get(site).copied().flatten()
    }
}

/// The address on which a host listens. The network chooses the port.
pub(crate) fn listen_at(host: Host) -> String {
    format!("10.0.0.{}:0", host.0)
}
