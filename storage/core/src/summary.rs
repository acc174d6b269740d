//! The state of a log apart from its records: its end, its epochs, and what is promised and trimmed. The same
//! code keeps it up to date when batches are written and when they are read back.

use halfmoon_wire::limits::HISTORY_MAX;
use halfmoon_wire::{Epoch, EpochStart, Reader, RecordKind, RecordRef, Records, SeqNum, Writer};

use crate::batch::{BatchInfo, BatchKind};
use crate::safe_points::SafePoints;

/// The state of a log apart from its records. The first batch of each segment has it, so that older segments
/// can be deleted.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LogSummary {
    /// The last position.
    pub end: SeqNum,
    /// The highest promised epoch. Nothing of an epoch before it is accepted.
    pub promised: Epoch,
    /// The last trimmed position. Records up to here are no longer needed.
    pub trimmed: SeqNum,
    /// The starts of the epochs in the log, in ascending order. If the log was trimmed, the first one is the
    /// epoch of the record at `trimmed`.
    pub history: Vec<EpochStart>,
}

/// Why records, or another change, cannot follow the last one in the log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FollowError {
    /// The position of a record is not the next one. Positions have no gaps.
    #[error("position {found} where {expected} was expected")]
    Position {
        /// The expected position.
        expected: SeqNum,
        /// The position that was found.
        found: SeqNum,
    },
    /// The epoch of a record is lower than that of the record before.
    #[error("a record of epoch {found} after one of epoch {last}")]
    Epoch {
        /// The epoch of the record before.
        last: Epoch,
        /// The epoch of the record.
        found: Epoch,
    },
    /// The log has more than `HISTORY_MAX` epochs since it was trimmed.
    #[error("the log has more than {HISTORY_MAX} epochs since it was trimmed")]
    History,
    /// The bytes are not whole records.
    #[error("not a whole record: {0}")]
    Record(halfmoon_wire::DecodeError),
    /// A cut is beyond the end of the log.
    #[error("the log cannot be cut at {to}, because it ends at {end}")]
    Cut {
        /// The position of the cut.
        to: SeqNum,
        /// The end of the log.
        end: SeqNum,
    },
    /// The log cannot begin again after this position. Either the log was trimmed beyond the position, or the
    /// epoch that is given for the position begins after it.
    #[error("the log cannot begin after {start}: it was trimmed up to {trimmed}")]
    Begin {
        /// The position after which it would begin.
        start: SeqNum,
        /// The last trimmed position.
        trimmed: SeqNum,
    },
}

/// What some records add to the state of a log. [`LogSummary::check`] has found that they follow its end.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Checked {
    /// The last position of the log with these records.
    pub last: SeqNum,
    /// The epochs that begin in the records.
    pub starts: Vec<EpochStart>,
    /// The safe points in the records.
    pub(crate) safe_points: SafePoints,
}

impl LogSummary {
    /// The epoch of the last record; 0 if the log is empty.
    #[must_use]
    pub fn last_epoch(&self) -> Epoch {
        self.history.last().map_or(Epoch::default(), |start| start.epoch)
    }

    /// Checks that `bytes` are whole records that follow the end of the log.
    pub fn check(&self, bytes: &[u8]) -> Result<Checked, FollowError> {
        let mut checked = Checked { last: self.end, ..Checked::default() };
        let mut epoch = self.last_epoch();
        for record in Records::new(bytes) {
            let record = record.map_err(FollowError::Record)?;
            epoch = checked.add(&record, epoch)?;
        }

        if self.history.len() + checked.starts.len() > HISTORY_MAX {
            return Err(FollowError::History);
        }

        Ok(checked)
    }

    /// Adds records that were checked.
    pub(crate) fn extend(&mut self, checked: &Checked) {
        self.end = checked.last;
        self.history.extend_from_slice(&checked.starts);
    }

    /// Applies a batch that is not [`BatchKind::Records`].
    pub(crate) fn apply(&mut self, info: &BatchInfo) -> Result<(), FollowError> {
        match info.kind {
            BatchKind::Cut => self.cut(info.last)?,
            BatchKind::Promise => self.promised = self.promised.max(info.epoch),
            BatchKind::Trim => self.trim(info.last),
            BatchKind::Begin => {
                self.begin(info.last, EpochStart { epoch: info.epoch, first: info.first })?;
            }
            BatchKind::Start | BatchKind::Open | BatchKind::Records | BatchKind::Mark => {}
        }

        Ok(())
    }

    fn cut(&mut self, to: SeqNum) -> Result<(), FollowError> {
        if to > self.end {
            return Err(FollowError::Cut { to, end: self.end });
        }
        self.end = to;
        self.history.retain(|start| start.first <= to);
        Ok(())
    }

    /// Trims the log up to `to`. Forgets the epochs that ended before that. The epoch of the last trimmed
    /// position is kept, because logs are compared by their epochs.
    fn trim(&mut self, to: SeqNum) {
        self.trimmed = self.trimmed.max(to);
        let begun = self.history.partition_point(|start| start.first <= self.trimmed);
        self.history.drain(..begun.saturating_sub(1));
    }

    /// Lets the log begin again after the position `start`. `epoch_start` is the start of the epoch to which
    /// that position belongs.
    fn begin(&mut self, start: SeqNum, epoch_start: EpochStart) -> Result<(), FollowError> {
        if start < self.trimmed || start < epoch_start.first {
            return Err(FollowError::Begin { start, trimmed: self.trimmed });
        }
        self.end = start;
        self.trimmed = start;
        self.history = vec![epoch_start];
        Ok(())
    }

    /// The size of the encoding in bytes.
    pub(crate) fn encoded_len(&self) -> usize {
        4 + 3 * 8 + 16 * self.history.len()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut out = Writer(out);
        out.seq(self.end).epoch(self.promised).seq(self.trimmed);
        out.u32(u32::try_from(self.history.len()).expect("at most HISTORY_MAX"));
        for start in &self.history {
            out.epoch(start.epoch).seq(start.first);
        }
    }

    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes, "summary");
        let end = reader.seq().ok()?;
        let promised = reader.epoch().ok()?;
        let trimmed = reader.seq().ok()?;
        let count = reader.count(HISTORY_MAX).ok()?;
        let mut history = Vec::with_capacity(count);
        for _ in 0..count {
            history.push(EpochStart { epoch: reader.epoch().ok()?, first: reader.seq().ok()? });
        }

        reader.finish().ok()?;
        Some(Self { end, promised, trimmed, history })
    }
}

impl Checked {
    /// Describes entries of a log whose contents are [opaque](crate::Contents::Opaque). `last` is the number
    /// of the last one.
    #[must_use]
    pub fn opaque(last: SeqNum) -> Self {
        Self { last, ..Self::default() }
    }

    /// Adds the next record. `last` is the epoch of the record before. Returns the epoch of this record.
    fn add(&mut self, record: &RecordRef<'_>, last: Epoch) -> Result<Epoch, FollowError> {
        let expected = self.last.next();
        if record.seq() != expected {
            return Err(FollowError::Position { expected, found: record.seq() });
        }
        if record.epoch() < last {
            return Err(FollowError::Epoch { last, found: record.epoch() });
        }
        if record.epoch() > last {
            self.starts.push(EpochStart { epoch: record.epoch(), first: expected });
        }
        if record.kind() == RecordKind::SafePoint {
            self.safe_points.add(record);
        }

        self.last = expected;
        Ok(record.epoch())
    }
}
