//! Finds the keys of a table's objects, a few at a time.
//!
//! Objects whose writes are in the log get a base when the log is folded. So the log is read first, and then
//! the lists of the state store. In the other order, an object that is folded in between could be missed.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use halfmoon_client::{JoinHandle, ListedKeys};
use halfmoon_host::sync::give_way;
use halfmoon_protocol::Stop;
use halfmoon_wire::payload::Entry;
use halfmoon_wire::transition::Reached;
use halfmoon_wire::{RecordRef, SeqNum};

use crate::base::Base;
use crate::base::ops::{Halt, OpsError};

/// How long the state store may take to list some objects, or the log to return a record, in ns. This only
/// ends a wait for nodes that are gone.
const LIST_WITHIN_NS: u64 = 60_000_000_000;
/// How many records are scanned before other tasks may run.
const RECORDS_AT_ONCE: u64 = 256;
/// The most records that are fetched from storage nodes at once. Each has at most 256 KiB.
const FETCHED_AT_ONCE: u64 = 64;
/// The most pages that are read for one answer. If the values are large, a page has only one key.
const PAGES_MAX: usize = 8;
/// The most keys from the log that an engine remembers. Others may be found twice, which changes nothing.
const REMEMBERED_MAX: usize = 100_000;

/// The key of an object.
pub(super) type Key = Vec<u8>;

/// The places in which objects are looked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Places {
    /// Records and bases.
    Log,
    Cells,
    Both,
}

/// A search for the keys of a table. It finds every object that had a value in one of its places when the
/// search began, and still has one. It may find other keys, too.
pub(super) struct Keys<'a> {
    base: &'a Rc<Base>,
    table: &'a str,
    /// How far the keys were handed out.
    reached: Reached,
    /// The last record that has to be scanned.
    last_record: SeqNum,
    /// Keys that were found in the log.
    remembered: BTreeSet<Key>,
    lists: Vec<List>,
}

/// One of the state store's lists of a table.
struct List {
    listed: ListedKeys,
    /// The keys of the last page that were not handed out yet.
    keys: VecDeque<Key>,
    /// Whether that page was the last one.
    is_last: bool,
}

impl<'a> Keys<'a> {
    /// Begins a search, or goes on with one that has got as far as `reached`.
    pub(super) fn new(
        base: &'a Rc<Base>,
        table: &'a str,
        places: Places,
        reached: Reached,
    ) -> Self {
        let (listed, last_record): (&[ListedKeys], _) = match places {
            Places::Log => (&[ListedKeys::Bases], base.log.applied()),
            Places::Cells => (&[ListedKeys::Cells], SeqNum::ZERO),
            Places::Both => (&[ListedKeys::Bases, ListedKeys::Cells], base.log.applied()),
        };
        let list =
            |listed: &ListedKeys| List { listed: *listed, keys: VecDeque::new(), is_last: false };
        let lists = listed.iter().map(list).collect();
        Self { base, table, reached, last_record, remembered: BTreeSet::new(), lists }
    }

    /// How far the keys were handed out.
    pub(super) const fn reached(&self) -> &Reached {
        &self.reached
    }

    /// The next keys, about `max` at most. There may be none, although the search is not over. After an
    /// error, the search can go on.
    pub(super) async fn next(&mut self, max: usize) -> Result<Vec<Key>, Halt> {
        match &self.reached {
            Reached::Record(seq) => {
                // The objects of trimmed records have bases.
                let after = self.base.log.start().max(*seq);
                if after < self.last_record {
                    return Ok(self.next_in_log(after, max).await);
                }
                // The state store lists only the keys after a given one, so it never lists the empty key.
                self.reached = Reached::Key(Key::new());
                Ok(vec![Key::new()])
            }
            Reached::Key(after) => self.next_in_store(after.clone(), max).await.map_err(Stop::Ops),
            Reached::End => Ok(Vec::new()),
        }
    }

    /// Scans some records after the position `after`. Returns the keys to which they write values.
    async fn next_in_log(&mut self, after: SeqNum, max: usize) -> Vec<Key> {
        let mut keys = Vec::new();
        let last = self.last_record.0.min(after.0 + RECORDS_AT_ONCE);
        let mut seqs = (after.0 + 1..=last).map(SeqNum);
        let mut fetched = VecDeque::new();

        while keys.len() < max
            && let Some(seq) = seqs.next()
        {
            let cached = self.base.log.with_cached(seq, |record| written(self.table, record));
            if cached.is_none() && fetched.is_empty() {
                let upto = last.min(seq.0 + FETCHED_AT_ONCE - 1);
                fetched = (seq.0..=upto).map(|seq| self.fetch(SeqNum(seq))).collect();
            }
            let found = match (cached, fetched.pop_front()) {
                (Some(found), _) => Some(found),
                (None, Some(Some(fetch))) => fetch.await.ok().flatten(),
                (None, _) => None,
            };

            // The next call asks for this record again.
            let Some(found) = found else {
                self.base.executor.sleep(self.base.backoff_ns(6)).await;
                break;
            };
            keys.extend(found.into_iter().filter(|key| self.is_new(key)));
            self.reached = Reached::Record(seq);
        }

        give_way().await;
        keys
    }

    /// Begins to fetch a record from a storage node. The task returns the keys to which the record writes
    /// values, or `None` if it fails.
    fn fetch(&self, seq: SeqNum) -> Option<JoinHandle<Option<Vec<Key>>>> {
        let (log, table) = (self.base.log.clone(), self.table.to_owned());
        let deadline_ns = self.base.now_ns() + LIST_WITHIN_NS;
        let task = async move {
            match log.record(seq, deadline_ns).await.map_err(OpsError::from) {
                Ok(record) => Some(written(&table, record.view())),
                // The record was folded meanwhile, so its objects have bases.
                Err(error) => error.is_trimmed().then(Vec::new),
            }
        };
        self.base.executor.spawn(task).ok()
    }

    /// Remembers a key from the log. Returns false if it was found before.
    fn is_new(&mut self, key: &Key) -> bool {
        if self.remembered.len() < REMEMBERED_MAX {
            self.remembered.insert(key.clone())
        } else {
            !self.remembered.contains(key)
        }
    }

    /// The next keys after `after` from all lists together, in order.
    async fn next_in_store(&mut self, mut after: Key, max: usize) -> Result<Vec<Key>, OpsError> {
        let (mut keys, mut pages) = (Vec::new(), 0);
        while keys.len() < max {
            let needs_page = |list: &&mut List| list.keys.is_empty() && !list.is_last;
            if let Some(list) = self.lists.iter_mut().find(needs_page) {
                if pages == PAGES_MAX {
                    break;
                }
                pages += 1;
                let deadline_ns = self.base.now_ns() + LIST_WITHIN_NS;
                match self.base.state.objects(self.table, &after, list.listed, deadline_ns).await {
                    Ok(page) => (list.keys, list.is_last) = (page.keys.into(), page.is_last),
                    Err(error) if keys.is_empty() => {
                        self.reached = Reached::Key(after);
                        return Err(error.into());
                    }
                    Err(_) => break,
                }
                continue;
            }

            let Some(least) = self.lists.iter().filter_map(|list| list.keys.front()).min() else {
                self.reached = Reached::End;
                return Ok(keys);
            };
            after = least.clone();
            for list in &mut self.lists {
                if list.keys.front() == Some(&after) {
                    list.keys.pop_front();
                }
            }
            if !self.remembered.contains(&after) {
                keys.push(after.clone());
            }
        }

        self.reached = Reached::Key(after);
        Ok(keys)
    }
}

/// The keys of the table to which a record writes values. A record that deletes an object is left out: a
/// value from before it is in an earlier record, in a base or in a cell.
fn written(table: &str, record: RecordRef<'_>) -> Vec<Key> {
    let Ok(entry) = Entry::decode(record.payload()) else { return Vec::new() };
    let written =
        entry.writes().filter(|(object, value)| *object.table == *table && value.is_some());
    written.map(|(object, _)| object.key.to_vec()).collect()
}
