//! The journal of an instance: which operations its attempts have done so far, and with which outcomes.

use std::collections::BTreeMap;

use super::OwnedOutcome;
use crate::message::Refusal;

/// The operations of an instance and their outcomes, in order.
#[derive(Clone, Default, Debug)]
pub struct Journal {
    entries: Vec<Entry>,
    /// The index of the entry for the next operation of this attempt.
    next: usize,
    /// The number of side effects whose results are recorded.
    pub(super) effects: usize,
    /// How often this attempt has asked for random bytes.
    draws: u64,
    /// The index of the entry for each request of this attempt, by the request's id.
    indices: BTreeMap<u64, usize>,
}

/// An operation that an attempt has done.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// The text that `describe` returns for the operation.
    pub(super) operation: String,
    pub(super) outcome: OwnedOutcome,
}

impl Journal {
    /// Begins a new attempt, which first replays the entries.
    pub(super) fn rewind(&mut self) {
        self.next = 0;
        self.draws = 0;
        self.indices.clear();

        // A transaction that has not ended begins anew.
        let begin = self.entries.iter().rposition(|entry| entry.operation == "TxnBegin");
        let end = self
            .entries
            .iter()
            .rposition(|entry| ["TxnCommit", "TxnAbort"].contains(&entry.operation.as_str()));
        if let Some(begin) = begin
            && end.is_none_or(|end| end < begin)
        {
            self.entries.truncate(begin);
        }

        // A side effect without a recorded result is made again.
        self.entries.pop_if(|last| last.outcome == OwnedOutcome::Go);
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
        self.indices.insert(id, index);
        Some((index, entry))
    }

    /// Adds an operation that no earlier attempt has done.
    pub(super) fn record(&mut self, id: u64, operation: String, outcome: OwnedOutcome) {
        self.indices.insert(id, self.entries.len());
        self.entries.push(Entry { operation, outcome });
        self.next = self.entries.len();
    }

    /// The result of the call that the request `id` has begun.
    pub(super) fn call_result(&self, id: u64) -> OwnedOutcome {
        let entry = self.indices.get(&id).and_then(|index| self.entries.get(*index));
        if let Some(Entry { outcome: OwnedOutcome::Begun(result), .. }) = entry {
            return (**result).clone();
        }
        OwnedOutcome::Refused(Refusal::NoSuchCall, "no such call is outstanding".to_owned())
    }

    /// Records the result of a side effect. Later attempts get it as the answer to `SideEffectBegin`. `begin`
    /// is the description of a `SideEffectBegin`, for the case that this attempt has left that operation out.
    pub(super) fn record_side_effect(&mut self, begin: String, result: Vec<u8>) {
        self.effects += 1;
        let outcome = OwnedOutcome::Value(result);
        if let Some(last) = self.entries.last_mut()
            && last.outcome == OwnedOutcome::Go
        {
            last.outcome = outcome;
        } else {
            self.entries.push(Entry { operation: begin, outcome });
            self.next = self.entries.len();
        }
    }

    /// Draws random bytes. The bytes depend only on the instance and the number of earlier draws. So each
    /// attempt draws the same ones.
    pub(super) fn draw(&mut self, instance: u128) -> OwnedOutcome {
        let mut bytes = [0; 32];
        let [low, high] = bytemuck::cast::<u128, [u64; 2]>(instance);
        let seed = mix(low ^ mix(high) ^ mix(self.draws));
        for (chunk, index) in bytes.chunks_exact_mut(8).zip(1_u64..) {
            chunk.copy_from_slice(&mix(seed ^ index).to_le_bytes());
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
