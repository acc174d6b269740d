//! Reads the entries of all parts in the order of their keys, as they were at one moment. What does not read
//! back becomes a [`Hole`], and the walk goes on after it.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use fjall::{Keyspace, UserKey, UserValue};
use halfmoon_fold::key::Kind;
use halfmoon_wire::Clue;

use super::embedded::{Embedded, is_damage, is_unreadable};
use super::hidden::{self, Pairs};
use super::large::LargeValues;
use super::results::{Cutoff, ShortResults};
use crate::{Hole, Pair};

/// Within a keyspace, what engines write borders here on what follows from the log. No hole has both.
const BORDERS: [u8; 3] = [Kind::Binary as u8, Kind::Binary as u8 + 1, Kind::Value as u8];

/// The entries that are not read yet. One of each part is read ahead.
#[derive(Default)]
pub(super) struct Walk {
    heads: BinaryHeap<Reverse<(Entry, usize)>>,
    /// The parts whose heads are still to be read.
    missing: Vec<usize>,
    /// The entries of each part after its head.
    unread: Vec<VecDeque<Section>>,
}

/// A key with what the database has for it, or a hole that begins there.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    key: UserKey,
    stored: Result<UserValue, Box<Hole>>,
}

/// The pairs in a range of keys. If a table file is damaged there, the rest of the section is a hole.
struct Section {
    keys: Range<UserKey>,
    pairs: Pairs,
    results: Arc<ShortResults>,
    cutoff: Cutoff,
}

impl Section {
    /// Like [`Pairs::next_after`], but with results as readers get them.
    fn next_after(
        &mut self,
        after: &[u8],
    ) -> fjall::Result<Option<(UserKey, fjall::Result<UserValue>)>> {
        loop {
            let next = self.pairs.next_after(after)?;
            let Some((key, Ok(stored))) = next else { return Ok(next) };
            if let Some(shown) = self.results.shown_at(self.cutoff, &key, stored).transpose() {
                return Ok(Some((key, shown)));
            }
        }
    }
}

impl Walk {
    /// Begins after a key. `divide` returns further ends of sections for a range of keys.
    pub(super) fn new(
        parts: &[Embedded],
        after: &[u8],
        divide: impl Fn(&Keyspace, Range<&[u8]>) -> Vec<UserKey>,
    ) -> Self {
        let first = [after, &[0]].concat();
        let sections = |part: &Embedded| {
            // The snapshot lasts until all iterators have their files.
            let (snapshot, mut sections) = (part.database.snapshot(), VecDeque::new());
            let cutoff = part.results.cutoff();
            for (keyspace, start, end) in part.ranges() {
                let mut from = UserKey::from(start.max(&first));
                let mut ends = divide(keyspace, start..end);
                ends.extend(
                    BORDERS.iter().map(std::slice::from_ref).chain([end]).map(UserKey::from),
                );
                ends.retain(|it| from < *it && **it <= *end);
                ends.sort_unstable();
                for end in ends {
                    let keys = std::mem::replace(&mut from, end.clone())..end;
                    let pairs = Pairs::new(keyspace, &snapshot, keys.clone());
                    sections.push_back(Section {
                        keys,
                        pairs,
                        results: part.results.clone(),
                        cutoff,
                    });
                }
            }
            sections
        };
        let (missing, unread) = ((0..parts.len()).collect(), parts.iter().map(sections).collect());
        Self { heads: BinaryHeap::new(), missing, unread }
    }

    /// Takes the next entry that reaches beyond this key.
    pub(super) fn next(&mut self, after: &[u8]) -> fjall::Result<Option<Entry>> {
        loop {
            while let Some(part) = self.missing.pop() {
                let head = next_after(&mut self.unread[part], after)?;
                self.heads.extend(head.map(|entry| Reverse((entry, part))));
            }
            let Some(Reverse((entry, part))) = self.heads.pop() else { return Ok(None) };
            self.missing.push(part);
            if entry.stored.as_ref().map_or_else(|hole| &*hole.last, |_| &*entry.key) > after {
                return Ok(Some(entry));
            }
        }
    }
}

impl Entry {
    /// Reads the value, if the database has only a pointer.
    pub(super) fn follow(self, large: &LargeValues) -> fjall::Result<Result<Pair, Hole>> {
        let (key, stored) = match self.stored {
            Ok(stored) => ((*self.key).into(), stored),
            Err(hole) => return Ok(Err(*hole)),
        };
        match large.value(&self.key, &stored) {
            Err(error) if is_unreadable(&error) => Ok(Err(Hole::of_large(key, &stored))),
            value => Ok(Ok((key, value?))),
        }
    }
}

/// Takes the first entry of a part after this key, and drops those before it unread.
fn next_after(unread: &mut VecDeque<Section>, after: &[u8]) -> fjall::Result<Option<Entry>> {
    while let Some(section) = unread.front_mut() {
        let next = if *section.keys.end > *after { section.next_after(after) } else { Ok(None) };
        let hole = match next {
            Ok(Some((key, Ok(stored)))) => return Ok(Some(Entry { key, stored: Ok(stored) })),
            Ok(None) => {
                unread.pop_front();
                continue;
            }
            Ok(Some((_, Err(error)))) | Err(error) if !is_damage(&error) => return Err(error),
            Ok(Some((key, Err(error)))) => {
                let clue = hidden::expected_checksum(&error).map_or(Clue::None, Clue::Checksum);
                Hole::of_value((*key).into(), clue)
            }
            Err(_) => {
                let hole = Hole::of_range(&section.keys.start, &section.keys.end);
                unread.pop_front();
                hole
            }
        };
        return Ok(Some(Entry { key: (*hole.first).into(), stored: Err(Box::new(hole)) }));
    }
    Ok(None)
}
