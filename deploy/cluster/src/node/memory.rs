//! How much memory a node may use: that of its machine, or less in a container or a service with a limit.

use std::path::PathBuf;

use halfmoon_wire::broken;
use rustix::process::{Resource, getrlimit};

use crate::node::limits::{self, Read};

/// The calls of an engine may keep one part in so many of its memory. An input is copied up to three times on
/// its way to a worker or to disk, and workers and caches need the rest.
const CALLS_PART: u32 = 8;
/// The least and the most memory for calls, in MiB. A large host has many engines.
const CALLS_MIBS: (u32, u32) = (32, 4096);

/// The memory that the calls of an engine may keep.
pub(crate) fn for_calls_bytes() -> usize {
    ((available_mib() / CALLS_PART).clamp(CALLS_MIBS.0, CALLS_MIBS.1) as usize) << 20
}

/// The machine's memory in MiB, or the lowest limit of this process if that is lower.
pub(crate) fn available_mib() -> u32 {
    let machine = rustix::system::sysinfo();
    let of_process =
        [Resource::As, Resource::Data].into_iter().filter_map(|it| getrlimit(it).current);
    let limits = of_process.chain(of_groups(&limits::read_file));
    let bytes = limits.fold(machine.totalram * u64::from(machine.mem_unit), u64::min);
    u32::try_from(bytes >> 20).unwrap_or(u32::MAX)
}

/// The lowest limit of this process's control groups, in bytes.
fn of_groups(read: Read<'_>) -> Option<u64> {
    // Above `memory.high`, the kernel kills nothing, but lets the processes stand still.
    let files = ["memory.max", "memory.limit_in_bytes", "memory.high"];
    let files = &files[..files.len() - usize::from(broken!(MemoryHighIgnored))];
    let of_groups = limits::lowest(read, "memory", files);
    // Version 1 also tells the limit of the groups that a container does not see.
    let stats = limits::groups(read, "memory").into_iter().map(|it| read(&it.join("memory.stat")));
    let of_hidden = stats.filter_map(|stat| number_after("hierarchical_memory_limit", &stat));
    of_hidden.chain(of_groups).min()
}

/// The file in which the kernel counts its kills in this process's control group.
pub(crate) fn kills_file(read: Read<'_>) -> Option<PathBuf> {
    let groups = limits::groups(read, "memory").into_iter();
    let mut files = groups.flat_map(|it| [it.join("memory.events"), it.join("memory.oom_control")]);
    files.find(|file| number_after("oom_kill ", &read(file)).is_some())
}

/// The number that follows a name at the beginning of a line.
fn number_after(name: &str, text: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const VERSION_1: &str = "31 25 0:27 / /c/cpu rw - cgroup cgroup rw,cpu\n\
                             32 25 0:28 /docker/a\\134x2db /c/memory rw shared:9 - cgroup cgroup rw,memory";
    const VERSION_2: &str =
        "24 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 25 0:26 / /c rw - cgroup2 none rw";

    /// The memory of a process in these groups.
    fn available(mounts: &str, groups: &str, limits: &[(&str, &str)]) -> u64 {
        let machine = [("/proc/self/mountinfo", mounts), ("/proc/self/cgroup", groups)];
        of_groups(&|path| {
            let file = machine.iter().chain(limits).find(|(name, _)| Path::new(name) == path);
            file.map_or("", |(_, text)| text).to_owned()
        })
        .unwrap()
    }

    #[test]
    fn the_lowest_limit_of_the_own_group_and_those_above_it_counts() {
        let limits = [
            ("/c/a/b/memory.max", "max\n"),
            ("/c/a/memory.max", "2000\n"),
            ("/c/other/memory.max", "1000\n"),
        ];
        assert_eq!(available(VERSION_2, "0::/a/b\n", &limits), 2000);
        assert_eq!(available(VERSION_2, "0::/\n", &[("/c/memory.max", "3000\n")]), 3000);

        let groups = "5:cpu:/\n4:memory:/docker/a\\x2db\n0::/\n";
        assert_eq!(
            available(VERSION_1, groups, &[("/c/memory/memory.limit_in_bytes", "4000\n")]),
            4000
        );
    }

    #[test]
    fn each_kind_of_limit_counts() {
        let limits = [("/c/a/memory.max", "3000\n"), ("/c/a/memory.high", "2000\n")];
        assert_eq!(available(VERSION_2, "0::/a\n", &limits), 2000);

        let hidden = [("/c/memory/memory.stat", "cache 5\nhierarchical_memory_limit 4000\n")];
        assert_eq!(available(VERSION_1, "4:memory:/docker/a\\x2db\n", &hidden), 4000);
    }

    #[test]
    fn kills_are_counted_in_the_own_group() {
        let read = |path: &Path| match path.to_str().unwrap() {
            "/proc/self/mountinfo" => VERSION_2.to_owned(),
            "/proc/self/cgroup" => "0::/a/b\n".to_owned(),
            "/c/a/b/memory.events" | "/c/a/memory.events" => "oom 2\noom_kill 1\n".to_owned(),
            _ => String::new(),
        };
        assert_eq!(kills_file(&read), Some("/c/a/b/memory.events".into()));
        assert_eq!(kills_file(&|_| String::new()), None);
    }

    #[test]
    fn each_planted_bug_is_found() {
        broken::assert_found(&[("MemoryHighIgnored", each_kind_of_limit_counts)]);
    }

    #[test]
    fn the_memory_of_the_machine_counts_if_no_limit_is_lower() {
        assert_eq!(of_groups(&|_| String::new()), None);
        assert!((1..u32::MAX).contains(&available_mib()));
    }
}
