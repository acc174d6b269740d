//! Things that come back from snapshots. The disk of a member goes back, or its copy starts as a twin on
//! another machine. That happens to one member at a time. In other runs, the metadata store goes back, or
//! is empty until an operator rebuilds it.

use std::ops::RangeInclusive;

use halfmoon_meta::recover::{self, Findings};
use halfmoon_meta::{cluster, health};

use super::stories::Scene;
use super::{Event, Traced, World};
use crate::disk::Crash;
use crate::host::CLUSTER;
use crate::host::sequencer::SequencerHost;
use crate::host::storage::{Directory, StorageHost};
use crate::meta::MetaSnapshot;
use crate::plan::Snapshots;
use crate::time::{MICRO, MILLI};

/// The time between two tries of a step, in ns.
const TRY_AFTER_NS: RangeInclusive<u64> = 200 * MICRO..=5 * MILLI;

/// Chance in a million that a copy starts beside its original, if there is a machine for it.
const TWIN_CHANCE: u64 = 300_000;

/// Chance in a million that a sequencer takes over right after the metadata store has gone back.
const TAKEOVER_CHANCE: u64 = 500_000;

/// The time at which a run begins, in ms since 1970.
const BEGIN_MS: u64 = 1_800_000_000_000;

const NAMED: &str = "the status names a metadata store that is empty or full";

/// How far the current snapshot has got.
#[derive(Default)]
pub(super) enum Snapshot {
    #[default]
    None,
    /// The disk of the member in this place is copied.
    OfDisk {
        place: usize,
        copy: Box<Directory>,
    },
    /// The member in this place has a twin on this machine, until one of the two ends.
    Twins {
        place: usize,
        machine: usize,
    },
    OfMetadata(MetaSnapshot),
    /// The metadata store is empty.
    NoMetadata,
    Story(Box<Scene>),
}

impl World {
    pub(super) fn begin_snapshots(&mut self) {
        if let Some(Snapshots::Story(story)) = self.plan.snapshots {
            self.snapshot = Snapshot::Story(self.set_scene(story));
        }
        if self.plan.snapshots.is_some() {
            self.schedule(self.plan.settle_ns, Event::Snapshot);
        }
    }

    /// Takes the next step with the current snapshot, and schedules the one after it.
    pub(super) fn continue_snapshot(&mut self) {
        let mut pause_ns = TRY_AFTER_NS;
        self.snapshot = match std::mem::take(&mut self.snapshot) {
            Snapshot::Twins { place, machine } => self.watch_twins(place, machine),
            Snapshot::NoMetadata => self.rebuild_metadata(),
            _ if !self.has_faults() => return,
            Snapshot::Story(mut scene) => {
                let Some(after_ns) = self.continue_story(&mut scene) else { return };
                pause_ns = after_ns;
                Snapshot::Story(scene)
            }
            Snapshot::None => {
                let taken = self.take_snapshot();
                if !matches!(taken, Snapshot::None) {
                    pause_ns = MILLI..=self.plan.faults_ns / 2;
                }
                taken
            }
            Snapshot::OfDisk { place, copy } => self.restore_disk(place, copy),
            Snapshot::OfMetadata(snapshot) => self.restore_metadata(snapshot),
        };

        let at = self.env.now() + self.chaos.within(pause_ns);
        self.schedule(at, Event::Snapshot);
    }

    /// Whether no twins run, and the metadata store has the cluster.
    pub(super) fn are_snapshots_done(&self) -> bool {
        !matches!(self.snapshot, Snapshot::Twins { .. } | Snapshot::NoMetadata)
            && !self.sequencers.iter().any(SequencerHost::has_twin)
    }

    /// Checks that the status has a problem with these words, if the metadata store answers.
    pub(super) fn expect_problem(&self, words: &str) {
        if let Ok(problems) = health::problems(&self.env.meta, CLUSTER)
            && !problems.iter().any(|problem| problem.contains(words))
        {
            self.env.judge.report(self.env.now(), NAMED, format!("{problems:?} lacks {words:?}"));
        }
    }

    fn take_snapshot(&mut self) -> Snapshot {
        if self.plan.snapshots == Some(Snapshots::OfMetadata) {
            return Snapshot::OfMetadata(self.env.meta.snapshot());
        }
        if self.plan.snapshots == Some(Snapshots::OfNoMetadata) {
            return self.empty_metadata();
        }
        let place = self.chaos.index(self.size());
        let copy = self.members().nth(place).and_then(|member| member.snapshot());
        copy.map_or(Snapshot::None, |copy| Snapshot::OfDisk { place, copy: Box::new(copy) })
    }

    /// Restores a copy once it is outside of the window, and no other member is affected.
    fn restore_disk(&mut self, place: usize, copy: Box<Directory>) -> Snapshot {
        // A member whose old disk the metadata store does not know of yet does not serve.
        let is_time = self.members().all(|member| member.serves())
            && self.members().nth(place).is_some_and(|member| member.has_outgrown(&copy))
            && cluster::read(&self.env.meta).is_ok_and(|info| info.is_settled());
        if !is_time {
            return Snapshot::OfDisk { place, copy };
        }

        let twin = if self.chaos.chance(TWIN_CHANCE) { self.take_spare() } else { None };
        let machine = twin.unwrap_or(self.member(place));
        tracing::info!(place, machine, "a disk comes back from a snapshot");
        self.add_to_trace(Traced::Snapshot, machine);
        if let Some(index) = self.storage_index(machine) {
            self.storage[index].restore(*copy);
        }
        self.restart_later(machine);

        let count =
            if twin.is_some() { &mut self.counts.twins } else { &mut self.counts.old_disks };
        *count += 1;
        twin.map_or(Snapshot::None, |machine| Snapshot::Twins { place, machine })
    }

    fn watch_twins(&mut self, place: usize, twin: usize) -> Snapshot {
        let has_ended = |machine| {
            self.storage_index(machine).is_some_and(|index| self.storage[index].is_lost())
        };
        match (has_ended(self.member(place)), has_ended(twin)) {
            (false, false) => return Snapshot::Twins { place, machine: twin },
            (true, false) => self.move_member(place, twin),
            (false, true) => {}
            (true, true) => {
                self.env.judge.report(self.env.now(), "one twin goes on", "both have ended")
            }
        }
        Snapshot::None
    }

    /// Empties the metadata store once in a run, at some time after all members have come up.
    fn empty_metadata(&mut self) -> Snapshot {
        let is_time = self.counts.rebuilt_metadata == 0 && self.chaos.chance(50_000);
        if !is_time || !self.members().all(StorageHost::can_report) {
            return Snapshot::None;
        }
        tracing::info!("the metadata store is empty");
        self.add_to_trace(Traced::Snapshot, 0);
        self.env.meta.restore(MetaSnapshot::default());
        self.expect_problem("has lost this cluster");
        Snapshot::NoMetadata
    }

    /// Does what the manual says, once all members have reported.
    fn rebuild_metadata(&mut self) -> Snapshot {
        let reports =
            recover::reports(&self.env.meta).ok().and_then(|mut all| all.remove(&CLUSTER));
        let findings =
            reports.and_then(Findings::of).and_then(|it| it.checked(&self.env.meta).ok());
        if let Some(findings) = findings.filter(|it| it.missing().is_empty() && it.are_complete()) {
            // It may have written the record even if it fails.
            findings.rebuild(&self.env.meta, BEGIN_MS + self.env.now() / MILLI).ok();
        }
        if cluster::read(&self.env.meta).is_err() {
            return Snapshot::NoMetadata;
        }

        tracing::info!("the metadata is rebuilt");
        self.counts.rebuilt_metadata += 1;
        for machine in self.plan.sequencer_machines().chain(self.plan.engine_machines()) {
            self.kill(machine, Crash::Process);
        }
        Snapshot::None
    }

    fn restore_metadata(&mut self, snapshot: MetaSnapshot) -> Snapshot {
        tracing::info!("the metadata store comes back from a snapshot");
        self.add_to_trace(Traced::Snapshot, 0);
        self.env.meta.restore(snapshot);
        self.counts.old_metadata += 1;
        if self.chaos.chance(TAKEOVER_CHANCE) {
            self.take_over();
        }
        Snapshot::None
    }
}
