//! The log as an engine sees it. Records that arrive are held back until they are committed, and are then
//! *applied*: from then on, readers find them.

use halfmoon_wire::{
    DecodeError, Epoch, EpochStart, NodeId, RecordKind, RecordRef, Records, SafePoint, SeqNum,
    broken,
};
use thiserror::Error;

use crate::stats::{LogStats, Samples};
use crate::store::Store;
use crate::{Clock, Commit, TagError, TagIndex};

/// The index forgets its entries for trimmed records little by little: at most this many in each turn, and
/// some more whenever it applies a record.
const FORGOTTEN_PER_TURN: usize = 1024;

/// How much memory an [`AppliedLog`] may take.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most bytes of records in memory, both applied ones and those that are held back. Older records are
    /// read from storage nodes.
    pub cache_bytes: usize,
    /// The most bytes of records that are held back. Further records are refused. The limit is reached only
    /// if the log has lost its quorum, or if watermarks do not arrive.
    pub held_bytes: usize,
    /// The most entries of trimmed records in the index.
    pub trimmed_entries: usize,
}

impl Default for Limits {
    fn default() -> Self {
        // At the limit `trimmed_entries`, the entries of trimmed records take about 100 MB.
        Self { cache_bytes: 64 << 20, held_bytes: 128 << 20, trimmed_entries: 1 << 20 }
    }
}

/// The log as this engine sees it.
///
/// - Records of the current epoch come from its sequencer, or from a storage node that is in this epoch. They
///   are checked, and held back until watermarks of the epoch commit them.
/// - When the next epoch begins, all records that are held back are dropped, because the log of the new epoch
///   may have other records there. The engine then asks for everything after the last applied position.
#[derive(Debug)]
pub struct AppliedLog {
    limits: Limits,
    /// The current epoch.
    epoch: Epoch,
    /// The position of the current epoch's opening record.
    opening: SeqNum,
    commit: Commit,
    /// The records in memory.
    store: Store,
    /// The index of the applied records.
    tags: TagIndex,
    /// The position of the last record that the applied log has, applied or held back.
    end: SeqNum,
    /// The epoch of the record at `end`.
    end_epoch: Epoch,
    /// The epoch of the last applied record. 0: none is applied.
    applied_epoch: Epoch,
    /// Bytes of the records that are held back.
    held_bytes: usize,
    safe_point: SeqNum,
    clock: Clock,
    samples: Samples,
}

/// The effect of entering an epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Entered {
    /// The epoch is new. The applied log has dropped the records that it held back.
    New,
    /// The applied log was in this epoch already, and still has all records.
    Again,
}

/// The result of [`AppliedLog::apply`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// How many records were applied.
    pub applied: usize,
    /// Whether there are more records that could be applied now.
    pub more: bool,
}

/// The reason why an epoch was not entered.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum EnterError {
    /// The applied log is in a later epoch. So the sequencer of this epoch is deposed, and does not know it
    /// yet.
    #[error("epoch {found} is over, epoch {current} has begun")]
    Old {
        /// The applied log's epoch.
        current: Epoch,
        /// The epoch that was to be entered.
        found: Epoch,
    },
    /// The epoch begins at a position that is already applied, so its log lacks committed records. Or the
    /// applied log has entered the same epoch before, with another opening position.
    #[error(
        "epoch {epoch} begins at {opening}, but {applied} records are committed and applied: the \
         log is not the one this engine has seen"
    )]
    Diverged {
        /// The epoch.
        epoch: Epoch,
        /// The position of its opening record.
        opening: SeqNum,
        /// The last position applied.
        applied: SeqNum,
    },
}

/// Why the applied log has refused a record. The applied log keeps the records before that one.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum StreamError {
    /// The records belong to the log of another epoch.
    #[error("records of epoch {found} in epoch {current}")]
    OtherEpoch {
        /// The applied log's epoch.
        current: Epoch,
        /// The epoch of the records.
        found: Epoch,
    },
    /// A record does not have the position that comes next, for example because records are missing.
    #[error("position {expected} comes next, not {found}")]
    Gap {
        /// The position that comes next.
        expected: SeqNum,
        /// The position that was found.
        found: SeqNum,
    },
    /// The epoch of a record is not possible at its position.
    #[error("the record at {seq} is of epoch {found}")]
    WrongEpoch {
        /// The position of the record.
        seq: SeqNum,
        /// The epoch of the record.
        found: Epoch,
    },
    /// The first record of the epoch is not an opening record, or a later one is.
    #[error("the epoch's opening record is missing or misplaced at position {seq}")]
    MisplacedOpening {
        /// The position of the record.
        seq: SeqNum,
    },
    /// Too many bytes wait to be committed.
    #[error("{bytes} bytes of records wait to be committed, over the limit of {limit}")]
    HeldFull {
        /// Bytes that wait.
        bytes: usize,
        /// The limit.
        limit: usize,
    },
    /// A record does not parse.
    #[error(transparent)]
    Corrupt(#[from] DecodeError),
}

/// A committed record breaks the log's rules. The engine cannot go on with this log.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ApplyError {
    /// The record has the wrong place in one of its tags.
    #[error(transparent)]
    Tag(#[from] TagError),
    /// The payload of a record that the sequencer itself has made does not parse.
    #[error("record {seq}: {source}")]
    Payload {
        /// The position of the record.
        seq: SeqNum,
        /// The reason.
        source: DecodeError,
    },
}

impl AppliedLog {
    /// Creates an applied log that knows nothing of the log yet.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            epoch: Epoch(0),
            opening: SeqNum::ZERO,
            commit: Commit::default(),
            store: Store::new(),
            tags: TagIndex::default(),
            end: SeqNum::ZERO,
            end_epoch: Epoch(0),
            applied_epoch: Epoch(0),
            held_bytes: 0,
            safe_point: SeqNum::ZERO,
            clock: Clock::default(),
            samples: Samples::default(),
        }
    }

    /// Enters an epoch. Its log is trimmed up to `log_start`: see [`skip_trimmed`](Self::skip_trimmed).
    pub fn enter(
        &mut self,
        EpochStart { epoch, first: opening }: EpochStart,
        log_start: SeqNum,
        members: &[NodeId],
    ) -> Result<Entered, EnterError> {
        let applied = self.applied();
        if epoch < self.epoch {
            return Err(EnterError::Old { current: self.epoch, found: epoch });
        }

        if epoch == self.epoch {
            if opening != self.opening {
                return Err(EnterError::Diverged { epoch, opening, applied });
            }
            self.skip_trimmed(log_start);
            return Ok(Entered::Again);
        }

        if opening <= applied && !self.is_fresh() {
            return Err(EnterError::Diverged { epoch, opening, applied });
        }

        self.epoch = epoch;
        self.opening = opening;
        self.commit.enter(epoch, opening, members);
        if !broken!(HeldBackKept) {
            self.store.truncate_after(applied);
            self.end = applied;
            self.end_epoch = self.applied_epoch;
            self.held_bytes = 0;
        }

        self.skip_trimmed(log_start);
        Ok(Entered::New)
    }

    /// Notes that the log is trimmed up to `log_start`. If the applied log has applied nothing yet, it skips
    /// the trimmed part. Otherwise, it has to go on from where it is. Returns whether the applied log can go
    /// on: `false` means that the next record that it needs is trimmed.
    pub fn skip_trimmed(&mut self, log_start: SeqNum) -> bool {
        if self.is_fresh() && self.end < log_start {
            self.tags.restart_after(log_start);
            self.store = Store::new();
            self.end = log_start;
            self.end_epoch = Epoch(0);
            self.held_bytes = 0;
        }
        self.end >= log_start
    }

    /// Whether nothing was applied yet.
    fn is_fresh(&self) -> bool {
        self.applied_epoch == Epoch(0)
    }

    /// The current epoch; 0 before the first.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Position of the current epoch's opening record.
    #[must_use]
    pub const fn opening(&self) -> SeqNum {
        self.opening
    }

    /// Whether the opening record of the current epoch is applied.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.epoch > Epoch(0) && self.applied() >= self.opening
    }

    /// The position of the next record that the applied log needs.
    #[must_use]
    pub const fn next_needed(&self) -> SeqNum {
        self.end.next()
    }

    /// The last position applied.
    #[must_use]
    pub const fn applied(&self) -> SeqNum {
        self.tags.applied()
    }

    /// The last position known to be committed, applied or not.
    #[must_use]
    pub fn committed(&self) -> SeqNum {
        self.commit.committed().max(self.applied())
    }

    /// The safe point, as of the last position applied.
    #[must_use]
    pub const fn safe_point(&self) -> SeqNum {
        self.safe_point
    }

    /// The size and the age of the applied log.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        let records = self.applied().0.saturating_sub(self.tags.log_start().0);
        let safe_point_age_ns = self.samples.age_ns(self.safe_point);
        let (bytes, applied_bytes) = (self.samples.bytes(), self.applied_bytes());
        LogStats { records, bytes, applied_bytes, safe_point_age_ns }
    }

    /// The bytes of all records that were applied.
    #[must_use]
    pub fn applied_bytes(&self) -> u64 {
        self.samples.all_bytes()
    }

    /// Makes readers find no record up to `seq`, because no storage node has the log up to there any more.
    pub fn hide_up_to(&mut self, seq: SeqNum) {
        self.tags.hide_up_to(seq);
    }

    /// Bytes of records that wait to be committed.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The index of the applied log.
    #[must_use]
    pub const fn tags(&self) -> &TagIndex {
        &self.tags
    }

    /// The clock of the log, as of the last applied record.
    #[must_use]
    pub const fn clock(&self) -> &Clock {
        &self.clock
    }

    /// An applied record, if it is still in memory.
    #[must_use]
    pub fn record(&self, seq: SeqNum) -> Option<RecordRef<'_>> {
        if seq <= self.applied() { self.store.record(seq) } else { None }
    }

    /// Records of the current epoch's log from `from` on, for another engine. They need not be committed. The
    /// result has at least one record, more if they fit into `bytes_max`, and the position after them.
    /// `None` if the record at `from` is not in memory.
    #[must_use]
    pub fn span(&self, from: SeqNum, bytes_max: usize) -> Option<(&[u8], SeqNum)> {
        self.store.span(from, bytes_max)
    }

    /// Takes records of the log of `epoch`. The first one is at `first`. The applied log skips those that it
    /// has already.
    pub fn extend(
        &mut self,
        epoch: Epoch,
        first: SeqNum,
        records: &[u8],
    ) -> Result<(), StreamError> {
        if epoch != self.epoch {
            return Err(StreamError::OtherEpoch { current: self.epoch, found: epoch });
        }

        let mut expected = first;
        for record in Records::new(records) {
            let record = record?;
            if record.seq() != expected {
                return Err(StreamError::Gap { expected, found: record.seq() });
            }
            expected = expected.next();
            if record.seq() > self.end {
                self.hold(&record)?;
            }
        }

        Ok(())
    }

    /// Takes a node's watermark.
    pub fn watermark(&mut self, epoch: Epoch, node: NodeId, seq: SeqNum) {
        self.commit.watermark(epoch, node, seq);
    }

    /// The members that have not flushed an applied record from before `time_ns`.
    pub fn members_behind(&self, time_ns: u64) -> impl Iterator<Item = NodeId> {
        // A record that is no longer in memory is old.
        let is_old = move |seq| self.record(seq).is_none_or(|record| record.time_ns() < time_ns);
        let behind =
            self.commit.unflushed().filter(move |(_, seq)| *seq <= self.applied() && is_old(*seq));
        behind.map(|(node, _)| node)
    }

    /// Applies up to `limit` committed records, and calls `on_record` with each.
    pub fn apply(
        &mut self,
        limit: usize,
        mut on_record: impl FnMut(&RecordRef<'_>),
    ) -> Result<Progress, ApplyError> {
        let until = self.commit.committed().min(self.end);
        let mut applied = 0;
        while self.tags.applied() < until && applied < limit {
            let seq = self.tags.applied().next();
            let Some(record) = self.store.record(seq) else { break };

            if record.kind() == RecordKind::SafePoint {
                let parsed = SafePoint::parse(record.payload())
                    .map_err(|source| ApplyError::Payload { seq, source })?;
                self.safe_point = self.safe_point.max(parsed.safe_point);
                self.tags.trim(parsed.start);
                self.samples.trim(parsed.start);
            }

            self.tags.apply(seq, record.tags())?;
            self.applied_epoch = record.epoch();
            self.clock.applied(seq, record.time_ns());
            self.samples.add(seq, record.bytes().len(), record.time_ns());
            self.held_bytes = self.held_bytes.saturating_sub(record.bytes().len());
            on_record(&record);
            applied += 1;
        }

        Ok(Progress { applied, more: self.tags.applied() < until })
    }

    /// Drops the oldest applied records from memory if the cache is over its limit. Once a record is both
    /// dropped and trimmed, the index may forget it.
    #[inline]
    pub fn trim_cache(&mut self) {
        self.store.drop_oldest(self.limits.cache_bytes, self.applied());
        let dropped = self.store.first().prev();
        self.tags.drop_trimmed(dropped, self.limits.trimmed_entries, FORGOTTEN_PER_TURN);
    }

    /// Checks that a record can come next, and holds it back.
    fn hold(&mut self, record: &RecordRef<'_>) -> Result<(), StreamError> {
        let (seq, epoch) = (record.seq(), record.epoch());
        if seq != self.end.next() {
            return Err(StreamError::Gap { expected: self.end.next(), found: seq });
        }

        let is_before_opening = seq < self.opening;
        let fits = if is_before_opening { epoch < self.epoch } else { epoch == self.epoch };
        if !fits || epoch < self.end_epoch {
            return Err(StreamError::WrongEpoch { seq, found: epoch });
        }

        let opens_epoch = record.kind() == RecordKind::Open && epoch == self.epoch;
        if opens_epoch != (seq == self.opening) {
            return Err(StreamError::MisplacedOpening { seq });
        }

        let bytes = self.held_bytes + record.bytes().len();
        if bytes > self.limits.held_bytes {
            return Err(StreamError::HeldFull { bytes, limit: self.limits.held_bytes });
        }

        self.store.push(record);
        self.held_bytes = bytes;
        self.end = seq;
        self.end_epoch = epoch;

        Ok(())
    }
}

#[cfg(test)]
mod tests;
