//! Makes a backup of a running cluster.
//!
//! 1. The storage nodes take snapshots of their state. `cut.rs` chooses snapshots that fit together, and the
//!    *cut*: the last position of the log that the backup has.
//! 2. Once the cut is committed, the log up to there is read. This comes before the state, because the nodes
//!    go on trimming the log.
//! 3. The state is merged from the snapshots.
//! 4. The manifest is written.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use halfmoon_meta::{ClusterInfo, MemberSet, MetaStore, backups, cluster, nodes as meta_nodes};
use halfmoon_storage::MergedSnapshots;
use halfmoon_transport::LaneId;
use halfmoon_wire::limits::MESSAGE_MAX_BYTES;
use halfmoon_wire::{
    BackupSnapshot, Epoch, Message, NodeId, NodeStatus, Records, SeqNum, StateReply, StateRequest,
};

use crate::cut;
use crate::limits::{
    AHEAD_MAX, AHEAD_MIN, ANSWER_TIMEOUT, ATTEMPTS_MAX, LOG_ATTEMPTS_MAX, LOG_RETRY,
    NEEDED_SNAPSHOT_TIMEOUT, SILENCE_MAX, SNAPSHOTS_ATTEMPTS_MAX, SNAPSHOTS_RETRY,
};
use crate::manifest::{Manifest, Part};
use crate::nodes::{NodeEvent, Nodes};
use crate::parts::{self, PartWriter};
use crate::{Backup, BackupError, Target, time};

/// The bytes that a message needs besides its records.
const MESSAGE_HEAD_BYTES: usize = 256;

/// The progress of a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The cut is decided.
    Cut {
        /// The last position of the log that the backup will have.
        position: SeqNum,
        /// About how many bytes the state has; 0 if the storage nodes do not say.
        state_bytes: u64,
    },
    /// The number of bytes of the log that have been read so far.
    Log(u64),
    /// The number of bytes of the state that have been read so far.
    State(u64),
}

/// A snapshot of the state that a node keeps for this backup.
#[derive(Clone, Copy)]
struct NodeSnapshot {
    node: NodeId,
    lane: LaneId,
    snapshot: BackupSnapshot,
}

/// Snapshots that fit together.
struct Snapshots {
    /// The last position of the log that the backup will have.
    cut: SeqNum,
    /// The snapshots that fit the cut. There is at least one.
    all: Vec<NodeSnapshot>,
    /// How many of the snapshots have to be merged, so that no acknowledged write is missing.
    needed: usize,
    /// The size of the smallest state store that has a snapshot; 0 if none is known.
    state_bytes: u64,
}

/// The log of a backup.
struct Log {
    parts: Vec<Part>,
    /// The first of the snapshots. The backup's log begins after the `start` of this snapshot.
    snapshot: BackupSnapshot,
    /// The time of the record at the cut, in ns since 1970.
    cut_ns: u64,
}

/// The state of a backup.
struct State {
    parts: Vec<Part>,
    /// The log is folded into the state up to here.
    folded: SeqNum,
}

/// The target of a backup, with the progress callback and the rate limit.
struct Output<'a> {
    target: Target,
    progress: &'a mut dyn FnMut(Progress),
    began: Instant,
    /// The number of bytes that were read since `began`.
    bytes: u64,
    max_bytes_per_second: u64,
}

/// Makes a backup of the cluster whose metadata is in `meta`. `progress` is called from time to time.
///
/// # Errors
/// After an error, the backup is not complete. The files that were written have no manifest, so they are
/// never mistaken for a backup.
pub fn save(
    meta: &dyn MetaStore,
    target: &Target,
    max_bytes_per_second: u64,
    mut progress: impl FnMut(Progress),
) -> Result<Backup, BackupError> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let name = time::name(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));

    let target = target.below(&name);
    let mut output = Output {
        target: target.clone(),
        progress: &mut progress,
        began: Instant::now(),
        bytes: 0,
        max_bytes_per_second: max_bytes_per_second.max(1),
    };
    let mut attempts = 1;
    loop {
        match try_to_save(meta, &mut output) {
            Err(BackupError::Trimmed | BackupError::MembersChanged) if attempts < ATTEMPTS_MAX => {
                attempts += 1;
            }
            Err(error) => return Err(error),
            Ok(manifest) => {
                target.write(crate::manifest::NAME, manifest.to_bytes())?;
                if let Err(error) = backups::note(meta, now.as_secs()) {
                    target.warn(&format!("the cluster's metrics do not show this backup: {error}"));
                }
                return Ok(Backup { manifest, target });
            }
        }
    }
}

/// Makes one attempt: writes the log and the state. Returns the manifest, which is not written yet.
fn try_to_save(meta: &dyn MetaStore, output: &mut Output<'_>) -> Result<Manifest, BackupError> {
    let info = cluster::read(meta)?;
    let (mut nodes, missing) = Nodes::connect(meta, &info)?;
    let snapshots = take_snapshots(&mut nodes, &info, &missing)?;
    // With other members, these snapshots may be too few.
    if cluster::read(meta)?.members.version != info.members.version {
        return Err(BackupError::MembersChanged);
    }
    (output.progress)(Progress::Cut {
        position: snapshots.cut,
        state_bytes: snapshots.state_bytes,
    });

    let ask = |lane, epoch, from| ask_for_records(&mut nodes, lane, epoch, from);
    let log = read_log(&snapshots, output, ask)?;
    let state = read_state(&mut nodes, &snapshots, output)?;
    // The state has to be folded at least up to the start of the log. Otherwise, the backup would lack the
    // records in between.
    if state.folded < log.snapshot.start {
        return Err(BackupError::Trimmed);
    }

    // Meanwhile, the cluster may have gone on to later epochs and incarnations. The manifest gets these later
    // numbers. That does no harm, because a restored cluster begins with still higher ones.
    let later_info = cluster::read(meta)?;
    let incarnations = meta_nodes::incarnations(meta)?;
    let start_epoch = log.snapshot.begins;
    Ok(Manifest {
        format: Manifest::FORMAT,
        cluster: format!("{:032x}", info.id()),
        members: info.members.nodes().len(),
        durability: info.durability,
        authentication: info.authentication,
        lane_version: later_info.lane_version,
        cut_ns: log.cut_ns,
        cut: snapshots.cut.0,
        start: log.snapshot.start.0,
        start_epoch: [start_epoch.epoch.0, start_epoch.first.0],
        folded: state.folded.0,
        epoch: later_info.epoch().0,
        sequencer: later_info.holder.as_ref().map_or(0, |holder| holder.node().0),
        incarnations: incarnations
            .into_iter()
            .map(|(node, incarnation)| (node.0, incarnation.0))
            .collect(),
        log: log.parts,
        state: state.parts,
    })
}

/// Asks the storage nodes for snapshots, again and again, until enough of them fit together and the cut is
/// committed. `missing` says why some nodes are not connected.
fn take_snapshots(
    nodes: &mut Nodes,
    info: &ClusterInfo,
    missing: &[String],
) -> Result<Snapshots, BackupError> {
    let needed = info.sources_needed();
    // Until a change of members is in effect, the snapshots may be of an epoch with earlier members.
    let quorum = info.recovery_sets().map(MemberSet::quorum).fold(0, usize::max);
    let mut refusals = Vec::new();
    // Every log has reached position 0, so the first snapshots are taken at once.
    let mut from = SeqNum::ZERO;
    let mut ahead = AHEAD_MIN;

    for _ in 0..SNAPSHOTS_ATTEMPTS_MAX {
        let answers = ask_for_snapshots(nodes, from, needed)?;
        refusals = answers.refusals;
        let snapshots: Vec<BackupSnapshot> =
            answers.snapshots.iter().map(|answer| answer.snapshot).collect();

        if let Some(cut) = cut::choose(&snapshots, needed) {
            let all: Vec<NodeSnapshot> =
                cut.snapshots.iter().map(|index| answers.snapshots[*index]).collect();
            let epoch = all[0].snapshot.epoch;
            if let Some(statuses) = await_commit(nodes, quorum, epoch, cut.position)? {
                let stores =
                    all.iter().filter_map(|snapshot| Some(statuses.get(&snapshot.lane)?.store));
                let state_bytes = stores.map(|store| store.bytes).min().unwrap_or(0);
                return Ok(Snapshots { cut: cut.position, all, needed, state_bytes });
            }
            refusals.push(format!("no quorum has flushed the log up to position {}", cut.position));
        } else {
            let snapshots: Vec<_> = answers
                .snapshots
                .iter()
                .map(|snapshot| (snapshot.node, snapshot.snapshot))
                .collect();
            refusals.extend(cut::misfits(&snapshots));
        }

        if answers.has_timed_out && snapshots.len() < needed {
            break;
        }

        if snapshots.len() < needed {
            std::thread::sleep(SNAPSHOTS_RETRY);
        }

        // The next snapshots are taken at a position that no node has reached yet.
        let end = snapshots.iter().map(|snapshot| snapshot.end).max().unwrap_or_default();
        from = SeqNum(end.0.saturating_add(ahead));
        ahead = AHEAD_MAX.min(4 * ahead);
    }

    let reasons: Vec<&str> = missing.iter().chain(&refusals).map(String::as_str).collect();
    Err(BackupError::TooFewSnapshots { why: reasons.join("; ") })
}

/// The answers to a request for snapshots.
#[derive(Default)]
struct SnapshotAnswers {
    snapshots: Vec<NodeSnapshot>,
    /// Why the other nodes have not given a snapshot.
    refusals: Vec<String>,
    /// Whether a node has not answered in time.
    has_timed_out: bool,
}

/// A request for a snapshot that is not answered yet.
struct SnapshotRequest {
    node: NodeId,
    lane: LaneId,
    token: u64,
}

/// Asks all nodes for a snapshot. Each node takes it once its log has reached `from`. Slow nodes get more
/// time if there are not `needed` snapshots without them.
fn ask_for_snapshots(
    nodes: &mut Nodes,
    from: SeqNum,
    needed: usize,
) -> Result<SnapshotAnswers, BackupError> {
    let mut waiting = Vec::new();
    for (node, lane) in nodes.connected() {
        let token = nodes.ask_state(lane, StateRequest::Snapshot { from });
        waiting.push(SnapshotRequest { node, lane, token });
    }

    let mut answers = SnapshotAnswers::default();
    let began = Instant::now();
    while !waiting.is_empty() {
        let is_needed =
            answers.snapshots.len() < needed && answers.snapshots.len() + waiting.len() >= needed;
        let timeout = if is_needed { NEEDED_SNAPSHOT_TIMEOUT } else { ANSWER_TIMEOUT };
        match nodes.next(began + timeout)? {
            Some(NodeEvent::Message(lane, message)) => {
                let Ok(Message::StateAnswer { token, reply }) = Message::parse(&message) else {
                    continue;
                };
                let is_answered =
                    |request: &SnapshotRequest| request.lane == lane && request.token == token;
                let Some(index) = waiting.iter().position(is_answered) else { continue };

                let SnapshotRequest { node, .. } = waiting.swap_remove(index);
                if let StateReply::Snapshot(snapshot) = reply {
                    answers.snapshots.push(NodeSnapshot { node, lane, snapshot });
                } else if let StateReply::Failed(why) = reply {
                    answers.refusals.push(format!("{node}: {why}"));
                }
            }
            Some(NodeEvent::Down(lane)) => {
                for request in waiting.extract_if(.., |request| request.lane == lane) {
                    answers.refusals.push(format!("{} has ended the connection", request.node));
                }
            }
            None => {
                answers.has_timed_out = true;
                for request in waiting.drain(..) {
                    answers.refusals.push(format!("{} does not answer", request.node));
                }
            }
        }
    }

    Ok(answers)
}

/// Waits until a quorum has flushed the log of this epoch up to a position. Returns the statuses of its
/// nodes, or `None` if that takes too long, or if a later epoch begins.
fn await_commit(
    nodes: &mut Nodes,
    quorum: usize,
    epoch: Epoch,
    position: SeqNum,
) -> Result<Option<BTreeMap<LaneId, NodeStatus>>, BackupError> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let mut flushed = BTreeMap::new();
    while Instant::now() < deadline {
        for (_, lane) in nodes.connected() {
            if !flushed.contains_key(&lane) {
                nodes.send(lane, &Message::AskStatus.to_bytes());
            }
        }

        let next_round = Instant::now() + LOG_RETRY;
        while let Some(event) = nodes.next(next_round)? {
            let NodeEvent::Message(lane, message) = event else { continue };
            let Ok(Message::Status(status)) = Message::parse(&message) else { continue };
            if status.promised > epoch {
                return Ok(None);
            }

            if status.epoch == epoch && status.durable >= position {
                flushed.insert(lane, status);
            }
            if flushed.len() >= quorum {
                return Ok(Some(flushed));
            }
        }
    }

    Ok(None)
}

/// Reads the log up to the cut. One node is asked until it does not answer, has no more records, or sends a
/// damaged one. Then the next node is asked. `ask` works like [`ask_for_records`].
fn read_log(
    snapshots: &Snapshots,
    output: &mut Output<'_>,
    mut ask: impl FnMut(LaneId, Epoch, SeqNum) -> Result<Option<Vec<u8>>, BackupError>,
) -> Result<Log, BackupError> {
    let mut writer = PartWriter::new("log", output.target.clone());
    // There must be no gap between the folded state and the log. The state is merged from the first snapshots
    // in `snapshots.all`, and a snapshot is folded at least up to its own `start`. So the backup's log begins
    // after the `start` of the first snapshot.
    let snapshot = snapshots.all[0].snapshot;
    let mut epoch = snapshot.epoch;
    let mut next = snapshot.start.next();
    let mut bytes = 0;
    // The epoch of the last record, and its time.
    let mut last = None;

    let mut nodes_tried = 0;
    let mut failed_attempts = 0;
    while next <= snapshots.cut {
        let lane = snapshots.all[nodes_tried % snapshots.all.len()].lane;
        let Some(answer) = ask(lane, epoch, next)? else {
            nodes_tried += 1;
            failed_attempts += 1;
            if failed_attempts > snapshots.all.len() {
                return Err(BackupError::NodesGone);
            }
            continue;
        };

        let Ok(Message::LogChunk { epoch: epoch_of_node, first, records, .. }) =
            Message::parse(&answer)
        else {
            continue;
        };

        if !records.is_empty() && first != next {
            return Err(BackupError::Trimmed);
        }

        // The last records of the answer may come after the cut.
        let mut len = 0;
        for record in Records::new(records).map_while(Result::ok) {
            if record.seq() != next || next > snapshots.cut {
                break;
            }
            len += record.bytes().len();
            next = next.next();
            last = Some((record.epoch(), record.time_ns()));
        }

        if len == 0 {
            // The node is in another epoch, has not flushed so much yet, or has sent a damaged record.
            epoch = epoch.max(epoch_of_node);
            nodes_tried += 1;
            failed_attempts += 1;
            if failed_attempts > LOG_ATTEMPTS_MAX {
                let damaged = BackupError::DamagedRecord { position: next.0 };
                return Err(if records.is_empty() { BackupError::NodesGone } else { damaged });
            }
            std::thread::sleep(LOG_RETRY);
            continue;
        }

        writer = writer.write(&[&records[..len]])?;
        failed_attempts = 0;
        bytes += len as u64;
        std::thread::sleep(output.note_read(len, Progress::Log(bytes)));
    }

    let parts = writer.finish()?;
    match last {
        // The record at the cut must belong to the epoch of the snapshots. Then the quorum that has flushed
        // this record has also flushed the epoch's opening record, and no recovery can choose a log without
        // the cut.
        Some((epoch, cut_ns)) if epoch == snapshot.epoch => Ok(Log { parts, snapshot, cut_ns }),
        _ => Err(BackupError::Trimmed),
    }
}

/// Asks a node for records from a position on. Returns its answer, which is a [`Message::LogChunk`], or
/// `None` if the node does not answer.
fn ask_for_records(
    nodes: &mut Nodes,
    asked_lane: LaneId,
    epoch: Epoch,
    from: SeqNum,
) -> Result<Option<Vec<u8>>, BackupError> {
    let asked_token = nodes.new_token();
    let max_bytes = u32::try_from(MESSAGE_MAX_BYTES - MESSAGE_HEAD_BYTES).unwrap_or(u32::MAX);
    let request = Message::ReadLog { token: asked_token, epoch, as_sealed: false, from, max_bytes };
    nodes.send(asked_lane, &request.to_bytes());

    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while let Some(event) = nodes.next(deadline)? {
        match event {
            NodeEvent::Message(lane, message) if lane == asked_lane => {
                if let Ok(Message::LogChunk { token, .. }) = Message::parse(&message)
                    && token == asked_token
                {
                    return Ok(Some(message));
                }
            }
            NodeEvent::Down(lane) if lane == asked_lane => return Ok(None),
            NodeEvent::Message(..) | NodeEvent::Down(_) => {}
        }
    }

    Ok(None)
}

/// Merges the state from the snapshots.
fn read_state(
    nodes: &mut Nodes,
    snapshots: &Snapshots,
    output: &mut Output<'_>,
) -> Result<State, BackupError> {
    let mut writer = PartWriter::new("state", output.target.clone());
    // Without a connection to its node, a snapshot cannot be read.
    let connected = nodes.connected();
    let mut reachable: Vec<(NodeId, LaneId)> =
        snapshots.all.iter().map(|snapshot| (snapshot.node, snapshot.lane)).collect();
    reachable.retain(|node_and_lane| connected.contains(node_and_lane));
    if reachable.len() < snapshots.needed {
        return Err(BackupError::NodesGone);
    }

    let mut merged = MergedSnapshots::new(&reachable, snapshots.needed, Instant::now());
    let mut bytes = 0;
    let mut last_answer = Instant::now();
    while !merged.is_over() {
        // Handle the answers that have arrived before `merged` checks its timeouts. Writing a part can take
        // longer than such a timeout, and the answers have waited in the meantime.
        let now = Instant::now();
        while let Some(event) = nodes.next(now)? {
            pass_on(&event, &mut merged)?;
            last_answer = now;
        }

        while let Some((lane, request)) = merged.ask(Instant::now()) {
            nodes.send(lane, &request);
        }
        if let Some(hole) = merged.lasting_hole() {
            return Err(BackupError::DamagedState { what: hole.to_string() });
        }

        let mut len = 0;
        while let Some(put) = merged.take() {
            let (key, value) = (&put.key, &put.value);
            len += key.len() + value.len();
            // A slow target may take minutes for a part. A node ends a connection that is not read for some
            // seconds, and its snapshot with it.
            let receive = || nodes.turn(Instant::now() + LOG_RETRY);
            writer =
                writer.write_or_wait(&[&parts::entry_head(key, value), key, value], receive)?;
        }

        if len > 0 {
            bytes += len as u64;
            let pause_ends = Instant::now() + output.note_read(len, Progress::State(bytes));
            while Instant::now() < pause_ends {
                nodes.turn(pause_ends)?;
            }
            last_answer = Instant::now();
        } else if !merged.is_over() {
            match nodes.next(Instant::now() + LOG_RETRY)? {
                Some(event) => pass_on(&event, &mut merged)?,
                None if last_answer.elapsed() > SILENCE_MAX => return Err(BackupError::NodesGone),
                None => {}
            }
        }
    }

    Ok(State { parts: writer.finish()?, folded: merged.folded() })
}

/// Passes an event of a node on to the snapshots that are merged.
fn pass_on(event: &NodeEvent, merged: &mut MergedSnapshots) -> Result<(), BackupError> {
    let now = Instant::now();
    match event {
        NodeEvent::Message(lane, message) => {
            if let Ok(Message::StateAnswer { token, reply }) = Message::parse(message) {
                merged.answer(*lane, token, &reply, now)?;
            }
        }
        NodeEvent::Down(lane) => {
            let are_enough_left = merged.lane_down(*lane, now);
            if !are_enough_left {
                return Err(BackupError::NodesGone);
            }
        }
    }

    Ok(())
}

impl Output<'_> {
    /// Counts the bytes that were read, and reports the progress. Returns the pause that is needed to stay
    /// below `max_bytes_per_second`.
    fn note_read(&mut self, bytes: usize, progress: Progress) -> Duration {
        (self.progress)(progress);
        self.bytes += bytes as u64;
        let least_seconds = self.bytes as f64 / self.max_bytes_per_second as f64;
        Duration::from_secs_f64(least_seconds).saturating_sub(self.began.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::{EpochStart, NewRecord, Origin, RecordKind};

    use super::*;

    fn record(seq: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        NewRecord {
            seq: SeqNum(seq),
            epoch: Epoch(1),
            time_ns: 7,
            origin: Origin::default(),
            horizon: SeqNum::ZERO,
            kind: RecordKind::Data,
            tags: &[],
            payload: b"payload",
        }
        .encode(&mut bytes);
        bytes
    }

    /// The snapshot of a node whose log has one record.
    fn snapshot_of(node: u32) -> NodeSnapshot {
        let snapshot = BackupSnapshot {
            epoch: Epoch(1),
            end: SeqNum(1),
            latest: SeqNum(1),
            start: SeqNum::ZERO,
            begins: EpochStart::default(),
            folded: SeqNum::ZERO,
        };
        NodeSnapshot { node: NodeId(node), lane: LaneId::new(node, 0), snapshot }
    }

    #[test]
    fn the_next_node_is_asked_for_a_record_that_is_damaged_or_has_the_wrong_position() {
        let directory = tempfile::tempdir().unwrap();
        let mut progress = |_: Progress| {};
        let mut output = Output {
            target: Target::open(directory.path().to_str().unwrap()).unwrap(),
            progress: &mut progress,
            began: Instant::now(),
            bytes: 0,
            max_bytes_per_second: u64::MAX,
        };
        let snapshots = Snapshots {
            cut: SeqNum(1),
            all: (0..3).map(snapshot_of).collect(),
            needed: 2,
            state_bytes: 0,
        };

        // Each node answers only once.
        let mut answers = [Some(b"damaged".to_vec()), Some(record(2)), Some(record(1))];
        let log = read_log(&snapshots, &mut output, |lane, epoch, first| {
            let records = answers[lane.slot()].take().expect("no node is asked twice");
            let chunk =
                Message::LogChunk { token: 1, epoch, first, end: SeqNum(1), records: &records };
            Ok(Some(chunk.to_bytes()))
        })
        .unwrap();

        assert_eq!(output.target.read(&log.parts[0].name).unwrap(), Some(record(1)));
    }
}
