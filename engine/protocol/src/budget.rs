//! The room that one record has for the values of several writes.
//!
//! Attempts need not agree on which values are in a record, and which are stored. The record says that.

use halfmoon_wire::limits::{
    KEY_MAX_BYTES, RECORD_MAX_BYTES, SHORT_MAX_BYTES, TABLE_NAME_MAX_BYTES,
};

use crate::{INPUT_INLINE_MAX_BYTES, Object, TXN_WRITES_MAX};

/// The most bytes of names, keys and values in the writes of one record. The record also needs room for its
/// tags, and for an Init with its input.
pub(crate) const WRITES_MAX_BYTES: usize = RECORD_MAX_BYTES - INPUT_INLINE_MAX_BYTES - 24 * 1024;

const _: () = assert!(
    TXN_WRITES_MAX * (TABLE_NAME_MAX_BYTES + KEY_MAX_BYTES + SHORT_MAX_BYTES) <= WRITES_MAX_BYTES
);

/// What a write counts towards [`WRITES_MAX_BYTES`].
pub(crate) const fn write_bytes(object: &Object, value_bytes: usize) -> usize {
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
