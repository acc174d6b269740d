//! Calls the metadata store on a thread of its own, because these calls block, and the main thread must not
//! wait for them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use halfmoon_meta::marks::{self, Mark};
use halfmoon_meta::{
    ClusterError, ClusterInfo, MemberSet, MetaStore, NodeEntry, Publisher, Witness, cluster,
    health, nodes, versions,
};
use halfmoon_reactor::Waker;
use halfmoon_wire::{Epoch, Incarnation, NodeId, Role, Versions};

use crate::host::{ActiveSequencer, ClusterView, NewEpoch, Request};

/// The time between two rounds. In each round, the thread checks whether another sequencer has taken an
/// epoch, and tries failed requests again.
const ROUND_EVERY: Duration = Duration::from_secs(1);

/// How often the thread looks for problems of the store. Each look writes to it.
const PROBLEMS_EVERY: Duration = Duration::from_secs(10);

/// A version becomes active once all nodes have spoken it for this long. Before that, a node that is down for
/// a moment may come back with an older release.
const VERSION_AFTER: Duration = Duration::from_secs(10);

/// How long the first sequencer of a new cluster waits before it chooses the version. Nodes that start at the
/// same time may be held at an older one.
const FIRST_VERSION_AFTER: Duration = Duration::from_secs(1);

/// A result for the main thread.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The address of a storage node. `None` if it is not known.
    StorageAddress { node: NodeId, address: Option<String> },
    /// The active sequencer and the members.
    View(ClusterView),
    /// This sequencer has taken the epoch.
    EpochTaken(NewEpoch),
    /// The store has failed. So the sequencer could not look up the active one, or could not take the epoch.
    StoreFailed,
    /// Another sequencer has taken this epoch.
    Deposed { by: Epoch },
    /// The lane version that is active from now on.
    NewVersion(u16),
    /// The disk marks of the storage nodes.
    Marks(Vec<(NodeId, Mark)>),
    /// How many problems the store has or shows.
    Problems(usize),
    /// This process has to end, because another one has its number.
    Twin(ClusterError),
    /// This process has to end, because its cluster has.
    Ended,
}

/// The handle of the thread. Dropping it withdraws this node's address and ends the thread.
#[derive(Debug)]
pub(crate) struct MetaThread {
    requests: Option<Sender<Request>>,
    notices: Receiver<Notice>,
    thread: Option<JoinHandle<()>>,
}

/// The state of the thread.
pub(crate) struct MetaWorker {
    store: Arc<dyn MetaStore>,
    waker: Waker,
    cluster: u128,
    node: NodeId,
    /// The address that this node publishes.
    address: SocketAddr,
    /// The versions that this node speaks.
    versions: Versions,
    /// A version that is newer than the active one, and that all nodes speak.
    next_version: Option<NextVersion>,
    /// The entry that this sequencer keeps in the store, once it has read the epoch.
    entry: Option<NodeEntry>,
    publisher: Publisher,
    witness: Witness,
    /// The last epoch that this sequencer has taken. `None` once that epoch is over.
    own_epoch: Option<OwnEpoch>,
    /// The last known addresses of storage nodes.
    storage_addresses: BTreeMap<NodeId, SocketAddr>,
    /// When the problems of the store were last listed, and what they were.
    problems: (Instant, Vec<String>),
}

/// A version that waits to become the active one.
#[derive(Clone, Copy)]
struct NextVersion {
    version: u16,
    /// The time since which all nodes have spoken the version.
    since: Instant,
}

/// An epoch that this sequencer has taken.
#[derive(Clone, Copy)]
struct OwnEpoch {
    epoch: Epoch,
    /// The version of the member set with which the epoch began.
    members_version: u64,
}

impl MetaThread {
    pub(crate) fn start(worker: MetaWorker) -> std::io::Result<Self> {
        let (requests, incoming) = channel();
        let (outgoing, notices) = channel();
        let thread = std::thread::Builder::new()
            .name("sequencer-meta".into())
            .spawn(move || worker.run(&incoming, &outgoing))?;
        Ok(Self { requests: Some(requests), notices, thread: Some(thread) })
    }

    /// Sends a request to the thread. Its result is a notice.
    pub(crate) fn ask(&self, request: Request) {
        if let Some(requests) = &self.requests {
            // The thread only ends after this sender is dropped.
            requests.send(request).ok();
        }
    }

    pub(crate) fn next_notice(&self) -> Option<Notice> {
        self.notices.try_recv().ok()
    }
}

impl Drop for MetaThread {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

impl MetaWorker {
    pub(crate) fn new(
        store: Arc<dyn MetaStore>,
        waker: Waker,
        (cluster, node): (u128, NodeId),
        address: SocketAddr,
        versions: Versions,
    ) -> Self {
        Self {
            store,
            waker,
            cluster,
            node,
            address,
            versions,
            next_version: None,
            entry: None,
            publisher: Publisher::default(),
            witness: Witness::new(cluster),
            own_epoch: None,
            storage_addresses: BTreeMap::new(),
            problems: (Instant::now(), Vec::new()),
        }
    }

    fn run(mut self, requests: &Receiver<Request>, notices: &Sender<Notice>) {
        // Other nodes have to find this sequencer once it takes over. So its address is published beforehand.
        self.keep_published(notices);

        // Requests that are tried again: at most one `Publish` and one `MarkMembersCommitted`.
        let mut unfinished: Vec<Request> = Vec::new();
        let mut next_round = Instant::now() + ROUND_EVERY;
        loop {
            if next_round <= Instant::now() {
                next_round = Instant::now() + ROUND_EVERY;
                unfinished.retain(|request| !self.carry_out(*request));
                self.keep_published(notices);
                self.check_cluster(notices);
                let witnessed = self.witness.look(&*self.store);
                witnessed.unwrap_or_else(|error| error.log("the store may have gone back"));
                self.send_marks(notices);
                self.look_for_problems(notices);
            }

            match requests.recv_timeout(next_round.saturating_duration_since(Instant::now())) {
                Ok(Request::FindStorageNode(node)) => {
                    let notice = self.find_storage_node(node);
                    self.send(notices, notice);
                }
                Ok(Request::FindActiveSequencer) => {
                    let notice = self.read_view();
                    self.send(notices, notice);
                }
                Ok(Request::TakeEpoch { after }) => {
                    unfinished.clear();
                    self.keep_published(notices);
                    let notice = self.take_epoch(after);
                    self.send_marks(notices);
                    self.send(notices, notice);
                }
                Ok(Request::ReportOldDisk(node, incarnation)) => {
                    let reported = marks::report_old(&*self.store, self.cluster, node, incarnation);
                    reported.unwrap_or_else(|error| error.log("an old disk is not reported yet"));
                }
                Ok(Request::EndCluster) => {
                    let ended = cluster::end(&*self.store, self.cluster);
                    ended.unwrap_or_else(|error| error.log("other nodes may go on"));
                }
                Ok(request @ (Request::Publish | Request::MarkMembersCommitted(_))) => {
                    unfinished.push(request);
                    unfinished.retain(|request| !self.carry_out(*request));
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }

        if let Some(entry) = &self.entry
            && let Err(error) = nodes::withdraw(&*self.store, entry)
        {
            tracing::warn!(%error, "the sequencer's address stays published");
        }
    }

    fn send(&self, notices: &Sender<Notice>, notice: Notice) {
        if notices.send(notice).is_ok() {
            self.waker.wake();
        }
    }

    fn send_marks(&self, notices: &Sender<Notice>) {
        match marks::list(&*self.store, self.cluster) {
            Ok(marks) => self.send(notices, Notice::Marks(marks)),
            Err(error) => error.log("the disk marks of the storage nodes are not known"),
        }
    }

    /// Logs each new problem of the store, and counts all of them, if that is due.
    fn look_for_problems(&mut self, notices: &Sender<Notice>) {
        if self.problems.0.elapsed() < PROBLEMS_EVERY {
            return;
        }
        self.problems.0 = Instant::now();
        // A store that does not answer has a metric of its own.
        let Ok(mut problems) = health::problems(&*self.store, self.cluster) else { return };
        // A takeover must not wait for a member that hangs.
        problems.extend(health::problems_of_members(&*self.store, Duration::ZERO));
        for problem in problems.iter().filter(|problem| !self.problems.1.contains(problem)) {
            tracing::warn!("{problem}");
        }
        self.send(notices, Notice::Problems(problems.len()));
        self.problems.1 = problems;
    }

    /// Reads the record of this sequencer's cluster. A store that has lost it may have got another one.
    fn read_cluster(&self) -> Result<ClusterInfo, ClusterError> {
        let info = cluster::read(&*self.store)?;
        let found = info.id();
        if found == self.cluster { Ok(info) } else { Err(ClusterError::Exists { found }) }
    }

    /// Looks up the address of a storage node. If the store fails, the last known address is used.
    fn find_storage_node(&mut self, node: NodeId) -> Notice {
        match nodes::find(&*self.store, Role::Storage, node) {
            Ok(Some(entry)) => {
                self.storage_addresses.insert(node, entry.address);
            }
            // A store that has lost the cluster knows no addresses.
            Ok(None) if self.read_cluster().is_err() => {}
            Ok(None) => {
                self.storage_addresses.remove(&node);
            }
            Err(error) => {
                error.log(&format!("storage node {node} is expected at its last known address"));
            }
        }
        let address = self.storage_addresses.get(&node).map(ToString::to_string);
        Notice::StorageAddress { node, address }
    }

    fn read_view(&self) -> Notice {
        match self.read_cluster().and_then(|info| view(&*self.store, &info)) {
            Ok(view) => Notice::View(view),
            Err(error) => {
                error.log("the active sequencer is not known");
                Notice::StoreFailed
            }
        }
    }

    fn take_epoch(&mut self, after: Epoch) -> Notice {
        let chosen = self.read_cluster().and_then(|info| self.choose_first_version(&info));
        match chosen.and_then(|()| cluster::take_epoch(&*self.store, self.node, after)) {
            Ok(info) => self.note_epoch(&info),
            Err(error @ ClusterError::EpochTaken { .. }) => {
                tracing::info!(%error, "another sequencer was faster");
                self.read_view()
            }
            Err(error) => {
                error.log("no epoch could be taken");
                Notice::StoreFailed
            }
        }
    }

    /// Gives a new cluster its first version, unless it has one.
    fn choose_first_version(&self, info: &ClusterInfo) -> Result<(), ClusterError> {
        let newest = self.versions.newest();
        if !info.awaits_first_version() {
            return Ok(());
        }

        if newest > self.versions.oldest() {
            std::thread::sleep(FIRST_VERSION_AFTER);
        }
        versions::choose_first(&*self.store, newest)
    }

    /// Notes that this sequencer has taken the last epoch.
    fn note_epoch(&mut self, info: &ClusterInfo) -> Notice {
        let (epoch, members_version) = (info.epoch(), info.members.version);
        self.own_epoch = Some(OwnEpoch { epoch, members_version });
        let member_sets = info.recovery_sets().map(MemberSet::nodes).collect();
        Notice::EpochTaken(NewEpoch { epoch, member_sets, version: info.lane_version })
    }

    /// Publishes the address of this node, unless the store has it.
    fn keep_published(&mut self, notices: &Sender<Notice>) {
        let published = self.read_cluster().and_then(|info| {
            let epoch = self.entry.as_ref().map_or(info.epoch(), |it| Epoch(it.incarnation().0));
            self.publish(epoch)
        });
        match published {
            Ok(()) | Err(ClusterError::NoCluster | ClusterError::Exists { .. }) => {}
            Err(twin @ ClusterError::Twin { .. }) => self.send(notices, Notice::Twin(twin)),
            Err(ClusterError::Ended) => self.send(notices, Notice::Ended),
            Err(error) => error.log("the sequencer's address is not published"),
        }
    }

    fn publish(&mut self, epoch: Epoch) -> Result<(), ClusterError> {
        let entry = NodeEntry::new(Role::Sequencer, self.node, Incarnation(epoch.0), self.address);
        self.publisher.publish(&*self.store, self.entry.insert(entry), self.versions)
    }

    /// Carries out a `Publish` or a `MarkMembersCommitted` for this sequencer's epoch. Returns whether the
    /// request is finished. If not, the caller tries it again.
    fn carry_out(&mut self, request: Request) -> bool {
        let Some(OwnEpoch { epoch, members_version }) = self.own_epoch else { return true };
        let result = match request {
            Request::Publish => self.publish(epoch),
            // The request is of an earlier epoch, and by now another member set is in effect.
            Request::MarkMembersCommitted(committed_in) if committed_in != epoch => Ok(()),
            Request::MarkMembersCommitted(_) => {
                cluster::mark_committed(&*self.store, members_version, epoch).map(drop)
            }
            Request::FindStorageNode(_)
            | Request::FindActiveSequencer
            | Request::TakeEpoch { .. }
            | Request::ReportOldDisk(..)
            | Request::EndCluster => Ok(()),
        };

        match result {
            Ok(()) => true,
            // Another sequencer has taken over. This one learns that from the promises of storage nodes, or
            // from the next check of the epoch. The next round reports a twin.
            Err(ClusterError::Twin { .. } | ClusterError::MembersSuperseded { .. }) => true,
            Err(error) => {
                error.log(&format!("{request:?} is tried again"));
                false
            }
        }
    }

    /// Checks whether another sequencer has taken over, and whether other members were proposed. New members
    /// come into effect with a new epoch, which the active sequencer takes.
    fn check_cluster(&mut self, notices: &Sender<Notice>) {
        let Some(own) = self.own_epoch else { return };
        let info = match self.read_cluster() {
            Ok(info) => info,
            // This is among the problems that are logged once.
            Err(ClusterError::NoCluster | ClusterError::Exists { .. }) => return,
            Err(error) => {
                return error.log("it is not known whether another sequencer has taken over");
            }
        };

        if info.epoch() > own.epoch {
            self.own_epoch = None;
            self.send(notices, Notice::Deposed { by: info.epoch() });
            return;
        }

        if info.members.version > own.members_version {
            let proposed: Vec<u32> = info.members.nodes().iter().map(|node| node.0).collect();
            tracing::info!(?proposed, "the members change: this sequencer begins a new epoch");
            match cluster::take_epoch(&*self.store, self.node, own.epoch) {
                Ok(info) => {
                    let notice = self.note_epoch(&info);
                    self.send_marks(notices);
                    self.send(notices, notice);
                }
                // If another sequencer has taken the epoch, the next check finds that out.
                Err(error) => error.log("no epoch could be taken"),
            }
            return;
        }

        match self.raise_version(&info, Instant::now()) {
            Ok(Some(version)) => {
                tracing::info!(version, "all nodes speak this version, and use it from now on");
                self.send(notices, Notice::NewVersion(version));
            }
            Ok(None) => {}
            Err(error) => error.log("the active version stays as it is"),
        }
    }

    /// Raises the active version of the cluster, if all nodes have spoken a newer one for long enough.
    /// Returns the new version if it did.
    fn raise_version(
        &mut self,
        info: &ClusterInfo,
        now: Instant,
    ) -> Result<Option<u16>, ClusterError> {
        if info.lane_version >= self.versions.newest() {
            return Ok(None);
        }

        let version = versions::spoken_by_all(&*self.store, info)?.min(self.versions.newest());
        if version <= info.lane_version {
            self.next_version = None;
            return Ok(None);
        }

        let known = self.next_version.filter(|next| next.version == version);
        let next = known.unwrap_or(NextVersion { version, since: now });
        self.next_version = Some(next);
        if now.saturating_duration_since(next.since) < VERSION_AFTER {
            return Ok(None);
        }

        cluster::raise_version(&*self.store, info.epoch(), version).map(Some)
    }
}

/// Reads which sequencer is active, and where.
fn view(store: &dyn MetaStore, info: &ClusterInfo) -> Result<ClusterView, ClusterError> {
    let active = match &info.holder {
        None => None,
        Some(holder) => {
            let node = holder.node();
            let entry = nodes::find(store, Role::Sequencer, node)?;
            let address = entry.map(|entry| entry.address.to_string());
            Some(ActiveSequencer { node, address })
        }
    };
    Ok(ClusterView { epoch: info.epoch(), active, members: info.members.nodes() })
}

#[cfg(test)]
mod tests {
    use halfmoon_meta::{Durability, FileStore};
    use halfmoon_reactor::{Options, Reactor};

    use super::*;

    #[test]
    fn while_the_store_fails_the_last_known_address_of_a_storage_node_is_used() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Arc::new(FileStore::open(scratch.path()).unwrap());
        let members = [1, 2, 3].map(NodeId);
        cluster::create(&*store, 7, Durability::Flush, &members).unwrap();
        let reactor = Reactor::shared(Options::default()).unwrap();
        let waker = reactor.borrow().waker();
        let address: SocketAddr = "127.0.0.1:7".parse().unwrap();
        let mut worker =
            MetaWorker::new(store.clone(), waker, (7, NodeId(10)), address, Versions::OURS);
        let mut find = |node| {
            let Notice::StorageAddress { address, .. } = worker.find_storage_node(node) else {
                unreachable!("this request has no other answer")
            };
            address
        };

        let entry = NodeEntry::new(Role::Storage, NodeId(1), Incarnation(1), address);
        nodes::publish(&*store, &entry).unwrap();
        assert_eq!(find(NodeId(1)), Some(address.to_string()));

        // Damages all files of the store.
        let mut folders = vec![scratch.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() { folders.push(path) } else { std::fs::write(path, "?").unwrap() }
            }
        }
        assert!(nodes::find(&*store, Role::Storage, NodeId(1)).is_err());
        assert_eq!(find(NodeId(1)), Some(address.to_string()));
        assert_eq!(find(NodeId(2)), None, "the address was never known");
    }

    #[test]
    fn a_version_becomes_active_once_all_nodes_have_spoken_it_for_a_while() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Arc::new(FileStore::open(scratch.path()).unwrap());
        cluster::create(&*store, 7, Durability::Flush, &[NodeId(1)]).unwrap();
        versions::choose_first(&*store, Versions::OURS.oldest()).unwrap();
        let reactor = Reactor::shared(Options::default()).unwrap();
        let (waker, address) = (reactor.borrow().waker(), "127.0.0.1:7".parse().unwrap());
        let mut worker =
            MetaWorker::new(store.clone(), waker, (7, NodeId(10)), address, Versions::OURS);
        let (old, new) = (Versions::up_to(0), Versions::OURS);
        let publish = |role, node, incarnation, versions| {
            let entry = NodeEntry::new(role, NodeId(node), Incarnation(incarnation), address);
            versions::publish(&*store, &entry, versions).unwrap();
            nodes::publish(&*store, &entry).unwrap();
        };

        let begin = Instant::now();
        let mut raise_after = |seconds| {
            let info = cluster::read(&*store).unwrap();
            worker.raise_version(&info, begin + Duration::from_secs(seconds)).unwrap()
        };
        assert_eq!(raise_after(0), None, "no node is published");

        publish(Role::Engine, 20, 1, new);
        assert_eq!(raise_after(0), None);
        assert_eq!(raise_after(100), None, "the storage node is not published");

        publish(Role::Storage, 1, 1, new);
        assert_eq!(
            raise_after(200),
            None,
            "all nodes have only just begun to speak the new version"
        );

        publish(Role::Engine, 21, 1, old);
        assert_eq!(raise_after(300), None, "the second engine speaks the old version");

        publish(Role::Engine, 21, 2, new);
        assert_eq!(raise_after(400), None);
        assert_eq!(raise_after(409), None, "ten seconds are not over");
        assert_eq!(raise_after(410), Some(new.newest()));
        assert_eq!(raise_after(500), None, "the new version is active already");
        assert_eq!(cluster::read(&*store).unwrap().lane_version, new.newest());
    }
}
