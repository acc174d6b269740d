//! The faults that a run injects. A fault that lasts, or that has several steps, schedules its next step as
//! an event.

use std::ops::{Range, RangeInclusive};

use super::{Event, FaultStep, Traced, World};
use crate::disk::{Crash, DiskProfile};
use crate::net::Host;
use crate::plan::Fault;
use crate::random::RareDelay;
use crate::time::MILLI;

/// Chance in a million that a call of the metadata store fails during [`Fault::MetaFails`].
const META_TROUBLE_CHANCE: u64 = 300_000;

/// Chance in a million that a write fails during [`Fault::DiskFails`].
const DISK_TROUBLE_CHANCE: u64 = 30_000;

/// How often an operation of a slow disk is delayed, and for how long.
const SLOW_DISK: RareDelay = RareDelay { chance: 500_000, longest_ns: 30 * MILLI };

/// How long a read of the state takes during [`Fault::ReadsSlow`], in ns.
const SLOW_READ_NS: RangeInclusive<u64> = 0..=200 * MILLI;

/// Chance in a million that a split leaves the active sequencer behind, with a minority.
const LEFT_BEHIND_CHANCE: u64 = 400_000;

impl World {
    /// Chooses a fault, and injects it.
    pub(super) fn begin_fault(&mut self) {
        let Some(fault) = self.choose_fault() else { return };
        *self.counts.faults.entry(fault).or_default() += 1;
        self.add_to_trace(Traced::Fault, fault as usize);
        tracing::info!(?fault, "something fails");
        if !self.plan.has_one_cut {
            self.damage_values();
        }

        match fault {
            Fault::KillStorage => self.kill_member(Crash::Process),
            Fault::PowerOffStorage => self.kill_member(Crash::Power),
            Fault::PowerOffAllStorage => self.power_off(Self::is_storage),
            Fault::PowerOffAll => self.power_off(|_, _| true),
            Fault::KillEngine => self.kill_one_of(self.plan.engine_machines()),
            Fault::KillSequencer => self.kill_one_of(self.plan.sequencer_machines()),
            Fault::Takeover => self.take_over(),
            Fault::Pause => self.pause(),
            Fault::Split => self.split(),
            Fault::Storm => {
                let takeovers = 3 + u32::try_from(self.chaos.below(5)).unwrap_or(0);
                self.take_over_again(takeovers);
            }
            Fault::CutOneWay => {
                let (from, to) = self.choose_connected();
                self.cut_for_a_while(from, to);
                self.maybe_break_lanes(from, to);
            }
            Fault::CutBothWays => {
                let (one, other) = self.choose_connected();
                self.cut_for_a_while(one, other);
                self.cut_for_a_while(other, one);
                self.maybe_break_lanes(one, other);
            }
            Fault::CutLinks => self.cut_links(),
            Fault::Isolate => self.isolate(),
            Fault::BreakLanes => {
                let (one, other) = self.choose_connected();
                self.break_lanes(one, other);
            }
            Fault::DiskFails => self.degrade_disk(|disk| disk.fails = DISK_TROUBLE_CHANCE),
            Fault::DiskSlow => {
                self.degrade_disk(|disk| (disk.slow, disk.lags) = (SLOW_DISK, SLOW_DISK));
            }
            Fault::ReadsSlow => self.degrade_disk(|disk| disk.state_read_ns = SLOW_READ_NS),
            Fault::DiskFull => self.degrade_disk(|disk| disk.full = true),
            Fault::MetaFails => {
                self.env.meta.set_trouble(META_TROUBLE_CHANCE);
                self.end_later(FaultStep::HealMeta);
            }
            Fault::MetaUnreachable => self.cut_off_from_meta(),
            Fault::MetaFull => {
                self.env.meta.set_full(true);
                self.expect_problem("the metadata store");
                self.end_later(FaultStep::HealMeta);
            }
            Fault::EngineTwin => self.start_engine_twin(),
            Fault::SequencerTwin => self.start_sequencer_twin(),
            Fault::ClockJumps => self.disturb_clock(),
        }
    }

    /// Draws a fault of the plan. One with a higher weight is more likely.
    fn choose_fault(&mut self) -> Option<Fault> {
        let total: u64 = self.plan.faults.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.chaos.below(total);
        for (fault, weight) in &self.plan.faults {
            if drawn < *weight {
                return Some(*fault);
            }
            drawn -= weight;
        }
        None
    }

    /// Draws how long a fault lasts, in ns.
    fn duration(&mut self) -> u64 {
        self.chaos.skewed(MILLI / 10..=self.plan.lasts_ns)
    }

    /// Schedules the end of a fault that has begun now.
    fn end_later(&mut self, end: FaultStep) {
        let at = self.env.now() + self.duration();
        self.schedule(at, Event::FaultStep(end));
    }

    /// Carries out a later step of a fault.
    pub(super) fn continue_fault(&mut self, step: FaultStep) {
        match step {
            FaultStep::Heal { from, to } => self.env.net.heal(from, to),
            FaultStep::HealSplit { all_sequencers_die } => {
                if all_sequencers_die {
                    for sequencer in self.plan.sequencer_machines() {
                        self.kill(sequencer, Crash::Process);
                    }
                }
                self.env.net.heal_all();
            }
            FaultStep::RestartDeposed(deposed) => {
                if self.machine(deposed).is_up() {
                    self.machine(deposed).crash(Crash::Process);
                }
                let now = self.env.now();
                self.start_at(deposed, now + 1);
                let at = now + self.chaos.within(MILLI..=4 * MILLI);
                self.schedule(at, Event::FaultStep(FaultStep::TakeOver { left: 1 }));
            }
            FaultStep::TakeOver { left } => self.take_over_again(left),
            FaultStep::CutOff(machine) => {
                if self.has_faults() {
                    self.cut_off(machine);
                }
            }
            FaultStep::HealDisk(index) => {
                self.storage[index].drive().set_profile(self.plan.disk.clone());
            }
            FaultStep::HealMeta => self.heal_meta(),
        }
    }

    pub(super) fn heal_meta(&self) {
        self.env.meta.set_trouble(0);
        self.env.meta.set_full(false);
    }

    fn cut_off_from_meta(&mut self) {
        let until = self.env.now() + self.duration();
        let (place, index) =
            (self.chaos.index(self.size()), self.chaos.index(self.plan.sequencers));
        match self.storage_index(self.member(place)).filter(|_| self.chaos.chance(500_000)) {
            Some(member) => self.storage[member].cut_off_from_meta(until),
            None => self.sequencers[index].cut_off_from_meta(until),
        }
    }

    fn start_engine_twin(&mut self) {
        let (index, now) = (self.chaos.index(self.plan.engines), self.env.now());
        let noticed_at = now + self.duration();
        self.engines[index].start_twin(noticed_at);
        self.wake(self.plan.engine_machines().start + index, now);
    }

    fn start_sequencer_twin(&mut self) {
        let index = self.chaos.index(self.plan.sequencers);
        self.sequencers[index].start_twin();
        self.wake(self.plan.sequencer_machines().start + index, self.env.now());
    }

    /// Kills the process of a machine, or cuts its power, unless the machine is down. The process starts
    /// again after a while.
    pub(super) fn kill(&mut self, machine: usize, crash: Crash) {
        if self.machine(machine).is_up() {
            self.machine(machine).crash(crash);
            self.restart_later(machine);
        }
    }

    fn kill_member(&mut self, crash: Crash) {
        let place = self.chaos.index(self.size());
        self.kill(self.member(place), crash);
    }

    /// Ends the process of one of these machines.
    fn kill_one_of(&mut self, machines: Range<usize>) {
        let machine = machines.start + self.chaos.index(machines.len());
        self.kill(machine, Crash::Process);
    }

    /// Makes a standby take an epoch, whether another sequencer is active or not. The active one goes on for
    /// as long as it can.
    pub(super) fn take_over(&mut self) {
        let first = self.chaos.index(self.plan.sequencers);
        for index in (first..self.plan.sequencers).chain(0..first) {
            if self.sequencers[index].take_over() {
                return self.wake(self.plan.sequencer_machines().start + index, self.env.now());
            }
        }
    }

    /// Splits the machines into two groups that do not hear each other, and may make a standby take over.
    fn split(&mut self) {
        if self.chaos.chance(LEFT_BEHIND_CHANCE) && self.leave_active_behind() {
            return;
        }

        let groups: Vec<bool> = (0..self.paces.len()).map(|_| self.chaos.chance(500_000)).collect();
        let heals_at = self.env.now() + self.duration();
        self.cut_between(&groups);

        // If every sequencer dies when the groups reach each other again, the next one knows neither group's
        // log.
        let all_sequencers_die = self.chaos.chance(500_000);
        self.schedule(heals_at, Event::FaultStep(FaultStep::HealSplit { all_sequencers_die }));

        if self.chaos.chance(700_000) {
            self.take_over();
        }
    }

    /// Leaves the active sequencer behind with a minority of the members, and makes another sequencer take
    /// over. The group of the old sequencer has no quorum, so it commits nothing. But its log may grow longer
    /// than the one that the other group commits. Returns `false` if no sequencer is active.
    fn leave_active_behind(&mut self) -> bool {
        let first = self.chaos.index(self.plan.sequencers);
        let mut sequencers = (first..self.plan.sequencers).chain(0..first);
        let Some(active) = sequencers.find(|index| self.sequencers[*index].is_active()) else {
            return false;
        };

        // If there are several engines, all but one are left behind. A single engine is left behind, too.
        let engines = self.plan.engine_machines();
        let spared_engine = engines.start + self.chaos.index(engines.len());
        let storage = self.chaos.index(self.size());
        let mut is_left_behind = vec![false; self.paces.len()];
        is_left_behind[self.plan.sequencer_machines().start + active] = true;
        is_left_behind[engines.clone()].fill(true);
        is_left_behind[spared_engine] = engines.len() == 1;
        for next in 0..self.size() / 2 {
            is_left_behind[self.member((storage + next) % self.size())] =
                self.chaos.chance(800_000);
        }
        self.cut_between(&is_left_behind);
        self.take_over();

        let is_short = self.chaos.chance(500_000);
        let duration =
            if is_short { self.chaos.within(MILLI..=12 * MILLI) } else { self.duration() };
        let ends = [
            FaultStep::HealSplit { all_sequencers_die: false },
            FaultStep::HealSplit { all_sequencers_die: true },
            FaultStep::RestartDeposed(self.plan.sequencer_machines().start + active),
        ];
        let end = ends[self.chaos.index(ends.len())];
        self.schedule(self.env.now() + duration, Event::FaultStep(end));

        true
    }

    /// Cuts all machines whose group is `true` off from those whose group is `false`.
    fn cut_between(&mut self, groups: &[bool]) {
        for (one, group) in groups.iter().enumerate() {
            for (other, other_group) in groups.iter().enumerate() {
                if group != other_group {
                    let (from, to) = (self.machine(one).host(), self.machine(other).host());
                    self.env.net.cut(from, to);
                }
            }
        }
    }

    /// Kills the active sequencer, and makes another one take over while a minority of the members is cut
    /// off. This happens `left` times in a row.
    fn take_over_again(&mut self, left: u32) {
        self.env.net.heal_all();
        if left == 0 || !self.has_faults() {
            return;
        }

        let deaf = self.chaos.index(self.size());
        let minority = self.size() / 2;
        for next in 0..minority {
            self.cut_off(self.member((deaf + next) % self.size()));
        }
        let now = self.env.now();
        if self.chaos.chance(600_000) {
            // What the new sequencer writes is then on a minority alone.
            let other = (deaf + minority + self.chaos.index(self.size() - minority)) % self.size();
            let at = now + self.chaos.within(MILLI / 2..=8 * MILLI);
            self.schedule(at, Event::FaultStep(FaultStep::CutOff(self.member(other))));
        }

        if let Some(next) =
            (0..self.plan.sequencers).find(|index| self.sequencers[*index].take_over())
        {
            self.wake(self.plan.sequencer_machines().start + next, now);
            let old = self.plan.sequencer_machines().start + (next + 1) % self.plan.sequencers;
            if self.machine(old).is_up() {
                self.machine(old).crash(Crash::Process);
            }
            self.start_at(old, now + 1);
        }

        let at = now + self.chaos.within(MILLI / 2..=12 * MILLI);
        self.schedule(at, Event::FaultStep(FaultStep::TakeOver { left: left - 1 }));
    }

    /// Cuts a machine off from all others, in both directions, until the whole network is healed.
    pub(super) fn cut_off(&mut self, machine: usize) {
        let host = self.machine(machine).host();
        for other in (0..self.paces.len()).filter(|other| *other != machine) {
            let other = self.machine(other).host();
            self.env.net.cut(host, other);
            self.env.net.cut(other, host);
        }
    }

    /// Stops a machine for a while. It then does what it would have done meanwhile.
    fn pause(&mut self) {
        let machine = self.chaos.index(self.paces.len());
        let until = self.env.now() + self.duration();
        self.paces[machine].paused_until = until;
        self.wake(machine, until);
    }

    /// Chooses two machines that may have a lane between them. The first one is a member or a sequencer,
    /// because engines have no lanes to each other.
    fn choose_connected(&mut self) -> (Host, Host) {
        let machines = self.paces.len();
        let chosen = self.chaos.index(self.plan.engine_machines().start);
        let one =
            if chosen < self.plan.members { self.member(chosen % self.size()) } else { chosen };
        let other = (one + 1 + self.chaos.index(machines - 1)) % machines;
        (self.machine(one).host(), self.machine(other).host())
    }

    /// Cuts one machine off from all others for a while, in one direction, in both or in none.
    fn isolate(&mut self) {
        let (isolated, peer) = self.choose_connected();
        let (is_deaf, is_mute) = (self.chaos.chance(700_000), self.chaos.chance(700_000));
        for machine in 0..self.paces.len() {
            let other = self.machine(machine).host();
            if other == isolated {
                continue;
            }
            if is_deaf {
                self.cut_for_a_while(other, isolated);
            }
            if is_mute {
                self.cut_for_a_while(isolated, other);
            }
        }
        self.maybe_break_lanes(isolated, peer);
    }

    pub(super) fn cut_for_a_while(&mut self, from: Host, to: Host) {
        self.env.net.cut(from, to);
        self.end_later(FaultStep::Heal { from, to });
    }

    /// Sometimes breaks the lanes between two machines, as a peer does after a timeout.
    pub(super) fn maybe_break_lanes(&mut self, one: Host, other: Host) {
        if self.chaos.chance(300_000) {
            self.break_lanes(one, other);
        }
    }

    fn break_lanes(&mut self, one: Host, other: Host) {
        let notice_ns = self.duration();
        self.env.net.break_between(one, other, notice_ns);
    }

    /// Makes the disk of a member behave worse than usual for a while. `change` makes the usual profile
    /// worse.
    fn degrade_disk(&mut self, change: impl Fn(&mut DiskProfile)) {
        let place = self.chaos.index(self.size());
        let mut profile = self.plan.disk.clone();
        change(&mut profile);

        let Some(index) = self.storage_index(self.member(place)) else { return };
        self.storage[index].drive().set_profile(profile);
        self.end_later(FaultStep::HealDisk(index));
    }
}
