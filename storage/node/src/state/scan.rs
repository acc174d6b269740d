//! Reads the state in the order of keys, page by page (a *scan*).
//!
//! A member that copies the state asks for all of it. The pages must have every write that this node
//! acknowledged before it promised the epoch of the scan. After that promise, this node accepts no writes
//! that are meant for the earlier set of members. The copying member relies on getting all writes that this
//! set has acknowledged. A member that repairs its own state may also lack writes of the current epoch.
//!
//! So a page waits until the embedded database has every write that was accepted before the last promise, and
//! before the first request on the lane. Later writes need not be on the pages, because a quorum of the
//! current members has them.
//!
//! An engine that changes how a table is logged asks for the keys of the table's objects. It has to learn of
//! every write that was acknowledged before, so its request waits in the same way.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use halfmoon_fold::key;
use halfmoon_transport::LaneId;
use halfmoon_wire::limits::{SCAN_ITEMS_MAX, SCAN_PAGE_BYTES};
use halfmoon_wire::{
    Epoch, InstanceId, ObjectKey, SeqNum, StateReply, StoredItem, Writer, broken, feed,
};

use crate::lanes::{Lanes, RequestId};
use crate::limits::{SCANS_MAX, STATE_READS_MAX};
use crate::state::answer::{Pending, Wanted, WantedKeys};
use crate::state::{DatabaseRead, Selection, State};

/// A key with its value, both as they are stored.
pub type Pair = (Arc<[u8]>, Arc<[u8]>);

/// A part of the contents of a database, in the order of keys.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Page {
    /// The keys with their values. The last value may be longer than a page.
    pub items: Vec<Pair>,
    /// Whether this is the last page.
    pub end: bool,
}

impl Page {
    /// Takes as many items as fit on a page.
    ///
    /// # Errors
    /// The first error among the items.
    pub fn take<E>(items: impl IntoIterator<Item = Result<Pair, E>>) -> Result<Self, E> {
        Self::read(items, |item| item.map(|(key, value)| Some((value.len(), (key, value)))))
    }

    /// Like [`Self::take`], but an item is read only if the page has room. `read` also returns the length
    /// with which the value counts, or `None` if the item is gone.
    pub(crate) fn read<I, E>(
        items: impl IntoIterator<Item = I>,
        mut read: impl FnMut(I) -> Result<Option<(usize, Pair)>, E>,
    ) -> Result<Self, E> {
        let (mut page, mut bytes) = (Self::default(), 0);
        for item in items {
            if bytes >= SCAN_PAGE_BYTES || page.items.len() == SCAN_ITEMS_MAX {
                return Ok(page);
            }
            let Some((value_len, (key, value))) = read(item)? else { continue };
            bytes += key.len() + value_len;
            page.items.push((key, value));
        }

        page.end = true;
        Ok(page)
    }
}

/// Stands for some entries in a [`ScanUnless`](halfmoon_wire::StateRequest::ScanUnless).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PageDigest {
    pub(crate) count: u32,
    pub(crate) digest: [u8; 32],
}

impl PageDigest {
    pub(crate) fn of(items: &[Pair]) -> Self {
        // The hash is quick only for long inputs, so the entries are joined first.
        let mut bytes = Vec::new();
        for (key, value) in items {
            Writer(&mut bytes).bytes(key).bytes(if broken!(DigestLacksValues) {
                &[]
            } else {
                value
            });
        }
        let count = u32::try_from(items.len()).unwrap_or(u32::MAX);
        Self { count, digest: *blake3::hash(&bytes).as_bytes() }
    }

    /// Whether `items` begin with the entries.
    pub(crate) fn begins(&self, items: &[Pair]) -> bool {
        items.get(..self.count as usize).is_some_and(|first| Self::of(first) == *self)
    }
}

/// The scans of all lanes.
#[derive(Default)]
pub(super) struct Scans {
    /// Whether the last promise of an epoch is durable.
    promise_is_durable: bool,
    /// The last entry of the state log that each lane needs: the last one that was accepted before its first
    /// request, or before a later promise.
    needed: BTreeMap<LaneId, u64>,
    /// Requests that wait until the database has all entries that they need.
    waiting: VecDeque<Pending>,
    /// For each lane, the long value of which only a part was sent.
    partly_sent: BTreeMap<LaneId, PartlySent>,
}

/// A long value of which only a part was sent. The peer asks for the rest.
struct PartlySent {
    /// The key before this value's key. The request for the rest names it.
    after: Arc<[u8]>,
    key: Arc<[u8]>,
    value: Arc<[u8]>,
    /// The log was folded at least up to here when the value was read.
    folded: SeqNum,
}

impl Scans {
    pub(super) fn lane_down(&mut self, lane: LaneId) {
        self.waiting.retain(|pending| pending.id.lane != lane);
        self.partly_sent.remove(&lane);
        self.needed.remove(&lane);
    }
}

impl<F: Clone> State<F> {
    /// Notes that the node has promised this epoch, perhaps not durably yet. A peer in an older epoch may not
    /// know the present members, so it can no longer read or write the state here.
    pub(crate) fn note_promise(&mut self, epoch: Epoch, is_durable: bool) {
        if epoch > self.promised {
            let last_entry = self.last_accepted();
            self.scans.needed.values_mut().for_each(|needed| *needed = last_entry);
        }
        self.promised = epoch;
        self.scans.promise_is_durable = is_durable;
    }

    /// Handles the request for a page, from a peer that is in `epoch`. `offset` is 0, or the number of bytes
    /// that the peer already has of the first value.
    pub(super) fn scan(&mut self, pending: Pending, epoch: Epoch, offset: u32, lanes: &mut Lanes) {
        let is_promised = epoch <= self.promised && self.scans.promise_is_durable;
        if !is_promised {
            // Without a durable promise, the node could still acknowledge writes of an earlier epoch after it
            // has sent the page.
            return pending.answer(StateReply::Failed("the epoch is not promised here yet"), lanes);
        }

        if self.continue_value(&pending, offset, lanes) {
            return;
        }
        if self.scans.waiting.len() >= SCANS_MAX {
            return pending.answer(StateReply::Failed("busy: too many scans"), lanes);
        }
        let last_entry = self.last_accepted();
        self.scans.needed.entry(pending.id.lane).or_insert(last_entry);
        self.scans.waiting.push_back(pending);
        self.read_pages(lanes);
    }

    /// Handles the request to list the objects of a table, beginning after the object `after`. With `bases`,
    /// the objects that have a base are listed, and otherwise those that have a cell.
    pub(super) fn list_objects(
        &mut self,
        id: RequestId,
        after: ObjectKey<'_>,
        bases: bool,
        lanes: &mut Lanes,
    ) {
        let key_of = if bases { key::base } else { key::cell };
        let prefix = key_of(ObjectKey { key: &[], ..after }).len();
        let selection = Selection::Keys { after: key_of(after), prefix };
        let wanted = WantedKeys { selection, prefix, needed: self.last_accepted() };
        self.queue_scan(Pending { id, wanted: Wanted::ObjectKeys(wanted) }, lanes);
    }

    /// Handles the request to list the bases of a table from the object `from` on, and before the key `end`.
    pub(super) fn list_range(
        &mut self,
        id: RequestId,
        from: ObjectKey<'_>,
        end: &[u8],
        lanes: &mut Lanes,
    ) {
        let base_of = |key| key::base(ObjectKey { key, ..from });
        let selection = Selection::Bases { from: base_of(from.key), end: base_of(end) };
        // Folds write to the database directly. Only copied bases pass through the state log.
        let (prefix, needed) = (base_of(&[]).len(), self.garbage.last_copied);
        let wanted = WantedKeys { selection, prefix, needed };
        self.queue_scan(Pending { id, wanted: Wanted::ObjectKeys(wanted) }, lanes);
    }

    /// Handles the request for pieces of a table's feed, from the piece with this position and number on.
    pub(super) fn list_pieces(
        &mut self,
        id: RequestId,
        (table, (seq, number)): (&str, (SeqNum, u8)),
        count: u32,
        lanes: &mut Lanes,
    ) {
        let (from, end) = (key::piece(table, seq, number), key::piece(table, SeqNum::MAX, 0));
        let prefix = key::base(ObjectKey { table: feed::CHANGES, key: &[] }).len();
        let selection = Selection::Pieces { from, end, count: count as usize };
        let wanted = WantedKeys { selection, prefix, needed: self.garbage.last_copied };
        self.queue_scan(Pending { id, wanted: Wanted::ObjectKeys(wanted) }, lanes);
    }

    /// Handles the request to list the cells of a table from the object `from` on, and before the key `end`.
    pub(super) fn list_cells(
        &mut self,
        id: RequestId,
        from: ObjectKey<'_>,
        end: &[u8],
        lanes: &mut Lanes,
    ) {
        let cell_of = |key| key::cell(ObjectKey { key, ..from });
        let selection = Selection::Cells { from: cell_of(from.key), end: cell_of(end) };
        let wanted =
            WantedKeys { selection, prefix: cell_of(&[]).len(), needed: self.last_accepted() };
        self.queue_scan(Pending { id, wanted: Wanted::ObjectKeys(wanted) }, lanes);
    }

    /// Handles the request to list the roots with a result, beginning after the root `after`.
    pub(super) fn list_results(
        &mut self,
        id: RequestId,
        after: Option<InstanceId>,
        lanes: &mut Lanes,
    ) {
        let kind = [key::Kind::Result as u8];
        let (after, prefix) = (after.map_or_else(|| kind.into(), key::result), kind.len());
        let selection = Selection::Keys { after, prefix };
        let wanted = WantedKeys { selection, prefix, needed: self.garbage.last_copied };
        self.queue_scan(Pending { id, wanted: Wanted::ObjectKeys(wanted) }, lanes);
    }

    /// Lets a request for a page wait until the database has all entries that it needs.
    pub(super) fn queue_scan(&mut self, pending: Pending, lanes: &mut Lanes) {
        if self.scans.waiting.len() >= SCANS_MAX {
            return pending.answer(StateReply::Failed("busy: too many scans"), lanes);
        }
        self.scans.waiting.push_back(pending);
        self.read_pages(lanes);
    }

    /// Reads the page of each waiting request, if the database has all entries that the request needs.
    pub(super) fn read_pages(&mut self, lanes: &mut Lanes) {
        for pending in std::mem::take(&mut self.scans.waiting) {
            let needed = match &pending.wanted {
                Wanted::Page { .. } => {
                    self.scans.needed.get(&pending.id.lane).copied().unwrap_or_default()
                }
                Wanted::ObjectKeys(keys) => keys.needed,
                Wanted::Missed(comparison) => comparison.needed,
                Wanted::Durable
                | Wanted::Value { .. }
                | Wanted::Bases { .. }
                | Wanted::Binary { .. } => continue,
            };

            if !self.has_applied(needed) && !broken!(ScanMissesOverlay) {
                self.scans.waiting.push_back(pending);
                continue;
            }
            if self.database_reads.len() >= STATE_READS_MAX {
                pending.answer(StateReply::Failed("busy: too many reads"), lanes);
                continue;
            }
            let wanted = pending.wanted.clone();
            let id = self.note_database_read(pending, false);
            match wanted {
                Wanted::Page { after, .. } => self.database.scan(id, after),
                Wanted::ObjectKeys(keys) => self.database.select(id, keys.selection),
                Wanted::Missed(comparison) => self.database.select(id, comparison.selection()),
                Wanted::Durable
                | Wanted::Value { .. }
                | Wanted::Bases { .. }
                | Wanted::Binary { .. } => {}
            }
        }
    }

    /// Answers a request with the page that the database has read for it.
    pub(super) fn finish_page(&mut self, read: &DatabaseRead, page: &Page, lanes: &mut Lanes) {
        match &read.pending.wanted {
            Wanted::Page { known: Some(known), .. } if known.begins(&page.items) => {
                read.pending.answer(StateReply::Same { folded: read.folded }, lanes);
            }
            Wanted::Page { after, .. } => {
                let (items, end, folded) = self.fit_page(read, after, page, lanes);
                read.pending.answer(StateReply::Page { items, end, folded }, lanes);
            }
            Wanted::Missed(comparison) => self.finish_comparison(read, comparison, page, lanes),
            Wanted::ObjectKeys(wanted) => send_keys(read, wanted, page, lanes),
            Wanted::Durable
            | Wanted::Value { .. }
            | Wanted::Bases { .. }
            | Wanted::Binary { .. } => {}
        }
    }

    /// Fits a page into a message. If its last value is too long, only a part of it is taken, and the rest is
    /// kept for the next request. Returns the fields of a [`StateReply::Page`].
    pub(super) fn fit_page<'a>(
        &mut self,
        read: &DatabaseRead,
        after: &Arc<[u8]>,
        page: &'a Page,
        lanes: &Lanes,
    ) -> (Vec<StoredItem<'a>>, bool, SeqNum) {
        // The log may have been folded further since the read began. The page may lack those folds, so it
        // reports the earlier position.
        let folded = if broken!(CopyFoldedTooFar) { self.folded } else { read.folded };
        let lane = read.pending.id.lane;
        let (mut room, mut last_key) = (SCAN_PAGE_BYTES, after);
        let mut items = Vec::with_capacity(page.items.len());
        let mut end = page.end;

        for (key, value) in &page.items {
            room = room.saturating_sub(key.len());
            let bytes = &value[..value.len().min(room)];
            let item = stored_item(key, value, bytes);
            if !item.is_whole() {
                end = false;
                if bytes.is_empty() {
                    // The item begins the next page.
                    break;
                }
                if lanes.get(lane).is_some() {
                    let (after, key, value) = (last_key.clone(), key.clone(), value.clone());
                    let partly_sent = PartlySent { after, key, value, folded };
                    self.scans.partly_sent.insert(lane, partly_sent);
                }
            }

            room -= bytes.len();
            last_key = key;
            items.push(item);
        }

        (items, end, folded)
    }

    /// If a request asks for the rest of a long value (`offset` is above 0), answers with the next part of
    /// it. Returns whether this was such a request.
    pub(super) fn continue_value(
        &mut self,
        pending: &Pending,
        offset: u32,
        lanes: &mut Lanes,
    ) -> bool {
        let partly_sent = self.scans.partly_sent.remove(&pending.id.lane);
        if offset == 0 {
            return false;
        }

        let Wanted::Page { after, .. } = &pending.wanted else { return true };
        let offset = offset as usize;
        let is_requested = |sent: &PartlySent| sent.after == *after && offset < sent.value.len();
        let Some(rest) = partly_sent.filter(is_requested) else {
            pending.answer(StateReply::Failed("read that value from its start again"), lanes);
            return true;
        };

        let PartlySent { key, value, folded, .. } = &rest;
        let part_end = value.len().min(offset + SCAN_PAGE_BYTES - key.len());
        let items = vec![stored_item(key, value, &value[offset..part_end])];
        pending.answer(StateReply::Page { items, end: false, folded: *folded }, lanes);
        if part_end < value.len() {
            self.scans.partly_sent.insert(pending.id.lane, rest);
        }
        true
    }
}

/// Answers with the keys of a table's objects that are on a page.
fn send_keys(read: &DatabaseRead, wanted: &WantedKeys, page: &Page, lanes: &mut Lanes) {
    let items = page
        .items
        .iter()
        .filter_map(|(key, value)| Some(stored_item(key.get(wanted.prefix..)?, value, value)));
    let items = items.collect();
    read.pending.answer(StateReply::Page { items, end: page.end, folded: read.folded }, lanes);
}

/// An item of an answer: a key, and a part of its value.
fn stored_item<'a>(key: &'a [u8], value: &[u8], part: &'a [u8]) -> StoredItem<'a> {
    let total = u32::try_from(value.len()).unwrap_or(u32::MAX);
    StoredItem { key, total, bytes: part }
}
