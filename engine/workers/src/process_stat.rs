//! What Linux says about a process or a thread in `/proc`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use rustix::process::Pid;

/// The unit of times in `/proc`, on all architectures that Halfmoon runs on.
const TICK_MS: u64 = 10;
/// The flag of a process that has not run a program since it was forked (`PF_FORKNOEXEC`).
const ONLY_FORKED: u64 = 0x40;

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
        Self::read(Path::new(&format!("/proc/{}", pid.as_raw_nonzero())))
    }

    /// One for each thread of a process.
    pub(crate) fn of_threads(pid: Pid) -> impl Iterator<Item = Self> {
        let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()));
        threads.into_iter().flatten().filter_map(|thread| Self::read(&thread.ok()?.path()))
    }

    fn read(directory: &Path) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&fs::read(directory.join("stat")).ok()?))
    }

    fn parse(text: &str) -> Option<Self> {
        // The second field is the program's name in brackets. It may contain any character.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_ascii_whitespace().collect();
        // The fields have these numbers in proc_pid_stat(5).
        let field = |number: usize| fields.get(number - 3).copied();
        let count = |number| field(number)?.parse::<u64>().ok();
        Some(Self {
            state: match field(3)? {
                "R" | "D" | "T" | "t" => State::NeedsMachine,
                "Z" | "X" => State::Dead,
                _ => State::Sleeps,
            },
            parent: field(4)?.parse().ok()?,
            group: field(5)?.parse().ok()?,
            is_only_forked: count(9)? & ONLY_FORKED != 0,
            processor_time: Duration::from_millis((count(14)? + count(15)?) * TICK_MS),
            start: count(22)?,
            memory_sizes: [count(23)?, count(24)?],
        })
    }
}

/// The sum of some lines of a file such as `status`, in KiB. `None` if the file lacks the first of them.
pub(crate) fn sum_kib(pid: Pid, file: &str, names: [&str; 2]) -> Option<u64> {
    let bytes = fs::read(format!("/proc/{}/{file}", pid.as_raw_nonzero())).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let [first, second] = names.map(|name| {
        let count = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        count.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    Some(first? + second.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_program_may_look_like_other_fields() {
        let text = "7 (a) Z 1 (b) D 5 6 6 0 -1 4194368 90 0 0 0 30 12 0 0 20 0 1 0 8000 4096 3 0\n";
        let expected = Stat {
            state: State::NeedsMachine,
            parent: 5,
            group: 6,
            is_only_forked: true,
            processor_time: Duration::from_millis(420),
            start: 8000,
            memory_sizes: [4096, 3],
        };
        assert_eq!(Stat::parse(text), Some(expected));
        assert_eq!(Stat::parse("7 (a) R 1"), None);
    }
}
