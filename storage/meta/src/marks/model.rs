//! Tries each short sequence of events on one storage node, which may run on two machines. The model knows
//! which writes each directory has. The rules know only how many.
#![expect(clippy::unwrap_in_result, reason = "tests")]

mod hosts;

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use halfmoon_wire::NodeId;
use halfmoon_wire::broken;

use super::{Entrant, History, Keeper, Process, Progress, Standing, Step, Verdict};
use crate::{
    CasError, Durability, Entry, Expected, MetaError, MetaStore, Revision, cluster, nodes,
};

const NODE: NodeId = NodeId(2);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const EVENTS_MAX: usize = 7;

/// A store that can be copied. Nothing happens during a call, so all values have the same revision.
#[derive(Debug, Default)]
struct Map(Mutex<BTreeMap<String, Entry>>);

impl Clone for Map {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.0.lock().unwrap().clone()))
    }
}

impl MetaStore for Map {
    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
        Ok(self.0.lock().unwrap().get(key).cloned())
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
        let all = self.0.lock().unwrap().clone();
        Ok(all.into_iter().filter(|(key, _)| key.starts_with(prefix)).collect())
    }

    fn compare_and_set(&self, key: &str, _: Expected, value: &[u8]) -> Result<Revision, CasError> {
        let entry = Entry { value: value.to_vec(), revision: Revision(1) };
        self.0.lock().unwrap().insert(key.to_owned(), entry);
        Ok(Revision(1))
    }

    fn delete(&self, key: &str, _: Revision) -> Result<(), CasError> {
        self.0.lock().unwrap().remove(key);
        Ok(())
    }
}

#[derive(Clone, Debug, Default)]
struct Directory {
    writes: BTreeSet<u32>,
    history: History,
}

impl Directory {
    fn progress(&self) -> Progress {
        Progress { log_batches: self.writes.len() as u64, ..Progress::default() }
    }
}

#[derive(Clone, Debug, Default)]
struct Machine {
    directory: Directory,
    place: u64,
    process: Option<Keeper>,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Write,
    Look,
    /// The machine loses power.
    Reboot,
    Kill,
    /// A process starts. The one on the other machine answers it, or is paused meanwhile.
    Start {
        is_answered: bool,
    },
    /// The directory is copied to the other machine. That is also how a snapshot is taken, and restored.
    Copy,
}

const EVENTS: [Event; 7] = [
    Event::Write,
    Event::Look,
    Event::Reboot,
    Event::Kill,
    Event::Start { is_answered: true },
    Event::Start { is_answered: false },
    Event::Copy,
];

#[derive(Clone, Debug)]
struct World {
    store: Map,
    machines: [Machine; 2],
    /// The machine on which a process has last begun to serve.
    latest: usize,
    /// The writes that this process had when it began, or last looked. The cluster counts on them.
    counted: BTreeSet<u32>,
    /// The last number that a write or a place has got.
    numbers: u32,
    has_copied: bool,
}

impl World {
    fn new() -> Self {
        let store = Map::default();
        cluster::create(&store, 1, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
        let machines = [0, 1].map(|place| Machine { place, ..Machine::default() });
        let counted = BTreeSet::new();
        let mut world = Self { store, machines, latest: 0, counted, numbers: 1, has_copied: false };
        world.start(0, true).unwrap();
        world
    }

    fn apply(&mut self, index: usize, event: Event) -> Result<(), &'static str> {
        let other_is_down = self.machines[1 - index].process.is_none();
        let machine = &mut self.machines[index];
        match (event, machine.process.is_some()) {
            (Event::Write, true) => {
                self.numbers += 1;
                machine.directory.writes.insert(self.numbers);
            }
            (Event::Look, true) => self.look(index)?,
            (Event::Kill, true) => machine.process = None,
            (Event::Reboot, true) => {
                self.numbers += 1;
                (machine.process, machine.place) = (None, self.numbers.into());
            }
            (Event::Start { is_answered }, false) if index == 0 || self.has_copied => {
                self.start(index, is_answered)?;
            }
            (Event::Copy, _) if other_is_down && (index == 0 || self.has_copied) => {
                self.machines[1 - index].directory = self.machines[index].directory.clone();
                self.has_copied = true;
            }
            _ => {}
        }
        Ok(())
    }

    fn look(&mut self, index: usize) -> Result<(), &'static str> {
        let Machine { directory, process, .. } = &mut self.machines[index];
        let Some(keeper) = process else { return Ok(()) };
        match keeper.look(&self.store, Standing::Serving, directory.progress()).unwrap() {
            Verdict::Serve if self.latest != index => return Err("two twins go on"),
            Verdict::Serve => self.counted.clone_from(&directory.writes),
            Verdict::LeaveToTwin(_) if self.latest == index => return Err("both twins end"),
            Verdict::LeaveToTwin(_) | Verdict::Old => *process = None,
        }
        Ok(())
    }

    fn start(&mut self, index: usize, is_answered: bool) -> Result<(), &'static str> {
        let incarnation = nodes::next_incarnation(&self.store, NODE).unwrap();
        let (place, address) = (self.machines[index].place, index.to_string());
        let process =
            Process { cluster: 1, node: NODE, incarnation, address, flushes: true, place };
        let (mut entrant, mut now) = (Entrant::new(process, ANSWER_WITHIN), Instant::now());
        let twin_serves = self.latest != index && self.machines[1 - index].process.is_some();

        let admission = loop {
            let directory = &mut self.machines[index].directory;
            let progress = directory.progress();
            match entrant.step(&self.store, &directory.history, &progress, now).unwrap() {
                Step::Serve(admission) => break admission,
                Step::Empty(_) if !self.has_copied => return Err("a sound directory is emptied"),
                Step::Empty(admission) => {
                    directory.writes.clear();
                    self.counted.clear();
                    break admission;
                }
                Step::WaitForTwin if is_answered => self.look(1 - index)?,
                Step::WaitForTwin => {}
                Step::WaitForMembers => {
                    let info = cluster::next_epoch(&self.store, NodeId(11)).unwrap();
                    cluster::mark_committed(&self.store, info.members.version, info.epoch())
                        .unwrap();
                }
                Step::LeaveToTwin(_) if twin_serves => return Ok(()),
                Step::LeaveToTwin(_) | Step::Leave => return Err("the only process ends"),
            }
            now += ANSWER_WITHIN;
        };

        let Machine { directory, process, .. } = &mut self.machines[index];
        if twin_serves && is_answered {
            return Err("a twin pushes out a process that answers");
        }
        if !directory.writes.is_superset(&self.counted) {
            return Err("a directory serves without a write that the cluster counts on");
        }
        // Each start writes a batch.
        self.numbers += 1;
        directory.writes.insert(self.numbers);
        directory.history.note(&admission);
        let keeper =
            Keeper::begin(&self.store, &admission, &directory.history, directory.progress());
        (*process, self.latest) = (Some(keeper.unwrap()), index);
        self.counted.clone_from(&directory.writes);
        Ok(())
    }
}

/// Returns the first sequence of events that breaks a rule.
fn explore() -> Result<(), String> {
    let (mut seen, mut worlds) = (HashSet::new(), vec![(World::new(), Vec::new())]);
    for _ in 0..EVENTS_MAX {
        for (world, events) in std::mem::take(&mut worlds) {
            for (index, event) in [0, 1].into_iter().flat_map(|index| EVENTS.map(|it| (index, it)))
            {
                let (mut world, events) =
                    (world.clone(), [&events[..], &[(index, event)]].concat());
                world.apply(index, event).map_err(|why| format!("{why}: {events:?}"))?;
                if seen.insert(format!("{world:?}")) {
                    worlds.push((world, events));
                }
            }
        }
    }
    Ok(())
}

#[test]
fn only_a_directory_with_all_marked_writes_serves_and_one_of_two_twins_ends() {
    assert_eq!(explore(), Ok(()));
}

#[test]
fn each_planted_bug_is_found() {
    for (bug, finding) in [
        ("OldDiskTrusted", "a directory serves without"),
        ("ForkedDiskTrusted", "a directory serves without"),
        ("TwinNotAsked", "a twin pushes out"),
        ("EarlierTwinStays", "two twins go on"),
    ] {
        broken::set(Some(bug));
        let found = explore();
        broken::set(None);
        assert!(found.as_ref().is_err_and(|why| why.starts_with(finding)), "{bug:?}: {found:?}");
    }
}

#[test]
fn a_directory_that_was_found_old_stays_old_if_the_store_goes_back() {
    let mut world = World::new();
    let (store, mut directory) = (world.store.clone(), world.machines[0].directory.clone());
    for event in [Event::Write, Event::Look, Event::Kill] {
        world.apply(0, event).unwrap();
    }

    let is_old = |store: &Map, directory: &Directory| {
        let (incarnation, address) = (halfmoon_wire::Incarnation(9), String::new());
        let process =
            Process { cluster: 1, node: NODE, incarnation, address, flushes: true, place: 0 };
        let (mut entrant, progress) = (Entrant::new(process, ANSWER_WITHIN), directory.progress());
        let step = entrant.step(store, &directory.history, &progress, Instant::now());
        matches!(step.unwrap(), Step::WaitForMembers)
    };
    assert!(is_old(&world.store, &directory));
    directory.history.note_old(&world.store, 1, NODE).unwrap();
    assert!(is_old(&store, &directory));
}

#[test]
fn a_directory_that_forgets_its_age_is_found() {
    let test = a_directory_that_was_found_old_stays_old_if_the_store_goes_back;
    broken::assert_found(&[("OldDirectoryForgets", test)]);
}

#[test]
fn a_process_does_not_serve_with_the_incarnation_of_the_last_one() {
    let World { store, machines: [Machine { directory, place, .. }, _], .. } = World::new();
    let (incarnation, address) = (halfmoon_wire::Incarnation(1), "0".to_owned());
    let process = Process { cluster: 1, node: NODE, incarnation, address, flushes: true, place };
    let mut entrant = Entrant::new(process, ANSWER_WITHIN);
    let step = entrant.step(&store, &directory.history, &directory.progress(), Instant::now());
    assert_matches!(step, Err(crate::ClusterError::MarkChanged { .. }));
}
