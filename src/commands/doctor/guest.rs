//! Checks what a container, a service or a cloud machine rations, and the interrupts of network adapters.

use std::path::Path;
use std::process::Command;

use halfmoon_cluster::limits;
use halfmoon_cluster::processor::parse_list;

use super::Finding;
use super::files::Files;
use super::host::limit;

/// An engine with fewer tasks than this runs few blocking calls at once.
const TASKS_LEAST: u64 = 1024;
/// An interrupt that is delayed for longer than this adds more to a message than a fast network does.
const DELAY_MAX_US: u32 = 10;

pub(super) fn findings(files: &Files) -> Vec<Finding> {
    let read = |path: &Path| {
        files.read(path.to_string_lossy().trim_start_matches('/')).unwrap_or_default()
    };
    let processors = halfmoon_reactor::pinning::allowed().len();
    let of_user = limit(&read("proc/self/limits".as_ref()), "Max processes");
    let of_group = limits::lowest(&read, "pids", &["pids.max"]);
    let adapters = files.list("sys/class/net").into_iter();
    let adapters =
        Vec::from_iter(adapters.filter(|it| files.exists(&format!("sys/class/net/{it}/device"))));
    let ethtool = |adapter: &str| {
        let output = Command::new("ethtool").args(["--show-coalesce", adapter]).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    };

    vec![
        quota(limits::processor_quota(&read, processors), processors),
        tasks(of_user.into_iter().chain(of_group).min()),
        moderation(&adapters, ethtool),
        interrupts(files, &adapters),
    ]
}

fn quota(quota: Option<f64>, processors: usize) -> Finding {
    const CHECK: &str = "quota";
    let Some(quota) = quota else { return Finding::ok(CHECK, "no quota of processor time") };
    let found = format!(
        "the time of {quota:.2} of {processors} processors, so nodes do not poll by default"
    );
    Finding::note(
        CHECK,
        found,
        "for steady latency, give whole processors: --cpuset-cpus, AllowedCPUs=",
    )
}

fn tasks(limit: Option<u64>) -> Finding {
    const CHECK: &str = "tasks";
    match limit {
        Some(limit) if limit < TASKS_LEAST => Finding::note(
            CHECK,
            format!("at most {limit} threads and processes; each blocking call takes one"),
            "raise TasksMax=, --pids-limit or `ulimit -u`",
        ),
        Some(limit) if limit < u64::MAX => {
            Finding::ok(CHECK, format!("at most {limit} threads and processes"))
        }
        Some(_) | None => Finding::ok(CHECK, "no limit of threads and processes"),
    }
}

/// `ethtool` returns what that program prints about an adapter, if it is installed.
fn moderation(adapters: &[String], ethtool: impl Fn(&str) -> Option<String>) -> Finding {
    const CHECK: &str = "moderation";
    for adapter in adapters {
        let Some(settings) = ethtool(adapter) else {
            return Finding::note(
                CHECK,
                "unknown whether adapters delay interrupts",
                "install ethtool",
            );
        };
        let delay =
            settings.lines().find_map(|line| line.strip_prefix("rx-usecs:")?.trim().parse().ok());
        if settings.contains("Adaptive RX: on") || delay > Some(DELAY_MAX_US) {
            let change = format!("ethtool -C {adapter} adaptive-rx off rx-usecs 0");
            return Finding::note(CHECK, format!("{adapter} delays its interrupts"), change);
        }
    }
    Finding::ok(CHECK, "no adapter delays its interrupts")
}

/// Looks for interrupts on the cores that nodes have claimed, or that are isolated for them.
fn interrupts(files: &Files, adapters: &[String]) -> Finding {
    const CHECK: &str = "interrupts";
    let list = |path: String| parse_list(&files.read(&path).unwrap_or_default());
    let sockets = files.read("proc/net/unix").unwrap_or_default();
    let cores =
        sockets.lines().filter_map(|line| line.rsplit_once("@halfmoon/core/")).map(|it| it.1);
    let siblings =
        |core| list(format!("sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list"));
    let pinned =
        [list("sys/devices/system/cpu/isolated".to_owned()), cores.flat_map(siblings).collect()]
            .concat();

    for adapter in adapters {
        // The device of virtio lies below that of PCI.
        let folders =
            ["msi_irqs", "../msi_irqs"].map(|it| format!("sys/class/net/{adapter}/device/{it}"));
        for irq in folders.iter().flat_map(|folder| files.list(folder)) {
            let targets = list(format!("proc/irq/{irq}/effective_affinity_list"));
            if let Some(processor) = targets.iter().find(|it| pinned.contains(it)) {
                let found =
                    format!("interrupt {irq} of {adapter} is on the pinned processor {processor}");
                let change = format!("write other processors to /proc/irq/{irq}/smp_affinity_list");
                return Finding::note(CHECK, found, change);
            }
        }
    }
    Finding::ok(CHECK, "no adapter interrupts a pinned core")
}

#[cfg(test)]
mod tests {
    use super::super::Grade;
    use super::*;

    #[test]
    fn delayed_interrupts_and_those_on_pinned_cores_are_noted() {
        let adapters = ["eth0".to_owned()];
        let grade = |settings: &str| moderation(&adapters, |_| Some(settings.to_owned())).grade;
        assert_eq!(grade("Adaptive RX: off  TX: on\nrx-usecs: 0\nrx-usecs-irq: 50\n"), Grade::Ok);
        assert_eq!(grade("Adaptive RX: on  TX: off\nrx-usecs: n/a\n"), Grade::Note);
        assert_eq!(grade("Adaptive RX: off\nrx-usecs:\t20\n"), Grade::Note);

        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        };
        write("sys/class/net/eth0/device/msi_irqs/41", "");
        write("proc/irq/41/effective_affinity_list", "7\n");
        write("sys/devices/system/cpu/cpu3/topology/thread_siblings_list", "3,7\n");
        assert_eq!(interrupts(&Files::new(root.path()), &adapters).grade, Grade::Ok);
        write("proc/net/unix", "0: 00000002 0 0 0002 01 77 @halfmoon/core/3\n");
        let found = interrupts(&Files::new(root.path()), &adapters).found;
        assert_eq!(found, "interrupt 41 of eth0 is on the pinned processor 7");
    }
}
