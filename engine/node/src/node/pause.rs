//! Finds out when the pause of a restored cluster ends. A thread of its own asks the metadata store.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use halfmoon_meta::{MetaStore, pause};

/// The time between two reads of the metadata store.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// The thread, which ends with the pause, or when this is dropped.
pub(super) struct PauseWatch {
    thread: JoinHandle<()>,
    _keeps_running: Sender<()>,
}

impl PauseWatch {
    pub(super) fn new(meta: Arc<dyn MetaStore>) -> io::Result<Self> {
        let (keeps_running, dropped) = channel();
        let watch = move || {
            while dropped.recv_timeout(POLL_EVERY) == Err(RecvTimeoutError::Timeout) {
                match pause::has_ended(&*meta) {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(error) => {
                        tracing::debug!(%error, "cannot ask whether the cluster is paused")
                    }
                }
            }
        };
        let thread = thread::Builder::new().name("pause".to_owned()).spawn(watch)?;
        Ok(Self { thread, _keeps_running: keeps_running })
    }

    pub(super) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }
}
