//! A running cluster, perhaps on several machines. Commands send requests to it, and never stop its nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::functions::Deployment;
use halfmoon_api::nodes::{NodeRole, Nodes};
use halfmoon_api::{Credentials, Error, Request};
use halfmoon_cluster::cluster_nodes::{self, ANSWER_WITHIN};
use halfmoon_cluster::http::{Client, Server};
use halfmoon_cluster::partition::CutDirection;
use halfmoon_cluster::{Cluster, Gateways, Joining, LaneTraffic, Part, Polled};
use halfmoon_meta::{NodeEntry, nodes};
use halfmoon_wire::{NodeId, Role};

use super::run_until_interrupted;

/// A cluster that this command did not start. Only the engines that answered at the start are used.
pub(crate) struct Remote {
    engines: Engines,
    /// The last deployment of this command in each namespace. They are all of the same program.
    deployed: Mutex<BTreeMap<String, Deployment>>,
}

/// Where the engines are.
enum Engines {
    /// The metadata store says where the engines listen.
    Published {
        engines: Vec<NodeId>,
        /// A request to the metadata store takes longer than a call, so no call waits for one.
        entries: Polled<Arc<[NodeEntry]>>,
        credentials: Credentials,
    },
    /// The user has named the engines.
    Named(Vec<Server>),
}

/// How often the metadata store is asked where nodes listen.
const LOOK_UP_EVERY: Duration = Duration::from_millis(500);

impl Remote {
    /// Finds the engines of a cluster. `address` has their URLs, or says where the metadata is. In the second
    /// case, this also returns the list of the nodes.
    pub(crate) fn open(
        address: &str,
        credentials: Credentials,
    ) -> anyhow::Result<(Self, Option<Nodes>)> {
        anyhow::ensure!(
            !address.is_empty(),
            "--cluster names no cluster, and the settings have neither `server` nor `meta`"
        );
        let scheme = address.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        if matches!(scheme.as_deref(), Some("http" | "https")) {
            let servers = credentials.servers(address)?;
            return Ok((
                Self::of(Engines::Named(run_until_interrupted(answering(servers))?)),
                None,
            ));
        }

        let meta = halfmoon_meta::open_existing(address)?;
        let listed = cluster_nodes::list(&meta)?.document();
        let mut engines: Vec<_> =
            listed.nodes.iter().filter(|node| node.role == NodeRole::Engine).collect();

        // If some engines are down, the others do their work. If no engine answers, all of them may be
        // starting.
        if engines.iter().any(|engine| engine.answers) {
            engines.retain(|engine| engine.answers);
        }
        let engines: Vec<NodeId> = engines.iter().map(|engine| NodeId(engine.node)).collect();
        anyhow::ensure!(
            !engines.is_empty(),
            "no engine runs in this cluster; `halfmoon node list --meta META` lists its nodes"
        );

        let look_up = move || nodes::list(&*meta).map(Arc::from);
        let entries = Polled::start(look_up()?, LOOK_UP_EVERY, look_up)?;
        Ok((Self::of(Engines::Published { engines, entries, credentials }), Some(listed)))
    }

    fn of(engines: Engines) -> Self {
        Self { engines, deployed: Mutex::default() }
    }

    /// Removes the functions that this command has deployed, and drops their tables.
    pub(crate) fn clean_up(self: Arc<Self>) -> anyhow::Result<()> {
        let deployed =
            std::mem::take(&mut *self.deployed.lock().unwrap_or_else(PoisonError::into_inner));
        let names = deployed.keys().cloned().collect::<Vec<_>>().join(", ");
        let gateways = Gateways::new(self);
        let removed = run_until_interrupted(async {
            for deployment in deployed.values() {
                gateways.remove(deployment).await?;
            }
            Ok(())
        });
        removed.with_context(|| {
            format!("functions or tables may be left in {names}; `undeploy` and `table drop` remove them")
        })
    }

    /// The names of the engines, for people.
    pub(crate) fn names(&self) -> String {
        let names: Vec<String> = match &self.engines {
            Engines::Published { engines, .. } => engines.iter().map(NodeId::to_string).collect(),
            Engines::Named(servers) => servers.iter().map(|server| server.host.clone()).collect(),
        };
        names.join(", ")
    }

    /// Returns the HTTP server of the engine with this index. `address` picks one of the engine's addresses.
    fn server(
        &self,
        engine: usize,
        address: impl FnOnce(&NodeEntry) -> Option<SocketAddr>,
    ) -> Option<Server> {
        let (engines, entries, credentials) = match &self.engines {
            Engines::Named(servers) => return servers.get(engine).cloned(),
            Engines::Published { engines, entries, credentials } => (engines, entries, credentials),
        };
        let (node, entries) = (*engines.get(engine)?, entries.get());
        let entry =
            entries.iter().find(|entry| (entry.role(), entry.node()) == (Role::Engine, node))?;
        halfmoon_cluster::engine_server(credentials, entry, address(entry)?).ok()
    }
}

/// The servers that answer at all. If none does, the error is that of the last one.
async fn answering(servers: Vec<Server>) -> anyhow::Result<Vec<Server>> {
    let (mut answering, mut last_error) = (Vec::new(), None);
    for server in servers {
        match Client::new(server.clone()).ask(&Request::health().timeout(ANSWER_WITHIN)).await {
            Ok(_) | Err(Error::Answered(_)) => answering.push(server),
            Err(error) => last_error = Some(error),
        }
    }
    match last_error {
        Some(error) if answering.is_empty() => {
            Err(anyhow::Error::new(error).context("no engine answers"))
        }
        Some(_) | None => Ok(answering),
    }
}

/// The error for any attempt to stop or replace a node of such a cluster.
fn not_ours<R>() -> anyhow::Result<R> {
    anyhow::bail!("this command did not start the nodes of this cluster")
}

impl Cluster for Remote {
    fn engines(&self) -> usize {
        match &self.engines {
            Engines::Published { engines, .. } => engines.len(),
            Engines::Named(servers) => servers.len(),
        }
    }

    fn gateway(&self, engine: usize) -> Option<Server> {
        self.server(engine, |entry| entry.gateway)
    }

    fn admin(&self, engine: usize) -> Option<Server> {
        self.server(engine, |entry| entry.admin.or(entry.gateway))
    }

    fn note_deployment(&self, deployment: Deployment) {
        let mut deployed = self.deployed.lock().unwrap_or_else(PoisonError::into_inner);
        deployed.insert(deployment.namespace.clone(), deployment);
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

    fn joining(&self, _node: u32) -> anyhow::Result<Joining> {
        not_ours()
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
    use halfmoon_meta::cluster;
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
        let engines = || Remote::open(&address, Credentials::default()).unwrap().0.names();

        let answer = std::thread::spawn(move || {
            let (mut stream, _) = up.accept().unwrap();
            let _request = stream.read(&mut [0; 1024]).unwrap();
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n{\"status\":\"ready\"}").unwrap();
        });
        assert_eq!(engines(), "21");
        answer.join().unwrap();
        assert_eq!(engines(), "21, 22");
    }

    #[test]
    fn a_cluster_without_engines_is_refused_and_none_of_its_nodes_is_killed() {
        let folder = tempfile::tempdir().unwrap();
        let address = folder.path().join("meta").display().to_string();
        let meta = halfmoon_meta::open(&address).unwrap();
        cluster::create(&*meta, 7, halfmoon_meta::Durability::Flush, &STORAGE).unwrap();
        assert!(Remote::open(&address, Credentials::default()).is_err());

        let remote =
            Remote::of(Engines::Named(Credentials::default().servers("127.0.0.1:1").unwrap()));
        assert_eq!(remote.engines(), 1);
        assert!(remote.gateway(0).is_some() && remote.gateway(1).is_none());
        assert!(remote.kill(Part::Engine(0)).is_err() && !remote.kill_process(1));
    }
}
