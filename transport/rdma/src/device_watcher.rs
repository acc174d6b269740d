//! Notices when adapters are added or removed. A thread of its own asks the kernel for its list of adapters,
//! so that the node's main thread needs no system call for this.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::addresses::Host;

/// The pause between two readings of the kernel's list.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Says whether the kernel's list of adapters has changed.
pub(crate) struct DeviceWatcher {
    /// How often the thread has seen a change.
    changes: Arc<AtomicU64>,
    /// The value of `changes` at the last call of [`Self::has_changed`].
    known_changes: u64,
}

impl DeviceWatcher {
    /// Starts the thread. `listed` is what [`Host::listed`] returned before the adapters were opened.
    pub(crate) fn start(host: Host, mut listed: Vec<u64>) -> io::Result<Self> {
        let changes = Arc::new(AtomicU64::new(0));

        // The thread ends soon after the watcher is dropped, because it holds only a weak reference while it
        // sleeps.
        let counter = Arc::downgrade(&changes);
        let watch = move || {
            while let Some(changes) = counter.upgrade() {
                let before = std::mem::replace(&mut listed, host.listed());
                if before != listed {
                    changes.fetch_add(1, Ordering::Relaxed);
                }
                drop(changes);
                thread::sleep(POLL_INTERVAL);
            }
        };

        thread::Builder::new().name("rdma-devices".into()).spawn(watch)?;
        Ok(Self { changes, known_changes: 0 })
    }

    /// Whether the list has changed since the last call.
    pub(crate) fn has_changed(&mut self) -> bool {
        let changes = self.changes.load(Ordering::Relaxed);
        let before = std::mem::replace(&mut self.known_changes, changes);
        before != changes
    }
}
