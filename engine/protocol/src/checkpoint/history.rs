//! The history in a checkpoint: what a new attempt needs to know of the time before the checkpoint.
//! `docs/formats/payload.md` describes its bytes.

use std::collections::BTreeMap;

use halfmoon_wire::wait::Carried;
use halfmoon_wire::{DecodeError, Reader, Writer, limits};

use super::reads::Read;
use crate::{HISTORY_MAX_BYTES, HISTORY_WITH_VALUES_MAX_BYTES, INLINE_MAX_BYTES, Object, ReadSet};

/// A history with a read set begins with this byte, and then that set.
const WITH_READ_SET: u8 = 4;

/// The operation before which a checkpoint stands.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum NextOperation {
    /// An operation that always makes a step.
    #[default]
    Step,
    /// The transaction with this number. It may make no step.
    Transaction(u32),
    /// The call with this number. It makes no step.
    Call(u32),
    /// Whatever follows the journals. The checkpoint is a Wake.
    AfterWake,
}

/// All that a checkpoint carries over besides the Init. The maps have the same keys as those of
/// [`super::Answers`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct History {
    /// The operation that follows the checkpoint.
    pub(super) next: NextOperation,
    /// The number of log-free writes since the last step.
    pub(super) writes: u32,
    /// A lower bound for the times that functions of the tree are told after the checkpoint.
    pub(super) earliest_now_ns: u64,
    /// The value of `next` in each earlier checkpoint of the root, unless it was [`NextOperation::Step`].
    pub(super) earlier: Vec<NextOperation>,
    /// The payloads of the steps, in order. Values that the function does not get are left out.
    pub(super) steps: Vec<Vec<u8>>,
    /// The times that the function was told, in ns.
    pub(super) times: BTreeMap<u32, u64>,
    /// The answers of log-free reads.
    pub(super) reads: BTreeMap<(u32, Object), Read>,
    /// The outcomes of calls, each as the payload of a [`CallDone`](crate::payload::Body::CallDone).
    pub(super) calls: BTreeMap<u32, Vec<u8>>,
    /// What the root has carried over from its last suspension, and a request to cancel it at a wait.
    pub(super) carried: Carried,
    /// What the root has read, for its later writes (CW5).
    pub(super) read_set: ReadSet,
}

impl NextOperation {
    fn encode(self, out: &mut Writer<'_>) {
        match self {
            Self::Step => drop(out.u8(0)),
            Self::Transaction(number) => drop(out.u8(1).u32(number)),
            Self::Call(number) => drop(out.u8(2).u32(number)),
            Self::AfterWake => drop(out.u8(3)),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Step,
            1 => Self::Transaction(reader.u32()?),
            2 => Self::Call(reader.u32()?),
            3 => Self::AfterWake,
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl History {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);
        if !self.read_set.is_empty() {
            self.read_set.encode(out.u8(WITH_READ_SET));
        }
        self.next.encode(&mut out);
        out.u32(self.writes).u64(self.earliest_now_ns).u32(count(self.earlier.len()));
        for next in &self.earlier {
            next.encode(&mut out);
        }

        out.u32(count(self.steps.len()));
        for step in &self.steps {
            out.bytes(step);
        }

        out.u32(count(self.times.len()));
        for (cursor_moves, time_ns) in &self.times {
            out.u32(*cursor_moves).u64(*time_ns);
        }

        out.u32(count(self.reads.len()));
        for ((cursor_moves, Object { table, key }), read) in &self.reads {
            read.encode(out.u32(*cursor_moves).text(table).bytes(key));
        }

        out.u32(count(self.calls.len()));
        for (call, entry) in &self.calls {
            out.u32(*call).bytes(entry);
        }

        // Without this part, earlier releases can read the history.
        if self.carried != Carried::default() {
            self.carried.encode(&mut out);
        }

        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "history of a root");
        let (max, longest) = (bytes.len(), limits::VALUE_MAX_BYTES);
        let mut history = Self::default();
        if bytes.first() == Some(&WITH_READ_SET) {
            reader.u8()?;
            history.read_set = ReadSet::decode(&mut reader)?;
        }
        history.next = NextOperation::decode(&mut reader)?;
        (history.writes, history.earliest_now_ns) = (reader.u32()?, reader.u64()?);
        for _ in 0..reader.count(max)? {
            history.earlier.push(NextOperation::decode(&mut reader)?);
        }

        for _ in 0..reader.count(max)? {
            history.steps.push(reader.bytes(longest)?.to_vec());
        }

        for _ in 0..reader.count(max)? {
            history.times.insert(reader.u32()?, reader.u64()?);
        }

        for _ in 0..reader.count(max)? {
            let (cursor_moves, table) = (reader.u32()?, reader.text(limits::TABLE_NAME_MAX_BYTES)?);
            let key = reader.bytes(limits::KEY_MAX_BYTES)?.to_vec();
            let object = Object { table: table.into(), key: key.into() };
            let read = Read::decode(&mut reader, cursor_moves, &object, &history.reads)?;
            history.reads.insert((cursor_moves, object), read);
        }

        for _ in 0..reader.count(max)? {
            history.calls.insert(reader.u32()?, reader.bytes(longest)?.to_vec());
        }

        if !reader.rest().is_empty() {
            history.carried = Carried::decode(&mut reader)?;
            if history.carried == Carried::default() {
                return Err(reader.invalid_value(0));
            }
        }

        reader.finish()?;
        Ok(history)
    }

    /// The approximate length of the encoding. Counts, lengths and times are left out.
    pub(super) fn size(&self) -> Size {
        let bytes: usize = self.steps.iter().chain(self.calls.values()).map(Vec::len).sum();
        let mut size = Size { bytes: bytes + self.read_set.len_bytes(), large_bytes: 0 };
        self.reads.iter().for_each(|((_, object), read)| size.add(object, read));
        size
    }
}

/// The length of a history.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) bytes: usize,
    /// The part of `bytes` that large values take.
    large_bytes: usize,
}

impl Size {
    pub(super) fn add(&mut self, object: &Object, read: &Read) {
        let len = read.len_bytes();
        self.bytes += object.table.len() + object.key.len() + len;
        self.large_bytes += if len > INLINE_MAX_BYTES { len } else { 0 };
    }

    /// Whether a checkpoint can carry that much over.
    pub(super) const fn fits(self) -> bool {
        self.bytes - self.large_bytes <= HISTORY_MAX_BYTES
            && self.bytes <= HISTORY_WITH_VALUES_MAX_BYTES
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::SeqNum;
    use halfmoon_wire::patch::Patch;

    use super::*;
    use crate::read_set::LastRead;

    #[test]
    fn a_history_survives_encoding_and_a_truncated_one_is_refused() {
        let object = |key: &[u8]| Object { table: "t".into(), key: key.into() };
        let history = History {
            next: NextOperation::Call(4),
            writes: 2,
            earliest_now_ns: 9,
            earlier: vec![NextOperation::Transaction(1), NextOperation::Call(3)],
            steps: vec![vec![1, 2], Vec::new()],
            times: BTreeMap::from([(1, 7), (5, 9)]),
            reads: BTreeMap::from([
                ((1, object(b"a")), Read::Absent),
                ((1, object(b"b")), Read::Value([3].into())),
                ((2, object(b"a")), Read::Length(70)),
                ((2, object(b"b")), Read::Patched { after: 1, patch: Patch::empty(1) }),
            ]),
            calls: BTreeMap::from([(3, vec![4; 40])]),
            carried: Carried::default(),
            read_set: ReadSet::default(),
        };

        let bytes = history.encode();
        assert_eq!(History::decode(&bytes), Ok(history.clone()));

        let carried = Carried { journals: vec![5], ..Carried::default() };
        let mut read_set = ReadSet::default();
        read_set.note(object(b"a").tag(), LastRead { at: SeqNum(3), exists: true, stretch: 0 });
        let of_woken = History { next: NextOperation::AfterWake, carried, read_set, ..history };
        assert_eq!(History::decode(&of_woken.encode()), Ok(of_woken));
        assert!((0..bytes.len()).all(|len| History::decode(&bytes[..len]).is_err()));
        assert_eq!(History::decode(&History::default().encode()), Ok(History::default()));
    }
}
