//! *Holes*: the entries of a state store that do not read back. A scan names a hole, and can go on after it.

use std::cell::OnceCell;
use std::fmt;

use halfmoon_fold::{Key, key};
use halfmoon_wire::limits::STORED_KEY_MAX_BYTES;
use halfmoon_wire::{Clue, SeqNum, StateReply, broken};
use xxhash_rust::xxh3::Xxh3Default;

use crate::state::entry::{is_immutable, parse_cell};
use crate::state::scan::{Page, Pair};

/// One value that does not read back, or a range in which not even the keys do. Either engines write all
/// entries of such a range, or none.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Hole {
    pub(crate) first: Key,
    /// This equals `first` if the hole is one value.
    pub(crate) last: Key,
    pub(crate) clue: Clue,
}

impl Hole {
    /// The hole of a large value. `head` are its first bytes, which its pointer has.
    #[must_use]
    pub fn of_large(key: Key, head: &[u8]) -> Self {
        let cell = parse_cell(head).filter(|_| key::Kind::Cell.matches(&key));
        Self::of_value(key, cell.map_or(Clue::None, |(rank, _)| Clue::Rank(rank)))
    }

    /// The hole of a long value in the database, which knows its checksum.
    #[must_use]
    pub fn of_long(key: Key, value: &[u8]) -> Self {
        let clue = Clue::Checksum(checksum(&key, value));
        Self::of_value(key, clue)
    }

    pub(crate) fn of_value(key: Key, clue: Clue) -> Self {
        Self { first: key.clone(), last: key, clue }
    }

    /// The hole from the key `start` on, and below `end`.
    pub(crate) fn of_range(start: &[u8], end: &[u8]) -> Self {
        let first = start[..start.len().min(STORED_KEY_MAX_BYTES)].into();
        Self { first, last: just_before(end), clue: Clue::None }
    }

    /// The key, if the hole is one value.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        (self.first == self.last).then_some(&self.first)
    }

    /// Whether another node's entry is what this one had, or newer.
    pub(crate) fn is_filled_by(&self, (key, value): &Pair) -> bool {
        let is_as_new = || match self.clue {
            Clue::None => false,
            Clue::Rank(lost) => parse_cell(value).is_some_and(|(rank, _)| rank >= lost),
            Clue::Checksum(lost) => checksum(key, value) == lost,
        };
        self.key() == Some(key)
            && (is_immutable(key) || is_as_new() || broken!(OlderValueFillsHole))
    }

    pub(crate) fn reply(&self, folded: SeqNum) -> StateReply<'_> {
        StateReply::Hole { first: &self.first, last: &self.last, clue: self.clue, folded }
    }
}

impl fmt::Display for Hole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key() {
            Some(key) => f.write_str(&describe(key)),
            None => f.write_str("a range of keys"),
        }
    }
}

impl Page {
    /// Reads as many items as fit on a page. The page ends before a hole. If it would begin with one, this
    /// returns the hole.
    ///
    /// # Errors
    /// The first error of `read`.
    pub fn until_hole<I, E>(
        mut items: impl Iterator<Item = I>,
        mut read: impl FnMut(I) -> Result<Result<Pair, Hole>, E>,
    ) -> Result<Result<Self, Hole>, E> {
        let met = OnceCell::new();
        let items = std::iter::from_fn(|| if met.get().is_none() { items.next() } else { None });
        let page = Self::read(items, |item| {
            let pair = read(item)?.map_err(|hole| met.set(hole)).ok();
            Ok(pair.map(|(key, value)| (value.len(), (key, value))))
        })?;
        Ok(match met.into_inner() {
            Some(hole) if page.items.is_empty() => Err(hole),
            Some(_) => Ok(Self { end: false, ..page }),
            None => Ok(page),
        })
    }
}

/// Names the entry with this key, for operators.
pub(crate) fn describe(key: &[u8]) -> String {
    let kinds = [key::Kind::Base, key::Kind::Cell, key::Kind::Value];
    match key::parse_object(key).filter(|_| kinds.iter().any(|kind| kind.matches(key))) {
        Some((object, _)) => {
            format!("the value of `{}` in table {}", object.key.escape_ascii(), object.table)
        }
        None => format!("the entry `{}`", key.escape_ascii()),
    }
}

/// The number in a [`Clue::Checksum`].
pub(crate) fn checksum(key: &[u8], value: &[u8]) -> u128 {
    let mut hasher = Xxh3Default::new();
    hasher.update(key);
    hasher.update(value);
    hasher.digest128()
}

/// The highest key below this one that is not too long to be stored.
pub(crate) fn just_before(key: &[u8]) -> Key {
    let mut before = key.to_vec();
    if let Some(lower) = before.pop().and_then(|last| last.checked_sub(1)) {
        before.push(lower);
        before.resize(STORED_KEY_MAX_BYTES, u8::MAX);
    }
    before.into()
}
