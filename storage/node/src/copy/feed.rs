//! Buffers the pages that one source of a copy has sent, until they are merged with those of the other
//! sources.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use halfmoon_wire::limits::SCAN_PAGE_BYTES;
use halfmoon_wire::{SeqNum, StateRequest, StoredItem};

use crate::state::{Hole, Page, Pair, StateEntry};

/// An error in a page of the state. No storage node sends such a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PageError {
    /// A key or its value does not parse.
    #[error("a page of its state has a key or value that no release has written")]
    Unknown,
    /// The page does not continue the one before.
    #[error("a page of its state does not continue the one before")]
    Order,
    /// The page is empty, and is not the last one.
    #[error("a page of its state is empty, but is not the last one")]
    Nothing,
}

/// The state of one source, page by page.
#[derive(Debug)]
pub(crate) struct Feed {
    /// The keys with their values that are not merged yet.
    pairs: VecDeque<Pair>,
    bytes: usize,
    /// The last key whose value has arrived in full.
    last_key: Arc<[u8]>,
    /// The next value, if a part of it has arrived.
    partial: Option<PartialValue>,
    /// What the source cannot read after `pairs`. It is asked for more once the merge has passed this.
    hole: Option<Hole>,
    /// Whether the source has sent its last page.
    has_ended: bool,
    /// The position up to which the source had folded the log when it read the oldest page that is not merged
    /// yet.
    folded: SeqNum,
}

/// A value of which only the first part has arrived.
#[derive(Debug)]
struct PartialValue {
    key: Arc<[u8]>,
    /// The length of the whole value.
    total: u32,
    value: Vec<u8>,
}

impl Feed {
    /// Creates an empty feed, which asks for the keys after `key`.
    pub(crate) fn after(key: Arc<[u8]>) -> Self {
        Self {
            pairs: VecDeque::new(),
            bytes: 0,
            last_key: key,
            partial: None,
            hole: None,
            has_ended: false,
            folded: SeqNum::ZERO,
        }
    }

    /// Creates a feed that has nothing, and asks for nothing.
    pub(crate) fn ended() -> Self {
        Self { has_ended: true, ..Self::after(Arc::from([])) }
    }

    /// Returns the next request, unless there is enough to merge, or the source has sent everything.
    pub(crate) fn next_request(&self) -> Option<StateRequest<'_>> {
        self.next_request_below(SCAN_PAGE_BYTES)
    }

    /// Like [`Self::next_request`], if this many bytes are enough.
    pub(crate) fn next_request_below(&self, enough_bytes: usize) -> Option<StateRequest<'_>> {
        let has_enough = self.partial.is_none() && self.bytes >= enough_bytes;
        if self.has_ended || self.hole.is_some() || has_enough {
            return None;
        }
        let arrived = self.partial.as_ref().map_or(0, |partial| partial.value.len());
        let offset = u32::try_from(arrived).unwrap_or(u32::MAX);
        Some(StateRequest::Scan { after: &self.last_key, offset })
    }

    /// Adds the requested page. `end` says whether it is the last one. The source had folded the log up to
    /// `folded` when it read the page. Returns the number of bytes.
    pub(crate) fn add_page(
        &mut self,
        items: &[StoredItem<'_>],
        end: bool,
        folded: SeqNum,
    ) -> Result<usize, PageError> {
        let has_nothing = |item: &StoredItem<'_>| item.bytes.is_empty() && !item.is_whole();
        if (items.is_empty() && !end) || items.iter().any(has_nothing) {
            return Err(PageError::Nothing);
        }
        self.note_folded(folded);

        let mut bytes = 0;
        for item in items {
            bytes += item.key.len() + item.bytes.len();
            self.add_item(item)?;
        }
        if end && self.partial.is_some() {
            return Err(PageError::Order);
        }
        self.has_ended = end;
        Ok(bytes)
    }

    /// Adds the hole that the source has met in place of the requested page.
    pub(crate) fn add_hole(&mut self, hole: Hole, folded: SeqNum) -> Result<(), PageError> {
        if self.partial.is_some() || hole.last <= self.last_key || hole.last < hole.first {
            return Err(PageError::Order);
        }
        self.note_folded(folded);
        self.last_key = hole.last.clone();
        self.hole = Some(hole);
        Ok(())
    }

    /// The next key, or the last key of the hole that comes next.
    pub(crate) fn next_key(&self) -> Option<&Arc<[u8]>> {
        self.front().map(|(key, _)| key).or(self.hole.as_ref().map(|hole| &hole.last))
    }

    /// The hole in which this key lies. The key must not be after [`Self::next_key`].
    pub(crate) fn hole_at(&self, key: &[u8]) -> Option<&Hole> {
        self.hole.as_ref().filter(|hole| self.pairs.is_empty() && *hole.first <= *key)
    }

    /// Returns the entries after a key, as many as another source would read for a page. `None` if there are
    /// none so far, but more may come.
    pub(crate) fn page_after(&self, key: &[u8]) -> Option<Vec<Pair>> {
        let later = self.pairs.range(self.pairs.partition_point(|(found, _)| **found <= *key)..);
        let Ok(page) = Page::take(later.cloned().map(Ok::<_, Infallible>));
        (self.has_ended || self.hole.is_some() || !page.items.is_empty()).then_some(page.items)
    }

    /// Adds entries of another feed, which the source has confirmed as its next ones.
    pub(crate) fn add_confirmed(
        &mut self,
        pairs: Vec<Pair>,
        folded: SeqNum,
    ) -> Result<(), PageError> {
        self.last_key = pairs.last().ok_or(PageError::Nothing)?.0.clone();
        self.note_folded(folded);
        self.bytes += pairs.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        self.pairs.extend(pairs);
        Ok(())
    }

    /// Notes how far the source had folded the log when it read the page that is added next.
    fn note_folded(&mut self, folded: SeqNum) {
        let is_oldest = self.pairs.is_empty() && self.partial.is_none();
        self.folded = if is_oldest { folded } else { self.folded.min(folded) };
    }

    /// The position up to which the source had folded the log, at least, when it read the buffered values.
    pub(crate) const fn folded(&self) -> SeqNum {
        self.folded
    }

    /// The last key whose value has arrived in full.
    pub(crate) const fn last_key(&self) -> &Arc<[u8]> {
        &self.last_key
    }

    /// Drops the part of a value that has arrived, because the source will send it from the beginning again.
    pub(crate) fn forget_partial(&mut self) {
        self.partial = None;
    }

    /// The next key with its value.
    pub(crate) fn front(&self) -> Option<&Pair> {
        self.pairs.front()
    }

    /// How much of the next value has arrived.
    pub(crate) fn bytes_of_next(&self) -> usize {
        let partial = self.partial.as_ref().map_or(0, |partial| partial.value.len());
        self.front().map_or(partial, |(_, value)| value.len())
    }

    /// Whether only a part of the last value has arrived.
    pub(crate) const fn has_partial(&self) -> bool {
        self.partial.is_some()
    }

    /// Takes the next value, if it belongs to this key. A hole that ends with the key is passed.
    pub(crate) fn take_value(&mut self, key: &[u8]) -> Option<Arc<[u8]>> {
        self.hole.take_if(|hole| *hole.last == *key);
        self.front().filter(|(next, _)| **next == *key)?;
        let (key, value) = self.pairs.pop_front()?;
        self.bytes -= key.len() + value.len();
        Some(value)
    }

    /// Whether everything that the source has is merged.
    pub(crate) fn is_over(&self) -> bool {
        self.has_ended && self.pairs.is_empty()
    }

    /// Adds a key with its value, or with the next part of it.
    fn add_item(&mut self, item: &StoredItem<'_>) -> Result<(), PageError> {
        let (key, mut value) = match self.partial.take() {
            Some(partial) if *partial.key == *item.key && partial.total == item.total => {
                (partial.key, partial.value)
            }
            None if *item.key > *self.last_key => (Arc::from(item.key), Vec::new()),
            Some(_) | None => return Err(PageError::Order),
        };

        value.extend_from_slice(item.bytes);
        let total = item.total as usize;
        if value.len() > total {
            return Err(PageError::Order);
        }
        if value.len() < total {
            self.partial = Some(PartialValue { key, total: item.total, value });
            return Ok(());
        }
        if StateEntry::parse(&key, &value).is_none() {
            return Err(PageError::Unknown);
        }

        self.bytes += key.len() + value.len();
        self.last_key = key.clone();
        self.pairs.push_back((key, value.into()));
        Ok(())
    }
}
