//! Keeps every append of an engine until it is answered, and sends it again if necessary.
//!
//! The sequencer answers only if it *refuses* an append. Otherwise, the answer is the append's own record,
//! which comes back with the log. A refusal may have to wait before it becomes the answer: see
//! [`Submissions`].
//!
//! Each incarnation of an engine numbers its appends from 1. This number is the append's *local id*.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use halfmoon_wire::{
    APPEND_EPOCH_AT, AppendParts, Condition, Epoch, Evict, Incarnation, LocalId, NodeId,
    RecordKind, RecordRef, Refusal, SeqNum, Tag, broken, encode_append, encoded_len, limits,
};
use thiserror::Error;

/// The most appends that may be without an answer.
pub const IN_FLIGHT_MAX: usize = 64 * 1024;

/// The most bytes that appends without an answer may have.
pub const IN_FLIGHT_BYTES_MAX: usize = 128 << 20;

/// If the sequencer has no room for an append, the engine sends it again after this pause, in ns. Each
/// further pause is twice as long.
const PAUSE_FIRST_NS: u64 = 1_000_000;

/// The longest pause, in ns.
const PAUSE_MAX_NS: u64 = 64_000_000;

/// The most buffers of answered appends that are kept for new ones.
const SPARE_MAX: usize = 1024;

/// The largest buffer that is kept, in bytes.
const SPARE_BYTES_MAX: usize = 8 * 1024;

/// A record that an engine wants to append.
#[derive(Clone, Copy, Debug)]
pub struct NewAppend<'a> {
    /// The position from which the record's root needs the log. `SeqNum::MAX`: the record belongs to no root.
    pub horizon: SeqNum,
    /// The conditions, which are judged in this order.
    pub conditions: &'a [Condition],
    /// The tags of the record.
    pub tags: &'a [Tag],
    /// The payload. The log does not look into it.
    pub payload: &'a [u8],
}

/// The outcome of an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The record is committed and applied, at this position.
    At(SeqNum),
    /// The record is not in the log. The reason is never [`Refusal::Overloaded`]. If the reason is a
    /// conflict, the winning record is already applied, so the caller can read it.
    Refused(Refusal),
}

/// The answer to an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answer {
    /// The token that was passed to [`Submissions::submit`].
    pub token: u64,
    /// The outcome.
    pub outcome: Outcome,
}

/// Why an append was not accepted. Such an append has no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SubmitError {
    /// Too many appends wait for an answer.
    #[error("{IN_FLIGHT_MAX} appends or {IN_FLIGHT_BYTES_MAX} bytes of them wait for an answer")]
    Full,
    /// The append is larger than the sequencer accepts.
    #[error("{what} of the append: {value}, over the limit of {limit}")]
    TooLarge {
        /// The name of the limit.
        what: &'static str,
        /// The size or count that exceeds the limit.
        value: usize,
        /// The limit.
        limit: usize,
    },
    /// This incarnation of the engine was evicted, so the sequencer orders none of its appends any more.
    #[error("this engine was evicted from the log")]
    Evicted,
}

/// The appends of one incarnation of an engine that have no answer yet.
///
/// - An append is answered by its own record when that is applied, or by a refusal of the current epoch.
/// - A refusal may be based on another record: the winner of a conflict, a new safe point, or an eviction.
///   Such a refusal becomes the answer once that record is applied. Until then, the record may still be lost,
///   which would make the refusal wrong.
/// - When an epoch ends, its refusals no longer count. Once the opening record of the next epoch is applied,
///   all appends without an answer are sent again, in the order of their local ids. The log does not have
///   them: otherwise, their records would have answered them.
#[derive(Debug)]
pub struct Submissions {
    engine: NodeId,
    incarnation: Incarnation,
    epoch: Epoch,
    /// Whether the opening record of the epoch is applied.
    is_open: bool,
    /// The appends from the local id `first_pending` on. `None`: the append was answered.
    pending: VecDeque<Option<Pending>>,
    first_pending: u64,
    /// No append with a local id below this one is in the state [`State::Waiting`].
    next_waiting: u64,
    /// Paused appends: the time at which to send one again, in ns, and its local id. An entry may stay here
    /// after its append has left the state [`State::Paused`].
    paused: BinaryHeap<Reverse<(u64, u64)>>,
    /// Appends that have lost a conflict: the position of the winner, and the local id. They wait until the
    /// winner is applied.
    losers: BinaryHeap<Reverse<(SeqNum, u64)>>,
    /// The local ids of appends that were refused because of a safe point or an eviction. They wait until the
    /// record of that safe point or eviction is applied. There are few such appends.
    refused: Vec<u64>,
    /// The message that [`Self::next_to_send`] has returned last.
    outgoing: Vec<u8>,
    /// The local ids of the appends in `outgoing`.
    outgoing_ids: Range<u64>,
    /// The answers that the caller has not taken yet.
    answers: VecDeque<Answer>,
    /// Buffers for new appends.
    spare: Vec<Vec<u8>>,
    /// Bytes of the appends without an answer.
    bytes: usize,
    /// The number of appends without an answer.
    unanswered: usize,
    /// Whether this incarnation of the engine was evicted.
    is_evicted: bool,
}

/// An append without an answer.
#[derive(Debug)]
struct Pending {
    token: u64,
    /// The encoded append. The epoch is written into it when it is sent.
    message: Vec<u8>,
    state: State,
    /// How long to pause if the sequencer has no room for the append.
    pause_ns: u64,
}

/// Where an append without an answer stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The append has to be sent.
    Waiting,
    /// The append was sent in the current epoch, on the current lane.
    Sent,
    /// The append is sent again at this time, in ns.
    Paused(u64),
    /// The append was refused. The answer waits for another record.
    Refused(Refusal),
}

impl Submissions {
    /// Starts without appends, for this incarnation of this engine.
    #[must_use]
    pub fn new(engine: NodeId, incarnation: Incarnation) -> Self {
        Self {
            engine,
            incarnation,
            epoch: Epoch(0),
            is_open: false,
            pending: VecDeque::new(),
            first_pending: 1,
            next_waiting: 1,
            paused: BinaryHeap::new(),
            losers: BinaryHeap::new(),
            refused: Vec::new(),
            outgoing: Vec::new(),
            outgoing_ids: 0..0,
            answers: VecDeque::new(),
            spare: Vec::new(),
            bytes: 0,
            unanswered: 0,
            is_evicted: false,
        }
    }

    /// Takes an append. Its answer will have `token`.
    pub fn submit(&mut self, token: u64, append: &NewAppend<'_>) -> Result<LocalId, SubmitError> {
        if self.is_evicted {
            return Err(SubmitError::Evicted);
        }

        check_size(append)?;
        // An answered append keeps its entry in `pending` until all older appends are answered, too. So the
        // limit applies to the length of `pending`, which may be more than `unanswered`.
        if self.pending.len() >= IN_FLIGHT_MAX || self.bytes >= IN_FLIGHT_BYTES_MAX {
            return Err(SubmitError::Full);
        }

        let local = LocalId(self.first_pending + self.pending.len() as u64);
        let mut message = self.spare.pop().unwrap_or_default();
        let NewAppend { horizon, conditions, tags, payload } = *append;
        let kind = RecordKind::Data;
        let parts = AppendParts { local, kind, horizon, conditions, tags, payload };
        encode_append(&mut message, self.epoch, &parts);

        self.bytes += message.len();
        self.unanswered += 1;
        let state = State::Waiting;
        self.pending.push_back(Some(Pending { token, message, state, pause_ns: PAUSE_FIRST_NS }));

        Ok(local)
    }

    /// The number of appends without an answer.
    #[must_use]
    pub const fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// All appends up to this one are answered, and will never be sent again.
    #[must_use]
    pub const fn answered(&self) -> LocalId {
        LocalId(self.first_pending - 1)
    }

    /// Whether this incarnation of the engine was evicted.
    #[must_use]
    pub const fn is_evicted(&self) -> bool {
        self.is_evicted
    }

    /// Enters an epoch. From now on, only refusals of this epoch count. Nothing is sent before
    /// [`opened`](Self::opened) is called.
    pub fn enter(&mut self, epoch: Epoch) {
        self.epoch = epoch;
        self.is_open = false;
        self.next_waiting = self.first_pending;
        if broken!(ResubmitsAboveHighest) {
            let highest = self.pending.iter().rposition(Option::is_none);
            self.next_waiting += highest.map_or(0, |index| index as u64 + 1);
        }

        self.paused.clear();
        if !broken!(VerdictOutlivesEpoch) {
            self.losers.clear();
            self.refused.clear();
        }

        for pending in self.pending.iter_mut().flatten() {
            let is_refused = matches!(pending.state, State::Refused(_));
            if !is_refused || !broken!(VerdictOutlivesEpoch) {
                pending.state = State::Waiting;
            }
        }
    }

    /// Notes that the opening record of the epoch is applied.
    pub fn opened(&mut self) {
        self.is_open = true;
    }

    /// Whether the opening record of the epoch is applied, so that appends may be sent.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.is_open
    }

    /// Notes that the lane to the sequencer of this epoch was lost, and replaced by a new one. Appends may
    /// have been lost with the old lane, so they are sent again. The sequencer recognises those that it has
    /// already.
    pub fn lane_lost(&mut self) {
        self.next_waiting = self.first_pending;
        for pending in self.pending.iter_mut().flatten() {
            if pending.state == State::Sent {
                pending.state = State::Waiting;
            }
        }
    }

    /// The next message to send, if there is one. The caller sends the message, and then calls
    /// [`sent`](Self::sent). The message has one append, and those that wait right after it, as long as it
    /// has at most `max_bytes`.
    pub fn next_to_send(&mut self, now_ns: u64, max_bytes: usize) -> Option<&[u8]> {
        if !self.is_open {
            return None;
        }
        let first = self.next_local(now_ns)?;
        let index = self.index(first)?;

        self.outgoing.clear();
        self.outgoing_ids = first..first;
        for pending in self.pending.range_mut(index..).map_while(Option::as_mut) {
            let fits = self.outgoing.len() + pending.message.len() <= max_bytes;
            let may_join = fits && pending.state == State::Waiting;
            if !self.outgoing.is_empty() && !may_join {
                break;
            }
            pending.message[APPEND_EPOCH_AT..][..8].copy_from_slice(&self.epoch.0.to_le_bytes());
            self.outgoing.extend_from_slice(&pending.message);
            self.outgoing_ids.end += 1;
        }

        Some(&self.outgoing)
    }

    /// Notes that the message of the last [`next_to_send`](Self::next_to_send) was sent.
    pub fn sent(&mut self) {
        for local in std::mem::take(&mut self.outgoing_ids) {
            if let Some(pending) = self.pending_mut(local) {
                pending.state = State::Sent;
            }
        }
    }

    /// When the next append that was paused has to be sent, in ns.
    #[must_use]
    pub fn next_retry_ns(&self) -> Option<u64> {
        self.paused.peek().map(|Reverse((at, _))| *at)
    }

    /// Handles an applied record. It may answer one of these appends, or evict this engine.
    pub fn applied(&mut self, record: &RecordRef<'_>) {
        let origin = record.origin();
        if record.kind() == RecordKind::Evict {
            // A record that does not parse evicts no engine.
            if let Ok(evict) = Evict::parse(record.payload())
                && evict.engine == self.engine
                && evict.incarnation >= self.incarnation
            {
                self.evict();
            }
        } else if origin.engine == self.engine && origin.incarnation == self.incarnation {
            self.answer(origin.local.0, Outcome::At(record.seq()));
        }
    }

    /// Notes that the sequencer of `epoch` has refused an append.
    pub fn refused(&mut self, epoch: Epoch, local: LocalId, refusal: Refusal, now_ns: u64) {
        if epoch != self.epoch || !self.is_open {
            return;
        }

        let Some(pending) = self.pending_mut(local.0) else { return };
        // An append that was sent twice may be refused twice. The second refusal says the same.
        if pending.state != State::Sent {
            return;
        }

        match refusal {
            Refusal::Overloaded => {
                let at = now_ns.saturating_add(pending.pause_ns);
                pending.pause_ns = (pending.pause_ns * 2).min(PAUSE_MAX_NS);
                pending.state = State::Paused(at);
                self.paused.push(Reverse((at, local.0)));
            }
            // A conflict has no winner (0) if the tag was too short. Then there is no record to wait for.
            Refusal::Conflict { winner, .. }
                if winner > SeqNum::ZERO && !broken!(LoserBeforeWinner) =>
            {
                pending.state = State::Refused(refusal);
                self.losers.push(Reverse((winner, local.0)));
            }
            Refusal::RootGone { .. } | Refusal::Evicted => {
                pending.state = State::Refused(refusal);
                self.refused.push(local.0);
            }
            Refusal::Conflict { .. } | Refusal::Gap { .. } | Refusal::Invalid => {
                self.answer(local.0, Outcome::Refused(refusal));
            }
        }
    }

    /// Turns each waiting refusal into an answer, if the record that it is based on is applied by now.
    pub fn settle(&mut self, applied: SeqNum, safe_point: SeqNum) {
        while let Some(Reverse((winner, local))) = self.losers.peek().copied()
            && winner <= applied
        {
            self.losers.pop();
            if let Some(State::Refused(refusal)) = self.pending_mut(local).map(|found| found.state)
            {
                self.answer(local, Outcome::Refused(refusal));
            }
        }

        // Appends that were refused because of an eviction stay here. When the record of the eviction is
        // applied, `evict` answers all appends.
        for index in (0..self.refused.len()).rev() {
            let local = self.refused[index];
            let state = self.pending_mut(local).map(|found| found.state);
            if let Some(State::Refused(refusal @ Refusal::RootGone { safe_point: awaited })) = state
            {
                if awaited > safe_point {
                    continue;
                }
                self.answer(local, Outcome::Refused(refusal));
            } else if state.is_some() {
                continue;
            }
            self.refused.swap_remove(index);
        }
    }

    /// The next answer to deliver.
    #[inline]
    pub fn poll_answer(&mut self) -> Option<Answer> {
        self.answers.pop_front()
    }

    /// Answers all appends, because this incarnation was evicted. None of its records comes after the Evict,
    /// so the log will never have these appends.
    fn evict(&mut self) {
        self.is_evicted = true;
        for local in self.first_pending..self.first_pending + self.pending.len() as u64 {
            self.answer(local, Outcome::Refused(Refusal::Evicted));
        }
    }

    /// Notes the answer to an append, unless it has one.
    fn answer(&mut self, local: u64, outcome: Outcome) {
        let Some(index) = self.index(local) else { return };
        let Some(mut pending) = self.pending.get_mut(index).and_then(Option::take) else { return };
        self.answers.push_back(Answer { token: pending.token, outcome });
        self.bytes -= pending.message.len();
        self.unanswered -= 1;

        if self.spare.len() < SPARE_MAX && pending.message.capacity() <= SPARE_BYTES_MAX {
            pending.message.clear();
            self.spare.push(pending.message);
        }

        while matches!(self.pending.front(), Some(None)) {
            self.pending.pop_front();
            self.first_pending += 1;
        }

        self.next_waiting = self.next_waiting.max(self.first_pending);
    }

    /// The local id of the next append to send. Those that wait come first, in the order of their ids. Those
    /// whose pause is over come after them.
    fn next_local(&mut self, now_ns: u64) -> Option<u64> {
        let end = self.first_pending + self.pending.len() as u64;
        while self.next_waiting < end {
            if self.state(self.next_waiting) == Some(State::Waiting) {
                return Some(self.next_waiting);
            }
            self.next_waiting += 1;
        }

        while let Some(Reverse((at, local))) = self.paused.peek().copied() {
            if self.state(local) != Some(State::Paused(at)) {
                self.paused.pop();
            } else if at <= now_ns {
                return Some(local);
            } else {
                return None;
            }
        }

        None
    }

    /// The index of an append in `pending`.
    fn index(&self, local: u64) -> Option<usize> {
        usize::try_from(local.checked_sub(self.first_pending)?).ok()
    }

    fn state(&self, local: u64) -> Option<State> {
        Some(self.pending.get(self.index(local)?)?.as_ref()?.state)
    }

    fn pending_mut(&mut self, local: u64) -> Option<&mut Pending> {
        let index = self.index(local)?;
        self.pending.get_mut(index)?.as_mut()
    }
}

/// Checks the size of an append. The sequencer could not parse one that is too large, and so could not answer
/// it.
fn check_size(append: &NewAppend<'_>) -> Result<(), SubmitError> {
    let limit = |what, value, limit| {
        if value > limit { Err(SubmitError::TooLarge { what, value, limit }) } else { Ok(()) }
    };
    limit("tags", append.tags.len(), limits::TAGS_MAX)?;
    limit("conditions", append.conditions.len(), limits::CONDITIONS_MAX)?;
    let bytes = encoded_len(append.tags.len(), append.payload.len());
    limit("record bytes", bytes, limits::RECORD_MAX_BYTES)
}

#[cfg(test)]
mod tests;
