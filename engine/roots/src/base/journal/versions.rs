//! The long values in a journal, which has each of them once, and then only patches (J14).

use std::collections::BTreeMap;

use bytes::Bytes;
use halfmoon_host::value::Value;
use halfmoon_protocol::ops::Value as _;
use halfmoon_wire::broken;
use halfmoon_wire::patch::{Changes, Patch};

use super::{Asked, Kind, Recorded, first_entry};

/// A shorter value is kept whole each time.
const LONG_BYTES: usize = 1024;

/// The last long value of each read, by the hash of its names.
pub(super) type Versions = BTreeMap<u64, Value>;

/// The lengths of these values, while a journal is parsed.
#[derive(Default)]
pub(super) struct Lengths(BTreeMap<u64, usize>);

/// Whether a later patch may follow a whole answer of this length.
pub(super) fn is_long(asked: Asked, len: usize) -> bool {
    asked.kind == Kind::Read && len >= LONG_BYTES
}

impl Lengths {
    /// Notes the next entry. Returns false for a patch that does not fit.
    pub(super) fn admit(&mut self, asked: Asked, answer: Recorded<'_>) -> bool {
        if let Recorded::Patched(patch) = answer {
            let patch = Patch::from(patch);
            return self
                .0
                .insert(asked.names, patch.value_len())
                .is_some_and(|len| patch.fits(len));
        }
        if let Recorded::Value(value) = answer
            && is_long(asked, value.len())
        {
            self.0.insert(asked.names, value.len());
        }
        true
    }
}

/// The values of all entries with a patch, by the bytes of the journal from such an entry on. They share
/// their memory with each other, and with the journal.
pub(super) fn patched_values(journal: &Bytes) -> BTreeMap<usize, Value> {
    let (mut entries, mut last, mut values) = (&journal[..], BTreeMap::new(), BTreeMap::new());
    while let Ok((asked, answer, rest)) = first_entry(entries) {
        if let Recorded::Value(value) = answer
            && is_long(asked, value.len())
        {
            let whole = Value::Bytes(journal.slice_ref(value)).patched(&[]);
            last.insert(asked.names, (whole, Changes::default()));
        } else if let Recorded::Patched(patch) = answer
            && let Some((whole, changes)) = last.get_mut(&asked.names)
        {
            if broken!(JournalForgetsPatches) {
                *changes = Changes::default();
            }
            changes.push(patch.into());
            values.insert(entries.len(), whole.clone().patched(changes.patches()));
        }
        entries = rest;
    }
    values
}
