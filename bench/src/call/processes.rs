//! The processor time of a cluster on this machine.

use std::fs;
use std::time::Duration;

use crate::steal::TICK_MS;

/// The time of a process, and of all that it has started, whether they still run or not.
pub(super) fn time_of_tree(process: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    // The name is in brackets. The times of the process and of its ended children are the fields 14 to 17.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: u64 = fields.skip(11).take(4).flat_map(str::parse::<u64>).sum();

    let mut time = Duration::from_millis(ticks * TICK_MS);
    for thread in fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        time +=
            children.split_whitespace().flat_map(str::parse).map(time_of_tree).sum::<Duration>();
    }
    time
}
