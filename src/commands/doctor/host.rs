//! Checks the kernel, limits, io_uring, memory and processors.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_reactor::{Backend, Op, Options, Reactor};

use super::Finding;
use super::files::Files;

/// The first kernel version, major and minor, that has all options of io_uring that nodes prefer to use.
const KERNEL_BEST: (u32, u32) = (6, 1);

/// The first kernel version whose io_uring a node can use.
const KERNEL_MIN: (u32, u32) = (5, 11);

/// The memory that a node with RDMA may have to lock, in bytes. This is enough for thirty lanes, each with a
/// ring of 4 MiB and 1 MiB for outgoing data, and for the memory in which a few workers get large values.
const LOCKED_BYTES: u64 = 512 << 20;

/// What a storage node with 64 engines locks, in bytes. An engine locks less, however many workers it has.
const LOCKED_LARGE_BYTES: u64 = 2560 << 20;

/// The file descriptors that a node may need, for lanes, segments, workers, and clients over HTTP.
const OPEN_FILES: u64 = 4096;

/// A processor that takes longer than this to wake adds more to a message than a fast network does.
const WAKE_MAX_US: u32 = 10;

/// Where the kernel lists processors.
const PROCESSORS: &str = "sys/devices/system/cpu";

/// How long io_uring may take for an operation.
const RING_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs all checks except [`io_uring`]. `has_rdma` says whether the host has a hardware RDMA adapter.
pub(super) fn findings(files: &Files, has_rdma: bool) -> Vec<Finding> {
    let text = |path: &str| files.read(path).unwrap_or_default();
    let limits = text("proc/self/limits");
    let mut findings = vec![
        kernel(&text("proc/sys/kernel/osrelease")),
        locked_memory(limit(&limits, "Max locked memory"), has_rdma),
        open_files(limit(&limits, "Max open files")),
        huge_pages(
            &text("sys/kernel/mm/transparent_hugepage/enabled"),
            &text("sys/kernel/mm/transparent_hugepage/shmem_enabled"),
            &text("proc/meminfo"),
        ),
        clock(&text("sys/devices/system/clocksource/clocksource0/current_clocksource")),
        governor(slowest_governor(files).as_deref()),
        sleep_states(files),
        isolated(&text("sys/devices/system/cpu/isolated"), &text("sys/devices/system/cpu/online")),
    ];
    let in_container = files.exists(".dockerenv") || files.exists("run/.containerenv");
    findings.push(confinement(&text("proc/self/status"), in_container));
    if let Some(value) = files.read("proc/sys/kernel/io_uring_disabled") {
        findings.push(io_uring_setting(&value));
    }

    findings
}

fn kernel(release: &str) -> Finding {
    let mut parts = release.split(|c: char| !c.is_ascii_digit());
    let mut number = || parts.next().and_then(|part| part.parse::<u32>().ok());
    let Some(version) = number().zip(number()) else {
        return Finding::note("kernel", format!("version {release:?} is not understood"), "");
    };
    if version >= KERNEL_BEST {
        return Finding::ok("kernel", release);
    }

    let (major, minor) = KERNEL_BEST;
    let found = if version < KERNEL_MIN {
        let (major, minor) = KERNEL_MIN;
        format!("{release}: its io_uring lacks what nodes need, which came with {major}.{minor}")
    } else {
        format!("{release}: rings of io_uring cost more before {major}.{minor}")
    };
    Finding::note("kernel", found, format!("use kernel {major}.{minor} or later"))
}

/// Reads a soft limit from the text of `/proc/self/limits`. `u64::MAX` means "unlimited".
pub(super) fn limit(limits: &str, name: &str) -> Option<u64> {
    let rest = limits.lines().find_map(|line| line.strip_prefix(name))?;
    match rest.split_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

fn locked_memory(limit: Option<u64>, has_rdma: bool) -> Finding {
    let Some(limit) = limit else {
        return Finding::note("memlock", "the limit of locked memory cannot be read", "");
    };
    if limit == u64::MAX {
        return Finding::ok("memlock", "memory may be locked without limit");
    }

    let (mib, need) = (limit >> 20, LOCKED_BYTES >> 20);
    let found = format!("{mib} MiB of memory may be locked; RDMA may need {need}");
    let change = "LimitMEMLOCK=infinity in the service; `ulimit -l unlimited` in a shell; both from the \
                  next start on";
    if has_rdma && (LOCKED_BYTES..LOCKED_LARGE_BYTES).contains(&limit) {
        let found =
            format!("{found}, and {} with many engines or workers", LOCKED_LARGE_BYTES >> 20);
        return Finding::note("memlock", found, change);
    }
    if limit >= LOCKED_BYTES {
        return Finding::ok("memlock", found);
    }
    if has_rdma {
        return Finding::problem("memlock", found, change);
    }
    Finding::note("memlock", format!("{found}, but TCP needs none"), "")
}

fn open_files(limit: Option<u64>) -> Finding {
    match limit {
        None => Finding::note("open files", "the limit of open files cannot be read", ""),
        Some(u64::MAX) => Finding::ok("open files", "without limit"),
        Some(limit) if limit >= OPEN_FILES => Finding::ok("open files", format!("{limit}")),
        Some(limit) => {
            let found = format!("{limit} at once; a node with many clients needs {OPEN_FILES}");
            let change = "LimitNOFILE=65536 in the service; `ulimit -n 65536` in a shell";
            Finding::note("open files", found, change)
        }
    }
}

/// Judges the settings for transparent huge pages. The rings of lanes follow `private`. The arenas of workers
/// are shared memory, and follow `shared`.
fn huge_pages(private: &str, shared: &str, meminfo: &str) -> Finding {
    fn mode(modes: &str) -> Option<&str> {
        Some(modes.split_once('[')?.1.split_once(']')?.0)
    }
    let pool = meminfo.lines().find_map(|line| line.strip_prefix("HugePages_Total:"));
    let pool = pool.map_or("unknown", str::trim);
    let found = |mode: &str| format!("transparent: {mode}; reserved pool: {pool} pages (not used)");
    let Some(private) = mode(private) else {
        return Finding::note("huge pages", found("the kernel has none"), "");
    };

    let shared = mode(shared).unwrap_or("unknown");
    let found = found(&format!("{private}, for the arenas of workers: {shared}"));
    let mut changes = Vec::new();
    if !matches!(private, "always" | "madvise") {
        changes.push("echo madvise > /sys/kernel/mm/transparent_hugepage/enabled");
    }
    if matches!(shared, "never" | "deny") {
        changes.push("echo advise > /sys/kernel/mm/transparent_hugepage/shmem_enabled");
    }
    match changes.is_empty() {
        true => Finding::ok("huge pages", found),
        false => Finding::note("huge pages", found, changes.join("; ")),
    }
}

fn clock(source: &str) -> Finding {
    match source {
        "tsc" | "kvm-clock" | "arch_sys_counter" | "hyperv_clocksource_tsc_page" => {
            Finding::ok("clock", source)
        }
        "" => Finding::note("clock", "the clock source cannot be read", ""),
        other => {
            let found = format!("{other}: each reading of the clock is a system call");
            let change = "echo tsc > /sys/devices/system/clocksource/clocksource0/current_clocksource, \
                          if the kernel offers it";
            Finding::note("clock", found, change)
        }
    }
}

/// The folders of all processors. A node may run on any of them.
fn processors(files: &Files) -> impl Iterator<Item = String> {
    let is_processor =
        |name: &String| name.strip_prefix("cpu").is_some_and(|rest| rest.parse::<u32>().is_ok());
    files
        .list(PROCESSORS)
        .into_iter()
        .filter(is_processor)
        .map(|name| format!("{PROCESSORS}/{name}"))
}

fn slowest_governor(files: &Files) -> Option<String> {
    let read = |folder| files.read(&format!("{folder}/cpufreq/scaling_governor"));
    processors(files).filter_map(read).min_by_key(|name| name == "performance")
}

fn governor(name: Option<&str>) -> Finding {
    match name {
        None => Finding::ok("cpu governor", "none: the machine or hypervisor sets the speed"),
        Some("performance") => Finding::ok("cpu governor", "performance"),
        Some(other) => {
            let found = format!("{other}: processors slow down between messages");
            Finding::note(
                "cpu governor",
                found,
                "tune.yml, or cpupower frequency-set -g performance",
            )
        }
    }
}

/// Judges the deepest sleep state that is enabled.
fn sleep_states(files: &Files) -> Finding {
    let states = processors(files).flat_map(|folder| {
        let states = files.list(&format!("{folder}/cpuidle"));
        states.into_iter().map(move |state| format!("{folder}/cpuidle/{state}"))
    });
    let enabled = states.filter_map(|state| {
        let read = |name: &str| files.read(&format!("{state}/{name}"));
        read("disable").filter(|disabled| disabled == "0")?;
        Some((read("latency")?.parse::<u32>().ok()?, read("name")?))
    });
    let Some((wake_us, name)) = enabled.max() else {
        return Finding::ok("sleep states", "none: the machine or hypervisor chooses them");
    };

    let found = format!("a processor takes up to {wake_us} µs to wake from {name}");
    if wake_us <= WAKE_MAX_US {
        return Finding::ok("sleep states", found);
    }
    let change = format!("tune.yml, or cpupower idle-set -D {}; `-E` undoes that", WAKE_MAX_US + 1);
    Finding::note("sleep states", found, change)
}

fn isolated(isolated: &str, online: &str) -> Finding {
    if isolated.is_empty() {
        let found = format!("processors {online}, none set aside for nodes");
        return Finding::note(
            "isolated cpus",
            found,
            "processor = \"auto\", in the settings of nodes that spin",
        );
    }

    Finding::ok("isolated cpus", format!("{isolated} of {online}"))
}

fn confinement(status: &str, in_container: bool) -> Finding {
    let seccomp = status.lines().find_map(|line| line.strip_prefix("Seccomp:"));
    if seccomp.is_some_and(|mode| mode.trim() != "0") {
        let found = "system calls are filtered (seccomp): io_uring may be refused";
        let change = "allow io_uring_setup, io_uring_enter and io_uring_register in the profile";
        return Finding::note("confinement", found, change);
    }
    if in_container {
        return Finding::ok("confinement", "a container, no filter of system calls");
    }
    Finding::ok("confinement", "no container, no filter of system calls")
}

fn io_uring_setting(value: &str) -> Finding {
    let change = "sysctl -w kernel.io_uring_disabled=0, and the same in /etc/sysctl.d/";
    match value {
        "0" => Finding::ok("io_uring setting", "kernel.io_uring_disabled = 0"),
        "1" => {
            let found = "kernel.io_uring_disabled = 1: only for the group kernel.io_uring_group";
            Finding::note("io_uring setting", found, change)
        }
        other => {
            let found = format!("kernel.io_uring_disabled = {other}: nodes fall back to poll");
            Finding::problem("io_uring setting", found, change)
        }
    }
}

/// Creates an io_uring, and tries the socket operations that nodes need.
pub(super) fn io_uring() -> Finding {
    match try_ring() {
        Ok(()) => Finding::ok("io_uring", "a ring is made, and sends, receives and polls"),
        Err(error) => {
            let found =
                format!("no ring works ({error}): nodes fall back to poll, which is slower");
            let change = "see the lines on kernel, io_uring setting and confinement";
            Finding::problem("io_uring", found, change)
        }
    }
}

fn try_ring() -> io::Result<()> {
    let options = Options { backend: Some(Backend::Uring), ..Options::default() };
    let mut reactor = Reactor::new(options).map_err(io::Error::other)?;
    let user = reactor.register();
    let (sender, receiver) = UnixStream::pair()?;
    let (sender, receiver) = (Arc::new(OwnedFd::from(sender)), Arc::new(OwnedFd::from(receiver)));

    let mut complete = |op: Op| {
        reactor.start(user, 0, op);
        reactor.wait(RING_TIMEOUT).map_err(io::Error::other)?;
        let done = reactor.take(user).ok_or(io::ErrorKind::TimedOut)?;
        done.result
    };

    complete(Op::Send { socket: sender, buffer: vec![7; 64], from: 0 })?;
    complete(Op::Readable(Arc::clone(&receiver)))?;
    let received = complete(Op::Recv { socket: receiver, buffer: vec![0; 64], from: 0 })?;
    if received == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::super::Grade::{Note, Ok as Fine, Problem};
    use super::super::files::tests::machine;
    use super::*;

    #[test]
    fn kernels_are_judged_by_their_versions() {
        for (release, grade) in [
            ("6.18.44-fc", Fine),
            ("6.1.0-18-amd64", Fine),
            ("5.15.0", Note),
            ("odd", Note),
            ("", Note),
        ] {
            assert_eq!(kernel(release).grade, grade, "{release}");
        }
    }

    #[test]
    fn limits_are_read_and_matter_where_there_is_an_adapter() {
        let limits = "Limit                     Soft Limit           Hard Limit           Units     \n\
                      Max open files            1024                 524288               files     \n\
                      Max locked memory         8388608              unlimited            bytes     \n";
        assert_eq!(limit(limits, "Max open files"), Some(1024));
        assert_eq!(limit("Max open files unlimited unlimited", "Max open files"), Some(u64::MAX));
        assert_eq!(limit("Max open files", "Max open files"), None);

        let memory = limit(limits, "Max locked memory");
        assert_eq!(locked_memory(memory, true).grade, Problem);
        assert_eq!(locked_memory(memory, false).grade, Note);
        assert_eq!(locked_memory(Some(u64::MAX), true).grade, Fine);
        assert_eq!(locked_memory(Some(LOCKED_BYTES), true).grade, Note);
        assert_eq!(open_files(Some(1024)).grade, Note);
    }

    #[test]
    fn settings_of_memory_clock_and_processors_are_judged() {
        let (private, shared) = ("always [madvise] never", "always within_size [advise] never");
        let huge = huge_pages(private, shared, "MemTotal: 1 kB\nHugePages_Total:      16\n");
        assert_eq!(huge.grade, Fine);
        assert!(
            huge.found.contains("madvise") && huge.found.contains("16 pages"),
            "{}",
            huge.found
        );
        assert_eq!(huge_pages("always madvise [never]", shared, "").grade, Note);
        assert_eq!(huge_pages("[", "", "").grade, Note);
        let of_arenas = huge_pages(private, "always within_size advise [never] deny", "");
        assert_eq!(of_arenas.grade, Note);
        assert!(of_arenas.lines().concat().contains("shmem_enabled"));

        assert_eq!((clock("tsc").grade, clock("hpet").grade), (Fine, Note));
        assert_eq!((governor(None).grade, governor(Some("powersave")).grade), (Fine, Note));
        assert_eq!((isolated("", "0-3").grade, isolated("2-3", "0-3").grade), (Note, Fine));
        assert_eq!(confinement("Seccomp:\t2\n", true).grade, Note);
        assert_eq!(confinement("Seccomp:\t0\n", false).grade, Fine);
    }

    #[test]
    fn a_deep_sleep_state_is_a_note_unless_it_is_disabled() {
        for (disable, grade) in [("0", Note), ("1", Fine)] {
            let (_root, files) = machine(&[
                ("sys/devices/system/cpu/cpu0/cpuidle/state3/name", "C6"),
                ("sys/devices/system/cpu/cpu0/cpuidle/state3/latency", "170"),
                ("sys/devices/system/cpu/cpu0/cpuidle/state3/disable", disable),
            ]);
            assert_eq!(sleep_states(&files).grade, grade);
        }
    }

    #[test]
    fn the_tuning_of_the_playbooks_ends_the_notes_on_processors_and_can_be_undone() {
        let texts = [
            ("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", "performance"),
            ("sys/devices/system/cpu/cpu1/cpufreq/scaling_governor", "powersave"),
            ("sys/devices/system/cpu/cpu1/cpuidle/state1/name", "C1E"),
            ("sys/devices/system/cpu/cpu1/cpuidle/state1/latency", &WAKE_MAX_US.to_string()),
            ("sys/devices/system/cpu/cpu1/cpuidle/state1/disable", "0"),
            ("sys/devices/system/cpu/cpu1/cpuidle/state2/name", "C3"),
            ("sys/devices/system/cpu/cpu1/cpuidle/state2/latency", &(WAKE_MAX_US + 1).to_string()),
            ("sys/devices/system/cpu/cpu1/cpuidle/state2/disable", "0"),
        ];
        let (root, files) = machine(&texts);
        let script = include_str!("../../../deploy/roles/tuning/files/halfmoon-tuning");

        for (action, grade, deepest) in
            [("apply", Fine, "C1E"), ("apply", Fine, "C1E"), ("undo", Note, "C3")]
        {
            let mut command = std::process::Command::new("sh");
            command.args(["-c", script, "tuning", action, "sys", "saved"]).current_dir(root.path());
            assert!(command.status().unwrap().success());

            let (speed, sleep) =
                (governor(slowest_governor(&files).as_deref()), sleep_states(&files));
            assert_eq!((speed.grade, sleep.grade), (grade, grade));
            assert!(sleep.found.ends_with(deepest), "{sleep:?}");
        }
        assert!(texts.iter().all(|(path, text)| files.read(path).unwrap() == *text));
    }

    #[test]
    fn io_uring_that_is_switched_off_is_a_problem() {
        let grades: Vec<_> = ["0", "1", "2"].map(|value| io_uring_setting(value).grade).into();
        assert_eq!(grades, [Fine, Note, Problem]);
    }

    #[test]
    fn files_that_are_missing_are_no_problem() {
        let (_root, files) = machine(&[]);
        assert!(findings(&files, true).iter().all(|found| found.grade != Problem));
    }
}
