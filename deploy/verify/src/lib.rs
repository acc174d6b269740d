//! Checks the disks of a cluster, without the cluster and without trusting it.
//!
//! | what is checked | where |
//! |---|---|
//! | a log has all of its batches and records, whole and in order | `halfmoon_storage::Inspection` |
//! | the logs of all nodes are one log | `replicas.rs` |
//! | positions, epochs, tags, ids, evictions and safe points are in order | `halfmoon_order::LogAudit` |
//! | roots, runs, steps and ends are what the protocols write | `halfmoon_protocol::audit::StepAudit` |
//! | the state stores have each value that a record names, and all nodes have the same values | `state.rs` |
//!
//! A *flaw* is an error that neither a crash nor a loss of power explains. A finding that they do explain,
//! such as a node that lags behind, is a *note*.

#![forbid(unsafe_code)]

mod progress;
mod replicas;
mod state;

use std::path::{Path, PathBuf};

use halfmoon_meta::ClusterInfo;
use halfmoon_order::LogAudit;
use halfmoon_protocol::audit::{StepAudit, StoredValue};
use halfmoon_storage::Inspection;
use halfmoon_wire::{RecordKind, SeqNum};
use serde::Serialize;

pub use replicas::Replica;
pub use state::StateReport;

/// The most flaws that a report describes. The others are only counted.
const FLAWS_DESCRIBED_MAX: usize = 100;

/// The most trimmed records that are compared and audited. Each takes memory, and nodes may keep a hundred
/// million of them for a member that is away.
const TRIMMED_COMPARED_MAX: u64 = 1 << 20;

/// Why a check could not be made.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// There is no directory of a storage node.
    #[error("no storage node's directory was found in {}", path.display())]
    NoNodes {
        /// The directory that was searched.
        path: PathBuf,
    },
    /// The directories belong to two clusters.
    #[error("{} belongs to another cluster than the directories before it", path.display())]
    OtherCluster {
        /// The first directory of another cluster.
        path: PathBuf,
    },
}

/// The result of a check.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Report {
    /// The number of flaws. A sound cluster has none.
    pub flaws: u64,
    /// The descriptions of the first flaws.
    pub first_flaws: Vec<String>,
    /// What a crash explains, and what was not checked.
    pub notes: Vec<String>,
    /// The logs of the nodes.
    pub replicas: Vec<Replica>,
    /// The last position of the log.
    pub end: u64,
    /// The last position up to which a quorum of the nodes has the log.
    pub on_quorum: u64,
    /// The log begins after this position. Nodes may still have some of the records before.
    pub start: u64,
    /// The safe point. Earlier records may be folded into the state store.
    pub safe_point: u64,
    /// The number of records that were checked.
    pub records: u64,
    /// The number of epochs.
    pub epochs: u64,
    /// The number of tags.
    pub tags: u64,
    /// The number of evicted engine incarnations.
    pub evictions: u64,
    /// The number of roots with an Init.
    pub roots: u64,
    /// The number of these roots without an end.
    pub unfinished_roots: u64,
    /// The number of instances with steps.
    pub instances: u64,
    /// The number of steps.
    pub steps: u64,
    /// The result for the state stores. `None` if they were not checked.
    pub state: Option<StateReport>,
}

impl Report {
    /// Counts a flaw. Only the first flaws are described.
    pub(crate) fn flaw(&mut self, describe: impl FnOnce() -> String) {
        self.flaws += 1;
        if self.first_flaws.len() < FLAWS_DESCRIBED_MAX {
            self.first_flaws.push(describe());
        }
    }

    pub(crate) fn note(&mut self, description: String) {
        self.notes.push(description);
    }
}

/// Checks storage nodes of one cluster, given their directories. `info` is the cluster's record from the
/// metadata store, if it is available. `progress` is called with a description of each part of the check.
///
/// # Errors
/// The check cannot be made. A flaw is not an error of the check: flaws are in the report.
pub fn verify(
    directories: &[PathBuf],
    info: Option<&ClusterInfo>,
    mut progress: impl FnMut(&str),
) -> Result<Report, VerifyError> {
    check(directories, info, Payloads::Steps, &mut progress)
}

/// Checks a cluster on which no functions have run. The payloads of its records are not steps, so they are
/// not checked.
///
/// # Errors
/// Those of [`verify`].
pub fn verify_without_steps(
    directories: &[PathBuf],
    info: Option<&ClusterInfo>,
    mut progress: impl FnMut(&str),
) -> Result<Report, VerifyError> {
    check(directories, info, Payloads::Other, &mut progress)
}

/// What the records of a log have as payloads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Payloads {
    /// Steps of functions.
    Steps,
    /// Something else, which is not checked.
    Other,
}

/// Checks the logs, and then the state stores.
fn check(
    directories: &[PathBuf],
    info: Option<&ClusterInfo>,
    payloads: Payloads,
    progress: &mut dyn FnMut(&str),
) -> Result<Report, VerifyError> {
    let mut report = Report::default();
    let mut nodes: Vec<Inspection> = Vec::new();

    for directory in directories {
        progress(&format!("reading the log in {}", directory.display()));
        let Some(node) = open(directory, &mut report) else { continue };
        if nodes.first().is_some_and(|first| first.cluster() != node.cluster()) {
            return Err(VerifyError::OtherCluster { path: directory.clone() });
        }

        // The data of a replaced node does not count. The node may have stopped long ago.
        if info.is_some_and(|info| !info.is_needed(node.node())) {
            report.note(format!(
                "node {} is not a member any more, so it was not checked",
                node.node()
            ));
            continue;
        }
        nodes.push(node);
    }

    if nodes.is_empty() && report.flaws == 0 {
        let path = directories.first().cloned().unwrap_or_default();
        return Err(VerifyError::NoNodes { path });
    }

    // Without the cluster's record, the check assumes that it was given the directories of all members.
    let mut quorum = directories.len() / 2 + 1;
    if let Some(info) = info {
        quorum = info.members.quorum();
        note_missing_members(info, &nodes, &mut report);
    }

    progress("comparing the replicas' logs");
    let trimmed = nodes.iter().map(Inspection::trimmed).max().unwrap_or_default();
    let from = SeqNum(trimmed.0.saturating_sub(TRIMMED_COMPARED_MAX));
    let reference = replicas::compare(&nodes, from, quorum, info, &mut report);

    let mut named_values = Vec::new();
    if let Some(reference) = reference {
        progress("auditing the log");
        named_values = audit(reference, from, payloads, &mut report);
    }

    progress("comparing the replicas' state");
    // After the removal of a member, the others need some time to make up for its copy of each value.
    let is_refilling = info.is_some_and(|info| !info.refilling().is_empty());
    let holders = quorum - usize::from(is_refilling);
    state::compare(&nodes, holders, &named_values, &mut report, progress);
    Ok(report)
}

/// Opens the directory of a node. If that fails, the error is a flaw.
fn open(directory: &Path, report: &mut Report) -> Option<Inspection> {
    match Inspection::open(directory) {
        Ok(node) => {
            if node.is_running() {
                report
                    .note(format!("node {} is running, so its state was not checked", node.node()));
            }
            if !node.has_state() {
                report.note(format!("node {} has not copied all of the state yet", node.node()));
            }
            Some(node)
        }
        Err(error) => {
            report.flaw(|| error.to_string());
            None
        }
    }
}

fn note_missing_members(info: &ClusterInfo, nodes: &[Inspection], report: &mut Report) {
    for member in info.members.nodes() {
        if !nodes.iter().any(|node| node.node() == member) {
            report.note(format!("node {member} is a member, but was not checked"));
        }
    }
}

/// Checks the records of one log from a position on. Returns the values that they name, which the state
/// stores must have.
fn audit(
    node: &Inspection,
    from: SeqNum,
    payloads: Payloads,
    report: &mut Report,
) -> Vec<StoredValue> {
    let Report { on_quorum, start, safe_point, .. } = *report;
    let mut log_audit = LogAudit::default();
    let mut step_audit: Option<StepAudit> = None;
    let mut named_values = Vec::new();

    let read = node.records(|record| {
        let seq = record.seq();
        if seq < from {
            return;
        }
        log_audit.record(record, |flaw| report.flaw(|| format!("record {seq}: {flaw}")));

        // The audit of steps is created at the first record of the log. All earlier records are trimmed.
        let step_audit =
            step_audit.get_or_insert_with(|| StepAudit::after(seq.prev().max(SeqNum(start))));
        let is_step = payloads == Payloads::Steps && record.kind() == RecordKind::Data;
        // A node may still have some of the trimmed records. They do not count.
        if !is_step || seq.0 <= start {
            return;
        }

        step_audit.record(
            record,
            |flaw| report.flaw(|| format!("record {seq}: {flaw}")),
            |value| {
                // If the record is before the safe point, garbage collection may have deleted its value.
                if (safe_point..=on_quorum).contains(&seq.0) {
                    named_values.push(value);
                }
            },
        );
    });

    if let Err(error) = read {
        report.flaw(|| format!("node {}: {error}", node.node()));
    }

    let log = log_audit.counts();
    report.records = log.records;
    report.epochs = log.epochs;
    report.tags = log.tags;
    report.evictions = log.evictions;

    let steps = step_audit.unwrap_or_default().counts();
    report.roots = steps.roots;
    report.unfinished_roots = steps.unfinished;
    report.instances = steps.instances;
    report.steps = steps.steps;
    named_values
}
