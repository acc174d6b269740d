//! Judges the engines that are alive, but cannot work. Each engine tells its [`Fitness`]. An eviction is
//! always safe, so these rules only decide whether it helps.
//!
//! - **F1.** An engine that stays stuck is evicted.
//! - **F2.** A trouble counts only if another engine was fit for all of that time. Engines notice a shared
//!   trouble, and its end, at slightly different times. That evicts nobody, and makes nobody stand aside.
//! - **F3.** Each such eviction doubles the time that the engine gets. A very slow link looks like a broken
//!   one, and a root must not be handed on for ever because of it.
//! - **F4.** An engine with a trouble inherits only if all others have one, too.
//!
//! Times are in ns, of a clock that never goes back.

use std::collections::BTreeMap;

use halfmoon_wire::health::{CHECK_EVERY_NS, COUNTS_FOR_NS, Fitness};
use halfmoon_wire::{Incarnation, NodeId, broken};

/// An engine stands aside once it has had a trouble of its own for this long.
const ASIDE_AFTER_NS: u64 = 2 * CHECK_EVERY_NS;

/// An engine is evicted once it has been stuck alone for this long, at first.
const EVICT_AFTER_NS: u64 = 5 * CHECK_EVERY_NS;

/// How often that time is doubled: up to ten minutes. The log is not trimmed meanwhile.
const DOUBLINGS_MAX: u32 = 7;

/// Evictions are forgotten after this long without one. So is an engine that says nothing.
const FORGET_AFTER_NS: u64 = 2 * (EVICT_AFTER_NS << DOUBLINGS_MAX);

/// What the engines have told in one epoch.
#[derive(Clone, Debug, Default)]
pub struct Fitnesses(BTreeMap<NodeId, Told>);

/// What one engine has told.
#[derive(Clone, Copy, Debug)]
struct Told {
    incarnation: Incarnation,
    fitness: Fitness,
    at_ns: u64,
    /// When the engine has last told something else than `Fit`.
    not_fit_ns: u64,
    /// When it has last told of no trouble. `None`: this incarnation has begun with one.
    untroubled_ns: Option<u64>,
    /// When it has last told that it holds nothing up.
    not_stuck_ns: u64,
    /// The number of its evictions, and the time of the last one.
    evictions: (u32, u64),
}

/// What follows for an engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Ruling {
    /// The engine goes on as well as it can.
    GoOn,
    /// The engine leaves new work to others.
    StandAside,
    /// The engine leaves its roots to others, too.
    Evict,
}

impl Fitnesses {
    /// Notes what an engine tells, and judges it. `may_inherit` says that of each other engine.
    pub fn judge(
        &mut self,
        now_ns: u64,
        (engine, incarnation): (NodeId, Incarnation),
        fitness: Fitness,
        may_inherit: impl Fn(NodeId) -> bool,
    ) -> Ruling {
        self.0.retain(|_, told| now_ns.saturating_sub(told.at_ns) < FORGET_AFTER_NS);
        let told = Told::after(self.0.get(&engine), now_ns, incarnation, fitness);
        self.0.insert(engine, told);

        let is_witness = |(node, other): &(&NodeId, &Told)| {
            let is_recent = now_ns.saturating_sub(other.at_ns) <= COUNTS_FOR_NS;
            other.fitness == Fitness::Fit && is_recent && may_inherit(**node)
        };
        let fit_since_ns = self.0.iter().filter(is_witness).map(|(_, it)| it.not_fit_ns).min();
        let fit_since_ns = fit_since_ns.or(broken!(SharedTroubleEvicts).then_some(0));
        let Some(fit_since_ns) = fit_since_ns else { return Ruling::GoOn };

        let alone_ns = |since_ns: u64| now_ns.saturating_sub(since_ns.max(fit_since_ns));
        let patience_ns = EVICT_AFTER_NS << told.evictions.0.min(DOUBLINGS_MAX);
        if alone_ns(told.not_stuck_ns) > patience_ns && !broken!(StuckEngineStays) {
            Ruling::Evict
        } else if told.untroubled_ns.is_none_or(|since_ns| alone_ns(since_ns) > ASIDE_AFTER_NS) {
            Ruling::StandAside
        } else {
            Ruling::GoOn
        }
    }

    /// Notes that an engine is evicted because it is stuck.
    pub fn note_eviction(&mut self, now_ns: u64, engine: NodeId) {
        if let Some(told) = self.0.get_mut(&engine).filter(|_| !broken!(SlowEngineAlwaysEvicted)) {
            told.evictions = (told.evictions.0.saturating_add(1), now_ns);
        }
    }

    /// Whether an engine has last told of a trouble.
    #[must_use]
    pub fn has_trouble(&self, engine: NodeId) -> bool {
        self.0.get(&engine).is_some_and(|told| told.fitness.has_trouble())
    }
}

impl Told {
    fn after(last: Option<&Self>, now_ns: u64, incarnation: Incarnation, fitness: Fitness) -> Self {
        let evictions = last.map(|last| last.evictions);
        let evictions =
            evictions.filter(|(_, at_ns)| now_ns.saturating_sub(*at_ns) < FORGET_AFTER_NS);
        let last_if = |holds: bool| last.filter(|last| holds && last.incarnation == incarnation);
        Self {
            incarnation,
            fitness,
            at_ns: now_ns,
            not_fit_ns: last_if(fitness == Fitness::Fit).map_or(now_ns, |last| last.not_fit_ns),
            untroubled_ns: match fitness.has_trouble() {
                true => last_if(true).and_then(|last| last.untroubled_ns),
                false => Some(now_ns),
            },
            not_stuck_ns: last_if(fitness.is_stuck()).map_or(now_ns, |last| last.not_stuck_ns),
            evictions: evictions.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests;
