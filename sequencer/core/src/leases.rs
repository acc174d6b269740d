//! Knows which engines are alive and which ones inherit from a dead engine, and moves the safe point.
//!
//! Each engine reports the least position that its roots still need. The safe point may not pass any of these
//! positions. When an engine dies, its heirs go on with its roots, and have to report what those roots need.
//! So the following steps must happen in this order. In any other order, a root could be lost:
//!
//! 1. The engine's lease ends.
//! 2. The Evict record is put into the *stream*, the records that the sequencer has ordered and sends out.
//! 3. Each heir applies the record, and reports a position that includes what it has inherited.
//! 4. The report of the dead engine is dropped.
//!
//! Times are in ns, of a clock that never goes back.

use std::collections::BTreeMap;

use halfmoon_wire::health::Fitness;
use halfmoon_wire::limits::HEIRS_MAX;
use halfmoon_wire::{Evict, Incarnation, NodeId, SafePoint, SeqNum, broken};

use crate::fitness::{Fitnesses, Ruling};

/// If the safe point can grow by this many positions, it is moved at once.
pub const SAFE_POINT_STRIDE: u64 = 4096;

/// The time between smaller moves of the safe point, in ns, if nothing else is configured.
pub const SAFE_POINT_PERIOD_NS: u64 = 500_000_000;

/// An idle log gets this many safe points after the last record that is not a safe point. Storage nodes
/// delete replaced data in a few steps, and each step waits for the next safe point.
pub const SAFE_POINTS_AFTER: u64 = 16;

/// After those, it gets one this often, in ns. Results expire by the time of the last folded record, which
/// is up to three of these periods old.
const IDLE_PERIOD_NS: u64 = 15_000_000_000;

/// The engine's incarnation has no lease: it was evicted, or a later incarnation has replaced it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this incarnation of the engine is over")]
pub struct UnknownEngine;

/// The leases of all engines.
#[derive(Clone, Debug)]
pub struct Leases {
    lease_ns: u64,
    engines: BTreeMap<NodeId, Lease>,
    fitnesses: Fitnesses,
    /// Incarnations that were replaced by a later one of the same engine, and are not evicted yet.
    replaced: Vec<Replaced>,
    /// What each heir has inherited. An entry is dropped once the heir's own reports include it.
    inherited: BTreeMap<(NodeId, Incarnation), Inherited>,
    last_turn_ns: u64,
    last_safe_point_ns: u64,
    /// The time between small moves of the safe point.
    safe_point_period_ns: u64,
    /// The time at which the epoch began.
    epoch_began_ns: u64,
}

/// The least position that the roots of an engine need, as it has reported. `None` if no report counts yet.
type LeastNeeded = Option<SeqNum>;

/// The lease of an engine, with its last report.
#[derive(Clone, Copy, Debug)]
struct Lease {
    incarnation: Incarnation,
    ends_ns: u64,
    /// Whether the engine may inherit from others. First it has to show in this epoch that it is alive and
    /// not evicted.
    may_inherit: bool,
    /// Whether the engine is evicted although it reports, because it is stuck.
    is_revoked: bool,
    needed: LeastNeeded,
    /// The last position that the engine is known to have applied. It needs the log after that.
    applied: SeqNum,
    /// The engine's reports count only once it has applied this position.
    counts_from: SeqNum,
}

/// An incarnation that was replaced by a later one, with its last report.
#[derive(Clone, Copy, Debug)]
struct Replaced {
    engine: NodeId,
    incarnation: Incarnation,
    needed: LeastNeeded,
}

/// What an heir has inherited from evicted engines.
#[derive(Clone, Copy, Debug)]
struct Inherited {
    /// The least position that the evicted engines needed.
    needed: LeastNeeded,
    /// The position of the last Evict record.
    evicted_at: SeqNum,
}

/// The progress of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogProgress {
    /// The log is committed up to here.
    pub committed: SeqNum,
    /// A quorum of members has folded the log up to here.
    pub folded: SeqNum,
    /// The last record that is not a safe point.
    pub last_non_safe_point: SeqNum,
    /// Whether a member copies the state.
    pub has_copy: bool,
}

/// An engine that has a lease, as the status shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EngineStatus {
    /// The engine's number.
    pub node: NodeId,
    /// The engine's latest incarnation.
    pub incarnation: Incarnation,
    /// Whether the engine may inherit from others. If not, it has not shown in this epoch that it is alive,
    /// or it is about to stop.
    pub may_inherit: bool,
}

impl Leases {
    /// Starts without engines. A lease lasts `lease_ns` from the last message of its engine on.
    #[must_use]
    pub fn new(lease_ns: u64, now_ns: u64) -> Self {
        Self {
            lease_ns,
            engines: BTreeMap::new(),
            fitnesses: Fitnesses::default(),
            replaced: Vec::new(),
            inherited: BTreeMap::new(),
            last_turn_ns: now_ns,
            last_safe_point_ns: now_ns,
            safe_point_period_ns: SAFE_POINT_PERIOD_NS,
            epoch_began_ns: now_ns,
        }
    }

    /// Sets the time between small moves of the safe point.
    pub const fn set_safe_point_period(&mut self, period_ns: u64) {
        self.safe_point_period_ns = period_ns;
    }

    /// Gives a lease to an incarnation that is in the log and not evicted, and so may still own roots. The
    /// sequencer calls this at the start of an epoch. The log begins after `start`.
    ///
    /// What the engine has reported to an earlier sequencer is not known. So its reports only count once it
    /// has applied the epoch's `opening` record.
    pub fn await_engine(
        &mut self,
        engine: NodeId,
        incarnation: Incarnation,
        opening: SeqNum,
        start: SeqNum,
    ) {
        let lease = Lease {
            incarnation,
            ends_ns: self.last_turn_ns.saturating_add(self.lease_ns),
            may_inherit: false,
            is_revoked: false,
            needed: None,
            applied: start,
            counts_from: opening,
        };
        self.give_lease(engine, lease);
    }

    /// Notes that an engine has connected, and gives it a lease. The engine is told that the log begins after
    /// `start`, and may read it from there.
    pub fn note_connected(
        &mut self,
        now_ns: u64,
        engine: NodeId,
        incarnation: Incarnation,
        start: SeqNum,
    ) -> Result<(), UnknownEngine> {
        let ends_ns = now_ns.saturating_add(self.lease_ns);
        match self.engines.get_mut(&engine) {
            Some(lease) if lease.incarnation > incarnation => return Err(UnknownEngine),
            Some(lease) if lease.incarnation == incarnation => lease.ends_ns = ends_ns,
            Some(_) | None => {
                let lease = Lease {
                    incarnation,
                    ends_ns,
                    may_inherit: false,
                    is_revoked: false,
                    needed: None,
                    applied: start,
                    counts_from: SeqNum::ZERO,
                };
                self.give_lease(engine, lease);
            }
        }

        Ok(())
    }

    /// Lets an engine inherit from others. The caller knows that this incarnation was not evicted.
    pub fn let_inherit(&mut self, engine: NodeId, incarnation: Incarnation) {
        if let Some(lease) = self.lease_mut(engine, incarnation) {
            lease.may_inherit = true;
        }
    }

    /// Notes a report of an engine, and renews its lease. Even a lease that has ended is renewed, unless the
    /// engine was evicted. `needed` is the least position that the engine's roots need.
    pub fn note_report(
        &mut self,
        now_ns: u64,
        engine: NodeId,
        incarnation: Incarnation,
        applied: SeqNum,
        needed: SeqNum,
    ) -> Result<(), UnknownEngine> {
        let ends_ns = now_ns.saturating_add(self.lease_ns);
        let lease = self.lease_mut(engine, incarnation).ok_or(UnknownEngine)?;
        lease.ends_ns = ends_ns;
        lease.may_inherit = true;
        lease.applied = lease.applied.max(applied);
        if applied >= lease.counts_from {
            lease.needed = Some(needed.min(applied));
        }

        let heir = (engine, incarnation);
        if self.inherited.get(&heir).is_some_and(|inherited| applied >= inherited.evicted_at) {
            self.inherited.remove(&heir);
        }

        Ok(())
    }

    /// Notes whether an engine can work, and revokes its lease if it stays stuck. Returns whether the engine
    /// has to stand aside.
    pub fn note_fitness(
        &mut self,
        now_ns: u64,
        engine: NodeId,
        incarnation: Incarnation,
        fitness: Fitness,
    ) -> bool {
        let may_inherit = |other| self.engines.get(&other).is_some_and(|it| it.is_heir(now_ns));
        let ruling = self.fitnesses.judge(now_ns, (engine, incarnation), fitness, may_inherit);
        if let Some(lease) = self.lease_mut(engine, incarnation) {
            lease.is_revoked = ruling == Ruling::Evict;
            if lease.is_revoked {
                self.fitnesses.note_eviction(now_ns, engine);
            }
        }
        ruling >= Ruling::StandAside
    }

    /// Whether some engine is alive, and has no trouble.
    #[must_use]
    pub fn has_working_engine(&self, now_ns: u64) -> bool {
        let mut engines = self.engines.iter();
        engines.any(|(node, lease)| lease.is_heir(now_ns) && !self.fitnesses.has_trouble(*node))
    }

    /// Ends the lease of an engine that is shutting down. The engine inherits nothing any more.
    pub fn note_leaving(&mut self, now_ns: u64, engine: NodeId, incarnation: Incarnation) {
        if let Some(lease) = self.lease_mut(engine, incarnation) {
            lease.ends_ns = now_ns;
            lease.may_inherit = false;
        }
    }

    /// Notes a turn of the main thread, after its messages are handled. If there was no turn for a while, the
    /// sequencer itself was paused, and could not hear the engines. So their leases are extended by the
    /// length of the pause.
    pub fn note_turn(&mut self, now_ns: u64) {
        let gap_ns = now_ns.saturating_sub(self.last_turn_ns);
        if gap_ns > self.lease_ns / 4 {
            for lease in self.engines.values_mut() {
                lease.ends_ns = lease.ends_ns.saturating_add(gap_ns);
            }
        }
        self.last_turn_ns = self.last_turn_ns.max(now_ns);
    }

    /// Returns the next eviction that is due. The caller puts it into the stream, and then calls
    /// [`Self::note_evicted`]. An engine is only evicted once another one can inherit from it.
    #[must_use]
    pub fn next_eviction(&self, now_ns: u64) -> Option<Evict> {
        for &Replaced { engine, incarnation, .. } in &self.replaced {
            // A later incarnation of the same engine is the only heir.
            let successor = self.engines.get(&engine).filter(|lease| lease.is_heir(now_ns));
            if let Some(successor) = successor {
                let heirs = vec![(engine, successor.incarnation)];
                return Some(Evict { engine, incarnation, heirs });
            }
        }

        let (engine, ended) = self.engines.iter().find(|(_, lease)| lease.has_ended(now_ns))?;
        let has_choice = self.has_working_engine(now_ns) && !broken!(UnfitEngineInherits);
        let living = self.engines.iter().filter(|(heir, lease)| {
            lease.is_heir(now_ns) && !(has_choice && self.fitnesses.has_trouble(**heir))
        });
        let heirs: Vec<_> =
            living.map(|(heir, lease)| (*heir, lease.incarnation)).take(HEIRS_MAX).collect();
        if heirs.is_empty() {
            return None;
        }

        Some(Evict { engine: *engine, incarnation: ended.incarnation, heirs })
    }

    /// Notes that the Evict record is in the stream, at `seq`.
    pub fn note_evicted(&mut self, evict: &Evict, seq: SeqNum) {
        let is_evicted = |engine: NodeId, incarnation: Incarnation| {
            engine == evict.engine && incarnation <= evict.incarnation
        };

        // The heirs have to report what the evicted incarnations needed, and what these had inherited.
        let mut needed = Vec::new();
        self.inherited.retain(|(heir, incarnation), inherited| {
            if is_evicted(*heir, *incarnation) {
                needed.push(inherited.needed);
                return false;
            }
            true
        });
        self.replaced.retain(|replaced| {
            if is_evicted(replaced.engine, replaced.incarnation) {
                needed.push(replaced.needed);
                return false;
            }
            true
        });

        let lease = self.engines.get(&evict.engine);
        if let Some(lease) = lease.filter(|lease| is_evicted(evict.engine, lease.incarnation)) {
            needed.push(lease.needed);
            self.engines.remove(&evict.engine);
        }

        // `None` is less than any position: if one report is missing, the minimum is `None`, too.
        let Some(needed) = needed.into_iter().min() else { return };
        let evicted_at = if broken!(HeirNotAwaited) { SeqNum::ZERO } else { seq };
        for heir in &evict.heirs {
            let new = Inherited { needed, evicted_at };
            let inherited = self.inherited.entry(*heir).or_insert(new);
            inherited.needed = inherited.needed.min(needed);
            inherited.evicted_at = inherited.evicted_at.max(evicted_at);
        }
    }

    /// Returns the least position that any engine needs. `None` if there are no engines, or if one has not
    /// reported yet.
    #[must_use]
    pub fn least_needed(&self) -> Option<SeqNum> {
        let living = self.engines.values().map(|lease| lease.needed);
        let replaced = self.replaced.iter().map(|replaced| replaced.needed);
        let inherited = self.inherited.values().map(|inherited| inherited.needed);
        // `None` is less than any position, so one missing report is enough for `None`.
        living.chain(replaced).chain(inherited).min().flatten()
    }

    /// Returns the position up to which every engine with a lease has applied the log. The log must not begin
    /// later, or an engine would miss records.
    fn least_applied(&self) -> SeqNum {
        self.engines.values().map(|lease| lease.applied).min().unwrap_or(SeqNum::MAX)
    }

    /// Returns the next safe point and start of the log, if it is time to put them into the stream.
    ///
    /// A large move from `current` is made at once. A small one waits until the last move was some time ago.
    /// An idle log gets [`SAFE_POINTS_AFTER`] more safe points, and then only rare ones, unless a member
    /// copies the state. That copy may wait for a damaged value which only its source has not deleted yet.
    pub fn next_safe_point(
        &mut self,
        now_ns: u64,
        current: SafePoint,
        log: LogProgress,
    ) -> Option<SafePoint> {
        // Without any engine there is no root either. After a takeover, engines get some time to connect.
        let has_no_engine =
            self.engines.is_empty() && self.replaced.is_empty() && self.inherited.is_empty();
        let had_time_to_connect = now_ns.saturating_sub(self.epoch_began_ns) >= self.lease_ns;
        let needed = if has_no_engine && had_time_to_connect {
            SeqNum::MAX
        } else {
            self.least_needed().unwrap_or_default()
        };

        // Both the safe point and the start of the log may move. Each move is a pair (from, to).
        let safe_point = needed.min(log.committed);
        let start = log.folded.min(self.least_applied()).min(current.safe_point.prev());
        let moves = [(current.safe_point, safe_point), (current.start, start)];

        // A log that is not folded, as on full disks, must not grow by itself.
        let waited_ns = now_ns.saturating_sub(self.last_safe_point_ns);
        let is_folded = log.folded >= current.safe_point.prev() || broken!(IdleLogGrows);
        let needs_time = waited_ns >= IDLE_PERIOD_NS && is_folded && !broken!(IdleLogHoldsKeys);
        let is_wanted = needs_time || (log.has_copy && !broken!(IdleLogHoldsCopy));

        // Safe points are records, too. Without this limit, each one would be a reason for the next.
        let limit = SeqNum(log.last_non_safe_point.0.saturating_add(SAFE_POINTS_AFTER));
        let limit = if is_wanted { SeqNum::MAX } else { limit };
        let makes_progress = moves.iter().any(|(from, to)| to.min(&limit) > from);

        let is_far =
            moves.iter().any(|(from, to)| to.0 >= from.0.saturating_add(SAFE_POINT_STRIDE));
        let is_due = waited_ns >= self.safe_point_period_ns;
        if !makes_progress || !(is_far || is_due) {
            return None;
        }

        self.last_safe_point_ns = now_ns;
        Some(SafePoint::new(safe_point.max(current.safe_point), start.max(current.start)))
    }

    /// Lists the engines that have a lease.
    pub fn engines(&self) -> impl Iterator<Item = EngineStatus> + '_ {
        self.engines.iter().map(|(node, lease)| EngineStatus {
            node: *node,
            incarnation: lease.incarnation,
            may_inherit: lease.may_inherit,
        })
    }

    /// Gives an engine a lease. If an earlier incarnation has one, that incarnation is to be evicted.
    fn give_lease(&mut self, engine: NodeId, lease: Lease) {
        if let Some(old) = self.engines.insert(engine, lease) {
            let Lease { incarnation, needed, .. } = old;
            self.replaced.push(Replaced { engine, incarnation, needed });
        }
    }

    /// Returns the lease of an engine, if this incarnation has it.
    fn lease_mut(&mut self, engine: NodeId, incarnation: Incarnation) -> Option<&mut Lease> {
        self.engines.get_mut(&engine).filter(|lease| lease.incarnation == incarnation)
    }
}

impl Lease {
    /// Whether the engine can inherit from others now.
    fn is_heir(&self, now_ns: u64) -> bool {
        self.may_inherit && !self.has_ended(now_ns)
    }

    fn has_ended(&self, now_ns: u64) -> bool {
        self.ends_ns <= now_ns || self.is_revoked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE_NS: u64 = 1000;
    const ENGINE_A: NodeId = NodeId(11);
    const ENGINE_B: NodeId = NodeId(12);
    const ENGINE_C: NodeId = NodeId(13);

    /// The eviction of an engine's incarnation, with one heir.
    fn evict(engine: NodeId, incarnation: u64, heir: NodeId, heir_incarnation: u64) -> Evict {
        let heirs = vec![(heir, Incarnation(heir_incarnation))];
        Evict { engine, incarnation: Incarnation(incarnation), heirs }
    }

    /// Connects an engine that was not evicted, to a log that was never trimmed.
    fn connect(
        leases: &mut Leases,
        now_ns: u64,
        engine: NodeId,
        incarnation: Incarnation,
    ) -> Result<(), UnknownEngine> {
        leases.note_connected(now_ns, engine, incarnation, SeqNum::ZERO)?;
        leases.let_inherit(engine, incarnation);
        Ok(())
    }

    /// The first incarnations of engines A, B and C. All have applied the log up to 100. They need it from
    /// 50, 60 and 70 on.
    fn leases_of_three() -> Leases {
        let mut leases = Leases::new(LEASE_NS, 0);
        for (engine, needed) in [(ENGINE_A, 50), (ENGINE_B, 60), (ENGINE_C, 70)] {
            connect(&mut leases, 0, engine, Incarnation(1)).unwrap();
            leases.note_report(0, engine, Incarnation(1), SeqNum(100), SeqNum(needed)).unwrap();
        }
        leases
    }

    /// Lets time pass, while the main thread keeps doing its turns.
    fn pass_time(leases: &mut Leases, from_ns: u64, to_ns: u64) {
        (from_ns..=to_ns).step_by(100).for_each(|now_ns| leases.note_turn(now_ns));
    }

    #[test]
    fn what_a_dead_heir_had_inherited_is_inherited_by_the_next_heir() {
        let mut leases = leases_of_three();
        pass_time(&mut leases, 0, 900);
        leases.note_report(500, ENGINE_B, Incarnation(1), SeqNum(200), SeqNum(200)).unwrap();
        leases.note_report(900, ENGINE_C, Incarnation(1), SeqNum(200), SeqNum(200)).unwrap();
        leases.note_evicted(&leases.next_eviction(1000).unwrap(), SeqNum(201));
        pass_time(&mut leases, 1000, 1500);
        let second = leases.next_eviction(1500).unwrap();
        assert_eq!(second, evict(ENGINE_B, 1, ENGINE_C, 1));

        leases.note_evicted(&second, SeqNum(205));
        leases.note_report(1500, ENGINE_C, Incarnation(1), SeqNum(204), SeqNum(204)).unwrap();
        assert_eq!(leases.least_needed(), Some(SeqNum(50)));

        leases.note_report(1500, ENGINE_C, Incarnation(1), SeqNum(205), SeqNum(205)).unwrap();
        assert_eq!(leases.least_needed(), Some(SeqNum(205)));
    }

    #[test]
    fn a_report_counts_until_all_heirs_have_applied_the_eviction() {
        let mut leases = leases_of_three();
        assert_eq!(leases.next_eviction(1000), None, "no engine has a lease, so there is no heir");

        pass_time(&mut leases, 0, 900);
        for engine in [ENGINE_B, ENGINE_C] {
            leases.note_report(900, engine, Incarnation(1), SeqNum(200), SeqNum(200)).unwrap();
        }

        let heirs = vec![(ENGINE_B, Incarnation(1)), (ENGINE_C, Incarnation(1))];
        let expected = Evict { engine: ENGINE_A, incarnation: Incarnation(1), heirs };
        assert_eq!(leases.next_eviction(999), None);
        assert_eq!(leases.next_eviction(1000), Some(expected.clone()));
        leases.note_evicted(&expected, SeqNum(201));
        assert_eq!(leases.next_eviction(1000), None);
        let late = leases.note_report(1000, ENGINE_A, Incarnation(1), SeqNum(9), SeqNum(9));
        assert_eq!(late, Err(UnknownEngine));

        leases.note_report(1001, ENGINE_B, Incarnation(1), SeqNum(201), SeqNum(201)).unwrap();
        assert_eq!(leases.least_needed(), Some(SeqNum(50)), "C has not applied the eviction");

        // C dies, too. B inherits what C needed itself, and what C had inherited from A.
        pass_time(&mut leases, 1000, 1900);
        leases.note_report(1900, ENGINE_B, Incarnation(1), SeqNum(203), SeqNum(203)).unwrap();
        let second = leases.next_eviction(1900).unwrap();
        assert_eq!(second, evict(ENGINE_C, 1, ENGINE_B, 1));
        leases.note_evicted(&second, SeqNum(205));
        assert_eq!(leases.least_needed(), Some(SeqNum(50)));
        leases.note_report(1901, ENGINE_B, Incarnation(1), SeqNum(205), SeqNum(205)).unwrap();
        assert_eq!(leases.least_needed(), Some(SeqNum(205)));
    }

    #[test]
    fn each_planted_bug_is_found() {
        use halfmoon_wire::broken::assert_found;
        let idle: fn() = an_idle_log_gets_a_limited_number_of_safe_points;
        let time: fn() = the_time_of_an_idle_log_goes_on_while_it_is_folded;
        assert_found(&[
            ("IdleLogHoldsCopy", idle),
            ("IdleLogHoldsKeys", time),
            ("IdleLogGrows", time),
        ]);
    }

    #[test]
    fn an_engine_that_leaves_is_evicted_at_once_and_inherits_nothing() {
        let mut leases = leases_of_three();
        leases.note_leaving(10, ENGINE_B, Incarnation(9));
        assert_eq!(
            leases.next_eviction(10),
            None,
            "the incarnation that leaves is not the one with the lease"
        );

        leases.note_leaving(10, ENGINE_A, Incarnation(1));
        leases.note_leaving(10, ENGINE_B, Incarnation(1));
        assert_eq!(leases.next_eviction(10), Some(evict(ENGINE_A, 1, ENGINE_C, 1)));

        leases.note_evicted(&evict(ENGINE_A, 1, ENGINE_C, 1), SeqNum(101));
        assert_eq!(leases.next_eviction(10), Some(evict(ENGINE_B, 1, ENGINE_C, 1)));

        leases.note_evicted(&evict(ENGINE_B, 1, ENGINE_C, 1), SeqNum(102));
        leases.note_leaving(10, ENGINE_C, Incarnation(1));
        assert_eq!(leases.next_eviction(10), None, "no engine is left to inherit from C");

        connect(&mut leases, 11, ENGINE_B, Incarnation(2)).unwrap();
        assert_eq!(leases.next_eviction(11), Some(evict(ENGINE_C, 1, ENGINE_B, 2)));
    }

    #[test]
    fn a_new_incarnation_evicts_the_old_one_at_once_and_inherits_from_it() {
        let mut leases = leases_of_three();
        connect(&mut leases, 10, ENGINE_B, Incarnation(2)).unwrap();
        assert_eq!(connect(&mut leases, 10, ENGINE_B, Incarnation(1)), Err(UnknownEngine));
        assert_eq!(leases.next_eviction(10), Some(evict(ENGINE_B, 1, ENGINE_B, 2)));

        leases.note_evicted(&evict(ENGINE_B, 1, ENGINE_B, 2), SeqNum(101));
        assert_eq!(leases.next_eviction(10), None);
        assert_eq!(leases.least_needed(), None, "the new incarnation has not reported");

        leases.note_report(11, ENGINE_B, Incarnation(2), SeqNum(100), SeqNum(100)).unwrap();
        for engine in [ENGINE_A, ENGINE_C] {
            leases.note_report(11, engine, Incarnation(1), SeqNum(100), SeqNum(100)).unwrap();
        }
        assert_eq!(leases.least_needed(), Some(SeqNum(60)));

        leases.note_report(12, ENGINE_B, Incarnation(2), SeqNum(101), SeqNum(90)).unwrap();
        assert_eq!(leases.least_needed(), Some(SeqNum(90)));
    }

    #[test]
    fn without_an_heir_no_engine_is_evicted_and_a_silent_one_may_come_back() {
        let mut leases = Leases::new(LEASE_NS, 0);
        connect(&mut leases, 0, ENGINE_A, Incarnation(1)).unwrap();
        leases.note_report(0, ENGINE_A, Incarnation(1), SeqNum(10), SeqNum(10)).unwrap();
        pass_time(&mut leases, 0, 5000);
        assert_eq!(leases.next_eviction(5000), None);

        leases.note_report(5000, ENGINE_A, Incarnation(1), SeqNum(20), SeqNum(20)).unwrap();
        connect(&mut leases, 5000, ENGINE_B, Incarnation(1)).unwrap();
        assert_eq!(leases.next_eviction(5001), None, "the report has renewed the lease of A");

        leases.note_report(5900, ENGINE_B, Incarnation(1), SeqNum(20), SeqNum(20)).unwrap();
        assert_eq!(leases.next_eviction(6000), Some(evict(ENGINE_A, 1, ENGINE_B, 1)));
    }

    #[test]
    fn a_pause_of_the_sequencer_extends_all_leases() {
        let mut leases = leases_of_three();
        pass_time(&mut leases, 0, 500);
        leases.note_report(60_000, ENGINE_B, Incarnation(1), SeqNum(100), SeqNum(60)).unwrap();
        leases.note_turn(60_000);
        assert_eq!(leases.next_eviction(60_000), None);

        pass_time(&mut leases, 60_000, 60_500);
        leases.note_report(60_500, ENGINE_B, Incarnation(1), SeqNum(100), SeqNum(60)).unwrap();
        assert_eq!(leases.next_eviction(60_500), Some(evict(ENGINE_A, 1, ENGINE_B, 1)));
    }

    #[test]
    fn in_a_new_epoch_the_engines_of_the_log_have_to_report_before_the_safe_point_moves() {
        let mut leases = Leases::new(LEASE_NS, 0);
        leases.await_engine(ENGINE_A, Incarnation(3), SeqNum(500), SeqNum(0));
        leases.await_engine(ENGINE_B, Incarnation(1), SeqNum(500), SeqNum(0));
        leases.await_engine(ENGINE_B, Incarnation(2), SeqNum(500), SeqNum(0));
        connect(&mut leases, 1, ENGINE_B, Incarnation(2)).unwrap();
        assert_eq!(leases.next_eviction(1), Some(evict(ENGINE_B, 1, ENGINE_B, 2)));

        leases.note_evicted(&evict(ENGINE_B, 1, ENGINE_B, 2), SeqNum(501));
        leases.note_report(2, ENGINE_B, Incarnation(2), SeqNum(499), SeqNum(499)).unwrap();
        pass_time(&mut leases, 0, 900);
        assert_eq!(leases.least_needed(), None);

        leases.note_report(900, ENGINE_B, Incarnation(2), SeqNum(501), SeqNum(450)).unwrap();
        assert_eq!(leases.least_needed(), None, "A has not reported");

        leases.note_evicted(&leases.next_eviction(1000).unwrap(), SeqNum(502));
        leases.note_report(1000, ENGINE_B, Incarnation(2), SeqNum(501), SeqNum(501)).unwrap();
        assert_eq!(leases.least_needed(), None, "B has not applied the eviction of A");

        leases.note_report(1000, ENGINE_B, Incarnation(2), SeqNum(502), SeqNum(430)).unwrap();
        assert_eq!(leases.least_needed(), Some(SeqNum(430)));
    }

    #[test]
    fn an_engine_that_has_not_connected_in_this_epoch_inherits_nothing() {
        let mut leases = Leases::new(LEASE_NS, 500);
        leases.await_engine(ENGINE_A, Incarnation(1), SeqNum(7), SeqNum(0));
        connect(&mut leases, 0, ENGINE_C, Incarnation(1)).unwrap();
        assert_eq!(leases.next_eviction(1000), None, "A has a lease until 1500, but may be dead");

        connect(&mut leases, 1000, ENGINE_A, Incarnation(1)).unwrap();
        assert_eq!(leases.next_eviction(1000), Some(evict(ENGINE_C, 1, ENGINE_A, 1)));
    }

    const fn point(safe_point: u64, start: u64) -> SafePoint {
        SafePoint::new(SeqNum(safe_point), SeqNum(start))
    }

    /// The progress of a log that is committed up to 10,000.
    const fn progress(folded: u64, last_non_safe_point: u64) -> LogProgress {
        let (folded, last_non_safe_point) = (SeqNum(folded), SeqNum(last_non_safe_point));
        LogProgress { committed: SeqNum(10_000), folded, last_non_safe_point, has_copy: false }
    }

    #[test]
    fn the_safe_point_moves_periodically_or_when_it_can_move_far() {
        let mut leases = Leases::new(LEASE_NS, 0);
        connect(&mut leases, 0, ENGINE_A, Incarnation(1)).unwrap();
        let report = |leases: &mut Leases, needed| {
            leases
                .note_report(0, ENGINE_A, Incarnation(1), SeqNum(needed), SeqNum(needed))
                .unwrap();
        };
        let (due_ns, log) = (SAFE_POINT_PERIOD_NS, progress(0, 10_000));
        assert_eq!(leases.next_safe_point(due_ns, point(0, 0), log), None, "A has not reported");

        report(&mut leases, 10);
        assert_eq!(leases.next_safe_point(1, point(0, 0), log), None, "it is too soon");

        let uncommitted = LogProgress { committed: SeqNum(0), ..log };
        assert_eq!(leases.next_safe_point(due_ns, point(0, 0), uncommitted), None);
        assert_eq!(leases.next_safe_point(due_ns, point(0, 0), log), Some(point(10, 0)));

        report(&mut leases, 5000);
        let far = leases.next_safe_point(due_ns, point(10, 0), log);
        assert_eq!(far, Some(point(5000, 0)), "a large move does not wait");
    }

    #[test]
    fn an_idle_log_gets_a_limited_number_of_safe_points() {
        let mut leases = Leases::new(LEASE_NS, 0);
        connect(&mut leases, 0, ENGINE_A, Incarnation(1)).unwrap();
        leases.note_report(0, ENGINE_A, Incarnation(1), SeqNum(5001), SeqNum(5001)).unwrap();

        let after = |safe_points| progress(0, 5000 - safe_points);
        let mut next = |log| leases.next_safe_point(SAFE_POINT_PERIOD_NS, point(5000, 0), log);
        assert_eq!(next(after(SAFE_POINTS_AFTER)), None);
        assert_eq!(next(after(SAFE_POINTS_AFTER - 1)), Some(point(5001, 0)));

        let with_copy = LogProgress { has_copy: true, ..after(SAFE_POINTS_AFTER) };
        let next = leases.next_safe_point(2 * SAFE_POINT_PERIOD_NS, point(5000, 0), with_copy);
        assert_eq!(next, Some(point(5001, 0)));
    }

    #[test]
    fn the_time_of_an_idle_log_goes_on_while_it_is_folded() {
        let mut leases = Leases::new(LEASE_NS, 0);
        connect(&mut leases, 0, ENGINE_A, Incarnation(1)).unwrap();
        leases.note_report(0, ENGINE_A, Incarnation(1), SeqNum(501), SeqNum(501)).unwrap();

        let mut next =
            |now_ns, folded| leases.next_safe_point(now_ns, point(500, 498), progress(folded, 9));
        assert_eq!(next(IDLE_PERIOD_NS - 1, 499), None);
        assert_eq!(next(IDLE_PERIOD_NS, 498), None);
        assert_eq!(next(IDLE_PERIOD_NS, 499), Some(point(501, 499)));
        assert_eq!(next(2 * IDLE_PERIOD_NS - 1, 499), None);
    }

    #[test]
    fn the_log_begins_after_what_is_folded_and_applied_by_every_engine() {
        let (mut leases, mut now_ns) = (leases_of_three(), SAFE_POINT_PERIOD_NS);
        let mut next = |leases: &mut Leases, current, folded| {
            now_ns += SAFE_POINT_PERIOD_NS;
            leases.next_safe_point(now_ns, current, progress(folded, 10_000))
        };
        assert_eq!(next(&mut leases, point(50, 0), 40), Some(point(50, 40)));
        assert_eq!(
            next(&mut leases, point(50, 40), 30),
            None,
            "the start of the log never goes back"
        );
        let last = next(&mut leases, point(50, 40), 70);
        assert_eq!(last, Some(point(50, 49)), "the start stays below the safe point");

        // Another engine begins to read at the start of the log, and has to find all later records.
        leases.note_connected(0, NodeId(14), Incarnation(1), SeqNum(49)).unwrap();
        assert_eq!(next(&mut leases, point(90, 49), 80), None);
        leases.note_report(0, NodeId(14), Incarnation(1), SeqNum(60), SeqNum(60)).unwrap();
        assert_eq!(next(&mut leases, point(90, 49), 80), Some(point(90, 60)));
    }

    #[test]
    fn a_log_without_engines_is_trimmed_too() {
        let mut leases = Leases::new(LEASE_NS, 0);
        let log = progress(0, 10_000);
        assert_eq!(
            leases.next_safe_point(LEASE_NS - 1, point(0, 0), log),
            None,
            "engines may still connect"
        );

        let later_ns = LEASE_NS + SAFE_POINT_PERIOD_NS;
        assert_eq!(leases.next_safe_point(later_ns, point(0, 0), log), Some(point(10_000, 0)));

        leases.await_engine(ENGINE_A, Incarnation(1), SeqNum(1), SeqNum(0));
        assert_eq!(
            leases.next_safe_point(3 * later_ns, point(0, 0), log),
            None,
            "A has to report first"
        );
    }
}
