//! Finds functions that are not deterministic: crashes a call at each of its operations in turn.

use std::collections::BTreeMap;

use super::queues::{Line, LineId};
use super::waiting::Sleeper;
use super::{Attempt, Ended, FakeEngine, FakeError, Instance, Objects, Ready};
use crate::message::Level;

/// The most bytes of a value that an error shows.
const SHOWN_MAX_BYTES: usize = 200;

/// One run of a call, with one crash at most.
#[derive(Default)]
pub(super) struct Trial {
    /// The operations so far, of all functions. The end of a function counts as one.
    operations: usize,
    /// The operation before which the crash comes.
    crash_at: Option<usize>,
    /// The results of side effects in the run without a crash, by their instance and their number there.
    effects: BTreeMap<(u128, usize), Vec<u8>>,
}

/// All that a call can change in an engine.
#[derive(Clone)]
struct State {
    objects: Objects,
    lines: Vec<(Level, String)>,
    spawned: Vec<Ready>,
    last_instance: u128,
    conflicts: u32,
    steps: u64,
    passed_ns: u64,
    sleepers: Vec<Sleeper>,
    parked: BTreeMap<u128, Ready>,
    parents: BTreeMap<u128, u128>,
    delayed: Vec<(u64, Instance)>,
    queues: BTreeMap<LineId, Line>,
    cancelled: BTreeMap<u128, bool>,
    results: BTreeMap<u128, Ended>,
}

impl Trial {
    /// The result that the side effect of this attempt had in the run without a crash. A side effect may have
    /// another result each time, and that must not count as a difference.
    pub(super) fn first_result(&mut self, attempt: &Attempt<'_>, result: &[u8]) -> Option<Vec<u8>> {
        let effect = (attempt.instance.id, attempt.journal.effects);
        if self.crash_at.is_some() {
            return self.effects.get(&effect).cloned();
        }
        self.effects.insert(effect, result.to_vec());
        None
    }
}

impl FakeEngine {
    /// Runs a function as [`Self::invoke`] does, and checks that a crash changes nothing.
    ///
    /// After a first run, the call is made again from the same state for each of its operations, with a crash
    /// before that one. The operations of callees count, and so does the end of each function. Side effects
    /// are made in each run, but the function gets the results of the first. Afterwards, the engine is as the
    /// first run has left it.
    ///
    /// # Errors
    /// [`FakeError::NotDeterministic`] or [`FakeError::OtherOutcome`] if a crash makes a difference.
    pub fn call_with_crashes(&mut self, function: &str, input: &[u8]) -> Result<Ended, FakeError> {
        let before = self.state();
        let (ended, Trial { operations, mut effects, .. }) =
            self.run_trial(Trial::default(), function, input)?;
        let after = self.state();

        let compared = (0..operations).try_for_each(|index| {
            self.restore(before.clone());
            let effects_so_far = std::mem::take(&mut effects);
            let trial = Trial { operations: 0, crash_at: Some(index), effects: effects_so_far };
            let (other, trial) = self.run_trial(trial, function, input)?;
            effects = trial.effects;

            let difference = difference_of_objects(&after.objects, &self.objects)
                .or_else(|| difference_of_ends(&ended, &other));
            difference
                .map_or(Ok(()), |difference| Err(FakeError::OtherOutcome { index, difference }))
        });
        self.restore(after);
        compared.map(|()| ended)
    }

    fn run_trial(
        &mut self,
        trial: Trial,
        function: &str,
        input: &[u8],
    ) -> Result<(Ended, Trial), FakeError> {
        self.trial = Some(trial);
        let ended = self.invoke(function, input);
        let trial = self.trial.take().unwrap_or_default();
        Ok((ended?, trial))
    }

    /// Counts an operation. Returns whether the attempt crashes before it.
    pub(super) fn crashes_now(&mut self) -> bool {
        let Some(trial) = &mut self.trial else { return false };
        trial.operations += 1;
        trial.crash_at == Some(trial.operations - 1)
    }

    fn state(&self) -> State {
        State {
            objects: self.objects.clone(),
            lines: self.lines.clone(),
            spawned: self.spawned.clone(),
            last_instance: self.last_instance,
            conflicts: self.conflicts,
            steps: self.steps,
            passed_ns: self.passed_ns,
            sleepers: self.sleepers.clone(),
            parked: self.parked.clone(),
            parents: self.parents.clone(),
            delayed: self.delayed.clone(),
            queues: self.queues.clone(),
            cancelled: self.cancelled.clone(),
            results: self.results.clone(),
        }
    }

    fn restore(&mut self, state: State) {
        State {
            objects: self.objects,
            lines: self.lines,
            spawned: self.spawned,
            last_instance: self.last_instance,
            conflicts: self.conflicts,
            steps: self.steps,
            passed_ns: self.passed_ns,
            sleepers: self.sleepers,
            parked: self.parked,
            parents: self.parents,
            delayed: self.delayed,
            queues: self.queues,
            cancelled: self.cancelled,
            results: self.results,
        } = state;
    }
}

fn difference_of_objects(expected: &Objects, found: &Objects) -> Option<String> {
    let mut objects = expected.keys().chain(found.keys());
    let object = objects.find(|object| expected.get(object) != found.get(object))?;
    let value = |of: &Objects| of.get(object).map_or_else(|| "absent".to_owned(), |it| shown(it));
    let (table, key) = object;
    Some(format!(
        "key {} of table {table} is {}, not {}",
        shown(key),
        value(found),
        value(expected)
    ))
}

fn difference_of_ends(expected: &Ended, found: &Ended) -> Option<String> {
    let end = |ended: &Ended| match ended {
        Ended::Returned(result) => format!("the result {}", shown(result)),
        Ended::Failed(error) => format!("the error {}", shown(error)),
    };
    (expected != found).then(|| format!("the call has {}, not {}", end(found), end(expected)))
}

fn shown(bytes: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_MAX_BYTES)]))
}
