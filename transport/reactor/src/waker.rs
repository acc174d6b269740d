//! Wakes a sleeping reactor from another thread.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use halfmoon_transport::Wake;
use rustix::event::{EventfdFlags, eventfd};

/// Wakes one reactor. A clone is cheap, and so is a repeated call before the reactor has woken.
#[derive(Clone, Debug)]
pub struct Waker {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    event: Arc<OwnedFd>,
    /// Whether the waker was called, and the reactor has not noticed it yet.
    signalled: AtomicBool,
    /// Whether the reactor sleeps or is about to. Only then does waking take a system call.
    asleep: AtomicBool,
}

impl Waker {
    pub(crate) fn new() -> io::Result<Self> {
        let event = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (signalled, asleep) = (AtomicBool::new(false), AtomicBool::new(false));
        Ok(Self { shared: Arc::new(Shared { event, signalled, asleep }) })
    }

    /// Makes the reactor's current or next wait return. The caller must first publish whatever the reactor is
    /// to notice.
    pub fn wake(&self) {
        // This thread sets `signalled`, and `prepare_sleep` sets `asleep`. With SeqCst, one of these two
        // stores comes first. So either the reactor sees the signal before it sleeps, or this thread sees
        // that the reactor is asleep.
        if self.shared.signalled.swap(true, Ordering::SeqCst) {
            return;
        }
        if self.shared.asleep.load(Ordering::SeqCst) {
            // The counter of the eventfd cannot overflow, and nothing else makes this write fail.
            rustix::io::write(&self.shared.event, &1u64.to_ne_bytes()).ok();
        }
    }

    /// The descriptor that becomes readable when a sleeping reactor is woken. A child process that inherits
    /// it can wake the reactor, too.
    #[must_use]
    pub fn event(&self) -> &Arc<OwnedFd> {
        &self.shared.event
    }

    /// Whether the waker was called since the last call of this function.
    pub(crate) fn take_signal(&self) -> bool {
        // The swap makes what was published before the signal visible.
        self.is_signalled() && self.shared.signalled.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn is_signalled(&self) -> bool {
        self.shared.signalled.load(Ordering::SeqCst)
    }

    /// Announces that the reactor is about to sleep. Returns `false` if it must not sleep, because the waker
    /// was called.
    pub(crate) fn prepare_sleep(&self) -> bool {
        self.shared.asleep.store(true, Ordering::SeqCst);
        !self.is_signalled()
    }

    /// Notes that the sleep is over.
    pub(crate) fn end_sleep(&self) {
        self.shared.asleep.store(false, Ordering::SeqCst);
    }
}

impl Wake for Waker {
    fn wake(&self) {
        Self::wake(self);
    }
}
