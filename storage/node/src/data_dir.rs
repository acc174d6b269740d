//! The data directory of a node. A lock keeps other processes out, and the file `identity` says which node
//! the directory belongs to.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use halfmoon_fold::Partition;
use halfmoon_log::LogId;
use halfmoon_meta::marks::History;
use halfmoon_wire::NodeId;
use xxhash_rust::xxh3::xxh3_64;

use crate::state::clear;
use crate::{NodeError, RoleConfig, repair};

/// The file with the directory's [`History`]. Releases before 0.6.0 neither write nor read it.
const HISTORY: &str = "history";

/// The folders of the log and of the state log.
const LOGS: [&str; 2] = ["log", "state"];

/// The format of releases 0.2.0 to 0.4.0. Release 0.1.0 has format 1, and would not notice that some of the
/// log is folded. The higher number makes that release refuse the directory.
const FORMAT: u32 = 2;

/// The format of a directory while the cells of its store are being moved. Release 0.2.0 would not find them.
const FORMAT_WHILE_MOVING: u32 = 3;

/// The format of a directory whose store has parts. Releases before 0.5.0 would find only the first part, and
/// would not merge its files.
const FORMAT_WITH_PARTS: u32 = 4;

/// The same with packed results, which release 0.5.0 could not read.
const FORMAT_PACKED: u32 = 5;

/// What the file `identity` says: the node and cluster that a directory belongs to, the ids of its logs, and
/// whether it has all of the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    format: u32,
    pub(crate) node: NodeId,
    pub(crate) cluster: u128,
    pub(crate) log: LogId,
    pub(crate) state: LogId,
    /// Whether the node has all of the state, from the start or because it has copied it.
    pub(crate) has_all_state: bool,
    /// Whether the node once had all of the state, and has lost some of it. It copies the state from other
    /// members, and not from nodes that it has replaced: they lack the writes that it has acknowledged since.
    pub(crate) has_lost_state: bool,
    /// The parts of the store. `None` in the formats that have none.
    pub(crate) parts: Option<Partition>,
}

/// A locked data directory.
#[derive(Clone, Debug)]
pub(crate) struct DataDir {
    root: PathBuf,
    /// The lock is held as long as the node runs.
    _lock: Arc<File>,
}

impl DataDir {
    /// Creates the directory if it does not exist, and locks it.
    pub(crate) fn open(root: &Path) -> Result<Self, NodeError> {
        fs::create_dir_all(root).map_err(NodeError::directory("create", root))?;
        let path = root.join("lock");
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(NodeError::directory("open", &path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { root: root.to_owned(), _lock: Arc::new(lock) }),
            Err(TryLockError::WouldBlock) => Err(NodeError::Locked { path: root.to_owned() }),
            Err(TryLockError::Error(source)) => Err(NodeError::directory("lock", &path)(source)),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Reads the identity, if the directory has one, and checks that it is this node's. A directory of
    /// format 1 gets format 2.
    pub(crate) fn identity(
        &self,
        node: NodeId,
        cluster: u128,
    ) -> Result<Option<Identity>, NodeError> {
        let path = self.path("identity");
        let Some(found) = Identity::read(&path)? else { return Ok(None) };
        if (found.node, found.cluster) == (node, cluster) {
            let identity = Identity { format: found.format.max(FORMAT), ..found };
            if identity != found {
                self.set_identity(&identity)?;
            }
            return Ok(Some(identity));
        }

        let describe = |node, cluster| format!("node {node} of cluster {cluster:032x}");
        Err(NodeError::Identity {
            path,
            found: describe(found.node, found.cluster),
            expected: describe(node, cluster),
        })
    }

    /// Writes the identity, durably. Once a directory has an identity, it counts as damaged if it has no
    /// segments.
    pub(crate) fn set_identity(&self, identity: &Identity) -> Result<(), NodeError> {
        self.write_identity("identity", identity)
    }

    /// Notes in the identity whether the cells of the store are being moved, if that has changed.
    pub(crate) fn note_moving(
        &self,
        identity: &mut Identity,
        is_moving: bool,
    ) -> Result<(), NodeError> {
        let format = if is_moving { FORMAT_WHILE_MOVING } else { FORMAT };
        if identity.format == format || identity.parts.is_some() {
            return Ok(());
        }
        identity.format = format;
        self.set_identity(identity)
    }

    /// Gives a directory of format 4 the next one. Its results stay as they are.
    pub(crate) fn allow_packed_results(&self, identity: &mut Identity) -> Result<(), NodeError> {
        if identity.format != FORMAT_WITH_PARTS {
            return Ok(());
        }
        identity.format = FORMAT_PACKED;
        self.set_identity(identity)
    }

    /// Writes an identity to the file with this name, durably.
    pub(crate) fn write_identity(&self, name: &str, identity: &Identity) -> Result<(), NodeError> {
        self.write(name, "identity.new", identity.to_text().as_bytes())
    }

    /// Writes the history, durably.
    pub(crate) fn set_history(&self, history: &History) -> Result<(), NodeError> {
        self.write(HISTORY, "history.new", &history.to_bytes())
    }

    fn write(&self, name: &str, new_name: &str, bytes: &[u8]) -> Result<(), NodeError> {
        let (path, new_path) = (self.path(name), self.path(new_name));
        let write = || {
            let mut file = File::create(&new_path)?;
            file.write_all(bytes)?;
            file.sync_all()?;
            fs::rename(&new_path, &path)?;
            sync_dir(&self.root)
        };
        write().map_err(NodeError::directory("write", &path))
    }

    /// A number for this directory in this boot of this machine. A copy has another one. Only the process
    /// with the lock runs in this place.
    pub(crate) fn place(&self) -> Result<u64, NodeError> {
        let path = self.path("lock");
        let lock = fs::metadata(&path).map_err(NodeError::directory("read", &path))?;
        // If the system hides its boot, each start is in a new place, and waits for a twin.
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")
            .unwrap_or_else(|_| format!("{:?}", halfmoon_meta::cluster::random_id()));
        Ok(xxh3_64(format!("{boot} {} {}", lock.dev(), lock.ino()).as_bytes()))
    }

    /// Flushes all that is written to both logs. Only `memory-quorum` needs that.
    pub(crate) fn flush_logs(&self) -> Result<(), NodeError> {
        for path in LOGS.map(|name| self.path(name)) {
            let flush = || {
                for entry in fs::read_dir(&path)? {
                    match File::open(entry?.path()) {
                        // The segment was dropped meanwhile.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        file => file?.sync_data()?,
                    }
                }
                Ok(())
            };
            flush().map_err(NodeError::directory("flush", &path))?;
        }
        Ok(())
    }

    /// Deletes the identity, both logs and the state store. Their folders stay, because they may be links to
    /// other disks.
    pub(crate) fn empty(&self) -> Result<(), NodeError> {
        let empty = || {
            if self.path("identity").exists() {
                fs::remove_file(self.path("identity"))?;
            }
            sync_dir(&self.root)?;
            for folder in LOGS.map(|name| self.path(name)).iter().filter(|it| it.exists()) {
                for entry in fs::read_dir(folder)? {
                    let entry = entry?;
                    if !entry.file_type()?.is_dir() {
                        fs::remove_file(entry.path())?;
                    } else if entry.file_name() != "lost+found" {
                        // Free files go, too. The new log has the old name, and would know their batches.
                        fs::remove_dir_all(entry.path())?;
                    }
                }
                sync_dir(folder)?;
            }
            clear(&self.path("store"))
        };
        empty().map_err(NodeError::directory("empty", &self.root))?;
        repair::remove_old_store(self)
    }
}

/// Reads the history of a directory of this cluster. Without one, the directory is behind any mark.
pub(crate) fn read_history(root: &Path, cluster: u128) -> Result<History, NodeError> {
    let path = root.join(HISTORY);
    match fs::read(&path) {
        Ok(bytes) => Ok(History::parse(&bytes, cluster).unwrap_or_else(|| {
            tracing::warn!(path = %path.display(), "this file is damaged, and is passed over");
            History::default()
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(History::default()),
        Err(source) => Err(NodeError::directory("read", &path)(source)),
    }
}

impl Identity {
    /// Creates an identity with random ids for the logs.
    pub(crate) fn generate(config: &RoleConfig) -> Result<Self, NodeError> {
        let random =
            halfmoon_meta::cluster::random_id().map_err(|error| NodeError::Meta(error.into()))?;
        let [log, state] = [random, random >> u64::BITS].map(|half| LogId(half as u64));
        Ok(Self {
            format: if config.state_parts.is_some() { FORMAT_PACKED } else { FORMAT },
            node: config.node,
            cluster: config.cluster,
            log,
            state,
            has_all_state: false,
            has_lost_state: false,
            parts: config.state_parts,
        })
    }

    /// Creates the identity of a directory that is restored from a backup. The directory has all of the
    /// state, and `log` is the id of its log.
    pub(crate) fn restored(config: &RoleConfig, log: LogId) -> Result<Self, NodeError> {
        Ok(Self { log, has_all_state: true, ..Self::generate(config)? })
    }

    pub(crate) const fn packs_results(&self) -> bool {
        self.format == FORMAT_PACKED
    }

    /// Whether the store of each directory could be that of the other.
    pub(crate) fn has_format_of(&self, other: &Self) -> bool {
        (self.format, self.parts) == (other.format, other.parts)
    }

    /// Reads the identity from the file at `path`. `None` if there is no such file.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>, NodeError> {
        match fs::read_to_string(path) {
            Ok(text) => match Self::parse(&text) {
                Ok(Self { format, .. }) if format > FORMAT_PACKED => {
                    Err(NodeError::LaterFormat { path: path.to_owned(), format })
                }
                Ok(identity) => Ok(Some(identity)),
                Err(what) => Err(NodeError::IdentityDamaged { path: path.to_owned(), what }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(NodeError::directory("read", path)(source)),
        }
    }

    fn to_text(self) -> String {
        let Self { format, node, cluster, log, state, has_all_state, has_lost_state, parts } = self;
        let whole = if has_all_state { "yes" } else { "no" };
        let lost = if has_lost_state { "lost yes\n" } else { "" };
        let parts = parts.map_or_else(String::new, |it| format!("parts {}\n", it.parts()));
        format!(
            "halfmoon storage {format}\nnode {node}\ncluster {cluster:032x}\nlog {:016x}\nstate {:016x}\n\
             whole {whole}\n{lost}{parts}",
            log.0, state.0
        )
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        let mut lines = text.lines();
        let format = lines.next().and_then(|line| line.strip_prefix("halfmoon storage "));
        let format = format.and_then(|format| format.parse().ok());
        let parts = text.lines().find_map(|line| line.strip_prefix("parts ")?.parse().ok());
        let parts = parts.and_then(Partition::new).ok_or("no number of parts");
        // The other lines have a fixed order.
        let mut field =
            |name: &str| lines.next().and_then(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let log = |text: &str| u64::from_str_radix(text, 16).ok().map(LogId);
        Ok(Self {
            format: format.ok_or("it does not begin with `halfmoon storage` and a number")?,
            node: field("node").and_then(|text| text.parse().ok()).map(NodeId).ok_or("no node")?,
            cluster: field("cluster")
                .and_then(|text| u128::from_str_radix(text, 16).ok())
                .ok_or("no cluster")?,
            log: field("log").and_then(log).ok_or("no log")?,
            state: field("state").and_then(log).ok_or("no state log")?,
            has_all_state: match field("whole") {
                Some("yes") => true,
                Some("no") => false,
                Some(_) | None => return Err("it does not say whether all of the state is here"),
            },
            has_lost_state: field("lost") == Some("yes"),
            parts: matches!(format, Some(FORMAT_WITH_PARTS | FORMAT_PACKED))
                .then_some(parts)
                .transpose()?,
        })
    }
}

/// Makes the file names in a directory durable.
pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
