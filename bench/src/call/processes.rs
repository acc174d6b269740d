//! The processor time of a cluster on this machine.

use std::time::Duration;

use procfs::process::Process;

use crate::steal::time_of;

/// The time of a process, and of all that it has started, whether they still run or not.
pub(super) fn time_of_tree(process: u32) -> Duration {
    let Ok(process) = Process::new(process.cast_signed()) else { return Duration::ZERO };
    let own =
        process.stat().map_or(0, |it| it.utime + it.stime + (it.cutime + it.cstime).unsigned_abs());
    let threads = process.tasks().into_iter().flatten().flatten();
    let children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    time_of(own) + children.map(time_of_tree).sum::<Duration>()
}
