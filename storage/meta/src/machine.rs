//! Describes the machine of this process, for lists of nodes and for reports.

use procfs::process::Process;
use procfs::{CpuInfo, Current as _};

/// The processor, the memory and the kernel, in one line. What the system hides is left out.
#[must_use]
pub fn describe() -> String {
    let processors = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let model = CpuInfo::current().ok().and_then(|it| Some(format!(" ({})", it.model_name(0)?)));
    let machine = rustix::system::sysinfo();
    let gib = (machine.totalram * u64::from(machine.mem_unit)).div_ceil(1 << 30);
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    format!("{processors} processors{}, {gib} GiB, Linux {kernel}", model.unwrap_or_default())
}

/// A text that all processes of this machine have in common, in any container, until it restarts.
#[must_use]
pub fn id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// A text that processes have in common if they share their processors, and any quota of their time.
#[must_use]
pub fn processors_id() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let ranges =
        Process::myself().and_then(|own| own.status()).ok().and_then(|it| it.cpus_allowed_list);
    let range =
        |(first, last)| if first == last { format!("{first}") } else { format!("{first}-{last}") };
    let list = Vec::from_iter(ranges.into_iter().flatten().map(range)).join(",");
    let allowed = rustix::thread::sched_getaffinity(None).map_or(0, |set| set.count() as usize);
    let has_quota = std::thread::available_parallelism().is_ok_and(|usable| usable.get() < allowed);
    // Each container calls its own group `/`.
    let namespace = std::fs::read_link("/proc/self/ns/cgroup").unwrap_or_default();
    let group = format!("{} {}", namespace.display(), read("/proc/self/cgroup"));
    format!("{} {list} {}", id(), if has_quota { &group } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_described_with_what_its_system_shows() {
        let described = describe();
        assert!(
            described.contains(" processors") && described.contains(" GiB, Linux "),
            "{described}"
        );
    }
}
