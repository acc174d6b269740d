//! Follows a log record by record. A standby follows the stream of the active sequencer. A recovery reads the
//! log of the storage node that it has chosen.
//!
//! A [`Learner`] keeps records in two forms: as bytes in a [`Window`], and as entries in the *tables* of an
//! [`Order`], by which appends are judged.
//!
//! A standby may have records that the cluster has lost: the last records of a sequencer that died may be on
//! no storage node. So only committed records are in the tables, and later records are kept as bytes. When
//! the standby takes over, the recovery chooses a log, and [`Learner::follow_log`] drops all records that are
//! not in it.

use halfmoon_wire::{DecodeError, Epoch, EpochStart, RecordRef, Records, SeqNum, agreement};

use crate::order::{Order, ReplayError};
use crate::window::Window;

/// At most this many bytes of the window are parsed at once.
const SPAN_BYTES: usize = 256 * 1024;

/// Why a record was not accepted. The records before it are kept.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LearnError {
    /// The bytes are not a record.
    #[error(transparent)]
    Corrupt(#[from] DecodeError),
    /// The records do not follow each other.
    #[error(transparent)]
    NotALog(#[from] ReplayError),
    /// The record's epoch is not the one that the log's history has for its position.
    #[error("record {seq} is of another epoch than the history says")]
    HistoryDiffers {
        /// The record.
        seq: SeqNum,
    },
    /// The window has no room, because too many of its records are not committed.
    #[error("the window is full of records that are not committed")]
    Full,
}

/// What is known of a log: its newest records, and the tables of those that are committed.
#[derive(Debug)]
pub struct Learner {
    window_bytes: usize,
    /// The log's *history*: where each of its epochs starts. This includes epochs that the learner has not
    /// reached yet.
    history: Vec<EpochStart>,
    /// The tables, which may end before the window does.
    order: Order,
    /// The newest records, as bytes: all that are not in the tables yet, and usually some that are.
    window: Window,
    /// The highest position that is known to be committed.
    committed: SeqNum,
}

impl Learner {
    /// Starts with an empty log.
    #[must_use]
    pub fn new(window_bytes: usize) -> Self {
        Self {
            window_bytes,
            history: Vec::new(),
            // The log may still have records of any epoch. `into_epoch` sets the epoch of new records.
            order: Order::new(Epoch(u64::MAX)),
            window: Window::new(window_bytes, SeqNum(1)),
            committed: SeqNum::ZERO,
        }
    }

    /// The last position that was learned; 0 if there is none.
    #[must_use]
    pub const fn end(&self) -> SeqNum {
        self.window.next().prev()
    }

    /// The position from which to read next; 0 means from the beginning of the log.
    #[must_use]
    pub fn next_to_read(&self) -> SeqNum {
        if self.end() == SeqNum::ZERO { SeqNum::ZERO } else { self.end().next() }
    }

    /// The last position in the tables.
    #[must_use]
    pub const fn tables_end(&self) -> SeqNum {
        self.order.tail()
    }

    /// Forgets all records. This is needed when the log was trimmed beyond the next position.
    pub fn start_over(&mut self) {
        let history = std::mem::take(&mut self.history);
        *self = Self { history, ..Self::new(self.window_bytes) };
    }

    /// Follows another log from now on: the one with this history, which ends at `end` or later. Forgets the
    /// learned records that are not in that log. If the tables have such a record, forgets everything.
    pub fn follow_log(&mut self, history: &[EpochStart], end: SeqNum) {
        let agreed = agreement((&self.history, self.end()), (history, end));
        let nothing_stays = self.tables_end() == SeqNum::ZERO && agreed < self.window.start();
        if self.tables_end() > agreed || nothing_stays {
            *self = Self::new(self.window_bytes);
        } else {
            self.window.truncate_after(agreed);
        }

        self.history = history.to_vec();
        self.committed = self.committed.min(agreed);
    }

    /// Adds records of a stream, and skips those that are known. The very first record may have any position,
    /// because the log before it may have been trimmed.
    pub fn extend(&mut self, records: &[u8]) -> Result<(), LearnError> {
        for record in Records::new(records) {
            let record = record?;
            if record.seq() <= self.end() {
                continue;
            }
            self.check(&record)?;
            if !self.window.has_room(record.bytes().len()) {
                return Err(LearnError::Full);
            }
            self.push(&record);
        }

        self.replay_committed()
    }

    /// Adds one record of a log that no longer changes, and puts it into the tables at once.
    pub fn extend_tables(&mut self, record: &RecordRef<'_>) -> Result<(), LearnError> {
        self.check(record)?;
        self.order.replay(record)?;
        // The storage node has the whole log, so the window may drop its oldest records.
        self.window.release(record.seq());
        self.push(record);
        Ok(())
    }

    /// Notes that the log is committed up to `committed`.
    pub fn note_committed(&mut self, committed: SeqNum) -> Result<(), LearnError> {
        self.committed = self.committed.max(committed);
        self.replay_committed()
    }

    /// Puts all learned records into the tables.
    pub(crate) fn replay_all(&mut self) -> Result<(), LearnError> {
        self.replay_until(self.end())
    }

    /// Ends the learning, and begins `epoch` after the learned records, which must all be in the tables.
    /// Returns the [`Order`] of the epoch, the newest records, and the history.
    pub(crate) fn into_epoch(mut self, epoch: Epoch) -> (Order, Window, Vec<EpochStart>) {
        self.order.begin(epoch);
        (self.order, self.window, self.history)
    }

    /// Puts the learned records that are committed into the tables.
    fn replay_committed(&mut self) -> Result<(), LearnError> {
        let until = self.committed.min(self.end());
        if until > self.tables_end() {
            self.replay_until(until)?;
            self.order.note_committed(until);
            self.window.drop_up_to(self.order.committed_safe_point().start);
        }
        Ok(())
    }

    fn replay_until(&mut self, until: SeqNum) -> Result<(), LearnError> {
        let Self { order, window, .. } = self;
        let are_tables_empty = order.tail() == SeqNum::ZERO;
        let mut next = if are_tables_empty { window.start() } else { order.tail().next() };
        while next <= until {
            let Some(span) = window.span(next, SPAN_BYTES) else { break };
            for record in Records::new(span.records) {
                let record = record?;
                if record.seq() > until {
                    break;
                }
                order.replay(&record)?;
            }
            next = span.next;
        }

        window.release(order.tail().next());
        Ok(())
    }

    /// Checks that a record is the next one of the log.
    fn check(&self, record: &RecordRef<'_>) -> Result<(), LearnError> {
        let seq = record.seq();
        let expected = self.window.next();
        let is_first = self.end() == SeqNum::ZERO;
        if seq == SeqNum::ZERO || (seq != expected && !is_first) {
            return Err(ReplayError::NotContiguous { expected, found: seq }.into());
        }
        if self.epoch_at(seq) != Some(record.epoch()) {
            return Err(LearnError::HistoryDiffers { seq });
        }

        Ok(())
    }

    /// Adds a record to the window.
    fn push(&mut self, record: &RecordRef<'_>) {
        if self.end() == SeqNum::ZERO {
            self.window = Window::new(self.window_bytes, record.seq());
        }
        self.window.push_encoded(record.bytes());
    }

    /// Returns the epoch of the record at `seq`, according to the history.
    fn epoch_at(&self, seq: SeqNum) -> Option<Epoch> {
        let begun = self.history.partition_point(|start| start.first <= seq);
        self.history.get(begun.checked_sub(1)?).map(|start| start.epoch)
    }
}
