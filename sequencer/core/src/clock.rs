//! The time of the log. No single clock decides it.
//!
//! The sequencer reads the clock of each member with its probes. A clock *backs* a time if it shows that
//! time, give or take [`CLOCK_TOLERANCE_NS`] and the round trip.
//!
//! - T1. The time runs by the sequencer's monotonic clock. It is set only to a time that a quorum of the
//!   members backs. A single member needs the sequencer's clock beside its own.
//! - T2. The sequencer's own clock comes first, because it is read without a delay. Then comes the time that
//!   runs already, and then the latest time that a quorum has reached.
//! - T3. A reading counts only if its round trip was short, and only for a moment.
//! - T4. An epoch opens once a quorum backs a time. Otherwise, it goes on from the earliest time that a
//!   member has kept of earlier epochs. If all have restarted, it waits a little for agreement, then takes
//!   the earliest of their clocks. Without agreement, it never begins before the last record.
//! - T5. A new cluster has no record to go by. So it waits longer for a member that may settle the time.
//!   Then it takes the latest clock: it has no key that could expire, and a later step forward would
//!   shorten the keys that have begun meanwhile.

use halfmoon_wire::limits::CLOCK_TOLERANCE_NS;
use halfmoon_wire::{NodeId, broken};

/// The longest round trip of a reading that counts, in ns (T3).
pub const ROUND_TRIP_MAX_NS: u64 = 500_000_000;

/// A reading counts for this long, in ns (T3). Members are read far more often.
const COUNTS_FOR_NS: u64 = 2_000_000_000;

/// How long an epoch waits for agreement if no member knows the time of the log, in ns (T4). Nodes that start
/// together have connected by then.
const OPENING_WAIT_NS: u64 = 2_000_000_000;

/// The same wait for a new cluster, while a member has not answered (T5).
const FIRST_OPENING_WAIT_NS: u64 = 30_000_000_000;

/// The time on two clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// The time on a clock that never goes back, in ns.
    pub mono_ns: u64,
    /// The time since 1970, in ns.
    pub wall_ns: u64,
}

/// What the clock of another node has shown, at some moment between a question and its answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reading {
    /// When the question was sent, by the sequencer's monotonic clock, in ns.
    pub asked_ns: u64,
    /// When the answer had come, by the same clock.
    pub heard_ns: u64,
    /// What the clock has shown, in ns since 1970.
    pub clock_ns: u64,
}

/// Whether the clocks agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Agreement {
    /// Too few clocks were read lately.
    Unknown,
    /// A quorum backs the time of the log.
    Found,
    /// Enough clocks were read, and no quorum backs any time.
    Missing,
}

/// The clock by which the sequencer of one epoch stamps records.
#[derive(Clone, Debug, Default)]
pub struct LogClock {
    members: Vec<Member>,
    /// The time of the log at some moment. `None` until it is known.
    set_to: Option<Now>,
    /// When a quorum had answered, without agreement.
    waits_since_ns: Option<u64>,
}

#[derive(Clone, Debug)]
struct Member {
    node: NodeId,
    reading: Option<Reading>,
    /// The time of the log that the member has kept, at some moment.
    kept: Option<Now>,
}

impl Now {
    /// The time since 1970 that this becomes when the monotonic clock shows `mono_ns`.
    #[must_use]
    pub const fn run_on_to(self, mono_ns: u64) -> u64 {
        self.wall_ns.saturating_add(mono_ns.saturating_sub(self.mono_ns))
    }
}

impl Reading {
    /// The reading of the sequencer's own clock.
    #[must_use]
    pub const fn of_own(now: Now) -> Self {
        Self { asked_ns: now.mono_ns, heard_ns: now.mono_ns, clock_ns: now.wall_ns }
    }

    /// How far the clock is at least ahead of a time, in ns. A negative number: it is behind.
    #[must_use]
    pub fn ahead_of(self, time: Now) -> i64 {
        let latest_ns = Now { mono_ns: self.asked_ns, wall_ns: self.clock_ns };
        let (earliest_ns, latest_ns) =
            (self.earliest_ns(time.mono_ns), latest_ns.run_on_to(time.mono_ns));
        let nearest_ns = time.wall_ns.max(earliest_ns).min(latest_ns);
        let ahead_ns = i128::from(nearest_ns) - i128::from(time.wall_ns);
        ahead_ns.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// The clock shows at least this when the monotonic clock shows `mono_ns`.
    const fn earliest_ns(self, mono_ns: u64) -> u64 {
        Now { mono_ns: self.heard_ns, wall_ns: self.clock_ns }.run_on_to(mono_ns)
    }

    /// T3.
    fn counts_at(self, mono_ns: u64) -> bool {
        let is_quick = self.heard_ns.saturating_sub(self.asked_ns) <= ROUND_TRIP_MAX_NS;
        let is_fresh = mono_ns.saturating_sub(self.heard_ns) <= COUNTS_FOR_NS;
        (is_quick || broken!(SlowReadingCounts)) && (is_fresh || broken!(OldReadingCounts))
    }
}

impl LogClock {
    /// Begins an epoch with these members.
    #[must_use]
    pub fn new(members: &[NodeId]) -> Self {
        let members = members.iter().map(|node| Member { node: *node, reading: None, kept: None });
        Self { members: members.collect(), set_to: None, waits_since_ns: None }
    }

    /// The time of the log when the monotonic clock shows `mono_ns`, in ns since 1970. `None` until it is
    /// known.
    #[must_use]
    pub fn time_ns(&self, mono_ns: u64) -> Option<u64> {
        self.set_to.map(|set_to| set_to.run_on_to(mono_ns))
    }

    /// Notes what the clock of a node has shown, and the time of the log that it has kept. Only members
    /// count.
    pub fn note_reading(&mut self, node: NodeId, reading: Reading, kept_ns: Option<u64>) {
        if let Some(member) = self.members.iter_mut().find(|member| member.node == node) {
            member.reading = Some(reading);
            member.kept = kept_ns.map(|wall_ns| Now { mono_ns: reading.heard_ns, wall_ns });
        }
    }

    /// Sets the time, if a quorum backs one (T1, T2). `now` has the sequencer's own clocks.
    pub fn adjust(&mut self, now: Now) -> Agreement {
        let Now { mono_ns, wall_ns: own_ns } = now;
        let mut readings = self.readings(now);
        readings.retain(|reading| reading.counts_at(mono_ns));
        readings.sort_unstable_by_key(|reading| reading.earliest_ns(mono_ns));
        let quorum = if broken!(OneClockIsEnough) { 1 } else { self.quorum() };
        let Some(reached) = readings.iter().nth_back(quorum - 1) else { return Agreement::Unknown };

        let is_backed = |time: &Now| {
            let backs = |it: &&Reading| it.ahead_of(*time).unsigned_abs() <= CLOCK_TOLERANCE_NS;
            readings.iter().filter(backs).count() >= quorum || broken!(OwnClockDecides)
        };
        let reached_ns = reached.earliest_ns(mono_ns);
        let times = [Some(own_ns), self.time_ns(mono_ns), Some(reached_ns)].into_iter().flatten();
        let backed = times.map(|wall_ns| Now { mono_ns, wall_ns }).find(is_backed);

        let unbacked =
            broken!(MedianWithoutAgreement).then_some(Now { mono_ns, wall_ns: reached_ns });
        self.set_to = backed.or(unbacked).or(self.set_to);
        if backed.is_some() { Agreement::Found } else { Agreement::Missing }
    }

    /// Whether the epoch may open (T4, T5). Call this again and again until it may.
    pub fn may_open(&mut self, now: Now, is_log_empty: bool) -> bool {
        if self.set_to.is_some() {
            return true;
        }
        if self.readings(now).len() < self.quorum() {
            return false;
        }
        let since_ns = *self.waits_since_ns.get_or_insert(now.mono_ns);
        let lacks_member = self.members.iter().any(|member| member.reading.is_none());
        let waits_longer = is_log_empty && lacks_member && !broken!(NewClusterGuessesTime);
        let wait_ns = if waits_longer { FIRST_OPENING_WAIT_NS } else { OPENING_WAIT_NS };
        self.kept_ns(now.mono_ns).is_some() || now.mono_ns - since_ns >= wait_ns
    }

    /// The time of the opening record, after a record with the timestamp `last_ns` (T4, T5).
    pub fn open(&mut self, now: Now, is_log_empty: bool, last_ns: u64) -> u64 {
        let mono_ns = now.mono_ns;
        let clocks = self.readings(now).into_iter().map(|reading| reading.earliest_ns(mono_ns));
        let is_new = is_log_empty && !broken!(NewClusterBeginsEarly);
        let clock_ns = if is_new { clocks.max() } else { clocks.min() };
        let safest_ns = self.kept_ns(mono_ns).or(clock_ns).unwrap_or(0).max(last_ns);
        let wall_ns = if broken!(OpensByOwnClock) { now.wall_ns } else { safest_ns };
        self.set_to.get_or_insert(Now { mono_ns, wall_ns }).run_on_to(mono_ns)
    }

    /// The earliest time of the log that a member has kept.
    fn kept_ns(&self, mono_ns: u64) -> Option<u64> {
        let kept = self.members.iter().filter_map(|member| member.kept);
        kept.map(|kept| kept.run_on_to(mono_ns)).min().filter(|_| !broken!(KeptTimeIgnored))
    }

    /// The last reading of each clock that has a say (T1).
    fn readings(&self, now: Now) -> Vec<Reading> {
        let own = (self.members.len() == 1).then(|| Reading::of_own(now));
        self.members.iter().filter_map(|member| member.reading).chain(own).collect()
    }

    fn quorum(&self) -> usize {
        (self.members.len() / 2 + 1).max(2)
    }
}

#[cfg(test)]
mod tests;
