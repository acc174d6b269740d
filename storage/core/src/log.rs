//! The writing side of a log.
//!
//! The log accepts *changes*: records, or for example a promise or a trim. Each change becomes one batch on
//! disk, in three steps:
//!
//! 1. It is *accepted*: it waits in a queue.
//! 2. It is *laid out*: its batch has a place on disk, and the shell (the code that does the I/O) was told to
//!    write it.
//! 3. It is *durable*: its write is complete, and so are all writes before it. The shell may report writes in
//!    any order.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use halfmoon_wire::{Epoch, EpochStart, SafePoint, SeqNum, broken};

use crate::batch::{
    BATCH_HEADER_BYTES, BatchInfo, BatchKind, LogId, Place, SegmentId, batch_bytes, encode,
};
use crate::index::{Index, Run};
use crate::limits::{
    BATCH_BODY_MAX_BYTES, BLOCK_BYTES, IN_FLIGHT_MAX, JOINED_ENTRIES_MAX_BYTES, QUEUE_MAX_BYTES,
    WRITE_MAX_BYTES,
};
use crate::recover::Recovered;
use crate::safe_points::SafePoints;
use crate::summary::{Checked, LogSummary};
use crate::tail::{SharedRecords, Tail};

/// The contents of a log's batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contents {
    /// Records of the cluster's log. They are checked and indexed, and their epochs are noted.
    Records,
    /// Entries that only the owner of the log understands. They are numbered from 1, and these numbers take
    /// the place of positions.
    Opaque,
}

/// The settings of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// The id of the log, which is in every batch.
    pub id: LogId,
    /// The size of a segment in bytes, a multiple of [`BLOCK_BYTES`].
    pub segment_bytes: u64,
    /// What the batches of the log contain.
    pub contents: Contents,
    /// How many bytes of the newest records are kept in memory.
    pub tail_bytes: usize,
}

/// The number of an accepted change, counted from 1 since the start of the node. The caller can compare it
/// with [`Durable::ticket`], to learn whether the change is durable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Ticket(pub u64);

/// The durable part of a log.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Durable {
    /// The number of the last durable batch.
    pub number: u64,
    /// The last durable change.
    pub ticket: Ticket,
    /// The last position of the log after that change.
    pub end: SeqNum,
    /// The last trimmed position after that change.
    pub trimmed: SeqNum,
}

/// A write for the shell. When it is complete, the shell passes its `number` to [`Log::completed`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Write {
    /// The segment.
    pub segment: SegmentId,
    /// The offset in the segment, a multiple of [`BLOCK_BYTES`].
    pub offset: u64,
    /// The length in bytes, a multiple of [`BLOCK_BYTES`].
    pub len: usize,
    /// The number of the last batch in the write.
    pub number: u64,
}

/// Where some bytes lie on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Extent {
    /// The segment.
    pub segment: SegmentId,
    /// The offset in the segment.
    pub offset: u32,
    /// The length in bytes.
    pub len: u32,
}

impl Extent {
    /// The offsets in the segment.
    #[must_use]
    pub const fn range(self) -> Range<usize> {
        self.offset as usize..self.offset as usize + self.len as usize
    }
}

/// A segment that should be prepared ([`Log::segment_due`]).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentDue {
    /// The segment.
    pub id: SegmentId,
    /// How much of its file should be ready by now. Otherwise, the log may have to wait for it.
    pub ready_bytes: u64,
}

/// A log that is being written.
#[derive(Clone, Debug)]
pub struct Log {
    config: LogConfig,
    /// The state of the log with all accepted changes.
    accepted: LogSummary,
    /// The state of the log with all changes that are laid out.
    laid_out: LogSummary,
    /// The accepted changes that are not laid out yet.
    queue: VecDeque<Change>,
    /// Bytes of the records in `queue`.
    queued_bytes: usize,
    last_ticket: Ticket,
    next: NextBatch,
    /// The writes that are not durable yet, in the order in which they were laid out.
    writes: VecDeque<PendingWrite>,
    durable: Durable,
    index: Index,
    tail: Tail,
    safe_points: SafePoints,
    /// The segments in use, the oldest first.
    segments: VecDeque<SegmentInfo>,
    /// The kind of the last change that was laid out.
    last_kind: BatchKind,
    /// See [`Self::last_extents`].
    last_extents: Vec<(u64, Extent)>,
}

/// Where the next batch goes, and which one is before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NextBatch {
    pub(crate) segment: SegmentId,
    /// The offset in the segment. If it is 0, the segment still needs its first batch.
    pub(crate) offset: u64,
    /// The number of the batch before.
    pub(crate) last_number: u64,
    /// The checksum of the batch before.
    pub(crate) last_crc: u32,
    /// How often the node was started.
    pub(crate) life: u64,
}

/// A segment in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentInfo {
    pub(crate) id: SegmentId,
    /// The number of the segment's first batch.
    pub(crate) first_batch: u64,
    /// The highest position that was ever in the segment.
    pub(crate) highest: SeqNum,
}

/// An accepted change that is not laid out yet.
#[derive(Clone, Debug)]
struct Change {
    info: BatchInfo,
    /// What the records add to the log.
    checked: Checked,
    body: Body,
}

/// The records or the entries of a change.
#[derive(Clone, Default, Debug)]
struct Body {
    /// The head of each entry, and the part that is shared with the caller. A log of records has none.
    parts: Vec<[Bytes; 2]>,
    /// The bytes after those.
    rest: BytesMut,
    len: usize,
}

impl Body {
    fn push(&mut self, own: BytesMut, shared: Option<Bytes>) {
        self.len += own.len();
        self.rest.unsplit(own);
        if let Some(shared) = shared {
            self.len += shared.len();
            self.parts.push([self.rest.split().freeze(), shared]);
        }
    }
}

/// A write that the shell was told to do.
#[derive(Clone, Copy, Debug)]
struct PendingWrite {
    /// The durable part of the log once this write and all before it are complete.
    durable_after: Durable,
    len: usize,
    is_complete: bool,
}

/// The ticket of the [`BatchKind::Open`] batch, which is the first change after each start of the node.
const OPEN: Ticket = Ticket(1);

impl Log {
    /// Continues a log after its recovery. The first change is a batch of the kind [`BatchKind::Open`].
    /// Nothing else is laid out before that batch is durable.
    #[must_use]
    pub fn resume(config: LogConfig, recovered: Recovered) -> Self {
        let Recovered { summary, next, index, safe_points, segments } = recovered;
        let durable = Durable {
            number: next.last_number,
            ticket: Ticket(0),
            end: summary.end,
            trimmed: summary.trimmed,
        };

        let mut log = Self {
            config,
            accepted: summary.clone(),
            laid_out: summary,
            queue: VecDeque::new(),
            queued_bytes: 0,
            last_ticket: Ticket(0),
            next: NextBatch { life: next.life + 1, ..next },
            writes: VecDeque::with_capacity(IN_FLIGHT_MAX),
            durable,
            index,
            tail: Tail::new(config.tail_bytes),
            safe_points,
            segments,
            last_kind: BatchKind::Open,
            last_extents: Vec::new(),
        };
        log.accept(BatchKind::Open, Epoch(0), SeqNum::ZERO);
        log
    }

    /// The settings of the log.
    #[must_use]
    pub const fn config(&self) -> &LogConfig {
        &self.config
    }

    /// The state of the log with all accepted changes.
    #[must_use]
    pub const fn accepted(&self) -> &LogSummary {
        &self.accepted
    }

    /// The durable part of the log.
    #[must_use]
    pub const fn durable(&self) -> Durable {
        self.durable
    }

    /// The last accepted change.
    #[must_use]
    pub const fn last_ticket(&self) -> Ticket {
        self.last_ticket
    }

    /// How many bytes of records are accepted and not laid out.
    #[must_use]
    pub const fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Whether there is no room for more records.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.queued_bytes >= QUEUE_MAX_BYTES
    }

    /// Whether all accepted changes are durable.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.writes.is_empty()
    }

    /// Whether the log needs a mark ([`Self::mark`]): all changes are durable, but no batch on disk says so
    /// about the last ones.
    #[must_use]
    pub fn needs_mark(&self) -> bool {
        self.is_idle() && !matches!(self.last_kind, BatchKind::Open | BatchKind::Mark)
    }

    /// The next segment that has to be prepared: the one after the current segment, or the current one if
    /// nothing is in it yet.
    #[must_use]
    pub const fn segment_wanted(&self) -> SegmentId {
        if self.next.offset == 0 { self.next.segment } else { SegmentId(self.next.segment.0 + 1) }
    }

    /// Says whether [`Self::segment_wanted`] should be prepared now, and how much of it should be ready. The
    /// preparation begins once `begin_at` bytes of the current segment are used, which is at most half of it.
    /// It keeps step with the log, so that it has ended when three quarters are used.
    #[must_use]
    pub fn segment_due(&self, begin_at: u64) -> Option<SegmentDue> {
        let (used, all) = (self.next.offset, self.config.segment_bytes);
        let end_at = all - all / 4;
        let needed = self.queue.front().map_or(0, |change| batch_bytes(change.body.len));
        let ready_bytes = if used == 0 || used >= end_at || !self.fits_segment(needed) {
            all
        } else {
            used.checked_sub(begin_at)? * all / (end_at - begin_at)
        };
        Some(SegmentDue { id: self.segment_wanted(), ready_bytes })
    }

    /// The mean size of the batches in the current segment.
    #[must_use]
    pub fn mean_batch_bytes(&self) -> u64 {
        let batches = self.segments.back().map(|it| self.next.last_number + 1 - it.first_batch);
        batches.and_then(|batches| self.next.offset.checked_div(batches)).unwrap_or(0)
    }

    /// Accepts records, or opaque entries, that follow the end of the log. `checked` describes them. If the
    /// last change in the queue is of the same kind and has room, they join it, and get its ticket.
    ///
    /// # Panics
    /// If `bytes` is longer than [`Self::body_max`].
    pub fn append(&mut self, epoch: Epoch, checked: Checked, bytes: &[u8]) -> Ticket {
        self.append_parts(epoch, checked, bytes, None)
    }

    /// Accepts an opaque entry, which consists of `head` and `shared`. The second part is copied only when it
    /// is laid out.
    ///
    /// # Panics
    /// If the entry is longer than [`Self::body_max`], or this is a log of records.
    pub fn append_entry(&mut self, head: &[u8], shared: Bytes) -> Ticket {
        assert_eq!(self.config.contents, Contents::Opaque, "the tail has records in one piece");
        self.append_parts(Epoch(0), Checked::opaque(self.accepted.end.next()), head, Some(shared))
    }

    fn append_parts(
        &mut self,
        epoch: Epoch,
        checked: Checked,
        bytes: &[u8],
        shared: Option<Bytes>,
    ) -> Ticket {
        let len = bytes.len() + shared.as_ref().map_or(0, Bytes::len);
        assert!(len <= self.body_max(), "the caller splits what is longer than a batch");

        let first = self.accepted.end.next();
        self.accepted.extend(&checked);
        self.safe_points.extend(&checked.safe_points);
        self.queued_bytes += len;
        let body_max = match self.config.contents {
            Contents::Records => self.body_max(),
            Contents::Opaque => self.body_max().min(JOINED_ENTRIES_MAX_BYTES),
        };
        let own = self.tail.copy_in(bytes);

        if let Some(last) = self.queue.back_mut()
            && last.info.kind == BatchKind::Records
            && last.info.epoch == epoch
            && last.body.len + len <= body_max
        {
            last.info.last = checked.last;
            last.checked.last = checked.last;
            last.checked.starts.extend(checked.starts);
            last.body.push(own, shared);
            return self.last_ticket;
        }

        let info = BatchInfo { kind: BatchKind::Records, epoch, first, last: checked.last };
        let mut body = Body::default();
        body.push(own, shared);
        self.enqueue(Change { info, checked, body })
    }

    /// The longest body of a batch in this log.
    #[must_use]
    pub fn body_max(&self) -> usize {
        // The batch has to fit into a segment behind the first batch, which holds the summary of the log. The
        // summary grows if more epochs begin before it is laid out. One extra block has room for 256 of them.
        let summary_len = self.accepted.encoded_len().max(self.laid_out.encoded_len());
        let first_batch = batch_bytes(summary_len) + BLOCK_BYTES;
        let segment = usize::try_from(self.config.segment_bytes).unwrap_or(usize::MAX);
        segment.saturating_sub(first_batch + BATCH_HEADER_BYTES).min(BATCH_BODY_MAX_BYTES)
    }

    /// Removes the records after `to`, because the log of `epoch` lacks them. The log must not end before
    /// `to`.
    pub fn cut(&mut self, epoch: Epoch, to: SeqNum) -> Ticket {
        self.accept(BatchKind::Cut, epoch, to)
    }

    /// Removes all records, and lets the log begin again after `start`. `start` must not be before the last
    /// trimmed position. `epoch_start` is the start of the epoch to which the record at `start` belongs.
    pub fn begin(&mut self, start: SeqNum, epoch_start: EpochStart) -> Ticket {
        let EpochStart { epoch, first } = epoch_start;
        self.accept_info(BatchInfo { kind: BatchKind::Begin, epoch, first, last: start })
    }

    /// Promises to accept nothing of an epoch before `epoch`.
    pub fn promise(&mut self, epoch: Epoch) -> Ticket {
        if broken!(SealNotPersisted) {
            self.accepted.promised = self.accepted.promised.max(epoch);
            return self.last_ticket;
        }
        self.accept(BatchKind::Promise, epoch, SeqNum::ZERO)
    }

    /// Trims the log up to `to`.
    pub fn trim(&mut self, to: SeqNum) -> Ticket {
        self.accept(BatchKind::Trim, Epoch(0), to)
    }

    /// Notes how far the log is folded. Records that are not folded yet stay in memory for longer.
    pub fn note_folded(&mut self, seq: SeqNum) {
        self.tail.note_folded(seq);
    }

    /// Accepts a *mark*: an empty batch that says on disk that everything before it is durable. For that, no
    /// write may be under way when the mark is laid out. Without a mark, damage to the last batches would
    /// look like writes that a crash has interrupted.
    pub fn mark(&mut self) -> Ticket {
        self.accept(BatchKind::Mark, Epoch(0), SeqNum::ZERO)
    }

    /// Lays out the next write in `out`, which has at least [`WRITE_MAX_BYTES`]. `None` if nothing is queued,
    /// if too many writes are under way, or if the write needs a segment after `ready`, the newest prepared
    /// one.
    pub fn next_write(&mut self, ready: SegmentId, out: &mut [u8]) -> Option<Write> {
        self.next_write_within(usize::MAX, ready, out)
    }

    /// Like [`Self::next_write`], but no batch is added once `window` bytes are under way.
    pub fn next_write_within(
        &mut self,
        window: usize,
        ready: SegmentId,
        out: &mut [u8],
    ) -> Option<Write> {
        // The `Open` batch has a write of its own, and the next write waits until that is durable.
        let is_opening = self.durable.ticket < OPEN && !self.writes.is_empty();
        if self.writes.len() >= IN_FLIGHT_MAX || is_opening {
            return None;
        }

        let needed = batch_bytes(self.queue.front()?.body.len);
        let under_way: usize = self.writes.iter().map(|write| write.len).sum();
        if under_way >= window {
            return None;
        }
        assert!(
            out.len() >= WRITE_MAX_BYTES,
            "the first batch of a segment and the longest other one fit"
        );

        // Begin a new segment if necessary.
        let mut len = 0;
        if self.next.offset == 0 || !self.fits_segment(needed) {
            let segment = self.segment_wanted();
            if segment > ready {
                return None;
            }
            self.next.segment = segment;
            self.next.offset = 0;
            len = self.lay_out_summary(out);
        }

        // Add as many changes as fit.
        self.last_extents.clear();
        let (segment, offset) = (self.next.segment, self.next.offset - len as u64);
        while let Some(change) = self.queue.front() {
            let needed = batch_bytes(change.body.len);
            if len + needed > out.len() || !self.fits_segment(needed) {
                break;
            }
            len += self.lay_out_change(&mut out[len..]);
            if self.last_laid_out() == OPEN || under_way + len >= window {
                break;
            }
        }

        let durable_after = Durable {
            number: self.next.last_number,
            ticket: self.last_laid_out(),
            end: self.laid_out.end,
            trimmed: self.laid_out.trimmed,
        };
        self.writes.push_back(PendingWrite { durable_after, len, is_complete: false });
        Some(Write { segment, offset, len, number: self.next.last_number })
    }

    /// The numbers of the entries in the last write that was laid out, and where their shared parts lie
    /// ([`Self::append_entry`]).
    #[must_use]
    pub fn last_extents(&self) -> &[(u64, Extent)] {
        &self.last_extents
    }

    /// Notes that the write with this number ([`Write::number`]) is complete. Returns whether the durable
    /// part of the log has grown.
    pub fn completed(&mut self, number: u64) -> bool {
        let has_number = |write: &&mut PendingWrite| write.durable_after.number == number;
        if let Some(write) = self.writes.iter_mut().find(has_number) {
            write.is_complete = true;
        }

        let before = self.durable.number;
        while let Some(write) = self.writes.front().filter(|write| write.is_complete) {
            self.durable = write.durable_after;
            self.writes.pop_front();
        }

        self.durable.number > before
    }

    /// Returns the newest safe point that a record up to `upto` names.
    #[must_use]
    pub fn safe_point(&self, upto: SeqNum) -> Option<SafePoint> {
        self.safe_points.find(upto)
    }

    /// Returns the records from `from` to `upto` from memory, without copying them: at least one, and further
    /// ones as long as all of them have at most `max_bytes`. `None` if the record at `from` has to be read
    /// from disk.
    #[must_use]
    pub fn read_tail(&self, from: SeqNum, upto: SeqNum, max_bytes: usize) -> Option<SharedRecords> {
        self.tail.read(from, upto, max_bytes)
    }

    /// Finds the place of a record on disk, if it is laid out. The run may go on with later records, up to a
    /// size of `bytes_max`.
    #[must_use]
    pub fn find(&self, seq: SeqNum, bytes_max: u64) -> Option<Run> {
        self.index.find(seq, bytes_max)
    }

    /// The first position that is on disk. Its record may be trimmed already. `None` if there are no records.
    #[must_use]
    pub fn first(&self) -> Option<SeqNum> {
        self.index.first()
    }

    /// The number of segments that can be dropped, from the oldest on. All records of such a segment are
    /// trimmed, and this is durable.
    #[must_use]
    pub fn trimmed_segments(&self) -> usize {
        // A segment also has promises and epochs. The first batch of the next segment repeats them. So a
        // segment can be dropped only once that batch is durable.
        let is_trimmed = |(segment, next): &(&SegmentInfo, &SegmentInfo)| {
            segment.highest <= self.durable.trimmed && next.first_batch <= self.durable.number
        };
        self.segments.iter().zip(self.segments.iter().skip(1)).take_while(is_trimmed).count()
    }

    /// Drops the oldest segment, and returns its id. `None` if it has records that are not trimmed, or
    /// records after `keep_after`. Those are kept for members that lag behind.
    pub fn drop_segment(&mut self, keep_after: SeqNum) -> Option<SegmentId> {
        let oldest = *self.segments.front()?;
        if oldest.highest > keep_after || self.trimmed_segments() == 0 {
            return None;
        }
        self.segments.pop_front();
        self.index.forget_before(SegmentId(oldest.id.0 + 1));
        Some(oldest.id)
    }

    /// Accepts a change without records.
    fn accept(&mut self, kind: BatchKind, epoch: Epoch, last: SeqNum) -> Ticket {
        self.accept_info(BatchInfo { kind, epoch, first: SeqNum::ZERO, last })
    }

    /// Applies a change without records to the accepted state, and queues it.
    fn accept_info(&mut self, info: BatchInfo) -> Ticket {
        self.accepted
            .apply(&info)
            .expect("a cut is within the log, and no log begins before its trimmed position");
        if let Some(last) = info.last_kept() {
            self.safe_points.cut(last);
        }
        self.enqueue(Change { info, checked: Checked::default(), body: Body::default() })
    }

    fn enqueue(&mut self, change: Change) -> Ticket {
        self.queue.push_back(change);
        self.last_ticket.0 += 1;
        self.last_ticket
    }

    /// The last change that was laid out. Changes are laid out in the order of their tickets.
    fn last_laid_out(&self) -> Ticket {
        Ticket(self.last_ticket.0 - self.queue.len() as u64)
    }

    /// Whether the current segment has room for a batch of this size.
    const fn fits_segment(&self, bytes: usize) -> bool {
        self.next.offset + bytes as u64 <= self.config.segment_bytes
    }

    /// Lays out the first batch of a segment. Returns its length.
    fn lay_out_summary(&mut self, out: &mut [u8]) -> usize {
        let mut body = Vec::new();
        self.laid_out.encode(&mut body);
        let info = BatchInfo {
            kind: BatchKind::Start,
            epoch: self.laid_out.promised,
            first: SeqNum::ZERO,
            last: self.laid_out.end,
        };

        let (id, first_batch) = (self.next.segment, self.next.last_number + 1);
        self.segments.push_back(SegmentInfo { id, first_batch, highest: SeqNum::ZERO });
        self.lay_out_batch(&info, [&body[..]], body.len(), out)
    }

    /// Lays out the first change of the queue. Returns the length of its batch.
    fn lay_out_change(&mut self, out: &mut [u8]) -> usize {
        let Some(Change { info, checked, body }) = self.queue.pop_front() else { return 0 };
        let (segment, offset) = (self.next.segment, self.next.offset);
        self.last_kind = info.kind;
        let parts = body.parts.iter().flatten().map(|part| &part[..]).chain([&body.rest[..]]);
        let len = self.lay_out_batch(&info, parts, body.len, out);

        if info.kind != BatchKind::Records {
            self.laid_out.apply(&info).expect("the change was checked when it was accepted");
            if let Some(last) = info.last_kept() {
                self.index.cut(last);
                self.tail.cut(last);
            }
            return len;
        }

        self.queued_bytes -= body.len;
        self.laid_out.extend(&checked);
        if let Some(current) = self.segments.back_mut() {
            current.highest = current.highest.max(info.last);
        }

        let narrow = |bytes: u64| u32::try_from(bytes).expect("a segment has at most 1 GiB");
        let mut end = offset + BATCH_HEADER_BYTES as u64;
        for (entry, [head, shared]) in (info.first.0..).zip(&body.parts) {
            let start = end + head.len() as u64;
            end = start + shared.len() as u64;
            let extent = Extent { segment, offset: narrow(start), len: narrow(end - start) };
            self.last_extents.push((entry, extent));
        }

        if self.config.contents == Contents::Records {
            let (first, last) = (info.first, info.last);
            self.index.add(Run { first, last, segment, offset, bytes: len as u64 });
            self.tail.add(first, last, body.rest.freeze());
        }
        len
    }

    /// Gives a batch the next place, and encodes it. Returns its length.
    fn lay_out_batch<'a>(
        &mut self,
        info: &BatchInfo,
        body: impl IntoIterator<Item = &'a [u8]>,
        body_len: usize,
        out: &mut [u8],
    ) -> usize {
        self.next.last_number += 1;
        let place = Place {
            log: self.config.id,
            segment: self.next.segment,
            number: self.next.last_number,
            life: self.next.life,
            durable: self.durable.number,
            previous: self.next.last_crc,
        };

        self.next.last_crc = encode(&place, info, body, out);
        let len = batch_bytes(body_len);
        self.next.offset += len as u64;
        len
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Scan;

    const SEGMENT_BYTES: u64 = 64 * BLOCK_BYTES as u64;

    /// A log that has used this many blocks of its first segment, which has 64.
    fn log_with_blocks(blocks: u64) -> Log {
        let (id, contents) = (LogId(1), Contents::Opaque);
        let config = LogConfig { id, segment_bytes: SEGMENT_BYTES, contents, tail_bytes: 0 };
        let mut log = Log::resume(config, Scan::new(config).finish().unwrap());
        let mut out = vec![0; WRITE_MAX_BYTES];
        while log.next.offset < blocks * BLOCK_BYTES as u64 {
            if log.is_idle() {
                log.mark();
            }
            let write = log.next_write(SegmentId(1), &mut out).unwrap();
            log.completed(write.number);
        }
        log
    }

    /// How many blocks of the second segment should be ready, if its preparation begins at block 16.
    fn ready_blocks(log: &Log) -> Option<u64> {
        let due = log.segment_due(SEGMENT_BYTES / 4)?;
        assert_eq!(due.id, SegmentId(2));
        Some(due.ready_bytes / BLOCK_BYTES as u64)
    }

    #[test]
    fn the_next_segment_keeps_step_with_the_log_and_is_ready_before_it_is_needed() {
        let ready = [15, 16, 32, 47, 48, 64].map(|used| ready_blocks(&log_with_blocks(used)));
        assert_eq!(ready, [None, Some(0), Some(32), Some(62), Some(64), Some(64)]);
    }

    #[test]
    fn all_of_the_next_segment_is_due_once_a_batch_waits_for_it() {
        let mut log = log_with_blocks(10);
        log.append(Epoch(0), Checked::opaque(SeqNum(1)), &vec![0; 55 * BLOCK_BYTES]);
        assert_eq!(ready_blocks(&log), Some(64));
    }
}
