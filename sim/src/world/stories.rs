//! The steps of each [`Story`]. A step waits until the cluster has done what its text says. If that does not
//! happen within the phase with faults, the text is the rule that is violated.

use std::ops::RangeInclusive;

use halfmoon_meta::health;
use halfmoon_wire::SeqNum;

use super::snapshots::Snapshot;
use super::{Phase, Traced, World};
use crate::check::stores;
use crate::disk::Crash;
use crate::host::sequencer::SequencerHost;
use crate::host::storage::{Directory, StorageHost};
use crate::host::{CLUSTER, Machine};
use crate::meta::MetaSnapshot;
use crate::plan::Story;
use crate::time::{MICRO, MILLI, SECOND};

/// The range of a pause, in ns.
type Pause = RangeInclusive<u64>;

const AT_ONCE: Pause = 0..=0;
const TRY_AGAIN: Pause = 100 * MICRO..=500 * MICRO;
/// All messages that are under way arrive in this time.
const A_MOMENT: Pause = 20 * MILLI..=40 * MILLI;

/// What a step waits for, and what it does. It returns the pause before the next step, or `None` to be tried
/// again.
type Step = (&'static str, fn(&mut World, &mut Scene) -> Option<Pause>);

/// What the steps of a story share.
pub(super) struct Scene {
    steps: Vec<Step>,
    done: usize,
    /// The machines of the three members, in random order. Most stories are about the first one.
    machines: [usize; 3],
    /// The machine for a twin.
    spare: usize,
    /// Directories of the first members, in that order.
    copies: Vec<Directory>,
    metadata: MetaSnapshot,
}

const COMES_UP: Step = ("the cluster comes up", |world, _| {
    let is_up = world.members().all(StorageHost::serves) && world.has_active_sequencer();
    is_up.then_some(30 * MILLI..=100 * MILLI)
});

const COPIED: Step = ("a member is idle now and then", |world, scene| {
    scene.copies.push(world.storage_on(scene.machines[scene.copies.len()]).snapshot()?);
    Some(AT_ONCE)
});

const TWIN_STARTS: Step = ("a twin starts", |world, scene| {
    world.start_from(scene.spare, scene.copies.pop()?);
    world.counts.twins += 1;
    Some(AT_ONCE)
});

const CLONE: &[Step] = &[
    COPIED,
    ("time passes", |_, _| Some(0..=50 * MILLI)),
    TWIN_STARTS,
    ("the copy of a member that answers ends, and the member goes on", |world, scene| {
        let goes_on = world.storage_on(scene.machines[0]).serves();
        (goes_on && world.storage_on(scene.spare).is_lost()).then_some(AT_ONCE)
    }),
];

const FROZEN_CLONE: &[Step] = &[
    ("a member is idle now and then", |world, scene| {
        let original = world.storage_on(scene.machines[0]);
        scene.copies.push(original.snapshot()?);
        original.cut_off_from_meta(u64::MAX);
        world.paces[scene.machines[0]].paused_until = world.env.now() + 10 * SECOND;
        Some(AT_ONCE)
    }),
    TWIN_STARTS,
    ("the copy of a member that does not answer takes its place", |world, scene| {
        let looks_ns = 2 * world.plan.marks().every_ns;
        world.storage_on(scene.spare).serves().then_some(looks_ns..=looks_ns)
    }),
    ("the original goes on", |world, scene| {
        world.paces[scene.machines[0]].paused_until = 0;
        world.wake(scene.machines[0], world.env.now());
        Some(A_MOMENT)
    }),
    ("sequencers and engines leave an earlier twin", |world, scene| {
        let original = world.machine(scene.machines[0]).host();
        for user in world.plan.sequencer_machines().chain(world.plan.engine_machines()) {
            let user = world.machine(user).host();
            world.demand(scene, !world.env.net.has_lane(user, original));
        }
        world.storage_on(scene.machines[0]).cut_off_from_meta(0);
        Some(AT_ONCE)
    }),
    ("an earlier twin ends once it reaches the metadata store", |world, scene| {
        world.storage_on(scene.machines[0]).is_lost().then_some(())?;
        world.move_member(scene.machines[0], scene.spare);
        Some(AT_ONCE)
    }),
];

const FORK: &[Step] = &[
    // Nobody learns what the original writes from here on, so its copy lacks nothing.
    ("a member is idle now and then", |world, scene| {
        let original = world.storage_on(scene.machines[0]);
        scene.copies.push(original.snapshot()?);
        original.cut_off_from_meta(u64::MAX);
        let from = original.host();
        for machine in (0..world.paces.len()).filter(|it| *it != scene.machines[0]) {
            let to = world.machine(machine).host();
            world.env.net.cut(from, to);
        }
        Some(A_MOMENT)
    }),
    ("the original loses power", |world, scene| {
        world.storage_on(scene.machines[0]).crash(Crash::Power);
        Some(AT_ONCE)
    }),
    TWIN_STARTS,
    ("the copy of a member that is off takes its place", |world, scene| {
        world.storage_on(scene.spare).serves().then_some(())?;
        world.storage_on(scene.spare).lose();
        world.env.net.heal_all();
        world.storage_on(scene.machines[0]).cut_off_from_meta(0);
        world.start_at(scene.machines[0], world.env.now());
        Some(AT_ONCE)
    }),
    ("a directory is rebuilt if a copy of it has served since", |world, scene| {
        world.storage_on(scene.machines[0]).is_rebuilt().then_some(AT_ONCE)
    }),
];

const YOUNG_DISK: &[Step] = &[
    ("a member loses the metadata store", |world, scene| {
        world.storage_on(scene.machines[0]).cut_off_from_meta(u64::MAX);
        Some(AT_ONCE)
    }),
    COPIED,
    ("the log grows", |world, scene| {
        let end = world.storage_on(scene.machines[0]).progress()?.end;
        (end > scene.copies[0].progress.end).then_some(100 * MILLI..=300 * MILLI)
    }),
    ("its disk goes back", |world, scene| {
        let marked = world.storage_on(scene.machines[0]).marked();
        let (history, now) = (world.work.history(), world.env.now());
        for drive in world.members().map(StorageHost::drive) {
            stores::judge_deletions(&history.borrow(), (drive, marked), &world.env.judge, now);
        }
        world.storage_on(scene.machines[0]).cut_off_from_meta(0);
        world.start_from(scene.machines[0], scene.copies.pop()?);
        Some(AT_ONCE)
    }),
    ("a member that has less than it has reported in this epoch is rebuilt", |world, scene| {
        world.storage_on(scene.machines[0]).is_rebuilt().then_some(AT_ONCE)
    }),
];

const OLD_DISKS_NAMED: Step = ("the status names each old disk", |world, _| {
    let problems = health::problems(&world.env.meta, CLUSTER).ok()?;
    let old = problems.iter().filter(|problem| problem.contains("has an old disk"));
    (old.count() == 2).then_some(0..=100 * MILLI)
});

const NEWER_DISKS_RETURN: Step =
    ("while most disks are old, none of them serves or is emptied", |world, scene| {
        for machine in &scene.machines[..2] {
            let old = world.storage_on(*machine);
            let is_left_alone = !old.serves() && !old.is_rebuilt();
            world.demand(scene, is_left_alone);
        }
        world.swap_directories(scene);
        Some(AT_ONCE)
    });

const MOST_DISKS: &[Step] = &[
    COPIED,
    COPIED,
    ("marks grow", |world, scene| {
        let mut copies = scene.machines.into_iter().zip(&scene.copies);
        copies.all(|(machine, copy)| world.storage_on(machine).has_outgrown(copy)).then_some(())?;
        world.swap_directories(scene);
        Some(AT_ONCE)
    }),
    OLD_DISKS_NAMED,
    NEWER_DISKS_RETURN,
    ("the cluster goes on with the newer disks", COMES_UP.1),
];

const HOSTS_COPIED: Step = ("two members are idle now and then", |world, scene| {
    let [one, other, _] = scene.machines;
    scene.copies = vec![world.storage_on(one).snapshot()?, world.storage_on(other).snapshot()?];
    scene.metadata = world.env.meta.snapshot();
    Some(AT_ONCE)
});

const MOST_HOSTS: &[Step] = &[
    HOSTS_COPIED,
    ("marks grow, and the third member sees that", |world, scene| {
        let mut copies = scene.machines.into_iter().zip(&scene.copies);
        copies.all(|(machine, copy)| world.storage_on(machine).has_outgrown(copy)).then_some(())?;
        let looks_ns = 3 * world.plan.marks().every_ns;
        Some(looks_ns..=looks_ns)
    }),
    ("two hosts go back, with the metadata store and the sequencers", |world, scene| {
        world.plan.sequencer_machines().for_each(|machine| world.kill(machine, Crash::Power));
        world.env.meta.restore(std::mem::take(&mut scene.metadata));
        world.counts.old_metadata += 1;
        world.swap_directories(scene);
        Some(AT_ONCE)
    }),
    OLD_DISKS_NAMED,
    NEWER_DISKS_RETURN,
    ("the cluster goes on with the newer disks", COMES_UP.1),
];

/// This story loses records. So the run ends with it, and the engines stay off.
const MOST_DISKS_AND_METADATA: &[Step] = &[
    HOSTS_COPIED,
    ("the third member folds later records", |world, scene| {
        let (end, third) = (scene.end_of_copies(), scene.machines[2]);
        (world.storage_on(third).progress()?.folded > end.0).then_some(())?;
        world.storage_on(third).cut_off_from_meta(u64::MAX);
        world.storage_on(third).expect_to_be_ahead();
        world.cut_off(third);

        for machine in world.plan.engine_machines() {
            world.machine(machine).crash(Crash::Power);
        }
        world.plan.sequencer_machines().for_each(|machine| world.kill(machine, Crash::Power));
        world.env.meta.restore(std::mem::take(&mut scene.metadata));
        world.swap_directories(scene);
        Some(AT_ONCE)
    }),
    ("the two go on", |world, _| {
        world.has_active_sequencer().then_some(())?;
        world.env.net.heal_all();
        Some(AT_ONCE)
    }),
    ("a member keeps the committed records that the others lack, and says so", |world, scene| {
        world.storage_on(scene.machines[2]).is_ahead().then_some(())?;
        world.phase = Phase::Over;
        Some(AT_ONCE)
    }),
];

const EPOCH_TWICE: &[Step] = &[
    ("a standby takes over", |world, scene| {
        scene.metadata = world.env.meta.snapshot();
        world.take_over();
        Some(0..=2 * MILLI)
    }),
    ("another one takes the same epoch", |world, scene| {
        world.env.meta.restore(std::mem::take(&mut scene.metadata));
        world.counts.old_metadata += 1;
        world.take_over();
        Some(A_MOMENT)
    }),
    ("a sequencer is active", COMES_UP.1),
];

impl Scene {
    /// The end of the longest log in the copies.
    fn end_of_copies(&self) -> SeqNum {
        SeqNum(self.copies.iter().map(|copy| copy.progress.end).max().unwrap_or(0))
    }
}

impl World {
    pub(super) fn set_scene(&mut self, story: Story) -> Box<Scene> {
        let steps = match story {
            Story::Clone => CLONE,
            Story::FrozenClone => FROZEN_CLONE,
            Story::Fork => FORK,
            Story::YoungDisk => YOUNG_DISK,
            Story::MostDisks => MOST_DISKS,
            Story::MostDisksAndMetadata => MOST_DISKS_AND_METADATA,
            Story::MostHosts => MOST_HOSTS,
            Story::EpochTwice => EPOCH_TWICE,
        };
        let first = self.chaos.index(3);
        Box::new(Scene {
            steps: [&[COMES_UP], steps].concat(),
            done: 0,
            machines: [0, 1, 2].map(|next| (first + next) % 3),
            spare: self.take_spare().expect("a story has a machine for a twin"),
            copies: Vec::new(),
            metadata: MetaSnapshot::default(),
        })
    }

    /// Tries the next step. Returns the pause after it, or `None` at the end of the story.
    pub(super) fn continue_story(&mut self, scene: &mut Scene) -> Option<Pause> {
        let (text, step) = scene.steps[scene.done];
        let Some(pause) = step(self, scene) else { return Some(TRY_AGAIN) };
        tracing::info!("{text}");
        self.add_to_trace(Traced::Snapshot, scene.done);
        scene.done += 1;
        if scene.done < scene.steps.len() {
            return Some(pause);
        }

        self.counts.stories += 1;
        if let Phase::Faults { until } = &mut self.phase {
            *until = self.env.now() + self.chaos.within(A_MOMENT);
        }
        None
    }

    /// Reports the step at which a story is stuck, at the end of the phase with faults.
    pub(super) fn judge_story(&self) {
        if let Snapshot::Story(scene) = &self.snapshot {
            self.demand(scene, false);
        }
    }

    /// Reports the current step, unless what it says holds.
    fn demand(&self, scene: &Scene, holds: bool) {
        if !holds {
            self.env.judge.report(self.env.now(), scene.steps[scene.done].0, self.describe());
        }
    }

    fn storage_on(&mut self, machine: usize) -> &mut StorageHost {
        let index = self.storage_index(machine).expect("the machine has a storage node");
        &mut self.storage[index]
    }

    fn has_active_sequencer(&self) -> bool {
        self.sequencers.iter().any(SequencerHost::is_active)
    }

    fn start_from(&mut self, machine: usize, copy: Directory) {
        self.storage_on(machine).restore(copy);
        self.start_at(machine, self.env.now() + MILLI);
    }

    /// Starts the first members from the copies. The directories that they had become the copies.
    fn swap_directories(&mut self, scene: &mut Scene) {
        for (machine, copy) in scene.machines.into_iter().zip(std::mem::take(&mut scene.copies)) {
            scene.copies.push(self.storage_on(machine).switch_off());
            self.start_from(machine, copy);
        }
    }
}
