//! Lets the reads of the writing thread overlap.
//!
//! Before it writes, the thread reads the old values, and each read may wait for the disk. It waits until all
//! of them are done. No other thread writes, so they find what they would have found one after another.

use std::time::{Duration, Instant};

use crate::limits::STORE_READERS;

/// For this long, the calling thread reads alone. For reads from memory, new threads would cost more than
/// they save, and would take the processors from calls.
pub(super) const ALONE_MAX: Duration = Duration::from_millis(1);

/// Each read adds this to that time. A read from memory is quicker, and one from a disk is slower.
pub(super) const ALONE_PER_READ: Duration = Duration::from_micros(25);

/// A thread is started only for at least this many reads.
pub(super) const READS_PER_THREAD_LEAST: usize = 16;

/// Calls `read` for each item, on several threads. Returns the results in the order of the items.
pub(super) fn read_each<I: Sync, T: Send, E: Send>(
    items: &[I],
    read: impl Fn(&I) -> Result<T, E> + Sync,
) -> Result<Vec<T>, E> {
    let mut alone_until = Instant::now() + ALONE_MAX;
    let alone = items.iter().take_while(|_| {
        let is_quick = Instant::now() < alone_until;
        alone_until += ALONE_PER_READ;
        is_quick
    });
    let mut results = alone.map(&read).collect::<Result<Vec<_>, _>>()?;

    // Keys that follow each other are often in the same block, so each thread gets a range.
    let rest = &items[results.len()..];
    let mut parts = rest.chunks(rest.len().div_ceil(STORE_READERS).max(READS_PER_THREAD_LEAST));
    let Some(own_part) = parts.next() else { return Ok(results) };
    let read_part = |part: &[I]| part.iter().map(&read).collect::<Result<Vec<_>, _>>();

    std::thread::scope(|scope| {
        let start = |part| {
            let builder = std::thread::Builder::new().name("store-fetch".to_owned());
            (part, builder.spawn_scoped(scope, move || read_part(part)))
        };
        let others: Vec<_> = parts.map(start).collect();

        results.extend(read_part(own_part)?);
        for (part, thread) in others {
            results.extend(match thread {
                Ok(thread) => thread.join().unwrap_or_else(|why| std::panic::resume_unwind(why))?,
                // The process may have no more threads. Then the reads only take longer.
                Err(_) => read_part(part)?,
            });
        }
        Ok(results)
    })
}
