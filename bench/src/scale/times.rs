//! The processor times of processes and of their threads.

use anyhow::Context as _;
use procfs::process::{self, Process, all_processes};

use crate::steal::time_of;

/// What the kernel says of a process or a thread.
pub(super) struct Stat {
    pub(super) id: u32,
    /// The first 15 bytes of its name.
    pub(super) name: String,
    parent: u32,
    /// The processor time that it has used, in ns.
    pub(super) used_ns: f64,
}

impl From<process::Stat> for Stat {
    fn from(stat: process::Stat) -> Self {
        let used_ns = time_of(stat.utime + stat.stime).as_secs_f64() * 1e9;
        let (id, parent) = (stat.pid.cast_unsigned(), stat.ppid.cast_unsigned());
        Self { id, name: stat.comm, parent, used_ns }
    }
}

/// Whose time is meant.
#[derive(Clone, Copy)]
pub(super) enum Of {
    ThisThread,
    Process(u32),
}

/// The processor time that was used, in ns.
pub(super) fn processor_ns(of: Of) -> anyhow::Result<f64> {
    let stat = match of {
        Of::ThisThread => {
            Process::myself()?.task_from_tid(rustix::thread::gettid().as_raw_pid())?.stat()
        }
        Of::Process(id) => Process::new(id.cast_signed())?.stat(),
    };
    Ok(Stat::from(stat?).used_ns)
}

/// How often the main thread of a process has slept.
pub(super) fn sleeps(process: u32) -> anyhow::Result<f64> {
    let count = Process::new(process.cast_signed())?.status()?.voluntary_ctxt_switches;
    Ok(count.context("the kernel counts no switches of threads")? as f64)
}

/// The threads of a process. Its main thread has the id of the process. Some may end while they are read.
pub(super) fn threads(process: u32) -> anyhow::Result<Vec<Stat>> {
    let threads = Process::new(process.cast_signed())?.tasks()?.flatten();
    Ok(threads.flat_map(|thread| thread.stat()).map(Stat::from).collect())
}

/// The processor time of all processes below this one, in ns.
pub(super) fn descendants_ns(process: u32) -> anyhow::Result<f64> {
    let all = Vec::from_iter(all_processes()?.flatten().flat_map(|it| it.stat()).map(Stat::from));
    let (mut parents, mut used_ns) = (vec![process], 0.0);
    while let Some(parent) = parents.pop() {
        for child in all.iter().filter(|child| child.parent == parent) {
            parents.push(child.id);
            used_ns += child.used_ns;
        }
    }
    Ok(used_ns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_has_used_no_more_time_than_its_process() {
        let own = std::process::id();
        assert!(processor_ns(Of::ThisThread).unwrap() <= processor_ns(Of::Process(own)).unwrap());
        assert!(threads(own).unwrap().iter().any(|thread| thread.id == own));
    }
}
