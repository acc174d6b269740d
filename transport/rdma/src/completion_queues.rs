//! The completion queues, in which adapters report the work requests that have ended. The links of an adapter
//! share one queue. Only a node with very many links has more.
//!
//! The reactor checks the queues while it spins, and *arms* them before it sleeps: the next report in an
//! armed queue makes an event, which wakes the reactor.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_reactor::Watch;

use crate::verbs::{CompletionQueue, Device};
use crate::work::Finished;

/// The queues, and what was taken from them.
#[derive(Default)]
pub(crate) struct CompletionQueues {
    queues: Vec<SharedQueue>,
    /// Requests that have ended, and were not handled yet. Those of one link are in order.
    pub(crate) finished: Vec<Finished>,
    /// The key of a queue that cannot be read or armed. Its links have to end.
    pub(crate) broken: Option<usize>,
}

struct SharedQueue {
    queue: Rc<CompletionQueue>,
    is_armed: bool,
}

impl SharedQueue {
    /// The number of queue pairs that use the queue. Each of them holds it.
    fn pairs(&self) -> usize {
        Rc::strong_count(&self.queue) - 1
    }
}

impl CompletionQueues {
    /// A queue of this adapter with room for one more queue pair.
    pub(crate) fn with_room(&mut self, device: &Arc<Device>) -> io::Result<Rc<CompletionQueue>> {
        // Reports of queue pairs that are gone must not take up that room.
        self.ready();
        let has_room = |shared: &&SharedQueue| {
            Arc::ptr_eq(shared.queue.device(), device) && shared.pairs() < shared.queue.pairs_max()
        };
        if let Some(shared) = self.queues.iter().find(has_room) {
            return Ok(Rc::clone(&shared.queue));
        }

        let queue = CompletionQueue::new(device)?;
        self.queues.push(SharedQueue { queue: Rc::clone(&queue), is_armed: false });
        Ok(queue)
    }

    /// Destroys the queues that no queue pair uses.
    pub(crate) fn drop_unused(&mut self) {
        self.queues.retain(|shared| shared.pairs() > 0);
    }

    /// Takes the events of an adapter. A queue that has made one has to be armed again.
    pub(crate) fn take_events(&mut self, device: &Device) {
        device.take_events(|key| {
            for shared in self.queues.iter_mut().filter(|shared| shared.queue.key() == key) {
                shared.is_armed = false;
            }
        });
    }
}

impl Watch for CompletionQueues {
    #[inline(always)]
    fn ready(&mut self) -> bool {
        for shared in &self.queues {
            if !shared.queue.take(&mut self.finished) {
                self.broken = Some(shared.queue.key());
            }
        }
        !self.finished.is_empty() || self.broken.is_some()
    }

    fn arm(&mut self) -> bool {
        for shared in self.queues.iter_mut().filter(|shared| !shared.is_armed) {
            match shared.queue.arm() {
                Ok(()) => shared.is_armed = true,
                Err(error) => {
                    tracing::warn!(%error, "a completion queue cannot be armed");
                    self.broken = Some(shared.queue.key());
                }
            }
        }
        // A report that came before its queue was armed makes no event. So the queues are checked once more.
        self.ready()
    }
}
