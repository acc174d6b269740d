//! Registers large regions on a thread of its own. The kernel fills and locks each of their pages, which
//! takes tens of milliseconds. A node's main thread must not wait for that.

use std::io;
use std::sync::{Arc, mpsc};

use halfmoon_reactor::{Waker, pinning};
use halfmoon_transport::Memory;

use crate::verbs::{Device, Reach, Registration};

/// The thread, which ends when this value is dropped. Its queues have at most one entry for each region and
/// adapter.
pub(crate) struct Registrar {
    orders: mpsc::Sender<(Arc<Device>, Arc<dyn Memory>)>,
    results: mpsc::Receiver<io::Result<Registration>>,
}

impl Registrar {
    /// Starts the thread. It calls `waker` after each registration.
    pub(crate) fn start(waker: Waker) -> io::Result<Self> {
        let (orders, ordered) = mpsc::channel();
        let (done, results) = mpsc::channel();
        let register = move || {
            for (device, memory) in ordered {
                if done.send(Registration::new(&device, memory, Reach::Peer)).is_err() {
                    return;
                }
                waker.wake();
            }
        };
        let thread = std::thread::Builder::new().name("rdma-register".into());
        pinning::unpinned(|| thread.spawn(register))?;
        Ok(Self { orders, results })
    }

    /// Orders a registration for the writes of peers.
    pub(crate) fn order(&self, device: Arc<Device>, memory: Arc<dyn Memory>) -> io::Result<()> {
        self.orders.send((device, memory)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// The result of the oldest order, if it is there.
    pub(crate) fn result(&self) -> Option<io::Result<Registration>> {
        self.results.try_recv().ok()
    }
}
