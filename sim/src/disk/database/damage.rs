//! Single values of the simulated database that do not read back. The node learns of one when it reads it.

use std::convert::Infallible;
use std::ops::Bound;

use halfmoon_fold::Key;
use halfmoon_fold::key::Kind;
use halfmoon_storage::{Hole, KeyValueEvent, Page, Pair};

use super::{DatabaseFiles, Drive};

impl Drive {
    /// Whether the embedded database has this value, and can read it.
    pub(crate) fn has_intact(&self, pair: &Pair) -> bool {
        let database = &self.0.borrow().database;
        database.current.0.get(&pair.0) == Some(&pair.1) && !database.is_damaged(pair)
    }

    /// Damages a value. That lasts until it is mended, or its key has another one.
    pub(crate) fn damage(&self, (key, value): Pair) {
        let mut inner = self.0.borrow_mut();
        inner.counts.damaged_values += 1;
        inner.database.damaged.insert(key, value);
    }

    /// The damaged values of which the node knows.
    pub(crate) fn known_damage(&self) -> Vec<Pair> {
        self.0.borrow().database.known_damage(&[]).collect()
    }
}

impl DatabaseFiles {
    fn is_damaged(&self, (key, value): &Pair) -> bool {
        self.damaged.get(key) == Some(value)
    }

    pub(super) fn known_damage(&self, after: &[u8]) -> impl Iterator<Item = Pair> {
        let keys = self.found.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded));
        let pairs = keys.filter_map(|key| Some((key.clone(), self.current.0.get(key)?.clone())));
        pairs.filter(|pair| self.is_damaged(pair))
    }

    pub(super) fn mend(&mut self, offered: &Pair) {
        if self.is_damaged(offered) {
            self.damaged.remove(&offered.0);
            self.found.remove(&offered.0);
        }
    }

    /// The failure of a read of these values, if one of them is damaged.
    pub(super) fn failed_read(&mut self, id: u64, pairs: &[Pair]) -> Option<KeyValueEvent> {
        let key: Key = pairs.iter().find(|pair| self.is_damaged(pair))?.0.clone();
        self.found.insert(key);
        Some(KeyValueEvent::Unreadable { id, hole: None, damage: None })
    }

    /// What a scan gets of this page.
    pub(super) fn scanned(&mut self, id: u64, whole: Page) -> KeyValueEvent {
        let read = |pair: Pair| match self.is_damaged(&pair) {
            true => Ok::<_, Infallible>(Err(hole_of(pair))),
            false => Ok(Ok(pair)),
        };
        match Page::until_hole(whole.items.into_iter(), read) {
            Ok(Ok(page)) => {
                KeyValueEvent::Page { id, page: Page { end: page.end && whole.end, ..page } }
            }
            Ok(Err(hole)) => {
                self.found.extend(hole.key().cloned());
                KeyValueEvent::Unreadable { id, hole: Some(hole), damage: None }
            }
        }
    }
}

/// What the real database knows of a damaged value. It has no pointers for what follows from the log.
fn hole_of((key, value): Pair) -> Hole {
    let is_folded = Kind::Base.matches(&key) || Kind::Result.matches(&key);
    if is_folded { Hole::of_long(key, &value) } else { Hole::of_large(key, &value) }
}
