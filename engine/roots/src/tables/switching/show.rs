//! Describes to operators how tables are logged, and why.

use halfmoon_api::tables::{self, DecidedBy, Prefer, SwitchProgress, SwitchStep, Table};
use halfmoon_protocol::{Order, Protocol, TableSpec};
use halfmoon_registry::manifest;
use halfmoon_wire::loads::Load;
use halfmoon_wire::transition::{LoggingPolicy, Phase, Switch};

use super::choose::{Estimate, Estimates, towards_other};
use super::table_state::{TableState, after_switch, before_switch, changed_state};
use super::{hindrance, pass};
use crate::base::Base;

/// The name of the protocol that a table has at the end of this phase.
pub(super) const fn protocol_name(phase: Phase) -> &'static str {
    match after_switch(phase) {
        Phase::Read | Phase::ToRead => "halfmoon-read",
        Phase::Write | Phase::ToWrite => "halfmoon-write",
    }
}

/// Describes a declared table.
pub(crate) fn describe(base: &Base, declared: &TableSpec) -> Table {
    let order = match declared.order {
        Order::Sequential => "sequential",
        Order::Relaxed => "relaxed",
    };
    let change =
        base.registry.borrow().transitions().of(&declared.name).map(|(_, last)| last.clone());
    let state = TableState::new(base.log.applied(), declared, change);
    let by_declaration = manifest::Protocol::from(declared.effective()).name();
    let protocol =
        state.as_ref().map_or(by_declaration, |state| protocol_name(before_switch(state.phase)));

    let claim = base.registry.borrow().external(&declared.name);
    let mut table = Table {
        store: claim.as_ref().map(|claim| claim.store.clone()),
        store_problem: claim.and_then(|claim| base.stores.problem(&claim)),
        feed_s: base.registry.borrow().feed(&declared.name).map(|feed| feed.keep_s),
        name: declared.name.to_string(),
        protocol: protocol.into(),
        order: order.to_owned(),
        transactional: declared.transactional,
        pinned: declared.transactional,
        decided_by: DecidedBy::Declaration,
        progress: changed_state(base, &declared.name).and_then(|state| progress(base, &state)),
        ..Table::default()
    };

    let Some(state) = state else { return table };
    table.decided_by = match state.change.policy {
        LoggingPolicy::Read | LoggingPolicy::Write => DecidedBy::Operator,
        LoggingPolicy::Auto | LoggingPolicy::Space => DecidedBy::System,
        LoggingPolicy::Declared if declared.protocol == Protocol::Auto => DecidedBy::System,
        LoggingPolicy::Declared => DecidedBy::Declaration,
    };

    if state.phase.is_switching() {
        table.switching_to = Some(protocol_name(state.phase).into());
    } else if let Some(goal) = state.goal.filter(|_| !state.is_settled()) {
        table.switching_to = Some(protocol_name(goal).into());
        table.waits_for = hindrance(base, &state);
    }
    if state.is_by_system() {
        table.prefers = Some(if state.is_for_space { Prefer::Space } else { Prefer::Time });
        add_load(base, &state, &mut table);
    }
    table.switches =
        state.change.switches.iter().map(|switch| describe_switch(base, switch)).collect();
    table
}

/// How far the objects of a table are converted, or removed from the unused place. `None` if neither is to be
/// done.
fn progress(base: &Base, state: &TableState) -> Option<SwitchProgress> {
    let step = match state.phase.is_switching() {
        true => SwitchStep::Converting,
        false if state.has_leftovers() => SwitchStep::Emptying,
        false => return None,
    };
    let waits_for = pass::hindrance(base, state).map(str::to_owned);
    Some(SwitchProgress { step, objects: state.change.progress.objects, waits_for })
}

/// Adds what functions do with a table, and what an operation costs with each protocol.
fn add_load(base: &Base, state: &TableState, table: &mut Table) {
    let meter = &base.meter;
    let Some(load) = meter.load(&state.change.table) else { return };
    table.load = Some(tables::Load {
        reads_per_s: load.reads,
        writes_per_s: load.writes,
        value_bytes: load.value_bytes,
    });
    let Some(costs) = meter.costs() else { return };
    let Estimates { present, other, .. } = state.estimates(&load, &costs);
    let show = |phase, estimate: &Estimate| {
        let (us, bytes) = ((estimate.ns / 1e3).round(), estimate.bytes.round());
        (protocol_name(phase).into(), tables::Estimate { us, bytes })
    };
    let estimates =
        [show(before_switch(state.phase), &present), show(towards_other(state.phase), &other)];
    table.estimates = Some(estimates.into());
}

/// Why the system switches a table, as a text for operators.
pub(super) fn reason(state: &TableState, load: &Load, estimates: &Estimates) -> String {
    let read_percent = f64::from(load.reads) * 100.0 / f64::from(load.operations().max(1));
    let costs = |estimate: &Estimate| match state.is_for_space {
        true => format!("leaves {:.0} bytes", estimate.bytes),
        false => format!("takes {:.0} µs", estimate.ns / 1e3),
    };
    let (from, to) =
        (protocol_name(before_switch(state.phase)), protocol_name(towards_other(state.phase)));
    format!(
        "with {read_percent:.0} % reads, an operation {} by {to}, and {} by {from}",
        costs(&estimates.other),
        costs(&estimates.present)
    )
}

/// Describes a past switch, or the present one.
fn describe_switch(base: &Base, switch: &Switch) -> tables::Switch {
    let Switch { to_write, began_ns, ended_ns, is_given_up, why } = switch;
    let ago_ms = base.cluster_time_ns().saturating_sub(*began_ns) / 1_000_000;
    let took_ms = ended_ns.map(|ended_ns| ended_ns.saturating_sub(*began_ns) / 1_000_000);
    tables::Switch {
        to: protocol_name(if *to_write { Phase::Write } else { Phase::Read }).into(),
        began_ms_ago: ago_ms,
        took_ms,
        given_up: *is_given_up,
        why: why.clone(),
    }
}
