//! The two steps of the side that goes to sleep, and those of the side that wakes it. The comment at the top
//! of `bell.rs` explains why no wake-up is lost.

use super::atomics::{AtomicU32, Ordering, fence};

/// Announces that this side is about to sleep. Returns `true` if it may sleep, because nothing has arrived.
pub(in super::super) fn prepare_sleep(sleeps: &AtomicU32, is_empty: impl FnOnce() -> bool) -> bool {
    sleeps.store(1, Ordering::SeqCst);
    fence(Ordering::SeqCst);
    if is_empty() {
        return true;
    }
    sleeps.store(0, Ordering::Relaxed);
    false
}

/// Call this after a message was published. If it returns `true`, the other side sleeps, and the caller has
/// to wake it. Only one thread gets `true` for each sleep.
pub(in super::super) fn must_wake(sleeps: &AtomicU32) -> bool {
    fence(Ordering::SeqCst);
    sleeps.load(Ordering::Relaxed) != 0 && sleeps.swap(0, Ordering::SeqCst) != 0
}
