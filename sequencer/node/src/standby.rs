//! A standby watches the active sequencer: whether it is alive, and what it orders.
//!
//! - The active sequencer is **alive** while it sends heartbeats. Only its main thread sends them. So they
//!   end when that thread hangs, even if the rest of the process goes on.
//! - It is **silent** if it has sent no heartbeat for the *suspicion timeout*. If the standby itself was
//!   paused, only a small part of the pause counts as silence, because unread heartbeats may be waiting.
//! - It is **gone** if it cannot be reached any more. When a lane goes down, the standby dials again at once.
//!   The sequencer is gone only if that fails, too. If the sequencer's machine refuses the connection, the
//!   standby knows at once.
//!
//! A standby takes over from a sequencer that is silent or gone, but only if a quorum of storage nodes says
//! that it has lost the sequencer, too. Until then, the standby keeps trying to hear the sequencer.
//!
//! If a sequencer is suspected wrongly, it loses its epoch and nothing else. The compare-and-set, the
//! promises of storage nodes and the epoch in every message make sure that only one of two sequencers has an
//! effect.

mod backoff;
mod learning;
mod suspicion;

use halfmoon_order::Learner;
use halfmoon_transport::LaneId;
use halfmoon_wire::{Epoch, NodeId};

use crate::host::{ClusterView, StandbyStatus};
pub(crate) use backoff::TakeoverBackoff;
use learning::CatchUp;
pub(crate) use learning::{FollowedLog, READ_MAX_BYTES, ReadAnswer};
use suspicion::Suspicion;

/// One turn adds at most this much silence, in ns. This is several times the length of a turn, so it only
/// matters after a pause of this process.
const SILENCE_PER_TURN_MAX_NS: u64 = 50_000_000;

/// The pause before the active sequencer is looked up again if none could be reached, in ns.
const LOOKUP_RETRY_NS: u64 = 20_000_000;

/// The same pause once it is clear that only the link to the active sequencer is broken, in ns.
const BROKEN_LINK_RETRY_NS: u64 = 200_000_000;

/// The pause after a failure of the metadata store, in ns.
const STORE_RETRY_NS: u64 = 200_000_000;

/// How often a standby checks in the metadata store whether the watched sequencer is still the active one, in
/// ns.
const LOOKUP_EVERY_NS: u64 = 1_000_000_000;

/// The state of a standby.
#[derive(Debug)]
pub(crate) struct Standby {
    /// The number of this node.
    own: NodeId,
    /// The suspicion timeout.
    suspect_ns: u64,
    /// The last answer of the metadata store.
    view: ClusterView,
    state: State,
    /// How long the active sequencer has been silent.
    silence_ns: u64,
    /// `None` unless the active sequencer is silent or gone.
    suspicion: Option<Suspicion>,
    last_turn_ns: Option<u64>,
    /// Whether this standby takes over as soon as the active sequencer is gone. Otherwise it waits for others
    /// first.
    takes_over_at_once: bool,
    /// Whether the watched sequencer has sent a heartbeat since it was dialled.
    is_heard: bool,
    /// While a sequencer is dialled or watched: when to check that it is still the active one.
    next_check_ns: u64,
    /// Whether a lookup of the active sequencer is not answered yet.
    is_lookup_pending: bool,
    window_bytes: usize,
    learner: Learner,
    /// The log that is learned. `None` if no sequencer is watched, or if it is not active yet.
    followed: Option<FollowedLog>,
    catch_up: CatchUp,
}

/// The state of the standby's connection to the active sequencer.
#[derive(Clone, Copy, Debug)]
enum State {
    /// The active sequencer has to be looked up later.
    Waiting { lookup_at_ns: u64 },
    /// The active sequencer is being looked up.
    LookingUp,
    /// The active sequencer has to be dialled.
    ReadyToDial,
    /// The active sequencer was dialled, and the lane is not up yet.
    Dialling(LaneId),
    /// The lane to the active sequencer is up.
    Watching(LaneId),
    /// The next epoch is being taken in the metadata store.
    TakingEpoch,
}

/// What is due for a standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Due {
    Nothing,
    /// The active sequencer has to be looked up.
    Lookup,
}

impl Standby {
    /// Creates a standby. With `waits_for_first_heartbeat`, a standby that finds no active sequencer waits
    /// for the suspicion timeout, so that another one can take over first. The flag matters only until the
    /// first heartbeat arrives.
    pub(crate) fn new(
        own: NodeId,
        suspect_ms: u32,
        window_bytes: usize,
        waits_for_first_heartbeat: bool,
    ) -> Self {
        Self {
            own,
            suspect_ns: u64::from(suspect_ms) * 1_000_000,
            view: ClusterView { epoch: Epoch(0), active: None, members: Vec::new() },
            state: State::Waiting { lookup_at_ns: 0 },
            silence_ns: 0,
            suspicion: None,
            last_turn_ns: None,
            takes_over_at_once: !waits_for_first_heartbeat,
            is_heard: false,
            next_check_ns: 0,
            is_lookup_pending: false,
            window_bytes,
            learner: Learner::new(window_bytes),
            followed: None,
            catch_up: CatchUp::new(),
        }
    }

    /// Sets the suspicion timeout from now on.
    pub(crate) const fn suspect_after(&mut self, suspect_ns: u64) {
        self.suspect_ns = suspect_ns;
    }

    /// Whether the active sequencer has been silent for too long.
    pub(crate) const fn is_active_silent(&self) -> bool {
        self.silence_ns >= self.suspect_ns
    }

    /// The last epoch that this standby knows of.
    pub(crate) const fn epoch(&self) -> Epoch {
        self.view.epoch
    }

    /// The lane to the active sequencer, which may still be coming up.
    pub(crate) const fn lane(&self) -> Option<LaneId> {
        match self.state {
            State::Dialling(lane) | State::Watching(lane) => Some(lane),
            State::Waiting { .. } | State::LookingUp | State::ReadyToDial | State::TakingEpoch => {
                None
            }
        }
    }

    /// Whether the active sequencer is watched on this lane.
    pub(crate) fn is_watching(&self, lane: LaneId) -> bool {
        matches!(self.state, State::Watching(watched) if watched == lane)
    }

    /// Whether the next epoch is being taken.
    pub(crate) const fn is_taking_epoch(&self) -> bool {
        matches!(self.state, State::TakingEpoch)
    }

    /// The active sequencer, which must be at the other end of the lane.
    pub(crate) fn active(&self) -> Option<NodeId> {
        self.view.active.as_ref().map(|active| active.node)
    }

    pub(crate) fn status(&self) -> StandbyStatus {
        let is_watching = matches!(self.state, State::Watching(_));
        StandbyStatus {
            watched: self.active().filter(|_| is_watching),
            learned: self.learner.end(),
            committed: self.learner.tables_end(),
        }
    }

    /// Takes out what this standby has learned of the log.
    pub(crate) fn take_learner(&mut self) -> Learner {
        std::mem::replace(&mut self.learner, Learner::new(self.window_bytes))
    }

    /// Notes that time has passed, and returns what is due. Messages that have arrived must be handled first.
    pub(crate) fn pass_time(&mut self, now_ns: u64) -> Due {
        let passed_ns = now_ns.saturating_sub(self.last_turn_ns.unwrap_or(now_ns));
        self.silence_ns += passed_ns.min(SILENCE_PER_TURN_MAX_NS);
        self.last_turn_ns = Some(now_ns);

        if self.lane().is_some() && self.is_active_silent() {
            self.suspect(now_ns, "it is silent");
        }

        match self.state {
            State::Waiting { lookup_at_ns } if lookup_at_ns <= now_ns => {
                self.state = State::LookingUp;
            }
            State::Dialling(_) | State::Watching(_) if self.next_check_ns <= now_ns => {
                self.next_check_ns = now_ns.saturating_add(LOOKUP_EVERY_NS);
            }
            State::Waiting { .. }
            | State::LookingUp
            | State::ReadyToDial
            | State::Dialling(_)
            | State::Watching(_)
            | State::TakingEpoch => return Due::Nothing,
        }

        // If an earlier lookup is not answered yet, its answer will do.
        let was_pending = std::mem::replace(&mut self.is_lookup_pending, true);
        if was_pending { Due::Nothing } else { Due::Lookup }
    }

    /// The time at which something is due although no message arrives, in ns.
    pub(crate) fn deadline_ns(&self) -> Option<u64> {
        let last_turn_ns = self.last_turn_ns.unwrap_or(0);
        let left_ns = self.suspect_ns.saturating_sub(self.silence_ns);
        let silent_at_ns =
            if self.has_suspicion() { u64::MAX } else { last_turn_ns.saturating_add(left_ns) };
        let next_step_ns = match self.state {
            State::Waiting { lookup_at_ns } => Some(lookup_at_ns),
            State::ReadyToDial => Some(last_turn_ns),
            State::Dialling(_) | State::Watching(_) => Some(silent_at_ns.min(self.next_check_ns)),
            State::LookingUp | State::TakingEpoch => None,
        };

        let question_ns =
            self.suspicion.as_ref().map(|suspicion| suspicion.inquiry.next_question_ns());
        [next_step_ns, question_ns, self.catch_up.deadline_ns()].into_iter().flatten().min()
    }

    /// Notes what the metadata store says about the active sequencer. Returns the lane to a sequencer that is
    /// no longer active.
    pub(crate) fn note_view(&mut self, now_ns: u64, view: ClusterView) -> Option<LaneId> {
        self.is_lookup_pending = false;
        let lane = self.lane();
        let is_busy = lane.is_some() || matches!(self.state, State::TakingEpoch);
        let is_later = view.epoch > self.view.epoch;
        if is_busy && !is_later {
            return None;
        }

        if is_later {
            // The sequencer that has taken this epoch needs time to send its first heartbeat.
            (self.silence_ns, self.suspicion) = (0, None);
        }

        if is_busy || (is_later && self.view.epoch > Epoch(0)) {
            // Another sequencer was faster.
            self.takes_over_at_once = false;
        }

        self.view = view;
        self.stop_following();
        let other = self.view.active.as_ref().filter(|active| active.node != self.own);
        if other.is_some_and(|active| active.address.is_some()) {
            self.state = State::ReadyToDial;
        } else {
            self.note_gone(now_ns, "there is no active sequencer");
        }

        lane
    }

    /// Returns the address to dial, if that is due.
    pub(crate) fn address_to_dial(&self) -> Option<&str> {
        if !matches!(self.state, State::ReadyToDial) {
            return None;
        }
        self.view.active.as_ref()?.address.as_deref()
    }

    /// Notes the lane on which the active sequencer was dialled.
    pub(crate) const fn note_dialled(&mut self, now_ns: u64, lane: LaneId) {
        self.state = State::Dialling(lane);
        self.next_check_ns = now_ns.saturating_add(LOOKUP_EVERY_NS);
    }

    /// Notes that the lane to the active sequencer is up.
    pub(crate) const fn note_lane_up(&mut self, now_ns: u64, lane: LaneId) {
        self.state = State::Watching(lane);
        self.next_check_ns = now_ns.saturating_add(LOOKUP_EVERY_NS);
        self.is_heard = false;
    }

    /// Notes a heartbeat of the watched sequencer, or another sign of life. It does not count if it is of an
    /// epoch that is over.
    pub(crate) fn note_heartbeat(&mut self, epoch: Epoch) {
        if epoch.0 >= self.view.epoch.0 {
            self.view.epoch = epoch;
            (self.silence_ns, self.suspicion) = (0, None);
            self.takes_over_at_once = true;
            self.is_heard = true;
        }
    }

    /// Notes that the lane to the active sequencer is down.
    pub(crate) fn note_lane_down(&mut self, now_ns: u64) {
        self.stop_following();
        if !matches!(self.state, State::Watching(_)) {
            self.note_gone(now_ns, "it cannot be reached");
        } else if self.is_heard {
            self.state = State::ReadyToDial;
        } else {
            self.look_up_later(now_ns);
        }
    }

    /// Notes that there is no sequencer to watch, and why.
    pub(crate) fn note_gone(&mut self, now_ns: u64, why: &'static str) {
        if self.takes_over_at_once || self.is_active_silent() {
            self.suspect(now_ns, why);
        }
        self.look_up_later(now_ns);
    }

    fn look_up_later(&mut self, now_ns: u64) {
        let is_link_broken = self.suspicion.as_ref().is_some_and(|suspicion| suspicion.has_warned);
        let pause_ns = if is_link_broken { BROKEN_LINK_RETRY_NS } else { LOOKUP_RETRY_NS };
        self.state = State::Waiting { lookup_at_ns: now_ns.saturating_add(pause_ns) };
    }

    /// Notes that the next epoch is being taken.
    pub(crate) fn note_takeover(&mut self) {
        self.suspicion = None;
        self.stop_following();
        self.state = State::TakingEpoch;
    }

    /// Notes that the metadata store has failed.
    pub(crate) fn note_store_failure(&mut self, now_ns: u64) {
        self.is_lookup_pending = false;
        // The standby could not find out which sequencer is active, so the silence so far does not count.
        (self.silence_ns, self.suspicion) = (0, None);
        if matches!(self.state, State::LookingUp | State::TakingEpoch) {
            self.state = State::Waiting { lookup_at_ns: now_ns.saturating_add(STORE_RETRY_NS) };
        }
    }

    const fn stop_following(&mut self) {
        self.followed = None;
        self.catch_up.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::ActiveSequencer;

    const MS: u64 = 1_000_000;
    const SUSPECT_MS: u32 = 250;

    /// A standby that watches sequencer 10, which holds epoch 5, on this lane.
    fn watching(lane: LaneId) -> Standby {
        let waits_for_first_heartbeat = true;
        let mut standby = Standby::new(NodeId(11), SUSPECT_MS, 0, waits_for_first_heartbeat);
        assert_eq!(standby.pass_time(0), Due::Lookup);

        let active = ActiveSequencer { node: NodeId(10), address: Some("somewhere".to_owned()) };
        standby
            .note_view(0, ClusterView { epoch: Epoch(5), active: Some(active), members: vec![] });
        assert_eq!(standby.address_to_dial(), Some("somewhere"));
        standby.note_dialled(0, lane);
        standby.note_lane_up(0, lane);
        standby
    }

    #[test]
    fn heartbeats_of_an_epoch_that_is_over_do_not_count() {
        for (epoch, expected) in [(4, true), (5, false), (6, false)] {
            let mut standby = watching(LaneId::from_raw(1));
            for ms in (0..260).step_by(10) {
                standby.note_heartbeat(Epoch(epoch));
                standby.pass_time(ms * MS);
                assert!(!standby.has_suspicion() || ms >= u64::from(SUSPECT_MS), "after {ms} ms");
            }
            standby.pass_time(260 * MS);
            assert_eq!(standby.has_suspicion(), expected, "heartbeats of epoch {epoch}");
        }
    }
}
