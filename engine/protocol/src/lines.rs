//! The entrants of all [lines](crate::queue), as an engine knows them at the end of its applied log.
//!
//! The records with the tag *intent* show all entrants that are awake. The others are keys of the wait table,
//! and may be millions. Of those, an engine keeps a *page* for each line that it looks at. A page has all
//! standings of its line before some key, and learns of changes from the log. It is filled from that key on,
//! and never from the first one again, because lists are slow at skipping deleted keys.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::scan::end_of;
use halfmoon_wire::wait::line::{Entrant, Line, Standing};
use halfmoon_wire::{InstanceId, SeqNum};

/// The most entrants of a page. That is more than any line has holders.
pub const PAGE_ENTRANTS_MAX: usize = 1280;
/// The most entrants of all pages together. If there are more, or too many pages, all are forgotten.
const ENTRANTS_MAX: usize = 256 * 1024;
/// The most pages.
const PAGES_MAX: usize = 32 * 1024;

/// The entrants of all lines.
#[derive(Default, Debug)]
pub struct Lines {
    awake: BTreeSet<Standing>,
    /// The same, by their roots.
    roots: BTreeMap<InstanceId, Standing>,
    pages: BTreeMap<Line, Page>,
    /// The number of entrants in all pages.
    paged: usize,
}

#[derive(Debug)]
struct Page {
    sleepers: BTreeSet<Entrant>,
    /// The page has all standings of its line before this key. `None`: it has all.
    known_before: Option<Vec<u8>>,
}

/// The first entrants of a line.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Head {
    /// The entrants in their order, each with whether it is suspended.
    pub entrants: Vec<(Entrant, bool)>,
    /// Whether any entrant of the whole line is suspended.
    pub has_sleepers: bool,
}

/// The keys that have to be listed before the head of a line is known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unlisted {
    /// The first key.
    pub from: Vec<u8>,
    /// The keys end before this one.
    pub end: Vec<u8>,
}

impl Head {
    pub(crate) fn sleeping_waiters(&self) -> impl Iterator<Item = InstanceId> {
        let waiters = self.entrants.iter().filter(|(entrant, sleeps)| entrant.is_waiter && *sleeps);
        waiters.map(|(entrant, _)| entrant.root)
    }
}

impl Lines {
    /// Notes that an entrant is awake from now on, or has a new Init.
    pub fn note_awake(&mut self, standing: Standing) {
        self.note_end_of_run(standing.entrant.root);
        self.roots.insert(standing.entrant.root, standing);
        self.awake.insert(standing);
    }

    /// Notes that a root has ended, or is suspended.
    pub fn note_end_of_run(&mut self, root: InstanceId) {
        if let Some(standing) = self.roots.remove(&root) {
            self.awake.remove(&standing);
        }
    }

    /// Notes a write to the wait table.
    pub fn note_write(&mut self, key: &[u8], exists: bool) {
        let Some(Standing { line, entrant }) = Standing::parse(key) else { return };
        let Some(page) = self.pages.get_mut(&line) else { return };
        if !exists {
            self.paged -= usize::from(page.sleepers.remove(&entrant));
        } else if page.known_before.as_deref().is_none_or(|known_before| key < known_before) {
            self.add(line, [entrant]);
        }
    }

    /// The standing of a root, if it is an entrant that is awake.
    #[must_use]
    pub fn of(&self, root: InstanceId) -> Option<Standing> {
        self.roots.get(&root).copied()
    }

    /// All entrants that are awake, in the order of their lines.
    pub fn awake(&self) -> impl Iterator<Item = Standing> {
        self.awake.iter().copied()
    }

    /// The entrants of a line that are awake, in their order.
    pub fn awake_in(&self, line: Line) -> impl Iterator<Item = Entrant> {
        let entrant = Entrant { is_waiter: false, number: SeqNum::ZERO, root: InstanceId(0) };
        let later = self.awake.range(Standing { line, entrant }..);
        later.take_while(move |standing| standing.line == line).map(|standing| standing.entrant)
    }

    /// Whether a root may enter a line as a holder, provided that no entrant is suspended (L3).
    #[must_use]
    pub fn has_room(&self, line: Line, at_once: usize) -> bool {
        let mut awake = self.awake_in(line).enumerate();
        awake.all(|(before, entrant)| !entrant.is_waiter && before + 1 < at_once)
    }

    /// The first `count` entrants of a line, up to [`PAGE_ENTRANTS_MAX`]. After an error, the caller lists
    /// those keys, calls [`Self::fill`], and asks again.
    pub fn head(&self, line: Line, count: usize) -> Result<Head, Unlisted> {
        let unlisted = |from| Err(Unlisted { from, end: end_of(&line.standings()) });
        let Some(Page { sleepers, known_before }) = self.pages.get(&line) else {
            return unlisted(line.standings());
        };
        if let Some(known_before) = known_before
            && sleepers.len() < count.clamp(1, PAGE_ENTRANTS_MAX)
        {
            return unlisted(known_before.clone());
        }

        let awake = self.awake_in(line).filter(|_| !broken!(AwakeHolderUncounted));
        let mut entrants: Vec<_> = awake.take(count).map(|entrant| (entrant, false)).collect();
        entrants.extend(sleepers.iter().take(count).map(|entrant| (*entrant, true)));
        entrants.sort_unstable();
        entrants.truncate(count);
        Ok(Head { entrants, has_sleepers: !sleepers.is_empty() })
    }

    /// Takes the first of the keys that were asked for, as they are now. The list has reached the key `end`.
    pub fn fill(&mut self, line: Line, asked: &Unlisted, keys: &[Vec<u8>], end: Vec<u8>) {
        if self.paged > ENTRANTS_MAX || self.pages.len() >= PAGES_MAX {
            (self.pages, self.paged) = Default::default();
        }

        let new = || Page { sleepers: BTreeSet::new(), known_before: Some(line.standings()) };
        let page = self.pages.entry(line).or_insert_with(new);
        // Another list may have been faster, or the page has overflowed.
        if page.known_before.as_ref() == Some(&asked.from) {
            page.known_before = (end < asked.end).then_some(end);
            self.add(line, keys.iter().filter_map(|key| Some(Standing::parse(key)?.entrant)));
        }
    }

    fn add(&mut self, line: Line, entrants: impl IntoIterator<Item = Entrant>) {
        let Some(page) = self.pages.get_mut(&line) else { return };
        self.paged -= page.sleepers.len();
        page.sleepers.extend(entrants);

        // If all pages together are too long, none of them grows.
        let room = ENTRANTS_MAX.saturating_mul(2).saturating_sub(self.paged);
        while page.sleepers.len() > PAGE_ENTRANTS_MAX.min(room)
            && let Some(entrant) = page.sleepers.pop_last()
        {
            page.known_before = Some(Standing { line, entrant }.key());
        }
        self.paged += page.sleepers.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: Line = Line { queue: 1, key: 2 };

    fn standing(number: u64, is_waiter: bool) -> Standing {
        let (number, root) = (SeqNum(number), InstanceId(number.into()));
        Standing { line: LINE, entrant: Entrant { is_waiter, number, root } }
    }

    /// The numbers at the head of the line. `table` has the keys, and a list has 500 of them at most.
    fn head(lines: &mut Lines, table: &BTreeSet<Vec<u8>>, count: usize) -> Vec<u64> {
        loop {
            let asked = match lines.head(LINE, count) {
                Ok(head) => {
                    return head.entrants.iter().map(|(entrant, _)| entrant.number.0).collect();
                }
                Err(asked) => asked,
            };
            let mut keys = table.range(asked.from.clone()..asked.end.clone()).cloned();
            let listed: Vec<_> = keys.by_ref().take(500).collect();
            lines.fill(LINE, &asked, &listed, keys.next().unwrap_or(asked.end.clone()));
        }
    }

    #[test]
    fn a_long_line_is_served_in_order_from_a_short_page() {
        let (mut lines, mut table, length) = (Lines::default(), BTreeSet::new(), 4000);
        assert_eq!(head(&mut lines, &table, 3), [0; 0]);
        for key in (0..length).rev().map(|number| standing(number, true).key()) {
            lines.note_write(&key, true);
            table.insert(key);
        }
        assert_eq!(lines.paged, PAGE_ENTRANTS_MAX);

        for first in 0..length {
            assert!(head(&mut lines, &table, 3).into_iter().eq((first..length).take(3)));
            lines.note_write(&table.pop_first().unwrap(), false);
        }
        assert_eq!((lines.head(LINE, 3), lines.paged), (Ok(Head::default()), 0));
    }

    #[test]
    fn holders_come_first_whether_they_are_awake_or_not() {
        let mut lines = Lines::default();
        let table = BTreeSet::from([standing(1, true), standing(4, false)].map(Standing::key));
        lines.note_awake(standing(3, true));
        assert!(!lines.has_room(LINE, 9), "nobody passes a waiter");

        lines.note_awake(standing(3, false));
        assert_eq!([1, 2].map(|at_once| lines.has_room(LINE, at_once)), [false, true]);
        lines.note_awake(standing(2, true));
        assert_eq!(head(&mut lines, &table, 9), [3, 4, 1, 2]);

        lines.note_end_of_run(InstanceId(3));
        assert_eq!(head(&mut lines, &table, 2), [4, 1]);
    }
}
