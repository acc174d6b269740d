//! The journal of an instance: which operations its attempts have done so far, and with which outcomes.

use std::collections::BTreeMap;

use halfmoon_wire::Refused;
use halfmoon_wire::limits::{CALLEES_MAX, JOURNALS_MAX_BYTES, STARTS_MAX};

use super::OwnedOutcome;
use super::effects::Effect;
use super::operations::{Asked, OwnedOperation};
use super::read_set::{ReadSet, Stretch};
use super::refusals::Reason;

// A cluster keeps the journal of a call that waits in these many bytes. `engine/roots` has the encoding.

/// The bytes of a root without entries.
const ROOT_BYTES: usize = 37;
/// The bytes of an entry without its answer.
const ENTRY_BYTES: usize = 10;
/// The bytes of the length before a value or a text.
const LENGTH_BYTES: usize = 4;
/// The bytes of a callee without its result.
const CALLEE_BYTES: usize = 17;
/// The bytes of a sealed secret without its name and its value.
const SECRET_BYTES: usize = 65;
/// The bytes before the list of calls and spawns, and those of each.
const STARTS_BYTES: (usize, usize) = (21, 25);

/// The operations of an instance and their outcomes, in order.
#[derive(Clone, Default, Debug)]
pub struct Journal {
    entries: Vec<Entry>,
    /// The index of the entry for the next operation of this attempt.
    next: usize,
    /// The number of side effects whose results are recorded.
    pub(super) effects: usize,
    /// The side effect that has no result yet.
    pub(super) effect: Effect,
    /// How often this attempt has asked for random bytes.
    draws: u64,
    /// The calls that this attempt has begun and not joined: the index of each one's entry, by the id of its
    /// request.
    outstanding: BTreeMap<u64, usize>,
    /// The index of the entry that has begun the transaction that is open.
    open_transaction: Option<usize>,
    /// The number of entries when the instance last had to wait.
    suspended_at: usize,
    /// The secrets as the function has last read them, by their names.
    secrets: BTreeMap<String, Vec<u8>>,
    /// Whether one of them has changed between two reads, so that any argument may differ.
    pub(super) has_new_secret: bool,
    /// Whether the function or one of its callees has noted an undo call.
    pub(super) has_undos: bool,
    /// The number of its operations that were no reads. A function that makes a further one has got on.
    pub(super) progress: usize,
    /// The id and the journal of the callee in which the call was parked.
    pub(super) parked_callee: Option<Box<(u128, Self)>>,
    /// What the call has read. A callee has it while it runs.
    pub(super) reads: ReadSet,
    pub(super) stretch: Stretch,
    /// Set if a cancel has stopped the function.
    stop: Option<Stop>,
    /// Whether this attempt has failed at a result that its function cannot read.
    pub(super) lacks_result: bool,
    /// Whether this attempt's function has said that it has ended outside of a side effect.
    pub(super) has_ended: bool,
    /// Whether the function has begun its undo calls.
    pub(super) is_undoing: bool,
}

/// Where a cancel has stopped a function.
#[derive(Clone, Copy, Debug)]
struct Stop {
    /// The number of entries before that place.
    at: usize,
    /// The number of the function's undo calls.
    undos: u32,
    /// Whether it had failed at a result that it could not read.
    is_in_doubt: bool,
}

/// An operation that an attempt has done.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) operation: Asked,
    pub(super) outcome: OwnedOutcome,
    pub(super) kept: Kept,
}

/// What a cluster keeps of an operation while its call waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kept {
    Nothing,
    Answer,
    /// The operation is a call. If a callee has run, its result is kept beside the entry.
    Call,
    Spawn,
}

impl Kept {
    pub(super) const fn of(operation: &OwnedOperation, is_in_transaction: bool) -> Self {
        #[expect(clippy::wildcard_enum_match_arm, reason = "all other operations have an entry")]
        match operation {
            OwnedOperation::Random => Self::Nothing,
            _ if is_in_transaction => Self::Answer,
            OwnedOperation::Call { .. } | OwnedOperation::CallBegin { .. } => Self::Call,
            OwnedOperation::Spawn { .. } | OwnedOperation::SpawnAt { .. } => Self::Spawn,
            OwnedOperation::Join { .. } => Self::Nothing,
            _ => Self::Answer,
        }
    }
}

impl Entry {
    /// The result of the callee, if a cluster keeps one beside this entry.
    fn callee_result(&self) -> Option<&OwnedOutcome> {
        let result =
            if let OwnedOutcome::Begun(result) = &self.outcome { result } else { &self.outcome };
        let has_run = matches!(result, OwnedOutcome::Value(_) | OwnedOutcome::CalleeFailed(_));
        (self.kept == Kept::Call && has_run).then_some(result)
    }

    /// The bytes that a cluster keeps for this entry.
    fn kept_bytes(&self) -> usize {
        match (self.kept, self.callee_result()) {
            (Kept::Nothing, _) => 0,
            (_, Some(result)) => ENTRY_BYTES + CALLEE_BYTES + answer_bytes(result),
            (_, None) => ENTRY_BYTES + answer_bytes(&self.outcome),
        }
    }
}

fn answer_bytes(outcome: &OwnedOutcome) -> usize {
    match outcome {
        OwnedOutcome::Value(bytes) | OwnedOutcome::CalleeFailed(bytes) => {
            LENGTH_BYTES + bytes.len()
        }
        OwnedOutcome::Refused(code, text) => size_of_val(code) + LENGTH_BYTES + text.len(),
        OwnedOutcome::Time(ns) => size_of_val(ns),
        OwnedOutcome::Instance(id) => size_of_val(id),
        OwnedOutcome::Done
        | OwnedOutcome::Begun(_)
        | OwnedOutcome::Absent
        | OwnedOutcome::Committed
        | OwnedOutcome::Conflict
        | OwnedOutcome::Go
        | OwnedOutcome::Draw(_)
        | OwnedOutcome::Ended(_) => 0,
    }
}

impl Journal {
    /// Begins a new attempt, which first replays the entries.
    pub(super) fn rewind(&mut self) {
        self.next = 0;
        self.draws = 0;
        (self.has_ended, self.lacks_result) = (false, false);
        self.outstanding.clear();

        // A transaction that has not ended begins anew.
        if let Some(begin) = self.open_transaction.take() {
            self.entries.truncate(begin);
        }

        // A side effect without a recorded result is made again.
        self.entries.pop_if(|last| last.outcome == OwnedOutcome::Go);
        self.suspended_at = self.suspended_at.min(self.entries.len());
    }

    /// The entry for the next operation, whose request has this id, if an earlier attempt has done the
    /// operation. Returns the entry's index, too.
    pub(super) fn replay(&mut self, id: u64) -> Option<(usize, &Entry)> {
        let index = self.next;
        let entry = self.entries.get(index)?;
        self.next += 1;
        if matches!(entry.outcome, OwnedOutcome::Draw(_)) {
            self.draws += 1;
        }
        if matches!(entry.outcome, OwnedOutcome::Begun(_)) {
            self.outstanding.insert(id, index);
        }
        Some((index, entry))
    }

    /// Adds an operation that no earlier attempt has done.
    pub(super) fn record(&mut self, id: u64, entry: Entry) {
        let index = self.entries.len();
        if matches!(entry.outcome, OwnedOutcome::Begun(_)) {
            self.outstanding.insert(id, index);
        }
        if entry.operation.text == "TxnBegin" && entry.outcome == OwnedOutcome::Done {
            self.open_transaction = Some(index);
        }
        let is_conflict = entry.outcome == OwnedOutcome::Conflict;
        let ends_transaction = is_conflict || entry.outcome == OwnedOutcome::Committed;
        self.entries.push(entry);
        self.next = self.entries.len();

        // A cluster keeps only the run of a transaction's body that counts.
        if let Some(begin) = self.open_transaction.take_if(|_| ends_transaction)
            && is_conflict
        {
            self.entries[begin..].iter_mut().for_each(|entry| entry.kept = Kept::Nothing);
        }
    }

    /// Notes that the function has had an effect.
    pub(super) fn begin_stretch(&mut self) {
        self.stretch = Stretch::at(self.entries.len());
    }

    /// Forgets the answers since the last effect, so that the next attempt gets new ones.
    pub(super) fn forget_stretch(&mut self) {
        self.entries.truncate(self.stretch.begin);
        self.begin_stretch();
    }

    /// Stops the function here, with this many undo calls. Returns false if an earlier attempt got further.
    pub(super) fn stop_with(&mut self, undos: u32) -> bool {
        if self.next < self.entries.len() || self.effect.may_be_sent {
            return false;
        }
        self.next = self.open_transaction.take().unwrap_or(self.next);
        self.entries.truncate(self.next);
        self.stop = Some(Stop { at: self.next, undos, is_in_doubt: self.lacks_result });
        true
    }

    /// The number of the function's undo calls, if it is stopped where this attempt stands.
    pub(super) fn stop_here(&self) -> Option<u32> {
        self.stop.filter(|stop| stop.at == self.next).map(|stop| stop.undos)
    }

    /// Whether the function is stopped at a result that it could not read.
    pub(super) fn is_stopped_in_doubt(&self) -> bool {
        self.stop.is_some_and(|stop| stop.is_in_doubt)
    }

    /// Whether the call was parked in an undo call.
    pub(super) fn is_parked_in_undo(&self) -> bool {
        self.is_undoing || self.parked_callee.as_ref().is_some_and(|it| it.1.is_parked_in_undo())
    }

    /// The side effect that this attempt has begun and not ended, with its index.
    pub(super) fn begun_effect(&self) -> Option<(usize, &Entry)> {
        let index = self.next.checked_sub(1)?;
        Some((index, self.entries.get(index).filter(|entry| entry.outcome == OwnedOutcome::Go)?))
    }

    /// The number of calls that were begun and not joined.
    pub(super) fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// Joins the call that the request `id` has begun. Returns its result.
    pub(super) fn join(&mut self, id: u64) -> OwnedOutcome {
        let entry = self.outstanding.remove(&id).and_then(|index| self.entries.get(index));
        if let Some(Entry { outcome: OwnedOutcome::Begun(result), .. }) = entry {
            return (**result).clone();
        }
        Reason::from(Refused::NoSuchCall).into()
    }

    /// Notes that the function has read a secret. A cluster keeps a copy of it while the call waits.
    pub(super) fn note_secret(&mut self, name: String, value: &[u8]) {
        self.has_new_secret |=
            self.secrets.insert(name, value.to_vec()).is_some_and(|old| old != value);
    }

    /// Whether a cluster could not keep this journal while its call waits.
    pub(super) fn is_too_long(&self) -> bool {
        let entries: usize = self.entries.iter().map(Entry::kept_bytes).sum();
        let secrets =
            self.secrets.iter().map(|(name, value)| SECRET_BYTES + name.len() + value.len());
        let new_callees = self.entries[self.suspended_at..].iter().filter_map(Entry::callee_result);
        let starts = self.entries.iter().filter(|it| matches!(it.kept, Kept::Call | Kept::Spawn));
        let starts = match starts.count().min(STARTS_MAX) {
            0 => 0,
            count => STARTS_BYTES.0 + count * STARTS_BYTES.1,
        };
        let reads = self.reads.kept_bytes();
        ROOT_BYTES + entries + starts + reads + secrets.sum::<usize>() > JOURNALS_MAX_BYTES
            || new_callees.count() > CALLEES_MAX
    }

    /// Notes that the instance has to wait here.
    pub(super) fn note_suspension(&mut self) {
        self.suspended_at = self.entries.len();
        self.begin_stretch();
    }

    /// The first operation from before the last wait that this attempt has not repeated, with its index.
    pub(super) fn left_out(&self) -> Option<(usize, &Entry)> {
        let mut ahead = self.entries[..self.suspended_at].iter().enumerate().skip(self.next);
        ahead.find(|(_, entry)| entry.kept != Kept::Nothing)
    }

    /// Records the result of a side effect. Later attempts get it as the answer to `SideEffectBegin`.
    pub(super) fn record_side_effect(&mut self, result: Vec<u8>) {
        (self.effects, self.effect) = (self.effects + 1, Effect::default());
        self.progress += 1;
        let outcome = OwnedOutcome::Value(result);
        if let Some(last) = self.entries.last_mut()
            && last.outcome == OwnedOutcome::Go
        {
            last.outcome = outcome;
        }
    }

    /// Draws random bytes. The bytes depend only on the instance, its round, and the number of earlier draws.
    /// So each attempt draws the same ones.
    pub(super) fn draw(&mut self, instance: u128, round: u64) -> OwnedOutcome {
        let mut bytes = [0; 32];
        let [low, high] = bytemuck::cast::<u128, [u64; 2]>(instance);
        let seed = mix(low ^ mix(high ^ round) ^ mix(self.draws));
        for (chunk, index) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(1_u64..) {
            *chunk = mix(seed ^ index).to_le_bytes();
        }
        self.draws += 1;
        OwnedOutcome::Draw(bytes)
    }
}

/// Scrambles the bits of a number (SplitMix64).
const fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_cannot_wait_after_too_many_callees_since_its_last_wait() {
        let outcome = OwnedOutcome::Value(Vec::new());
        let call =
            Entry { operation: Asked::of(&OwnedOperation::Fence, 0), outcome, kept: Kept::Call };
        let mut journal = Journal::default();
        journal.record(0, call.clone());
        journal.note_suspension();

        (0..CALLEES_MAX).for_each(|_| journal.record(0, call.clone()));
        assert!(!journal.is_too_long());
        journal.record(0, call);
        assert!(journal.is_too_long());
    }
}
