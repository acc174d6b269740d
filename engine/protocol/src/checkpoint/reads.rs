//! The log-free reads in a history. It has a long value once, and then only how each further read differs
//! from the one before (C6).

use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_wire::limits::VALUE_MAX_BYTES;
use halfmoon_wire::patch::{Changes, Patch};
use halfmoon_wire::{DecodeError, Reader, Writer};

use crate::ops::Value;
use crate::{Object, Ops};

/// A shorter value is kept whole each time.
const LONG_BYTES: usize = 1024;

/// The reads of a history, by [`Attempt::cursor_moves`](crate::Attempt) and object.
type Reads = BTreeMap<(u32, Object), Read>;

/// The answer of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Read {
    Absent,
    Value(Rc<[u8]>),
    /// The value is that of the object's read at `after`, with a patch.
    Patched {
        after: u32,
        patch: Patch,
    },
    /// The function has only written ranges of a value with this length.
    Length(usize),
}

/// The latest version of each long value, while a history is made or replayed.
pub(crate) struct Versions<V>(BTreeMap<Object, Version<V>>);

struct Version<V> {
    cursor_moves: u32,
    whole: V,
    changes: Changes,
}

impl Read {
    pub(super) fn encode(&self, out: &mut Writer<'_>) {
        match self {
            Self::Absent => out.u8(0),
            Self::Value(value) => out.u8(1).bytes(value),
            Self::Patched { after, patch } => out.u8(2).u32(*after).bytes(patch.as_bytes()),
            Self::Length(len) => out.u8(3).u32(u32::try_from(*len).unwrap_or(u32::MAX)),
        };
    }

    /// Parses the read of an object. A patch has to fit an earlier one.
    pub(super) fn decode(
        reader: &mut Reader<'_>,
        cursor_moves: u32,
        object: &Object,
        earlier: &Reads,
    ) -> Result<Self, DecodeError> {
        let is_new = !earlier.contains_key(&(cursor_moves, object.clone()));
        Ok(match reader.u8()? {
            0 if is_new => Self::Absent,
            1 if is_new => Self::Value(reader.bytes(VALUE_MAX_BYTES)?.into()),
            2 if is_new => {
                let (after, patch) = (reader.u32()?, Patch::from(reader.bytes(VALUE_MAX_BYTES)?));
                let before = earlier.get(&(after, object.clone())).filter(|_| after < cursor_moves);
                if !before.and_then(Self::value_len).is_some_and(|len| patch.fits(len)) {
                    return Err(reader.invalid_value(after.into()));
                }
                Self::Patched { after, patch }
            }
            3 if is_new => Self::Length(reader.u32()? as usize),
            other => return Err(reader.invalid_value(other.into())),
        })
    }

    /// The length of the value, if the history has that value.
    pub(super) fn value_len(&self) -> Option<usize> {
        match self {
            Self::Value(value) => Some(value.len()),
            Self::Patched { patch, .. } => Some(patch.value_len()),
            Self::Absent | Self::Length(_) => None,
        }
    }

    /// The bytes that the history has for this read.
    pub(super) fn len_bytes(&self) -> usize {
        match self {
            Self::Value(value) => value.len(),
            Self::Patched { patch, .. } => patch.as_bytes().len(),
            Self::Absent | Self::Length(_) => 0,
        }
    }
}

impl<V> Default for Versions<V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<V: Value> Versions<V> {
    /// The value of a read. `None`: the history has none.
    pub(super) fn value<O: Ops<Value = V>>(
        &mut self,
        ops: &O,
        reads: &Reads,
        (cursor_moves, object): &(u32, Object),
    ) -> Option<V> {
        let (mut key, mut patches) = ((*cursor_moves, object.clone()), Vec::new());
        let mut known = self.0.remove(object);
        let mut version = loop {
            if let Some(known) = known.take_if(|known| known.cursor_moves == key.0) {
                break known;
            }
            match reads.get(&key)? {
                Read::Patched { after, patch } => {
                    patches.push(patch.clone());
                    key.0 = *after;
                }
                Read::Value(value) if patches.is_empty() => return Some(ops.inline(value)),
                Read::Value(value) => break Version::of(key.0, ops.inline(value).patched(&[])),
                Read::Absent | Read::Length(_) => return None,
            }
        };

        for patch in patches.into_iter().rev().filter(|_| !broken!(HistoryWithoutPatches)) {
            version.changes.push(patch);
        }
        version.cursor_moves = *cursor_moves;
        let value = version.value();
        self.0.insert(object.clone(), version);
        Some(value)
    }

    /// Begins with the last long value of each object in an earlier history.
    pub(super) fn after<O: Ops<Value = V>>(ops: &O, reads: &Reads) -> Self {
        let long =
            reads.iter().filter(|(_, read)| read.value_len().is_some_and(|it| is_long(ops, it)));
        let last: BTreeMap<_, _> = long.map(|(key, _)| (&key.1, key)).collect();
        let version = |(object, key): (&Object, &(u32, Object))| {
            Some((object.clone(), Version::of(key.0, Self::default().value(ops, reads, key)?)))
        };
        Self(last.into_iter().filter_map(version).collect())
    }

    /// What a history gets for the next read of an object.
    pub(super) fn next<O: Ops<Value = V>>(
        &mut self,
        ops: &O,
        (cursor_moves, object): &(u32, Object),
        value: Option<V>,
    ) -> Read {
        let Some(value) = value else { return Read::Absent };
        if !is_long(ops, value.len_bytes()) {
            return Read::Value(value.to_vec().into());
        }

        let value = value.kept();
        let last = self.0.insert(object.clone(), Version::of(*cursor_moves, value.clone()));
        let patched = last.filter(|last| last.cursor_moves < *cursor_moves).and_then(|last| {
            let patch = value.patch_from(&last.whole, value.len_bytes() / 2)?;
            Some(Read::Patched { after: last.cursor_moves, patch })
        });
        patched.unwrap_or_else(|| Read::Value(value.to_vec().into()))
    }
}

impl<V: Value> Version<V> {
    fn of(cursor_moves: u32, whole: V) -> Self {
        Self { cursor_moves, whole, changes: Changes::default() }
    }

    fn value(&self) -> V {
        self.whole.clone().patched(self.changes.patches())
    }
}

fn is_long(ops: &impl Ops, len: usize) -> bool {
    len > LONG_BYTES.min(ops.inline_max_bytes())
}
