//! Tables whose protocol is left to the system. Each engine reports its *load* to the others: how its
//! functions read and write such tables. Of the engines that use a table, the one with the lowest number
//! chooses its protocol.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_protocol::Ops as _;
use halfmoon_protocol::ops::{Append, Object};
use halfmoon_wire::transition::Phase;
use halfmoon_wire::version::SWITCHING;
use halfmoon_wire::{InstanceId, NodeId, SeqNum, WriteRank, loads, tag};

use super::choose::{ComparedCosts, MissedSavings, towards_other};
use super::table_state::{TableState, table_state};
use super::{AT_ONCE_MAX, hindrance, ops, show};
use crate::engine::Engine;
use crate::ops::OpsError;
use crate::value::Value;

/// The shortest pause between two reports of this engine's load, in ns.
const REPORT_EVERY_NS: u64 = 500_000_000;
/// The name of a table of the system. If no function uses cells, engines write *probes* there: cells by which
/// they learn how long such a write takes.
const PROBES_TABLE: &str = "halfmoon.probes";
/// The number of cells in the table of probes. Each engine writes the cell with its own number modulo this.
const PROBES_MAX: u32 = 64;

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

/// A phase that the system has chosen to begin.
pub(super) struct ChosenPhase {
    pub(super) phase: Phase,
    /// The reason, for operators.
    pub(super) why: String,
}

/// Reports this engine's load to the others, if it has changed. If no function uses cells, this also writes a
/// probe.
pub(super) fn report_loads(engine: &Rc<Engine>) {
    let (now_ns, me) = (engine.executor.now_ns(), engine.me.engine);
    let (meter, choices) = (&engine.switches.meter, &engine.switches.choices);
    if now_ns < choices.next_report_ns.get() {
        return;
    }

    let is_by_system =
        |table: &str| table_state(engine, table).as_ref().is_some_and(TableState::is_by_system);
    let loads = meter.loads_to_report(me, now_ns, is_by_system);
    let needs_probe = meter.is_cell_cost_old(now_ns) && !meter.chooses_for(me).is_empty();
    if loads.is_empty() && !needs_probe || !engine.log.is_version_active(SWITCHING) {
        return;
    }

    choices.next_report_ns.set(now_ns + REPORT_EVERY_NS);
    let ops = ops(engine);
    let probe = needs_probe.then(|| choices.probe(me, engine.log.applied()));
    let task = async move {
        if !loads.is_empty() {
            let (tags, payload) = (vec![tag::loads()], loads::encode(&loads));
            let append = Append { tags, conditions: Vec::new(), horizon: SeqNum::MAX, payload };
            ops.append(append).await?;
        }
        if let Some((object, rank)) = probe {
            ops.put_cell(&object, rank, Some(&Value::default())).await?;
            ops.get_cell(&object).await?;
        }
        Ok::<(), OpsError>(())
    };
    // If the task fails or cannot start, the next report has the same loads.
    engine.executor.spawn(task).map(drop).ok();
}

/// The tables that should be switched now. Only tables whose protocol this engine chooses are considered.
/// `seconds` is the time since the last call.
pub(super) fn tables_to_switch(engine: &Engine, seconds: f64) -> Vec<(String, ChosenPhase)> {
    let (meter, busy) = (&engine.switches.meter, engine.switches.busy.borrow());
    let tables = meter.chooses_for(engine.me.engine);
    let mut missed = engine.switches.choices.missed.borrow_mut();
    missed.retain(|table, _| tables.contains(table));
    let Some(costs) = meter.costs() else { return Vec::new() };

    let mut chosen = Vec::new();
    for table in tables {
        let state = table_state(engine, &table).filter(|state| {
            state.is_by_system() && !state.phase.is_switching() && !busy.contains(&table)
        });
        let (Some(state), Some(load)) = (state, meter.load(&table)) else {
            missed.remove(&table);
            continue;
        };

        let estimates = state.estimates(&load, &costs);
        let compared = ComparedCosts {
            present: state.cost(&estimates.present),
            other: state.cost(&estimates.other),
        };
        let should_switch = missed.entry(table.clone()).or_default().note(&load, compared, seconds);
        let is_free = busy.len() + chosen.len() < AT_ONCE_MAX;
        if should_switch && is_free && hindrance(engine, &state).is_none() {
            missed.remove(&table);
            let why = show::reason(&state, &load, &estimates);
            chosen.push((table, ChosenPhase { phase: towards_other(state.phase), why }));
        }
    }
    chosen
}

impl Choices {
    /// The next probe to write: its object and its rank.
    fn probe(&self, engine: NodeId, applied: SeqNum) -> (Object, WriteRank) {
        let number = self.probes.get().wrapping_add(1);
        self.probes.set(number);
        let key = (engine.0 % PROBES_MAX).to_le_bytes().to_vec();
        let rank = WriteRank { cursor: applied, counter: number, instance: InstanceId(0) };
        (Object { table: PROBES_TABLE.to_owned(), key }, rank)
    }
}
