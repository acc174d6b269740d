//! What a report says about each of two hosts: the lines of `doctor`, and the counters of the adapter.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use halfmoon_cluster::settings::RdmaSettings;
use serde::{Deserialize, Serialize};

/// Where the kernel lists adapters.
const DEVICES: &str = "/sys/class/infiniband";

/// The folders of a port that have counters.
const COUNTER_FOLDERS: [&str; 2] = ["counters", "hw_counters"];

/// This file among the counters is a setting.
const NO_COUNTER: &str = "lifespan";

/// The state of one host after a run.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Diagnosis {
    address: IpAddr,
    doctor: Vec<String>,
    /// The counters of the port that lanes at this address use.
    counters: BTreeMap<String, Counter>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Counter {
    before: u64,
    after: u64,
}

/// This host before a run.
pub(super) struct Baseline {
    address: IpAddr,
    /// The folder of the port. `None`: lanes at this address cannot use RDMA.
    port: Option<PathBuf>,
    counters: BTreeMap<String, u64>,
}

impl Baseline {
    pub(super) fn take(address: IpAddr) -> Self {
        let port = halfmoon_rdma::route(address).ok().map(|route| route.port);
        let port = port.map(|port| format!("{DEVICES}/{}/ports/{}", port.device, port.number));
        Self::of_port(address, port.map(PathBuf::from))
    }

    fn of_port(address: IpAddr, port: Option<PathBuf>) -> Self {
        Self { address, counters: port.as_deref().map(read_counters).unwrap_or_default(), port }
    }

    pub(super) fn diagnose(&self, rdma: &RdmaSettings) -> Diagnosis {
        let counters = self.counters_since();
        let doctor = doctor(self.address, rdma);
        let doctor = doctor.unwrap_or_else(|error| vec![format!("it does not start: {error}")]);
        Diagnosis { address: self.address, doctor, counters }
    }

    fn counters_since(&self) -> BTreeMap<String, Counter> {
        let now = self.port.iter().flat_map(|port| read_counters(port));
        now.map(|(name, after)| {
            let before = self.counters.get(&name).copied().unwrap_or(0);
            (name, Counter { before, after })
        })
        .collect()
    }
}

impl Diagnosis {
    /// The lines for people. They leave out the counters that are 0.
    pub(super) fn lines(&self) -> Vec<String> {
        let Self { address, doctor, counters } = self;
        let mut lines =
            Vec::from_iter(doctor.iter().map(|line| format!("doctor of {address}: {line}")));
        for (name, Counter { before, after }) in counters.iter().filter(|(_, it)| it.after > 0) {
            let growth = after.saturating_sub(*before);
            lines.push(format!("adapter of {address}: {name} {after}, {growth} in this run"));
        }
        if counters.is_empty() {
            lines.push(format!("adapter of {address}: there are no counters"));
        }
        lines
    }
}

/// What `doctor` prints on this host, with its errors.
fn doctor(address: IpAddr, rdma: &RdmaSettings) -> std::io::Result<Vec<String>> {
    let output = Command::new(std::env::current_exe()?)
        .args(["doctor", "--transport=rdma", &format!("--listen={address}")])
        .args(rdma.arguments())
        .stdin(Stdio::null())
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect())
}

/// Drivers list some counters that they cannot read. Those are left out.
fn read_counters(port: &Path) -> BTreeMap<String, u64> {
    let folders = COUNTER_FOLDERS.iter().filter_map(|folder| port.join(folder).read_dir().ok());
    let read = |file: std::fs::DirEntry| {
        let name = file.file_name().into_string().ok().filter(|name| name != NO_COUNTER)?;
        Some((name, std::fs::read_to_string(file.path()).ok()?.trim().parse().ok()?))
    };
    folders.flatten().flatten().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diagnosis_tells_by_how_much_the_counters_of_a_port_have_grown() {
        let port = tempfile::tempdir().unwrap();
        let set = |name: &str, text: &str| std::fs::write(port.path().join(name), text).unwrap();
        COUNTER_FOLDERS.iter().for_each(|it| std::fs::create_dir(port.path().join(it)).unwrap());
        set("counters/symbol_error", "0\n");
        set("counters/port_xmit_wait", "N/A (no PMA)\n");
        set("hw_counters/lifespan", "10\n");
        set("hw_counters/out_of_sequence", "3\n");

        let address = IpAddr::from([10, 9, 0, 1]);
        let baseline = Baseline::of_port(address, Some(port.path().to_owned()));
        set("hw_counters/out_of_sequence", "8\n");
        let diagnosis =
            Diagnosis { address, doctor: Vec::new(), counters: baseline.counters_since() };
        assert_eq!(diagnosis.lines(), ["adapter of 10.9.0.1: out_of_sequence 8, 5 in this run"]);
    }
}
