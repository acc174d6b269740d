//! The room that one record has for the values of several writes.
//!
//! Attempts need not agree on which values are in a record, and which are stored. The record says that.

use halfmoon_wire::limits::{
    KEY_MAX_BYTES, RECORD_MAX_BYTES, SHORT_MAX_BYTES, TABLE_NAME_MAX_BYTES, TXN_WRITES_MAX_BYTES,
    narrow,
};
use halfmoon_wire::tally::{TABLE_BYTES, WRITE_BYTES};

use crate::{INPUT_INLINE_MAX_BYTES, Object};

/// What a record needs besides its writes: its other tags, and an Init with its input.
const OTHER_BYTES: usize = INPUT_INLINE_MAX_BYTES + 24 * 1024;
/// The most bytes of names, keys and values in the writes of a narrow record.
pub(crate) const WRITES_MAX_BYTES: usize = narrow::RECORD_MAX_BYTES - OTHER_BYTES;
/// The most writes of a batch, and of a record from outside with its markers, since version 13. With the
/// least `log_table_mib`, the sequencer still takes so many.
pub(crate) const WIDE_WRITES_MAX: usize = 480;
/// The most bytes with which a record names a stored value and its patches.
pub(crate) const NAMING_BYTES: usize = 64;

const _: () = assert!(
    narrow::WRITES_MAX * (TABLE_NAME_MAX_BYTES + KEY_MAX_BYTES + SHORT_MAX_BYTES)
        <= WRITES_MAX_BYTES
);
const _: () = assert!(TXN_WRITES_MAX_BYTES + OTHER_BYTES <= RECORD_MAX_BYTES);

/// What a write counts towards [`WRITES_MAX_BYTES`].
pub(crate) fn write_bytes(object: &Object, value_bytes: usize) -> usize {
    object.table.len() + object.key.len() + value_bytes
}

/// The longest value that goes into a record with these writes, each of which comes with the length of its
/// value. That is `usual_max`, unless the record would be too long.
pub(crate) fn inline_max<'a>(
    usual_max: usize,
    writes: impl Iterator<Item = (&'a Object, usize)> + Clone,
) -> usize {
    let fits = |max: usize| {
        let bytes = |(object, len)| write_bytes(object, if len <= max { len } else { 0 });
        writes.clone().map(bytes).sum::<usize>() <= WRITES_MAX_BYTES
    };
    // Stored values are put together, so their number does not add to the wait.
    if fits(usual_max) { usual_max } else { SHORT_MAX_BYTES }
}

/// The same for a packed list. A length includes the [`NAMING_BYTES`] of its value, if that has any.
pub(crate) fn inline_max_if_packed<'a>(
    usual_max: usize,
    writes: impl Iterator<Item = (&'a Object, usize)>,
) -> usize {
    let mut table = None;
    let bytes = writes.map(|(object, len)| {
        let is_next_table = table.replace(&object.table) != Some(&object.table);
        usize::from(is_next_table) * TABLE_BYTES + WRITE_BYTES + object.key.len() + len
    });
    // The tally has not counted the name of the table of markers. With the lower limit, no write takes more
    // than the tally has counted.
    let fits = bytes.sum::<usize>() <= TXN_WRITES_MAX_BYTES + TABLE_BYTES;
    if fits { usual_max } else { usual_max.min(SHORT_MAX_BYTES - NAMING_BYTES) }
}
