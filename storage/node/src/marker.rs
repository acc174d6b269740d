//! The thread that keeps the node's disk mark, and its copy of the cluster's record. No append waits for it.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use halfmoon_meta::marks::{History, Keeper, Standing, Verdict};
use halfmoon_meta::recover::{self, Holdings, Presence};
use halfmoon_meta::{ClusterError, NodeEntry, Witness, versions};

use crate::data_dir::DataDir;
use crate::limits::DISK_MARK_EVERY;
use crate::{Config, Durability, NodeError};

/// The handle of the thread. Dropping it ends the thread.
pub(crate) struct Marker {
    holdings: Arc<Mutex<Holdings>>,
    /// Takes the standing of the last mark.
    end: Option<Sender<Standing>>,
    failures: Receiver<NodeError>,
    thread: Option<JoinHandle<()>>,
}

/// What the thread works on.
pub(crate) struct MarkerWork {
    pub(crate) config: Config,
    pub(crate) directory: DataDir,
    /// The history as it is on the disk.
    pub(crate) history: History,
    pub(crate) keeper: Keeper,
    pub(crate) witness: Witness,
    /// What the node has published.
    pub(crate) entry: NodeEntry,
}

impl Marker {
    pub(crate) fn start(mut work: MarkerWork, holdings: Holdings) -> Result<Self, NodeError> {
        let holdings = Arc::new(Mutex::new(holdings));
        let ((end, ended), (failed, failures)) = (channel(), channel());
        let shared = Arc::clone(&holdings);
        let run = move || {
            let mut standing = Standing::Serving;
            loop {
                let holdings = *shared.lock().unwrap_or_else(PoisonError::into_inner);
                match work.look(standing, holdings) {
                    Ok(None) => {}
                    Ok(Some(failure)) => return drop(failed.send(failure)),
                    Err(error) => error.log("the disk mark is not raised"),
                }
                if standing != Standing::Serving {
                    return;
                }
                match ended.recv_timeout(DISK_MARK_EVERY) {
                    Ok(last) => standing = last,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };

        let name = "storage-marker";
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        let thread = thread.map_err(|source| NodeError::Thread { name, source })?;
        Ok(Self { holdings, end: Some(end), failures, thread: Some(thread) })
    }

    /// Notes what the directory has now. Fails if the node must not go on. Never blocks.
    pub(crate) fn note(&self, holdings: Holdings) -> Result<(), NodeError> {
        if let Ok(mut shared) = self.holdings.try_lock() {
            *shared = holdings;
        }
        self.failures.try_recv().ok().map_or(Ok(()), Err)
    }

    /// Writes the last mark of this process, if the metadata store takes it.
    pub(crate) fn end(self, standing: Standing, holdings: Holdings) {
        *self.holdings.lock().unwrap_or_else(PoisonError::into_inner) = holdings;
        if let Some(end) = &self.end {
            // The thread may have ended by itself.
            end.send(standing).ok();
        }
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        self.end = None;
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

impl MarkerWork {
    /// Brings the mark and the copy of the record up to date. Returns why the node must not go on.
    fn look(
        &mut self,
        standing: Standing,
        holdings: Holdings,
    ) -> Result<Option<NodeError>, ClusterError> {
        let (role, meta) = (&self.config.role, &*self.config.meta);
        if role.durability == Durability::MemoryQuorum
            && let Err(error) = self.directory.flush_logs()
        {
            return Ok(Some(error));
        }

        // `halfmoon recover` needs the marks before the report.
        self.witness.look(meta).unwrap_or_else(|error| error.log("the store may have gone back"));

        // A store that takes no writes must not keep the copy from being made, so this comes before the mark.
        let mut history = self.history.clone();
        let presence =
            recover::watch(meta, (role.cluster, role.node), &mut history.record, holdings);
        if history != self.history {
            match self.directory.set_history(&history) {
                Ok(()) => self.history = history,
                Err(error) => tracing::debug!(%error, "the copy of the cluster's record stays old"),
            }
        }

        match self.keeper.look(meta, standing, holdings.progress)? {
            Verdict::Serve => {}
            Verdict::Old => return Ok(Some(NodeError::OldDisk { path: role.data_dir.clone() })),
            Verdict::LeaveToTwin(address) => {
                return Ok(Some(NodeError::Twin { node: role.node, address }));
            }
        }
        if let Err(ended @ ClusterError::Ended) = presence {
            return Ok(Some(ended.into()));
        }
        match presence? {
            Presence::Present if standing == Standing::Serving => {
                versions::keep_published(meta, &self.entry, self.config.versions)?;
                Ok(None)
            }
            Presence::Present | Presence::Absent => Ok(None),
            Presence::Ended(_) => Ok(Some(NodeError::Recovered)),
        }
    }
}
