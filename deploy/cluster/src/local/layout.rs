//! The directories of a cluster on one machine, and the numbers of its nodes.

use std::fs::{File, TryLockError};
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Context;
use halfmoon_meta::{
    ClusterError, ClusterInfo, Durability, MemberSet, MetaStore, UntilStopped, cluster, disks,
    nodes,
};
use halfmoon_wire::{NodeId, Role};

use crate::{paths, private};

/// The storage nodes that a cluster on one machine is founded with.
pub const STORAGE: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The first sequencer. The standbys have the next numbers.
pub const SEQUENCER: NodeId = NodeId(10);
/// The number of the first engine. The others have the next numbers.
pub const FIRST_ENGINE: u32 = 21;

/// The numbers for further storage nodes. They are below those of sequencers, or above those of engines.
fn further_storage() -> impl Iterator<Item = NodeId> {
    (4..SEQUENCER.0).chain(101..).map(NodeId)
}

/// The directory of the metadata store, unless the file [`META_ADDRESS`] names another store.
const META_DIRECTORY: &str = "meta";
/// The file with the address of the metadata store.
const META_ADDRESS: &str = "meta-at";
/// The file with the id of the cluster that was founded from this directory, in that other store.
const FOUNDED: &str = "founded";

/// The data directory of a cluster. It has the metadata store, and a directory for each node.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Opens `root`, or the default directory of this user.
    pub fn new(root: Option<PathBuf>) -> anyhow::Result<Self> {
        let root = match root {
            Some(root) => root,
            None => default_root()?,
        };
        Ok(Self { root })
    }

    /// The data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The address of the metadata store: `meta/` in this directory, unless a file says otherwise.
    pub fn meta(&self) -> anyhow::Result<String> {
        let file = self.root.join(META_ADDRESS);
        match std::fs::read_to_string(&file) {
            Ok(address) => return Ok(address.trim().to_owned()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", file.display()));
            }
        }
        let directory = self.root.join(META_DIRECTORY).into_os_string().into_string();
        directory.ok().context("the name of the data directory is not UTF-8; choose another")
    }

    /// Whether a cluster was founded or restored in this directory.
    pub fn has_cluster(&self) -> bool {
        self.root.join(META_DIRECTORY).is_dir() || self.root.join(META_ADDRESS).exists()
    }

    /// Opens the metadata store, and founds the cluster if there is none yet. `wanted` is the address of the
    /// store. Fails if the cluster of this directory has another one, or if the store has another cluster.
    fn open_own(
        &self,
        durability: Durability,
        wanted: Option<&str>,
    ) -> anyhow::Result<Arc<dyn MetaStore>> {
        let known = self.meta()?;
        let address = wanted.unwrap_or(&known);
        anyhow::ensure!(
            address == known || !self.has_cluster(),
            "the cluster in {} keeps its metadata at {}; leave --meta out, or choose another \
             directory with --data-dir",
            self.root.display(),
            halfmoon_meta::printable_address(&known)
        );

        // The files outlive this start. So they get no address that is refused, or a password in one.
        let store = halfmoon_meta::open(address)?;
        let is_elsewhere = address != known || self.root.join(META_ADDRESS).exists();
        match cluster::read(&*store) {
            Ok(info) => anyhow::ensure!(
                !is_elsewhere || self.has_founded(info.id())?,
                "{} has a cluster that was not founded from {}, and `dev` joins no other. Leave --meta \
                 out, with a new --data-dir. `halfmoon run` adds a node to a cluster",
                halfmoon_meta::printable_address(address),
                self.root.display()
            ),
            Err(ClusterError::NoCluster) => {
                let id = cluster::random_id()?;
                if is_elsewhere {
                    self.write(FOUNDED, &format!("{id:032x}"))?;
                    self.write(META_ADDRESS, address)?;
                }
                cluster::create(&*store, id, durability, &STORAGE)?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(store)
    }

    /// Whether the cluster with this id was founded from this directory.
    fn has_founded(&self, id: u128) -> anyhow::Result<bool> {
        let file = self.root.join(FOUNDED);
        match std::fs::read_to_string(&file) {
            Ok(founded) => Ok(founded.trim() == format!("{id:032x}")),
            // Releases before 0.4.0 wrote no such file. Only the founder has the first storage nodes.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(self.has_cluster()
                && STORAGE.iter().any(|node| self.node("storage", *node).is_dir())),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
        }
    }

    /// Writes a file of one line, so that it survives a loss of power.
    fn write(&self, name: &str, line: &str) -> anyhow::Result<()> {
        let path = self.root.join(name);
        let write = || {
            let mut file = private::file().truncate(true).open(&path)?;
            writeln!(file, "{line}")?;
            file.sync_all()?;
            File::open(&self.root)?.sync_all()
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    /// The directory of a node.
    pub fn node(&self, role: &str, node: NodeId) -> PathBuf {
        self.root.join(format!("{role}-{node}"))
    }

    /// Creates the directories, and founds the cluster if there is none yet. As long as the result lives, no
    /// other process can run a cluster there.
    pub fn open_or_create(
        &self,
        durability: Durability,
        meta: Option<&str>,
    ) -> anyhow::Result<OpenCluster> {
        let unusable =
            |what| format!("cannot {what} {}; choose another with --data-dir", self.root.display());
        private::directory(&self.root).with_context(|| unusable("make the data directory"))?;
        let lock = private::file().truncate(true).open(self.root.join("lock"));
        let lock = lock.with_context(|| unusable("write to the data directory"))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => anyhow::bail!(
                "another cluster runs in {}; stop it, or give this one another directory with --data-dir",
                self.root.display()
            ),
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| unusable("lock the data directory"));
            }
        }

        let store = self.open_own(durability, meta)?;
        let ends = Arc::new(AtomicBool::new(false));
        let meta = Arc::new(UntilStopped::new(store, Arc::clone(&ends)));
        Ok(OpenCluster { meta, ends, _lock: lock })
    }

    /// The storage nodes that have to run here: all that the cluster needs, and `spares` more. Nodes that run
    /// from another directory are not included.
    pub fn storage_nodes(
        &self,
        meta: &dyn MetaStore,
        spares: u32,
    ) -> Result<Vec<NodeId>, ClusterError> {
        let info = cluster::read(meta)?;
        let has_used_disk = disks::list(meta)?;
        let published: Vec<NodeId> = nodes::list(meta)?
            .into_iter()
            .filter(|entry| entry.role() == Role::Storage)
            .map(|entry| entry.node())
            .collect();

        // A node that has published an address, and has no directory here, runs from another directory.
        let may_run_here =
            |node: &NodeId| self.node("storage", *node).is_dir() || !published.contains(node);
        let mut nodes: Vec<NodeId> = info.needed().filter(may_run_here).collect();

        let is_unused = |node: &NodeId| !info.is_needed(*node) && !has_used_disk.contains(node);
        let unused = further_storage().filter(is_unused).filter(may_run_here);
        nodes.extend(unused.take(spares as usize));
        nodes.sort_unstable();
        nodes.dedup();
        Ok(nodes)
    }

    /// Returns the directories of the members that have stored something, and the cluster's record.
    pub fn storage_directories(&self) -> anyhow::Result<(Vec<PathBuf>, ClusterInfo)> {
        let meta = self.open()?;
        let (info, with_disk) = (cluster::read(&*meta)?, disks::list(&*meta)?);

        // The recovery sets have the members, and those replaced nodes that a recovery still needs.
        let mut nodes: Vec<NodeId> = info.recovery_sets().flat_map(MemberSet::nodes).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.retain(|node| {
            with_disk.contains(node) || self.node("storage", *node).join("identity").exists()
        });
        Ok((nodes.into_iter().map(|node| self.node("storage", node)).collect(), info))
    }

    /// Opens the metadata of an existing cluster.
    pub fn open(&self) -> anyhow::Result<Arc<dyn MetaStore>> {
        anyhow::ensure!(
            self.has_cluster(),
            "there is no cluster in {}; start one with `halfmoon dev`, or name the directory of one",
            self.root.display()
        );
        Ok(halfmoon_meta::open_existing(&self.meta()?)?)
    }
}

/// A cluster whose data directory this process has locked.
pub struct OpenCluster {
    /// The cluster's metadata.
    pub meta: Arc<dyn MetaStore>,
    /// Set when this process was asked to end. The process then no longer waits for the metadata store.
    pub ends: Arc<AtomicBool>,
    _lock: File,
}

/// Where the engines of a cluster on one machine serve HTTP.
#[derive(Clone, Copy, Debug)]
pub struct EnginePorts {
    /// The port of the first engine; the others have the next ones. 0: any free ports.
    first: u16,
    engines: u16,
}

impl EnginePorts {
    /// Ports from `first` on, one for each engine. 0: any free ports.
    pub fn new(first: u16, engines: u32) -> anyhow::Result<Self> {
        let engines = u16::try_from(engines)?;
        anyhow::ensure!(
            first.checked_add(engines).is_some(),
            "the engines' ports do not fit below 65536; choose a lower --port"
        );
        Ok(Self { first, engines })
    }

    /// The engines, with their addresses.
    pub fn engines(self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        (0..self.engines).map(move |index| {
            let port = if self.first == 0 { 0 } else { self.first + index };
            (engine(u32::from(index)), SocketAddr::from(([127, 0, 0, 1], port)))
        })
    }

    /// Checks that the ports are free. Without this check, a busy port shows only when its engine starts.
    pub fn check(self) -> anyhow::Result<()> {
        for (_, address) in self.engines() {
            TcpListener::bind(address).with_context(|| {
                format!(
                    "cannot serve HTTP on {address}; stop what listens there, or choose another \
                     port with --port (0: any free one)"
                )
            })?;
        }
        Ok(())
    }
}

/// The number of the engine with this index.
pub const fn engine(index: u32) -> NodeId {
    NodeId(FIRST_ENGINE + index)
}

/// The number of the standby sequencer with this index.
pub const fn standby(index: u32) -> NodeId {
    NodeId(SEQUENCER.0 + 1 + index)
}

fn default_root() -> anyhow::Result<PathBuf> {
    let base = paths::xdg("XDG_DATA_HOME", ".local/share").context(
        "neither XDG_DATA_HOME nor HOME is an absolute path; name a directory with --data-dir",
    )?;
    Ok(base.join("halfmoon/dev"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_address_of_the_metadata_store_is_not_recorded() {
        let folder = tempfile::tempdir().unwrap();
        let layout = Layout::new(Some(folder.path().join("data"))).unwrap();
        let opened = layout.open_or_create(Durability::Flush, Some("etcd://root:secret@a:1"));
        assert!(opened.is_err());
        assert!(!layout.root().join(META_ADDRESS).exists());
    }

    #[test]
    fn a_directory_runs_only_the_cluster_that_it_has_founded() {
        let folder = tempfile::tempdir().unwrap();
        let meta = folder.path().join("meta").display().to_string();
        let [first, second] =
            ["first", "second"].map(|name| Layout::new(Some(folder.path().join(name))).unwrap());
        let open = |layout: &Layout, meta| {
            layout
                .open_or_create(Durability::Flush, meta)
                .map(drop)
                .map_err(|error| error.to_string())
        };

        open(&first, Some(&*meta)).unwrap();
        open(&first, None).unwrap();
        assert!(open(&second, Some(&*meta)).unwrap_err().contains("joins no other"));
        assert!(!second.has_cluster());

        // Another cluster takes the place of the first one.
        std::fs::remove_dir_all(&meta).unwrap();
        open(&second, Some(&*meta)).unwrap();
        assert!(open(&first, None).is_err());

        // An earlier release has joined the cluster, or has founded it.
        std::fs::remove_file(second.root().join(FOUNDED)).unwrap();
        assert!(open(&second, None).is_err());
        std::fs::create_dir(second.node("storage", STORAGE[0])).unwrap();
        open(&second, None).unwrap();
    }
}
