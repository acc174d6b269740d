//! The metrics that nodes of all roles have: the role and number of the node, what its process uses, how full
//! its disk is, whether the metadata store answers, and when the node's certificate expires.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use halfmoon_tls::Certificates;
use halfmoon_transport::metrics::{describe, print, print_long_turns};
use halfmoon_wire::{NodeId, Role};
use rustix::fs::statvfs;
use rustix::process::{Resource, getrlimit};

use crate::node::health::Health;

/// Which node this is, and where its figures come from.
pub(crate) struct ProcessMetrics {
    pub(crate) role: Role,
    pub(crate) node: NodeId,
    /// The node's directory.
    pub(crate) directory: PathBuf,
    pub(crate) health: Arc<Health>,
}

impl ProcessMetrics {
    /// The metrics in the text format of Prometheus. Figures that the operating system does not provide are
    /// left out.
    pub(crate) fn to_prometheus(&self) -> String {
        let mut text = String::new();
        let (name, role, node) = ("halfmoon_node_info", self.role.name(), self.node);
        describe(&mut text, name, "gauge", "The role, the number and the release of this node.");
        let version = env!("CARGO_PKG_VERSION");
        let _ok =
            writeln!(text, "{name}{{role=\"{role}\",node=\"{node}\",version=\"{version}\"}} 1");

        // An engine reports `halfmoon_ready` with its own metrics.
        if self.role != Role::Engine {
            let is_ready = u64::from(self.health.check_ready(Instant::now()).is_ok());
            let help = "1 if this node serves, 0 if it starts, stops, or waits for something.";
            print(&mut text, "halfmoon_ready", "gauge", help, is_ready);
        }

        let help = "1 if the metadata store has answered the last request of this node.";
        let answers = u64::from(self.health.store_answers());
        print(&mut text, "halfmoon_metadata_answers", "gauge", help, answers);

        if let Some(expiry) = Certificates::chosen().and_then(|own| own.current().expiry()) {
            let name = "halfmoon_certificate_end_timestamp_seconds";
            let help = "When the certificate of this node expires, or an authority above it, in \
                        seconds since 1970.";
            let ends_s = expiry.ends.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            print(&mut text, name, "gauge", help, ends_s);
        }

        let help = "Log lines that were dropped, because their reader did not take them.";
        print(
            &mut text,
            "halfmoon_dropped_lines_total",
            "counter",
            help,
            crate::logging::dropped_lines(),
        );
        self.print_disk(&mut text);
        print_long_turns(&mut text);
        print_process(&mut text);
        text
    }

    fn print_disk(&self, text: &mut String) {
        let Ok(disk) = statvfs(&self.directory) else { return };
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let name = "halfmoon_disk_free_bytes";
        let help = "Free bytes in the file system of this node's directory.";
        print(text, name, "gauge", help, bytes(disk.f_bavail));
        let help = "Size of this file system in bytes.";
        print(text, "halfmoon_disk_size_bytes", "gauge", help, bytes(disk.f_blocks));
    }
}

/// Adds the metrics of the process. They have the names that Prometheus's own libraries use in all programs.
fn print_process(text: &mut String) {
    let Ok(own) = procfs::process::Process::myself() else { return };
    if let (Ok(stat), Ok(booted_s)) = (own.stat(), procfs::boot_time_secs()) {
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        let help = "Processor time that the process has used, in seconds.";
        print(text, "process_cpu_seconds_total", "counter", help, seconds(stat.utime + stat.stime));
        let help = "When the process started, in seconds since 1970.";
        print(
            text,
            "process_start_time_seconds",
            "gauge",
            help,
            booted_s as f64 + seconds(stat.starttime),
        );
        let bytes = stat.rss * procfs::page_size();
        let help = "Memory of the process in bytes, without that of its workers.";
        print(text, "process_resident_memory_bytes", "gauge", help, bytes);
    }
    if let Ok(open) = own.fd_count() {
        print(text, "process_open_fds", "gauge", "Open file descriptors.", open);
    }
    if let Some(most) = getrlimit(Resource::Nofile).current {
        print(text, "process_max_fds", "gauge", "Most file descriptors that may be open.", most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_shows_what_it_is_and_whether_it_serves() {
        let health = Health::new(Arc::default());
        let process_metrics = ProcessMetrics {
            role: Role::Storage,
            node: NodeId(2),
            directory: "/".into(),
            health: Arc::clone(&health),
        };
        let shows = |line: &str| process_metrics.to_prometheus().lines().any(|shown| shown == line);
        assert!(shows("halfmoon_ready 0"));
        health.note_started();
        assert!(shows("halfmoon_ready 1") && shows("halfmoon_metadata_answers 1"));
        health.note_store(false);
        assert!(shows("halfmoon_metadata_answers 0"));

        let text = process_metrics.to_prometheus();
        for name in ["halfmoon_node_info{role=\"storage\",node=\"2\",", "halfmoon_disk_free_bytes "]
        {
            assert!(text.lines().any(|line| line.starts_with(name)), "{name}: {text}");
        }
        let process = text.lines().filter(|line| line.starts_with("process_"));
        assert_eq!(process.count(), 5, "{text}");
    }
}
