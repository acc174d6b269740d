//! Directories: where a client looks up the addresses of sequencers and storage nodes. The client looks them
//! up in the background when a lane is missing, and every few seconds. While all lanes are up, no append
//! waits for a look-up.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use halfmoon_meta::{ClusterError, MetaStore, cluster, marks, nodes};
use halfmoon_transport::Wake;
use halfmoon_wire::{Incarnation, NodeId, Role};

/// While look-ups find nothing new, each waits for this part of the time since the first one. So news comes
/// at most a quarter later, and a node that stays away costs the store little.
const PAUSE_PART: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A question that comes this long after a pause has a new cause.
const NEW_CAUSE_AFTER: Duration = Duration::from_millis(250);

/// The known nodes that an engine talks to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Addresses {
    /// The sequencers that have published their addresses, whether active or standby.
    pub sequencers: Vec<(NodeId, String)>,
    /// The members of the log, with their addresses as far as they have published them.
    pub storage: Vec<(NodeId, Option<String>)>,
    /// The processes that have the disk marks of storage nodes. An earlier twin must not be used.
    pub marked: Vec<(NodeId, Incarnation)>,
    /// The lane version that all nodes speak ([`halfmoon_wire::version`]); 0 if it is not known.
    pub version: u16,
}

/// Finds the addresses of nodes, without blocking.
pub trait Directory {
    /// Begins a look-up.
    fn ask(&mut self);

    /// The result of the last [`ask`](Self::ask), once it is there. A look-up that failed has no result, and
    /// the next `ask` tries again.
    fn poll(&mut self) -> Option<Addresses>;
}

/// The metadata store as a directory, read by a thread of its own.
#[derive(Debug)]
pub struct MetaDirectory {
    questions: SyncSender<()>,
    answers: Receiver<Addresses>,
}

/// Addresses that do not change, or that a test changes.
#[derive(Clone, Debug, Default)]
pub struct FixedDirectory {
    /// The result of each look-up.
    pub addresses: Addresses,
    /// Whether a look-up has begun whose result was not taken.
    asked: bool,
}

impl MetaDirectory {
    /// Reads `store` on a thread that ends with this directory. After each successful look-up, that thread
    /// calls `wake` to wake the thread that polls.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn new(store: Arc<dyn MetaStore>, wake: impl Wake) -> Result<Self, std::io::Error> {
        // At most one look-up is queued, because a second one would have the same result.
        let (questions, asked) = sync_channel(1);
        let (found, answers) = sync_channel(1);
        thread::Builder::new().name("directory".to_owned()).spawn(move || {
            let (mut known, mut same_since, mut free_since) =
                (None, Instant::now(), Instant::now());
            while let Ok(()) = asked.recv() {
                let has_new_cause = free_since.elapsed() >= NEW_CAUSE_AFTER;
                let addresses = look_up(&*store);
                let addresses =
                    addresses.map_err(|it| it.log("the cluster's nodes cannot be looked up")).ok();
                if has_new_cause || addresses != known {
                    (known, same_since) = (addresses.clone(), Instant::now());
                }
                match addresses.map(|addresses| found.send(addresses)) {
                    Some(Ok(())) => wake.wake(),
                    Some(Err(_)) => return,
                    None => {}
                }
                thread::sleep((same_since.elapsed() / PAUSE_PART).min(PAUSE_MAX));
                free_since = Instant::now();
            }
        })?;

        Ok(Self { questions, answers })
    }
}

impl Directory for MetaDirectory {
    fn ask(&mut self) {
        match self.questions.try_send(()) {
            Ok(()) | Err(TrySendError::Full(())) => {}
            Err(TrySendError::Disconnected(())) => tracing::error!("the look-up thread has ended"),
        }
    }

    fn poll(&mut self) -> Option<Addresses> {
        self.answers.try_recv().ok()
    }
}

impl FixedDirectory {
    /// A directory with these addresses.
    #[must_use]
    pub fn new(addresses: Addresses) -> Self {
        Self { addresses, asked: false }
    }
}

impl Directory for FixedDirectory {
    fn ask(&mut self) {
        self.asked = true;
    }

    fn poll(&mut self) -> Option<Addresses> {
        std::mem::take(&mut self.asked).then(|| self.addresses.clone())
    }
}

/// Reads the addresses of all nodes from the metadata store. Blocks.
///
/// # Errors
/// The store fails.
pub fn look_up(store: &dyn MetaStore) -> Result<Addresses, ClusterError> {
    let info = cluster::read(store)?;
    let published = nodes::list(store)?;
    let with_role = |role| published.iter().filter(move |entry| entry.role() == role);

    // An engine has to know the version of a new cluster before it starts a call. So it finds no sequencer
    // until that is chosen.
    let sequencers = with_role(Role::Sequencer).filter(|_| !info.awaits_first_version());
    let sequencers = sequencers.map(|entry| (entry.node(), entry.address.to_string())).collect();

    let address_of = |node| {
        let entry = with_role(Role::Storage).find(|entry| entry.node() == node)?;
        Some(entry.address.to_string())
    };
    let members = info.members.nodes().into_iter();
    let storage = members.map(|node| (node, address_of(node))).collect();
    let marks = marks::list(store, info.id())?.into_iter();
    let marked = marks.map(|(node, mark)| (node, Incarnation(mark.incarnation))).collect();
    Ok(Addresses { sequencers, storage, marked, version: info.lane_version })
}
