//! Counts the writes of a transaction towards its limits. A cluster and the engine for tests both use this.

use crate::Refused;
use crate::limits::{
    INLINE_MAX_BYTES, SHORT_MAX_BYTES, TABLE_NAME_MAX_BYTES, TXN_WRITES_MAX, TXN_WRITES_MAX_BYTES,
};

/// What a write takes in its record, besides its key and its value: a tag, a place in the list, and a kind.
pub const WRITE_BYTES: usize = 21;
/// What the [marker](crate::wait::marker) of a watched object takes.
const MARKER_BYTES: usize = WRITE_BYTES + 17;
/// What the name of a table takes, at most.
pub const TABLE_BYTES: usize = TABLE_NAME_MAX_BYTES + 8;
/// What a value counts besides, if it stays in its record only for a feed. A list of few writes is not
/// packed, and repeats the names of its tables.
const FEED_BYTES: usize = 1024;

/// The writes of a transaction so far.
#[derive(Clone, Default, Debug)]
pub struct WriteTally {
    objects: usize,
    bytes: usize,
    tables: Vec<String>,
}

/// A write, as far as it counts.
#[derive(Clone, Copy, Debug)]
pub struct Counted<'a> {
    /// The name of its table.
    pub table: &'a str,
    /// Whether that is watched.
    pub is_watched: bool,
    /// Whether it has a feed.
    pub has_feed: bool,
    /// The length of its key.
    pub key_bytes: usize,
    /// The length of its value.
    pub value_bytes: usize,
}

impl WriteTally {
    /// Counts a write, unless it is refused. `before` is what this has returned for the last write of the
    /// same object. Of several values of an object, the longest one counts.
    ///
    /// # Errors
    /// The transaction would pass a limit.
    pub fn add(&mut self, write: Counted<'_>, before: Option<usize>) -> Result<usize, Refused> {
        let Counted { table, is_watched, has_feed, key_bytes, value_bytes } = write;
        let in_record = match value_bytes {
            ..=SHORT_MAX_BYTES => value_bytes,
            _ if has_feed && value_bytes <= INLINE_MAX_BYTES => value_bytes + FEED_BYTES,
            // The value can go to the state store.
            _ => SHORT_MAX_BYTES,
        };
        let own = WRITE_BYTES + key_bytes + in_record;
        let own = (own + usize::from(is_watched) * MARKER_BYTES).max(before.unwrap_or(0));
        let is_new_table = !self.tables.iter().rev().any(|known| known == table);

        let objects = self.objects + usize::from(before.is_none());
        let bytes =
            self.bytes + own - before.unwrap_or(0) + usize::from(is_new_table) * TABLE_BYTES;
        if objects > TXN_WRITES_MAX {
            return Err(Refused::TooManyWrites);
        }
        if bytes > TXN_WRITES_MAX_BYTES {
            return Err(Refused::WritesTooLong);
        }
        (self.objects, self.bytes) = (objects, bytes);
        self.tables.extend(is_new_table.then(|| table.to_owned()));
        Ok(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_counts_once_with_its_longest_value() {
        let (mut tally, mut counted) = (WriteTally::default(), None);
        for value_bytes in [10, 100, 50].repeat(TXN_WRITES_MAX) {
            let write = Counted {
                table: "t",
                is_watched: false,
                has_feed: false,
                key_bytes: 4,
                value_bytes,
            };
            counted = Some(tally.add(write, counted).unwrap());
        }
        assert_eq!((tally.objects, tally.bytes), (1, TABLE_BYTES + WRITE_BYTES + 104));
    }
}
