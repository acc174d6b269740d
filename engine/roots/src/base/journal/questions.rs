//! The [questions](Question) of an instance (J11).
//!
//! | step | its question |
//! |---|---|
//! | a side effect | what the function says that it is about |
//! | a transaction | the objects that its body writes, and its callees with their inputs |
//! | a call or a spawn without a journal | the function and the input. A journal has [starts](super::starts) |
//!
//! The log has each question in its step. A Suspend carries them with the journal, by the number of the side
//! effect or transaction. Two attempts of one version may differ in them, so they are no part of the entries.

use halfmoon_host::operation::Operation;
use halfmoon_wire::payload::Question;
use halfmoon_wire::{DecodeError, Reader, Writer};

use super::{JOURNALS_MAX_BYTES, Journal, Kind, Recorded, first_entry, of_object};

/// Finds the digests of the questions among the operations of one attempt.
#[derive(Default)]
pub(crate) struct Asking {
    /// The digest of the side effect that comes next, or is under way.
    effect: Option<u64>,
    /// The digest of the open transaction, so far.
    body: u64,
}

impl Asking {
    pub(crate) const fn note_subject(&mut self, digest: u64) {
        self.effect = Some(digest);
    }

    /// Notes that the function is not in a side effect.
    pub(crate) const fn forget_subject(&mut self) {
        self.effect = None;
    }

    /// Notes an operation, and returns its digest if it has a question.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no question")]
    pub(crate) fn digest(
        &mut self,
        operation: &Operation,
        is_in_transaction: bool,
        has_starts: bool,
    ) -> Option<u64> {
        let part = match operation {
            Operation::SideEffectBegin
            | Operation::NamedEffectBegin { .. }
            | Operation::SideEffectDone { .. } => return self.effect,
            Operation::TxnCommit => return Some(std::mem::take(&mut self.body)),
            Operation::TxnAbort => {
                self.body = 0;
                return Some(0);
            }
            Operation::Write { table, key, .. } | Operation::WriteAt { table, key, .. }
                if is_in_transaction =>
            {
                of_object(table, key)
            }
            Operation::Call { function, input }
            | Operation::CallBegin { function, input }
            | Operation::Spawn { function, input }
            | Operation::SpawnAt { function, input, .. }
                if is_in_transaction || !has_starts =>
            {
                !of_object(function, &input.bytes())
            }
            _ => return None,
        };
        if is_in_transaction {
            self.body = self.body.rotate_left(5).wrapping_add(part);
        }
        (!is_in_transaction).then_some(part)
    }
}

/// The questions of one journal, in the order of their numbers.
#[derive(Clone, Default, Debug)]
pub(super) struct Questions(Vec<(u32, Question)>);

impl Questions {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn find(&self, number: u32) -> Option<Question> {
        self.0
            .binary_search_by_key(&number, |(number, _)| *number)
            .ok()
            .map(|index| self.0[index].1)
    }

    pub(super) fn push(&mut self, number: u32, question: Question) {
        self.0.push((number, question));
    }

    /// Forgets the questions from this number on.
    pub(super) fn truncate(&mut self, count: u32) {
        self.0.retain(|(number, _)| *number < count);
    }

    /// Whether a journal has a result that another version would get for any arguments. `names_count` says
    /// whether the program's author has chosen the names of its side effects.
    pub(super) fn miss_any_of(&self, journal: &Journal, names_count: bool) -> bool {
        let (mut entries, mut number, mut has_callee) = (&journal.bytes[..], 0, false);
        while let Ok((asked, answer, rest)) = first_entry(entries) {
            has_callee = asked.kind == Kind::Call || has_callee && asked.kind != Kind::Begin;
            let needs_one = match (asked.kind, answer) {
                (Kind::SideEffect, _) => asked.names == 0 || !names_count,
                (_, Recorded::Committed) => has_callee,
                _ => false,
            };
            if needs_one && self.find(number).is_none() {
                return true;
            }
            (entries, number) = (rest, number + u32::from(asked.kind.has_question()));
        }
        false
    }

    pub(super) fn encode(&self, out: &mut Writer<'_>) {
        out.u32(u32::try_from(self.0.len()).unwrap_or(u32::MAX));
        for (number, Question { digest, version, .. }) in &self.0 {
            out.u32(*number).u64(digest.unwrap_or_default()).u64(*version);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let all = (0..reader.count(JOURNALS_MAX_BYTES)?).map(|_| {
            Ok((
                reader.u32()?,
                Question { digest: Some(reader.u64()?), version: reader.u64()?, own: None },
            ))
        });
        all.collect::<Result<_, _>>().map(Self)
    }
}
