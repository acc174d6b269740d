//! Switches that a real engine carries out, in a cluster that the test controls.

use std::collections::BTreeMap;

use halfmoon_api::tables::{SwitchStep, Table};
use halfmoon_client::testing::{ENGINE, INCARNATION, World};
use halfmoon_wire::payload::{Entry, Stored};
use halfmoon_wire::transition::{Progress, Reached};
use halfmoon_wire::{InstanceId, Origin, RecordKind, RecordRef, WriteRank, tag};

use super::table_state::PhaseSince;
use super::*;
use crate::command::Command;
use crate::testing::{ROUNDS_MAX, Scripted, TestEngine};

const TABLE: &str = "default/t";
/// A manifest that declares the table with `halfmoon-write`.
const MANIFEST: &[u8] =
    br#"{"functions":[{"name":"f"}],"tables":[{"name":"t","protocol":"halfmoon-write"}]}"#;
/// The number of objects in the table.
const OBJECTS: u32 = 600;
/// An engine that exists only in records.
const OTHER: (NodeId, Incarnation) = (NodeId(99), Incarnation(1));

/// The values in one place of the table, by key.
type Values = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(number: u32) -> Vec<u8> {
    format!("{number:04}").into_bytes()
}

/// The objects of the table. One of them has the empty key, and some are too long for a message.
fn objects() -> Values {
    let value = |number: u32| key(number).repeat(if number % 100 == 7 { 20_000 } else { 1 });
    let all = (0..OBJECTS).map(|number| (key(number), value(number)));
    all.chain([(Vec::new(), b"empty".to_vec())]).collect()
}

impl TestEngine {
    /// An engine whose table has all objects in its cells.
    fn with_cells(manifest: &[u8]) -> Self {
        let mut world = World::new();
        let rank = WriteRank { cursor: SeqNum(1), counter: 0, instance: InstanceId(1) };
        let cell = |(key, value)| ((TABLE.to_owned(), key), (rank, Some(value)));
        for node in 0..3 {
            world.node(node).store.cells.extend(objects().into_iter().map(cell));
        }

        let host = Scripted(|_: &_, _| unreachable!("no function runs"));
        Self::new(world, Rc::new(host), manifest)
    }

    /// Runs rounds until `is_done` holds. The safe point follows the log, as far as the engine lets it.
    fn run_until(&mut self, what: &str, is_done: impl Fn(&mut Self) -> bool) {
        for round in 0..ROUNDS_MAX {
            if is_done(self) {
                return;
            }
            if round % 100 == 0 {
                let safe_point =
                    self.inner.least_horizon().unwrap_or(self.inner.base.log.applied());
                self.world.log.borrow_mut().move_safe_point(safe_point.0);
            }
            self.round();
        }
        panic!("timed out while waiting for {what}");
    }

    fn run_for(&mut self, ms: u64) {
        let end_ns = self.world.deadline(ms);
        self.run_until("the time to pass", |engine| engine.world.now_ns >= end_ns);
    }

    fn set_policy(&mut self, policy: LoggingPolicy) {
        self.ask(|reply| Command::SetTable(TABLE.to_owned(), policy, reply)).unwrap();
    }

    /// The table as operators see it.
    fn shown(&self) -> Table {
        let declared = self.inner.base.registry.borrow().declared(TABLE).unwrap();
        describe(&self.inner.base, &declared)
    }

    /// Waits until the table has this protocol, and nothing is left to do.
    fn settle(&mut self, protocol: &str) {
        self.run_until(protocol, |engine| {
            let table = engine.shown();
            table.protocol == protocol.into()
                && table.switching_to.is_none()
                && table.progress.is_none()
        });
    }

    /// Puts a change of the table into the log, and waits until the engine has it.
    fn put_change(&mut self, change: &Transition) {
        let (tags, payload) = ([tag::registry(), tag::transition(TABLE)], change.encode());
        self.world.log.borrow_mut().put(RecordKind::Data, Origin::default(), &tags, &payload);
        let end = SeqNum(self.world.log.borrow().records.len() as u64);
        self.run_until("the change", |engine| engine.inner.base.log.applied() >= end);
    }

    fn last_change(&self) -> Transition {
        changed_state(&self.inner.base, TABLE).unwrap().change
    }

    /// The values in the cells of the first storage node.
    fn in_cells(&mut self) -> Values {
        let cells = self.world.node(0).store.cells.clone().into_iter();
        cells.filter_map(|((_, key), (_, value))| Some((key, value?))).collect()
    }

    /// The values that the log has.
    fn in_log(&mut self) -> Values {
        let (stored, mut all) = (self.world.node(0).store.values.clone(), Values::new());
        for record in &self.world.log.borrow().records {
            let record = RecordRef::parse(&record.bytes).unwrap();
            let Ok(entry) = Entry::decode(record.payload()) else { continue };
            for (object, value) in entry.writes() {
                let key = object.key.clone();
                match value {
                    Some(Stored::Inline(bytes)) => all.insert(key.to_vec(), bytes.clone()),
                    Some(Stored::Large(id)) => all.insert(
                        key.to_vec(),
                        stored[&((TABLE.to_owned(), key.to_vec()), *id)].clone(),
                    ),
                    Some(Stored::Patched(_)) => panic!("only transactions write patches"),
                    None => all.remove(&*key),
                };
            }
        }
        all
    }
}

/// A change by which `switcher` begins a phase, on the way to `halfmoon-read`.
fn beginning(phase: Phase, switcher: (NodeId, Incarnation)) -> Transition {
    let (table, policy) = (TABLE.to_owned(), LoggingPolicy::Read);
    Transition { table, policy, begins: Some(phase), switcher, ..Transition::default() }
}

#[test]
fn a_switch_moves_all_objects_and_empties_their_old_place() {
    let mut engine = TestEngine::with_cells(MANIFEST);
    engine.set_policy(LoggingPolicy::Read);
    engine.settle("halfmoon-read");
    assert_eq!((engine.in_log(), engine.in_cells()), (objects(), Values::new()));
    engine.run_until("all tombstones to go", |engine| engine.world.node(0).store.cells.is_empty());

    engine.set_policy(LoggingPolicy::Write);
    engine.settle("halfmoon-write");
    assert_eq!((engine.in_log(), engine.in_cells()), (Values::new(), objects()));
}

#[test]
fn a_table_is_switched_back_while_its_old_place_is_emptied() {
    let mut engine = TestEngine::with_cells(MANIFEST);
    engine.set_policy(LoggingPolicy::Read);
    engine.run_until("the first empty cells", |engine| engine.in_cells().len() < objects().len());
    engine.set_policy(LoggingPolicy::Write);
    assert!(!engine.in_cells().is_empty(), "the test interrupts the engine");

    engine.settle("halfmoon-write");
    assert_eq!((engine.in_log(), engine.in_cells()), (Values::new(), objects()));
}

#[test]
fn a_switch_that_is_given_up_removes_its_copies() {
    let mut engine = TestEngine::with_cells(MANIFEST);
    engine.set_policy(LoggingPolicy::Read);
    engine.run_until("the first copies", |engine| !engine.in_log().is_empty());
    engine.set_policy(LoggingPolicy::Write);

    engine.settle("halfmoon-write");
    assert!(engine.shown().switches[0].given_up);
    assert_eq!((engine.in_log(), engine.in_cells()), (Values::new(), objects()));
}

#[test]
fn on_slow_links_a_switch_works_in_batches_and_shows_its_progress() {
    let mut engine = TestEngine::with_cells(MANIFEST);
    // Each round is a millisecond. One object after another would take longer than the test waits.
    (0..3).for_each(|node| engine.world.node(node).slow = 200);
    engine.set_policy(LoggingPolicy::Read);

    engine.run_until("some progress", |engine| {
        engine.shown().progress.is_some_and(|progress| progress.objects > 0)
    });
    assert_eq!(engine.shown().progress.unwrap().step, SwitchStep::Converting);
    let Reached::Key(last) = engine.last_change().progress.reached else {
        panic!("no key is reached")
    };
    assert!(engine.in_log().contains_key(&last));

    engine.run_until("the end", |engine| engine.shown().protocol == "halfmoon-read".into());
    assert_eq!(engine.in_log(), objects());
}

#[test]
fn an_interrupted_switch_goes_on_from_its_progress() {
    let mut engine = TestEngine::with_cells(MANIFEST);
    let progress = Progress { objects: 400, reached: Reached::Key(key(399)) };
    let before_restore = (ENGINE, Incarnation(INCARNATION.0 + 1));
    engine.put_change(&Transition { progress, ..beginning(Phase::ToRead, before_restore) });

    engine.settle("halfmoon-read");
    assert_eq!(engine.in_log(), objects().split_off(&key(400)));
}

#[test]
fn a_switch_is_only_taken_over_from_an_engine_that_makes_no_progress() {
    let mut engine = TestEngine::with_cells(MANIFEST);
    engine.put_change(&beginning(Phase::ToRead, OTHER));
    for objects in 1..=3 {
        engine.run_for(100);
        engine.world.now_ns += NO_PROGRESS_NS / 2;
        engine.run_for(100);
        let progress = Progress { objects, reached: Reached::Key(Vec::new()) };
        assert_eq!(engine.last_change().switcher, OTHER);
        engine.put_change(&Transition { progress, ..engine.last_change() });
    }

    engine.set_policy(LoggingPolicy::Read);
    assert_eq!(engine.last_change().switcher, OTHER, "the request was only repeated");

    engine.run_for(100);
    engine.world.now_ns += NO_PROGRESS_NS;
    engine.settle("halfmoon-read");
}

#[test]
fn what_an_earlier_release_has_left_is_removed_after_the_upgrade() {
    // Transactions may use a table once it is back with `halfmoon-read`.
    let transactional =
        br#"{"functions":[{"name":"f"}],"tables":[{"name":"t","transactional":true}]}"#;
    for manifest in [MANIFEST, transactional] {
        let mut engine = TestEngine::with_cells(manifest);
        engine.put_change(&beginning(Phase::Read, (ENGINE, INCARNATION)));
        engine.settle("halfmoon-read");
        assert_eq!(engine.in_cells(), Values::new());
    }
}

#[test]
fn the_system_does_not_switch_a_table_whose_copy_costs_more_than_was_to_be_saved() {
    for (objects_max, is_switched) in [(OBJECTS / 2, false), (OBJECTS * 2, true)] {
        let mut engine = TestEngine::with_cells(MANIFEST);
        engine.set_policy(LoggingPolicy::Auto);

        let from = PhaseSince { phase: Phase::Write, since: SeqNum::ZERO };
        let chosen = ChosenSwitch { from, objects_max: objects_max.into(), why: String::new() };
        let (base, switches) = (Rc::clone(&engine.inner.base), Switches::new(|| false));
        let begin = async move { auto::begin(&base, &switches, TABLE, chosen).await };
        assert!(engine.world.run(begin).is_ok());
        assert_eq!(!engine.last_change().switches.is_empty(), is_switched);
    }
}
