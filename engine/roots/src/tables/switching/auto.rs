//! Tables whose protocol is left to the system. Each engine reports its *load* to the others: how its
//! functions read and write such tables. Of the engines that use a table, the one with the lowest number
//! chooses its protocol.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_host::value::Value;
use halfmoon_protocol::Ops as _;
use halfmoon_protocol::ops::{Append, Object};
use halfmoon_protocol::switching::change;
use halfmoon_wire::transition::{Phase, Reached};
use halfmoon_wire::{InstanceId, NodeId, SeqNum, WriteRank, loads, tag};

use super::choose::{ComparedCosts, MissedSavings, towards_other};
use super::keys::{Keys, Places};
use super::table_state::{PhaseSince, TableState, table_state};
use super::{AT_ONCE_MAX, Switches, hindrance, show};
use crate::base::Base;
use crate::base::ops::{Halt, OpsError};

/// The shortest pause between two reports of this engine's load, in ns.
const REPORT_EVERY_NS: u64 = 500_000_000;
/// The name of a table of the system. If no function uses cells, engines write *probes* there: cells by which
/// they learn how long such a write takes.
const PROBES_TABLE: &str = "halfmoon.probes";
/// The number of cells in the table of probes. Each engine writes the cell with its own number modulo this.
const PROBES_MAX: u32 = 64;
/// How many objects are counted at once. This is about a page of the state store.
const COUNTED_AT_ONCE: usize = 1024;

/// What an engine remembers between two checks of its tables.
#[derive(Default)]
pub(super) struct Choices {
    /// What the other protocol would have saved, for each table whose protocol this engine chooses.
    missed: RefCell<BTreeMap<String, MissedSavings>>,
    /// When this engine may next report its load, in ns.
    next_report_ns: Cell<u64>,
    /// The number of probes that this engine has written.
    probes: Cell<u32>,
}

/// A switch that the system has chosen.
pub(super) struct ChosenSwitch {
    /// The phase that the table is to leave.
    pub(super) from: PhaseSince,
    /// The switch is only worth its cost if the table has at most this many objects.
    pub(super) objects_max: u64,
    /// The reason, for operators.
    pub(super) why: String,
}

/// Reports this engine's load to the others, if it has changed. If no function uses cells, this also writes a
/// probe.
pub(super) fn report_loads(base: &Rc<Base>, switches: &Switches) {
    let (now_ns, me) = (base.now_ns(), base.me.engine);
    let (meter, choices) = (&base.meter, &switches.choices);
    if now_ns < choices.next_report_ns.get() {
        return;
    }

    let is_by_system =
        |table: &str| table_state(base, table).as_ref().is_some_and(TableState::is_by_system);
    let loads = meter.loads_to_report(me, now_ns, is_by_system);
    let needs_probe = meter.is_cell_cost_old(now_ns) && !meter.chooses_for(me).is_empty();
    if loads.is_empty() && !needs_probe {
        return;
    }

    choices.next_report_ns.set(now_ns + REPORT_EVERY_NS);
    let ops = base.ops();
    let probe = needs_probe.then(|| choices.probe(me, base.log.applied()));
    let task = async move {
        if !loads.is_empty() {
            let (tags, payload) = (vec![tag::loads()], loads::encode(&loads));
            let append =
                Append { tags, conditions: Vec::new(), horizon: SeqNum::MAX, payload, kind: None };
            ops.append(append).await?;
        }
        if let Some((object, rank)) = probe {
            ops.put_cell(&object, rank, Some(&Value::default())).await?;
            ops.get_cell(&object).await?;
        }
        Ok::<(), OpsError>(())
    };
    // If the task fails or cannot start, the next report has the same loads.
    base.executor.spawn(task).map(drop).ok();
}

/// The tables that should be switched now. Only tables whose protocol this engine chooses are considered.
/// `seconds` is the time since the last call.
pub(super) fn tables_to_switch(
    base: &Base,
    switches: &Switches,
    seconds: f64,
) -> Vec<(String, ChosenSwitch)> {
    let (meter, busy) = (&base.meter, switches.busy.borrow());
    let tables = meter.chooses_for(base.me.engine);
    let mut missed = switches.choices.missed.borrow_mut();
    missed.retain(|table, savings| {
        if !tables.contains(table) {
            savings.note_pause(seconds);
        }
        !savings.is_forgotten()
    });
    let Some(costs) = meter.costs() else { return Vec::new() };

    let mut chosen = Vec::new();
    for table in tables {
        let state = table_state(base, &table)
            .filter(|state| state.is_by_system() && !state.phase.is_switching());
        let (Some(state), Some(load)) = (state, meter.load(&table)) else {
            missed.remove(&table);
            continue;
        };

        let estimates = state.estimates(&load, &costs);
        let compared = ComparedCosts {
            present: state.cost(&estimates.present),
            other: state.cost(&estimates.other),
            copy: state.cost(&estimates.copy),
        };
        let objects_max = missed.entry(table.clone()).or_default().note(&load, compared, seconds);
        let is_free = !busy.contains(&table) && busy.len() + chosen.len() < AT_ONCE_MAX;
        if let Some(objects_max) = objects_max
            && is_free
            && hindrance(base, &state).is_none()
        {
            let why = show::reason(&state, &load, &estimates);
            chosen.push((table, ChosenSwitch { from: state.phase_since(), objects_max, why }));
        }
    }
    chosen
}

/// Begins a switch that the system has chosen, unless the table is too large for it.
pub(super) async fn begin(
    base: &Rc<Base>,
    switches: &Switches,
    table: &str,
    chosen: ChosenSwitch,
) -> Result<(), Halt> {
    let ChosenSwitch { from, objects_max, why } = chosen;
    // The count goes beyond the limit. So a large table is counted again only when its savings have doubled.
    let objects = count_objects(base, table, from.phase, objects_max.saturating_mul(2)).await?;
    let missed = &switches.choices.missed;
    if objects > objects_max {
        if let Some(savings) = missed.borrow_mut().get_mut(table) {
            savings.note_objects(objects);
        }
        return Ok(());
    }

    missed.borrow_mut().remove(table);
    let state = table_state(base, table).filter(|state| {
        state.phase_since() == from && state.is_by_system() && hindrance(base, state).is_none()
    });
    let Some(state) = state else { return Ok(()) };
    let (upto, next) = (state.upto, state.begin_phase(base, towards_other(from.phase), &why));
    change(&base.ops(), upto, &next).await.map(drop)
}

/// Counts the objects of a table that is in this phase. Stops once they are more than `enough`.
async fn count_objects(
    base: &Rc<Base>,
    table: &str,
    phase: Phase,
    enough: u64,
) -> Result<u64, Halt> {
    let places = if phase == Phase::Write { Places::Cells } else { Places::Log };
    let mut keys = Keys::new(base, table, places, Reached::default());
    let mut count = 0;
    while count <= enough && *keys.reached() != Reached::End {
        count += keys.next(COUNTED_AT_ONCE).await?.len() as u64;
    }
    Ok(count)
}

impl Choices {
    /// The next probe to write: its object and its rank.
    fn probe(&self, engine: NodeId, applied: SeqNum) -> (Object, WriteRank) {
        let number = self.probes.get().wrapping_add(1);
        self.probes.set(number);
        let key = (engine.0 % PROBES_MAX).to_le_bytes().to_vec();
        let rank = WriteRank { cursor: applied, counter: number, instance: InstanceId(0) };
        (Object { table: PROBES_TABLE.into(), key: key.into() }, rank)
    }
}
