//! Describes the machine of this process, for lists of nodes and for reports.

/// The processor, the memory and the kernel, in one line. What the system hides is left out.
#[must_use]
pub fn describe() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let processors = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let kernel = read("/proc/sys/kernel/osrelease");
    from_files(processors, &read("/proc/cpuinfo"), &read("/proc/meminfo"), &kernel)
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
    let status = read("/proc/self/status");
    let list = field(&status, "Cpus_allowed_list").unwrap_or_default();
    let allowed = rustix::thread::sched_getaffinity(None).map_or(0, |set| set.count() as usize);
    let has_quota = std::thread::available_parallelism().is_ok_and(|usable| usable.get() < allowed);
    // Each container calls its own group `/`.
    let namespace = std::fs::read_link("/proc/self/ns/cgroup").unwrap_or_default();
    let group = format!("{} {}", namespace.display(), read("/proc/self/cgroup"));
    format!("{} {list} {}", id(), if has_quota { &group } else { "" })
}

fn from_files(processors: usize, cpuinfo: &str, meminfo: &str, kernel: &str) -> String {
    let model = field(cpuinfo, "model name").map(|model| format!(" ({model})")).unwrap_or_default();
    let kib =
        field(meminfo, "MemTotal").and_then(|text| text.split(' ').next()?.parse::<u64>().ok());
    let memory = kib.map(|kib| format!(", {} GiB", kib.div_ceil(1 << 20))).unwrap_or_default();
    format!("{processors} processors{model}{memory}, Linux {}", kernel.trim())
}

/// The value of the first line `name: value`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(found, _)| found.trim() == name).map(|(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_described_with_what_its_system_shows() {
        let (cpuinfo, meminfo) =
            ("model\t: 17\nmodel name\t: AMD EPYC\n", "MemTotal:  24680448 kB\n");
        let described = from_files(2, cpuinfo, meminfo, "6.1.0\n");
        assert_eq!(described, "2 processors (AMD EPYC), 24 GiB, Linux 6.1.0");
        assert_eq!(from_files(8, "", "", "6.1.0"), "8 processors, Linux 6.1.0");
    }
}
