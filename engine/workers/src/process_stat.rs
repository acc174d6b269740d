//! What Linux says about a process or a thread in `/proc`.

use std::time::Duration;

use procfs::FromBufRead;
use procfs::process::{self, Process, SmapsRollup, StatFlags, Status};
use rustix::process::Pid;

/// The unit of times in `/proc`, on all architectures that Halfmoon runs on. Asking `procfs` for it would
/// crash an engine under valgrind.
const TICK_MS: u64 = 10;

/// The fields of a file `stat` that an engine needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Stat {
    pub(crate) state: State,
    pub(crate) parent: i32,
    pub(crate) group: i32,
    /// Whether the process still runs the program of its parent.
    pub(crate) is_only_forked: bool,
    pub(crate) processor_time: Duration,
    /// When the process began, in ticks since the machine did. It tells apart processes with the same id.
    pub(crate) start: u64,
    /// The size of the address space in bytes, and the number of its pages that are in memory.
    pub(crate) memory_sizes: [u64; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// The thread runs, or waits for a processor or a disk, or was stopped from outside.
    NeedsMachine,
    /// The thread waits for something of its own choice.
    Sleeps,
    Dead,
}

impl Stat {
    /// `None` if the process is gone.
    pub(crate) fn of(pid: Pid) -> Option<Self> {
        Some(Process::new(pid.as_raw_pid()).ok()?.stat().ok()?.into())
    }

    /// One for each thread of a process.
    pub(crate) fn of_threads(pid: Pid) -> impl Iterator<Item = Self> {
        let threads = Process::new(pid.as_raw_pid()).and_then(|process| process.tasks());
        threads.into_iter().flatten().filter_map(|thread| Some(thread.ok()?.stat().ok()?.into()))
    }
}

impl From<process::Stat> for Stat {
    fn from(stat: process::Stat) -> Self {
        let ticks = stat.utime + stat.stime;
        Self {
            state: match stat.state {
                'R' | 'D' | 'T' | 't' => State::NeedsMachine,
                'Z' | 'X' => State::Dead,
                _ => State::Sleeps,
            },
            parent: stat.ppid,
            group: stat.pgrp,
            is_only_forked: stat.flags & StatFlags::PF_FORKNOEXEC.bits() != 0,
            processor_time: Duration::from_millis(ticks * TICK_MS),
            start: stat.starttime,
            memory_sizes: [stat.vsize, stat.rss],
        }
    }
}

/// Parses a file of a process. `procfs` refuses a name that is not UTF-8, and a function chooses its names.
pub(crate) fn read<T: FromBufRead>(pid: i32, file: &str) -> Option<T> {
    let bytes = std::fs::read(format!("/proc/{pid}/{file}")).ok()?;
    T::from_buf_read(String::from_utf8_lossy(&bytes).as_bytes()).ok()
}

/// The memory of a process without its files, in KiB. It includes what is swapped out.
pub(crate) fn whole_kib(pid: Pid) -> Option<u64> {
    let status: Status = read(pid.as_raw_pid(), "status")?;
    Some(status.rssanon? + status.vmswap.unwrap_or(0))
}

/// The same, with only its share of the pages that other processes have, too.
pub(crate) fn share_kib(pid: Pid) -> Option<u64> {
    let all: SmapsRollup = read(pid.as_raw_pid(), "smaps_rollup")?;
    let bytes = &all.memory_map_rollup.0.first()?.extension.map;
    Some((bytes.get("Pss_Anon")? + bytes.get("SwapPss").unwrap_or(&0)) / 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_weighed_whatever_its_name() {
        let named = || {
            rustix::thread::set_name(c"\xff) Z 1 (:").unwrap();
            let own = rustix::thread::gettid();
            assert_eq!(Stat::of(own).unwrap().state, State::NeedsMachine);
            assert!(whole_kib(own).unwrap() > 0 && share_kib(own).unwrap() > 0);
        };
        std::thread::spawn(named).join().unwrap();
    }
}
