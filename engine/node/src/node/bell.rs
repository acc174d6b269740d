//! How the engine's main thread learns of messages from workers. While the thread polls, it checks their
//! channels. While it sleeps, the workers wake it by ringing its *doorbell*, a file descriptor that the
//! reactor watches.

use std::cell::RefCell;
use std::os::fd::AsFd as _;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use halfmoon_channel::Doorbell;
use halfmoon_reactor::{Op, SharedReactor, UserId, Watch};
use halfmoon_workers::workers::Workers;

use super::error::{RunError, system};

/// The workers' doorbell, watched by the reactor.
pub(super) struct WatchedBell {
    user: UserId,
}

/// The channels of all workers, watched by the reactor. The reactor must not keep the workers alive.
struct WatchedChannels(Weak<Workers>);

impl Watch for WatchedChannels {
    fn ready(&mut self) -> bool {
        self.0.upgrade().is_some_and(|workers| workers.has_message())
    }

    fn arm(&mut self) -> bool {
        self.0.upgrade().is_some_and(|workers| !workers.prepare_sleep())
    }
}

impl WatchedBell {
    pub(super) fn new(
        doorbell: &Doorbell,
        workers: &Rc<Workers>,
        reactor: &SharedReactor,
    ) -> Result<Self, RunError> {
        let channels = WatchedChannels(Rc::downgrade(workers));
        reactor.borrow_mut().watch(Rc::new(RefCell::new(channels)));

        let watched_fd = doorbell.as_fd().try_clone_to_owned();
        let watched_fd = Arc::new(watched_fd.map_err(system("watch the workers' doorbell"))?);
        let user = reactor.borrow_mut().register();
        reactor.borrow_mut().start(user, 0, Op::event(watched_fd));
        Ok(Self { user })
    }

    /// If the bell has rung, watches for the next ring.
    pub(super) fn watch_again(&self, reactor: &SharedReactor) {
        let mut reactor = reactor.borrow_mut();
        if let Some(rung) = reactor.take(self.user) {
            reactor.start(self.user, 0, rung.op);
        }
    }
}
