//! Engines that change the protocol of a table while roots use it.

use std::rc::Rc;

use halfmoon_wire::transition::{Phase, Transition};
use halfmoon_wire::{SeqNum, tag};

use super::mock::Mock;
use super::program::Scenario;
use super::stage::Never;
use super::world::{TestValue, World};
use crate::switching::{Converted, change, convert};
use crate::{Object, Ops as _, Protocol, Stop, TableSpec, Transitions};

/// What an engine does to the protocol of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Switcher {
    /// Completes the change that is under way. If there was none yet, begins one first.
    Complete,
    /// Gives up the change that is under way, and begins another one.
    BeginAnew,
}

/// Runs an engine that changes the table of an object.
pub(crate) async fn run(scenario: Rc<Scenario>, switcher: Switcher, mock: Mock) {
    let table = &scenario.tables[usize::from(scenario.switched_object)];
    match switch(table, switcher, &mock).await {
        Ok(()) => {}
        Err(stop) => mock.violated(format!("a change of {}: {stop}", table.name)),
    }
}

/// Changes the protocol of a table, until the change is complete or there is nothing to do.
async fn switch(
    table: &TableSpec,
    switcher: Switcher,
    mock: &Mock,
) -> Result<(), Stop<TestValue, Never>> {
    // The phases of the table before, during and after its change.
    let (old, changing, new) = if table.effective() == Protocol::HalfmoonWrite {
        (Phase::Write, Phase::ToRead, Phase::Read)
    } else {
        (Phase::Read, Phase::ToWrite, Phase::Write)
    };

    let object = Object { table: table.name.clone(), key: b"k".to_vec() };
    let phase_at = |upto| mock.transitions(&table.name, upto).phase(&table.name);
    // Appends the record that begins a phase. Returns false if another change came after `upto`.
    let begin_phase = async |upto, begins| {
        let known = mock.transitions(&table.name, upto);
        let phases = known.of(&table.name).map_or(Vec::new(), |(_, last)| last.phases.clone());
        let (table, begins) = (table.name.clone(), Some(begins));
        let next = Transition { table, phases, begins, ..Transition::default() };
        change(mock, upto, &next).await
    };

    if switcher == Switcher::BeginAnew {
        mock.catch_up().await;
    }

    loop {
        // This engine may lag behind the log. Then it learns of an earlier change by a conflict.
        let upto = mock.applied();
        let Some((since, _)) = phase_at(upto).filter(|(_, phase)| phase.is_switching()) else {
            // No change is under way. Only `Complete` begins one, and only if it is the table's first.
            if phase_at(upto).is_some() || switcher == Switcher::BeginAnew {
                return Ok(());
            }
            begin_phase(upto, changing).await?;
            continue;
        };

        if switcher == Switcher::BeginAnew {
            // A return to the old phase gives the change up.
            if begin_phase(upto, old).await? {
                begin_phase(mock.applied(), changing).await?;
            }
            return Ok(());
        }

        // Wait for the roots that began before the change. Then convert the object, and complete the change.
        mock.drained(since).await;
        let upto = mock.applied();
        let is_under_way = || phase_at(mock.applied()) == Some((since, changing));
        if convert(mock, &object, changing, is_under_way).await? == Converted::Yes
            && begin_phase(upto, new).await?
        {
            return Ok(());
        }
    }
}

impl World {
    /// How a table is logged, as the log says it up to a position.
    pub(crate) fn transitions(&self, table: &str, upto: SeqNum) -> Transitions {
        let (mut all, wanted) = (Transitions::default(), tag::transition(table));
        for (seq, record) in (1..=upto.0).zip(&self.log) {
            if record.tags.iter().any(|(tag, _)| *tag == wanted)
                && let Ok(change) = Transition::parse(&record.payload)
            {
                all.apply(SeqNum(seq), change);
            }
        }
        all
    }

    /// The value of `object` for a root that begins now, in a table whose protocol was changed.
    pub(crate) fn newest(
        &self,
        table: &TableSpec,
        object: &Object,
    ) -> Result<Option<TestValue>, String> {
        let table = self.transitions(&table.name, SeqNum::MAX).spec(table.clone(), SeqNum::MAX);
        if table.effective() == Protocol::HalfmoonWrite {
            return Ok(self.cells.get(object).and_then(|cell| cell.value.clone()));
        }
        Ok(self.last_written(object)?.and_then(|written| written.value))
    }
}

impl Mock {
    /// How a table is logged, as the log says it up to a position.
    fn transitions(&self, table: &str, upto: SeqNum) -> Transitions {
        self.stage.0.borrow().world.transitions(table, upto)
    }

    /// How a declared table is logged for a root that began at `began`, as far as this engine knows the log.
    pub(crate) fn table(&self, declared: &TableSpec, began: SeqNum) -> TableSpec {
        let known = self.transitions(&declared.name, self.applied_position());
        self.noted(known.spec(declared.clone(), began))
    }
}
