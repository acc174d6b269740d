//! The [argument hashes](ArgumentHash) of an instance (J11).
//!
//! | step | what another version has to repeat | what the same version has to repeat |
//! |---|---|---|
//! | a side effect | what the function says that it is about | that, and the input of a callee that makes it |
//! | a transaction | the objects that its body writes, and its callees with their inputs | the values, too, in any order |
//! | a call or a spawn | the function and the input, unless a journal has [starts](super::starts) | the function, the input and the key |
//! | a write | nothing | the value |
//! | the Finish of a callee | nothing | its function and its input |
//!
//! The log has each argument hash in its step, except that of a write, whose step has the value itself. A
//! Suspend carries them with the journal. Two attempts may differ in them, so they are no part of the
//! entries.

use halfmoon_host::operation::Operation;
use halfmoon_host::value::Value;
use halfmoon_wire::payload::ArgumentHash;
use halfmoon_wire::{DecodeError, Reader, Writer, broken};

use super::{JOURNALS_MAX_BYTES, Journal, Kind, Recorded, first_entry, hash, of_object};

/// Finds the argument hashes among the operations of one attempt.
pub(crate) struct Asking {
    /// The beginning of the function's version.
    version: u64,
    /// See [`Seed::is_compared`](halfmoon_wire::payload::Seed::is_compared).
    is_compared: bool,
    /// The digest of the call that has begun this instance, if it is a callee.
    own_start: Option<u64>,
    /// The digest of the side effect that comes next, or is under way.
    effect: Option<u64>,
    /// The digests of the open transaction so far: for other versions, and for this one.
    body: (u64, u64),
    /// The digest of the input and the key of the last call or spawn.
    input: u64,
    /// Whether the value of the next write depends on an answer that is not recorded.
    may_value_differ: bool,
}

impl Asking {
    pub(crate) const fn new(version: u64, is_compared: bool, own_start: Option<u64>) -> Self {
        let (effect, body, input) = (None, (0, 0), 0);
        Self { version, is_compared, own_start, effect, body, input, may_value_differ: false }
    }

    pub(crate) const fn note_subject(&mut self, digest: u64) {
        self.effect = Some(digest);
    }

    /// Notes that the function is not in a side effect.
    pub(crate) const fn forget_subject(&mut self) {
        self.effect = None;
    }

    /// Notes that the function has asked whether its version is replaced, which decides the bytes of its next
    /// write.
    pub(crate) const fn excuse_next_value(&mut self) {
        self.may_value_differ = true;
    }

    /// The digest of the input and the key of the last call or spawn.
    pub(crate) const fn input(&self) -> u64 {
        self.input
    }

    /// The digest of that call or spawn, if it names this function.
    pub(crate) fn start_of(&self, function: &str) -> u64 {
        ArgumentHash::digest_of_both(hash(Some(function.as_bytes())), self.input)
    }

    /// Notes an operation, and returns its argument hash if it has one. `key` is that of a spawn.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no argument hash")]
    pub(crate) fn argument_hash(
        &mut self,
        operation: &Operation,
        key: Option<&[u8]>,
        is_in_transaction: bool,
        has_starts: bool,
    ) -> Option<ArgumentHash> {
        let (digest, own) = match operation {
            Operation::SideEffectBegin
            | Operation::NamedEffectBegin { .. }
            | Operation::SideEffectDone { .. } => {
                let both = self.own_start.map(|start| start ^ self.effect.unwrap_or(0));
                return self.with(self.effect, both.or(self.effect));
            }
            Operation::TxnCommit | Operation::TxnAbort => {
                let body = std::mem::take(&mut self.body);
                let (digest, own) = if let Operation::TxnAbort = operation { (0, 0) } else { body };
                return self.with(Some(digest), Some(own));
            }
            Operation::Write { table, key, value } => {
                let digest = is_in_transaction.then(|| of_object(table, key));
                (digest, self.of_value(value.as_ref()))
            }
            Operation::WriteAt { table, key, offset, bytes } if is_in_transaction => {
                (Some(of_object(table, key)), self.of_value(Some(bytes)).map(|it| it ^ offset))
            }
            Operation::Call { function, input }
            | Operation::CallBegin { function, input }
            | Operation::Spawn { function, input }
            | Operation::SpawnAt { function, input, .. } => {
                // The starts of an earlier release have a hash of the bytes.
                let of_input = match self.is_compared {
                    true => input.digest_for_replay(),
                    false => hash(Some(&input.bytes())),
                };
                self.input = of_input ^ hash(key).rotate_left(1);
                let has_digest = is_in_transaction || !has_starts;
                let digest = has_digest.then(|| !of_object(function, &input.bytes()));
                (digest, Some(self.start_of(function)))
            }
            _ => return None,
        };
        let Some(part) = digest.filter(|_| is_in_transaction) else {
            return self.with(digest, own);
        };

        // A body may write its objects in the order of a hash map.
        let own = match operation {
            Operation::Write { .. } | Operation::WriteAt { .. } => {
                own.map(|value| ArgumentHash::digest_of_both(part, value))
            }
            _ => own,
        };
        let so_far = self.body.1.rotate_left(broken!(OrderOfWritesCounts).into());
        self.body =
            (self.body.0.rotate_left(5).wrapping_add(part), so_far.wrapping_add(own.unwrap_or(0)));
        None
    }

    /// The digest of a value, or of a deletion. `None`: it is not compared.
    fn of_value(&mut self, value: Option<&Value>) -> Option<u64> {
        let is_excused = std::mem::take(&mut self.may_value_differ);
        (self.is_compared && !is_excused).then(|| value.map_or(0, Value::digest_for_replay))
    }

    /// The argument hash of this instance's Finish.
    pub(crate) fn of_end(&self) -> Option<ArgumentHash> {
        self.with(None, self.own_start)
    }

    fn with(&self, digest: Option<u64>, own: Option<u64>) -> Option<ArgumentHash> {
        let own = own.filter(|_| self.is_compared);
        digest.or(own).map(|_| ArgumentHash { digest, version: self.version, own })
    }
}

/// What the version that has made a journal has to repeat, by the numbers of the entries.
#[derive(Clone, Default, Debug)]
pub(super) struct OwnHashes {
    version: u64,
    digests: Vec<(u32, u64)>,
}

impl OwnHashes {
    pub(super) fn find(&self, entry: u32) -> Option<ArgumentHash> {
        let index = self.digests.binary_search_by_key(&entry, |(entry, _)| *entry).ok()?;
        Some(ArgumentHash { digest: None, version: self.version, own: Some(self.digests[index].1) })
    }

    pub(super) fn push(&mut self, entry: u32, argument_hash: ArgumentHash) {
        self.version = argument_hash.version;
        self.digests.extend(argument_hash.own.map(|own| (entry, own)));
    }

    /// Those of the first entries. `None`: they have none.
    pub(super) fn before(&self, entries: u32) -> Option<Self> {
        let digests = Vec::from_iter(self.digests.iter().copied().filter(|it| it.0 < entries));
        (!digests.is_empty()).then_some(Self { version: self.version, digests })
    }

    pub(super) fn encode(&self, out: &mut Writer<'_>) {
        out.u64(self.version).u32(u32::try_from(self.digests.len()).unwrap_or(u32::MAX));
        for (entry, digest) in &self.digests {
            out.u32(*entry).u64(*digest);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let version = reader.u64()?;
        let all =
            (0..reader.count(JOURNALS_MAX_BYTES)?).map(|_| Ok((reader.u32()?, reader.u64()?)));
        Ok(Self { version, digests: all.collect::<Result<_, _>>()? })
    }
}

/// What another version has to repeat of one journal, by the number of the side effect or transaction.
#[derive(Clone, Default, Debug)]
pub(super) struct ArgumentHashes(Vec<(u32, ArgumentHash)>);

impl ArgumentHashes {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn find(&self, number: u32) -> Option<ArgumentHash> {
        self.0
            .binary_search_by_key(&number, |(number, _)| *number)
            .ok()
            .map(|index| self.0[index].1)
    }

    pub(super) fn push(&mut self, number: u32, argument_hash: ArgumentHash) {
        self.0.push((number, argument_hash));
    }

    /// Forgets the argument hashes from this number on.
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
            (entries, number) = (rest, number + u32::from(asked.kind.has_argument_hash()));
        }
        false
    }

    pub(super) fn encode(&self, out: &mut Writer<'_>) {
        out.u32(u32::try_from(self.0.len()).unwrap_or(u32::MAX));
        for (number, ArgumentHash { digest, version, .. }) in &self.0 {
            out.u32(*number).u64(digest.unwrap_or_default()).u64(*version);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let all = (0..reader.count(JOURNALS_MAX_BYTES)?).map(|_| {
            Ok((
                reader.u32()?,
                ArgumentHash { digest: Some(reader.u64()?), version: reader.u64()?, own: None },
            ))
        });
        all.collect::<Result<_, _>>().map(Self)
    }
}
