//! How a standby learns the log of the active sequencer.
//!
//! First the standby *catches up*: it reads earlier records from storage nodes, piece by piece. Near the end
//! of the log, it *follows the stream* of the active sequencer instead. For that, the active sequencer must
//! still have the next record in memory.

use halfmoon_order::{LearnError, Learner};
use halfmoon_transport::LaneId;
use halfmoon_wire::{Epoch, EpochStart, SeqNum};

use super::Standby;

/// A standby follows the stream once it is this close to the end of the log. It reads earlier records from
/// storage nodes even if the active sequencer has them, because the active sequencer is busy ordering
/// appends.
const FOLLOW_WITHIN: u64 = 4096;

/// One request is for at most this many bytes of the log. Storage nodes have other work to do.
pub(crate) const READ_MAX_BYTES: u32 = 128 * 1024;

/// How long a storage node may take to send records of the log before another one is asked, in ns. A late
/// answer still counts. The time doubles with each late answer, so that requests do not pile up.
const READ_TIMEOUT_NS: u64 = 250_000_000;

/// The longest such time, in ns.
const READ_TIMEOUT_MAX_NS: u64 = 8_000_000_000;

/// The pause before another storage node is asked, in ns.
const OTHER_NODE_PAUSE_NS: u64 = 5_000_000;

/// After each request, the standby pauses for this many times the duration of the request. The pause leaves
/// processors and disks to the other nodes of a small machine, which may be in the middle of a takeover. But
/// the pause must not be long: whatever the standby has not learned, it has to read when it takes over.
const PAUSE_PER_READ: u64 = 1;

/// The longest such pause, in ns.
const PAUSE_MAX_NS: u64 = 50_000_000;

/// The log that the standby learns, as the welcome of the active sequencer describes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowedLog {
    pub(crate) epoch: Epoch,
    /// The log begins after this position.
    pub(crate) start: SeqNum,
    /// The oldest position that the active sequencer has in memory.
    pub(crate) window_start: SeqNum,
    /// The last position when the sequencer sent its welcome.
    pub(crate) tail: SeqNum,
}

/// The state of reading earlier records from storage nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct CatchUp {
    state: ReadState,
    /// The token of the last request.
    last_token: u64,
    /// The token of the first request for the records that are needed now. Any later request asks for the
    /// same records.
    first_token: u64,
    /// The time of the last request, in ns.
    asked_ns: u64,
    /// How long a storage node may take at present, in ns.
    timeout_ns: u64,
    /// The index of the storage node that is asked next, among those that are connected.
    next_node: usize,
}

/// The state of the next request to a storage node.
#[derive(Clone, Copy, Debug)]
enum ReadState {
    /// There is nothing to read.
    Idle,
    /// A request is due at this time.
    Planned { at_ns: u64 },
    /// A request was sent on this lane, and is not answered.
    Pending { lane: LaneId },
}

/// A request to a storage node for records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReadRequest {
    pub(crate) lane: LaneId,
    pub(crate) token: u64,
    pub(crate) epoch: Epoch,
    /// The first position to read. 0 means from the beginning of the log.
    pub(crate) from: SeqNum,
}

/// Records that a storage node has sent, in answer to a [`ReadRequest`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadAnswer<'a> {
    pub(crate) token: u64,
    pub(crate) epoch: Epoch,
    /// The position of the first record.
    pub(crate) first: SeqNum,
    pub(crate) records: &'a [u8],
}

impl CatchUp {
    pub(super) const fn new() -> Self {
        Self {
            state: ReadState::Idle,
            last_token: 0,
            first_token: 1,
            asked_ns: 0,
            timeout_ns: READ_TIMEOUT_NS,
            next_node: 0,
        }
    }

    pub(super) const fn stop(&mut self) {
        self.state = ReadState::Idle;
        self.timeout_ns = READ_TIMEOUT_NS;
        self.forget_requests();
    }

    /// Makes sure that no answer to an earlier request counts.
    const fn forget_requests(&mut self) {
        self.first_token = self.last_token + 1;
    }

    /// The time at which a request is due, or has waited for too long, in ns.
    pub(super) const fn deadline_ns(&self) -> Option<u64> {
        match self.state {
            ReadState::Planned { at_ns } => Some(at_ns),
            ReadState::Pending { .. } => Some(self.asked_ns.saturating_add(self.timeout_ns)),
            ReadState::Idle => None,
        }
    }

    /// Plans a request to the next storage node.
    const fn ask_next_node(&mut self, now_ns: u64) {
        self.next_node = self.next_node.wrapping_add(1);
        self.state = ReadState::Planned { at_ns: now_ns.saturating_add(OTHER_NODE_PAUSE_NS) };
    }
}

impl Standby {
    /// Notes the welcome of the watched sequencer, which says which log it orders. Returns the position from
    /// which to follow its stream, if that can begin now.
    pub(crate) fn note_welcome(
        &mut self,
        now_ns: u64,
        log: FollowedLog,
        history: &[EpochStart],
    ) -> Option<SeqNum> {
        if log.epoch < self.epoch() {
            return None;
        }
        self.note_heartbeat(log.epoch);
        self.learner.follow_log(history, log.tail);
        self.followed = Some(log);
        self.follow_or_read(now_ns)
    }

    /// Whether records of the stream belong to the followed log, and continue what is learned of it.
    pub(crate) fn continues_stream(&self, epoch: Epoch, first: SeqNum) -> bool {
        self.follows(epoch) && self.next_to_learn().is_some_and(|next| first <= next)
    }

    /// Learns records of the followed log.
    pub(crate) fn learn(&mut self, records: &[u8]) -> Result<(), LearnError> {
        let learned = self.learner.extend(records);
        if learned.is_err() {
            // The standby begins again, with the next welcome.
            self.learner = Learner::new(self.window_bytes);
            self.stop_following();
        }
        learned
    }

    /// Notes that the log of this epoch is committed up to `committed`.
    pub(crate) fn note_committed(
        &mut self,
        epoch: Epoch,
        committed: SeqNum,
    ) -> Result<(), LearnError> {
        if self.follows(epoch) { self.learner.note_committed(committed) } else { Ok(()) }
    }

    /// Learns records from a storage node. Returns the position from which to follow the stream, if that can
    /// begin now.
    pub(crate) fn note_read(
        &mut self,
        now_ns: u64,
        answer: ReadAnswer<'_>,
    ) -> Result<Option<SeqNum>, LearnError> {
        let CatchUp { first_token, last_token, asked_ns, .. } = self.catch_up;
        if !(first_token..=last_token).contains(&answer.token) || !self.follows(answer.epoch) {
            return Ok(None);
        }

        if answer.records.is_empty() {
            self.catch_up.ask_next_node(now_ns);
            // If no storage node sends the records, the active sequencer may have them.
            return Ok(self.follow_stream());
        }

        let next = self.learner.next_to_read();
        if next > SeqNum::ZERO && answer.first > next {
            // The log was trimmed beyond the learned records.
            self.learner.start_over();
        }

        self.learn(answer.records)?;
        let duration_ns = now_ns.saturating_sub(asked_ns);
        let pause_ns = duration_ns.saturating_mul(PAUSE_PER_READ).min(PAUSE_MAX_NS);
        Ok(self.follow_or_read(now_ns.saturating_add(pause_ns)))
    }

    /// Returns the next request to a storage node, if one is due. `lanes` are the lanes that are up.
    pub(crate) fn next_read_request(
        &mut self,
        now_ns: u64,
        lanes: &[LaneId],
    ) -> Option<ReadRequest> {
        match self.catch_up.state {
            ReadState::Pending { lane } => {
                let CatchUp { asked_ns, timeout_ns, .. } = self.catch_up;
                let is_late = asked_ns.saturating_add(timeout_ns) <= now_ns;
                if is_late {
                    self.catch_up.timeout_ns = (2 * timeout_ns).min(READ_TIMEOUT_MAX_NS);
                }
                if is_late || !lanes.contains(&lane) {
                    self.catch_up.ask_next_node(now_ns);
                }
                return None;
            }
            ReadState::Planned { at_ns } if at_ns <= now_ns => {}
            ReadState::Planned { .. } | ReadState::Idle => return None,
        }

        let epoch = self.followed?.epoch;
        if lanes.is_empty() {
            self.catch_up.ask_next_node(now_ns);
            return None;
        }

        let lane = lanes[self.catch_up.next_node % lanes.len()];
        self.catch_up.last_token += 1;
        self.catch_up.state = ReadState::Pending { lane };
        self.catch_up.asked_ns = now_ns;
        let (token, from) = (self.catch_up.last_token, self.learner.next_to_read());
        Some(ReadRequest { lane, token, epoch, from })
    }

    /// Whether the log of this epoch is followed.
    fn follows(&self, epoch: Epoch) -> bool {
        self.followed.is_some_and(|followed| followed.epoch == epoch)
    }

    /// The next position to learn. If nothing is learned yet, it is the first one of the log.
    fn next_to_learn(&self) -> Option<SeqNum> {
        let next = self.learner.next_to_read();
        if next > SeqNum::ZERO { Some(next) } else { Some(self.followed?.start.next()) }
    }

    /// Returns the position from which to follow the stream, if the end of the log is near. Otherwise plans
    /// the next request to a storage node.
    fn follow_or_read(&mut self, read_at_ns: u64) -> Option<SeqNum> {
        self.catch_up.forget_requests();
        let is_near = self.next_to_learn()?.0.saturating_add(FOLLOW_WITHIN) > self.followed?.tail.0;
        if is_near && let Some(from) = self.follow_stream() {
            return Some(from);
        }
        self.catch_up.state = ReadState::Planned { at_ns: read_at_ns };
        None
    }

    /// Returns the position from which to follow the stream, if the active sequencer still has that record in
    /// memory. In that case, the standby stops reading from storage nodes.
    fn follow_stream(&mut self) -> Option<SeqNum> {
        let next = self.next_to_learn()?;
        if next < self.followed?.window_start {
            return None;
        }
        self.catch_up.stop();
        Some(next)
    }
}
