//! The simulated cluster of one run: machines, network, disks and clocks. Everything happens in events, which
//! one thread handles one after another.

mod clocks;
mod damage;
mod faults;
mod links;
mod members;
mod phases;
mod progress;
mod snapshots;
mod stories;
mod troubles;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::rc::Rc;

use halfmoon_meta::cluster::{self, Durability};
use halfmoon_wire::{Epoch, NodeId};

use crate::check::log::LogCounts;
use crate::check::{Judge, Violation};
use crate::disk::{DiskCounts, Drive};
use crate::host::engine::{EngineHost, Work};
use crate::host::sequencer::SequencerHost;
use crate::host::storage::StorageHost;
use crate::host::{CLUSTER, Env, Identity, Machine, TurnResult};
use crate::net::{Host, Net, NetCounts};
use crate::plan::{Fault, Plan, Scenario};
use crate::random::{Concern, Random};
use crate::shared::Shared;
use crate::time::{Clock, MILLI};
use crate::work::functions::FunctionWork;
use crate::work::log::LogWork;
use clocks::WallClocks;
use members::Members;
use progress::Progress;
use snapshots::Snapshot;

/// The machines are in this many zones, one after another.
const ZONES: usize = 3;

/// The most events at one moment. With more, the run has hung.
const EVENTS_AT_ONCE_MAX: u32 = 200_000;

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// What was found to be wrong, if anything.
    pub violation: Option<Violation>,
    /// Counts of what happened.
    pub counts: Counts,
    /// A hash of everything that happened, in order. Equal runs have equal hashes.
    pub trace: u64,
    /// The virtual time at which the run has ended, in ns.
    pub ended_ns: u64,
}

/// Counts of what happened in a run.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Counts {
    /// The number of faults of each kind that the plan has injected.
    pub faults: BTreeMap<Fault, u64>,
    /// What happened to the network.
    pub net: NetCounts,
    /// What happened to the disks.
    pub disk: DiskCounts,
    /// Calls of the metadata store that failed, or whose outcome was unknown.
    pub meta_failed: u64,
    /// What happened to the log.
    pub log: LogCounts,
    /// Records of the log at the end.
    pub records: u64,
    /// Operations on cells and stored values by clients that run no functions.
    pub store: u64,
    /// Roots that have a reply.
    pub instances: u64,
    /// Epochs that sequencers have opened, or tried to open.
    pub epochs: u64,
    /// Storage nodes that were replaced.
    pub replaced: u64,
    /// Members that were added, or removed.
    pub resized: u64,
    /// Disks that have come back from snapshots.
    pub old_disks: u64,
    /// Copies of disks that have started beside their originals.
    pub twins: u64,
    /// How many times the metadata store has come back from a snapshot.
    pub old_metadata: u64,
    /// How many times the metadata store was empty, and was rebuilt.
    pub rebuilt_metadata: u64,
    /// Stories that were told to their end.
    pub stories: u64,
    /// Runs with faults that stay.
    pub lasting: u64,
    /// Those of them that could not go on, and whose status has said why.
    pub standstills: u64,
    /// How many times the log was trimmed during the phase with faults.
    pub trims_during_faults: u64,
    /// Stored values that storage nodes have deleted.
    pub deleted_values: u64,
    /// Binaries of functions that storage nodes have deleted.
    pub deleted_binaries: u64,
    /// Idempotency keys that were used again, after their first results were no longer kept.
    pub reused_keys: u64,
    /// Suspensions of roots at waits.
    pub waits: u64,
    /// Suspensions of roots whose attempts had failed.
    pub rests: u64,
    /// Events that were handled.
    pub events: u64,
}

impl Counts {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (fault, count) in &other.faults {
            *self.faults.entry(*fault).or_default() += count;
        }

        self.net.writes += other.net.writes;
        self.net.torn += other.net.torn;
        self.net.half += other.net.half;
        self.net.late += other.net.late;
        self.net.broken += other.net.broken;
        self.net.cuts += other.net.cuts;
        self.disk.add(other.disk);
        self.meta_failed += other.meta_failed;
        self.log.appends += other.log.appends;
        self.log.appended += other.log.appended;
        self.log.refused += other.log.refused;
        self.log.reads += other.log.reads;
        self.log.evictions += other.log.evictions;
        self.log.trims += other.log.trims;
        self.log.trimmed += other.log.trimmed;
        self.records += other.records;
        self.store += other.store;
        self.instances += other.instances;
        self.epochs += other.epochs;
        self.replaced += other.replaced;
        self.resized += other.resized;
        self.old_disks += other.old_disks;
        self.twins += other.twins;
        self.old_metadata += other.old_metadata;
        self.rebuilt_metadata += other.rebuilt_metadata;
        self.stories += other.stories;
        self.lasting += other.lasting;
        self.standstills += other.standstills;
        self.trims_during_faults += other.trims_during_faults;
        self.deleted_values += other.deleted_values;
        self.deleted_binaries += other.deleted_binaries;
        self.reused_keys += other.reused_keys;
        self.waits += other.waits;
        self.rests += other.rests;
        self.events += other.events;
    }
}

/// The whole simulated cluster, and the events that are due in it.
pub(crate) struct World {
    env: Env,
    plan: Plan,
    /// What happens next.
    due: BinaryHeap<Reverse<Due>>,
    /// The number of events that were scheduled.
    scheduled: u64,
    /// All storage nodes: the initial members, and then the spares.
    storage: Vec<StorageHost>,
    members: Members,
    clocks: WallClocks,
    snapshot: Snapshot,
    /// Set while there are faults that stay.
    progress: Option<Progress>,
    sequencers: Vec<SequencerHost>,
    engines: Vec<EngineHost>,
    /// When each machine may have its next turn.
    paces: Vec<Pace>,
    work: Rc<dyn Work>,
    /// Chooses faults.
    chaos: Random,
    /// Chooses damaged values, in the runs that have any.
    damage: Option<Random>,
    /// Chooses how long turns take.
    pacing: Random,
    counts: Counts,
    /// A hash of everything that has happened.
    trace: u64,
    phase: Phase,
    /// The number of epochs when links were last cut.
    epochs_before_cut: Option<u64>,
}

/// An event, and when it happens. Of two events at the same time, the one that was scheduled first comes
/// first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Due {
    at: u64,
    serial: u64,
    event: Event,
}

/// Something that happens at one time. Machines are named by their numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Event {
    /// A machine has something to do.
    Turn(usize),
    /// A machine's process starts.
    Start(usize),
    /// A fault is chosen, and begins.
    Fault,
    /// A fault that has begun goes on, or ends.
    FaultStep(FaultStep),
    /// A member is replaced, added or removed, if that is possible now.
    Replace,
    /// A snapshot is taken or restored, if that is possible now.
    Snapshot,
    /// Faults that stay begin, or the progress under them is judged.
    Progress,
    /// A wall clock is disturbed.
    Clock,
    /// The members are set to keep results for longer.
    RaiseSetting,
}

/// A later step of a fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum FaultStep {
    /// The direction from one machine to another works again.
    Heal { from: Host, to: Host },
    /// The two groups of a split reach each other again.
    HealSplit {
        /// Whether every sequencer dies at that moment.
        all_sequencers_die: bool,
    },
    /// The sequencer on this machine was left behind by a split. It is restarted, and takes over while one
    /// storage node is cut off.
    RestartDeposed(usize),
    /// The sequencers change again.
    TakeOver {
        /// How many takeovers are left, including this one.
        left: u32,
    },
    /// One more machine is cut off.
    CutOff(usize),
    /// The disk of the storage node with this index behaves as usual again.
    HealDisk(usize),
    /// The metadata store works again.
    HealMeta,
}

/// What decides when a machine has its next turn.
#[derive(Clone, Copy, Default, Debug)]
struct Pace {
    /// The time of the next turn, if one is scheduled.
    next: Option<u64>,
    /// The last turn takes until this time.
    busy_until: u64,
    /// A fault has stopped the machine until this time.
    paused_until: u64,
    /// Whether the start of a process is scheduled.
    is_starting: bool,
}

/// The phase of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Things fail.
    Faults { until: u64 },
    /// Nothing fails any more, and everything that was begun has to end in time.
    Calm { until: u64 },
    /// All machines have lost power. Before the time `until`, every engine has to see the log up to `upto`
    /// again. Then the stored data is checked.
    Recovery { until: u64, upto: u64, next_check_at: u64 },
    /// The run has ended.
    Over,
}

/// The kinds of events in the trace of a run. The values are far apart, because [`World::add_to_trace`] adds
/// the number of a machine, node or fault to them.
#[derive(Clone, Copy)]
enum Traced {
    Turn = 0,
    Start = 1000,
    PowerOff = 2000,
    Fault = 3000,
    Replacement = 4000,
    Snapshot = 5000,
}

/// Writes the new cluster into the metadata store.
fn found_cluster(env: &Env, plan: &Plan) {
    let first_members: Vec<_> = (1..).take(plan.members).map(NodeId).collect();
    let created = cluster::create(&env.meta, CLUSTER, Durability::Flush, &first_members);
    assert!(created.is_ok(), "a cluster can be created in an empty metadata store");
    let raised = cluster::raise_version(&env.meta, Epoch(0), plan.upgrade.from);
    assert!(raised.is_ok(), "a new cluster can have any lane version");
}

impl World {
    pub(crate) fn new(seed: u64, plan: Plan) -> Self {
        let shared = Rc::new(Shared::with_members(plan.fewest_members()));
        let judge = Judge::default();
        let net = Net::new(seed, plan.net.clone());
        let env = Env::new(seed, shared.clone(), net, judge.clone());
        let work: Rc<dyn Work> = match plan.scenario {
            Scenario::Log | Scenario::Bulk => LogWork::new(seed, shared, judge, plan.clone()),
            Scenario::Functions | Scenario::Contention | Scenario::Lasting => {
                FunctionWork::new(seed, shared, judge, plan.clone())
            }
        };

        let mut clocks = WallClocks::new(seed);
        let mut random = Random::new(seed, Concern::Clock, u64::MAX);
        let mut identity = |machine: usize, role, node| {
            let clock = Clock::draw(&mut random);
            let host = Host(u32::try_from(machine + 1).unwrap_or(0));
            env.net.set_zone(host, machine % ZONES);
            let wall_clock = clocks.add(role, node);
            Identity { machine, node: NodeId(node), host, clock, wall_clock }
        };

        found_cluster(&env, &plan);

        // The ids of storage nodes begin at 1, those of sequencers at 11, and those of engines at 21.
        let (mut storage, mut sequencers, mut engines) = (Vec::new(), Vec::new(), Vec::new());
        let members = Members::new(seed, &plan);
        for (machine, node) in Members::storage_machines(&plan).zip(1..) {
            let drive = Drive::new(env.shared.clone(), machine, seed, plan.disk.clone());
            let identity = identity(machine, "storage node", node);
            storage.push(StorageHost::new(
                env.clone(),
                identity,
                (plan.collect, plan.marks()),
                drive,
            ));
        }

        for (machine, node) in plan.sequencer_machines().zip(11..) {
            let identity = identity(machine, "sequencer", node);
            sequencers.push(SequencerHost::new(env.clone(), identity, plan.clone()));
        }

        for (number, node) in (0..plan.engines).zip(21..) {
            let identity = identity(plan.engine_machines().start + number, "engine", node);
            engines.push(EngineHost::new(env.clone(), identity, number, &plan, work.clone()));
        }

        let machines = storage.len() + sequencers.len() + engines.len();
        Self {
            env,
            phase: Phase::Faults { until: plan.settle_ns + plan.faults_ns },
            plan,
            due: BinaryHeap::new(),
            scheduled: 0,
            storage,
            members,
            clocks,
            snapshot: Snapshot::None,
            progress: None,
            sequencers,
            engines,
            paces: vec![Pace::default(); machines],
            work,
            chaos: Random::new(seed, Concern::Crash, 0),
            damage: damage::chooser(seed),
            pacing: Random::new(seed, Concern::Clock, u64::MAX - 1),
            counts: Counts::default(),
            trace: seed,
            epochs_before_cut: None,
        }
    }

    /// Runs until the end, or a violation.
    pub(crate) fn run(mut self) -> Outcome {
        for machine in 0..self.paces.len() {
            self.start_at(machine, 0);
        }

        let first_fault = self.plan.settle_ns + self.chaos.below(2 * self.plan.every_ns);
        self.schedule(first_fault, Event::Fault);
        self.begin_clocks();
        self.begin_replacing();
        self.begin_snapshots();
        if self.plan.lasting_faults.is_some() {
            self.schedule(self.plan.settle_ns, Event::Progress);
        }

        let (mut now, mut events_now) = (0, 0);
        while self.phase != Phase::Over && !self.env.judge.has_violation() {
            let event_at = self.due.peek().map(|Reverse(due)| due.at);
            let network_at = self.env.net.next_at();
            let Some(next) = event_at.into_iter().chain(network_at).min() else { break };

            events_now = if next > now { 0 } else { events_now + 1 };
            if events_now > EVENTS_AT_ONCE_MAX {
                self.env.judge.report(
                    next,
                    "time passes",
                    "events never end, and the clock stands still",
                );
            }

            now = now.max(next);
            self.counts.events += 1;
            self.env.shared.set_now(now);

            if network_at.is_some_and(|at| at <= next) {
                self.env.net.advance(next);
            } else if let Some(Reverse(due)) = self.due.pop() {
                self.handle(due.event);
            }

            self.wake_machines();
            self.advance_phase();
        }

        self.finish()
    }

    /// Collects the results of the run.
    fn finish(mut self) -> Outcome {
        self.counts.net = self.env.net.counts();
        for drive in self.storage.iter().map(StorageHost::drive) {
            self.counts.disk.add(drive.counts());
        }

        self.counts.meta_failed = self.env.meta.failed();
        let history = self.work.history();
        self.counts.log = history.borrow().counts();
        self.counts.records = history.borrow().end().0;
        self.counts.store = self.work.operations();
        self.counts.instances = self.work.instances();
        self.counts.reused_keys = self.work.reused_keys();
        (self.counts.waits, self.counts.rests) = self.work.suspensions();
        for deleted in self.storage.iter().map(StorageHost::deleted) {
            self.counts.deleted_values += deleted.values;
            self.counts.deleted_binaries += deleted.binaries;
        }

        self.counts.epochs = self.epochs();
        let (violation, ended_ns) = (self.env.judge.verdict(), self.env.now());
        let counts = std::mem::take(&mut self.counts);
        Outcome { violation, counts, trace: self.trace, ended_ns }
    }

    /// The number of epochs that sequencers have begun.
    fn epochs(&self) -> u64 {
        self.sequencers.iter().map(SequencerHost::epochs).sum()
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Turn(machine) => self.turn(machine),
            Event::Start(machine) => self.start(machine),
            Event::Fault => {
                if self.has_faults() {
                    self.begin_fault();
                }
                if self.has_faults() && !self.plan.has_one_cut {
                    let next = self.env.now() + self.chaos.below(2 * self.plan.every_ns) + 1;
                    self.schedule(next, Event::Fault);
                }
            }
            Event::FaultStep(step) => self.continue_fault(step),
            Event::Replace => self.replace(),
            Event::Snapshot => self.continue_snapshot(),
            Event::Progress => self.look_at_progress(),
            Event::Clock => self.continue_clocks(),
            Event::RaiseSetting => self.raise_setting(),
        }
    }

    fn schedule(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.due.push(Reverse(Due { at, serial: self.scheduled, event }));
    }

    /// Whether the run is in the phase in which things fail.
    fn has_faults(&self) -> bool {
        matches!(self.phase, Phase::Faults { .. })
    }

    fn machine(&mut self, machine: usize) -> &mut dyn Machine {
        if let Some(index) = self.storage_index(machine) {
            &mut self.storage[index]
        } else if self.plan.sequencer_machines().contains(&machine) {
            &mut self.sequencers[machine - self.plan.sequencer_machines().start]
        } else {
            &mut self.engines[machine - self.plan.engine_machines().start]
        }
    }

    /// Gives a machine a turn at `at`, or as soon after that as it can have one.
    fn wake(&mut self, machine: usize, at: u64) {
        let pace = &mut self.paces[machine];
        let at = at.max(pace.busy_until).max(pace.paused_until);
        if pace.next.is_none_or(|next| next > at) {
            pace.next = Some(at);
            self.schedule(at, Event::Turn(machine));
        }
    }

    /// Wakes all machines that want to be woken, or for which the network has news.
    fn wake_machines(&mut self) {
        while let Some(wake) = self.env.shared.next_wake() {
            self.wake(wake.machine, wake.at);
        }

        let now = self.env.now();
        while let Some(site) = self.env.net.next_woken_site() {
            if let Some(machine) = self.env.owner(site) {
                self.wake(machine, now);
            }
        }
    }

    fn turn(&mut self, machine: usize) {
        let now = self.env.now();
        let pace = &mut self.paces[machine];
        if pace.next != Some(now) {
            // This event is out of date: the turn was moved to an earlier time.
            return;
        }

        pace.next = None;
        let ready = pace.busy_until.max(pace.paused_until);
        if ready > now {
            return self.wake(machine, ready);
        }

        if !self.machine(machine).is_up() {
            return;
        }

        self.add_to_trace(Traced::Turn, machine);
        match self.machine(machine).turn() {
            TurnResult::SleepUntil(_) if self.crash_during_copy_completion(machine) => {
                self.restart_later(machine)
            }
            TurnResult::SleepUntil(at) => {
                let took = 1 + self.pacing.below(self.plan.turn_ns);
                self.paces[machine].busy_until = now + took;
                self.wake(machine, at);
            }
            TurnResult::Died => self.restart_later(machine),
        }
    }

    /// Schedules a new start of a process that has ended.
    fn restart_later(&mut self, machine: usize) {
        let pause = if self.has_faults() {
            self.chaos.skewed(MILLI..=2 * self.plan.lasts_ns)
        } else {
            MILLI
        };
        self.start_at(machine, self.env.now() + pause);
    }

    fn start_at(&mut self, machine: usize, at: u64) {
        if !self.paces[machine].is_starting {
            self.paces[machine].is_starting = true;
            self.schedule(at, Event::Start(machine));
        }
    }

    fn start(&mut self, machine: usize) {
        let now = self.env.now();
        self.paces[machine].is_starting = false;
        if self.machine(machine).is_up() || !self.may_start(machine) {
            return;
        }

        self.add_to_trace(Traced::Start, machine);
        tracing::info!(machine, "starts");
        if self.machine(machine).start() {
            self.wake(machine, now);
        } else {
            self.start_at(machine, now + 5 * MILLI);
        }
    }

    /// Adds an event to the trace. `number` identifies the machine or node that it affects, or the fault.
    fn add_to_trace(&mut self, kind: Traced, number: usize) {
        let what = kind as u64 + number as u64;
        for part in [what, self.env.now(), self.work.history().borrow().end().0] {
            self.trace = (self.trace.rotate_left(5) ^ part).wrapping_mul(0x517c_c1b7_2722_0a95);
        }
    }
}
