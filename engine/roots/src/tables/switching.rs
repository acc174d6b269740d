//! Switches: a table changes its protocol while functions use it.
//!
//! One engine carries out a switch. It begins the switch, waits until every earlier invocation has ended,
//! converts the objects of the table, ends the switch, and empties the old place of the objects. Each of
//! these steps is a record in the log, a *change* of the table. So if that engine is gone, another one can go
//! on. The rules are in [`halfmoon_protocol::switching`].
//!
//! An operator can choose a table's protocol, or leave that to the system. In the second case, the engines
//! [measure](crate::base::meter) what functions do with the table, and one engine [chooses](auto).

mod auto;
mod batch;
mod choose;
mod keys;
mod pass;
mod show;
mod table_state;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_host::sync::first_of;
use halfmoon_protocol::switching::change;
use halfmoon_protocol::{Stop, TableSpec};
use halfmoon_wire::transition::{LoggingPolicy, PHASES_MAX, Phase, Transition};
use halfmoon_wire::{Evict, Incarnation, NodeId, SeqNum};

use crate::base::ops::{Halt, OpsError};
use crate::base::{Base, NotDone, tail_lease};
use auto::{Choices, ChosenSwitch};
pub(crate) use show::describe;
use table_state::{TableState, before_switch, changed_state, table_state};

/// How often an engine checks whether a table has to be switched, in ns.
const CHECK_EVERY_NS: u64 = 250_000_000;
/// How often an engine checks while a switch is under way, in ns.
const CHECK_SOON_NS: u64 = 20_000_000;
/// The most tables that one engine works on at once.
const AT_ONCE_MAX: usize = 4;
/// An engine begins to empty a place only while it works on fewer tables than this. So switches can go on.
const EMPTIED_AT_ONCE_MAX: usize = 2;
/// How long a switch may wait for invocations that began before it, in ns. Meanwhile, operations on the table
/// cost more. After this time, the switch is given up.
const DRAIN_WITHIN_NS: u64 = 60_000_000_000;
/// How long a switch that the system has chosen may wait, in ns. This is shorter, because such a switch only
/// saves time or room.
const DRAIN_CHOSEN_WITHIN_NS: u64 = 10_000_000_000;
/// How often these two times double at most. They double with each switch in a row that was given up, because
/// all invocations are slow if the disks or the links are.
const DRAIN_DOUBLINGS_MAX: usize = 4;
/// The pause after a switch that was given up, before it is begun again, in ns.
const PAUSE_NS: u64 = 60_000_000_000;
/// How long a switch may make no progress before another engine goes on with it, in ns. This time doubles
/// with each such takeover, because a batch of objects takes long if the disks or the links are slow.
const NO_PROGRESS_NS: u64 = 60_000_000_000;
/// How often [`NO_PROGRESS_NS`] doubles at most.
const DOUBLINGS_MAX: u32 = 10;
/// The most tries to log an operator's decision. A try fails if a deployment or another decision gets into
/// the log first.
const TRIES_MAX: u32 = 16;

/// What an engine knows of switches, beside what the log says.
pub(crate) struct Switches {
    /// The tables that this engine works on.
    busy: RefCell<BTreeSet<String>>,
    /// The last change of each table for which there is something to do.
    last_changes: RefCell<BTreeMap<String, LastChange>>,
    /// The evicted engines, each with its last incarnation.
    evicted: RefCell<BTreeMap<NodeId, Incarnation>>,
    choices: Choices,
    /// Tells whether functions run, here or on another engine.
    functions_run: Box<dyn Fn() -> bool>,
}

/// When a table was last changed.
struct LastChange {
    seq: SeqNum,
    /// When this engine saw the change, in ns.
    seen_ns: u64,
}

impl Switches {
    pub(crate) fn new(functions_run: impl Fn() -> bool + 'static) -> Self {
        let (busy, last_changes, evicted, choices) = Default::default();
        Self { busy, last_changes, evicted, choices, functions_run: Box::new(functions_run) }
    }

    /// Notes that an engine was evicted.
    pub(crate) fn evicted(&self, evict: &Evict) {
        let mut all = self.evicted.borrow_mut();
        let last = all.entry(evict.engine).or_default();
        *last = evict.incarnation.max(*last);
    }
}

/// Begins and carries out the switches for which this engine is responsible. Runs for as long as the engine
/// uses the log.
pub(crate) async fn run(base: Rc<Base>, switches: Rc<Switches>) {
    while !base.log.is_evicted() && !base.log.is_broken() && !base.log.is_behind() {
        let pause_ns = if is_switching(&base) { CHECK_SOON_NS } else { CHECK_EVERY_NS };
        first_of(base.deployments.table_changed.notified(), base.executor.sleep(pause_ns)).await;
        let seconds = base.meter.average(base.now_ns());
        if !base.is_caught_up() || base.is_draining() {
            continue;
        }

        auto::report_loads(&base, &switches);
        for table in tables_to_advance(&base, &switches) {
            start_advance(&base, &switches, table, None);
        }
        for (table, chosen) in auto::tables_to_switch(&base, &switches, seconds) {
            start_advance(&base, &switches, table, Some(chosen));
        }
    }
}

/// Whether any table is being switched.
fn is_switching(base: &Base) -> bool {
    let registry = base.registry.borrow();
    registry.transitions().all().any(|(_, change)| {
        let last = change.phases.last();
        last.is_some_and(|(_, phase)| phase.is_switching())
    })
}

/// Starts a task that takes the next step for a table.
fn start_advance(
    base: &Rc<Base>,
    switches: &Rc<Switches>,
    table: String,
    chosen: Option<ChosenSwitch>,
) {
    switches.busy.borrow_mut().insert(table.clone());
    let own = (Rc::clone(base), Rc::clone(switches), table.clone());
    let task = async move {
        let (base, switches, name) = own;
        let result = match chosen {
            Some(chosen) => auto::begin(&base, &switches, &name, chosen).await,
            None => advance(&base, &switches, &name).await,
        };
        if let Err(error) = result {
            tracing::info!(table = name, %error, "a table is not switched yet");
            base.executor.sleep(CHECK_EVERY_NS).await;
        }
        switches.busy.borrow_mut().remove(&name);
    };

    // Without room for the task, the next check tries again.
    if base.executor.spawn(task).is_err() {
        switches.busy.borrow_mut().remove(&table);
    }
}

/// The tables for which this engine has to take the next step.
fn tables_to_advance(base: &Base, switches: &Switches) -> Vec<String> {
    let now_ns = base.now_ns();
    let busy = switches.busy.borrow();
    let mut last_changes = switches.last_changes.borrow_mut();
    let registry = base.registry.borrow();

    let mut tables = Vec::new();
    for (seq, change) in registry.transitions().all() {
        let at_once_max = match changed_state(base, &change.table) {
            Some(state) if state.phase.is_switching() || may_begin(base, &state) => AT_ONCE_MAX,
            Some(state) if state.has_leftovers() && pass::is_due(base, &state) => {
                EMPTIED_AT_ONCE_MAX
            }
            Some(_) | None => {
                last_changes.remove(&change.table);
                continue;
            }
        };

        let new = LastChange { seq, seen_ns: now_ns };
        let last = last_changes.entry(change.table.clone()).or_insert(new);
        if last.seq != seq {
            *last = LastChange { seq, seen_ns: now_ns };
        }

        let is_free = !busy.contains(&change.table) && busy.len() + tables.len() < at_once_max;
        if is_free && (is_own(base, change) || is_abandoned(base, switches, change, last.seen_ns)) {
            tables.push(change.table.clone());
        }
    }
    tables
}

/// Whether this engine carries out the switch.
fn is_own(base: &Base, change: &Transition) -> bool {
    change.switcher == (base.me.engine, base.me.incarnation)
}

/// Whether the engine that carries out a switch is gone, or has made no progress since `since_ns`.
fn is_abandoned(base: &Base, switches: &Switches, change: &Transition, since_ns: u64) -> bool {
    let Transition { switcher: (node, incarnation), takeovers, .. } = change;
    let last_evicted = switches.evicted.borrow().get(node).copied();
    let is_evicted = last_evicted.is_some_and(|last| last >= *incarnation);
    // In a cluster that was restored from a backup, the earlier incarnation may have the higher number.
    let was_this_engine = *node == base.me.engine && *incarnation != base.me.incarnation;

    let timeout_ns = NO_PROGRESS_NS << (*takeovers).min(DOUBLINGS_MAX);
    let has_no_progress = base.now_ns().saturating_sub(since_ns) >= timeout_ns;
    is_evicted || was_this_engine || has_no_progress
}

/// Takes the next step towards the protocol that a table is to have, or empties the place that it has left.
async fn advance(base: &Rc<Base>, switches: &Switches, table: &str) -> Result<(), Halt> {
    let Some(state) = changed_state(base, table) else { return Ok(()) };
    let upto = state.upto;

    // The engine that has carried out the switch so far is gone, or has made no progress. So this engine
    // takes it over.
    if !is_own(base, &state.change) {
        let mut next = state.change_by(base);
        next.takeovers += 1;
        return change(&base.ops(), upto, &next).await.map(drop);
    }

    if may_begin(base, &state) {
        let phase = choose::towards_other(state.phase);
        let next = state.begin_phase(base, phase, "an operator has set the protocol");
        return change(&base.ops(), upto, &next).await.map(drop);
    }
    if pass::is_due(base, &state) {
        return pass::run(base, switches, state).await;
    }
    if !state.phase.is_switching() {
        return Ok(());
    }

    if state.is_switch_wanted() {
        let began_ns = state.change.switches.last().map_or(0, |last| last.began_ns);
        if base.cluster_time_ns().abs_diff(began_ns) < drain_within_ns(&state) {
            return Ok(());
        }
        tracing::warn!(table, "a switch is given up: an earlier invocation has not ended");
    }

    // The switch is not wanted any more, or has waited too long. So the table goes back to its old protocol.
    let phase_before = before_switch(state.phase);
    let next = state.begin_phase(base, phase_before, "");
    change(&base.ops(), upto, &next).await.map(drop)
}

/// Whether the table has to get another protocol, and its switch can begin now.
fn may_begin(base: &Base, state: &TableState) -> bool {
    !state.phase.is_switching() && !state.is_settled() && hindrance(base, state).is_none()
}

/// How long the switch that is under way may wait for invocations that began before it, in ns.
fn drain_within_ns(state: &TableState) -> u64 {
    let earlier = state.change.switches.iter().rev().skip(1);
    let given_up = earlier.take_while(|switch| switch.is_given_up).count();
    let first_ns = if state.is_by_system() { DRAIN_CHOSEN_WITHIN_NS } else { DRAIN_WITHIN_NS };
    first_ns << given_up.min(DRAIN_DOUBLINGS_MAX)
}

/// The reason why a switch does not begin now, if there is one.
fn hindrance(base: &Base, state: &TableState) -> Option<String> {
    let last = state.change.switches.last().filter(|last| last.is_given_up);
    if let Some(ended_ns) = last.and_then(|last| last.ended_ns)
        && base.cluster_time_ns().abs_diff(ended_ns) < PAUSE_NS
    {
        return Some("the last switch was given up a moment ago".to_owned());
    }
    if state.change.phases.len() >= PHASES_MAX {
        return Some("invocations from before many switches have not ended".to_owned());
    }
    // A switch would have to wait for the oldest invocation, and the table would be slow meanwhile. An
    // invocation whose horizon has moved on since it began has run for long.
    let (id, root) = base.intents.borrow().first_begun()?;
    (root.began < root.horizon)
        .then(|| format!("invocation {id} has run for long, and has not ended"))
}

/// Logs an operator's decision about the protocol of a table. Returns once the decision is in the log.
pub(crate) async fn set(
    base: &Rc<Base>,
    table: &str,
    policy: LoggingPolicy,
) -> Result<(), NotDone> {
    tail_lease::renew(base).await?;
    let set = base.append_until_first(TRIES_MAX, || try_set(base, table, policy)).await?;
    set.ok_or_else(|| NotDone::unavailable("others deploy or decide all the time"))
}

/// `None`: a deployment or another decision has come first.
async fn try_set(
    base: &Rc<Base>,
    table: &str,
    policy: LoggingPolicy,
) -> Result<Option<()>, NotDone> {
    let declared = base.registry.borrow().declared(table);
    let declared = declared.ok_or_else(|| NotDone::UnknownTable(table.to_owned()))?;
    let state = table_state(base, table).ok_or_else(|| refusal(&declared))?;

    // A repeated request leaves the switch to the engine that is at work on it.
    if state.phase.is_switching() && state.change.policy == policy {
        return Ok(Some(()));
    }

    let upto = state.upto;
    let next = Transition { policy, takeovers: 0, ..state.change_by(base) };
    Ok(change(&base.ops(), upto, &next).await.map_err(NotDone::unsure)?.then_some(()))
}

/// Makes sure that transactions can use a table, which needs `halfmoon-read` for that. If the system has
/// chosen another protocol, this switches the table back, and waits until that is done.
pub(crate) async fn ready_for_transactions(base: &Rc<Base>, table: &str) -> Result<(), NotDone> {
    if !needs_switch_back(base, table) {
        return Ok(());
    }

    set(base, table, LoggingPolicy::Read).await?;
    let deadline_ns = base.now_ns() + DRAIN_WITHIN_NS;
    while table_state(base, table).is_some_and(|state| state.phase != Phase::Read) {
        if base.now_ns() >= deadline_ns {
            let why =
                format!("table {table} is still being switched to halfmoon-read; deploy again");
            return Err(NotDone::Unavailable(why));
        }
        base.executor.sleep(CHECK_SOON_NS).await;
    }
    Ok(())
}

/// Whether a table has to be switched before transactions can use it.
pub(crate) fn needs_switch_back(base: &Base, table: &str) -> bool {
    table_state(base, table).is_some_and(|state| state.is_by_system() && state.phase != Phase::Read)
}

/// Why the protocol of a table cannot change.
fn refusal(declared: &TableSpec) -> NotDone {
    let why = if declared.is_external {
        "a table in a store keeps its protocol"
    } else if declared.transactional {
        "transactions use the table, and need halfmoon-read"
    } else {
        "only tables that are logged by halfmoon-read or halfmoon-write can be switched"
    };
    NotDone::Refused(why.to_owned())
}

/// Whether an error is an outage, after which a switch goes on.
fn is_outage(stop: &Halt) -> bool {
    matches!(stop, Stop::Ops(error) if error.is_outage() && *error != OpsError::Evicted)
}
