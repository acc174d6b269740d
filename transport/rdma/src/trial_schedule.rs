//! Decides when a lane over TCP has a trial, which finds out whether RDMA works by now. After a successful
//! trial, the lane ends, and is dialled again over RDMA.
//!
//! - The pause before the next trial doubles after each failed one. It also doubles after each lane that went
//!   back to RDMA and did not last.
//! - A node takes part in one trial at a time. This includes trials that its peers begin. After a successful
//!   trial it *rests*: it leaves its other lanes alone for some seconds. So two of its lanes are never down
//!   at once for this reason, and the node keeps its quorum.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use halfmoon_transport::NoRdma;

/// The pause before the first trial, so that an adapter that comes and goes is left alone.
const PAUSE_MIN: Duration = Duration::from_secs(30);

/// The longest pause. After a network was repaired, RDMA is used again after this time at the latest.
const PAUSE_MAX: Duration = Duration::from_mins(15);

/// A lane that has used RDMA for this long has *lasted*. The failures before such a lane are forgotten.
const LASTING: Duration = Duration::from_mins(5);

/// How long a node rests. In this time, the lane that has ended comes back: dialling takes less time, even
/// with the three seconds that the negotiation of RDMA may take.
const REST: Duration = Duration::from_secs(5);

/// The pause before the next trial if the peer was busy with another one.
const BUSY_PAUSE: Duration = Duration::from_secs(2);

/// If the operator has asked for RDMA, lanes to a peer use TCP only once they have failed for this long. A
/// busy machine with an adapter made of software may need several tries.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// The most addresses that are remembered: as many as there can be lanes.
const PEERS_MAX: usize = 1024;

/// What is remembered of the addresses that a node dials, and of the node itself.
#[derive(Debug)]
pub(crate) struct TrialSchedule {
    peers: BTreeMap<String, Peer>,
    /// This node takes part in no trial before this time.
    free_at: Instant,
}

/// An address that this node dials.
#[derive(Debug)]
struct Peer {
    /// The number of failures in a row.
    failures: u32,
    /// The next trial does not begin before this time.
    due: Instant,
    /// When a lane to the peer last came up over RDMA. `None` once [`Self::judge_last_lane`] has looked at
    /// that lane.
    up_since: Option<Instant>,
    /// The times of the first and the last lane that have failed since one stayed up for [`PATIENCE`]. A lane
    /// that only comes up shows little, and so does a trial: neither has registered much memory yet.
    failing: Option<(Instant, Instant)>,
    rdma: RdmaState,
}

/// What is known about RDMA with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RdmaState {
    /// Nothing is known. The next lane shows whether RDMA works.
    Unknown,
    /// A lane to the peer has failed over RDMA, and no trial has succeeded since. Lanes over TCP give
    /// this reason.
    Broken(NoRdma),
    /// A trial has succeeded, and the next lane is not up yet.
    Proven,
}

impl TrialSchedule {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { peers: BTreeMap::new(), free_at: now }
    }

    /// Whether lanes to an address use TCP at once, without a negotiation.
    pub(crate) fn avoids_rdma(&self, address: &str) -> bool {
        self.why_broken(address).is_some()
    }

    /// Why a lane to an address has failed over RDMA, unless a lane or a trial has succeeded since.
    pub(crate) fn why_broken(&self, address: &str) -> Option<NoRdma> {
        if let RdmaState::Broken(why) = self.peers.get(address)?.rdma { Some(why) } else { None }
    }

    /// Whether lanes to an address use TCP at once, even if the operator has asked for RDMA.
    pub(crate) fn keeps_failing(&self, address: &str) -> bool {
        let failing = self.peers.get(address).and_then(|peer| peer.failing);
        self.avoids_rdma(address) && failing.is_some_and(|(first, last)| last >= first + PATIENCE)
    }

    /// Notes that a lane to an address has failed over RDMA.
    pub(crate) fn note_broken_lane(&mut self, address: &str, now: Instant) {
        self.note_lane_broken_by(NoRdma::FailedBefore, address, now);
    }

    /// The same, with the reason that later lanes give for using TCP.
    pub(crate) fn note_lane_broken_by(&mut self, why: NoRdma, address: &str, now: Instant) {
        match self.peers.get_mut(address) {
            Some(peer) => peer.fail(now),
            None => self.add(address, now),
        }
        if let Some(peer) = self.peers.get_mut(address) {
            peer.rdma = RdmaState::Broken(why);
            peer.failing = Some((peer.failing.map_or(now, |(first, _)| first), now));
        }
    }

    /// Notes that a lane to an address has come up over RDMA.
    pub(crate) fn note_rdma_lane(&mut self, address: &str, now: Instant) {
        if let Some(peer) = self.peers.get_mut(address) {
            let has_lasted = peer.judge_last_lane(now);
            if has_lasted {
                peer.failures = 0;
            }
            peer.up_since = Some(now);
            peer.rdma = RdmaState::Unknown;
        }
    }

    /// Notes that a lane to an address has come up over TCP.
    pub(crate) fn note_tcp_lane(&mut self, address: &str, now: Instant) {
        match self.peers.get_mut(address) {
            // RDMA has worked in the trial, and not for the lane itself.
            Some(peer) if peer.rdma == RdmaState::Proven => {
                peer.fail(now);
                peer.rdma = RdmaState::Broken(NoRdma::FailedBefore);
            }
            // A short pause, because messages of the peer about the last lane may still be under way.
            Some(peer) => peer.due = peer.due.max(now + BUSY_PAUSE),
            None => self.add(address, now),
        }
    }

    /// Begins a trial of a lane over TCP that this node has dialled, if one may begin now. Returns whether it
    /// has begun.
    pub(crate) fn try_begin(&mut self, address: &str, now: Instant) -> bool {
        if !self.peers.contains_key(address) {
            self.add(address, now);
        }
        let is_due = self.peers.get(address).is_some_and(|peer| peer.due <= now);
        // After a successful trial, the lane may take longer than a rest to come back, because its peer may
        // not answer at once. No other trial begins until the lane is back, or until `PAUSE_MAX` has passed.
        let is_awaited = |peer: &Peer| peer.rdma == RdmaState::Proven && peer.due > now;
        is_due && !self.peers.values().any(is_awaited) && self.try_join(now)
    }

    /// Takes part in a trial that a peer has begun, unless this node has another one, or rests. Returns
    /// whether this node takes part.
    pub(crate) fn try_join(&mut self, now: Instant) -> bool {
        let is_free = self.free_at <= now;
        if is_free {
            self.free_at = now + REST;
        }
        is_free
    }

    /// Notes that a trial has succeeded: the lane ends, and is dialled again. `address` is given if this node
    /// has dialled the lane.
    pub(crate) fn note_success(&mut self, address: Option<&str>, now: Instant) {
        self.free_at = now + REST;
        if let Some(peer) = address.and_then(|address| self.peers.get_mut(address)) {
            peer.rdma = RdmaState::Proven;
            peer.due = now + PAUSE_MAX;
        }
    }

    /// Notes that a trial has failed. `address` is given if this node has dialled the lane.
    pub(crate) fn note_failure(&mut self, address: Option<&str>, now: Instant) {
        self.free_at = now;
        if let Some(peer) = address.and_then(|address| self.peers.get_mut(address)) {
            peer.fail(now);
        }
    }

    /// Notes that the peer was busy with another trial. This says nothing about RDMA.
    pub(crate) fn note_busy_peer(&mut self, address: &str, now: Instant) {
        self.free_at = now;
        if let Some(peer) = self.peers.get_mut(address) {
            peer.due = now + BUSY_PAUSE;
        }
    }

    /// Forgets all failures, because this node has a new adapter.
    pub(crate) fn forget_failures(&mut self, now: Instant) {
        for peer in self.peers.values_mut() {
            peer.failures = 0;
            peer.failing = None;
            peer.due = now + PAUSE_MIN;
        }
    }

    /// Makes a trial of every lane due.
    #[cfg(test)]
    pub(crate) fn make_all_due(&mut self, now: Instant) {
        self.free_at = now;
        self.peers.values_mut().for_each(|peer| peer.due = now);
    }

    /// Begins to remember an address. If there are too many, the one whose trial is due first is forgotten.
    fn add(&mut self, address: &str, now: Instant) {
        if self.peers.len() >= PEERS_MAX {
            // If there is still a lane to that address, the address is added again later.
            let first = self.peers.iter().min_by_key(|(_, peer)| peer.due);
            if let Some(address) = first.map(|(address, _)| address.clone()) {
                self.peers.remove(&address);
            }
        }

        let due = now + PAUSE_MIN;
        let peer =
            Peer { failures: 0, due, up_since: None, failing: None, rdma: RdmaState::Unknown };
        self.peers.insert(address.to_owned(), peer);
    }
}

impl Peer {
    /// Returns whether the last lane over RDMA has lasted. Each lane is judged once, so this returns `false`
    /// if there was no lane since the last call.
    fn judge_last_lane(&mut self, now: Instant) -> bool {
        let time_up = self.up_since.take().map(|since| now.saturating_duration_since(since));
        if time_up >= Some(PATIENCE) {
            self.failing = None;
        }
        time_up >= Some(LASTING)
    }

    /// Notes a failure, and puts off the next trial.
    fn fail(&mut self, now: Instant) {
        let has_lasted = self.judge_last_lane(now);
        self.failures = if has_lasted { 0 } else { self.failures.saturating_add(1) };
        self.due = now + PAUSE_MIN.saturating_mul(1 << self.failures.min(16)).min(PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seconds until the next trial with the peer "a" may begin.
    fn pause(trials: &TrialSchedule, now: Instant) -> u64 {
        trials.peers["a"].due.duration_since(now).as_secs()
    }

    #[test]
    fn the_pause_doubles_after_each_failure_and_is_short_again_after_a_lane_that_has_lasted() {
        let mut now = Instant::now();
        let mut trials = TrialSchedule::new(now);
        trials.note_tcp_lane("a", now);
        let mut pauses = Vec::new();
        for _ in 0..7 {
            pauses.push(pause(&trials, now));
            assert!(!trials.try_begin("a", now), "the trial is not due yet");
            now = trials.peers["a"].due;
            assert!(trials.try_begin("a", now));
            trials.note_failure(Some("a"), now);
        }

        assert_eq!(pauses, [30, 60, 120, 240, 480, 900, 900]);

        // A lane that goes back to RDMA and soon breaks counts like a failed trial.
        for (time_up, expected_pause) in [(LASTING / 2, 900), (LASTING, 30), (LASTING / 2, 60)] {
            now = trials.peers["a"].due;
            assert!(trials.try_begin("a", now));
            trials.note_success(Some("a"), now);
            trials.note_rdma_lane("a", now);
            now += time_up;
            trials.note_broken_lane("a", now);
            assert_eq!(pause(&trials, now), expected_pause);
        }
    }

    #[test]
    fn an_address_whose_lane_broke_is_dialled_over_tcp_until_a_trial_has_succeeded() {
        let mut now = Instant::now();
        let mut trials = TrialSchedule::new(now);
        assert!(!trials.avoids_rdma("a"));
        trials.note_broken_lane("a", now);
        trials.note_tcp_lane("a", now);
        assert_eq!(pause(&trials, now), 30);

        now += PAUSE_MAX;
        assert!(trials.avoids_rdma("a"), "time alone changes nothing");
        assert!(trials.try_begin("a", now));
        trials.note_failure(Some("a"), now);
        assert!(trials.avoids_rdma("a"));

        now += PAUSE_MAX;
        assert!(trials.try_begin("a", now));
        trials.note_success(Some("a"), now);
        assert!(!trials.avoids_rdma("a"));

        // The trial has succeeded, but the lane came up over TCP. So the next trial comes later, and not at
        // once.
        trials.note_tcp_lane("a", now);
        assert!(trials.avoids_rdma("a"));
        assert_eq!(pause(&trials, now), 120);
    }

    #[test]
    fn lanes_that_fail_soon_after_they_are_up_use_up_the_patience() {
        let mut now = Instant::now();
        let mut trials = TrialSchedule::new(now);
        let short = PATIENCE / 2;
        for (time_up, uses_tcp) in
            [(short, false), (short, false), (short, true), (short, true), (PATIENCE, false)]
        {
            trials.note_rdma_lane("a", now);
            now += time_up;
            trials.note_broken_lane("a", now);
            assert_eq!(trials.keeps_failing("a"), uses_tcp);
            if uses_tcp {
                trials.note_success(Some("a"), now);
                assert!(!trials.keeps_failing("a"), "a trial gives RDMA one more lane");
            }
        }
    }

    #[test]
    fn a_node_has_one_trial_at_a_time_and_the_next_begins_when_the_lane_is_back() {
        let mut now = Instant::now();
        let mut trials = TrialSchedule::new(now);
        trials.note_tcp_lane("a", now);
        trials.note_tcp_lane("b", now);
        now += PAUSE_MIN;
        assert!(trials.try_begin("a", now));
        assert!(!trials.try_begin("b", now), "the trial of lane a is under way");
        assert!(!trials.try_join(now), "the trial of lane a is under way");

        trials.note_success(Some("a"), now);
        assert!(!trials.try_begin("b", now), "the node rests");
        assert!(!trials.try_join(now), "the node rests");

        now += REST;
        assert!(trials.try_join(now), "after its rest, the node takes part in trials of its peers");
        assert!(!trials.try_begin("b", now), "the peer's trial is under way");
        trials.note_failure(None, now);
        assert!(!trials.try_begin("b", now), "lane a is still down");
        trials.note_rdma_lane("a", now);
        assert!(trials.try_begin("b", now));

        // The peer is busy. This is not a failure.
        trials.note_busy_peer("b", now);
        now += BUSY_PAUSE;
        assert!(trials.try_begin("b", now));
        assert_eq!(trials.peers["b"].failures, 0);
    }

    #[test]
    fn a_new_adapter_gets_a_trial_soon_whatever_has_failed_before() {
        let mut now = Instant::now();
        let mut trials = TrialSchedule::new(now);
        trials.note_broken_lane("a", now);
        for _ in 0..9 {
            trials.note_failure(Some("a"), now);
        }
        trials.forget_failures(now);
        now += PAUSE_MIN;
        assert!(trials.try_begin("a", now));
    }

    #[test]
    fn if_there_are_too_many_addresses_the_one_that_is_due_first_is_forgotten() {
        let now = Instant::now();
        let mut trials = TrialSchedule::new(now);
        for port in 0..=PEERS_MAX {
            trials.note_broken_lane(&port.to_string(), now + Duration::from_secs(port as u64));
        }
        assert_eq!(trials.peers.len(), PEERS_MAX);
        assert!(!trials.avoids_rdma("0") && trials.avoids_rdma("1"));
    }
}
