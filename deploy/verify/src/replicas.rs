//! Checks that the logs of all nodes are one log.
//!
//! All logs are compared with the *reference*. This is the log that a recovery would choose: the one whose
//! last record has the highest epoch, and of several such logs the longest.
//!
//! Another log may end earlier. It may also end with *stale* records: records of an older epoch which the
//! reference lacks. The node with such a log was down when a new epoch began, and will cut off its stale
//! records when it learns of that epoch. But a stale record must never have been acknowledged, and two
//! different records of one epoch must never have the same position.

use halfmoon_meta::ClusterInfo;
use halfmoon_storage::Inspection;
use halfmoon_wire::{RecordKind, SafePoint, SeqNum};
use serde::Serialize;

use crate::Report;

/// The log of one storage node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Replica {
    /// The node.
    pub node: u32,
    /// Whether the node was running while its log was read.
    pub running: bool,
    /// The highest epoch that the node has promised.
    pub promised_epoch: u64,
    /// The number of files of the log.
    pub segments: u64,
    /// The last position of the log.
    pub end: u64,
    /// The last position up to which the log agrees with the reference.
    pub agrees_to: u64,
    /// The number of stale records. They come after `agrees_to`, and were never acknowledged.
    pub stale_records: u64,
}

/// What the check keeps of a record, to compare it with those of other nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RecordSummary {
    epoch: u64,
    hash: u64,
    /// Whether this is the opening record of its epoch.
    is_opening: bool,
}

/// What the check keeps of a node's log.
struct LogSummary {
    /// The highest epoch that the node has promised.
    promised: u64,
    /// The position of the first record.
    first: u64,
    records: Vec<RecordSummary>,
    /// The records that move the safe point, in the order of their positions.
    safe_points: Vec<SafePointRecord>,
}

struct SafePointRecord {
    position: u64,
    payload: SafePoint,
}

impl LogSummary {
    /// Reads a node's log from a position on, and at least its last record. If a part cannot be read, that is
    /// a flaw, and the log ends before it.
    fn read(node: &Inspection, from: SeqNum, report: &mut Report) -> Self {
        let promised = node.promised().0;
        let mut log = Self { promised, first: 1, records: Vec::new(), safe_points: Vec::new() };
        let mut passed_over = 0_u64;
        let read = node.records(|record| {
            if record.seq() < from.min(node.end()) {
                passed_over += 1;
                return;
            }
            let position = record.seq().0;
            if log.records.is_empty() {
                log.first = position;
            }

            let digest = blake3::hash(record.bytes());
            log.records.push(RecordSummary {
                epoch: record.epoch().0,
                hash: digest.as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes),
                is_opening: record.kind() == RecordKind::Open,
            });

            if record.kind() == RecordKind::SafePoint
                && let Ok(payload) = SafePoint::parse(record.payload())
            {
                log.safe_points.push(SafePointRecord { position, payload });
            }
        });

        if let Err(error) = read {
            report.flaw(|| format!("node {}: {error}", node.node()));
        }
        if passed_over > 0 {
            report.note(format!(
                "of {passed_over} trimmed records of node {}, only the checksums were compared",
                node.node()
            ));
        }

        log
    }

    /// The record at this position.
    fn at(&self, position: u64) -> Option<RecordSummary> {
        let index = position.checked_sub(self.first)?;
        self.records.get(usize::try_from(index).ok()?).copied()
    }

    /// The position of the last record.
    fn end(&self) -> u64 {
        self.first + self.records.len() as u64 - 1
    }

    /// The first epoch after `epoch` of which the log has a record.
    fn epoch_after(&self, epoch: u64) -> Option<u64> {
        let index = self.records.partition_point(|record| record.epoch <= epoch);
        self.records.get(index).map(|record| record.epoch)
    }

    /// The epoch of the last record, and then its position. The log with the highest such pair is the
    /// reference.
    fn recency(&self) -> (u64, u64) {
        (self.records.last().map_or(0, |record| record.epoch), self.end())
    }
}

/// Compares the logs from a position on. Returns the node with the reference, or `None` if all are empty.
pub(crate) fn compare<'a>(
    nodes: &'a [Inspection],
    from: SeqNum,
    quorum: usize,
    info: Option<&ClusterInfo>,
    report: &mut Report,
) -> Option<&'a Inspection> {
    let logs: Vec<LogSummary> =
        nodes.iter().map(|node| LogSummary::read(node, from, report)).collect();
    let best = (0..logs.len()).max_by_key(|index| logs[*index].recency())?;
    let reference = &logs[best];
    if reference.records.is_empty() {
        return None;
    }

    for (node, log) in nodes.iter().zip(&logs) {
        let agrees_to = last_agreeing_position(node.node().0, log, reference, report);
        report.replicas.push(Replica {
            node: node.node().0,
            running: node.is_running(),
            promised_epoch: node.promised().0,
            segments: node.segments() as u64,
            end: log.end(),
            agrees_to,
            stale_records: log.end().saturating_sub(agrees_to),
        });
    }

    report.end = reference.end();
    report.on_quorum = end_on_quorum(&report.replicas, quorum);

    // Nodes act on a safe point once its record is on a quorum.
    let mut latest_first = reference.safe_points.iter().rev();
    if let Some(record) = latest_first.find(|record| record.position <= report.on_quorum) {
        report.safe_point = record.payload.safe_point.0;
        report.start = record.payload.start.0;
    }

    check_acknowledged(&logs, reference, quorum, report);

    // This check counts the members that have a record, so it needs the logs of all members.
    if let Some(info) = info
        && nodes.len() >= info.members.nodes().len()
    {
        check_opening_record(reference, info, report);
    }

    note_differences(report);
    Some(&nodes[best])
}

/// Returns the position up to which a log agrees with the reference.
fn last_agreeing_position(
    node: u32,
    log: &LogSummary,
    reference: &LogSummary,
    report: &mut Report,
) -> u64 {
    // A record that one of the two nodes has trimmed was on a quorum. So the logs agreed there.
    let first = log.first.max(reference.first);
    let mut agrees_to = (first - 1).min(log.end());

    for position in first..=log.end() {
        let (own, expected) = (log.at(position), reference.at(position));
        if own == expected {
            agrees_to = position;
            continue;
        }

        if own.map(|own| own.epoch) == expected.map(|expected| expected.epoch) {
            report.flaw(|| {
                format!("position {position}: node {node} holds another record of the same epoch")
            });
        }
        break;
    }

    agrees_to
}

/// Returns the last position up to which a quorum of the nodes agrees with the reference.
fn end_on_quorum(replicas: &[Replica], quorum: usize) -> u64 {
    let mut ends: Vec<u64> = replicas.iter().map(|replica| replica.agrees_to).collect();
    ends.sort_unstable_by(|a, b| b.cmp(a));
    ends.get(quorum - 1).copied().unwrap_or(0)
}

/// Checks that the reference has each record that may have been acknowledged. Such a record was on a quorum
/// before the next epoch began. Reports only the first record that is missing, because those after it usually
/// have the same cause.
///
/// Suppose that a record is of epoch 1, and the reference goes on with epoch 2. Then a node that has promised
/// epoch 3 or higher does not count towards the quorum. It may have got the record only from the sequencer of
/// that higher epoch, which then failed before it had committed anything.
fn check_acknowledged(
    logs: &[LogSummary],
    reference: &LogSummary,
    quorum: usize,
    report: &mut Report,
) {
    let end = logs.iter().map(LogSummary::end).max().unwrap_or(0);
    for position in reference.first..=end {
        let expected = reference.at(position);
        for log in logs {
            let Some(record) = log.at(position) else { continue };
            if Some(record) == expected {
                continue;
            }

            let next_epoch = reference.epoch_after(record.epoch).unwrap_or(u64::MAX);
            let had_it_before =
                |log: &&LogSummary| log.at(position) == Some(record) && log.promised <= next_epoch;
            if logs.iter().filter(had_it_before).count() >= quorum {
                report.flaw(|| {
                    format!(
                        "position {position}: a record of epoch {} is on a quorum, and the log of the \
                         latest epoch has another in its place",
                        record.epoch
                    )
                });
                return;
            }
        }
    }
}

/// Checks that the opening record of the last committed epoch is on a quorum. The metadata store says which
/// epoch that is.
fn check_opening_record(reference: &LogSummary, info: &ClusterInfo, report: &mut Report) {
    let committed = info.members.committed_in().map_or(0, |epoch| epoch.0);
    if committed == 0 {
        return;
    }

    // If the log begins after the opening record, that record was trimmed, and is not missing.
    if let Some(first) = reference.records.first()
        && (first.epoch > committed || (first.epoch == committed && !first.is_opening))
    {
        return;
    }

    let mut records = reference.records.iter();
    let index = records.position(|record| record.is_opening && record.epoch == committed);
    let is_on_quorum =
        index.is_some_and(|index| reference.first + index as u64 <= report.on_quorum);
    if !is_on_quorum {
        report.flaw(|| {
            format!("the opening record of epoch {committed} was committed, but is not on a quorum")
        });
    }
}

/// Notes which nodes lag behind, and which have stale records.
fn note_differences(report: &mut Report) {
    for Replica { node, agrees_to, stale_records, .. } in &report.replicas {
        if *stale_records > 0 {
            report.notes.push(format!(
                "node {node} holds {stale_records} records of an older epoch that were never \
                 acknowledged; it cuts them when it is back"
            ));
        } else if *agrees_to < report.end {
            report
                .notes
                .push(format!("node {node} lags {} records behind", report.end - agrees_to));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with one record for each of these epochs. Two logs have the same records only if they have the
    /// same `salt`.
    fn log(epochs: &[u64], salt: u64) -> LogSummary {
        let mut records: Vec<RecordSummary> = Vec::new();
        for (index, epoch) in epochs.iter().enumerate() {
            records.push(RecordSummary {
                epoch: *epoch,
                hash: index as u64 + 1000 * salt,
                is_opening: records.last().is_none_or(|before| before.epoch != *epoch),
            });
        }
        let promised = epochs.last().copied().unwrap_or(0);
        LogSummary { promised, first: 1, records, safe_points: Vec::new() }
    }

    /// The log without its first records.
    fn trimmed(mut log: LogSummary, records: usize) -> LogSummary {
        log.records.drain(..records);
        log.first += records as u64;
        log
    }

    /// Compares logs, of which two are a quorum. Returns the position up to which each of them agrees with
    /// the reference, and the report.
    fn check(logs: &[LogSummary]) -> (Vec<u64>, Report) {
        let mut report = Report::default();
        let reference = logs.iter().max_by_key(|log| log.recency()).unwrap();
        let mut ends = Vec::new();
        for log in logs {
            ends.push(last_agreeing_position(1, log, reference, &mut report));
        }
        check_acknowledged(logs, reference, 2, &mut report);
        (ends, report)
    }

    #[test]
    fn a_log_may_end_earlier_and_may_have_stale_records() {
        let behind = log(&[1, 1], 0);
        let mut stale = log(&[1, 1, 1, 1], 0);
        stale.records[3].hash = 99;
        let reference = log(&[1, 1, 1, 2, 2], 0);

        let (ends, report) = check(&[behind, stale, reference]);
        assert_eq!(ends, [2, 3, 5]);
        assert_eq!(report.flaws, 0, "{:?}", report.first_flaws);
    }

    #[test]
    fn a_log_may_begin_later_than_the_reference() {
        let whole = || log(&[1, 1, 1, 2, 2], 0);
        let (ends, report) = check(&[whole(), trimmed(whole(), 3)]);
        assert_eq!(ends, [5, 5]);
        assert_eq!(report.flaws, 0, "{:?}", report.first_flaws);
    }

    #[test]
    fn a_log_may_end_before_the_reference_begins() {
        let behind = log(&[1, 1], 0);
        let reference = trimmed(log(&[1, 1, 1, 2, 2], 0), 4);
        let (ends, report) = check(&[behind, reference]);
        assert_eq!(ends, [2, 5]);
        assert_eq!(report.flaws, 0, "{:?}", report.first_flaws);
    }

    #[test]
    fn two_records_of_one_epoch_at_one_position_are_a_flaw() {
        let (ends, report) = check(&[log(&[1, 1], 0), log(&[1, 1, 1], 1)]);
        assert_eq!(ends, [0, 3]);
        let flaw = &report.first_flaws[0];
        assert!(flaw.contains("another record of the same epoch"), "{flaw}");
    }

    #[test]
    fn a_record_on_a_quorum_may_not_be_replaced_in_a_later_epoch() {
        let old = || log(&[1, 1, 1], 0);
        let new = || log(&[1, 1, 2], 0);

        let (_, report) = check(&[old(), old(), new()]);
        assert_eq!(report.flaws, 1);
        assert!(report.first_flaws[0].contains("is on a quorum"), "{:?}", report.first_flaws);

        let (_, report) = check(&[old(), new(), new()]);
        assert_eq!(report.flaws, 0, "{:?}", report.first_flaws);
    }

    #[test]
    fn a_record_may_be_replaced_if_it_reached_a_quorum_only_through_a_failed_takeover() {
        let old = |promised| LogSummary { promised, ..log(&[1, 1, 1], 0) };
        let new = || log(&[1, 1, 2], 0);

        // The sequencer of epoch 3 has copied the record from the first node to the second one.
        let (_, report) = check(&[old(3), old(3), new()]);
        assert_eq!(report.flaws, 0, "{:?}", report.first_flaws);

        // Both nodes had the record when epoch 2 began.
        let (_, report) = check(&[old(1), old(2), new()]);
        assert_eq!(report.flaws, 1);
    }

    #[test]
    fn the_opening_record_of_a_committed_epoch_is_on_a_quorum_or_trimmed() {
        let store_dir = tempfile::tempdir().unwrap();
        let store = halfmoon_meta::FileStore::open(store_dir.path()).unwrap();
        let members = [1, 2, 3].map(halfmoon_wire::NodeId);
        let durability = halfmoon_meta::Durability::Flush;
        halfmoon_meta::cluster::create(&store, 7, durability, &members).unwrap();
        let info = halfmoon_meta::cluster::mark_committed(&store, 1, halfmoon_wire::Epoch(2));
        let info = info.unwrap();

        let flaws = |reference: &LogSummary, on_quorum| {
            let mut report = Report { on_quorum, ..Report::default() };
            check_opening_record(reference, &info, &mut report);
            report.flaws
        };

        // Position 3 has the opening record of epoch 2.
        let reference = log(&[1, 1, 2, 2], 0);
        assert_eq!(flaws(&reference, 2), 1);
        assert_eq!(flaws(&reference, 3), 0);
        assert_eq!(flaws(&trimmed(reference, 3), 4), 0);
    }
}
