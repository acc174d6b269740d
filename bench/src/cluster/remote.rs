//! A running cluster, perhaps on several machines. Commands send requests to it, and never stop its nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_api::Credentials;
use halfmoon_cluster::http::Server;
use halfmoon_cluster::output::quorum_text;
use halfmoon_cluster::partition::CutDirection;
use halfmoon_cluster::{Cluster, Joining, LaneTraffic, Part, Polled, cluster_nodes};
use halfmoon_meta::{MetaStore, NodeEntry, cluster, nodes};
use halfmoon_wire::{NodeId, Role};

/// A cluster that this command did not start.
pub(crate) struct Remote {
    meta: Arc<dyn MetaStore>,
    /// The engines that answered at the start.
    engines: Vec<NodeId>,
    /// Where nodes listen. A request to the metadata store takes longer than a call, so no call waits for
    /// one.
    entries: Polled<Arc<[NodeEntry]>>,
    credentials: Credentials,
}

/// How often the metadata store is asked where nodes listen.
const LOOK_UP_EVERY: Duration = Duration::from_millis(500);

impl Remote {
    /// Finds the engines of the cluster with this metadata.
    pub(crate) fn open(meta: &str, credentials: Credentials) -> anyhow::Result<Self> {
        let meta = halfmoon_meta::open_existing(meta)?;
        let mut engines = cluster_nodes::list(&meta)?.nodes;
        engines.retain(|node| node.role == Role::Engine && node.entry.is_some());

        // If some engines are down, the others do their work. If no engine answers, all of them may be
        // starting.
        if engines.iter().any(|engine| engine.answers) {
            engines.retain(|engine| engine.answers);
        }

        let engines: Vec<NodeId> = engines.iter().map(|engine| engine.node).collect();
        anyhow::ensure!(
            !engines.is_empty(),
            "no engine runs in this cluster; `halfmoon node list --meta META` lists its nodes"
        );
        Self::new(meta, engines, credentials)
    }

    fn new(
        meta: Arc<dyn MetaStore>,
        engines: Vec<NodeId>,
        credentials: Credentials,
    ) -> anyhow::Result<Self> {
        let store = Arc::clone(&meta);
        let look_up = move || nodes::list(&*store).map(Arc::from);
        let entries = Polled::start(look_up()?, LOOK_UP_EVERY, look_up)?;
        Ok(Self { meta, engines, entries, credentials })
    }

    /// The names of the engines, for people.
    pub(crate) fn names(&self) -> String {
        self.engines.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Describes what an acknowledgement means in the cluster.
    pub(crate) fn durability(&self) -> anyhow::Result<String> {
        let info = cluster::read(&*self.meta)?;
        let quorum = quorum_text(&info.members);
        Ok(match info.durability {
            halfmoon_meta::Durability::Flush => {
                format!("flush: {quorum} before an acknowledgement")
            }
            halfmoon_meta::Durability::MemoryQuorum => format!("memory of {quorum}"),
        })
    }

    /// Returns the HTTP server of the engine with this index. `address` picks one of the engine's addresses.
    fn server(
        &self,
        engine: usize,
        address: impl FnOnce(&NodeEntry) -> Option<SocketAddr>,
    ) -> Option<Server> {
        let (node, entries) = (*self.engines.get(engine)?, self.entries.get());
        let entry =
            entries.iter().find(|entry| (entry.role(), entry.node()) == (Role::Engine, node))?;
        halfmoon_cluster::engine_server(&self.credentials, entry, address(entry)?).ok()
    }
}

/// The error for any attempt to stop or replace a node of such a cluster.
fn not_ours<R>() -> anyhow::Result<R> {
    anyhow::bail!("this command did not start the nodes of this cluster")
}

impl Cluster for Remote {
    fn engines(&self) -> usize {
        self.engines.len()
    }

    fn gateway(&self, engine: usize) -> Option<Server> {
        self.server(engine, |entry| entry.gateway)
    }

    fn admin(&self, engine: usize) -> Option<Server> {
        self.server(engine, |entry| entry.admin.or(entry.gateway))
    }

    fn kill_for(&self, _part: Part, _down: Duration) -> anyhow::Result<()> {
        not_ours()
    }

    fn pause(&self, _part: Part) -> anyhow::Result<u32> {
        not_ours()
    }

    fn resume(&self, _pid: u32) -> anyhow::Result<()> {
        not_ours()
    }

    fn cut(&self, _part: Part, _direction: CutDirection) -> anyhow::Result<bool> {
        Ok(false)
    }

    fn heal(&self) {}

    fn lose_storage(&self, _index: usize) -> anyhow::Result<u32> {
        not_ours()
    }

    fn replace_storage(&self, _old: u32) -> anyhow::Result<u32> {
        not_ours()
    }

    fn joining(&self, node: u32) -> anyhow::Result<Joining> {
        Ok(Joining::of(&cluster::read(&*self.meta)?, NodeId(node)))
    }

    fn lane_traffic(&self) -> Option<LaneTraffic> {
        None
    }

    fn kill_process(&self, _pid: u32) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;
    use halfmoon_cluster::layout::STORAGE;
    use halfmoon_wire::Incarnation;

    #[test]
    fn an_engine_that_is_down_gets_no_requests_while_others_answer() {
        let folder = tempfile::tempdir().unwrap();
        let address = folder.path().join("meta").display().to_string();
        let meta = halfmoon_meta::open(&address).unwrap();
        cluster::create(&*meta, 7, halfmoon_meta::Durability::Flush, &STORAGE).unwrap();
        let [up, down] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        for (node, listener) in [(21, &up), (22, &down)] {
            let own = listener.local_addr().unwrap();
            let mut entry = NodeEntry::new(Role::Engine, NodeId(node), Incarnation(1), own);
            entry.gateway = Some(own);
            nodes::publish(&*meta, &entry).unwrap();
        }
        drop(down);
        let engines = || Remote::open(&address, Credentials::default()).unwrap().engines;

        let answer = std::thread::spawn(move || {
            let (mut stream, _) = up.accept().unwrap();
            let _request = stream.read(&mut [0; 1024]).unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
        });
        assert_eq!(engines(), [NodeId(21)]);
        answer.join().unwrap();
        assert_eq!(engines(), [NodeId(21), NodeId(22)]);
    }

    #[test]
    fn the_durability_names_the_quorum_of_the_members() {
        let folder = tempfile::tempdir().unwrap();
        let meta = halfmoon_meta::open(&folder.path().join("meta").display().to_string()).unwrap();
        let members = [1, 2, 3, 4, 5].map(NodeId);
        cluster::create(&*meta, 7, halfmoon_meta::Durability::Flush, &members).unwrap();

        let remote = Remote::new(meta, Vec::new(), Credentials::default()).unwrap();
        assert_eq!(remote.durability().unwrap(), "flush: three of five before an acknowledgement");
    }

    #[test]
    fn a_cluster_without_engines_is_refused_and_none_of_its_nodes_is_killed() {
        let folder = tempfile::tempdir().unwrap();
        let address = folder.path().join("meta").display().to_string();
        let meta = halfmoon_meta::open(&address).unwrap();
        cluster::create(&*meta, 7, halfmoon_meta::Durability::Flush, &STORAGE).unwrap();
        assert!(Remote::open(&address, Credentials::default()).is_err());

        let remote = Remote::new(meta, vec![NodeId(21)], Credentials::default()).unwrap();
        assert_eq!(remote.engines(), 1);
        assert!(remote.gateway(0).is_none() && remote.gateway(1).is_none());
        assert!(remote.kill(Part::Engine(0)).is_err() && !remote.kill_process(1));
    }
}
