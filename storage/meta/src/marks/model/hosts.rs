//! Tries each short sequence of events on a host that goes back together with the metadata store, or whose
//! store goes back alone (D6). One witness runs all the time, and another one is on that host.

use std::collections::{BTreeSet, HashSet};
use std::time::Instant;

use halfmoon_wire::{NodeId, broken};

use super::{ANSWER_WITHIN, Directory, Map, NODE};
use crate::marks::{Entrant, Keeper, Process, Standing, Step, Verdict};
use crate::{ClusterError, Durability, Witness, cluster, nodes};

const EVENTS_MAX: usize = 7;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// The process writes, and raises its mark.
    Write,
    Stop,
    /// The process is killed if it runs, and a new one starts. The witness looks while it waits, or is slow.
    Start {
        is_witnessed: bool,
    },
    Witness,
    Snapshot,
    StoreGoesBack,
    HostGoesBack,
}

const EVENTS: [Event; 8] = [
    Event::Write,
    Event::Stop,
    Event::Start { is_witnessed: true },
    Event::Start { is_witnessed: false },
    Event::Witness,
    Event::Snapshot,
    Event::StoreGoesBack,
    Event::HostGoesBack,
];

#[derive(Clone, Debug)]
struct World {
    store: Map,
    directory: Directory,
    place: u64,
    process: Option<Keeper>,
    witness: Witness,
    witness_on_host: Witness,
    snapshot: Option<(Map, Directory)>,
    /// The writes that the witness has seen in a mark. The cluster counts on them.
    witnessed: BTreeSet<u32>,
    /// The writes that the mark in the store stands for. `None` if the store has gone back since.
    marked: Option<BTreeSet<u32>>,
    /// The last number that a write has got.
    numbers: u32,
    /// Whether a process has begun on a directory that lacks witnessed writes, and no witness has looked.
    is_unnoticed: bool,
}

impl World {
    fn new() -> Self {
        let store = Map::default();
        cluster::create(&store, 1, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
        let mut world = Self {
            store,
            directory: Directory::default(),
            place: 0,
            process: None,
            witness: Witness::new(1),
            witness_on_host: Witness::new(1),
            snapshot: None,
            witnessed: BTreeSet::new(),
            marked: None,
            numbers: 0,
            is_unnoticed: false,
        };
        world.start(false).unwrap();
        world
    }

    fn is_old(&self) -> bool {
        !self.directory.writes.is_superset(&self.witnessed)
    }

    fn apply(&mut self, event: Event) -> Result<(), &'static str> {
        match event {
            Event::Write if self.process.is_some() => {
                self.write();
                self.look(Standing::Serving)?;
            }
            Event::Witness => {
                self.let_witness_look();
                self.witness_on_host.look(&self.store).unwrap();
                self.look(Standing::Serving)?;
                if self.process.is_some() && self.is_old() {
                    return Err("an old directory serves on after a witness has looked");
                }
            }
            // An old directory that starts twice before any witness looks may outgrow what that remembers.
            _ if self.is_unnoticed => {}
            Event::Stop => {
                self.look(Standing::Stopped)?;
                self.process = None;
            }
            Event::Start { is_witnessed } => self.start(is_witnessed)?,
            Event::Snapshot if self.snapshot.is_none() => {
                self.snapshot = Some((self.store.clone(), self.directory.clone()));
            }
            Event::StoreGoesBack | Event::HostGoesBack => {
                let Some((store, directory)) = self.snapshot.take() else { return Ok(()) };
                (self.store, self.marked) = (store, None);
                if matches!(event, Event::HostGoesBack) {
                    (self.directory, self.process) = (directory, None);
                    (self.place, self.witness_on_host) = (self.place + 1, Witness::new(1));
                }
            }
            Event::Write | Event::Snapshot => {}
        }
        Ok(())
    }

    fn write(&mut self) {
        self.numbers += 1;
        self.directory.writes.insert(self.numbers);
    }

    fn let_witness_look(&mut self) {
        self.witness.look(&self.store).unwrap();
        if let Some(marked) = self.marked.clone().filter(|it| it.is_superset(&self.witnessed)) {
            self.witnessed = marked;
        }
        self.is_unnoticed = false;
    }

    fn look(&mut self, standing: Standing) -> Result<(), &'static str> {
        let Some(keeper) = &self.process else { return Ok(()) };
        match keeper.look(&self.store, standing, self.directory.progress()).unwrap() {
            Verdict::Serve => self.marked = Some(self.directory.writes.clone()),
            Verdict::Old => self.process = None,
            Verdict::LeaveToTwin(_) => return Err("the only process ends"),
        }
        self.witness_on_host.look(&self.store).unwrap();
        Ok(())
    }

    fn start(&mut self, is_witnessed: bool) -> Result<(), &'static str> {
        self.process = None;
        let (incarnation, place) =
            (nodes::next_incarnation(&self.store, NODE).unwrap(), self.place);
        let process = Process {
            cluster: 1,
            node: NODE,
            incarnation,
            address: String::new(),
            flushes: true,
            place,
        };
        let mut entrant = Entrant::new(process, ANSWER_WITHIN).waiting_for_witnesses(true);
        let (mut now, progress) = (Instant::now(), self.directory.progress());

        let admission = loop {
            match entrant.step(&self.store, &self.directory.history, &progress, now) {
                Ok(Step::Serve(admission)) => break admission,
                Ok(Step::WaitForTwin) if is_witnessed => self.let_witness_look(),
                Ok(Step::WaitForTwin) => {}
                Ok(Step::WaitForMembers) if self.is_old() || self.place > 0 => return Ok(()),
                Ok(Step::WaitForMembers | Step::Empty(_)) => {
                    return Err("a sound directory is old");
                }
                Ok(Step::LeaveToTwin(_) | Step::Leave) => return Err("the only process ends"),
                Err(ClusterError::MarkChanged { .. }) => return self.start(is_witnessed),
                Err(error) => panic!("{error}"),
            }
            now += ANSWER_WITHIN;
        };
        if is_witnessed && self.is_old() {
            return Err("an old directory begins to serve although a witness runs");
        }

        self.write();
        self.directory.history.note(&admission);
        let (history, progress) = (&self.directory.history, self.directory.progress());
        self.process = Some(Keeper::begin(&self.store, &admission, history, progress).unwrap());
        (self.marked, self.is_unnoticed) = (Some(self.directory.writes.clone()), self.is_old());
        self.witness_on_host.look(&self.store).unwrap();
        Ok(())
    }
}

/// Returns the first sequence of events that breaks a rule.
fn explore() -> Result<(), String> {
    let (mut seen, mut worlds) = (HashSet::new(), vec![(World::new(), Vec::new())]);
    for _ in 0..EVENTS_MAX {
        for (world, events) in std::mem::take(&mut worlds) {
            for event in EVENTS {
                let (mut world, events) = (world.clone(), [&events[..], &[event]].concat());
                world.apply(event).map_err(|why| format!("{why}: {events:?}"))?;
                if seen.insert(format!("{world:?}")) {
                    worlds.push((world, events));
                }
            }
        }
    }
    Ok(())
}

#[test]
fn no_directory_serves_without_the_writes_that_a_witness_has_seen() {
    assert_eq!(explore(), Ok(()));
}

#[test]
fn each_planted_bug_is_found() {
    for (bug, finding) in [
        ("LaterMarkForgotten", "an old directory"),
        ("WitnessesNotAwaited", "an old directory begins"),
        ("LaterWritesCount", "an old directory begins"),
        ("RestoredMarkIgnored", ""),
        ("OldStartOutgrowsMark", "an old directory serves on"),
        ("LaterWitnessOverrules", "an old directory serves on"),
    ] {
        broken::set(Some(bug));
        let found = explore();
        broken::set(None);
        assert!(found.as_ref().is_err_and(|why| why.starts_with(finding)), "{bug}: {found:?}");
    }
}
