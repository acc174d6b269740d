//! Faults that stay, and that end no process: links that are cut in part or one way, and disks that half
//! work. [`progress`](super::progress) judges what the cluster makes of them.

use halfmoon_wire::NodeId;

use super::World;
use crate::disk::{Crash, DiskProfile};
use crate::host::engine::EngineTrouble;
use crate::host::sequencer::SequencerHost;
use crate::random::RareDelay;
use crate::time::{MILLI, SECOND};

/// An operation that hangs takes this long, in ns. No run is so long.
const HANGS_NS: u64 = 1_000_000 * SECOND;

/// A fault that stays. Machines are named by their numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trouble {
    Cut { from: usize, to: usize },
    Disk(usize, DiskTrouble),
    Engine(usize, EngineTrouble),
}

/// What is wrong with the disk of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskTrouble {
    Slow,
    Hangs,
    Full,
    ReadOnly,
    /// Only the reads of the embedded database hang.
    ReadsHang,
    /// Only its writes hang.
    WritesHang,
}

impl DiskTrouble {
    const ALL: [Self; 6] =
        [Self::Slow, Self::Hangs, Self::Full, Self::ReadOnly, Self::ReadsHang, Self::WritesHang];

    fn worsen(self, disk: &mut DiskProfile) {
        match self {
            Self::Slow => disk.usual_ns = 50 * MILLI..=300 * MILLI,
            Self::Hangs => disk.usual_ns = HANGS_NS..=HANGS_NS,
            Self::Full => disk.full = true,
            Self::ReadOnly => disk.fails = 1_000_000,
            Self::ReadsHang => disk.state_read_ns = HANGS_NS..=HANGS_NS,
            Self::WritesHang => disk.lags = RareDelay { chance: 1_000_000, longest_ns: HANGS_NS },
        }
    }

    /// A sentence that names this cause has one of these phrases. A node ends if a write fails.
    const fn phrases(self) -> &'static [&'static str] {
        match self {
            Self::Slow | Self::Hangs | Self::Full => &["disk", "state store"],
            Self::ReadOnly => &["disk", "cannot be reached", "does not answer"],
            Self::ReadsHang | Self::WritesHang => &["state store", "check its disk"],
        }
    }
}

impl World {
    /// Draws the troubles that have one cause.
    pub(super) fn draw_troubles(&mut self) -> Vec<Trouble> {
        let active = self.sequencers.iter().position(SequencerHost::is_active).unwrap_or(0);
        let active = self.plan.sequencer_machines().start + active;
        let members = self.some_of((0..self.size()).map(|place| self.member(place)).collect());
        let engines = self.some_of(self.plan.engine_machines().collect());

        match self.chaos.below(10) {
            0 => self.draw_cuts(engines[0], &members),
            1 => self.draw_cuts(active, &engines),
            2 => self.draw_cuts(active, &members),
            3 => {
                let all = 0..self.plan.engine_machines().end;
                let links = all.clone().flat_map(|from| all.clone().map(move |to| (from, to)));
                let cut = links.filter(|(from, to)| from != to && self.chaos.chance(150_000));
                cut.map(|(from, to)| Trouble::Cut { from, to }).collect()
            }
            4 | 5 => {
                let trouble = DiskTrouble::ALL[self.chaos.index(DiskTrouble::ALL.len())];
                members.into_iter().map(|member| Trouble::Disk(member, trouble)).collect()
            }
            kind => {
                let trouble = match kind {
                    6 => EngineTrouble::ReadOnly,
                    7 => EngineTrouble::NoProcesses,
                    8 if self.chaos.chance(500_000) => EngineTrouble::NoMemory,
                    _ => EngineTrouble::NoLibrary,
                };
                engines.into_iter().map(|engine| Trouble::Engine(engine, trouble)).collect()
            }
        }
    }

    /// Draws troubles that may hold up the copy of a new member.
    pub(super) fn draw_troubles_of_copy(&mut self, new: usize) -> Vec<Trouble> {
        if self.chaos.chance(400_000) {
            let trouble = DiskTrouble::ALL[self.chaos.index(DiskTrouble::ALL.len())];
            return vec![Trouble::Disk(new, trouble)];
        }
        let sources = self.some_of((0..self.plan.members).collect());
        self.draw_cuts(new, &sources)
    }

    /// At least one of these machines.
    fn some_of(&mut self, mut machines: Vec<usize>) -> Vec<usize> {
        let (first, last) = (self.chaos.index(machines.len()), self.chaos.index(machines.len()));
        machines.rotate_left(first);
        machines.truncate(last + 1);
        machines
    }

    /// Draws cuts between a machine and others, in one direction or in both.
    fn draw_cuts(&mut self, one: usize, others: &[usize]) -> Vec<Trouble> {
        let (is_mute, is_deaf) = [(true, false), (false, true), (true, true)][self.chaos.index(3)];
        let cuts = others.iter().flat_map(|&other| {
            let (out, back) =
                (Trouble::Cut { from: one, to: other }, Trouble::Cut { from: other, to: one });
            [is_mute.then_some(out), is_deaf.then_some(back)]
        });
        cuts.flatten().collect()
    }

    pub(super) fn begin_trouble(&mut self, trouble: Trouble) {
        match trouble {
            Trouble::Cut { from, to } => {
                let (from, to) = (self.machine(from).host(), self.machine(to).host());
                self.env.net.cut(from, to);
                self.maybe_break_lanes(from, to);
            }
            Trouble::Disk(machine, trouble) => {
                let mut profile = self.plan.disk.clone();
                trouble.worsen(&mut profile);
                let index = self.storage_index(machine).expect("a member has a storage node");
                self.storage[index].drive().set_profile(profile);
            }
            Trouble::Engine(machine, trouble) => {
                self.engines[machine - self.plan.engine_machines().start]
                    .set_trouble(Some(trouble));
            }
        }
    }

    /// Ends what the end of the phase with faults does not end.
    pub(super) fn end_trouble(&mut self, trouble: Trouble) {
        use DiskTrouble::{Hangs, ReadsHang, WritesHang};
        match trouble {
            Trouble::Disk(machine, Hangs | ReadsHang | WritesHang) => {
                self.kill(machine, Crash::Power)
            }
            Trouble::Engine(machine, _) => {
                self.engines[machine - self.plan.engine_machines().start].set_trouble(None);
            }
            Trouble::Cut { .. } | Trouble::Disk(..) => {}
        }
    }

    /// Whether a sequencer, an engine and a quorum are sound, and reach each other.
    pub(super) fn can_work(&self, troubles: &[Trouble]) -> bool {
        let is_cut = |from, to| troubles.contains(&Trouble::Cut { from, to });
        let are_linked = |one, other| !is_cut(one, other) && !is_cut(other, one);
        let is_sound = |machine: &usize| {
            troubles.iter().all(|trouble| match trouble {
                Trouble::Disk(hit, _) | Trouble::Engine(hit, _) => hit != machine,
                Trouble::Cut { .. } => true,
            })
        };
        let work_together = |nodes: &[usize]| {
            nodes.iter().all(|one| is_sound(one) && nodes.iter().all(|it| are_linked(*one, *it)))
        };

        // An engine that only declines programs keeps the sequencer that it works with. A program that
        // starts only on engines which do not reach this one has to wait.
        let keeps = |sequencer: usize| {
            self.sequencers[sequencer - self.plan.sequencer_machines().start].is_active()
                && troubles.iter().any(|it| {
                    matches!(it, Trouble::Engine(engine, trouble)
                        if trouble.is_of_programs() && are_linked(*engine, sequencer))
                })
        };
        let kept = self.plan.sequencer_machines().find(|sequencer| keeps(*sequencer));

        let mut quorums =
            (0..1_u32 << self.size()).filter(|set| set.count_ones() as usize > self.size() / 2);
        quorums.any(|set| {
            let places = (0..self.size()).filter(|place| set & (1 << place) != 0);
            let members: Vec<_> = places.map(|place| self.member(place)).collect();
            let sequencers = self.plan.sequencer_machines();
            sequencers.filter(|it| kept.is_none_or(|kept| kept == *it)).any(|sequencer| {
                let mut engines = self.plan.engine_machines();
                engines.any(|engine| work_together(&[&members[..], &[sequencer, engine]].concat()))
            })
        })
    }

    /// Whether a sentence of the status names the node and the cause of a trouble.
    pub(super) fn names(&self, sentence: &str, trouble: Trouble) -> bool {
        let says = |machine, phrases: &[&str]| {
            sentence.contains(&format!("{} ", self.name(machine)))
                && phrases.iter().any(|phrase| sentence.contains(phrase))
        };
        match trouble {
            Trouble::Cut { from, to } => {
                [(from, to), (to, from)].into_iter().any(|(one, other)| {
                    let is_sequencer = self.plan.sequencer_machines().contains(&other);
                    says(
                        one,
                        &["cannot be reached", &format!("does not answer {}", self.name(other))],
                    ) || self.is_storage(other) && says(one, &["links to the other members"])
                        || is_sequencer && says(one, &["no active sequencer answers"])
                })
            }
            // A new member does not get through its start on such a disk, so it cannot tell anybody.
            Trouble::Disk(machine, DiskTrouble::Hangs) if machine >= self.plan.members => {
                says(machine, &["disk", "cannot be reached"])
            }
            Trouble::Disk(machine, trouble) => says(machine, trouble.phrases()),
            Trouble::Engine(machine, trouble) => says(machine, &[trouble.error()]),
        }
    }

    /// What the status calls the node of a machine.
    fn name(&self, machine: usize) -> String {
        let (sequencers, engines) = (self.plan.sequencer_machines(), self.plan.engine_machines());
        let (role, node): (_, NodeId) = match self.storage_index(machine) {
            Some(index) => ("storage node", self.storage[index].node()),
            None if engines.contains(&machine) => {
                ("engine", self.engines[machine - engines.start].node())
            }
            None => ("sequencer", self.sequencers[machine - sequencers.start].node()),
        };
        format!("{role} {node}")
    }
}
