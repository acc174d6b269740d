//! The plan of a run: how many machines there are, how bad the network and the disks are, what fails, and how
//! often.

use std::num::NonZeroUsize;
use std::ops::{Range, RangeInclusive};

use halfmoon_sequencer::{FAN_OUT, LEASE_MS_DEFAULT, SUSPECT_MS_DEFAULT};
use halfmoon_wire::Versions;

use crate::disk::DiskProfile;
use crate::net::NetProfile;
use crate::random::{Concern, Random, RareDelay};
use crate::time::{MICRO, MILLI, SECOND};

/// What the clients of a run do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum Scenario {
    /// Clients append to the log, read it, and use the state store. Anything may fail.
    Log,
    /// Like `Log`, with many appends at a time and few faults.
    Bulk,
    /// Clients call functions, which use transactions, calls, and logged and log-free writes.
    Functions,
    /// Clients call functions whose transactions all change the same two or three objects.
    Contention,
    /// Like `Functions`, with faults that stay. The cluster has to go on, or its status has to say why not.
    Lasting,
}

/// A feature that some runs with functions use, besides all that each of them does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// All engines get the same events for a webhook, among forged requests.
    Webhooks,
    /// Secrets are removed while the roots sleep that have read them.
    Secrets,
    /// Promises are resolved while their function has no room.
    Backlog,
    /// A schedule with gaps of weeks is planned anew again and again, while clocks jump.
    RareSchedule,
    /// A second store is away, goes back, and has a table that is adopted.
    SecondStore,
    /// All engines get the same requests for functions in queues, and some of those are cancelled.
    Queues,
    /// Calls are resumed with releases that call in another way or order, and are cancelled, also by force.
    Repairs,
    /// Engines have little memory, and one namespace asks for more than all of it.
    Greed,
    /// Tables have feeds, whose readers go from engine to engine.
    Feeds,
}

/// The chance, in millionths, that a run with functions uses a feature.
const FEATURE_CHANCE: u64 = 200_000;

/// A fault that a run injects.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// A storage node's process ends.
    KillStorage,
    /// A storage node loses power.
    PowerOffStorage,
    /// All storage nodes lose power at once.
    PowerOffAllStorage,
    /// Every machine loses power at once.
    PowerOffAll,
    /// An engine's process ends.
    KillEngine,
    /// The sequencer's process ends.
    KillSequencer,
    /// Another sequencer takes an epoch while the old one goes on.
    Takeover,
    /// A machine stops for a while, and then goes on where it was.
    Pause,
    /// One direction between two machines is cut for a while.
    CutOneWay,
    /// Both directions between two machines are cut for a while.
    CutBothWays,
    /// Some links are cut in both directions, such as those between two of three zones.
    CutLinks,
    /// One machine is cut off from all others, usually in one direction or both.
    Isolate,
    /// The machines are split into two groups, and a sequencer takes an epoch in one of them.
    Split,
    /// Sequencers take several epochs, one after another, each with a different pair of storage nodes.
    Storm,
    /// The lanes between two machines break.
    BreakLanes,
    /// A disk fails some writes for a while.
    DiskFails,
    /// A disk is slow for a while.
    DiskSlow,
    /// A storage node is slow to read the state for a while.
    ReadsSlow,
    /// A disk has no room for new segments for a while.
    DiskFull,
    /// Calls of the metadata store fail for a while.
    MetaFails,
    /// A sequencer or a member cannot reach the metadata store for a while.
    MetaUnreachable,
    /// The metadata store takes no writes for a while.
    MetaFull,
    /// A second process of an engine starts beside the first.
    EngineTwin,
    /// A second process of a sequencer starts beside the first.
    SequencerTwin,
    /// Wall clocks are disturbed, as far as [`Plan::clocks`] allows.
    ClockJumps,
}

/// All faults, each with its usual weight. A fault with a higher weight is more likely.
pub const FAULTS: [(Fault, u64); 25] = [
    (Fault::KillStorage, 10),
    (Fault::PowerOffStorage, 10),
    (Fault::PowerOffAllStorage, 4),
    (Fault::PowerOffAll, 2),
    (Fault::KillEngine, 6),
    (Fault::KillSequencer, 8),
    (Fault::Takeover, 12),
    (Fault::Pause, 10),
    (Fault::CutOneWay, 8),
    (Fault::CutBothWays, 6),
    (Fault::CutLinks, 4),
    (Fault::Isolate, 4),
    (Fault::Split, 8),
    (Fault::Storm, 6),
    (Fault::BreakLanes, 10),
    (Fault::DiskFails, 3),
    (Fault::DiskSlow, 3),
    (Fault::ReadsSlow, 3),
    (Fault::DiskFull, 4),
    (Fault::MetaFails, 3),
    (Fault::MetaUnreachable, 3),
    (Fault::MetaFull, 2),
    (Fault::EngineTwin, 2),
    (Fault::SequencerTwin, 2),
    (Fault::ClockJumps, 2),
];

/// Faults that change the active sequencer, for runs in which nothing else fails.
const TAKEOVERS: [(Fault, u64); 4] =
    [(Fault::Split, 8), (Fault::Storm, 4), (Fault::Takeover, 1), (Fault::KillSequencer, 1)];

/// The most storage nodes that are replaced in one run. This is the usual number of members.
const REPLACEMENTS_MAX: usize = 3;

/// The numbers of members in a run in which members are added and removed.
pub(crate) const SIZES: RangeInclusive<usize> = 3..=5;

/// What the wall clocks of a run do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clocks {
    /// All are right.
    Right,
    /// Any of them may be off, step or drift, but no quorum agrees on a wrong time.
    SomeWrong,
    /// All jump at once, in both directions. The log follows them. If they are spread, a minority of the
    /// members has clocks that are far off.
    AllJump,
}

/// The lane version with which a cluster begins, and when it may use the newest one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Upgrade {
    /// The version at the start.
    pub from: u16,
    /// From this time on, in ns, the active sequencer activates the newest version when it polls.
    pub at_ns: u64,
}

impl Upgrade {
    /// The first poll is often after the last fault.
    const FROM_OLDEST: Self = Self { from: Versions::OURS.oldest(), at_ns: 0 };
    const NONE: Self = Self { from: Versions::OURS.newest(), at_ns: 0 };
}

/// How the members differ from [`Collect::keep_results_ns`]. Such a cluster begins with the newest lane
/// version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OddSetting {
    /// A minority has another setting.
    OfMinority {
        /// Their setting, in ns.
        keep_ns: u64,
    },
    /// All members are restarted with a higher setting.
    Raised {
        /// That setting, in ns.
        keep_ns: u64,
    },
}

/// What comes back from snapshots in a run, besides its other faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Snapshots {
    /// The disks of members, one at a time. Once, the copy may start beside its original instead.
    OfDisks,
    /// The metadata store.
    OfMetadata,
    /// The metadata store, from before the cluster was founded. So it is empty, and has to be rebuilt.
    OfNoMetadata,
    /// What this story says. Nothing else fails.
    Story(Story),
}

/// A trouble with snapshots whose outcome is promised only if nothing else fails. `world/stories.rs` has the
/// steps of each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Story {
    /// The copy of a member starts while the original runs.
    Clone,
    /// The copy starts while the original is frozen. That one then goes on, without the metadata store.
    FrozenClone,
    /// The copy serves for a moment, and then the original returns with longer logs.
    Fork,
    /// A disk goes back, but not behind its mark.
    YoungDisk,
    /// Most disks go back, and later the newer ones return.
    MostDisks,
    /// Most disks go back together with the metadata store, and no node that knows better reaches it.
    MostDisksAndMetadata,
    /// The same, but the third member does.
    MostHosts,
    /// The metadata store goes back, and gives an epoch out a second time.
    EpochTwice,
}

/// The chance, in millionths, that a run is a story.
const STORY_CHANCE: u64 = 120_000;

impl Story {
    /// All stories.
    pub const ALL: [Self; 8] = [
        Self::Clone,
        Self::FrozenClone,
        Self::Fork,
        Self::YoungDisk,
        Self::MostDisks,
        Self::MostDisksAndMetadata,
        Self::MostHosts,
        Self::EpochTwice,
    ];
}

/// The times of disk marks, in ns. They are short, because a run is short.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Marks {
    /// Whether nodes are witnesses. That takes time, and has no effect unless something goes back.
    pub(crate) are_witnessed: bool,
    /// The time between two looks of a storage node at its mark.
    pub(crate) every_ns: u64,
    /// How long a new process waits for a twin.
    pub(crate) answer_within_ns: u64,
    /// The time between two steps of a process that may not serve yet.
    pub(crate) step_ns: u64,
    /// The time between two looks of an engine at the marks.
    pub(crate) look_up_ns: u64,
}

/// The plan of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// What the clients do.
    pub scenario: Scenario,
    /// The number of members at the start: storage nodes that hold the log.
    pub members: usize,
    /// The number of sequencers.
    pub sequencers: usize,
    /// The number of engines.
    pub engines: usize,
    /// How many engines follow the sequencer, and each other engine. With 1, they form a chain.
    pub fan_out: NonZeroUsize,
    /// The number of clients of each engine.
    pub clients: usize,
    /// A client has at most this many appends under way at once.
    pub burst: u64,
    /// Longest pause of a client between two requests, in ns.
    pub think_ns: u64,
    /// The chance, in millionths, that a client asks once more for a root that has ended.
    pub asked_later_chance: u64,
    /// Whether each engine has a client that deletes cells, and lists them.
    pub lists_cells: bool,
    /// The features that clients use. A cluster with any of them does not begin with the oldest lane version.
    pub features: Vec<Feature>,
    /// The lane versions of the cluster.
    pub upgrade: Upgrade,
    /// How long nothing fails at first, in ns. A cluster takes a while to come up.
    pub settle_ns: u64,
    /// How long the phase with faults lasts after that, in ns.
    pub faults_ns: u64,
    /// Once nothing fails, everything has to end within this time, in ns. After the loss of power everywhere,
    /// everything has to be seen again within the same time.
    pub calm_ns: u64,
    /// Mean time between two faults, in ns.
    pub every_ns: u64,
    /// Longest duration of a fault such as a cut or a pause, in ns.
    pub lasts_ns: u64,
    /// What the wall clocks do.
    pub clocks: Clocks,
    /// Wall clocks that are right are off by up to this much more than usual, in ns.
    pub spread_ns: u64,
    /// How the settings of the members differ, if they do.
    pub odd_setting: Option<OddSetting>,
    /// If all wall clocks jump, they do so within this range, in ns.
    pub jumps_ns: u64,
    /// Faults that occur, each with its weight.
    pub faults: Vec<(Fault, u64)>,
    /// Whether there is only one fault, a cut that lasts until the end of the phase with faults.
    pub has_one_cut: bool,
    /// The number of causes of faults that stay, in a run that checks the progress and the status.
    pub lasting_faults: Option<usize>,
    /// The number of storage nodes that are replaced, one after another.
    pub replacements: usize,
    /// Whether most of those changes add or remove a member instead.
    pub resizes: bool,
    /// What comes back from snapshots, if anything does.
    pub snapshots: Option<Snapshots>,
    /// How often the active sequencer reads the metadata store, in ns.
    pub meta_poll_ns: u64,
    /// An engine's lease, in ms. In this time, the engine tells the sequencer three times how much of the log
    /// it still needs.
    pub lease_ms: u32,
    /// How long a sequencer may be silent before another one takes over, in ms.
    pub suspect_ms: u32,
    /// A turn of a machine takes at most this long, in ns.
    pub turn_ns: u64,
    /// The network.
    pub net: NetProfile,
    /// The disks.
    pub disk: DiskProfile,
    /// How garbage is collected.
    pub collect: Collect,
}

/// The settings of garbage collection. Its intervals are short, because a run is short.
#[derive(Clone, Copy, Debug)]
pub struct Collect {
    /// How long the sequencer waits before it writes a safe point that is only a little higher than the last
    /// one, in ns.
    pub safe_point_ns: u64,
    /// How often storage nodes fold the log into their state stores, in ns.
    pub fold_ns: u64,
    /// How long results are kept, in ns. The shortest value that is drawn is less than the clocks of two
    /// sequencers can differ. So a takeover may make all results expire at once.
    pub keep_results_ns: u64,
    /// The number of entries of trimmed records that stay in an engine's index.
    pub trimmed_entries: usize,
}

impl Collect {
    fn draw(random: &mut Random) -> Self {
        Self {
            safe_point_ns: [2, 10, 40][random.index(3)] * MILLI,
            fold_ns: [2, 10, 40][random.index(3)] * MILLI,
            keep_results_ns: [3, 60][random.index(2)] * SECOND,
            trimmed_entries: [0, 50][random.index(2)],
        }
    }
}

impl Default for Collect {
    fn default() -> Self {
        let (every_ns, keep_results_ns) = (10 * MILLI, 60 * SECOND);
        Self { safe_point_ns: every_ns, fold_ns: every_ns, keep_results_ns, trimmed_entries: 0 }
    }
}

impl Plan {
    /// Draws the plan of a run in this scenario from its seed.
    #[must_use]
    pub fn of_scenario(scenario: Scenario, seed: u64) -> Self {
        Self::without_upgrade(scenario, seed).with_upgrade(seed)
    }

    /// Draws the lane version at the start. Users come from the last release, and upgrade under load. So a
    /// third of the runs begin with its version, and leave it among the faults.
    fn with_upgrade(self, seed: u64) -> Self {
        if self.lasting_faults.is_some() || self.odd_setting.is_some() {
            return Self { upgrade: Upgrade::NONE, ..self };
        }
        let mut random = Random::new(seed, Concern::Plan, 960);
        if !random.chance(333_333) {
            let is_plain = self.features.is_empty();
            return Self {
                upgrade: if is_plain { Upgrade::FROM_OLDEST } else { Upgrade::NONE },
                ..self
            };
        }

        let from = Versions::OURS.oldest();
        let at_ns = self.settle_ns + random.below(self.faults_ns);
        let meta_poll_ns = self.meta_poll_ns.min(self.faults_ns / 10);
        Self { upgrade: Upgrade { from, at_ns }, meta_poll_ns, ..self }
    }

    fn without_upgrade(scenario: Scenario, seed: u64) -> Self {
        let collect = Collect::draw(&mut Random::new(seed, Concern::Plan, scenario as u64 + 400));
        let mut random = Random::new(seed, Concern::Plan, scenario as u64 + 1);
        let plan = match scenario {
            Scenario::Log => Self::log(&mut random),
            Scenario::Bulk => Self::bulk(&mut random),
            Scenario::Functions => Self::functions(&mut random),
            Scenario::Contention => Self::contention(&mut random),
            Scenario::Lasting => return Self::lasting(&mut random).with_differences(seed),
        };

        let plan = Self { collect, ..plan };
        let mut random = Random::new(seed, Concern::Plan, scenario as u64 + 500);
        let members = match random.below(10) {
            0 => 1,
            1 => 5,
            _ => 3,
        };
        let is_chain = Random::new(seed, Concern::Plan, scenario as u64 + 700).chance(400_000);
        let fan_out = if is_chain { NonZeroUsize::MIN } else { FAN_OUT };
        let lists_cells = Random::new(seed, Concern::Plan, 900).chance(100_000);
        let plan = Self { members, fan_out, lists_cells, ..plan };
        if matches!(scenario, Scenario::Bulk | Scenario::Contention) {
            return plan;
        }

        if scenario == Scenario::Functions && Random::new(seed, Concern::Plan, 901).chance(30_000) {
            return plan.with_slow_evictions();
        }

        let mut stories = Random::new(seed, Concern::Plan, 902);
        if stories.chance(STORY_CHANCE) {
            return plan.with_story(Story::ALL[stories.index(Story::ALL.len())]);
        }

        let reuses_keys = random.chance(250_000) && scenario == Scenario::Functions;
        let plan = if reuses_keys { plan.with_expiring_keys(&mut random) } else { plan };
        let plan = match random.below(100) {
            0..5 => plan.with_one_cut(),
            5..15 => plan.with_more_faults(seed).with_slow_answers(&mut random),
            _ => plan.with_more_faults(seed),
        };
        let plan = if scenario == Scenario::Functions { plan.with_features(seed) } else { plan };
        if plan.has_one_cut { plan } else { plan.with_differences(seed) }
    }

    /// Draws how the clocks and the settings of the nodes differ.
    fn with_differences(self, seed: u64) -> Self {
        let mut random = Random::new(seed, Concern::Plan, 950);
        let is_lasting = self.lasting_faults.is_some();
        let clocks = match random.below(10) {
            _ if self.features.contains(&Feature::RareSchedule) => Clocks::AllJump,
            0..4 => Clocks::SomeWrong,
            4..7 if !is_lasting => Clocks::AllJump,
            _ => Clocks::Right,
        };

        let keep_ns = self.collect.keep_results_ns;
        let may_raise = !is_lasting && self.snapshots.is_none() && keep_ns < SECOND;
        let odd_setting = match random.below(10) {
            _ if clocks == Clocks::AllJump || self.scenario == Scenario::Log => None,
            0..5 if may_raise => Some(OddSetting::Raised { keep_ns: 10 * keep_ns }),
            _ if self.members == 1 => None,
            5..7 => Some(OddSetting::OfMinority { keep_ns: 0 }),
            7 => Some(OddSetting::OfMinority { keep_ns: 10 * keep_ns }),
            _ => None,
        };
        let is_spread = clocks != Clocks::Right && random.chance(500_000);
        let spread_ns = if is_spread { random.skewed(500..=3000) * MILLI } else { 0 };
        let plan = Self { clocks, spread_ns, odd_setting, ..self };
        if odd_setting.is_none() || plan.lease_ms >= LEASE_MS_DEFAULT {
            return plan;
        }

        // A setting shows only if a key is used again after its records are trimmed.
        let collect = Collect { safe_point_ns: 5 * MILLI, fold_ns: 5 * MILLI, ..plan.collect };
        Self { collect, lease_ms: 60, asked_later_chance: 500_000, ..plan }
    }

    /// Draws the features of a run with functions.
    fn with_features(mut self, seed: u64) -> Self {
        use Feature::{
            Backlog, Feeds, Greed, Queues, RareSchedule, Repairs, SecondStore, Secrets, Webhooks,
        };
        let mut random = Random::new(seed, Concern::Plan, 800);
        self.features = vec![
            Webhooks,
            Secrets,
            Backlog,
            RareSchedule,
            SecondStore,
            Queues,
            Repairs,
            Greed,
            Feeds,
        ];
        self.features.retain(|_| random.chance(FEATURE_CHANCE));

        // If a result expired, a repeated request would begin a new call, which needs the removed secret.
        if self.collect.keep_results_ns < 60 * SECOND {
            self.features.retain(|feature| *feature != Secrets);
        }
        // Some features have a single client.
        if !self.features.is_empty() {
            self.faults.retain(|(fault, _)| *fault != Fault::EngineTwin);
        }
        // Half of all faults are then jumps. They are short, since sleepers wait for a clock that is back.
        if self.features.contains(&RareSchedule) && !self.has_one_cut {
            let others: u64 = self.faults.iter().map(|(_, weight)| weight).sum();
            self.faults.push((Fault::ClockJumps, others.max(1)));
            (self.every_ns, self.jumps_ns) = (self.every_ns / 2, 2 * SECOND);
        }
        self
    }

    /// Sometimes changes the plan, so that only sequencers fail, or so that storage nodes are replaced.
    fn with_more_faults(self, seed: u64) -> Self {
        let salt = self.scenario as u64;
        let mut random = Random::new(seed, Concern::Plan, salt + 200);
        let plan =
            if random.chance(150_000) { self.with_takeovers_only(&mut random) } else { self };

        // A single member cannot be replaced.
        let mut random = Random::new(seed, Concern::Plan, salt + 100);
        if !random.chance(350_000) || plan.members == 1 {
            return plan.with_snapshots(&mut random);
        }
        let plan = plan.with_replacements(&mut random);
        if random.chance(250_000) { plan.with_resizes() } else { plan }
    }

    /// Sometimes changes the plan, so that the run is longer, and disks or the metadata store go back in it.
    fn with_snapshots(self, random: &mut Random) -> Self {
        let snapshots = match random.below(10) {
            0 | 1 if self.members > 1 => Snapshots::OfDisks,
            2 => Snapshots::OfMetadata,
            3 => Snapshots::OfNoMetadata,
            _ => return self,
        };
        let faults_ns = self.faults_ns * 3 / 2;
        Self { snapshots: Some(snapshots), meta_poll_ns: 20 * MILLI, faults_ns, ..self }
    }

    /// Changes the plan, so that only this story happens. The phase with faults ends with the story.
    #[must_use]
    pub fn with_story(self, story: Story) -> Self {
        Self {
            snapshots: Some(Snapshots::Story(story)),
            faults: Vec::new(),
            clocks: Clocks::Right,
            spread_ns: 0,
            members: 3,
            sequencers: 3,
            think_ns: self.think_ns.max(MILLI),
            faults_ns: 5 * SECOND,
            meta_poll_ns: 20 * MILLI,
            suspect_ms: 300,
            ..self
        }
    }

    /// Stretches a pause of a client, in ns, if the run is a very long one.
    pub(crate) const fn stretch(&self, pause_ns: u64) -> u64 {
        if self.lasting_faults.is_some() { 20 * pause_ns } else { pause_ns }
    }

    /// Whether a storage node may get a twin.
    pub(crate) const fn has_storage_twin(&self) -> bool {
        matches!(self.snapshots, Some(Snapshots::OfDisks | Snapshots::Story(_)))
    }

    pub(crate) fn marks(&self) -> Marks {
        let every_ns = self.collect.fold_ns.max(10 * MILLI);
        // Without a twin, nobody answers, and the wait would only delay each start after a loss of power.
        let (answer_within_ns, look_up_ns) =
            if self.has_storage_twin() { (every_ns * 5 / 2, every_ns) } else { (0, 2 * SECOND) };
        let step_ns = (answer_within_ns / 10).max(100 * MICRO);
        Marks {
            every_ns,
            answer_within_ns,
            step_ns,
            look_up_ns,
            are_witnessed: self.snapshots.is_some(),
        }
    }

    /// Changes the plan, so that results expire while things fail, and clients often use their keys again.
    fn with_expiring_keys(self, random: &mut Random) -> Self {
        let keep_results_ns = [5, 20, 80][random.index(3)] * MILLI;
        Self {
            // A result can expire only once its records are trimmed, so that happens soon.
            collect: Collect {
                keep_results_ns,
                safe_point_ns: 5 * MILLI,
                fold_ns: 5 * MILLI,
                ..self.collect
            },
            lease_ms: 60,
            think_ns: 10 * MILLI,
            faults_ns: 500 * MILLI,
            every_ns: self.every_ns.max(100 * MILLI),
            asked_later_chance: 500_000,
            ..self
        }
    }

    /// Changes the plan, so that only engines fail, and a commit takes longer than the time between two
    /// reports. So an heir reports while its Evict record is under way.
    fn with_slow_evictions(self) -> Self {
        Self {
            lease_ms: 60,
            suspect_ms: 300,
            settle_ns: 600 * MILLI,
            faults_ns: SECOND,
            every_ns: 120 * MILLI,
            faults: vec![(Fault::KillEngine, 1)],
            collect: Collect { safe_point_ns: 2 * MILLI, ..self.collect },
            disk: DiskProfile { usual_ns: 10 * MILLI..=30 * MILLI, ..self.disk },
            ..self
        }
    }

    /// Changes the plan, so that the only fault is a cut of some links, which lasts for many suspicion
    /// timeouts.
    fn with_one_cut(self) -> Self {
        Self {
            sequencers: 3,
            engines: 3,
            clients: 1,
            think_ns: 150 * MILLI,
            suspect_ms: 100,
            settle_ns: 250 * MILLI,
            faults_ns: 1200 * MILLI,
            every_ns: 20 * MILLI,
            faults: vec![(Fault::CutLinks, 1)],
            has_one_cut: true,
            ..self
        }
    }

    /// Changes the plan, so that the way between zones, reads of the state or disks are slow during the whole
    /// run. The nodes have their default timeouts. The run takes longer, and less happens in a second.
    fn with_slow_answers(self, random: &mut Random) -> Self {
        let slow_ns = [60, 200, 300][random.index(3)] * MILLI;
        let (mut net, mut disk) = (self.net, self.disk);
        let kind = random.below(5);
        if matches!(kind, 0 | 1 | 4) {
            net.between_zones_ns = slow_ns / 2;
        }
        if matches!(kind, 2 | 4) {
            disk.state_read_ns = [0, slow_ns][random.index(2)]..=slow_ns;
        }
        if matches!(kind, 3 | 4) {
            disk.usual_ns = slow_ns / 2..=slow_ns;
        }

        let faults_ns = 25 * slow_ns;
        Self {
            clients: self.clients.min(2),
            think_ns: slow_ns,
            settle_ns: SECOND + 15 * slow_ns,
            faults_ns,
            every_ns: faults_ns / random.within(2..=8),
            lasts_ns: 5 * slow_ns,
            calm_ns: 1000 * slow_ns,
            meta_poll_ns: SECOND,
            lease_ms: LEASE_MS_DEFAULT,
            suspect_ms: SUSPECT_MS_DEFAULT,
            collect: Collect { safe_point_ns: slow_ns, fold_ns: slow_ns, ..self.collect },
            net,
            disk,
            ..self
        }
    }

    /// The machines of the sequencers. Machines are numbered from 0, in this order: the initial members, the
    /// sequencers, the engines, and the spares. A spare is a storage node that may replace a member.
    pub(crate) const fn sequencer_machines(&self) -> Range<usize> {
        self.members..self.members + self.sequencers
    }

    /// The machines of the engines.
    pub(crate) const fn engine_machines(&self) -> Range<usize> {
        let first = self.sequencer_machines().end;
        first..first + self.engines
    }

    /// Changes the plan, so that only sequencers fail. The log grows long between two takeovers, and appends
    /// are under way when an epoch begins. So the logs of two sequencers come to differ widely.
    fn with_takeovers_only(self, random: &mut Random) -> Self {
        Self {
            engines: self.engines.max(2),
            clients: 2 + random.index(4),
            burst: 4 + random.below(12),
            think_ns: [MILLI, 5 * MILLI][random.index(2)],
            settle_ns: 60 * MILLI,
            every_ns: random.within(20..=60) * MILLI,
            lasts_ns: [5, 20, 60][random.index(3)] * MILLI,
            faults: TAKEOVERS.to_vec(),
            ..self
        }
    }

    /// Changes the plan, so that the run is longer, and storage nodes are replaced in it.
    fn with_replacements(self, random: &mut Random) -> Self {
        Self {
            replacements: 1 + random.index(REPLACEMENTS_MAX),
            meta_poll_ns: [10, 50, 1000][random.index(3)] * MILLI,
            faults_ns: 2 * self.faults_ns,
            ..self
        }
    }

    /// Changes the plan, so that members are added and removed. The run is long enough for their refills, and
    /// less happens in a second.
    fn with_resizes(self) -> Self {
        Self {
            resizes: true,
            replacements: 4,
            meta_poll_ns: 20 * MILLI,
            faults_ns: 2500 * MILLI,
            every_ns: self.every_ns.max(150 * MILLI),
            think_ns: self.think_ns.max(25 * MILLI),
            ..self
        }
    }

    /// The lowest number of members that the run may have.
    pub(crate) const fn fewest_members(&self) -> usize {
        if self.resizes { *SIZES.start() } else { self.members }
    }

    /// Draws the scenario and the plan of a run from its seed.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        if Random::new(seed, Concern::Plan, 300).chance(40_000) {
            return Self::of_scenario(Scenario::Contention, seed);
        }
        if Random::new(seed, Concern::Plan, 301).chance(60_000) {
            return Self::of_scenario(Scenario::Lasting, seed);
        }
        let scenario = match Random::new(seed, Concern::Plan, 0).below(100) {
            0..6 => Scenario::Bulk,
            6..40 => Scenario::Functions,
            _ => Scenario::Log,
        };
        Self::of_scenario(scenario, seed)
    }

    fn log(random: &mut Random) -> Self {
        let mut faults: Vec<(Fault, u64)> = FAULTS.to_vec();
        // Some runs have only a few kinds of faults, so that each kind sometimes occurs without the others.
        if random.chance(400_000) {
            for (_, weight) in &mut faults {
                *weight *= u64::from(random.chance(300_000));
            }
            faults.retain(|(_, weight)| *weight > 0);
        }

        let torn_chance = if random.chance(300_000) { 300_000 } else { 10_000 };
        let late_chance = if random.chance(300_000) { 50_000 } else { 3_000 };
        let late = RareDelay { chance: late_chance, longest_ns: 8 * MILLI };
        Self {
            scenario: Scenario::Log,
            engines: 1 + random.index(3),
            fan_out: FAN_OUT,
            clients: 1 + random.index(4),
            burst: 1 + random.below(6),
            think_ns: [100 * MICRO, MILLI, 5 * MILLI][random.index(3)],
            settle_ns: [0, 60 * MILLI][random.index(2)],
            faults_ns: random.within(100..=500) * MILLI,
            every_ns: random.skewed(4..=80) * MILLI,
            lasts_ns: [5, 40, 250][random.index(3)] * MILLI,
            faults,
            calm_ns: 60 * SECOND,
            members: 3,
            sequencers: 2,
            has_one_cut: false,
            lasting_faults: None,
            asked_later_chance: 100_000,
            lists_cells: false,
            features: Vec::new(),
            upgrade: Upgrade::NONE,
            clocks: Clocks::Right,
            spread_ns: 0,
            odd_setting: None,
            jumps_ns: 20 * SECOND,
            replacements: 0,
            resizes: false,
            snapshots: None,
            meta_poll_ns: SECOND,
            lease_ms: [60, 150, 600][random.index(3)],
            suspect_ms: [50, 100, 300][random.index(3)],
            turn_ns: [2 * MICRO, 20 * MICRO, 200 * MICRO][random.index(3)],
            net: NetProfile { torn_chance, late, ..NetProfile::default() },
            disk: DiskProfile::default(),
            collect: Collect::default(),
        }
    }

    /// The plan of a run with functions. Faults are rarer than for the log, because a root takes many
    /// appends.
    fn functions(random: &mut Random) -> Self {
        let plan = Self::log(random);
        Self {
            scenario: Scenario::Functions,
            engines: 2 + random.index(2),
            clients: 1 + random.index(3),
            every_ns: 2 * plan.every_ns,
            ..plan
        }
    }

    /// The plan of a run with many clients that hardly pause, and few faults. Such a run shows whether a
    /// transaction can starve.
    fn contention(random: &mut Random) -> Self {
        let faults = vec![
            (Fault::KillEngine, 2),
            (Fault::Pause, 2),
            (Fault::BreakLanes, 2),
            (Fault::Takeover, 1),
        ];
        Self {
            scenario: Scenario::Contention,
            engines: 2 + random.index(2),
            clients: 3 + random.index(8),
            burst: 1,
            think_ns: 100 * MICRO,
            settle_ns: 60 * MILLI,
            faults_ns: random.within(200..=500) * MILLI,
            every_ns: random.within(40..=300) * MILLI,
            lasts_ns: [5, 40][random.index(2)] * MILLI,
            faults,
            lease_ms: 300,
            suspect_ms: 100,
            turn_ns: [2 * MICRO, 20 * MICRO][random.index(2)],
            net: NetProfile::default(),
            ..Self::log(random)
        }
    }

    /// The plan of a run with faults that stay. The nodes have their default timeouts. The run takes up to
    /// minutes, and little happens in a second.
    fn lasting(random: &mut Random) -> Self {
        let (every_ns, keep_results_ns) = (500 * MILLI, 3600 * SECOND);
        Self {
            scenario: Scenario::Lasting,
            lasting_faults: Some([0, 1, 1, 1, 1, 1, 1, 2, 2, 2, 2, 3][random.index(12)]),
            members: [3, 3, 3, 5][random.index(4)],
            sequencers: 2 + random.index(2),
            engines: 1 + random.index(3),
            fan_out: [FAN_OUT, NonZeroUsize::MIN][random.index(2)],
            clients: 1,
            think_ns: 4 * SECOND,
            settle_ns: random.within(3 * SECOND..=4 * SECOND),
            faults: Vec::new(),
            faults_ns: 120 * SECOND,
            every_ns: 120 * SECOND,
            lasts_ns: 2 * SECOND,
            lease_ms: LEASE_MS_DEFAULT,
            suspect_ms: SUSPECT_MS_DEFAULT,
            collect: Collect {
                safe_point_ns: every_ns,
                fold_ns: every_ns,
                keep_results_ns,
                trimmed_entries: 0,
            },
            replacements: usize::from(random.chance(150_000)),
            ..Self::log(random)
        }
    }

    fn bulk(random: &mut Random) -> Self {
        let faults = vec![(Fault::Takeover, 2), (Fault::PowerOffAllStorage, 1)];
        Self {
            scenario: Scenario::Bulk,
            engines: 2,
            clients: 4,
            burst: 64,
            think_ns: 20 * MICRO,
            settle_ns: 60 * MILLI,
            faults_ns: random.within(40..=80) * MILLI,
            every_ns: 40 * MILLI,
            lasts_ns: 5 * MILLI,
            faults,
            lease_ms: 300,
            suspect_ms: 100,
            turn_ns: 100 * MICRO,
            net: NetProfile { torn_chance: 2000, ..NetProfile::default() },
            ..Self::log(random)
        }
    }
}
