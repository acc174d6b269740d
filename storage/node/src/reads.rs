//! Reads the log, for peers and for this node. Records in memory are returned at once. Others are read from
//! disk, a few reads at a time.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use halfmoon_log::limits::{BLOCK_BYTES, DISK_BYTES_PER_REQUESTED_BYTE, READ_MAX_BYTES};
use halfmoon_log::{LogState, ReadAnswer, ReadPlan, Replica, Run, extract};
use halfmoon_reactor::AlignedBuffer;
use halfmoon_transport::LaneId;
use halfmoon_wire::limits::MESSAGE_MAX_BYTES;
use halfmoon_wire::{Epoch, Message, SeqNum};

use crate::NodeError;
use crate::disk::Disk;
use crate::lanes::{Lanes, RequestId};
use crate::limits::{MESSAGE_HEAD_BYTES, READS_MAX, READS_WAITING_MAX};
use crate::log_writer::{LogWriter, TOKEN_SHIFT};
use crate::metrics::{Metrics, add};

/// The origin of a request for records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Requester {
    /// A peer.
    Peer(RequestId),
    /// This node, to fold the records.
    Fold,
    /// This node, to search the records for its copy of the state.
    Copy,
}

/// A request for records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRequest {
    pub(crate) requester: Requester,
    /// The epoch that the requester is in.
    pub(crate) epoch: Epoch,
    /// The state in which the requester needs this node's log to be.
    pub(crate) log_state: LogState,
    /// The first position to read.
    pub(crate) from: SeqNum,
    pub(crate) max_bytes: u32,
}

/// The answer to a request of this node.
#[derive(Debug)]
pub(crate) enum OwnAnswer {
    Records(Vec<u8>),
    /// The epoch has ended, or too many reads wait for the disk. The request has to be repeated.
    Refused,
}

/// The requests that wait for the disk.
#[derive(Default)]
pub(crate) struct Reads {
    waiting: VecDeque<ReadRequest>,
    /// The reads from disk that are under way, by their numbers.
    active: BTreeMap<u64, ActiveRead>,
    last_number: u64,
    free_buffers: Vec<AlignedBuffer>,
    /// The answer to the request for records to fold, once there is one.
    fold_answer: Option<OwnAnswer>,
    /// The same for the records to search.
    copy_answer: Option<OwnAnswer>,
}

/// A read from disk that is under way.
struct ActiveRead {
    request: ReadRequest,
    /// What is being read.
    run: Run,
}

/// The high bits of the token of a read from disk ([`TOKEN_SHIFT`]). The token of a write has the number of
/// its log there ([`LogKind`](crate::LogKind)).
pub(crate) const READ_KIND: u64 = 2;

impl Reads {
    /// Answers a request from memory, or lets it wait for the disk. If too many wait, the request is refused,
    /// and a peer then asks another node.
    pub(crate) fn ask(
        &mut self,
        mut request: ReadRequest,
        replica: &Replica,
        lanes: &mut Lanes,
        metrics: &Metrics,
    ) {
        let mut records = Vec::new();
        let ReadRequest { epoch, log_state, from, .. } = request;
        let ReadAnswer { first, end, plan } =
            replica.read(epoch, log_state, from, request.answer_max(), &mut records);
        request.from = first;

        match plan {
            ReadPlan::Refused => self.refuse(&request, replica, lanes),
            ReadPlan::Ready => {
                add(&metrics.log_reads_memory, 1);
                self.answer(&request, end, records, lanes);
            }
            ReadPlan::Disk if self.waiting.len() >= READS_WAITING_MAX => {
                self.refuse(&request, replica, lanes);
            }
            ReadPlan::Disk => self.waiting.push_back(request),
        }
    }

    /// Drops the requests of a lane that is down.
    pub(crate) fn lane_down(&mut self, lane: LaneId) {
        self.waiting.retain(|request| match request.requester {
            Requester::Peer(id) => id.lane != lane,
            Requester::Fold | Requester::Copy => true,
        });
    }

    /// Takes the answer to the request for records to fold.
    pub(crate) fn take_fold_answer(&mut self) -> Option<OwnAnswer> {
        self.fold_answer.take()
    }

    /// Takes the answer to the request for records to search.
    pub(crate) fn take_copy_answer(&mut self) -> Option<OwnAnswer> {
        self.copy_answer.take()
    }

    /// Begins as many reads from disk as may run at the same time.
    pub(crate) fn begin_reads<D: Disk>(
        &mut self,
        replica: &Replica,
        writer: &LogWriter<D::File>,
        disk: &mut D,
        lanes: &mut Lanes,
    ) {
        while self.active.len() < READS_MAX
            && let Some(request) = self.waiting.pop_front()
        {
            let run = find_run(&request, replica);
            let file = run.as_ref().and_then(|run| writer.file(run));
            let (Some(run), Some(file)) = (run, file) else {
                self.refuse(&request, replica, lanes);
                continue;
            };

            let len = usize::try_from(run.bytes).unwrap_or(usize::MAX);
            let mut buffer = self.free_buffers.pop().unwrap_or_default();
            buffer.grow(len.max(BLOCK_BYTES));
            self.last_number += 1;
            let token = READ_KIND << TOKEN_SHIFT | self.last_number;
            disk.read(&file, run.offset, buffer, len, token);
            self.active.insert(self.last_number, ActiveRead { request, run });
        }
    }

    /// Handles the end of a read from disk. If the read has failed for good, or the data is not what was
    /// written, the disk has lost flushed records. The node then has to stop.
    pub(crate) fn finish_read(
        &mut self,
        number: u64,
        result: &io::Result<usize>,
        buffer: AlignedBuffer,
        replica: &Replica,
        lanes: &mut Lanes,
        metrics: &Metrics,
    ) -> Result<(), NodeError> {
        let Some(ActiveRead { request, run }) = self.active.remove(&number) else {
            return Ok(());
        };
        let damaged =
            |what: String| NodeError::Damaged { segment: run.segment, offset: run.offset, what };
        let read_bytes = match result {
            Ok(read_bytes) => *read_bytes,
            Err(error) if crate::error::is_passing(error) => {
                tracing::warn!(%error, "the log cannot be read for the moment");
                self.refuse(&request, replica, lanes);
                self.free_buffers.push(buffer);
                return Ok(());
            }
            Err(error) => return Err(damaged(error.to_string())),
        };
        add(&metrics.log_reads_disk, 1);

        // Since the read began, the log may have been cut, or have passed to another epoch.
        let end = replica.readable(request.epoch, request.log_state);
        let current_run = find_run(&request, replica)
            .filter(|current| (current.segment, current.offset) == (run.segment, run.offset));
        let (Some(end), Some(current_run)) = (end, current_run) else {
            self.refuse(&request, replica, lanes);
            self.free_buffers.push(buffer);
            return Ok(());
        };

        let run = Run { last: run.last.min(current_run.last).min(end), ..run };
        let bytes = buffer.bytes().get(..read_bytes).unwrap_or_default();
        let (log, max_bytes) = (replica.log().config().id, request.extract_max());
        let mut records = Vec::new();
        extract(log, &run, bytes, request.from, max_bytes, &mut records)
            .ok_or_else(|| damaged("its batches are not what was written".to_owned()))?;
        self.answer(&request, end, records, lanes);
        self.free_buffers.push(buffer);
        Ok(())
    }

    fn answer(&mut self, request: &ReadRequest, end: SeqNum, records: Vec<u8>, lanes: &mut Lanes) {
        let ReadRequest { requester, epoch, from: first, .. } = *request;
        match requester {
            Requester::Peer(RequestId { lane, token }) => {
                let records = &records;
                lanes.send(lane, &Message::LogChunk { token, epoch, first, end, records });
            }
            Requester::Fold => self.fold_answer = Some(OwnAnswer::Records(records)),
            Requester::Copy => self.copy_answer = Some(OwnAnswer::Records(records)),
        }
    }

    /// Refuses a request. A peer gets an answer without records. The answer names this node's epoch if that
    /// differs from the peer's, and epoch 0 otherwise.
    fn refuse(&mut self, request: &ReadRequest, replica: &Replica, lanes: &mut Lanes) {
        let ReadRequest { requester, epoch, from: first, .. } = *request;
        match requester {
            Requester::Peer(RequestId { lane, token }) => {
                let epoch = replica.epoch().filter(|current| *current != epoch).unwrap_or_default();
                let end = SeqNum::ZERO;
                lanes.send(lane, &Message::LogChunk { token, epoch, first, end, records: &[] });
            }
            Requester::Fold => self.fold_answer = Some(OwnAnswer::Refused),
            Requester::Copy => self.copy_answer = Some(OwnAnswer::Refused),
        }
    }
}

/// Finds the place on disk of the requested records. `None` if the log is not in the state that is wanted, or
/// if the first of the records is not on disk.
fn find_run(request: &ReadRequest, replica: &Replica) -> Option<Run> {
    replica.readable(request.epoch, request.log_state)?;
    replica.log().find(request.from, request.disk_max())
}

impl ReadRequest {
    /// The most bytes of records in the answer.
    fn answer_max(&self) -> usize {
        let requested = usize::try_from(self.max_bytes).unwrap_or(usize::MAX);
        requested.min(MESSAGE_MAX_BYTES - MESSAGE_HEAD_BYTES)
    }

    /// The most bytes that are read from disk. There is one exception: the series of batches ([`Run`]) that
    /// has the first requested record is always read whole, even if it exceeds this limit.
    fn disk_max(&self) -> u64 {
        let answer_max = self.answer_max() as u64;
        match self.requester {
            Requester::Peer(_) => {
                answer_max.saturating_mul(DISK_BYTES_PER_REQUESTED_BYTE).min(READ_MAX_BYTES)
            }
            Requester::Fold | Requester::Copy => answer_max,
        }
    }

    /// The most bytes of records that are taken out of what was read from disk. This node takes all,
    /// so that no part of the log is read twice.
    fn extract_max(&self) -> usize {
        match self.requester {
            Requester::Peer(_) => self.answer_max(),
            Requester::Fold | Requester::Copy => usize::MAX,
        }
    }
}
