//! The pointers of a keyspace, listed by their segments (K2). No key of the state begins with `!`.
//!
//! ```text
//! "!in"   segment u64, offset u32   the key whose value has its first piece of this segment there
//! "!used" segment u64               the bytes of all such values in the segment, u64
//! ```

use std::collections::BTreeMap;

use fjall::{Keyspace, OwnedWriteBatch, UserValue};
use halfmoon_log::SegmentId;
use halfmoon_wire::broken;

use super::LargeValues;
use super::pointer::Pointer;
use crate::state::entry::parse_u64;

const LISTED: &[u8] = b"!in";
const USED: &[u8] = b"!used";

/// What one batch changes in the list of a keyspace.
#[derive(Default)]
pub(crate) struct IndexChanges<'a> {
    listed: BTreeMap<Vec<u8>, Option<&'a [u8]>>,
    used: BTreeMap<SegmentId, i64>,
    unpointed: Vec<&'a [u8]>,
}

impl<'a> IndexChanges<'a> {
    /// Notes that a key loses a pointer, gets one, or both.
    pub(crate) fn replace(&mut self, key: &'a [u8], old: Option<Pointer>, new: Option<Pointer>) {
        self.unpointed.extend(old.is_some().then_some(key));
        for (pointer, listed, sign) in [(old, None, -1), (new, Some(key), 1)] {
            for run in pointer.iter().flat_map(Pointer::runs) {
                let first = run[0].extent;
                let place = [&key_of(LISTED, first.segment)[..], &first.offset.to_be_bytes()];
                self.listed.insert(place.concat(), listed);
                let counted = if sign > 0 && broken!(UseCountedTooLow) { &run[..1] } else { run };
                let bytes: i64 = counted.iter().map(|piece| i64::from(piece.extent.len)).sum();
                *self.used.entry(first.segment).or_default() += sign * bytes;
            }
        }
    }

    /// Takes the keys that lose their pointers.
    pub(crate) fn take_unpointed(&mut self) -> Vec<&'a [u8]> {
        std::mem::take(&mut self.unpointed)
    }

    /// Adds the changes to a batch. Returns by how many bytes the use of each segment changes.
    pub(crate) fn write(
        self,
        keyspace: &Keyspace,
        batch: &mut OwnedWriteBatch,
        large: &LargeValues,
    ) -> fjall::Result<Vec<(SegmentId, i64)>> {
        for (place, key) in self.listed {
            match key {
                Some(key) => batch.insert(keyspace, place, key),
                None => batch.remove(keyspace, place),
            }
        }
        for (segment, change) in &self.used {
            let key = key_of(USED, *segment);
            let before = keyspace.get(&key)?.and_then(|bytes| parse_u64(&bytes));
            let count = before.unwrap_or(0).cast_signed().saturating_add(*change);
            large.ledger().check_count(*segment, count);
            match count {
                0 => batch.remove(keyspace, key),
                bytes => batch.insert(keyspace, key, bytes.to_le_bytes()),
            }
        }
        Ok(self.used.into_iter().collect())
    }
}

/// The keys whose pointers lead into a segment.
pub(super) fn keys_in(keyspace: &Keyspace, segment: SegmentId) -> fjall::Result<Vec<UserValue>> {
    keyspace.prefix(key_of(LISTED, segment)).map(fjall::Guard::value).collect()
}

/// Whether a key has a pointer. This reads the whole list.
pub(super) fn lists(keyspace: &Keyspace, key: &[u8]) -> fjall::Result<bool> {
    let mut listed = keyspace.prefix(LISTED).map(fjall::Guard::value);
    listed.try_fold(false, |is_found, listed| Ok(is_found || *listed? == *key))
}

/// The bytes that a keyspace uses in each segment.
pub(super) fn used_bytes(keyspace: &Keyspace) -> fjall::Result<Vec<(SegmentId, i64)>> {
    let parse = |pair: fjall::Guard| {
        let (key, bytes) = pair.into_inner()?;
        let segment = key.last_chunk().map(|id| SegmentId(u64::from_be_bytes(*id)));
        segment.zip(parse_u64(&bytes).map(u64::cast_signed)).ok_or(fjall::Error::Unrecoverable)
    };
    keyspace.prefix(USED).map(parse).collect()
}

fn key_of(prefix: &[u8], segment: SegmentId) -> Vec<u8> {
    [prefix, &segment.0.to_be_bytes()].concat()
}
