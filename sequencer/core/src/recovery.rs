//! The start of an epoch. A recovery chooses the log that the epoch continues. From this log, it builds the
//! tables by which appends are judged.
//!
//! 1. Storage nodes are *sealed*: each promises the new epoch, and answers with the end of its log. A quorum
//!    of every member set that may hold committed records has to answer.
//! 2. The log whose **last record has the highest epoch** is chosen, and of several such logs the longest. A
//!    log of an older epoch may be longer. But it may have records that were never committed, at positions
//!    where the chosen log has committed ones.
//! 3. The log is read, and the tables are built from its records. A standby may have learned a part of the
//!    log already, which is not read again. What it has learned beyond the log is forgotten.
//! 4. The opening record of the new epoch is put after the last record. All records before it keep their
//!    epochs, and are committed together with it.

use std::collections::BTreeMap;

use halfmoon_wire::limits::{HISTORY_MAX, MESSAGE_MAX_BYTES};
use halfmoon_wire::{Epoch, EpochStart, Message, NodeId, Open, Records, SeqNum, broken};

use crate::learner::{LearnError, Learner};
use crate::order::{Order, ReplayError};
use crate::window::Window;

/// Bytes that are requested at once when the log is read. A message has some more bytes besides the records.
pub const READ_BYTES: usize = MESSAGE_MAX_BYTES - 1024;

/// The end of a sealed node's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealedLog {
    /// The starts of all epochs in the log.
    pub history: Vec<EpochStart>,
    /// The last position of the log; 0 if it is empty.
    pub end: SeqNum,
}

/// Why the answer of a storage node cannot be used. The caller has to close the node's lane, except after
/// [`Self::Deposed`] and [`Self::HistoryFull`]. When the node reconnects, it is sealed again.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecoveryError {
    /// Another sequencer has taken over. This one must stop, because it can commit nothing any more.
    #[error("a storage node has promised epoch {promised}: another sequencer has taken over")]
    Deposed {
        /// The higher epoch.
        promised: Epoch,
    },
    /// The part of the log that is not trimmed has reached the limit on the number of epochs.
    #[error("the log has {HISTORY_MAX} epochs since it was trimmed, the most that it may have")]
    HistoryFull,
    /// The answer contradicts itself.
    #[error("storage node {node} answered the seal with an impossible log")]
    ImpossibleLog {
        /// The node.
        node: NodeId,
    },
    /// The node did not send records that it said it has.
    #[error("storage node {node} did not send record {from}, although its log ends at {end}")]
    Missing {
        /// The node.
        node: NodeId,
        /// The position that was requested.
        from: SeqNum,
        /// The end of the log according to the node.
        end: SeqNum,
    },
    /// The node's records are damaged.
    #[error("the log of storage node {node} cannot be read: {source}")]
    Corrupt {
        /// The node.
        node: NodeId,
        /// What is wrong.
        source: halfmoon_wire::DecodeError,
    },
    /// The node's records do not follow each other.
    #[error("the log of storage node {node} is not a log: {source}")]
    NotALog {
        /// The node.
        node: NodeId,
        /// What is wrong.
        source: ReplayError,
    },
    /// The records do not fit into the window. This does not happen while a log is read, because the window
    /// may then drop records that a storage node has.
    #[error("the log of storage node {node} does not fit the window")]
    WindowFull {
        /// The node.
        node: NodeId,
    },
    /// A record's epoch is not the one that the node's history has for its position.
    #[error("record {seq} on storage node {node} has an epoch that contradicts the node's history")]
    HistoryDiffers {
        /// The node.
        node: NodeId,
        /// The record.
        seq: SeqNum,
    },
}

/// The state machine that begins an epoch.
#[derive(Debug)]
pub struct Recovery {
    epoch: Epoch,
    window_bytes: usize,
    /// The records that are known before a log is chosen. They may belong to another log. This sequencer has
    /// learned them as a standby, or has read them from a storage node whose lane then went down.
    learned: Option<Learner>,
    /// The member sets. A quorum of each of them has to be sealed.
    member_sets: Vec<Vec<NodeId>>,
    /// The nodes that are sealed, with their logs.
    sealed: BTreeMap<NodeId, SealedLog>,
    /// The chosen log. `None` before there is a quorum.
    reading: Option<Reading>,
    last_token: u64,
}

/// The log that is being read.
#[derive(Debug)]
struct Reading {
    node: NodeId,
    log: SealedLog,
    learner: Learner,
    /// The last position that was known before anything was read.
    known_before: SeqNum,
    /// The token of the request that is not answered yet.
    pending_token: Option<u64>,
}

/// How far the log is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadProgress {
    /// The last position that was read.
    pub read: SeqNum,
    /// The last position of the log.
    pub end: SeqNum,
}

/// The state of an epoch that is open, so that appends may be ordered at once.
#[derive(Debug)]
pub struct Recovered {
    /// The ordering machine, with tables made from the log.
    pub order: Order,
    /// The newest records of the log, with the opening record.
    pub window: Window,
    /// The starts of all epochs in the log. This epoch is the last one.
    pub history: Vec<EpochStart>,
    /// The position of the opening record.
    pub opening: SeqNum,
    /// The node whose log was chosen.
    pub source: NodeId,
    /// The last position that was known before anything was read. Later records had to be read.
    pub known_before: SeqNum,
}

impl Recovery {
    /// Begins `epoch`. `member_sets` are all sets that may have committed records, the oldest first. The last
    /// one has the members of this epoch.
    #[must_use]
    pub fn new(epoch: Epoch, member_sets: Vec<Vec<NodeId>>, window_bytes: usize) -> Self {
        Self {
            epoch,
            window_bytes,
            learned: None,
            member_sets,
            sealed: BTreeMap::new(),
            reading: None,
            last_token: 0,
        }
    }

    /// Passes in what this sequencer has learned as a standby. These records need not be read again, if they
    /// are in the chosen log.
    pub fn use_learned(&mut self, learned: Learner) {
        self.learned = Some(learned);
    }

    /// Lists the storage nodes that have to be sealed: those of all member sets.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self.member_sets.iter().flatten().copied().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Notes the answer of a node to `Seal`: the epoch that it has promised, and its log.
    pub fn note_sealed(
        &mut self,
        node: NodeId,
        promised: Epoch,
        log: SealedLog,
    ) -> Result<(), RecoveryError> {
        if promised > self.epoch {
            return Err(RecoveryError::Deposed { promised });
        }

        let is_possible = match log.history.last() {
            None => log.end == SeqNum::ZERO,
            Some(last) => last.epoch < self.epoch && last.first <= log.end,
        };
        if promised < self.epoch || !is_possible {
            return Err(RecoveryError::ImpossibleLog { node });
        }

        self.sealed.insert(node, log);
        self.choose_log()
    }

    /// Notes that the lane of a node is down. Its answer does not count any more, because the node may come
    /// back with another log.
    pub fn note_lost(&mut self, node: NodeId) -> Result<(), RecoveryError> {
        self.sealed.remove(&node);
        if let Some(reading) = self.reading.take_if(|reading| reading.node == node) {
            // The records that were read are kept, as far as the next chosen log agrees with them.
            self.learned = Some(reading.learner);
        }
        self.choose_log()
    }

    /// Returns the next request for records, and the node that it goes to, if one is due.
    pub fn next_request(&mut self) -> Option<(NodeId, Message<'static>)> {
        let reading = self.reading.as_mut()?;
        if reading.pending_token.is_some() || reading.is_complete() {
            return None;
        }

        self.last_token += 1;
        reading.pending_token = Some(self.last_token);
        let (token, epoch, as_sealed) = (self.last_token, self.epoch, true);
        let from = reading.learner.next_to_read();
        let max_bytes = u32::try_from(READ_BYTES).unwrap_or(u32::MAX);
        Some((reading.node, Message::ReadLog { token, epoch, as_sealed, from, max_bytes }))
    }

    /// Passes in the answer to the last [`Self::next_request`]. Answers to earlier requests are dropped.
    pub fn add_records(
        &mut self,
        node: NodeId,
        token: u64,
        records: &[u8],
    ) -> Result<(), RecoveryError> {
        match self.reading.as_mut() {
            Some(reading) if reading.node == node && reading.pending_token == Some(token) => {
                reading.pending_token = None;
                reading.add_records(records)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// How far the log is read. `None` before a quorum is sealed.
    #[must_use]
    pub fn progress(&self) -> Option<ReadProgress> {
        let reading = self.reading.as_ref()?;
        Some(ReadProgress { read: reading.learner.end(), end: reading.log.end })
    }

    /// The number of epochs in the log that is read. `None` before a quorum is sealed.
    #[must_use]
    pub fn epoch_count(&self) -> Option<usize> {
        self.reading.as_ref().map(|reading| reading.log.history.len())
    }

    /// Lists the nodes that are sealed.
    pub fn sealed_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.sealed.keys().copied()
    }

    /// Writes the opening record once the whole log is read. `None` before that. `time_ns` gets the
    /// timestamp of the last record, and returns the time now.
    pub fn open(&mut self, time_ns: impl FnOnce(u64) -> u64) -> Option<Recovered> {
        let members = self.member_sets.last()?.clone();
        let reading = self.reading.take_if(|reading| reading.is_complete())?;
        let Reading { node: source, learner, known_before, .. } = reading;
        let (mut order, mut window, mut history) = learner.into_epoch(self.epoch);

        // The tables may be older than the last trim of the log. If the history does not begin at position 1,
        // the log was trimmed at least up to the start of its oldest epoch.
        if let Some(oldest) = history.first().filter(|oldest| oldest.first > SeqNum(1)) {
            order.note_trimmed(oldest.first);
        }

        let opening = order.open(time_ns(order.time_ns()), &Open { members }, &mut window);
        history.push(EpochStart { epoch: self.epoch, first: opening });
        Some(Recovered { order, window, history, opening, source, known_before })
    }

    /// Chooses the log to read, once a quorum of every member set is sealed. A log that is already being read
    /// stays the chosen one, because a quorum had answered when it was chosen.
    fn choose_log(&mut self) -> Result<(), RecoveryError> {
        if self.reading.is_some() || !self.has_quorums(|_| true) {
            return Ok(());
        }

        let rank = |log: &SealedLog| {
            let last_epoch = log.history.last().map(|start| start.epoch);
            (last_epoch.filter(|_| !broken!(LongestLog)), log.end)
        };
        let Some((node, log)) = self.sealed.iter().max_by_key(|(_, log)| rank(log)) else {
            return Ok(());
        };
        if log.history.len() >= HISTORY_MAX {
            return Err(RecoveryError::HistoryFull);
        }

        let (node, log) = (*node, log.clone());
        let learned = self.learned.take();
        let mut learner = learned.unwrap_or_else(|| Learner::new(self.window_bytes));
        learner.follow_log(&log.history, log.end);

        // Learned records that cannot be replayed are read again.
        if learner.replay_all().is_err() {
            learner = Learner::new(self.window_bytes);
            learner.follow_log(&log.history, log.end);
        }

        let known_before = learner.end();
        self.reading = Some(Reading { node, log, learner, known_before, pending_token: None });
        Ok(())
    }

    /// Whether a log could be chosen at once if this node were lost.
    #[must_use]
    pub fn can_do_without(&self, node: NodeId) -> bool {
        self.has_quorums(|other| other != node)
    }

    /// Whether a quorum of every member set is sealed, among the nodes that `counts` selects.
    fn has_quorums(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let is_sealed = |node: &&NodeId| counts(**node) && self.sealed.contains_key(node);
        let has_quorum = |set: &Vec<NodeId>| {
            let sealed = set.iter().filter(is_sealed).count();
            sealed > set.len() / 2 || (sealed > 0 && broken!(RecoveryWithoutQuorum))
        };

        if broken!(MembersSwappedAtOnce) {
            return self.member_sets.last().is_some_and(has_quorum);
        }
        !self.member_sets.is_empty() && self.member_sets.iter().all(has_quorum)
    }
}

impl Reading {
    fn is_complete(&self) -> bool {
        self.learner.end() >= self.log.end
    }

    fn add_records(&mut self, records: &[u8]) -> Result<(), RecoveryError> {
        let (node, from, end) = (self.node, self.learner.end().next(), self.log.end);
        if records.is_empty() {
            return Err(RecoveryError::Missing { node, from, end });
        }

        for record in Records::new(records) {
            let record = record.map_err(|source| RecoveryError::Corrupt { node, source })?;
            let next = self.learner.next_to_read();
            if next > SeqNum::ZERO && record.seq() > next {
                // The log was trimmed beyond the learned records.
                self.learner.start_over();
                return Ok(());
            }
            // Later records were not there when the node promised the epoch.
            if record.seq() > self.log.end {
                break;
            }
            if record.seq() <= self.learner.end() {
                continue;
            }
            self.learner.extend_tables(&record).map_err(|error| RecoveryError::of(node, error))?;
        }

        Ok(())
    }
}

impl RecoveryError {
    fn of(node: NodeId, error: LearnError) -> Self {
        match error {
            LearnError::Corrupt(source) => Self::Corrupt { node, source },
            LearnError::NotALog(source) => Self::NotALog { node, source },
            LearnError::HistoryDiffers { seq } => Self::HistoryDiffers { node, seq },
            LearnError::Full => Self::WindowFull { node },
        }
    }
}

#[cfg(test)]
mod tests;
