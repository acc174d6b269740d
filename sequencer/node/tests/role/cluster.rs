//! Several sequencers that share their storage nodes and a metadata store. The test plays the storage nodes
//! and the store.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use halfmoon_reactor::{Options as ReactorOptions, Reactor, SharedReactor};
use halfmoon_sequencer::{ActiveSequencer, ClusterView, Now, Request, Role};
use halfmoon_tcp::Tcp;
use halfmoon_wire::{Epoch, NodeId, Role as WireRole, SeqNum};

use crate::peers::*;

pub const SECOND: NodeId = NodeId(11);
pub const THIRD: NodeId = NodeId(12);

pub struct Cluster {
    pub reactor: SharedReactor,
    pub storage: Vec<Storage>,
    pub processes: BTreeMap<NodeId, Process>,
    /// The connections of the engine.
    pub engines: Vec<Client>,
    pub store: Store,
    /// The sequencer that is cut off from storage: it is told no addresses of storage nodes.
    pub cut_off: Option<NodeId>,
    pub now: Now,
}

/// A sequencer's process.
pub struct Process {
    pub role: Role<Tcp>,
    pub address: String,
    /// Whether the process is alive but does nothing.
    pub is_paused: bool,
}

/// What the metadata store has.
pub struct Store {
    /// The last epoch.
    pub epoch: u64,
    /// The sequencer that took the last epoch.
    pub active: NodeId,
    /// The addresses of all sequencers.
    pub addresses: BTreeMap<NodeId, String>,
    /// Whether the store does not answer lookups of the active sequencer.
    pub is_slow: bool,
    /// The sequencers whose lookups were not answered.
    pub waiting: Vec<NodeId>,
    /// All requests for the next epoch, in order.
    pub epoch_requests: Vec<EpochRequest>,
    /// The storage nodes whose disks were reported as old.
    pub old_disks: Vec<NodeId>,
    /// Whether a sequencer has ended the cluster.
    pub has_ended: bool,
}

/// The request of a sequencer to take the next epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochRequest {
    pub node: NodeId,
    /// The last epoch that the sequencer knew of.
    pub after: u64,
}

impl Cluster {
    /// A cluster whose first sequencer is active.
    pub fn new() -> Self {
        Self::with_window(WINDOW_BYTES)
    }

    pub fn with_window(window_bytes: usize) -> Self {
        let reactor = Reactor::shared(ReactorOptions::default()).unwrap();
        let storage = STORAGE.map(|node| Storage::new(&reactor, node)).into();
        let (mut role, address) = start_standby(&reactor, FIRST, window_bytes);
        role.begin_epoch(new_epoch(1));
        let store = Store {
            epoch: 1,
            active: FIRST,
            addresses: BTreeMap::from([(FIRST, address.clone())]),
            is_slow: false,
            waiting: vec![],
            epoch_requests: vec![],
            old_disks: vec![],
            has_ended: false,
        };

        let first = Process { role, address, is_paused: false };
        let mut cluster = Self {
            reactor,
            storage,
            processes: BTreeMap::from([(FIRST, first)]),
            engines: vec![],
            store,
            cut_off: None,
            now: Now { mono_ns: 1, wall_ns: 1 },
        };
        cluster.wait_until_open(FIRST);
        cluster
    }

    /// Starts a sequencer, which finds the active one.
    pub fn start(&mut self, node: NodeId) {
        let (role, address) = start_standby(&self.reactor, node, WINDOW_BYTES);
        self.store.addresses.insert(node, address.clone());
        self.processes.insert(node, Process { role, address, is_paused: false });
    }

    /// Adds a standby, and waits until it has learned the whole log.
    pub fn add_standby(&mut self, node: NodeId) {
        self.start(node);
        self.wait_until_learned(node);
    }

    pub fn kill(&mut self, node: NodeId) {
        self.processes.remove(&node);
    }

    pub fn pause(&mut self, node: NodeId) {
        self.processes.get_mut(&node).unwrap().is_paused = true;
    }

    pub fn resume(&mut self, node: NodeId) {
        self.processes.get_mut(&node).unwrap().is_paused = false;
    }

    pub fn role(&mut self, node: NodeId) -> &mut Role<Tcp> {
        &mut self.processes.get_mut(&node).unwrap().role
    }

    /// Connects an engine to a sequencer. Returns the index of the connection in `engines`.
    pub fn connect_engine(&mut self, sequencer: NodeId) -> usize {
        let address = self.processes[&sequencer].address.clone();
        let engine = hello(WireRole::Engine, ENGINE, 1);
        self.engines.push(Client::new(&self.reactor, &address, &engine));
        let index = self.engines.len() - 1;
        self.wait_until(|cluster| cluster.engines[index].welcomes() > 0);
        index
    }

    /// Lets a node of the cluster with this id greet a sequencer, which turns it away.
    pub fn greet_from(&mut self, cluster: u128, sequencer: NodeId) {
        let address = self.processes[&sequencer].address.clone();
        let stranger = halfmoon_wire::Hello { cluster, ..hello(WireRole::Engine, ENGINE, 1) };
        self.engines.push(Client::new(&self.reactor, &address, &stranger));
        self.wait_until(|cluster| cluster.engines.last().unwrap().is_down);
    }

    /// Answers a request of a sequencer, as its metadata thread does.
    pub fn answer(&mut self, node: NodeId, request: Request) {
        let (now, view) = (self.now, self.store.view());
        match request {
            Request::FindStorageNode(storage) => {
                let index = STORAGE.iter().position(|id| *id == storage).unwrap();
                let address = self.storage[index].address.clone();
                let answer = (self.cut_off != Some(node)).then_some(&*address);
                self.role(node).note_storage_address(now, storage, answer);
            }
            Request::FindActiveSequencer if self.store.is_slow => self.store.waiting.push(node),
            Request::FindActiveSequencer => self.role(node).note_view(now, view),
            Request::TakeEpoch { after: Epoch(after) } => {
                self.store.epoch_requests.push(EpochRequest { node, after });
                if after == self.store.epoch {
                    (self.store.epoch, self.store.active) = (after + 1, node);
                    self.role(node).begin_epoch(new_epoch(after + 1));
                } else {
                    self.role(node).note_view(now, view);
                }
            }
            Request::ReportOldDisk(storage, _) => self.store.old_disks.push(storage),
            Request::EndCluster => self.store.has_ended = true,
            Request::Publish | Request::MarkMembersCommitted(_) => {}
        }
    }

    /// Lets every process that is not paused do one turn.
    pub fn turn(&mut self) {
        for storage in &mut self.storage {
            storage.now_ns = self.now.mono_ns;
            storage.turn();
        }
        self.engines.iter_mut().for_each(Client::turn);

        let mut requests = Vec::new();
        for (node, process) in &mut self.processes {
            if process.is_paused {
                continue;
            }
            if process.role.turn(self.now).is_err() {
                process.role.stand_by();
            }
            while let Some(request) = process.role.next_request() {
                requests.push((*node, request));
            }
        }
        for (node, request) in requests {
            self.answer(node, request);
        }

        self.reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
    }

    pub fn turns(&mut self, count: usize) {
        (0..count).for_each(|_| self.turn());
    }

    /// Lets time pass, while the main threads keep running.
    pub fn pass_time(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now.mono_ns += 10 * MS;
            self.turns(3);
        }
    }

    /// Lets time pass. Once a second, every sequencer learns the highest epoch, as from its metadata thread.
    pub fn pass_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.pass_time(1000);
            let epoch = Epoch(self.store.epoch);
            for process in self.processes.values_mut() {
                process.role.note_taken_epoch(epoch);
            }
        }
    }

    pub fn wait_until(&mut self, mut is_done: impl FnMut(&mut Self) -> bool) {
        let end = Instant::now() + Duration::from_secs(20);
        while !is_done(self) {
            let processes = self.processes.values();
            let status: Vec<_> = processes.map(|process| process.role.status()).collect();
            assert!(Instant::now() < end, "the test timed out: {status:?}");
            self.turn();
        }
    }

    /// Like [`Self::wait_until`], but time passes in steps of 10 ms.
    pub fn wait_while_time_passes(&mut self, mut is_done: impl FnMut(&mut Self) -> bool) {
        self.wait_until(|cluster| {
            cluster.now.mono_ns += 10 * MS;
            is_done(cluster)
        });
    }

    /// Makes all storage nodes hang.
    pub fn hang_storage(&mut self) {
        self.storage.iter_mut().for_each(|node| node.is_hanging = true);
    }

    /// Ends the effect of [`Self::hang_storage`].
    pub fn resume_storage(&mut self) {
        self.storage.iter_mut().for_each(|node| node.is_hanging = false);
    }

    /// Waits until this sequencer is active, and its opening record is committed.
    pub fn wait_until_open(&mut self, node: NodeId) {
        self.wait_until(|cluster| {
            let status = cluster.role(node).status();
            status.is_open && status.committed > SeqNum::ZERO
        });
    }

    /// Waits until this standby has learned the whole log of the active sequencer.
    pub fn wait_until_learned(&mut self, node: NodeId) {
        self.wait_until(|cluster| {
            let active = cluster.store.active;
            let status = cluster.role(active).status();
            let standby = cluster.role(node).status().standby;
            cluster.now.mono_ns += MS;
            standby.is_some_and(|standby| {
                standby.watched == Some(active)
                    && standby.learned == status.tail
                    && standby.committed == status.committed
            })
        });
    }

    /// How many times the log of any storage node was read for a takeover.
    pub fn recovery_reads(&self) -> usize {
        self.storage.iter().map(|storage| storage.recovery_reads).sum()
    }

    /// How many times standbys have read the log of any storage node.
    pub fn standby_reads(&self) -> usize {
        self.storage.iter().map(|storage| storage.standby_reads).sum()
    }
}

impl Store {
    fn view(&self) -> ClusterView {
        let address = self.addresses.get(&self.active).cloned();
        let active = ActiveSequencer { node: self.active, address };
        ClusterView { epoch: Epoch(self.epoch), active: Some(active), members: STORAGE.to_vec() }
    }
}
