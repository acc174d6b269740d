//! Drives the client. Each turn polls the network, applies what is committed, runs the tasks, and sends their
//! messages with one flush.

mod session;

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_index::Limits;
use halfmoon_transport::endpoint::MAX_HELLO_BYTES;
use halfmoon_transport::mailbox::DEFAULT_RING_BYTES;
use halfmoon_transport::{
    Access, Endpoint, EndpointOptions, ExposeError, ListenError, Memory, PeerLane, RegionId,
    Transport,
};
use halfmoon_wire::{Epoch, Hello, Incarnation, NodeId, Role, SeqNum, Versions, broken};

use crate::core::{Core, Ended};
use crate::directory::Directory;
use crate::executor::Executor;
use crate::log::Log;
use crate::state::State;
use session::Session;

/// The options of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's id.
    pub cluster: u128,
    /// [`Role::Engine`] to append, [`Role::Observer`] to read.
    pub role: Role,
    /// The node's number. No two engines have the same.
    pub node: NodeId,
    /// The node's incarnation. No earlier one has the same number.
    pub incarnation: Incarnation,
    /// The seed of the random numbers that add jitter to pauses, and spread reads over the storage nodes.
    pub seed: u64,
    /// How much memory the log and the appends may take.
    pub limits: Limits,
    /// The size of the ring into which each lane receives, in bytes.
    pub ring_bytes: usize,
    /// The lane versions that this node speaks.
    pub versions: Versions,
    /// The longest time between two look-ups, in ns. They show whether a storage node has a later twin.
    pub look_up_every_ns: u64,
}

/// A client of the log and of the state store. It owns the endpoint and the lanes. Its handles are used on
/// its thread.
pub struct Driver<T: Transport, D> {
    endpoint: Endpoint<T>,
    session: Session<D>,
    /// Whether the last turn has run no tasks.
    tasks_sat_out: bool,
}

/// When the next turn is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// Whether there is more to do now.
    pub busy: bool,
    /// When the next turn is due at the latest, in ns, even if nothing comes from the network.
    pub wake_at_ns: Option<u64>,
}

/// Counters of a client, since it began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Metrics {
    /// The current epoch.
    pub epoch: u64,
    /// The last position applied.
    pub applied: u64,
    /// Appends that were submitted.
    pub appends: u64,
    /// Appends without an answer.
    pub unanswered: u64,
    /// Appends that met a conflict.
    pub conflicts: u64,
    /// Records applied.
    pub records: u64,
    /// Records that were fetched from storage nodes, because they were no longer in memory.
    pub remote_records: u64,
    /// Requests to the state store.
    pub state_calls: u64,
    /// Requests that were sent again, or to another node.
    pub state_retries: u64,
    /// Reads of cells for which the nodes had different values.
    pub write_backs: u64,
    /// Lanes that went down.
    pub lanes_lost: u64,
    /// Epochs entered.
    pub epochs: u64,
}

impl Options {
    /// Options with the usual limits.
    #[must_use]
    pub fn new(cluster: u128, role: Role, node: NodeId, incarnation: Incarnation) -> Self {
        let limits = Limits::default();
        let seed = incarnation.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(node.0);
        let (ring_bytes, versions) = (DEFAULT_RING_BYTES, Versions::OURS);
        let look_up_every_ns = 2_000_000_000;
        Self {
            cluster,
            role,
            node,
            incarnation,
            seed,
            limits,
            ring_bytes,
            versions,
            look_up_every_ns,
        }
    }
}

impl<T: Transport, D: Directory> Driver<T, D> {
    /// A client that has no lanes yet.
    ///
    /// # Panics
    /// `ring_bytes` is not a valid size for a ring.
    #[must_use]
    pub fn new(transport: T, directory: D, options: &Options, now_ns: u64) -> Self {
        let Options {
            cluster, role, node, incarnation, seed, limits, ring_bytes, versions, ..
        } = *options;
        let hello = Hello { cluster, role, node, incarnation }.to_bytes();
        assert!(hello.len() <= MAX_HELLO_BYTES);
        let endpoint = Endpoint::new(transport, EndpointOptions { hello, ring_bytes, versions });
        let core = Core::new((node, incarnation), limits, seed, now_ns);
        Self { endpoint, session: Session::new(core, directory, options), tasks_sat_out: false }
    }

    /// The executor whose tasks each turn runs.
    #[must_use]
    pub fn executor(&self) -> Executor {
        self.core().executor.clone()
    }

    /// The log.
    #[must_use]
    pub fn log(&self) -> Log {
        Log(self.core().clone())
    }

    /// The state store.
    #[must_use]
    pub fn state(&self) -> State {
        State(self.core().clone())
    }

    /// Takes connections of other engines at `address`, and forwards the records of the log to them. Call
    /// this before the first turn. Returns the address with the actual port.
    ///
    /// # Errors
    /// The address cannot be used.
    pub fn forward_at(&mut self, address: &str) -> Result<String, ListenError> {
        let address = self.endpoint.listen(address)?;
        self.session.forward_at(address.clone());
        Ok(address)
    }

    /// Exposes memory to peers, for large values to land in.
    ///
    /// # Errors
    /// There are too many regions.
    pub fn expose(&mut self, memory: Arc<dyn Memory>) -> Result<RegionId, ExposeError> {
        self.endpoint.expose(memory, Access::Any)
    }

    /// Withdraws memory that was exposed.
    pub fn withdraw(&mut self, region: RegionId) {
        self.endpoint.withdraw(region);
    }

    /// The endpoint. A caller that waits for the network needs the endpoint's transport.
    pub fn endpoint_mut(&mut self) -> &mut Endpoint<T> {
        &mut self.endpoint
    }

    /// The lanes that are up: to sequencers, then to storage nodes, then to other engines.
    pub fn lanes(&self) -> impl Iterator<Item = PeerLane> {
        self.session.lanes().map(move |(role, node, lane)| {
            let carrier = self.endpoint.transport().carrier(lane);
            PeerLane { role, node, carrier }
        })
    }

    /// Does everything that can be done now. `now_ns` comes from a clock that does not go back.
    pub fn turn(&mut self, now_ns: u64) -> Pace {
        let Self { endpoint, session, tasks_sat_out } = self;
        let executor = session.core().executor.clone();
        executor.set_now(now_ns);

        let polled = endpoint.poll(&mut |event| session.handle(event));
        session.connect(endpoint);
        session.read_watermarks();
        let has_more_records = session.apply();
        // Other engines need their records to commit, and the tasks may take milliseconds. Messages leave
        // between two turns, so the tasks sit one turn out, but never two in a row.
        *tasks_sat_out = session.forward(endpoint)
            && (!*tasks_sat_out || broken!(ForwardingStarvesTasks))
            && !broken!(TasksDelayForwarding);
        let has_ready_tasks = *tasks_sat_out || executor.run_ready(now_ns);
        session.send(endpoint);
        endpoint.flush();

        let busy = polled.more || has_more_records || has_ready_tasks;
        Pace { busy, wake_at_ns: session.wake_at_ns() }
    }

    /// Ends the client: appends under way end as unknown, and all tasks are dropped.
    pub fn close(&mut self) {
        self.session.leave(&mut self.endpoint);
        self.core().end(Ended::Closed);
        let lanes: Vec<_> = self.endpoint.lanes().collect();
        for lane in lanes {
            self.endpoint.close(lane);
        }
        self.endpoint.flush();
        self.core().executor.clear();
    }

    /// The client's counters.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        let core = self.core();
        let (Epoch(epoch), SeqNum(applied)) = (core.epoch(), core.applied());
        let counts = &core.counts;
        Metrics {
            epoch,
            applied,
            appends: counts.appends.get(),
            unanswered: core.submissions.borrow().unanswered() as u64,
            conflicts: counts.conflicts.get(),
            records: counts.applied.get(),
            remote_records: counts.remote_records.get(),
            state_calls: counts.state_calls.get(),
            state_retries: counts.state_retries.get(),
            write_backs: counts.write_backs.get(),
            lanes_lost: counts.lanes_lost.get(),
            epochs: counts.epochs.get(),
        }
    }

    fn core(&self) -> &Rc<Core> {
        self.session.core()
    }
}

impl<T: Transport, D> Drop for Driver<T, D> {
    fn drop(&mut self) {
        // Tasks hold handles to the client, and the client holds the tasks. This breaks the reference cycle.
        self.session.core().end(Ended::Closed);
        self.session.core().executor.clear();
        self.session.core().observers.borrow_mut().clear();
    }
}

impl<T: Transport, D> fmt::Debug for Driver<T, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}
