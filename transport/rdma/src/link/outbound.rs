//! Queues writes and control messages, and turns them into work requests for the adapter.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_transport::contract::MAX_WRITE_BYTES;
use halfmoon_transport::memory::WORD;
use halfmoon_transport::{
    HeapMemory, Memory as _, PostError, RegionId, RemoteSpan, Source, Token, memory,
};
use halfmoon_wire::broken;

use super::{
    CONTROL_SLOT_BYTES, DIRECT_BYTES, Data, ITEM_BYTES, Item, Link, PIECE_BYTES, QUEUE_BYTES,
    QueuedWrite, Remote, SENT_CONTROL_OFFSET, STAGING_BYTES, STAGING_OFFSET, Stage,
};
use crate::control::{ControlKind, ControlMessage, Immediate};
use crate::verbs::{CONTROL_DEPTH, OwnMemory, Reach, Registration, SEND_DEPTH};
use crate::work::RemoteKey;

/// The peer has a limited number of slots for control messages. The last one is reserved for a control
/// message which says that this side has free slots again. Otherwise, if all slots were taken on both sides,
/// each would wait for the other.
const RESERVED_CONTROL: u32 = 1;

/// When this many control messages were taken, the peer is told that their slots are free again.
const RETURN_AFTER: u32 = CONTROL_DEPTH / 2;

/// The adapter reports the end of one request in this many. Each report costs time, and may wake this node.
const REPORT_REQUESTS: usize = 32;

/// The adapter also reports when it has written this many bytes. So a part of the staging area is free again
/// while the rest is sent, and a busy adapter is not mistaken for one that has stalled.
const REPORT_BYTES: usize = STAGING_BYTES / 4;

/// What the peer still has to be told about the writes of a chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owed {
    Nothing,
    /// The chain ends with a write, which can carry an immediate.
    Immediate,
    /// Only a control message will do: a write has a token, or the peer knows no immediates.
    Control,
}

impl Link {
    /// Adds a write without a token to the chain, if it can leave now and in one piece. Returns its length
    /// then. Most writes take this way, and never get into the queue.
    #[inline(always)]
    pub(crate) fn write_now(&mut self, to: RemoteSpan, source: &Source<'_>) -> Option<usize> {
        let Source::Bytes { head, parts, tail } = source else { return None };
        let len = source.len();
        let is_next = !self.has_waiting() && self.can_add();
        if !is_next || !(1..=PIECE_BYTES).contains(&len) {
            return None;
        }
        let target = self.remotes.get(&to.region.0)?.key(to.offset, len)?;
        let offset = STAGING_OFFSET + self.staging.take(len)?;
        self.pair.buffers().put_parts(offset, head, parts, tail);

        // A request that ends a batch must not grow: its batch says how much of `staging` it frees.
        let may_grow = self.owed == Owed::Immediate && self.unreported.requests > 0;
        if may_grow && self.pair.extend_write(offset, len, target) {
            self.count_bytes(len);
        } else {
            self.pair.add_write(None, offset, len, target);
            self.count_request(len);
        }
        self.owed = Owed::Immediate;
        Some(len)
    }

    /// Whether a write is known to be within a region of the peer.
    pub(crate) fn is_in_bounds(&self, to: RemoteSpan, len: usize) -> bool {
        self.remotes.get(&to.region.0).is_some_and(|remote| remote.key(to.offset, len).is_some())
    }

    /// Queues a write of `len` bytes that are at `offset` in `source`, even if the link has no room.
    pub(crate) fn push_registered(
        &mut self,
        to: RemoteSpan,
        source: Rc<Registration>,
        offset: usize,
        len: usize,
    ) {
        let data = Data::Registered { source, offset };
        self.push(Item::Write(QueuedWrite { to, len, done: 0, data, token: None }));
    }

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
                let position_before = self.staging.position();
                match self.stage_now(len) {
                    Some(offset) => {
                        self.pair.buffers().put_parts(STAGING_OFFSET + offset, head, parts, tail);
                        if self.merge_into_last(to, len, offset, token) {
                            return Ok(());
                        }
                        Data::Staged { offset, position_before }
                    }
                    None => {
                        let mut bytes = Vec::with_capacity(len);
                        let all = std::iter::once(head).chain(parts.iter().copied()).chain([tail]);
                        all.for_each(|part| bytes.extend_from_slice(part));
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
        if let Some(token) = token {
            self.tokens.push_back(token);
        }
        Ok(())
    }

    /// Sends a word that the peer sees only after all writes before it.
    #[inline]
    pub(crate) fn publish(&mut self, to: RemoteSpan, word: u64) -> Result<(), PostError> {
        if self.queue.is_empty() && self.publish_by_immediate(to, word) {
            return Ok(());
        }
        self.push_word(to, word)
    }

    #[inline(never)]
    fn push_word(&mut self, to: RemoteSpan, word: u64) -> Result<(), PostError> {
        if broken!(WordWrittenPlainly) {
            return self.push_write(to, Source::bytes(&word.to_le_bytes()), None, None);
        }
        if !self.has_room() {
            return Err(PostError::Full);
        }
        self.push_control(ControlKind::Published { region: to.region.0, offset: to.offset, word });
        Ok(())
    }

    /// Whether the peer has said where a region is, or that it is withdrawn. If not, the peer is asked.
    pub(crate) fn prepare(&mut self, RegionId(region): RegionId) -> bool {
        let is_known = self.remotes.contains_key(&region) || self.dropped_region == Some(region);
        if !is_known && self.prepared_region.is_none() {
            self.prepared_region = Some(region);
            self.push_urgent(ControlKind::AskRegion { region });
        }
        is_known
    }

    /// Queues a control message. It comes after all writes that were queued before.
    #[inline]
    pub(crate) fn push_control(&mut self, kind: ControlKind) {
        self.push(Item::Control(kind));
    }

    /// Queues a control message that does not wait for writes before it.
    pub(crate) fn push_urgent(&mut self, kind: ControlKind) {
        self.urgent.push_back(kind);
    }

    #[inline]
    fn push(&mut self, item: Item) {
        self.queued_bytes += item.cost();
        self.queue.push_back(item);
    }

    /// Takes room in `staging` for bytes that are copied now. Returns its offset there, or `None` if the
    /// bytes have to wait, or are too many for one work request.
    fn stage_now(&mut self, len: usize) -> Option<usize> {
        if self.unstaged > 0 || len > PIECE_BYTES { None } else { self.staging.take(len) }
    }

    /// Makes the queued writes independent of these registrations, by copying their data. Requests that were
    /// handed to the adapter still hold the registrations, but they end or fail within a few seconds.
    pub(crate) fn release(&mut self, registrations: &[Rc<Registration>]) -> io::Result<()> {
        let device = self.pair.completions().device();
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
            *source = Rc::new(Registration::new(device, copy, Reach::Local)?);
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
            self.queued_bytes += if broken!(MergedBytesAreNotCounted) { 0 } else { len };
        }

        is_continued
    }

    /// Whether a flush may have something to add to the chain.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.has_waiting() || self.owes_counters()
    }

    #[inline]
    fn has_waiting(&self) -> bool {
        !self.queue.is_empty() || !self.urgent.is_empty()
    }

    /// Hands everything that may leave over to the adapter.
    #[inline(always)]
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        if self.stage < Stage::Proving {
            return Ok(());
        }

        if self.has_waiting() {
            self.add_waiting();
        }

        // There is room for this: each write was added only because `can_add` was true.
        match self.owed {
            Owed::Nothing => {}
            Owed::Immediate => self.add_immediate(0),
            Owed::Control => self.add_control(ControlKind::Counters),
        }
        if self.owes_counters() && self.adapter_has_room() {
            self.add_control(ControlKind::Counters);
        }

        if self.wants_report || self.unreported.requests >= REPORT_REQUESTS {
            self.end_batch();
        }
        self.pair.post(self.id.sending())
    }

    /// Moves everything that may leave from the queues to the chain.
    #[inline(never)]
    fn add_waiting(&mut self) {
        while self.can_add() {
            if let Some(kind) = self.urgent.pop_front() {
                self.add_control(kind);
                continue;
            }
            match self.queue.front().filter(|_| self.asked_region.is_none()) {
                Some(&Item::Control(kind)) => {
                    self.pop();
                    self.add_queued_control(kind);
                }
                Some(Item::Write(_)) => {
                    let Some(owed) = self.add_write() else { break };
                    self.owed = self.owed.max(owed);
                }
                None => break,
            }
        }
    }

    /// Whether the peer needs a control message just for its counters, and has room for it.
    #[inline]
    fn owes_counters(&self) -> bool {
        // The peer may be waiting for free slots for its control messages. So this control message may take
        // the reserved slot.
        let owes_slots = self.unreturned_controls() >= RETURN_AFTER;
        // The peer does not know yet that some of its signalled writes are in place.
        let owes_completions = self.counts.peer_placed > self.counts.reported_placed;
        owes_slots && self.peer_has_room(u32::from(broken!(ReservedSlotStaysUnused)))
            || owes_completions && self.peer_has_room(RESERVED_CONTROL)
    }

    /// Whether the chain can take another write with a control message after it, or another control message.
    #[inline]
    fn can_add(&self) -> bool {
        let has_slot = self.peer_has_room(RESERVED_CONTROL)
            || broken!(WriteTakesReservedSlot) && self.peer_has_room(0);
        has_slot && self.adapter_has_room()
    }

    /// Whether the peer has a free slot for another control message, and `reserved` more free slots besides.
    fn peer_has_room(&self, reserved: u32) -> bool {
        let under_way = self.counts.controls_sent.wrapping_sub(self.counts.controls_returned);
        under_way + reserved < CONTROL_DEPTH
    }

    /// Whether the adapter takes another work request, and a control message after it.
    fn adapter_has_room(&self) -> bool {
        self.unfinished_requests + 2 <= SEND_DEPTH
    }

    /// Removes the first item of the queue, because it is in the chain, or is dropped.
    #[inline]
    fn pop(&mut self) {
        let Some(item) = self.queue.pop_front() else { return };
        self.queued_bytes = self.queued_bytes.saturating_sub(item.cost());
        match &item {
            Item::Write(write) => {
                self.unstaged -= usize::from(write.data.is_unstaged());
                self.counts.signalled += u64::from(write.token.is_some());
            }
            Item::Control(ControlKind::Left { .. }) => self.queued_answers -= 1,
            Item::Control(_) => {}
        }
    }

    /// Adds a control message from the queue to the chain. A published word needs none if an immediate can
    /// tell it.
    fn add_queued_control(&mut self, kind: ControlKind) {
        if let ControlKind::Published { region, offset, word } = kind {
            let at = RemoteSpan { region: RegionId(region), offset };
            if self.publish_by_immediate(at, word) {
                return;
            }
            self.published = Some((at, word));
        }
        self.add_control(kind);
    }

    /// Lets the last write of the chain publish a word. Returns `false` if an immediate cannot tell it.
    #[inline]
    fn publish_by_immediate(&mut self, at: RemoteSpan, word: u64) -> bool {
        if let Some((last_at, last_word)) = &mut self.published
            && (self.owed, *last_at) == (Owed::Immediate, at)
            && let Ok(growth @ ..=Immediate::GROWTH_MAX) =
                u32::try_from(word.wrapping_sub(*last_word))
        {
            *last_word = word;
            self.add_immediate(growth);
            return true;
        }
        false
    }

    /// Lets the last write of the chain carry an immediate.
    #[inline]
    fn add_immediate(&mut self, growth: u32) {
        let counts = &mut self.counts;
        counts.controls_sent = counts.controls_sent.wrapping_add(1);
        // At most `CONTROL_DEPTH` slots were freed.
        let taken = counts.controls_freed().wrapping_sub(counts.reported_taken) as u8;
        counts.reported_taken = counts.controls_freed();
        self.pair.set_immediate(Immediate { taken, growth }.encode());
        self.owed = Owed::Nothing;
    }

    /// Adds a control message to the chain, with the counters as they are now.
    #[inline(never)]
    fn add_control(&mut self, kind: ControlKind) {
        let counts = &mut self.counts;
        counts.controls_sent = counts.controls_sent.wrapping_add(1);
        counts.reported_taken = counts.controls_freed();
        counts.reported_placed = counts.peer_placed;
        let control = ControlMessage {
            kind,
            taken: counts.reported_taken,
            signalled: counts.signalled,
            placed: counts.peer_placed,
        };

        // The slot is free: requests end in order, and at most `SEND_DEPTH` of them are unfinished.
        let offset =
            SENT_CONTROL_OFFSET + counts.controls_sent as usize % SEND_DEPTH * CONTROL_SLOT_BYTES;
        self.pair.buffers().put(offset, &control.encode());
        self.pair.add_control(offset);
        self.owed = Owed::Nothing;
        self.count_request(0);
        self.wants_report = true;
    }

    /// Adds the first queued write to the chain, or a piece of it, or asks the peer about it. Returns `None`
    /// if the write has to wait for room in the staging area.
    fn add_write(&mut self) -> Option<Owed> {
        let Some(Item::Write(first)) = self.queue.front_mut() else { return None };
        let region = first.to.region.0;
        let Some(remote) = self.remotes.get(&region).copied() else {
            if self.dropped_region == Some(region) {
                self.pop();
                // If the write has a token, its completion is reported like that of any other write.
                return Some(Owed::Control);
            }
            self.asked_region = Some(region);
            self.urgent.push_back(ControlKind::AskRegion { region });
            return Some(Owed::Nothing);
        };

        let Some(target) = remote.key(first.to.offset, first.len) else {
            // The write is out of bounds, so nothing more leaves. The peer takes the lane down, as if it had
            // received the write.
            self.asked_region = Some(region);
            self.urgent.push_back(ControlKind::OutOfBounds { region });
            return Some(Owed::Nothing);
        };
        if first.len == 0 {
            self.pop();
            return Some(Owed::Control);
        }

        let address = target.address + first.done as u64;
        let len = piece_len(address, first.len - first.done, PIECE_BYTES);
        let (source, offset, len) = match &first.data {
            Data::Staged { offset, .. } => (None, STAGING_OFFSET + offset + first.done, len),
            Data::Registered { source, offset } => {
                self.unreported.sources.push(Rc::clone(source));
                self.wants_report = true;
                (Some(&**source), offset + first.done, len)
            }
            Data::Bytes(_) | Data::Memory { .. } => {
                // If there is little room, a shorter piece leaves, but not a tiny one.
                let min_len = len.min(DIRECT_BYTES);
                let room = Some(self.staging.longest(min_len)).filter(|room| *room >= min_len)?;
                let len = piece_len(address, len, room);
                let offset = STAGING_OFFSET + self.staging.take(len)?;
                first.copy_to(self.pair.buffers(), offset, len);
                (None, offset, len)
            }
        };
        self.pair.add_write(source, offset, len, RemoteKey { address, ..target });

        let needs_control = first.token.is_some();
        first.done += len;
        if first.done >= first.len {
            self.pop();
        }
        self.count_request(len);
        Some(if needs_control { Owed::Control } else { Owed::Immediate })
    }

    /// Counts the last request of the chain, which writes this many bytes.
    #[inline]
    fn count_request(&mut self, bytes: usize) {
        self.unfinished_requests += 1;
        self.unreported.requests += 1;
        self.count_bytes(bytes);
    }

    #[inline]
    fn count_bytes(&mut self, bytes: usize) {
        self.unreported.bytes += bytes;
        if self.unreported.bytes >= REPORT_BYTES {
            self.end_batch();
        }
    }

    /// Lets the adapter report the last request of the chain, if there is one that it does not report yet.
    #[inline(never)]
    fn end_batch(&mut self) {
        if self.unreported.requests > 0 && self.pair.report_last() {
            self.unreported.staged_until = self.staged_until();
            if broken!(StagedBytesFreedBeforeReport) {
                self.staging.give_back(self.unreported.staged_until);
            }
            self.batches.push_back(std::mem::take(&mut self.unreported));
            self.wants_report = false;
        }
    }

    /// The position up to which `staging` is used by requests that were handed to the adapter. The room of
    /// writes that are still queued comes after this position.
    fn staged_until(&self) -> u64 {
        let position_before = |item: &Item| match item {
            Item::Write(QueuedWrite { data: Data::Staged { position_before, .. }, .. }) => {
                Some(*position_before)
            }
            Item::Write(_) | Item::Control(_) => None,
        };
        let first_queued = self.queue.iter().find_map(position_before);
        let first_queued = first_queued.filter(|_| !broken!(StagedBytesFreedWhileQueued));
        first_queued.unwrap_or_else(|| self.staging.position())
    }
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

impl Remote {
    /// Where a write at `offset` goes, if its `len` bytes are within the region.
    #[inline]
    fn key(&self, offset: u64, len: usize) -> Option<RemoteKey> {
        let fits = offset.checked_add(len as u64)? <= self.len;
        fits.then(|| RemoteKey { address: self.address + offset, rkey: self.rkey })
    }
}

impl Item {
    /// What the item adds to the queued bytes.
    pub(super) fn cost(&self) -> usize {
        match self {
            Self::Control(_) => ITEM_BYTES,
            Self::Write(write) => ITEM_BYTES + write.len,
        }
    }
}

impl Data {
    /// Whether the bytes have to be copied to `staging` before they leave.
    pub(super) const fn is_unstaged(&self) -> bool {
        matches!(self, Self::Bytes(_) | Self::Memory { .. })
    }
}

impl QueuedWrite {
    /// Copies the next `len` bytes to `offset` in the link's buffers.
    fn copy_to(&self, buffers: &OwnMemory, offset: usize, len: usize) {
        match &self.data {
            Data::Bytes(bytes) => {
                buffers.put(offset, &bytes[self.done..self.done + len]);
            }
            Data::Memory { memory, offset: begin } => {
                let mut bytes = Vec::with_capacity(len);
                memory::append_out(memory.words(), (begin + self.done) as u64, len, &mut bytes)
                    .expect("the source was checked when it was posted");
                buffers.put(offset, &bytes);
            }
            Data::Staged { .. } | Data::Registered { .. } => {}
        }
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
}
