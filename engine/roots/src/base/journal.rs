//! The *journal* of an instance: every answer that its function has got, in order. A suspended root takes the
//! journals of its tree along. When it is woken, the functions get their answers from there, and nothing is
//! carried out again.
//!
//! ```text
//! entry:  kind u8 | hash of the operation's names u64 | answer
//! ```
//!
//! - J1. A side effect is one entry. Random draws have none, because each attempt can compute them.
//!   Secrets have none, because a replay gets the present value.
//! - J2. Of a transaction, the journal has only the run of the body that has counted.
//! - J3. The entry of a call only says that it was begun. Its result, or else its own journal, is kept beside
//!   the caller's ([`Journals`]). So it does not matter when the caller joins it. A call in a transaction is
//!   an ordinary entry with its result, and the start of a child is one with the child's id.
//! - J4. The entries of a batch count only once the log is known to have it.
//! - J5. Beside its entries, a journal keeps the secrets that the function has read, sealed as they are in
//!   their table. A replay gets one of them only if it was removed since, and only where it had read it.
//! - J6. It also keeps the tries of the side effect at which the function stands, and their last error.
//! - J7. If a function fails while its root is cancelled, the root is suspended with a last entry that
//!   *stops* the function. It has the number of its undo calls. Every later attempt ends there, and makes
//!   just these calls, whether it fails again or not. The journals are whole, so no attempt has done anything
//!   beyond that place. A function is not stopped where it may have sent a side effect: it is told there.
//! - J8. Beside the journals, a tree keeps its [starts]: how each call and spawn was begun, and with which
//!   input. A replay has to repeat them, and another version those that have had an effect.
//! - J9. A choice of another version takes the starts into the log, for an heir. An attempt that has begun
//!   before the choice makes no further start.
//! - J10. The journals of earlier releases have no starts. If another version replays them, each
//!   input counts as different, until a person accepts it.
//! - J11. Beside its entries, a journal keeps the [argument hashes](argument_hashes) of its side effects,
//!   transactions and writes.
//! - J12. An attempt that ends at the refusal of a name which is not declared leaves no entry for that. The
//!   same version gets the refusal again, and a mended one must not.
//! - J13. The entry that stops a function says whether it had failed at a result that it could not read. It
//!   may then lack the undo call for that, so it ends in doubt, even in a version that reads the result.
//! - J14. A journal has a long value of an object once. Each further read has a patch for the one before.
//! - J15. A root that has failed is suspended without its last entries, if they have only looked. No attempt
//!   has acted on these answers, so the next one gets new ones. Callees without an effect are forgotten,
//!   too.
//! - J16. The journals say so if no function of the tree has noted an undo call. A cancel may then end a root
//!   that does not wait at once.
//! - J17. Beside its entries, a journal keeps the read set of its instance. That includes what its ended
//!   callees have read.
//! - J18. If an instance reads anew, no attempt has acted on the answers in its last stretch. They are
//!   forgotten, with the callees that it has begun there.

mod argument_hashes;
mod handover;
mod kept;
mod recorder;
mod starts;
#[cfg(test)]
mod tests;
mod versions;

use halfmoon_channel::Refusal;
use halfmoon_host::operation::Operation;
pub(crate) use halfmoon_wire::limits::JOURNALS_MAX_BYTES;
use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::payload::FENCE_IN_WORDS;
use halfmoon_wire::wait::digest;
use halfmoon_wire::{DecodeError, Reader, Writer};

pub(crate) use argument_hashes::Asking;
pub(crate) use handover::Extent;
pub(crate) use kept::{CallResult, Journals, LastLooks, Pin, Slot, Undos};
pub(crate) use recorder::{Copied, Recorder, Replay};
pub(crate) use starts::{Difference, Start, Way};

/// The room with which a journal begins. It is enough for most functions.
const JOURNAL_FIRST_BYTES: usize = 512;

/// The kinds of operations that have entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Kind {
    Read,
    Now,
    Write,
    Begin,
    End,
    Call,
    Join,
    Spawn,
    SideEffect,
    Fence,
    Wait,
    Cancel,
    /// The place at which a cancel stops the function (J7).
    Stop,
}

/// An operation, as far as a journal tells it from others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Asked {
    pub(crate) kind: Kind,
    /// A hash of the names in the operation; 0 if it has none.
    names: u64,
}

/// An answer in a journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recorded<'a> {
    Done,
    Absent,
    Committed,
    /// A call was begun (J3).
    Begun,
    Time(u64),
    Instance(u128),
    Value(&'a [u8]),
    /// The patch that makes the value from the last long one of this operation (J14).
    Patched(&'a [u8]),
    CalleeFailed(&'a [u8]),
    Refused(Refusal, &'a str),
}

/// The journal of one instance.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Journal {
    bytes: Vec<u8>,
    /// The number of entries, with those that were left out.
    len: u32,
    /// The number of entries that begin a call.
    calls: u32,
    /// Whether entries were left out, because the journal had no room for them.
    is_cut: bool,
}

impl Kind {
    const ALL: [Self; 13] = [
        Self::Read,
        Self::Now,
        Self::Write,
        Self::Begin,
        Self::End,
        Self::Call,
        Self::Join,
        Self::Spawn,
        Self::SideEffect,
        Self::Fence,
        Self::Wait,
        Self::Cancel,
        Self::Stop,
    ];

    /// The kind in words, for errors.
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Read => "a read",
            Self::Now => "a question for the time",
            Self::Write => "a write",
            Self::Begin => "the start of a transaction",
            Self::End => "the end of a transaction",
            Self::Call => "a call",
            Self::Join => "the end of a call",
            Self::Spawn => "a spawn",
            Self::SideEffect => "a side effect",
            Self::Fence => FENCE_IN_WORDS,
            Self::Wait => "a wait",
            Self::Cancel => "a request to cancel a child",
            Self::Stop => "the end of a cancelled function",
        }
    }

    /// Whether such an operation may have an argument hash (J11).
    const fn has_argument_hash(self) -> bool {
        matches!(self, Self::SideEffect | Self::End)
    }

    /// Whether such an operation changes nothing, so that another version of a function may do without it.
    const fn only_looks(self) -> bool {
        matches!(self, Self::Read | Self::Now)
    }
}

impl Asked {
    /// What a journal notes of an operation. `None`: it has no entry. `effect_name` is the name of the side
    /// effect that is under way.
    pub(crate) fn of(operation: &Operation, effect_name: Option<&[u8]>) -> Option<Self> {
        let (kind, names) = match operation {
            Operation::Read { table, key } => (Kind::Read, of_object(table, key)),
            Operation::ReadMany { table, keys } => {
                (Kind::Read, of_object(table, &keys.bytes()).rotate_left(1))
            }
            Operation::Scan { table, prefix, .. } => (Kind::Read, !of_object(table, prefix)),
            Operation::Write { table, key, .. } | Operation::WriteAt { table, key, .. } => {
                (Kind::Write, of_object(table, key))
            }
            Operation::TxnBegin => (Kind::Begin, 0),
            Operation::TxnCommit | Operation::TxnAbort => (Kind::End, 0),
            Operation::Call { function, .. } | Operation::CallBegin { function, .. } => {
                (Kind::Call, hash(Some(function.as_bytes())))
            }
            Operation::Join { .. } => (Kind::Join, 0),
            Operation::CancelChild { .. } => (Kind::Cancel, 0),
            Operation::Spawn { function, .. } | Operation::SpawnAt { function, .. } => {
                (Kind::Spawn, hash(Some(function.as_bytes())))
            }
            Operation::SideEffectBegin => (Kind::SideEffect, 0),
            Operation::NamedEffectBegin { name } => (Kind::SideEffect, hash(Some(name))),
            Operation::SideEffectDone { .. } => (Kind::SideEffect, hash(effect_name)),
            Operation::Fence | Operation::NotUndone { .. } => (Kind::Fence, 0),
            Operation::Now => (Kind::Now, 0),
            Operation::Wait { .. } => (Kind::Wait, 0),
            Operation::NextRound { .. } => (Kind::Wait, 1),
            Operation::Random
            | Operation::Secret { .. }
            | Operation::LimitNext(_)
            | Operation::KeyNextSpawn { .. }
            | Operation::FailNextWait { .. }
            | Operation::Ending { .. }
            | Operation::AboutNext { .. }
            | Operation::IsReplaced
            | Operation::Failing(_)
            | Operation::IsInTransaction
            | Operation::NoteUndo
            | Operation::LastSqlStep { .. }
            | Operation::NoteSqlStep { .. }
            | Operation::Shield => return None,
        };
        Some(Self { kind, names })
    }

    /// Whether the entry of this operation answers `now`. A side effect without a name answers any other.
    fn answers(self, now: Self) -> bool {
        self == now || (self == Self { kind: Kind::SideEffect, names: 0 } && now.kind == self.kind)
    }
}

fn of_object(table: &str, key: &[u8]) -> u64 {
    hash(Some(table.as_bytes())).rotate_left(1) ^ hash(Some(key))
}

fn hash(name: Option<&[u8]>) -> u64 {
    digest(name) as u64
}

/// An earlier end of a journal: its bytes, its entries, and whether it was cut.
type Mark = (usize, u32, bool);

impl Journal {
    const fn mark(&self) -> Mark {
        (self.bytes.len(), self.len, self.is_cut)
    }

    fn cut_to(&mut self, (bytes, len, is_cut): Mark) {
        self.bytes.truncate(bytes);
        (self.len, self.is_cut) = (len, is_cut);
    }

    /// Adds an entry. It is left out if the journal would have more than `max_bytes`, or if there is no
    /// `answer` because that alone is too long.
    fn push(&mut self, asked: Asked, answer: Option<Recorded<'_>>, max_bytes: usize) {
        self.len = self.len.saturating_add(1);
        self.calls += u32::from(answer == Some(Recorded::Begun));
        let Some(answer) = answer.filter(|_| !self.is_cut) else {
            self.is_cut = true;
            return;
        };

        let before = self.bytes.len();
        if before == 0 {
            self.bytes.reserve(JOURNAL_FIRST_BYTES);
        }
        let mut out = Writer(&mut self.bytes);
        out.u8(asked.kind as u8).u64(asked.names);
        match answer {
            Recorded::Done => out.u8(0),
            Recorded::Absent => out.u8(1),
            Recorded::Committed => out.u8(2),
            Recorded::Begun => out.u8(3),
            Recorded::Time(time_ns) => out.u8(4).u64(time_ns),
            Recorded::Instance(id) => out.u8(5).u128(id),
            Recorded::Value(value) => out.u8(6).bytes(value),
            Recorded::CalleeFailed(error) => out.u8(7).bytes(error),
            Recorded::Refused(code, text) => out.u8(8).u8(code.code()).text(text),
            Recorded::Patched(patch) => out.u8(9).bytes(patch),
        };

        if self.bytes.len() > max_bytes {
            self.bytes.truncate(before);
            self.is_cut = true;
        }
    }

    /// Adds the entry that stops the function, with the number of its undo calls (J7) and its doubt (J13).
    fn push_stop(&mut self, undos: u32, is_in_doubt: bool) {
        let stop = Asked { kind: Kind::Stop, names: undos.into() };
        // Earlier releases do not look at this answer.
        let answer = if is_in_doubt { Recorded::Absent } else { Recorded::Done };
        self.push(stop, Some(answer), usize::MAX);
    }

    /// Whether the function has done nothing but look, and begin callees.
    fn only_looks(&self) -> bool {
        let mut entries = &self.bytes[..];
        while let Ok((asked, answer, rest)) = first_entry(entries) {
            if !asked.kind.only_looks() && asked.kind != Kind::Fence && answer != Recorded::Begun {
                return false;
            }
            entries = rest;
        }
        !self.is_cut
    }

    /// The calls and spawns outside of transactions, without their inputs.
    fn starts(&self) -> Vec<Start> {
        let (mut entries, mut starts, mut is_in_transaction) = (&self.bytes[..], Vec::new(), false);
        while let Ok((asked, answer, rest)) = first_entry(entries) {
            match (asked.kind, answer) {
                (Kind::Begin, Recorded::Done) => is_in_transaction = true,
                (_, Recorded::Committed) => is_in_transaction = false,
                (Kind::Call | Kind::Spawn, _) if !is_in_transaction => {
                    starts.push(Start::unknown(Way::of(asked.kind, Some(answer)), asked.names));
                }
                _ => {}
            }
            entries = rest;
        }
        starts
    }

    /// Parses the entries of a whole journal.
    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut journal = Self { bytes: bytes.to_vec(), ..Self::default() };
        let (mut rest, mut lengths) = (bytes, versions::Lengths::default());
        while !rest.is_empty() {
            let (asked, answer);
            (asked, answer, rest) = first_entry(rest)?;
            if !lengths.admit(asked, answer) {
                return Err(
                    Reader::new(rest, "patch in a journal").invalid_value(journal.len.into())
                );
            }
            journal.len += 1;
            journal.calls += u32::from(answer == Recorded::Begun);
        }
        Ok(journal)
    }
}

/// Parses the first entry of a journal. Returns the bytes after it, too.
fn first_entry(bytes: &[u8]) -> Result<(Asked, Recorded<'_>, &[u8]), DecodeError> {
    let mut reader = Reader::new(bytes, "journal");
    let kind = reader.u8()?;
    let kind = *Kind::ALL.get(usize::from(kind)).ok_or(reader.invalid_value(kind.into()))?;
    let asked = Asked { kind, names: reader.u64()? };

    let answer = match reader.u8()? {
        0 => Recorded::Done,
        1 => Recorded::Absent,
        2 => Recorded::Committed,
        3 => Recorded::Begun,
        4 => Recorded::Time(reader.u64()?),
        5 => Recorded::Instance(reader.u128()?),
        6 => Recorded::Value(reader.bytes(VALUE_MAX_BYTES)?),
        7 => Recorded::CalleeFailed(reader.bytes(VALUE_MAX_BYTES)?),
        8 => {
            let code = reader.u8()?;
            let code = Refusal::from_code(code).ok_or(reader.invalid_value(code.into()))?;
            Recorded::Refused(code, reader.text(VALUE_MAX_BYTES)?)
        }
        9 => Recorded::Patched(reader.bytes(VALUE_MAX_BYTES)?),
        other => return Err(reader.invalid_value(other.into())),
    };
    Ok((asked, answer, reader.rest()))
}
