//! Writes the traffic on a node's lanes to a file in the node's directory, and reads such files. So the
//! traffic is known even if the node has no HTTP address, or has ended.
//!
//! The file has the text format of Prometheus. Other users cannot read the node's directory. So a copy goes
//! to the directory for monitoring, if one is set.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_transport::metrics::print;
use halfmoon_transport::{PeerLane, Traffic, TrafficGauge, carrier};
use halfmoon_wire::{NodeId, Role};

use crate::{LaneTraffic, private};

/// The name of the file in a node's directory.
const FILE: &str = "lanes.prom";
/// How often the writer looks for lanes that have come or gone. If there are any, it writes the file at once.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// How often the file is written if only the byte counts have changed, as they always have on a busy node.
/// Each write of the file briefly delays the flushes of the log.
const WRITE_COUNTS_EVERY: Duration = Duration::from_secs(1);

/// The node whose traffic is written, and where to.
pub struct LanesOwner<'a> {
    /// The node's role.
    pub role: Role,
    /// The node's number.
    pub node: NodeId,
    /// The node's own directory.
    pub directory: &'a Path,
    /// The directory for monitoring, if one is set.
    pub monitoring: Option<&'a Path>,
}

/// Keeps the file up to date on a thread of its own, until this value is dropped.
pub struct LanesFile {
    /// The thread ends when this is dropped.
    alive: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// Writes the traffic of one node.
struct Writer {
    gauge: Arc<TrafficGauge>,
    file: PathBuf,
    /// The copy for monitoring, if one is wanted.
    copy: Option<PathBuf>,
    /// The labels that name the node.
    labels: String,
    /// The measurement that is in the file.
    written: Option<Measured>,
}

/// The traffic at a moment.
struct Measured {
    traffic: Traffic,
    lanes: Vec<PeerLane>,
    at: Instant,
}

impl Measured {
    /// Whether a file with this measurement has to be rewritten, given the new measurement `now`.
    fn is_outdated(&self, now: &Self) -> bool {
        let is_due = now.at.saturating_duration_since(self.at) >= WRITE_COUNTS_EVERY;
        self.lanes != now.lanes || (is_due && self.traffic != now.traffic)
    }
}

impl LanesFile {
    /// Begins to write the traffic that `gauge` measures.
    pub fn start(owner: &LanesOwner<'_>, gauge: Arc<TrafficGauge>) -> anyhow::Result<Self> {
        let LanesOwner { role, node, directory, monitoring } = owner;
        let role = role.name();
        // Some roles keep nothing else in their directory, so it may not exist yet.
        private::directory(directory)
            .with_context(|| format!("cannot use {}", directory.display()))?;

        let copy = monitoring.map(|place| place.join(format!("halfmoon-{role}-{node}.prom")));
        if let Some(copy) = &copy {
            write_public(copy, "").with_context(|| {
                format!("cannot write {}, which --metrics-dir asks for", copy.display())
            })?;
        }

        let labels = format!("own_role=\"{role}\",own_node=\"{node}\"");
        let file = directory.join(FILE);
        let mut writer = Writer { gauge, file, copy, labels, written: None };

        let (alive, end) = channel::<()>();
        let thread = std::thread::Builder::new().name("lanes".into()).spawn(move || {
            while end.recv_timeout(CHECK_EVERY) == Err(RecvTimeoutError::Timeout) {
                writer.update();
            }
            writer.finish();
        })?;
        Ok(Self { alive: Some(alive), thread: Some(thread) })
    }
}

impl Drop for LanesFile {
    fn drop(&mut self) {
        drop(self.alive.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that writes the traffic on lanes has panicked");
        }
    }
}

impl Writer {
    /// Writes the file again, if it is out of date.
    fn update(&mut self) {
        let now = self.measure();
        if self.written.as_ref().is_none_or(|written| written.is_outdated(&now)) {
            self.write(now);
        }
    }

    /// Writes the file for the last time. Removes the copy, so that monitoring does not take the node for one
    /// that runs.
    fn finish(mut self) {
        self.write(self.measure());
        if let Some(copy) = &self.copy {
            fs::remove_file(copy).ok();
        }
    }

    fn measure(&self) -> Measured {
        Measured { traffic: self.gauge.read(), lanes: self.gauge.lanes(), at: Instant::now() }
    }

    fn write(&mut self, now: Measured) {
        let text = with_labels(&to_prometheus(now.traffic, &now.lanes), &self.labels);
        let result = write_private(&self.file, &text).and_then(|()| match &self.copy {
            Some(copy) => write_public(copy, &text),
            None => Ok(()),
        });
        match result {
            Ok(()) => self.written = Some(now),
            Err(error) => tracing::debug!(%error, "the traffic on lanes cannot be written"),
        }
    }
}

/// The traffic on lanes, in the text format of Prometheus.
pub(crate) fn to_prometheus(traffic: Traffic, lanes: &[PeerLane]) -> String {
    let mut text = format!("# process {}\n", std::process::id());
    let sockets = ("tcp", "TCP or Unix sockets", traffic.tcp);
    for (over, name, share) in [sockets, ("rdma", "RDMA", traffic.rdma)] {
        let help = format!("Lanes to other nodes that are up, over {name}.");
        print(&mut text, &format!("halfmoon_lanes_{over}"), "gauge", &help, share.lanes);
        let help = format!("Bytes written to other nodes over {name}.");
        let total = format!("halfmoon_lane_bytes_{over}_total");
        print(&mut text, &total, "counter", &help, share.bytes);
    }
    carrier::print(lanes, &mut text);
    text
}

/// Puts `labels` before the labels of each line. Otherwise, the files of several nodes would have the same
/// series.
fn with_labels(text: &str, labels: &str) -> String {
    let mut labelled = String::new();
    for line in text.lines() {
        let name_len = line.find(['{', ' ']).unwrap_or(line.len());
        let (name, rest) = line.split_at(name_len);
        labelled += &if line.starts_with('#') || rest.is_empty() {
            format!("{line}\n")
        } else if let Some(other_labels) = rest.strip_prefix('{') {
            format!("{name}{{{labels},{other_labels}\n")
        } else {
            format!("{name}{{{labels}}}{rest}\n")
        };
    }
    labelled
}

/// Replaces a file that only its owner may read. A reader never sees half of it.
fn write_private(file: &Path, text: &str) -> io::Result<()> {
    let new = file.with_extension("new");
    io::Write::write_all(&mut private::file().truncate(true).open(&new)?, text.as_bytes())?;
    fs::rename(new, file)
}

/// Replaces a file that all users may read. A reader never sees half of it.
fn write_public(file: &Path, text: &str) -> io::Result<()> {
    let new = file.with_extension("new");
    fs::write(&new, text)?;
    fs::set_permissions(&new, Permissions::from_mode(0o644))?;
    fs::rename(new, file)
}

/// The traffic of the node in a directory, if the process with this number has written it.
pub fn read(directory: &Path, process: u32) -> Option<LaneTraffic> {
    parse(&fs::read_to_string(directory.join(FILE)).ok()?, process)
}

fn parse(text: &str, process: u32) -> Option<LaneTraffic> {
    let value = |name: &str| {
        let has_name =
            |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']));
        text.lines().find(has_name)?.rsplit(' ').next()?.parse::<u64>().ok()
    };
    if value("# process")? != u64::from(process) {
        return None;
    }
    Some(LaneTraffic {
        rdma_lanes: value("halfmoon_lanes_rdma")?,
        rdma_bytes: value("halfmoon_lane_bytes_rdma_total")?,
        tcp_lanes: value("halfmoon_lanes_tcp")?,
        tcp_bytes: value("halfmoon_lane_bytes_tcp_total")?,
    })
}

/// Describes which transports the lanes use, with a line for each node and transport. The lines cover the
/// nodes that run on this machine and keep their files in `directory` or directly below it.
pub fn described(directory: &Path) -> Vec<String> {
    let below = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut nodes: Vec<PathBuf> = below.collect();
    nodes.sort();
    nodes.insert(0, directory.to_owned());
    nodes.iter().flat_map(|node| describe_node(node).unwrap_or_default()).collect()
}

/// Describes the lanes of the node in a directory. `None`: no node runs there.
fn describe_node(directory: &Path) -> Option<Vec<String>> {
    let text = fs::read_to_string(directory.join(FILE)).ok()?;
    let process = text.lines().find_map(|line| line.strip_prefix("# process "))?;
    if !Path::new("/proc").join(process).exists() {
        return None;
    }

    let mut peers_by_transport = BTreeMap::<String, Vec<String>>::new();
    for lane in text.lines().filter_map(DescribedLane::parse) {
        peers_by_transport.entry(lane.transport).or_default().push(lane.peer);
    }

    let name = directory.file_name().unwrap_or(directory.as_os_str()).to_string_lossy();
    let mut lines = Vec::new();
    for (transport, peers) in peers_by_transport {
        lines.push(format!("lanes of {name} over {transport}: {}", peers.join(", ")));
    }
    Some(lines)
}

/// A lane, described to a person.
struct DescribedLane {
    /// The transport, and the reason if it is not the one that was wanted.
    transport: String,
    peer: String,
}

impl DescribedLane {
    /// Parses a line that [`carrier::print`] has written, and that has the labels of this node in front.
    fn parse(line: &str) -> Option<Self> {
        // Every second part between quotes is the value of a label. The first two labels name this node.
        let mut values = line.strip_prefix("halfmoon_lane{")?.split('"').skip(1).step_by(2).skip(2);
        let (role, node, transport) = (values.next()?, values.next()?, values.next()?);
        let transport = match values.next() {
            Some(why) if !why.is_empty() => format!("{transport} ({why})"),
            Some(_) | None => transport.to_owned(),
        };
        Some(Self { transport, peer: format!("{role} {node}") })
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_transport::{Carrier, NoRdma, TransportTraffic};
    use halfmoon_wire::{NodeId, Role};

    use super::*;

    #[test]
    fn the_traffic_of_a_node_is_known_after_its_end() {
        let above = tempfile::tempdir().unwrap();
        let directory = above.path().join("sequencer-10");
        let gauge = Arc::new(TrafficGauge::default());
        let owner = LanesOwner {
            role: Role::Sequencer,
            node: NodeId(10),
            directory: &directory,
            monitoring: Some(above.path()),
        };
        let file = LanesFile::start(&owner, Arc::clone(&gauge)).unwrap();

        let share = |lanes, bytes| TransportTraffic { lanes, bytes, copied: 0 };
        let (tcp, rdma) = (share(1, 20), share(3, 4000));
        let lane = |role, node, carrier| PeerLane { role, node: NodeId(node), carrier };
        let lanes = vec![
            lane(Role::Storage, 1, Some(Carrier::Rdma)),
            lane(Role::Storage, 2, Some(Carrier::Rdma)),
            lane(Role::Engine, 21, Some(Carrier::Tcp(NoRdma::NoDevice))),
        ];
        gauge.update_if_due(Instant::now(), || Traffic { tcp, rdma }, lanes.into_iter());

        drop(file);
        let traffic = LaneTraffic { rdma_lanes: 3, rdma_bytes: 4000, tcp_lanes: 1, tcp_bytes: 20 };
        assert_eq!(read(&directory, std::process::id()), Some(traffic));
        assert_eq!(read(&directory, std::process::id() + 1), None, "another process wrote it");
        let lines = [
            "lanes of sequencer-10 over rdma: storage 1, storage 2",
            "lanes of sequencer-10 over tcp (no-device): engine 21",
        ];
        assert_eq!(described(above.path()), lines);
        assert_eq!(described(&directory), lines);
        let copy = above.path().join("halfmoon-sequencer-10.prom");
        assert!(!copy.exists(), "monitoring still sees the node");
    }

    #[test]
    fn a_file_without_all_counts_has_no_traffic() {
        assert_eq!(parse("# process 7\nhalfmoon_lanes_tcp 1\n", 7), None);
    }

    #[test]
    fn new_lanes_are_written_at_once_and_new_bytes_after_a_second() {
        let start = Instant::now();
        let measured = |after, bytes, lanes: &[PeerLane]| Measured {
            traffic: Traffic {
                tcp: TransportTraffic { lanes: 1, bytes, copied: 0 },
                ..Traffic::default()
            },
            lanes: lanes.to_vec(),
            at: start + after,
        };
        let lane = PeerLane { role: Role::Storage, node: NodeId(1), carrier: None };

        let written = measured(Duration::ZERO, 20, &[]);
        assert!(written.is_outdated(&measured(CHECK_EVERY, 20, &[lane])));
        assert!(!written.is_outdated(&measured(CHECK_EVERY, 30, &[])));
        assert!(written.is_outdated(&measured(WRITE_COUNTS_EVERY, 30, &[])));
        assert!(!written.is_outdated(&measured(WRITE_COUNTS_EVERY, 20, &[])));
    }

    #[test]
    fn each_series_gets_the_labels_of_its_node() {
        let text = "# TYPE a gauge\na 1\nb{node=\"2\",why=\"x y\"} 3\n";
        let expected =
            "# TYPE a gauge\na{own_node=\"7\"} 1\nb{own_node=\"7\",node=\"2\",why=\"x y\"} 3\n";
        assert_eq!(with_labels(text, "own_node=\"7\""), expected);
    }
}
