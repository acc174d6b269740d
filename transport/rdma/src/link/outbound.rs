//! Queues writes and notes, and turns them into work requests for the adapter.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use halfmoon_transport::contract::MAX_WRITE_BYTES;
use halfmoon_transport::memory::WORD;
use halfmoon_transport::{HeapMemory, Memory as _, PostError, RemoteSpan, Source, Token, memory};

use super::{
    Batch, DIRECT_BYTES, Data, ITEM_BYTES, Item, Link, NOTE_SLOT_BYTES, PIECE_BYTES, QUEUE_BYTES,
    QueuedWrite, REPORT_BYTES, SENT_NOTES_OFFSET, STAGING_OFFSET,
};
use crate::note::{NOTE_BYTES, Note, NoteKind};
use crate::verbs::{NOTES_DEPTH, Reach, Registration, SEND_DEPTH};
use crate::work::{Operation, WorkRequest};

/// The peer has a limited number of slots for notes. The last one is reserved for a note which says that this
/// side has free slots again. Otherwise, if all slots were taken on both sides, each would wait for the
/// other.
const RESERVED_NOTES: u32 = 1;

/// When this many notes were taken, the peer is told that their slots are free again.
const RETURN_AFTER: u32 = NOTES_DEPTH / 2;

/// Work requests that are handed over together.
#[derive(Default)]
pub(super) struct Chain {
    items: Vec<ChainItem>,
    /// Registered memory that writes of the chain are read from, except the link's own buffers.
    sources: Vec<Rc<Registration>>,
    /// Whether a write comes after the last note. If so, the chain needs another note at its end.
    ends_with_write: bool,
}

/// A work request in a chain.
enum ChainItem {
    Write {
        /// The index of the memory in [`Chain::sources`]. `None`: the link's own buffers.
        source: Option<usize>,
        offset: usize,
        len: usize,
        address: u64,
        rkey: u32,
    },
    Note([u8; NOTE_BYTES]),
}

impl Link {
    /// Queues a write. `registered` is the registration of the source, if the write can leave directly from
    /// the source's memory.
    pub(crate) fn push_write(
        &mut self,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
        registered: Option<Rc<Registration>>,
    ) -> Result<(), PostError> {
        if self.queued_bytes > QUEUE_BYTES {
            return Err(PostError::Full);
        }
        let len = source.len();
        if len > MAX_WRITE_BYTES {
            return Err(PostError::BadSource);
        }

        let data = match source {
            Source::Bytes { head, parts, tail } => {
                let parts = std::iter::once(head).chain(parts.iter().copied()).chain([tail]);
                let position_before = self.staging.position();
                match self.stage_now(len) {
                    Some(offset) => {
                        self.copy_to_staging(offset, parts);
                        if self.merge_into_last(to, len, offset, token) {
                            return Ok(());
                        }
                        Data::Staged { offset, position_before }
                    }
                    None => {
                        let mut bytes = Vec::with_capacity(len);
                        parts.for_each(|part| bytes.extend_from_slice(part));
                        self.unstaged += 1;
                        Data::Bytes(bytes)
                    }
                }
            }
            Source::Memory { memory, offset, len } => {
                let offset = memory::check_bounds(memory.words(), offset, len)
                    .map_err(|_| PostError::BadSource)?;
                match registered {
                    Some(source) => Data::Registered { source, offset },
                    None => {
                        self.unstaged += 1;
                        Data::Memory { memory, offset }
                    }
                }
            }
        };

        self.push(Item::Write(QueuedWrite { to, len, done: 0, data, token }));
        self.tokens.extend(token);
        Ok(())
    }

    /// Queues a note. It comes after all writes that were queued before.
    pub(crate) fn push_note(&mut self, kind: NoteKind) {
        self.push(Item::Note(kind));
    }

    /// Queues a note that does not wait for writes before it.
    pub(crate) fn push_urgent(&mut self, kind: NoteKind) {
        self.urgent.push_back(kind);
    }

    pub(super) fn push(&mut self, item: Item) {
        self.queued_bytes += item.cost();
        self.queue.push_back(item);
    }

    /// Takes room in `staging` for bytes that are copied now. Returns its offset there, or `None` if the
    /// bytes have to wait, or are too many for one work request.
    fn stage_now(&mut self, len: usize) -> Option<usize> {
        if self.unstaged > 0 || len > PIECE_BYTES { None } else { self.staging.take(len) }
    }

    fn copy_to_staging<'a>(&self, offset: usize, parts: impl Iterator<Item = &'a [u8]>) {
        let words = self.buffers.memory().words();
        let mut offset = (STAGING_OFFSET + offset) as u64;
        for part in parts {
            memory::copy_in(words, offset, part).expect("the room was taken for these bytes");
            offset += part.len() as u64;
        }
    }

    /// Makes the queued writes independent of these registrations, by copying their data. Requests that were
    /// handed to the adapter still hold the registrations, but they end or fail within a few seconds.
    pub(crate) fn release(&mut self, registrations: &[Rc<Registration>]) -> io::Result<()> {
        for item in &mut self.queue {
            let Item::Write(write) = item else { continue };
            let Data::Registered { source, offset } = &mut write.data else { continue };
            if !registrations.iter().any(|released| Rc::ptr_eq(released, source)) {
                continue;
            }

            let mut bytes = Vec::with_capacity(write.len);
            let copy = Arc::new(HeapMemory::new(write.len));
            memory::append_out(source.memory().words(), *offset as u64, write.len, &mut bytes)
                .and_then(|()| memory::copy_in(copy.words(), 0, &bytes))
                .map_err(io::Error::other)?;
            *source = Rc::new(Registration::new(&self.device, copy, Reach::Local)?);
            *offset = 0;
        }
        Ok(())
    }

    /// Merges a write into the one before it, if it continues that one in `staging` and in the peer's memory.
    /// `staged_at` is its offset in `staging`. Returns whether it was merged.
    fn merge_into_last(
        &mut self,
        to: RemoteSpan,
        len: usize,
        staged_at: usize,
        token: Option<Token>,
    ) -> bool {
        let Some(Item::Write(last)) = self.queue.back_mut() else { return false };
        let Data::Staged { offset: last_offset, .. } = last.data else { return false };
        let is_continued = last.token.is_none()
            && token.is_none()
            && last.to.region == to.region
            && last.to.offset.checked_add(last.len as u64) == Some(to.offset)
            && last_offset + last.len == staged_at
            && last.len + len <= PIECE_BYTES;
        if is_continued {
            last.len += len;
            self.queued_bytes += len;
        }

        is_continued
    }

    /// Hands everything that may leave over to the adapter.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        let mut chain = std::mem::take(&mut self.chain);
        while self.can_add(&chain) {
            let Some(kind) = self.urgent.pop_front() else { break };
            self.add_note(&mut chain, kind);
        }

        while self.asked_region.is_none() && self.can_add(&chain) {
            match self.queue.front() {
                Some(Item::Note(kind)) => {
                    let kind = *kind;
                    self.pop();
                    self.add_note(&mut chain, kind);
                }
                Some(Item::Write(_)) => {
                    if !self.add_write(&mut chain) {
                        break;
                    }
                }
                None => break,
            }
        }

        if self.needs_last_note(&chain) {
            self.add_note(&mut chain, NoteKind::Counters);
        }

        // A question about a region may have come up while the chain was made.
        if self.can_add(&chain)
            && let Some(kind) = self.urgent.pop_front()
        {
            self.add_note(&mut chain, kind);
        }

        let handed_over = self.hand_over(&mut chain);
        chain.items.clear();
        chain.sources.clear();
        self.chain = chain;
        handed_over
    }

    /// Whether a chain has to end with another note.
    fn needs_last_note(&self, chain: &Chain) -> bool {
        // There is room for this note: each write was added only because `can_add` was true.
        if chain.ends_with_write {
            return true;
        }
        if !self.adapter_has_room(chain) {
            return false;
        }

        // The peer may be waiting for free slots for its notes. So this note may take the reserved slot.
        let owes_slots = self.unreturned_notes() >= RETURN_AFTER;
        // The peer does not know yet that some of its signalled writes are in place.
        let owes_completions = self.counts.peer_placed > self.counts.reported_placed;
        owes_slots && self.peer_has_room(0)
            || owes_completions && self.peer_has_room(RESERVED_NOTES)
    }

    /// Whether a chain can take another write with a note after it, or another note.
    fn can_add(&self, chain: &Chain) -> bool {
        self.peer_has_room(RESERVED_NOTES) && self.adapter_has_room(chain)
    }

    /// Whether the peer has a free slot for another note, and `reserved` more free slots besides.
    fn peer_has_room(&self, reserved: u32) -> bool {
        let under_way = self.counts.notes_sent.wrapping_sub(self.counts.notes_returned);
        under_way + reserved < NOTES_DEPTH
    }

    /// Whether the adapter takes another work request, and a note after it.
    fn adapter_has_room(&self, chain: &Chain) -> bool {
        self.unfinished_requests + chain.items.len() + 2 <= SEND_DEPTH
    }

    /// Removes the first item of the queue, because it is in the chain, or is dropped.
    fn pop(&mut self) {
        let Some(item) = self.queue.pop_front() else { return };
        self.queued_bytes = self.queued_bytes.saturating_sub(item.cost());
        match &item {
            Item::Write(write) => {
                self.unstaged -= usize::from(write.data.is_unstaged());
                self.counts.signalled += u64::from(write.token.is_some());
            }
            Item::Note(NoteKind::Left { .. }) => self.queued_answers -= 1,
            Item::Note(_) => {}
        }
    }

    /// Adds a note to the chain, with the counters as they are now.
    fn add_note(&mut self, chain: &mut Chain, kind: NoteKind) {
        let counts = &mut self.counts;
        counts.notes_sent = counts.notes_sent.wrapping_add(1);
        counts.reported_taken = counts.notes_taken;
        counts.reported_placed = counts.peer_placed;
        let note = Note {
            kind,
            taken: counts.notes_taken,
            signalled: counts.signalled,
            placed: counts.peer_placed,
        };
        chain.items.push(ChainItem::Note(note.encode()));
        chain.ends_with_write = false;
    }

    /// Adds the first queued write to the chain, or a piece of it. Returns `false` if the write has to wait.
    fn add_write(&mut self, chain: &mut Chain) -> bool {
        let Some(Item::Write(first)) = self.queue.front_mut() else { return false };
        let region = first.to.region.0;
        let Some(remote) = self.remotes.get(&region).copied() else {
            if self.dropped_region == Some(region) {
                self.pop();
                // If the write has a token, its completion is reported like that of any other write. For
                // that, a note has to follow.
                chain.ends_with_write = true;
                return true;
            }
            self.asked_region = Some(region);
            self.urgent.push_back(NoteKind::AskRegion { region });
            return false;
        };

        let end = first.to.offset.checked_add(first.len as u64);
        if end.is_none_or(|end| end > remote.len) {
            // The write is out of bounds, so nothing more leaves. The peer takes the lane down, as if it had
            // received the write.
            self.asked_region = Some(region);
            self.urgent.push_back(NoteKind::OutOfBounds { region });
            return false;
        }

        let left = first.len - first.done;
        let address = remote.address + first.to.offset + first.done as u64;
        let len = piece_len(address, left, PIECE_BYTES);
        let rkey = remote.rkey;

        let (source, offset, len) = match &first.data {
            Data::Staged { offset, .. } => (None, STAGING_OFFSET + offset + first.done, len),
            Data::Registered { source, offset } => {
                chain.sources.push(Rc::clone(source));
                (Some(chain.sources.len() - 1), offset + first.done, len)
            }
            Data::Bytes(_) | Data::Memory { .. } => {
                // If there is little room, a shorter piece leaves, but not a tiny one.
                let min_len = len.min(DIRECT_BYTES);
                let room = self.staging.longest(min_len);
                if room < min_len {
                    return false;
                }
                let len = piece_len(address, len, room);
                let Some(staged_at) = self.staging.take(len) else { return false };
                let offset = STAGING_OFFSET + staged_at;
                first.copy_to(self.buffers.memory().words(), offset, len);
                (None, offset, len)
            }
        };

        first.done += len;
        let is_whole = first.done >= first.len;
        if len > 0 {
            chain.items.push(ChainItem::Write { source, offset, len, address, rkey });
        }
        chain.ends_with_write = true;
        if is_whole {
            self.pop();
        }
        true
    }

    /// Hands the chain over to the adapter.
    fn hand_over(&mut self, chain: &mut Chain) -> io::Result<()> {
        let count = chain.items.len();
        if count == 0 {
            return Ok(());
        }

        let first_id = self.next_id;
        self.next_id += count as u64;
        let reported = reported_items(chain.items.iter().map(ChainItem::len));
        let (buffers, sources) = (&self.buffers, &chain.sources);
        let requests =
            chain.items.iter().zip(reported).zip(first_id..).map(|((item, is_reported), id)| {
                let operation = item.operation(id, buffers, sources);
                WorkRequest { id, is_reported, operation }
            });
        self.pair.post(requests)?;

        self.unfinished_requests += count;
        if self.batches.is_empty() {
            self.last_progress = Instant::now();
        }

        // Each reported request ends a batch.
        let mut batch_start = first_id;
        let reported = reported_items(chain.items.iter().map(ChainItem::len));
        for (last_id, _) in (first_id..).zip(reported).filter(|(_, is_reported)| *is_reported) {
            let requests = usize::try_from(last_id + 1 - batch_start).unwrap_or(count);
            batch_start = last_id + 1;
            let batch = Batch { last_id, requests, staged_until: 0, _sources: Vec::new() };
            self.batches.push_back(batch);
        }

        // The memory that the chain uses is free once its last request has ended.
        let staged_until = self.staged_until();
        if let Some(last) = self.batches.back_mut() {
            last.staged_until = staged_until;
            last._sources = std::mem::take(&mut chain.sources);
        }
        Ok(())
    }

    /// The position up to which `staging` is used by requests that were handed to the adapter. The room of
    /// writes that are still queued comes after this position.
    fn staged_until(&self) -> u64 {
        let position_before = |item: &Item| match item {
            Item::Write(QueuedWrite { data: Data::Staged { position_before, .. }, .. }) => {
                Some(*position_before)
            }
            Item::Write(_) | Item::Note(_) => None,
        };
        self.queue.iter().find_map(position_before).unwrap_or_else(|| self.staging.position())
    }
}

impl ChainItem {
    /// How many bytes are written.
    const fn len(&self) -> usize {
        match self {
            Self::Write { len, .. } => *len,
            Self::Note(_) => 0,
        }
    }

    /// What the adapter has to do in the request with this id. `buffers` are the link's own, and `sources`
    /// those of the chain. A note is copied to its slot in `buffers`.
    fn operation<'a>(
        &self,
        id: u64,
        buffers: &'a Registration,
        sources: &'a [Rc<Registration>],
    ) -> Operation<'a> {
        match self {
            Self::Note(bytes) => {
                // The slot is free: ids are consecutive, requests end in order, and at most `SEND_DEPTH` of
                // them are unfinished.
                let offset =
                    SENT_NOTES_OFFSET + (id % SEND_DEPTH as u64) as usize * NOTE_SLOT_BYTES;
                memory::copy_in(buffers.memory().words(), offset as u64, bytes)
                    .expect("the buffers have a slot for each request");
                Operation::Note { from: buffers, offset }
            }
            Self::Write { source, offset, len, address, rkey } => Operation::Write {
                from: source.map_or(buffers, |index| &sources[index]),
                offset: *offset,
                len: *len,
                address: *address,
                rkey: *rkey,
            },
        }
    }
}

/// Says for each item of a chain whether the adapter reports its end. `lens` has the number of bytes that
/// each item writes. The adapter always reports the last item. In a long chain, it also reports an item
/// whenever about [`REPORT_BYTES`] were written since the last report.
fn reported_items(lens: impl ExactSizeIterator<Item = usize>) -> impl Iterator<Item = bool> {
    let count = lens.len();
    let mut unreported_bytes = 0;
    lens.enumerate().map(move |(index, len)| {
        unreported_bytes += len;
        let is_reported = index + 1 == count || unreported_bytes >= REPORT_BYTES;
        if is_reported {
            unreported_bytes = 0;
        }
        is_reported
    })
}

/// The length of the next piece of a write: at most `max_len`. The rest of the write has `left` bytes, and
/// begins at `address`.
///
/// Only the last piece may end in the middle of a word of the target. An adapter writes the eight bytes of a
/// word at once only if they are all in one piece.
fn piece_len(address: u64, left: usize, max_len: usize) -> usize {
    if left <= max_len {
        return left;
    }
    let bytes_of_last_word = usize::try_from((address + max_len as u64) % WORD as u64).unwrap_or(0);
    if bytes_of_last_word < max_len { max_len - bytes_of_last_word } else { max_len }
}

impl Item {
    /// What the item adds to the queued bytes.
    fn cost(&self) -> usize {
        match self {
            Self::Note(_) => ITEM_BYTES,
            Self::Write(write) => ITEM_BYTES + write.len,
        }
    }
}

impl Data {
    /// Whether the bytes have to be copied to `staging` before they leave.
    const fn is_unstaged(&self) -> bool {
        matches!(self, Self::Bytes(_) | Self::Memory { .. })
    }
}

impl QueuedWrite {
    /// Copies the next `len` bytes to `offset` in the link's buffers.
    fn copy_to(&self, buffers: &[AtomicU64], offset: usize, len: usize) {
        let copied = match &self.data {
            Data::Bytes(bytes) => {
                memory::copy_in(buffers, offset as u64, &bytes[self.done..self.done + len])
            }
            Data::Memory { memory, offset: begin } => {
                let mut bytes = Vec::with_capacity(len);
                let from = (begin + self.done) as u64;
                memory::append_out(memory.words(), from, len, &mut bytes)
                    .and_then(|()| memory::copy_in(buffers, offset as u64, &bytes))
            }
            Data::Staged { .. } | Data::Registered { .. } => Ok(()),
        };
        copied.expect("the source was checked when it was posted, and the room was taken for it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_piece_of_a_write_ends_within_a_word_of_the_target() {
        for (address, len, max_len) in
            [(4096, 1 << 20, 256 << 10), (4099, 1 << 20, 16 << 10), (7, 90, 33)]
        {
            let (mut done, mut ends) = (0, Vec::new());
            while done < len {
                let piece = piece_len(address + done as u64, len - done, max_len);
                assert!(piece > 0 && piece <= max_len);
                done += piece;
                ends.push(address + done as u64);
            }
            assert_eq!(done, len);
            assert_eq!(ends.pop(), Some(address + len as u64));
            assert!(ends.iter().all(|end| end.is_multiple_of(8)), "{ends:?}");
        }
    }

    #[test]
    fn the_adapter_reports_the_last_item_and_its_progress_in_a_long_chain() {
        const PIECES_PER_REPORT: usize = REPORT_BYTES / PIECE_BYTES;
        const PIECES: usize = 4 * PIECES_PER_REPORT;
        let is_reported: Vec<bool> = reported_items([PIECE_BYTES; PIECES].into_iter()).collect();
        let reported: Vec<usize> = (0..PIECES).filter(|index| is_reported[*index]).collect();
        assert_eq!(reported, [1, 2, 3, 4].map(|reports| reports * PIECES_PER_REPORT - 1));

        assert!(reported_items([8, 8, 0].into_iter()).eq([false, false, true]));
    }
}
