//! Reads a log back when its node starts, and finds its end and any damage.
//!
//! Each batch continues the one before it. Where this *chain* breaks, there are two possible reasons: a crash
//! has interrupted a write, or the disk has lost something that was durable. In both cases valid batches may
//! follow, because several writes are under way at once and complete in any order. But each batch says which
//! batches were durable when it was given its place on disk. So a later batch can prove that the missing one
//! was durable, and that the disk is damaged.

use std::collections::VecDeque;

use halfmoon_wire::SeqNum;

use crate::batch::{Batch, BatchKind, SegmentId};
use crate::index::{Index, Run};
use crate::limits::BLOCK_BYTES;
use crate::log::{Contents, LogConfig, NextBatch, SegmentInfo};
use crate::safe_points::SafePoints;
use crate::summary::LogSummary;

/// A log that was read back. [`crate::Log::resume`] continues it.
#[derive(Clone, Debug)]
pub struct Recovered {
    pub(crate) summary: LogSummary,
    pub(crate) next: NextBatch,
    pub(crate) index: Index,
    pub(crate) safe_points: SafePoints,
    pub(crate) segments: VecDeque<SegmentInfo>,
}

/// The files of a log lack something that was flushed to them. This is not repaired, and the node must not
/// start, because others may count on the lost records.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "segment {} is damaged at byte {offset}: {what}. This node has lost a part of its log that it \
     had flushed. It does not start, because peers may count on that part. Check the disk. Then \
     start a node under a new number, on an empty directory, and run `halfmoon node replace OLD \
     NEW` with the two numbers. The new node copies log and state from the others",
    segment.0
)]
pub struct CorruptError {
    /// The segment.
    pub segment: SegmentId,
    /// The offset in the segment.
    pub offset: u64,
    /// What is wrong there.
    pub what: String,
}

/// Reads the segments of a log, from the oldest one on.
#[derive(Clone, Debug)]
pub struct Scan {
    config: LogConfig,
    summary: LogSummary,
    next: NextBatch,
    index: Index,
    safe_points: SafePoints,
    segments: VecDeque<SegmentInfo>,
    /// The last position before the oldest segment.
    before_oldest: SeqNum,
    /// Whether the chain of batches has ended. In later segments, the scan only looks for proof of damage.
    has_ended: bool,
}

impl Recovered {
    /// Returns the state of a new log, to which nothing was written yet.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            summary: LogSummary::default(),
            next: NextBatch {
                segment: SegmentId(1),
                offset: 0,
                last_number: 0,
                last_crc: 0,
                life: 0,
            },
            index: Index::default(),
            safe_points: SafePoints::default(),
            segments: VecDeque::new(),
        }
    }

    /// The state of the log apart from its records.
    #[must_use]
    pub const fn summary(&self) -> &LogSummary {
        &self.summary
    }

    /// The places of the records, in order. Records that were cut are left out.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = Run> + '_ {
        self.index.runs()
    }

    /// The segment of the next write. Files of later segments have nothing of the log.
    #[must_use]
    pub const fn segment(&self) -> SegmentId {
        self.next.segment
    }

    /// The offset of the next write in that segment.
    #[must_use]
    pub const fn offset(&self) -> u64 {
        self.next.offset
    }

    /// Whether nothing was ever written to the log.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.next.last_number == 0
    }
}

impl Scan {
    /// Begins to read a log with these settings.
    #[must_use]
    pub fn new(config: LogConfig) -> Self {
        let Recovered { summary, next, index, safe_points, segments } = Recovered::empty();
        Self {
            config,
            summary,
            next,
            index,
            safe_points,
            segments,
            before_oldest: SeqNum::ZERO,
            has_ended: false,
        }
    }

    /// Reads the next segment from its bytes. `visit` is called with every batch that belongs to the log, in
    /// order, except for the first one of the segment.
    pub fn segment(
        &mut self,
        id: SegmentId,
        bytes: &[u8],
        mut visit: impl FnMut(&Batch<'_>),
    ) -> Result<(), CorruptError> {
        if !self.has_ended {
            self.follow_chain(id, bytes, &mut visit)?;
        }
        let chain_end = if self.next.segment == id { self.next.offset } else { 0 };
        let rest = usize::try_from(chain_end).ok().and_then(|end| bytes.get(end..));
        self.look_for_damage(id, rest.unwrap_or_default())
    }

    /// The number of the last batch that was found to belong to the log.
    #[must_use]
    pub const fn last_batch(&self) -> u64 {
        self.next.last_number
    }

    /// Returns the log, after its last segment was read.
    pub fn finish(self) -> Result<Recovered, CorruptError> {
        let oldest = self.segments.front().map_or(self.next.segment, |oldest| oldest.id);
        if self.before_oldest > self.summary.trimmed {
            return Err(CorruptError {
                segment: oldest,
                offset: 0,
                what: format!(
                    "the segments before it are missing, with positions up to {}; only those up \
                     to {} were trimmed",
                    self.before_oldest, self.summary.trimmed
                ),
            });
        }

        let Self { summary, next, index, safe_points, segments, .. } = self;
        Ok(Recovered { summary, next, index, safe_points, segments })
    }

    /// Applies the batches of a segment, as far as they continue the chain.
    fn follow_chain(
        &mut self,
        id: SegmentId,
        bytes: &[u8],
        visit: &mut impl FnMut(&Batch<'_>),
    ) -> Result<(), CorruptError> {
        let Some(start) = self.parse_start(id, bytes)? else {
            self.has_ended = true;
            return Ok(());
        };

        self.next.segment = id;
        self.next.offset = 0;
        let first_batch = start.place.number;
        self.segments.push_back(SegmentInfo { id, first_batch, highest: SeqNum::ZERO });
        self.move_past(&start);

        let mut offset = start.disk_bytes();
        while let Some(batch) = bytes.get(offset..).and_then(|rest| self.parse_next(id, rest)) {
            self.apply(&batch, offset as u64)?;
            visit(&batch);
            self.move_past(&batch);
            offset += batch.disk_bytes();
        }

        Ok(())
    }

    /// Parses the first batch of a segment. `None` if the chain ends before it.
    fn parse_start<'a>(
        &mut self,
        id: SegmentId,
        bytes: &'a [u8],
    ) -> Result<Option<Batch<'a>>, CorruptError> {
        let corrupt = |what: &str| CorruptError { segment: id, offset: 0, what: what.to_owned() };
        let start = Batch::parse(self.config.id, id, bytes)
            .filter(|batch| batch.info.kind == BatchKind::Start);

        if !self.segments.is_empty() {
            let Some(start) = start.filter(|start| self.continues(start)) else { return Ok(None) };
            return match LogSummary::parse(start.body) {
                Some(found) if found == self.summary => Ok(Some(start)),
                Some(_) | None => Err(corrupt("its summary contradicts the log before it")),
            };
        }

        let Some(start) = start else {
            // This is the oldest segment. In segment 1, a crash may have interrupted the very first write of
            // the log. Any other segment became the oldest only after its first batch was durable.
            return if id == SegmentId(1) {
                Ok(None)
            } else {
                Err(corrupt("the oldest segment has no valid start"))
            };
        };

        if id == SegmentId(1) && !self.continues(&start) {
            return Err(corrupt("the first segment's start does not begin the chain"));
        }

        self.summary =
            LogSummary::parse(start.body).ok_or_else(|| corrupt("its summary does not parse"))?;
        self.before_oldest = self.summary.end;
        Ok(Some(start))
    }

    /// Parses a batch after the first one of a segment. `None` if the chain ends before it.
    fn parse_next<'a>(&self, id: SegmentId, bytes: &'a [u8]) -> Option<Batch<'a>> {
        Batch::parse(self.config.id, id, bytes)
            .filter(|batch| self.continues(batch) && batch.info.kind != BatchKind::Start)
    }

    /// Whether the batch continues the chain.
    const fn continues(&self, batch: &Batch<'_>) -> bool {
        batch.place.number == self.next.last_number + 1
            && batch.place.previous == self.next.last_crc
            && batch.place.life >= self.next.life
    }

    /// Makes this batch the end of the chain.
    const fn move_past(&mut self, batch: &Batch<'_>) {
        self.next.last_number = batch.place.number;
        self.next.last_crc = batch.crc;
        self.next.life = batch.place.life;
        self.next.offset += batch.disk_bytes() as u64;
    }

    /// Applies a batch to the state of the log, and adds its records to the index.
    fn apply(&mut self, batch: &Batch<'_>, offset: u64) -> Result<(), CorruptError> {
        let segment = self.next.segment;
        let corrupt = |what: String| CorruptError { segment, offset, what };
        if batch.info.kind != BatchKind::Records {
            self.summary.apply(&batch.info).map_err(|error| corrupt(error.to_string()))?;
            if let Some(last) = batch.info.last_kept() {
                self.index.cut(last);
                self.safe_points.cut(last);
            }
            return Ok(());
        }

        let (first, last) = (batch.info.first, batch.info.last);
        if first != self.summary.end.next() || last < first {
            let end = self.summary.end;
            return Err(corrupt(format!("batch {first}..={last} cannot follow {end}")));
        }

        match self.config.contents {
            Contents::Opaque => self.summary.end = last,
            Contents::Records => {
                let checked =
                    self.summary.check(batch.body).map_err(|error| corrupt(error.to_string()))?;
                if checked.last != last {
                    return Err(corrupt(format!("a batch does not end with record {last}")));
                }
                self.summary.extend(&checked);
                self.safe_points.extend(&checked.safe_points);
                let bytes = batch.disk_bytes() as u64;
                self.index.add(Run { first, last, segment, offset, bytes });
            }
        }

        if let Some(current) = self.segments.back_mut() {
            current.highest = current.highest.max(last);
        }

        Ok(())
    }

    /// Searches the bytes after the end of the chain for a batch which proves that the next batch of the
    /// chain was durable.
    fn look_for_damage(&self, id: SegmentId, bytes: &[u8]) -> Result<(), CorruptError> {
        let missing = self.next.last_number + 1;
        let mut offset = 0;
        while let Some(rest) = bytes.get(offset..).filter(|rest| !rest.is_empty()) {
            let Some(batch) = Batch::parse(self.config.id, id, rest) else {
                offset += BLOCK_BYTES;
                continue;
            };
            if batch.place.durable >= missing {
                return Err(CorruptError {
                    segment: self.next.segment,
                    offset: self.next.offset,
                    what: format!(
                        "batch {missing} does not read back, but batch {} in segment {} says \
                         that it was flushed",
                        batch.place.number, id.0
                    ),
                });
            }

            offset += batch.disk_bytes();
        }

        Ok(())
    }
}
