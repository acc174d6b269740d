//! Explores every interleaving of a program, and has each state judged.
//!
//! The search is depth first. A *path* is a list of moves from the start. The strands (attempts and engines,
//! see `check.rs`) cannot be rewound, so for each new path they run again from the start. A path ends at a
//! state that was seen before.
//!
//! Some programs have too many interleavings. For these, the number of preemptions on a path is bounded: only
//! a few times may another move come while the last strand could go on. That is enough to find nearly all
//! bugs.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::rc::Rc;

use halfmoon_wire::{RecordRef, SeqNum, tag};

use super::judge::is_sequential;
use super::program::{Observed, Op, Scenario, root_id};
use super::session::{number, root_session};
use super::stage::{Move, Reply, Stage, StageState, When};
use super::switching;
use super::world::{self, World};
use crate::audit::StepAudit;
use crate::{Object, Protocol, Stop, root};

/// The result of an exploration.
#[derive(Debug)]
#[cfg_attr(not(test), expect(dead_code, reason = "only the tests look at all of it"))]
pub(crate) struct Report {
    /// The number of states that were judged.
    pub(crate) states: usize,
    /// The number of different outcomes in these states.
    pub(crate) outcomes: usize,
    /// Whether all states were judged. Otherwise, there were more than the limit.
    pub(crate) complete: bool,
    /// What is wrong, and the moves that lead there.
    pub(crate) violation: Option<(String, Vec<String>)>,
}

/// What can be seen of a state from outside.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Outcome {
    /// What each root has observed. Empty: the root has not replied.
    observed: Vec<Vec<Observed>>,
    /// The value of each object.
    last: Vec<u32>,
}

/// Judges the states of a program.
pub(crate) struct Explorer<'a> {
    scenario: &'a Rc<Scenario>,
    /// The outcomes that were judged before, and whether each was right.
    judged: BTreeMap<Outcome, bool>,
}

/// Makes a stage with all attempts of all roots, none of them started.
pub(crate) fn make_stage(scenario: &Rc<Scenario>) -> Stage {
    let stage = Stage::default();
    stage.0.borrow_mut().has_reservations = scenario.has_reservations;
    let tag_of = |it| tag::object(&scenario.tables[usize::from(it)].name, b"k");
    stage.0.borrow_mut().uncontended = scenario.uncontended.map(tag_of);
    stage.0.borrow_mut().on_engine = scenario.on_engine;
    stage.0.borrow_mut().is_slow = scenario.is_slow;
    stage.0.borrow_mut().is_wide = scenario.is_wide;
    stage.0.borrow_mut().has_slow_replays = scenario.has_slow_replays;
    stage.0.borrow_mut().world.has_books = scenario.has_books;
    stage.0.borrow_mut().world.old_strands = scenario.old_attempts;
    stage.0.borrow_mut().world.garbage.collects = scenario.collects;
    stage.0.borrow_mut().world.garbage.keeps_deletions = scenario.keeps_deletions;
    for (index, spec) in scenario.roots.iter().enumerate() {
        for attempt in 0..spec.attempts.len() {
            let scenario = Rc::clone(scenario);
            stage.spawn(move |mock| root_session(scenario, index, attempt, mock));
        }
    }

    if let Some(index) = scenario.cancel {
        stage.spawn(async move |mock| {
            match root::cancel(&mock, root_id(index), root::Cancel::AtOnce, SeqNum::MAX).await {
                Ok(_) => {}
                Err(stop) => mock.violated(format!("the cancel request: {stop}")),
            }
        });
    }

    for switcher in scenario.switchers.clone() {
        let scenario = Rc::clone(scenario);
        let strand = stage.strands();
        stage.0.borrow_mut().switchers.insert(strand);
        stage.spawn(move |mock| switching::run(scenario, switcher, mock));
    }

    if scenario.renews {
        stage.spawn(async move |mock| {
            mock.start(When::Init(root_id(0))).await;
            match root::renew(mock.clone(), root_id(0)).await {
                Ok(_) | Err(Stop::RunLost | Stop::RootGone | Stop::SnapshotTooOld) => {}
                Err(stop) => mock.violated(format!("a checkpoint that is replaced: {stop}")),
            }
        });
    }

    stage
}

/// Explores a program until all its states are judged, or `limit` of them.
pub(crate) fn explore(scenario: &Rc<Scenario>, limit: usize) -> Report {
    let mut explorer = Explorer::new(scenario);
    let judge = |stage: &Stage, is_final| explorer.check(stage, is_final);
    let report = search(|| make_stage(scenario), judge, scenario.interruptions_max, limit);
    Report { outcomes: explorer.judged.len(), ..report }
}

/// Explores the stage that `make_stage` makes. `judge` gets each state, and whether it is final.
pub(crate) fn search(
    make_stage: impl Fn() -> Stage,
    mut judge: impl FnMut(&Stage, bool) -> Result<(), String>,
    interruptions_max: Option<u8>,
    limit: usize,
) -> Report {
    let bound = Bound { interruptions_max };
    let mut seen = HashSet::new();
    let mut path: Vec<Fork> = Vec::new();
    let report = |states, complete, violation| Report { states, outcomes: 0, complete, violation };

    let mut states = 0;
    loop {
        let stage = make_stage();
        for fork in &path {
            stage.make_move(fork.taken.chosen);
        }

        // Go on from here as long as the state is new.
        let mut last = path.last().map(|fork| fork.taken);
        while seen.insert(bound.state_hash(stage.fingerprint(), last)) {
            states += 1;
            let moves = stage.moves();
            if let Err(what) = judge(&stage, moves.is_empty()) {
                let trace = retrace(&make_stage(), &path);
                return report(states, false, Some((what, trace)));
            }
            if states >= limit {
                return report(states, false, None);
            }

            let mut untried = bound.next_moves(moves, last);
            untried.retain(|next| {
                let after = stage.fingerprint_after(next.chosen);
                seen.insert(bound.state_hash(after, Some(*next)))
            });
            let Some(taken) = untried.pop() else { break };
            path.push(Fork { taken, others: untried });
            stage.make_move(taken.chosen);
            last = Some(taken);
        }
        stage.free();

        // Backtrack to the last fork with an untried move.
        loop {
            let Some(Fork { mut others, .. }) = path.pop() else {
                return report(states, true, None);
            };
            if let Some(taken) = others.pop() {
                path.push(Fork { taken, others });
                break;
            }
        }
    }
}

/// A place on a path where several moves were possible.
struct Fork {
    /// The move on this path.
    taken: PathMove,
    /// The moves that were not tried yet.
    others: Vec<PathMove>,
}

/// A move on a path, with what is needed to bound preemptions.
#[derive(Clone, Copy)]
struct PathMove {
    chosen: Move,
    /// The strand that has moved last.
    strand: Option<usize>,
    /// The number of preemptions up to here: moves that interrupted a strand which could have gone on.
    interruptions: u8,
}

/// The bound on the preemptions of a path.
struct Bound {
    interruptions_max: Option<u8>,
}

impl Bound {
    /// The moves that may come next on a path.
    fn next_moves(&self, moves: Vec<Move>, last: Option<PathMove>) -> Vec<PathMove> {
        let strand = last.and_then(|last| last.strand);
        let before = last.map_or(0, |last| last.interruptions);
        let can_go_on = strand.is_some() && moves.iter().any(|next| next.strand() == strand);
        let on_path = |chosen: Move| {
            let interrupts = can_go_on && chosen.strand() != strand;
            let interruptions = before.saturating_add(u8::from(interrupts));
            PathMove { chosen, strand: chosen.strand().or(strand), interruptions }
        };
        let most = self.interruptions_max.unwrap_or(u8::MAX);
        moves.into_iter().map(on_path).filter(|next| next.interruptions <= most).collect()
    }

    /// A hash of a state, and of the limits on what may follow on a path.
    fn state_hash(&self, fingerprint: u64, last: Option<PathMove>) -> u64 {
        match (self.interruptions_max, last) {
            (Some(_), Some(last)) => {
                world::hash_of(&(fingerprint, last.strand, last.interruptions))
            }
            _ => fingerprint,
        }
    }
}

/// Describes the moves of a path.
fn retrace(stage: &Stage, path: &[Fork]) -> Vec<String> {
    let mut words = Vec::new();
    for fork in path {
        words.push(stage.describe(fork.taken.chosen));
        stage.make_move(fork.taken.chosen);
    }
    words
}

impl<'a> Explorer<'a> {
    pub(crate) const fn new(scenario: &'a Rc<Scenario>) -> Self {
        Self { scenario, judged: BTreeMap::new() }
    }

    /// Judges a state as if every attempt that has not ended had crashed there. In a final state, no move is
    /// possible any more.
    pub(crate) fn check(&mut self, stage: &Stage, is_final: bool) -> Result<(), String> {
        let state = stage.0.borrow();
        if let Some(what) = &state.violation {
            return Err(what.clone());
        }

        places_are_unique(self.scenario, &state.world.log)?;
        if is_final {
            steps_are_sound(&state.world, SeqNum::ZERO)?;
            steps_are_sound(&state.world, state.world.garbage.start())?;
            if let Some((object, since)) = &state.emptied {
                state.world.check_emptied(object, *since)?;
            }
        }

        let Some(observed) = self.observed(&state, is_final)? else { return Ok(()) };
        let outcome = Outcome { observed, last: self.last_values(&state.world)? };
        let is_right = match self.judged.get(&outcome) {
            Some(is_right) => *is_right,
            None => {
                let is_right = is_sequential(self.scenario, &outcome.observed, &outcome.last);
                self.judged.insert(outcome.clone(), is_right);
                is_right
            }
        };

        if is_right {
            return Ok(());
        }
        Err(format!(
            "no sequential run gives these values: {:?}, at last {:?}",
            outcome.observed, outcome.last
        ))
    }

    /// What each root has observed. `None`: the state cannot be judged yet, because a root may have had
    /// effects and has not replied.
    fn observed(
        &self,
        state: &StageState,
        is_final: bool,
    ) -> Result<Option<Vec<Vec<Observed>>>, String> {
        let mut observed = Vec::new();
        for (index, spec) in self.scenario.roots.iter().enumerate() {
            let replies: Vec<&Reply> =
                state.replies.iter().filter(|reply| reply.root == index).collect();
            if let Some(first) = replies.first() {
                observed.push(agreed(index, first, &replies)?);
                continue;
            }

            let is_detached = spec.attempts.contains(&When::Detached);
            let has_begun = state.world.init_of(root_id(index)).is_some()
                || state.world.has_finished(root_id(index))
                || is_detached && !state.detached.is_empty();
            let must_end = has_begun || spec.keyed || spec.attempts.len() == 1 && !is_detached;
            if is_final && must_end {
                return Err(format!("root {index} can never end"));
            }
            if has_begun || is_detached && self.is_detaching() && !is_final {
                return Ok(None);
            }
            observed.push(Vec::new());
        }
        Ok(Some(observed))
    }

    /// The value of each object at the end.
    fn last_values(&self, world: &World) -> Result<Vec<u32>, String> {
        let mut last = Vec::new();
        for table in &self.scenario.tables {
            let object = Object { table: table.name.as_str().into(), key: (*b"k").into() };
            if world.transitions(&table.name, SeqNum::MAX).phase(&table.name).is_some() {
                last.push(number(world.newest(table, &object)?.as_ref()));
                continue;
            }
            let value = match table.effective() {
                Protocol::HalfmoonRead | Protocol::Auto => {
                    world.last_written(&object)?.and_then(|written| written.value)
                }
                Protocol::HalfmoonWrite | Protocol::Boki | Protocol::Unlogged => {
                    world.cells.get(&object).and_then(|cell| cell.value.clone())
                }
            };
            last.push(number(value.as_ref()));
        }
        Ok(last)
    }

    /// Whether a function of the program starts another one as a root of its own.
    fn is_detaching(&self) -> bool {
        let mut ops = self.scenario.functions.iter().flatten();
        ops.any(|op| matches!(op, Op::Detach(_)))
    }
}

/// Checks that all replies of a root are the same. Returns what the root has observed.
fn agreed(root: usize, first: &Reply, replies: &[&Reply]) -> Result<Vec<Observed>, String> {
    let known: Vec<_> = replies.iter().filter_map(|reply| reply.observed.as_ref()).collect();
    let are_same = replies.iter().all(|reply| reply.status == first.status)
        && known.array_windows().all(|[one, next]| one == next);
    match are_same {
        true => Ok(known.first().map_or_else(Vec::new, |observed| (*observed).clone())),
        false => Err(format!("root {root} has two replies: {replies:?}")),
    }
}

/// Checks that no two records have the same place in a tag, even if one of them is trimmed. This shows, among
/// other things, that each run has only one Init.
///
/// Some tags are exempt, because their places begin at 0 again once all of their records are trimmed. These
/// are the tags of objects, the tags of changes of tables, and the tags that all roots share.
fn places_are_unique(scenario: &Scenario, log: &[world::Record]) -> Result<(), String> {
    let mut taken = BTreeSet::new();
    let objects = scenario.tables.iter().map(|table| tag::object(&table.name, b"k"));
    let changes = scenario.tables.iter().map(|table| tag::transition(&table.name));
    let shared = [tag::intent(), tag::registry()];
    let exceptions: Vec<_> = shared.into_iter().chain(objects).chain(changes).collect();
    for record in log {
        for (tag, place) in &record.tags {
            if !exceptions.contains(tag) && !taken.insert((*tag, *place)) {
                return Err(format!("two records at place {place} of {tag:?}"));
            }
        }
    }
    Ok(())
}

/// Checks that an audit of the log after `start` finds nothing wrong, and that each named value exists.
fn steps_are_sound(world: &World, start: SeqNum) -> Result<(), String> {
    let (mut audit, mut wrong) = (StepAudit::after(start), None);
    let mut bytes = Vec::new();
    let is_trimmed = |index: usize| (index as u64) < world.garbage.start().0;
    let after = usize::try_from(start.0).unwrap_or(usize::MAX);
    for (index, record) in world.log.iter().enumerate().skip(after) {
        bytes.clear();
        world::encode(index, record, &mut bytes);
        let parsed = RecordRef::parse(&bytes).map_err(|error| error.to_string())?;
        let mut missing = None;
        audit.record(
            parsed,
            |flaw| wrong = Some(format!("record {}: {flaw}", index + 1)),
            |value| {
                if !is_trimmed(index)
                    && !world.values.contains_key(&(value.object.clone(), value.id))
                {
                    missing = Some(format!("record {} names a value that is not there", index + 1));
                }
            },
        );
        wrong = wrong.or(missing);
    }

    wrong.map_or(Ok(()), Err)
}
