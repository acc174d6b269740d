//! Keeps a node's main thread on one processor, and no other thread.
//!
//! A new thread or process inherits the processors of the thread that starts it. So the main thread is pinned
//! only while it serves ([`pin`]), and starts threads within [`unpinned`] during that time.

use std::cell::Cell;
use std::io;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

thread_local! {
    /// The only processor of this thread while it is pinned.
    static CHOSEN: Cell<Option<CpuSet>> = const { Cell::new(None) };
    /// While this thread is pinned, the processors that it had before.
    static BEFORE: Cell<Option<CpuSet>> = const { Cell::new(None) };
}

/// The thread stays on its processor until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Pinned(());

/// The processors on which this thread may run, in rising order.
#[must_use]
pub fn allowed() -> Vec<usize> {
    let allowed = sched_getaffinity(None).unwrap_or_default();
    (0..CpuSet::MAX_CPU).filter(|processor| allowed.is_set(*processor)).collect()
}

/// Chooses the processor for later calls of [`pin`] on this thread.
///
/// # Errors
/// The thread cannot be pinned there.
pub fn choose(processor: usize) -> io::Result<()> {
    CHOSEN.set(Some(try_out(processor)?));
    Ok(())
}

/// Whether this thread can be pinned to a processor. That need not be one of [`allowed`].
#[must_use]
pub fn is_possible(processor: usize) -> bool {
    try_out(processor).is_ok()
}

/// Moves this thread to a processor, and back.
fn try_out(processor: usize) -> io::Result<CpuSet> {
    // The kernel refuses an empty set, as it refuses any processor that it does not have.
    let mut only = CpuSet::new();
    if processor < CpuSet::MAX_CPU {
        only.set(processor);
    }
    let before = sched_getaffinity(None)?;
    sched_setaffinity(None, &only)?;
    sched_setaffinity(None, &before)?;
    Ok(only)
}

/// Pins this thread, if a processor was chosen for it.
pub fn pin() -> Pinned {
    enter();
    Pinned(())
}

/// Calls `start`. The threads that it starts are not pinned, even if this one is.
pub fn unpinned<T>(start: impl FnOnce() -> T) -> T {
    let was_pinned = leave();
    let started = start();
    if was_pinned {
        enter();
    }
    started
}

impl Drop for Pinned {
    fn drop(&mut self) {
        leave();
    }
}

fn enter() {
    if let (Some(only), None) = (CHOSEN.get(), BEFORE.get()) {
        BEFORE.set(sched_getaffinity(None).ok());
        move_to(&only);
    }
}

/// Returns whether the thread was pinned.
fn leave() -> bool {
    BEFORE.take().inspect(move_to).is_some()
}

/// This fails only if processors were taken from the process after [`choose`].
fn move_to(processors: &CpuSet) {
    if let Err(error) = sched_setaffinity(None, processors) {
        tracing::warn!(%error, "the main thread cannot change its processors");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_thread_itself_is_pinned_and_only_for_a_time() {
        let all = allowed();
        assert!(choose(usize::MAX).is_err());
        choose(all[0]).unwrap();
        assert_eq!(allowed(), all);

        let pinned = pin();
        assert_eq!(unpinned(|| std::thread::spawn(allowed)).join().unwrap(), all);
        assert_eq!(allowed(), all[..1]);

        drop(pinned);
        unpinned(|| ());
        assert_eq!(allowed(), all);
    }
}
