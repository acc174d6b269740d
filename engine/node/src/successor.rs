//! Finds out whether another process has taken this engine's number.
//!
//! If two engines have the same number, the sequencer talks to the later one and closes the lanes of the
//! earlier one. The earlier one cannot tell that from a network that is down. So it looks into the metadata
//! store, where the later one has published itself.
//!
//! A successor needs a higher incarnation, also if the store has gone back. So the engine writes its own
//! back there.

use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use halfmoon_meta::{ClusterError, MetaStore, nodes};
use halfmoon_wire::{Incarnation, NodeId, Role, broken};

/// The pause between two reads of the metadata store.
const POLL_EVERY: Duration = Duration::from_millis(500);
/// The pause between two checks that the metadata store still has this engine's incarnation.
const KEEP_EVERY: Duration = Duration::from_secs(2);
/// How long an engine that is replaced waits for the address of its successor. That one first reads the log.
const ADDRESS_WITHIN: Duration = Duration::from_secs(5);

/// Whether another process has begun to start with this engine's number. Its start may still fail.
pub(crate) fn is_number_taken(
    meta: &dyn MetaStore,
    node: NodeId,
    own: Incarnation,
) -> Result<bool, ClusterError> {
    let is_taken =
        nodes::incarnations(meta)?.into_iter().any(|(of, last)| of == node && last > own);
    Ok(is_taken && !broken!(EvictedEngineStartsAnew))
}

/// A handle to a thread that checks the metadata store for a *successor*: a later incarnation with this
/// engine's number. The thread checks only when it is asked to, and ends when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct SuccessorWatch {
    questions: SyncSender<()>,
    found: Arc<OnceLock<SocketAddr>>,
}

impl SuccessorWatch {
    /// Starts the thread for this incarnation of an engine.
    pub(crate) fn new(
        meta: Arc<dyn MetaStore>,
        node: NodeId,
        own: Incarnation,
    ) -> io::Result<Self> {
        // At most one question waits. A second one would get the same answer.
        let (questions, received_questions) = sync_channel(1);
        let found = Arc::new(OnceLock::new());
        let shared = Arc::clone(&found);

        let keeps_own = !broken!(OwnIncarnationForgotten);
        let look = move || {
            loop {
                let question = received_questions.recv_timeout(KEEP_EVERY);
                if question == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
                if keeps_own && let Err(error) = nodes::raise_incarnation(&*meta, node, own) {
                    tracing::debug!(%error, "cannot check the engine's incarnation");
                }
                if question.is_err() {
                    continue;
                }

                match nodes::find(&*meta, Role::Engine, node) {
                    Ok(Some(entry)) if entry.incarnation() > own => {
                        shared.get_or_init(|| entry.address);
                        return;
                    }
                    Ok(_) => {}
                    Err(error) => tracing::debug!(%error, "cannot look for another engine"),
                }
                thread::sleep(POLL_EVERY);
            }
        };

        thread::Builder::new().name("successor".to_owned()).spawn(look)?;
        Ok(Self { questions, found })
    }

    /// The address of a later engine, if the thread has found one. Also asks it to look again. Never blocks.
    pub(crate) fn found(&self) -> Option<SocketAddr> {
        self.questions.try_send(()).ok();
        self.found.get().copied()
    }

    /// Gives a successor some time to publish its address.
    pub(crate) fn wait_for_address(&self) -> Option<SocketAddr> {
        let deadline = Instant::now() + ADDRESS_WITHIN;
        while self.found().is_none() && Instant::now() < deadline {
            thread::sleep(POLL_EVERY / 10);
        }
        self.found()
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_meta::{FileStore, NodeEntry};

    use super::*;

    #[test]
    fn only_a_later_incarnation_counts_as_a_successor() {
        let directory = tempfile::tempdir().unwrap();
        let meta = Arc::new(FileStore::open(directory.path()).unwrap());
        let (node, address) = (NodeId(21), "127.0.0.1:1".parse().unwrap());
        let entry = |number| NodeEntry::new(Role::Engine, node, Incarnation(number), address);
        let successor_of =
            |number| SuccessorWatch::new(meta.clone(), node, Incarnation(number)).unwrap();
        let wait_for = |successor: &SuccessorWatch| {
            while successor.found() != Some(address) {
                thread::yield_now();
            }
        };

        nodes::publish(&*meta, &entry(3)).unwrap();
        let (after_2, after_3) = (successor_of(2), successor_of(3));
        wait_for(&after_2);
        assert_eq!(after_3.found(), None);

        nodes::publish(&*meta, &entry(4)).unwrap();
        wait_for(&after_3);
    }

    #[test]
    fn a_store_that_has_gone_back_gives_out_no_incarnation_that_runs() {
        let directory = tempfile::tempdir().unwrap();
        let meta = Arc::new(FileStore::open(directory.path()).unwrap());
        let (node, address) = (NodeId(21), "127.0.0.1:1".parse().unwrap());
        nodes::publish(&*meta, &NodeEntry::new(Role::Engine, node, Incarnation(9), address))
            .unwrap();

        // The entry only shows that the thread has made one round.
        let watch = SuccessorWatch::new(meta.clone(), node, Incarnation(5)).unwrap();
        while watch.found().is_none() {
            thread::yield_now();
        }
        assert_eq!(nodes::next_incarnation(&*meta, node).unwrap(), Incarnation(6));
    }

    #[test]
    fn a_number_is_taken_before_its_successor_has_an_address() {
        let directory = tempfile::tempdir().unwrap();
        let meta = FileStore::open(directory.path()).unwrap();
        let own = nodes::next_incarnation(&meta, NodeId(21)).unwrap();
        for (started, is_taken) in [(22, false), (21, true)] {
            nodes::next_incarnation(&meta, NodeId(started)).unwrap();
            assert_eq!(is_number_taken(&meta, NodeId(21), own).unwrap(), is_taken);
        }
    }

    #[test]
    fn each_planted_bug_is_found() {
        broken::assert_found(&[
            (
                "OwnIncarnationForgotten",
                a_store_that_has_gone_back_gives_out_no_incarnation_that_runs,
            ),
            ("EvictedEngineStartsAnew", a_number_is_taken_before_its_successor_has_an_address),
        ]);
    }
}
