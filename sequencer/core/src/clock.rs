//! The time of the log. No single clock decides it.
//!
//! The sequencer reads the clock of each member with its probes. A single member needs the sequencer's clock
//! beside its own. A clock *backs* a time if it shows that time, give or take [`CLOCK_TOLERANCE_NS`] and the
//! round trip. Clocks *agree* if a quorum of them lies within [`AGREE_WITHIN_NS`].
//!
//! - T1. The time runs by the sequencer's monotonic clock. If clocks agree, it stays within their *range*: a
//!   quorum has reached its beginning, and a quorum has not passed its end. So a minority cannot move it
//!   beyond the other clocks.
//! - T2. If a quorum backs the sequencer's own clock, that is the time, because it is read without a delay.
//! - T3. A reading counts only for a moment. It moves a time that runs only if its round trip was short.
//! - T4. Without agreement, the time moves only if a quorum has passed it, and no clock still shows it. It
//!   then goes to the next clock.
//! - T5. An epoch goes on from the earliest time that a member has kept of earlier epochs. If all have
//!   restarted, it waits for agreement. It does without only if three or more members have all answered, and
//!   there is a last record to go on from.
//! - T6. The time is *in doubt* while a later one may be right: the end of the range, or any clock if there
//!   is no agreement. Keys and sleeps must outlast a step to that time.

use halfmoon_wire::limits::{CLOCK_TOLERANCE_NS, CLOCK_WRONG_NS};
use halfmoon_wire::{NodeId, broken};

/// Clocks agree if they differ by no more than this, in ns. Clocks with a poor time service differ by
/// seconds.
pub const AGREE_WITHIN_NS: u64 = 60_000_000_000;

/// The longest round trip of a reading that counts, in ns (T3).
pub const ROUND_TRIP_MAX_NS: u64 = 500_000_000;

/// A reading counts for this long, in ns (T3). Members are read far more often.
const COUNTS_FOR_NS: u64 = 2_000_000_000;

/// How long an epoch waits for a time that a quorum backs, before it takes a worse one, in ns (T5). Hosts
/// that start together have connected by then.
const OPENING_WAIT_NS: u64 = 10_000_000_000;

/// A disagreement is named once an epoch has waited this long, in ns. Members do not answer at the same time.
const NAMED_AFTER_NS: u64 = 2_000_000_000;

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
    /// A quorum of the clocks agrees.
    Found,
    /// Enough clocks were read, and no quorum agrees.
    Missing,
}

/// Why an epoch does not open (T5).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Disagreement {
    /// The member with the earliest clock. `None`: that is the sequencer's own.
    pub earliest: Option<NodeId>,
    /// The same for the latest clock.
    pub latest: Option<NodeId>,
    /// How far the two are apart, in ns.
    pub apart_ns: u64,
    /// A member that has not answered, if there is one.
    pub missing: Option<NodeId>,
}

/// The clock by which the sequencer of one epoch stamps records.
#[derive(Clone, Debug, Default)]
pub struct LogClock {
    members: Vec<Member>,
    /// The time of the log at some moment. `None` until it is known.
    set_to: Option<Now>,
    /// See [`Self::doubt_ns`].
    doubt_ns: u64,
    /// When a quorum had answered, without backing a time.
    waits_since_ns: Option<u64>,
}

#[derive(Clone, Debug)]
struct Member {
    node: NodeId,
    reading: Option<Reading>,
    /// The time of the log that the member has kept, at some moment.
    kept: Option<Now>,
}

/// The times that clocks which agree allow at some moment, in ns since 1970 (T1).
#[derive(Clone, Copy, Debug)]
struct Range {
    first_ns: u64,
    last_ns: u64,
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
        let (earliest_ns, latest_ns) =
            (self.earliest_ns(time.mono_ns), self.latest_ns(time.mono_ns));
        let nearest_ns = time.wall_ns.max(earliest_ns).min(latest_ns);
        let ahead_ns = i128::from(nearest_ns) - i128::from(time.wall_ns);
        ahead_ns.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// The clock shows at least this when the monotonic clock shows `mono_ns`.
    const fn earliest_ns(self, mono_ns: u64) -> u64 {
        Now { mono_ns: self.heard_ns, wall_ns: self.clock_ns }.run_on_to(mono_ns)
    }

    /// The clock shows at most this then.
    const fn latest_ns(self, mono_ns: u64) -> u64 {
        Now { mono_ns: self.asked_ns, wall_ns: self.clock_ns }.run_on_to(mono_ns)
    }

    /// T3.
    fn is_fresh_at(self, mono_ns: u64) -> bool {
        mono_ns.saturating_sub(self.heard_ns) <= COUNTS_FOR_NS || broken!(OldReadingCounts)
    }

    /// T3.
    fn is_quick(self) -> bool {
        let is_quick = self.heard_ns.saturating_sub(self.asked_ns) <= ROUND_TRIP_MAX_NS;
        is_quick || broken!(SlowReadingCounts)
    }
}

impl LogClock {
    /// Begins an epoch with these members.
    #[must_use]
    pub fn new(members: &[NodeId]) -> Self {
        let members = members.iter().map(|node| Member { node: *node, reading: None, kept: None });
        Self { members: members.collect(), ..Self::default() }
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

    /// How much later than the time of the log the true time may be, in ns (T6). 0: there is no doubt.
    #[must_use]
    pub const fn doubt_ns(&self) -> u64 {
        self.doubt_ns
    }

    /// Lets the time follow the clocks. `now` has the sequencer's own clocks. An unknown time is set only if
    /// a quorum backs it.
    pub fn adjust(&mut self, now: Now) -> Agreement {
        let mut readings = self.readings(now);
        readings.retain(|reading| reading.is_quick());
        if readings.len() < self.quorum() {
            return Agreement::Unknown;
        }

        let range = self.range(&readings, now.mono_ns);
        let times = [Some(now.wall_ns), range.map(|range| range.first_ns)].into_iter().flatten();
        let mut backed = times.filter(|&wall_ns| self.is_backed(&readings, Now { wall_ns, ..now }));
        if let Some(from_ns) = self.time_ns(now.mono_ns).or_else(|| backed.next()) {
            self.follow(&readings, now, from_ns);
        }
        if range.is_some() { Agreement::Found } else { Agreement::Missing }
    }

    /// Sets the time, which has come to `from_ns`, as these clocks demand.
    fn follow(&mut self, readings: &[Reading], now: Now, from_ns: u64) {
        let (mono_ns, range) = (now.mono_ns, self.range(readings, now.mono_ns));
        let wall_ns = match range {
            _ if self.is_backed(readings, now) => now.wall_ns,
            Some(_) if broken!(RoughAgreementIgnored) => from_ns,
            Some(Range { first_ns, last_ns }) => {
                let nearest_ns = from_ns.max(first_ns).min(last_ns);
                if nearest_ns.abs_diff(from_ns) > CLOCK_TOLERANCE_NS { nearest_ns } else { from_ns }
            }
            None => self.next_clock_ns(readings, now, from_ns).unwrap_or(from_ns),
        };
        self.set_to = Some(Now { mono_ns, wall_ns });

        // T6. The delay of an answer is no reason for doubt.
        let last_ns = range.map_or(u64::MAX, |range| range.last_ns);
        let clocks = readings.iter().map(|reading| reading.earliest_ns(mono_ns));
        let ahead_ns = clocks.max().unwrap_or(0).min(last_ns).saturating_sub(wall_ns);
        let is_in_doubt = ahead_ns > CLOCK_WRONG_NS && !broken!(DoubtUnnoticed);
        self.doubt_ns = if is_in_doubt { ahead_ns } else { 0 };
    }

    fn is_backed(&self, readings: &[Reading], time: Now) -> bool {
        let backs =
            |it: &&Reading| it.is_quick() && it.ahead_of(time).unsigned_abs() <= CLOCK_TOLERANCE_NS;
        readings.iter().filter(backs).count() >= self.quorum() || broken!(OwnClockDecides)
    }

    /// The range of the clocks that agree (T1). `None`: no quorum does.
    fn range(&self, readings: &[Reading], mono_ns: u64) -> Option<Range> {
        let (mut sorted, quorum) = (readings.to_vec(), self.quorum());
        sorted.sort_unstable_by_key(|reading| reading.earliest_ns(mono_ns));
        let agree = |some: &[Reading]| {
            let apart_ns = some[quorum - 1].earliest_ns(mono_ns) - some[0].earliest_ns(mono_ns);
            apart_ns <= AGREE_WITHIN_NS || broken!(MedianWithoutAgreement)
        };
        let (first, last) =
            (sorted.windows(quorum).position(agree)?, sorted.windows(quorum).rposition(agree)?);

        // A clock that is far off has no say. It would move the time from one right clock to another.
        let agreeing = if broken!(FarClockHasSay) {
            &mut sorted[..]
        } else {
            &mut sorted[first..last + quorum]
        };
        let first_ns = agreeing[agreeing.len() - quorum].earliest_ns(mono_ns);
        agreeing.sort_unstable_by_key(|reading| reading.latest_ns(mono_ns));
        Some(Range { first_ns, last_ns: agreeing[quorum - 1].latest_ns(mono_ns) })
    }

    /// Where a time goes that has come to `from_ns`, if the clocks do not agree (T4). `None`: it stays.
    fn next_clock_ns(&self, readings: &[Reading], now: Now, from_ns: u64) -> Option<u64> {
        let has_passed = |clock_ns: &u64| clock_ns.saturating_sub(from_ns) > CLOCK_TOLERANCE_NS;
        let clocks = readings.iter().map(|reading| reading.earliest_ns(now.mono_ns));
        let is_behind = clocks.clone().filter(has_passed).count() >= self.quorum();
        let is_near = |clock_ns: &u64| clock_ns.saturating_add(AGREE_WITHIN_NS) >= from_ns;
        let next_ns = clocks.chain([now.wall_ns]).filter(is_near).min();
        next_ns.filter(|ns| is_behind && has_passed(ns) && !broken!(StaysBehindAllClocks))
    }

    /// Whether the epoch may open (T5). Call this again and again until it may.
    pub fn may_open(&mut self, now: Now, is_log_empty: bool) -> bool {
        if self.set_to.is_some() {
            return true;
        }
        let readings = self.readings(now);
        if readings.len() < self.quorum() {
            return false;
        }

        let since_ns = *self.waits_since_ns.get_or_insert(now.mono_ns);
        let has_waited = now.mono_ns - since_ns >= OPENING_WAIT_NS;
        let are_all_read = self.missing(now.mono_ns).is_none();
        if self.kept_ns(now.mono_ns).is_some() {
            true
        } else if self.range(&readings, now.mono_ns).is_some() {
            are_all_read || has_waited || broken!(LateMemberNotAwaited)
        } else {
            // Then several clocks are wrong, and no further member can tell which.
            let is_hopeless = are_all_read && readings.len() > 2 || broken!(OpensWithoutAgreement);
            has_waited && is_hopeless && (!is_log_empty || broken!(NewClusterGuessesTime))
        }
    }

    /// The time of the opening record, after a record with the timestamp `last_ns` (T5).
    pub fn open(&mut self, now: Now, last_ns: u64) -> u64 {
        if self.set_to.is_none() {
            let from_ns = self.kept_ns(now.mono_ns).unwrap_or(0).max(last_ns);
            let from_ns = if broken!(OpensByOwnClock) { now.wall_ns } else { from_ns };
            self.follow(&self.readings(now), now, from_ns);
        }
        self.time_ns(now.mono_ns).unwrap_or(last_ns)
    }

    /// The clocks that have kept the epoch from opening for a while, if some have.
    #[must_use]
    pub fn disagreement(&self, now: Now) -> Option<Disagreement> {
        let (mono_ns, readings) = (now.mono_ns, self.readings(now));
        let has_waited = mono_ns.saturating_sub(self.waits_since_ns?) >= NAMED_AFTER_NS;
        let is_read = readings.len() >= self.quorum();
        if !has_waited
            || !is_read
            || self.set_to.is_some()
            || self.range(&readings, mono_ns).is_some()
        {
            return None;
        }

        let by_time = |reading: &&Reading| reading.earliest_ns(mono_ns);
        let (first, last) =
            (readings.iter().min_by_key(by_time)?, readings.iter().max_by_key(by_time)?);
        let member_with =
            |reading| self.members.iter().find(|it| it.reading == Some(reading)).map(|it| it.node);
        Some(Disagreement {
            earliest: member_with(*first),
            latest: member_with(*last),
            apart_ns: by_time(&last) - by_time(&first),
            missing: self.missing(mono_ns),
        })
    }

    /// The earliest time of the log that a member has kept.
    fn kept_ns(&self, mono_ns: u64) -> Option<u64> {
        let kept = self.members.iter().filter_map(|member| member.kept);
        kept.map(|kept| kept.run_on_to(mono_ns)).min().filter(|_| !broken!(KeptTimeIgnored))
    }

    /// The fresh reading of each clock that has a say.
    fn readings(&self, now: Now) -> Vec<Reading> {
        let own = (self.members.len() == 1).then(|| Reading::of_own(now));
        let all = self.members.iter().filter_map(|member| member.reading).chain(own);
        all.filter(|reading| reading.is_fresh_at(now.mono_ns)).collect()
    }

    /// A member without a fresh reading, if there is one.
    fn missing(&self, mono_ns: u64) -> Option<NodeId> {
        let is_read = |member: &Member| member.reading.is_some_and(|it| it.is_fresh_at(mono_ns));
        self.members.iter().find(|member| !is_read(member)).map(|member| member.node)
    }

    fn quorum(&self) -> usize {
        if broken!(OneClockIsEnough) { 1 } else { (self.members.len() / 2 + 1).max(2) }
    }
}

#[cfg(test)]
mod tests;
