//! What a node settles with the metadata store before it serves. The store may have lost the cluster, the
//! directory may be old, and a twin may run. [`halfmoon_meta::marks`] has the rules.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use halfmoon_meta::marks::{Admission, Entrant, History, Process, Progress, Step};
use halfmoon_meta::recover::{self, Holdings, Presence};
use halfmoon_meta::{ClusterError, MetaStore, cluster, disks};
use halfmoon_transport::ListenError;
use halfmoon_wire::{Epoch, Incarnation};

use crate::data_dir::{DataDir, Identity, read_history};
use crate::limits::{ADMISSION_STEP_EVERY, TWIN_ANSWERS_WITHIN};
use crate::read_back::ReadBack;
use crate::role::check_settings;
use crate::{Config, Durability, NodeError, RoleConfig};

/// A directory from which this process may serve.
pub(crate) struct Admitted {
    pub(crate) read_back: ReadBack,
    pub(crate) history: History,
    pub(crate) admission: Admission,
}

/// Compares the node's directory with the metadata store, before anything else reads that. `config.cluster`
/// is not used.
///
/// A store that has gone back is brought up to date. One that lacks the cluster gets a report for
/// `halfmoon recover`. If that command has chosen this directory for a new cluster, the directory gets its
/// id.
///
/// # Errors
/// [`NodeError::StoreEmpty`], [`NodeError::LeftOut`], and errors of the store and the disk.
pub fn meet_store(
    config: &RoleConfig,
    meta: &dyn MetaStore,
    stop: &AtomicBool,
) -> Result<(), NodeError> {
    // The start itself says what is wrong with an identity.
    let identity = Identity::read(&config.data_dir.join("identity")).ok().flatten();
    let Some(mut identity) = identity.filter(|it| it.node == config.node) else { return Ok(()) };
    let (node, cluster) = (identity.node, identity.cluster);
    let history = read_history(&config.data_dir, cluster)?;
    let (is_old, mut copy) = (history.is_old(), history.record);

    match recover::compare(meta, cluster, &mut copy, Epoch(0))? {
        Presence::Present => Ok(()),
        Presence::Absent if copy.is_none() => Ok(()),
        Presence::Absent => {
            let config = RoleConfig { cluster, ..config.clone() };
            check_settings(&config)?;
            let found = ReadBack::open(&config, DataDir::open(&config.data_dir)?, meta, stop)?;
            recover::watch(meta, (cluster, node), &mut copy, holdings(&found, is_old))?;
            // If the store has another cluster, the start names both.
            cluster::find(meta)?.map(drop).ok_or(NodeError::StoreEmpty { path: config.data_dir })
        }
        Presence::Ended(successor) if successor.log == identity.log.0 => {
            identity.cluster = successor.cluster;
            tracing::warn!(%node, "a new cluster goes on from this directory");
            DataDir::open(&config.data_dir)?.set_identity(&identity)
        }
        Presence::Ended(_) => Err(NodeError::LeftOut { node }),
    }
}

/// Locks the directory, reads it back, and waits until this process may serve from it. `None` if `stop` is
/// set before that. `on_old` is called while the node waits because the directory is old.
pub(crate) fn wait(
    config: &Config,
    incarnation: Incarnation,
    stop: &AtomicBool,
    mut on_old: impl FnMut(&NodeError),
) -> Result<Option<Admitted>, NodeError> {
    let (role, meta) = (&config.role, &*config.meta);
    let (node, cluster) = (role.node, role.cluster);
    check_settings(role)?;
    let directory = DataDir::open(&role.data_dir)?;
    check_claim(&directory, role, meta)?;
    check_address(&config.listen)?;
    let mut history = read_history(&role.data_dir, cluster)?;

    let address = config.advertise.map_or_else(|| config.listen.clone(), |it| it.to_string());
    let (flushes, place) = (role.durability == Durability::Flush, directory.place()?);
    let process = Process { cluster, node, incarnation, address, flushes, place };
    let mut entrant =
        Entrant::new(process, TWIN_ANSWERS_WITHIN).waiting_for_witnesses(config.has_other_machines);
    let open = || ReadBack::open(role, directory.clone(), meta, stop);
    let found = if entrant.will_empty(meta, &history)? { None } else { Some(open()?) };
    let progress = found.as_ref().map_or_else(Progress::default, ReadBack::progress);

    while !stop.load(Ordering::Relaxed) {
        match entrant.step(meta, &history, &progress, Instant::now())? {
            Step::Serve(admission) => {
                let read_back = found.map_or_else(open, Ok)?;
                return Ok(Some(Admitted { read_back, history, admission }));
            }
            Step::Empty(admission) => {
                drop(found);
                tracing::warn!(%node, "the old directory is emptied, and rebuilt from the other members");
                let read_back = ReadBack::emptied(role, directory, meta, stop)?;
                return Ok(Some(Admitted { read_back, history, admission }));
            }
            Step::WaitForTwin => {}
            Step::WaitForMembers => {
                on_old(&NodeError::OldDisk { path: role.data_dir.clone() });
                let before = history.clone();
                history.note_old(meta, cluster, node)?;
                if let Some(found) = &found {
                    let holdings = holdings(found, true);
                    recover::watch(meta, (cluster, node), &mut history.record, holdings)?;
                }
                if history != before
                    && let Err(error) = directory.set_history(&history)
                {
                    tracing::warn!(%error, "the directory does not remember that it is old");
                }
            }
            Step::LeaveToTwin(address) => return Err(NodeError::Twin { node, address }),
            Step::Leave => return Err(NodeError::NoLongerMember { node }),
        }

        std::thread::sleep(ADMISSION_STEP_EVERY);
        if cluster::read(meta)?.id() != cluster {
            return Err(NodeError::Recovered);
        }
    }
    Ok(None)
}

/// Refuses a directory that is no copy of the one from which the node has served. It is behind the mark, too,
/// but must not be emptied.
fn check_claim(
    directory: &DataDir,
    role: &RoleConfig,
    meta: &dyn MetaStore,
) -> Result<(), NodeError> {
    let own = directory.identity(role.node, role.cluster)?.map(|identity| identity.log.0);
    if own.zip(disks::find(meta, role.node)?).is_some_and(|(own, claimed)| own != claimed) {
        return Err(ClusterError::DiskReplaced { node: role.node.0 }.into());
    }
    Ok(())
}

/// Refuses an address that this machine does not have. A copy that can never serve must not begin to replace
/// its original. An address that is in use is left to the question for a twin, whose answer says more.
fn check_address(address: &str) -> Result<(), ListenError> {
    match address.parse::<SocketAddr>().map(TcpListener::bind) {
        Ok(Err(source)) if source.kind() != ErrorKind::AddrInUse => {
            Err(ListenError::Io { address: address.to_owned(), source })
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn holdings(found: &ReadBack, is_old: bool) -> Holdings {
    let Identity { log, has_all_state, .. } = found.identity;
    Holdings { log: log.0, has_all_state, is_old, progress: found.progress() }
}
