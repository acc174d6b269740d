//! Engines that change the protocol of a table while roots use it.

use std::rc::Rc;

use halfmoon_wire::transition::{Phase, Transition};
use halfmoon_wire::{SeqNum, tag};

use super::mock::Mock;
use super::program::Scenario;
use super::stage::Never;
use super::world::{TestValue, World};
use crate::switching::{Converted, change, convert, empty};
use crate::{Object, Ops as _, Protocol, Stop, TableSpec, Transitions};

/// What an engine does to the protocol of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Switcher {
    /// Completes the change that is under way. If there was none yet, begins one first.
    Complete,
    /// Gives up the change that is under way, and begins another one.
    BeginAnew,
    /// Does the same as `Complete`, and then empties the unused place.
    CompleteAndEmpty,
    /// Gives up the change that is under way, and empties the unused place.
    GiveUpAndEmpty,
    /// If the first change is complete, changes the table back.
    Back,
}

/// An engine that changes a table.
struct Engine<'a> {
    mock: &'a Mock,
    /// The only object of the table.
    object: Object,
}

/// The result of an engine's work.
type Done<T> = Result<T, Stop<TestValue, Never>>;

/// Runs an engine that changes the table of an object.
pub(crate) async fn run(scenario: Rc<Scenario>, switcher: Switcher, mock: Mock) {
    let table = &scenario.tables[usize::from(scenario.switched_object)];
    match switch(table, switcher, &mock).await {
        Ok(()) => {}
        Err(stop) => mock.violated(format!("a change of {}: {stop}", table.name)),
    }
}

/// Changes the protocol of a table, until the change is complete or there is nothing to do.
async fn switch(table: &TableSpec, switcher: Switcher, mock: &Mock) -> Done<()> {
    // The phases of the table before, during and after its change, and during the change back.
    let (old, changing, new, back) = if table.effective() == Protocol::HalfmoonWrite {
        (Phase::Write, Phase::ToRead, Phase::Read, Phase::ToWrite)
    } else {
        (Phase::Read, Phase::ToWrite, Phase::Write, Phase::ToRead)
    };
    let engine =
        Engine { mock, object: Object { table: table.name.as_str().into(), key: (*b"k").into() } };

    match switcher {
        Switcher::Complete => engine.complete(None, changing, new).await,
        Switcher::CompleteAndEmpty => {
            engine.complete(None, changing, new).await?;
            engine.empty().await
        }
        Switcher::BeginAnew => {
            if engine.give_up(old).await? {
                engine.begin_phase(mock.applied(), changing).await?;
            }
            Ok(())
        }
        Switcher::GiveUpAndEmpty => match engine.give_up(old).await? {
            true => engine.empty().await,
            false => Ok(()),
        },
        Switcher::Back => {
            mock.catch_up().await;
            engine.complete(Some(new), back, old).await
        }
    }
}

impl Engine<'_> {
    /// The phase of the table according to the log up to a position, and where it has begun.
    fn phase_at(&self, upto: SeqNum) -> Option<(SeqNum, Phase)> {
        self.mock.transitions(&self.object.table, upto).phase(&self.object.table)
    }

    /// Appends the record that begins a phase. Returns false if another change came after `upto`.
    async fn begin_phase(&self, upto: SeqNum, begins: Phase) -> Done<bool> {
        let table = self.object.table.clone();
        let known = self.mock.transitions(&table, upto);
        let phases = known.of(&table).map_or(Vec::new(), |(_, last)| last.phases.clone());
        let next = Transition {
            table: table.to_string(),
            phases,
            begins: Some(begins),
            ..Transition::default()
        };
        change(self.mock, upto, &next).await
    }

    /// Takes the table from the phase `changing` to `new`. If the table is in the phase `before`, the change
    /// is begun first. `None` stands for a table that was never changed.
    async fn complete(&self, before: Option<Phase>, changing: Phase, new: Phase) -> Done<()> {
        loop {
            // This engine may lag behind the log. Then it learns of an earlier change by a conflict.
            let upto = self.mock.applied();
            let now = self.phase_at(upto);
            let Some(switch) = now.filter(|(_, phase)| *phase == changing) else {
                if now.map(|(_, phase)| phase) != before {
                    return Ok(());
                }
                self.begin_phase(upto, changing).await?;
                continue;
            };

            // Wait for the roots that began before the change. Then convert the object, and complete the
            // change.
            self.mock.drained(switch.0).await;
            let upto = self.mock.applied();
            let is_under_way = || self.phase_at(self.mock.applied()) == Some(switch);
            let converted = convert(self.mock, &self.object, switch, is_under_way).await?;
            if matches!(converted, Converted::Yes { .. }) && self.begin_phase(upto, new).await? {
                return Ok(());
            }
        }
    }

    /// Gives up the change that is under way, by a return to the phase `old`. Returns whether it did.
    async fn give_up(&self, old: Phase) -> Done<bool> {
        self.mock.catch_up().await;
        let upto = self.mock.applied();
        let is_switching = self.phase_at(upto).is_some_and(|(_, phase)| phase.is_switching());
        Ok(is_switching && self.begin_phase(upto, old).await?)
    }

    /// Empties the unused place, unless another change has begun.
    async fn empty(&self) -> Done<()> {
        let Some((since, phase)) = self.phase_at(self.mock.applied()) else { return Ok(()) };
        let is_open = || self.phase_at(self.mock.applied()) == Some((since, phase));
        loop {
            self.mock.may_empty(since).await;
            match empty(self.mock, &self.object, phase, is_open).await? {
                Converted::Yes { .. } => {
                    self.mock.stage.0.borrow_mut().emptied = Some((self.object.clone(), since));
                    return Ok(());
                }
                Converted::Again => {}
                Converted::Over => return Ok(()),
            }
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

    /// Checks that the unused place of `object` has no value, if its table is still in the phase that began
    /// at `since`.
    pub(crate) fn check_emptied(&self, object: &Object, since: SeqNum) -> Result<(), String> {
        let now = self.transitions(&object.table, SeqNum::MAX).phase(&object.table);
        let left = match now.filter(|(began, _)| *began == since) {
            Some((_, Phase::Read)) => self.cells.get(object).and_then(|cell| cell.value.clone()),
            Some((_, Phase::Write)) => self.last_written(object)?.and_then(|written| written.value),
            Some((_, Phase::ToWrite | Phase::ToRead)) | None => None,
        };
        left.map_or(Ok(()), |value| Err(format!("the unused place still has {value:?}")))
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
