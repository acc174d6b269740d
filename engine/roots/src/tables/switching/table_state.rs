//! The protocol that a table has now, the protocol that it should get, and the record of its next change.
//!
//! A table goes through *phases*. In two of them, it is logged by one protocol: `halfmoon-read` or
//! `halfmoon-write`. In the two others, it is being switched from one protocol to the other.

use halfmoon_protocol::{Order, Protocol, TableSpec};
use halfmoon_wire::SeqNum;
use halfmoon_wire::loads::Load;
use halfmoon_wire::transition::{
    LoggingPolicy, Phase, Progress, Reached, SWITCHES_MAX, Switch, Transition,
};

use super::choose::{Estimate, Estimates, estimate};
use crate::base::Base;
use crate::base::meter::Costs;

/// The present phase of a table, and the phase that it should reach.
pub(super) struct TableState {
    /// The position up to which the log was applied when this state was computed.
    pub(super) upto: SeqNum,
    /// The last change in the log.
    pub(super) change: Transition,
    /// The present phase.
    pub(super) phase: Phase,
    /// The position in the log from which the phase applies.
    pub(super) since: SeqNum,
    /// The phase that the table should reach; `None` if the system chooses.
    pub(super) goal: Option<Phase>,
    pub(super) order: Order,
    /// Whether the system chooses by the bytes that operations leave in the log, and not by the time that
    /// they take.
    pub(super) is_for_space: bool,
}

/// A phase of a table, and the position in the log from which it applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PhaseSince {
    pub(super) phase: Phase,
    pub(super) since: SeqNum,
}

impl TableState {
    /// The state of a table with this declaration, after this last change. `None` if the table's protocol
    /// cannot change.
    pub(super) fn new(
        upto: SeqNum,
        declared: &TableSpec,
        change: Option<Transition>,
    ) -> Option<Self> {
        if declared.transactional || declared.is_external {
            return None;
        }
        let first_phase = match declared.effective() {
            Protocol::Auto | Protocol::HalfmoonRead => Phase::Read,
            Protocol::HalfmoonWrite => Phase::Write,
            Protocol::Boki | Protocol::Unlogged => return None,
        };
        let change = change.unwrap_or_else(|| Transition {
            table: declared.name.clone(),
            ..Transition::default()
        });

        let (since, phase) = change.phases.last().copied().unwrap_or((SeqNum::ZERO, first_phase));
        let goal = match change.policy {
            LoggingPolicy::Read => Some(Phase::Read),
            LoggingPolicy::Write => Some(Phase::Write),
            LoggingPolicy::Declared if declared.protocol != Protocol::Auto => Some(first_phase),
            LoggingPolicy::Declared | LoggingPolicy::Auto | LoggingPolicy::Space => None,
        };

        let is_for_space = match change.policy {
            LoggingPolicy::Space => true,
            LoggingPolicy::Declared => declared.prefers_space,
            LoggingPolicy::Auto | LoggingPolicy::Read | LoggingPolicy::Write => false,
        };
        Some(Self { upto, change, phase, since, goal, order: declared.order, is_for_space })
    }

    /// Like [`Self::new`], but also for a table that transactions use. Such a table stays with
    /// `halfmoon-read`, but its cells may still have to be emptied.
    pub(super) fn of_change(
        upto: SeqNum,
        declared: &TableSpec,
        change: &Transition,
    ) -> Option<Self> {
        let switchable = TableSpec { transactional: false, ..declared.clone() };
        let state = Self::new(upto, &switchable, Some(change.clone()))?;
        let goal = if declared.transactional { Some(state.phase) } else { state.goal };
        Some(Self { goal, ..state })
    }

    /// The present phase, and where it begins.
    pub(super) const fn phase_since(&self) -> PhaseSince {
        PhaseSince { phase: self.phase, since: self.since }
    }

    /// Whether the system chooses how the table is logged.
    pub(super) const fn is_by_system(&self) -> bool {
        self.goal.is_none()
    }

    /// What an operation costs with the present protocol, and with the other one.
    pub(super) fn estimates(&self, load: &Load, costs: &Costs) -> Estimates {
        estimate(load, costs, self.order, self.phase)
    }

    /// The part of an estimate by which the system chooses for this table: bytes or time.
    pub(super) fn cost(&self, estimate: &Estimate) -> f64 {
        if self.is_for_space { estimate.bytes } else { estimate.ns }
    }

    /// Whether the switch that is under way should go on. An operator may have decided that the table goes
    /// back.
    pub(super) fn is_switch_wanted(&self) -> bool {
        self.goal.is_none_or(|goal| goal == after_switch(self.phase))
    }

    /// Whether an earlier switch may have left objects in the place that the table does not use.
    pub(super) fn has_leftovers(&self) -> bool {
        let was_switched = !self.change.phases.is_empty();
        was_switched && !self.phase.is_switching() && self.change.progress.reached != Reached::End
    }

    /// Whether there is nothing to switch: no switch is under way, and the table has its wanted protocol.
    pub(super) fn is_settled(&self) -> bool {
        !self.phase.is_switching() && self.goal.is_none_or(|goal| goal == self.phase)
    }

    /// The change by which the table enters this phase. If a switch begins, `why` is the reason.
    pub(super) fn begin_phase(mut self, base: &Base, phase: Phase, why: &str) -> Transition {
        let now_ns = base.cluster_time_ns();
        if phase.is_switching() {
            self.change.switches.push(Switch {
                to_write: phase == Phase::ToWrite,
                began_ns: now_ns,
                ended_ns: None,
                is_given_up: false,
                why: why.to_owned(),
            });
        } else if let Some(last) = self.change.switches.last_mut() {
            last.ended_ns = Some(now_ns);
            last.is_given_up = phase != after_switch(self.phase);
        }
        self.change.takeovers = 0;
        self.change.begins = Some(phase);
        self.change.progress = Progress::default();
        self.change_by(base)
    }

    /// The next change, made by this engine. It leaves out old phases and switches that are not needed any
    /// more.
    pub(super) fn change_by(self, base: &Base) -> Transition {
        let mut change = self.change;
        change.switcher = (base.me.engine, base.me.incarnation);

        // The oldest unfinished root still needs the phase in which it began, and all later ones.
        let first_begun = base.intents.borrow().first_begun().map(|(_, root)| root.began);
        let safe_point = base.log.safe_point();
        let oldest = first_begun.map_or(safe_point, |began| began.min(safe_point));
        let begun = change.phases.iter().filter(|(since, _)| *since <= oldest).count();
        change.phases.drain(..begun.saturating_sub(1));

        let surplus = change.switches.len().saturating_sub(SWITCHES_MAX);
        change.switches.drain(..surplus);
        change
    }
}

/// The phase in which a switch ends.
pub(super) const fn after_switch(phase: Phase) -> Phase {
    match phase {
        Phase::Read | Phase::ToRead => Phase::Read,
        Phase::Write | Phase::ToWrite => Phase::Write,
    }
}

/// The phase from which a switch has begun.
pub(super) const fn before_switch(phase: Phase) -> Phase {
    match phase {
        Phase::Read | Phase::ToWrite => Phase::Read,
        Phase::Write | Phase::ToRead => Phase::Write,
    }
}

/// The present state of a table. `None` if there is no such table, or if its protocol cannot change.
pub(super) fn table_state(base: &Base, table: &str) -> Option<TableState> {
    let registry = base.registry.borrow();
    let change = registry.transitions().of(table).map(|(_, change)| change.clone());
    TableState::new(base.log.applied(), &registry.declared(table)?, change)
}

/// The present state of a table that was changed, even if transactions use it by now.
pub(super) fn changed_state(base: &Base, table: &str) -> Option<TableState> {
    let registry = base.registry.borrow();
    let (_, change) = registry.transitions().of(table)?;
    TableState::of_change(base.log.applied(), &registry.declared(table)?, change)
}
