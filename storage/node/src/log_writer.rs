//! Writes one log to its segment files. A node has two such writers: one for the log, and one for the state
//! log.

use std::collections::BTreeMap;
use std::io;

use halfmoon_log::limits::{IN_FLIGHT_MAX, WRITE_MAX_BYTES};
use halfmoon_log::{Log, Run, SegmentId, Write};
use halfmoon_reactor::AlignedBuffer;
use halfmoon_wire::broken;

use crate::NodeError;
use crate::disk::Disk;
use crate::host::{Fill, Helper, LogKind, Segment};
use crate::limits::LARGE_LEAST_BYTES;
use crate::stagger::Stagger;

/// The files of one log, and the writes to them that are under way.
pub(crate) struct LogWriter<F> {
    log: LogKind,
    files: BTreeMap<SegmentId, Segment<F>>,
    /// The newest segment that is prepared.
    newest: SegmentId,
    /// Whether the [`Helper`], which does slow work in the background, is preparing a segment.
    is_preparing: bool,
    /// Whether the next segment could not be prepared. Writes to the state store then wait for it.
    is_overdue: bool,
    stagger: Stagger,
    /// Buffers that are not in use.
    free_buffers: Vec<AlignedBuffer>,
    /// How many more buffers may be allocated. They are allocated on demand, because a node that is never
    /// busy needs only one.
    buffers_left: usize,
    /// The writes that are under way.
    writes: Vec<Write>,
    /// Whether a write is complete only once it is flushed.
    flushes: bool,
}

/// The token of a disk operation has two parts. The bits below this shift are the number of the operation.
/// The higher bits say which log is written, or that the operation is a read.
pub(crate) const TOKEN_SHIFT: u32 = 56;

impl<F: Clone> LogWriter<F> {
    pub(crate) fn new(
        log: LogKind,
        segments: Vec<Segment<F>>,
        flushes: bool,
        stagger: Stagger,
    ) -> Self {
        Self {
            log,
            newest: segments.last().map_or(SegmentId(0), |segment| segment.id),
            files: segments.into_iter().map(|segment| (segment.id, segment)).collect(),
            is_preparing: false,
            is_overdue: false,
            stagger,
            free_buffers: Vec::new(),
            buffers_left: IN_FLIGHT_MAX,
            writes: Vec::new(),
            flushes,
        }
    }

    /// The number of files.
    pub(crate) fn segment_count(&self) -> usize {
        self.files.len()
    }

    /// Whether all files bypass the page cache.
    pub(crate) fn is_direct(&self) -> bool {
        self.files.values().all(|segment| segment.direct)
    }

    /// Begins as many writes as possible. `lay_out` gets the newest prepared segment and a buffer, and puts
    /// the next write into the buffer.
    pub(crate) fn begin_writes(
        &mut self,
        disk: &mut impl Disk<File = F>,
        mut lay_out: impl FnMut(SegmentId, &mut [u8]) -> Option<Write>,
    ) {
        while let Some(mut buffer) = self.take_buffer() {
            let Some(write) = lay_out(self.newest, buffer.bytes_mut()) else {
                self.free_buffers.push(buffer);
                return;
            };
            let Some(segment) = self.files.get(&write.segment) else {
                unreachable!("a log writes only to prepared segments");
            };
            let token = (self.log as u64) << TOKEN_SHIFT | write.number;
            let flushes = self.flushes && !broken!(WriteNotDurable);
            disk.write(&segment.file, write.offset, buffer, write.len, flushes, token);
            self.writes.push(write);
        }
    }

    /// Returns a buffer, or `None` if all are in use.
    fn take_buffer(&mut self) -> Option<AlignedBuffer> {
        self.free_buffers.pop().or_else(|| {
            self.buffers_left = self.buffers_left.checked_sub(1)?;
            Some(AlignedBuffer::zeroed(WRITE_MAX_BYTES))
        })
    }

    /// Asks the helper for the log's next segment once that is due, and tells it how much should be ready.
    pub(crate) fn prepare_segment(
        &mut self,
        log: &Log,
        helper: &mut dyn Helper<F>,
    ) -> Result<(), NodeError> {
        let all = log.config().segment_bytes;
        let due = log.segment_due(self.stagger.within(all / 4..all / 2));
        let Some(due) = due.filter(|due| due.id > self.newest) else { return Ok(()) };

        helper.set_due(self.log, if self.is_overdue { all } else { due.ready_bytes });
        if !self.is_preparing {
            self.is_preparing = true;
            let has_large_values =
                self.log == LogKind::StateLog && log.mean_batch_bytes() >= LARGE_LEAST_BYTES as u64;
            helper.prepare(
                self.log,
                due.id,
                if has_large_values { Fill::Reserved } else { Fill::Zeros },
            )?;
        }
        Ok(())
    }

    /// Adds a segment that was prepared.
    pub(crate) fn add_segment(&mut self, segment: Segment<F>) {
        self.is_preparing = false;
        self.is_overdue = false;
        self.newest = self.newest.max(segment.id);
        self.files.insert(segment.id, segment);
    }

    /// Notes that the next segment could not be prepared. It is requested again later.
    pub(crate) const fn preparation_failed(&mut self) {
        self.is_preparing = false;
        self.is_overdue = true;
    }

    /// Whether a write is complete only once it is flushed.
    pub(crate) const fn flushes(&self) -> bool {
        self.flushes
    }

    /// Closes the file of a segment that the log has dropped.
    pub(crate) fn close_segment(&mut self, id: SegmentId) {
        self.files.remove(&id);
    }

    /// Handles the completion of a write. Returns its number, or 0 if no such write is under way. If the
    /// write has failed, some of it may be missing, and the node has to stop.
    pub(crate) fn finish_write(
        &mut self,
        number: u64,
        result: io::Result<usize>,
        buffer: AlignedBuffer,
    ) -> Result<u64, NodeError> {
        self.free_buffers.push(buffer);
        let Some(index) = self.writes.iter().position(|write| write.number == number) else {
            return Ok(0);
        };

        let write = self.writes.swap_remove(index);
        let source = match result {
            Ok(written) if written == write.len => return Ok(number),
            Ok(_) => io::Error::from(io::ErrorKind::WriteZero),
            Err(_) if broken!(FailedFlushCounts) => return Ok(number),
            Err(error) => error,
        };
        Err(NodeError::Flush { segment: write.segment, offset: write.offset, source })
    }

    /// The file that has this run of batches.
    pub(crate) fn file(&self, run: &Run) -> Option<F> {
        self.files.get(&run.segment).map(|segment| segment.file.clone())
    }
}
