//! Lets one side of the channel sleep until the other side sends a message and wakes it. The sender makes a
//! system call only if the receiver sleeps.
//!
//! Each thread that may sleep has a word in shared memory, here called `sleeps`. A thread that wants to sleep
//! sets the word to 1, and then checks its ring once more. The other side publishes a message, and then
//! checks the word. On both sides, a full fence is between the two steps. So at least one of the two sees the
//! other's first step, and no wake-up is lost.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::EventfdFlags;
use rustix::thread::futex;

use self::atomics::{AtomicU32, Ordering};
pub(crate) use self::handshake::{must_wake, prepare_sleep};

/// The atomics that `handshake` uses. The test in `model` replaces them with those of `loom`.
mod atomics {
    pub(super) use std::sync::atomic::{AtomicU32, Ordering, fence};
}
mod handshake;
#[cfg(test)]
mod model;

/// The eventfd that workers ring when their engine sleeps. An engine can have one doorbell for all of its
/// workers, or one for each.
#[derive(Clone, Debug)]
pub struct Doorbell(Arc<OwnedFd>);

impl Doorbell {
    /// A new doorbell, non-blocking and closed on exec.
    pub fn new() -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self(Arc::new(rustix::event::eventfd(0, flags)?)))
    }

    pub(crate) fn shared_fd(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.0)
    }

    /// Resets the doorbell. This is needed only if nothing else reads the descriptor.
    pub fn drain(&self) {
        let mut count = [0; 8];
        // The read fails only if the eventfd is empty, and then the doorbell is reset already.
        _ = rustix::io::read(&self.0, &mut count);
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Sleeps until `sleeps` is not 1 any more, for `max_wait` at most.
pub(crate) fn sleep(sleeps: &AtomicU32, max_wait: Duration) {
    let timeout = futex::Timespec {
        tv_sec: i64::try_from(max_wait.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: max_wait.subsec_nanos().into(),
    };
    // It does not matter why the sleep ended, because the caller checks its ring anyway.
    _ = futex::wait(sleeps, futex::Flags::empty(), 1, Some(&timeout));
    sleeps.store(0, Ordering::Relaxed);
}

/// Wakes the thread that this word belongs to, if it sleeps. Call this after a message for it was published.
pub(crate) fn wake(sleeps: &AtomicU32) {
    if must_wake(sleeps) {
        // This fails only for bad addresses, and this one is mapped.
        _ = futex::wake(sleeps, futex::Flags::empty(), 1);
    }
}

/// Rings an inherited doorbell.
pub(crate) fn ring(doorbell: BorrowedFd<'_>) {
    // A non-blocking eventfd fails only if it is full, and then it has already woken the engine.
    _ = rustix::io::write(doorbell, &1_u64.to_ne_bytes());
}
