//! Pages with a selection of the state, for which few values have to be read.
//!
//! An *outline* says what a node has of the entries that engines write: cells, binaries and stored values. It
//! has the key of each, and the head of each cell, where its rank is. Members compare their outlines to find
//! the writes that they have missed (`refill.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Base, Key, StoreContents};
use halfmoon_wire::limits::STORED_KEY_MAX_BYTES;
use halfmoon_wire::{Reader, Writer};
use xxhash_rust::xxh3::xxh3_128;

use crate::state::entry::{CELL_HEAD_BYTES, is_not_older, parse_cell};
use crate::state::scan::{Page, Pair};

/// The kinds of entries in an outline, in the order of their keys. All others follow from the log.
const OUTLINED: [Kind; 3] = [Kind::Cell, Kind::Binary, Kind::Value];

/// A key that sorts after all stored keys.
pub(crate) const LAST_KEY: &[u8] = &[u8::MAX];

/// How many keys are read from the database at once.
const KEYS_AT_ONCE: usize = 256;

/// What a page is to have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Selection {
    /// The keys of one table, without values.
    Keys {
        /// The page begins after this key.
        after: Key,
        /// The length of the prefix that `after` shares with all keys of the table.
        prefix: usize,
    },
    /// The keys of the bases in a range. The value is one byte if the object exists, and empty otherwise.
    Bases {
        /// The first key of the range.
        from: Key,
        /// The range ends before this key.
        end: Key,
    },
    /// The keys of the cells in a range, with values like those of [`Selection::Bases`].
    Cells {
        /// The first key of the range.
        from: Key,
        /// The range ends before this key.
        end: Key,
    },
    /// The pieces of a feed in a range, with their values.
    Pieces {
        /// The first key of the range.
        from: Key,
        /// The range ends before this key.
        end: Key,
        /// The most pieces.
        count: usize,
    },
    /// The outline.
    Outline {
        /// The page begins after this key.
        after: Key,
    },
    /// The entries that another member lacks, or has in an older version.
    Missed {
        /// The page begins after this key.
        after: Key,
        /// The last key that the page may have.
        upto: Key,
        /// The other member's outline of these keys.
        outline: Arc<BTreeMap<Key, Arc<[u8]>>>,
    },
}

impl Selection {
    /// Reads the first page of the selection.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn page<S: StoreContents>(&self, store: &S) -> Result<Page, S::Error> {
        match self {
            Self::Keys { after, prefix } => {
                let end = key::after_table(&after[..*prefix]);
                let keys = keys_in(store, [after, &[0][..]].concat(), end);
                Page::take(keys.map(|key| Ok((key?, Arc::from([])))))
            }
            Self::Bases { from, end } => {
                Page::take(keys_in(store, from.to_vec(), end.to_vec()).map(|key| {
                    let key = key?;
                    let exists = store.has_object(&key)?;
                    Ok((key, existence(exists)))
                }))
            }
            Self::Cells { from, end } => {
                let keys = keys_in(store, from.to_vec(), end.to_vec());
                let mut page = Page::read(keys, |key| read_head(store, key?))?;
                for (_, cell) in &mut page.items {
                    *cell = existence(parse_cell(cell).is_some_and(|(_, has_value)| has_value));
                }
                Ok(page)
            }
            Self::Pieces { from, end, count } => {
                let mut keys = keys_in(store, from.to_vec(), end.to_vec());
                let pairs = keys.by_ref().take(*count).map(|key| read_piece(store, key?));
                let page = Page::take(pairs.filter_map(Result::transpose))?;
                Ok(Page { end: page.end && keys.next().is_none(), ..page })
            }
            Self::Outline { after } => {
                Page::read(outlined_keys(store, after, LAST_KEY), |key| read_head(store, key?))
            }
            Self::Missed { after, upto, outline } => {
                let pairs = outlined_keys(store, after, upto).map(|key| {
                    let key = key?;
                    let known = outline.get(&key);
                    read_if_missed(store, key, known)
                });
                Page::take(pairs.filter_map(Result::transpose))
            }
        }
    }
}

/// The value of a key in a list, which only says whether the object exists.
fn existence(exists: bool) -> Arc<[u8]> {
    Arc::from(&[1][..usize::from(exists)])
}

/// Reads an entry if another member has missed it. `known` is what its outline has for the key.
fn read_if_missed<S: StoreContents>(
    store: &S,
    key: Key,
    known: Option<&Arc<[u8]>>,
) -> Result<Option<Pair>, S::Error> {
    if !Kind::Cell.matches(&key) {
        return if known.is_some() { Ok(None) } else { read_pair(store, key) };
    }

    let is_missed = |cell: &[u8]| match known {
        Some(head) => !is_not_older(&key, head, cell),
        // A member without the cell needs no tombstone. It may just have deleted it, and would keep it for
        // ever.
        None => parse_cell(cell).is_some_and(|(_, has_value)| has_value),
    };
    if !store.cell_head(&key)?.is_some_and(|(head, _)| is_missed(head.as_ref())) {
        return Ok(None);
    }
    Ok(read_pair(store, key.clone())?.filter(|(_, cell)| is_missed(cell)))
}

/// Reads what an outline has of an entry. All of a cell counts towards the size of the page, because a member
/// may have to read it, and the pages of all members should end alike.
fn read_head<S: StoreContents>(store: &S, key: Key) -> Result<Option<(usize, Pair)>, S::Error> {
    if !Kind::Cell.matches(&key) {
        return Ok(Some((0, (key, Arc::from([])))));
    }
    let head = store.cell_head(&key)?;
    Ok(head.map(|(head, len)| (len, (key, head.as_ref()[..len.min(CELL_HEAD_BYTES)].into()))))
}

/// Reads the value of a key. `None` if it was deleted in the meantime.
fn read_pair<S: StoreContents>(store: &S, key: Key) -> Result<Option<Pair>, S::Error> {
    Ok(store.get(&key)?.map(|value| (key, Arc::from(value.as_ref()))))
}

/// Reads a piece of a feed, without the head of its base. `None` if it was deleted in the meantime.
fn read_piece<S: StoreContents>(store: &S, key: Key) -> Result<Option<Pair>, S::Error> {
    let piece =
        |base: S::Value| Arc::from(base.as_ref().get(Base::HEAD_BYTES..).unwrap_or_default());
    Ok(store.get(&key)?.map(|base| (key, piece(base))))
}

/// The keys of an outline after `after`, and up to `upto`.
fn outlined_keys<S: StoreContents>(
    store: &S,
    after: &[u8],
    upto: &[u8],
) -> impl Iterator<Item = Result<Key, S::Error>> {
    let (from, end) = ([after, &[0]].concat(), [upto, &[0]].concat());
    OUTLINED.into_iter().flat_map(move |kind| {
        let (first, next_kind) = (vec![kind as u8], vec![kind as u8 + 1]);
        keys_in(store, from.clone().max(first), end.clone().min(next_kind))
    })
}

/// The keys from `from` on and below `end`. Both must be of one kind.
fn keys_in<S: StoreContents>(
    store: &S,
    from: Vec<u8>,
    end: Vec<u8>,
) -> impl Iterator<Item = Result<Key, S::Error>> {
    let (mut from, mut keys) = (Some(from), Vec::new().into_iter());
    std::iter::from_fn(move || {
        if keys.len() == 0 {
            let from_key = from.take().filter(|from| *from < end)?;
            let found = match store.keys(&from_key, &end, KEYS_AT_ONCE) {
                Ok(found) => found,
                Err(error) => return Some(Err(error)),
            };
            from = found.get(KEYS_AT_ONCE - 1).map(|last| [last, &[0][..]].concat());
            keys = found.into_iter();
        }
        keys.next().map(Ok)
    })
}

/// Whether an outline has entries with such a key.
pub(crate) fn is_outlined(key: &[u8]) -> bool {
    OUTLINED.iter().any(|kind| kind.matches(key))
}

/// Encodes a part of an outline, as [`Outline::Whole`](halfmoon_wire::Outline::Whole) has it.
pub(crate) fn encode_outline(items: &[Pair]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (key, head) in items {
        Writer(&mut bytes).bytes(key).bytes(head);
    }
    bytes
}

/// The digest of a part of an outline.
pub(crate) fn digest(items: &[Pair]) -> u128 {
    xxh3_128(&encode_outline(items))
}

/// Parses what [`encode_outline`] returns.
pub(crate) fn parse_outline(bytes: &[u8]) -> Option<BTreeMap<Key, Arc<[u8]>>> {
    let (mut reader, mut outline) = (Reader::new(bytes, "outline"), BTreeMap::new());
    while !reader.rest().is_empty() {
        let key = reader.bytes(STORED_KEY_MAX_BYTES).ok()?;
        outline.insert(key.into(), reader.bytes(CELL_HEAD_BYTES).ok()?.into());
    }
    Some(outline)
}
