//! The phases of a run. At first, things fail. Then nothing fails, everything has to end, and the log has to
//! be trimmed. At the end, all machines lose power, and everything that was ever seen has to be seen again.

use std::fmt::Write as _;

use super::{Phase, Traced, World};
use crate::check::stores;
use crate::disk::{Crash, DiskProfile};
use crate::host::Machine;
use crate::host::engine::EngineHost;
use crate::host::storage::StorageHost;
use crate::time::MILLI;

/// What is stored is checked at most this many times. If one check takes longer than its share of the time,
/// another one begins. The engine that did the first one may have ended.
const CHECKS_MAX: u64 = 12;

const ENDS: &str = "once nothing fails any more, everything that was begun ends";
const SURVIVES_POWER_LOSS: &str =
    "after a loss of power everywhere, everything that was seen is seen again";

impl World {
    /// Begins the next phase, if this one is over.
    pub(super) fn advance_phase(&mut self) {
        let now = self.env.now();
        match self.phase {
            Phase::Faults { until } if now >= until => self.end_faults(),
            Phase::Faults { .. } | Phase::Over => {}
            Phase::Calm { until } => self.advance_calm(until),
            Phase::Recovery { until, upto, next_check_at } => {
                self.end_wait_for_clocks(until - self.plan.calm_ns);
                self.advance_recovery(upto, next_check_at);
                if self.phase != Phase::Over && now >= until {
                    let what = format!("the log reached {upto}; {}", self.describe());
                    self.env.judge.report(now, SURVIVES_POWER_LOSS, what);
                }
            }
        }
    }

    /// Ends all faults, and brings back the machines that are down.
    fn end_faults(&mut self) {
        let now = self.env.now();
        self.phase = Phase::Calm { until: now + self.plan.calm_ns };
        self.counts.trims_during_faults = self.work.history().borrow().counts().trims;
        self.judge_cut();
        self.judge_story();
        self.work.stop();
        self.heal_all();
        self.judge_no_false_alarm();
        self.end_clock_faults();

        for machine in 0..self.paces.len() {
            self.paces[machine].paused_until = 0;
            if self.machine(machine).is_up() {
                self.wake(machine, now);
            } else {
                self.start_at(machine, now + MILLI);
            }
        }
    }

    /// Cuts the power everywhere once everything has ended. Reports a violation if that takes too long.
    fn advance_calm(&mut self, until: u64) {
        self.end_wait_for_clocks(until - self.plan.calm_ns);
        let are_members_settled = self.are_replacements_done() && self.are_snapshots_done();
        let has_ended = self.work.running() == 0 && are_members_settled && self.is_collected();
        if has_ended && self.are_troubles_over() && self.are_values_mended() {
            self.judge_stores();
            return self.power_off_everything();
        }

        let now = self.env.now();
        if now < until {
            return;
        }

        let running = self.work.describe();
        let copying = if self.are_replacements_done() {
            ""
        } else {
            "; a member still copies or refills the state"
        };
        let collected: Vec<_> = self.members().map(StorageHost::collected).collect();
        let machines = self.describe();
        let what =
            format!("{running}{copying}; the log is trimmed up to {collected:?}; {machines}");
        self.env.judge.report(now, ENDS, what);
    }

    fn power_off_everything(&mut self) {
        let until = self.env.now() + self.plan.calm_ns;
        let upto = self.work.history().borrow().end().0;
        self.phase = Phase::Recovery { until, upto, next_check_at: 0 };
        self.power_off(|_, _| true);
    }

    /// Waits until all engines have applied the log up to `upto` again, and then checks what is stored. The
    /// run is over after that check.
    fn advance_recovery(&mut self, upto: u64, next_check_at: u64) {
        let sees_log =
            |engine: &EngineHost| engine.applied().is_some_and(|applied| applied.0 >= upto);
        if !self.engines.iter().all(sees_log) {
            return;
        }

        let now = self.env.now();
        if self.work.is_verified() {
            self.judge_stores();
            self.phase = Phase::Over;
        } else if now >= next_check_at {
            if let Phase::Recovery { next_check_at, .. } = &mut self.phase {
                *next_check_at = now + self.plan.calm_ns / CHECKS_MAX;
            }
            self.engines[0].verify();
        }
    }

    /// The storage nodes that are members now.
    pub(super) fn members(&self) -> impl Iterator<Item = &StorageHost> {
        let indexes =
            (0..self.size()).filter_map(move |place| self.storage_index(self.member(place)));
        indexes.map(move |index| &self.storage[index])
    }

    /// Whether every member has folded and trimmed the log up to its end. Safe points at the end do not
    /// count, because the sequencer writes no further safe point for them alone.
    ///
    /// The last record counts once any member has folded it, because another one may have copied its writes.
    fn is_collected(&self) -> bool {
        let last = self.work.history().borrow().last_non_safe_point();
        let is_folded = self.members().any(|member| member.folded() >= last);
        let upto = if is_folded { last } else { last.prev() };
        self.members().all(|member| member.collected() >= upto)
    }

    /// Compares what the members have folded with the log.
    fn judge_stores(&self) {
        let history = self.work.history();
        let drives: Vec<_> = self.members().map(|member| (member.node(), member.drive())).collect();
        stores::judge(&history.borrow(), &drives, &self.env.judge, self.env.now());
    }

    /// Ends everything that a fault has done to the network, the metadata store and the disks.
    fn heal_all(&mut self) {
        self.env.net.heal_all();
        self.heal_meta();
        for storage in &mut self.storage {
            storage.cut_off_from_meta(0);
            storage.drive().set_profile(DiskProfile { fails: 0, ..self.plan.disk.clone() });
        }
        for sequencer in &mut self.sequencers {
            sequencer.cut_off_from_meta(0);
        }
    }

    /// Cuts the power of all machines that `is_hit` selects, at the same moment. They come back one by one.
    pub(super) fn power_off(&mut self, is_hit: impl Fn(&Self, usize) -> bool) {
        for machine in 0..self.paces.len() {
            if is_hit(self, machine) && self.machine(machine).is_up() {
                self.machine(machine).crash(Crash::Power);
                self.add_to_trace(Traced::PowerOff, machine);
                self.restart_later(machine);
            }
        }
    }

    /// Describes the state of all machines, for the report of a violation.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        for storage in &self.storage {
            write!(text, "storage up {}; ", storage.is_up()).ok();
        }
        for sequencer in &self.sequencers {
            write!(text, "sequencer {}; ", sequencer.describe()).ok();
        }
        for engine in &self.engines {
            write!(text, "engine at {:?}; ", engine.applied().map(|seq| seq.0)).ok();
        }
        write!(text, "the status says {:?}", self.problems()).ok();
        text
    }
}
