//! Clocks and settings that differ between nodes, and what the status has to say about them.

use halfmoon_wire::SeqNum;

use super::{Event, World};
use crate::disk::Crash;
use crate::host::sequencer::SequencerHost;
use crate::plan::{Clocks, OddSetting, Plan};
use crate::random::{Concern, Random};
use crate::time::{DAY, MILLI, RIGHT_WITHIN_NS, SECOND, WallClock};

/// About this many times in a run, a clock is disturbed besides the other faults.
const DISTURBANCES: u64 = 6;

/// The status has to name a clock that is this far off, in ns.
const FAR_OFF_NS: u64 = 3 * SECOND;

/// A clock that is this far behind may begin the time while a member is missing, in ns.
const NEARLY_RIGHT_NS: u64 = 60 * SECOND;

/// All machines are back this long after the faults, in ns.
const BACK_AFTER_NS: u64 = 3 * SECOND;

const NAMED: &str = "the status names the clocks and the settings that differ, and no others";

/// The wall clocks of all machines.
pub(super) struct WallClocks {
    random: Random,
    machines: Vec<Machine>,
    /// How far all clocks have jumped ahead of the true time, in ns.
    ahead_ns: i64,
}

struct Machine {
    /// The words by which the status names the node.
    name: String,
    clock: WallClock,
    /// The clock's error while it counts as right, in ns.
    usual_ns: i64,
    may: MayBe,
}

/// How wrong a clock may be in a run in which the log has to keep the true time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MayBe {
    Right,
    /// Together, such clocks are no quorum.
    Anything,
    /// The clock may be weeks behind for a while. No other one agrees with it then.
    Alone,
}

/// Whether a problem in a status is about clocks or settings.
pub(super) fn is_difference(problem: &str) -> bool {
    problem.contains("clock") || problem.contains(" differ in ")
}

/// How far the time of the log may be behind the right clocks, in ns. `begins_without_clock`: the clock of a
/// member is weeks off before the log has a record, so only the two others can tell the time.
fn lag_ns(plan: &Plan, begins_without_clock: bool) -> u64 {
    if plan.clocks != Clocks::SomeWrong {
        return 0;
    }
    // Without agreement, the time stands still while all members are down.
    let down_ns =
        if plan.faults.is_empty() { 0 } else { plan.faults_ns + plan.lasts_ns + 2 * SECOND };
    let may_lack_clock = plan.members == 1 || plan.replacements > 0 || plan.snapshots.is_some();
    down_ns + if may_lack_clock || begins_without_clock { NEARLY_RIGHT_NS } else { 0 }
}

impl WallClocks {
    pub(super) fn new(seed: u64) -> Self {
        let random = Random::new(seed, Concern::Clock, u64::MAX - 2);
        Self { random, machines: Vec::new(), ahead_ns: 0 }
    }

    /// Makes the clock of the next machine, which has a node of this role. Clocks that are right differ by
    /// less than the tolerance.
    pub(super) fn add(&mut self, role: &str, node: u32) -> WallClock {
        let most_ns = [MILLI, MILLI, 20 * MILLI, RIGHT_WITHIN_NS][self.random.index(4)];
        let usual_ns = self.random.below(2 * most_ns).cast_signed() - most_ns.cast_signed();
        let clock = WallClock::default();
        clock.set(0, usual_ns, 0);
        let name = format!("{role} {node}");
        self.machines.push(Machine { name, clock: clock.clone(), usual_ns, may: MayBe::Right });
        clock
    }

    /// Puts each clock off by up to this much more, for good.
    fn spread(&mut self, spread_ns: u64) {
        for machine in &mut self.machines {
            machine.usual_ns +=
                self.random.below(2 * spread_ns).cast_signed() - spread_ns.cast_signed();
        }
        self.set_all(0, 0);
    }

    /// Chooses the clocks that may be wrong. Those of the storage nodes were added first.
    fn choose_wrong(&mut self, plan: &Plan, storage_nodes: usize) {
        let (storage, others) = self.machines.split_at_mut(storage_nodes);
        let are_some_wrong = plan.clocks == Clocks::SomeWrong;
        let loses_agreement =
            self.random.chance(300_000) && are_some_wrong && plan.lasting_faults.is_none();
        let first = self.random.index(plan.members);
        for (index, machine) in storage.iter_mut().enumerate() {
            let place = (index + storage_nodes - first) % storage_nodes;
            if place < (plan.fewest_members() - 1) / 2 {
                machine.may = MayBe::Anything;
            } else if loses_agreement {
                machine.may = MayBe::Alone;
            }
        }
        others
            .iter_mut()
            .filter(|_| are_some_wrong)
            .for_each(|machine| machine.may = MayBe::Anything);
    }

    /// Lets the clock with this index step, drift, or be right again.
    /// Returns whether no other clock can agree with it now.
    fn disturb(&mut self, index: usize, now: u64) -> bool {
        let (Machine { clock, usual_ns, may, .. }, random) =
            (&self.machines[index], &mut self.random);
        let sign = [-1, 1][random.index(2)];
        let (error_ns, drift_ppm) = match (*may, random.below(8)) {
            (MayBe::Right, _) | (_, 0 | 1) => (*usual_ns, 0),
            (MayBe::Alone, _) => (-((10 + index as u64) * DAY).cast_signed(), 0),
            (MayBe::Anything, 2) => (*usual_ns, sign * random.skewed(100..=900_000).cast_signed()),
            (MayBe::Anything, 3) => (sign * random.below(2 * SECOND).cast_signed(), 0),
            (MayBe::Anything, 4) => (sign * random.below(100 * SECOND).cast_signed(), 0),
            (MayBe::Anything, _) => (sign * (2 * DAY).cast_signed(), 0),
        };
        tracing::debug!(index, error_ns, drift_ppm, "a clock is set");
        clock.set(now, error_ns, drift_ppm);
        *may == MayBe::Alone && error_ns != *usual_ns
    }

    /// Sets all clocks ahead of the true time by this much. Those that may be anything stay far off.
    fn set_all(&mut self, now: u64, ahead_ns: i64) {
        self.ahead_ns = ahead_ns;
        for Machine { clock, usual_ns, may, .. } in &self.machines {
            let off_ns = match may {
                MayBe::Anything => [-2, 2][self.random.index(2)] * DAY.cast_signed(),
                MayBe::Right | MayBe::Alone => 0,
            };
            clock.set(now, usual_ns + ahead_ns + off_ns, 0);
        }
    }
}

impl World {
    /// Gives the nodes the clocks and the settings with which they start.
    pub(super) fn begin_clocks(&mut self) {
        let (plan, clocks) = (&self.plan, &mut self.clocks);
        if plan.spread_ns > 0 {
            clocks.spread(plan.spread_ns);
        }
        let mut is_one_alone = false;
        match plan.clocks {
            Clocks::SomeWrong => {
                clocks.choose_wrong(plan, self.storage.len());
                // A new cluster without agreement waits, so that its run shows little else.
                let may_disagree = clocks.random.chance(200_000);
                for index in 0..clocks.machines.len() {
                    if may_disagree
                        || clocks.machines[index].may == MayBe::Anything && plan.members > 1
                    {
                        is_one_alone |= clocks.disturb(index, 0);
                    }
                }
            }
            Clocks::AllJump if plan.spread_ns > 0 => {
                clocks.choose_wrong(plan, self.storage.len());
                clocks.set_all(0, 0);
            }
            Clocks::AllJump | Clocks::Right => {}
        }
        if plan.clocks != Clocks::AllJump {
            self.expect_true_time(is_one_alone);
        }

        if let Some(OddSetting::OfMinority { keep_ns }) = self.plan.odd_setting {
            let first = self.clocks.random.index(self.plan.members);
            for next in 0..(self.plan.fewest_members() - 1) / 2 {
                self.storage[(first + next) % self.plan.members].set_keep_results(keep_ns);
            }
        }
        if self.plan.lasting_faults.is_none() {
            self.schedule_disturbance(self.plan.settle_ns);
        }
        if let Some(OddSetting::Raised { .. }) = self.plan.odd_setting {
            let after_ns = self.clocks.random.below(self.plan.faults_ns);
            self.schedule(self.plan.settle_ns + after_ns, Event::RaiseSetting);
        }
    }

    fn expect_true_time(&self, begins_without_clock: bool) {
        let lag_ns = lag_ns(&self.plan, begins_without_clock);
        self.work.history().borrow_mut().expect_true_time(self.plan.spread_ns, lag_ns);
    }

    fn schedule_disturbance(&mut self, after: u64) {
        let pause_ns = self.clocks.random.below(2 * self.plan.faults_ns / DISTURBANCES);
        self.schedule(after + pause_ns + 1, Event::Clock);
    }

    /// Disturbs a clock, and plans the next time.
    pub(super) fn continue_clocks(&mut self) {
        if self.has_faults() && self.plan.clocks != Clocks::Right {
            self.disturb_clock();
            self.schedule_disturbance(self.env.now());
        }
    }

    /// Does to the clocks what the plan allows.
    pub(super) fn disturb_clock(&mut self) {
        let (clocks, now) = (&mut self.clocks, self.env.now());
        match self.plan.clocks {
            Clocks::Right => {}
            Clocks::SomeWrong => {
                let index = clocks.random.index(clocks.machines.len());
                if clocks.disturb(index, now) && self.work.history().borrow().end() == SeqNum::ZERO
                {
                    self.expect_true_time(true);
                }
            }
            Clocks::AllJump => {
                let ahead_ns = clocks.random.below(self.plan.jumps_ns);
                clocks.set_all(now, ahead_ns.cast_signed());
            }
        }
    }

    /// Restarts the members with a longer time for results.
    pub(super) fn raise_setting(&mut self) {
        let Some(OddSetting::Raised { keep_ns }) = self.plan.odd_setting else { return };
        self.storage.iter_mut().for_each(|storage| storage.set_keep_results(keep_ns));
        if self.has_faults() {
            (0..self.size()).for_each(|place| self.kill(self.member(place), Crash::Process));
        }
    }

    /// Lets the clocks agree again. Those that are no quorum stay wrong.
    pub(super) fn end_clock_faults(&mut self) {
        let (now, machines) = (self.env.now(), &self.clocks.machines);
        for Machine { clock, usual_ns, may, .. } in machines {
            if *may == MayBe::Alone || *may == MayBe::Anything && self.plan.members == 1 {
                clock.set(now, *usual_ns, 0);
            }
        }

        // In such runs, roots sleep while clocks jump. They would wait for seconds for a late clock.
        if self.plan.clocks == Clocks::AllJump && !self.plan.features.is_empty() {
            let true_ns = WallClock::true_ns(now);
            let logged_ns = self.work.time_ns().cast_signed() - true_ns.cast_signed();
            let ahead_ns = self.clocks.ahead_ns.max(logged_ns) + self.plan.spread_ns.cast_signed();
            self.clocks.set_all(now, ahead_ns);
        }
    }

    /// Sets the wrong clocks, as an operator does if a sequencer asks for that. That must be necessary only
    /// if a member does not come back. The faults have ended at `calm_since`.
    pub(super) fn end_wait_for_clocks(&mut self, calm_since: u64) {
        let now = self.env.now();
        if now >= calm_since + BACK_AFTER_NS
            && self.sequencers.iter().any(SequencerHost::waits_for_clocks)
            && self.members().any(|member| !member.serves())
        {
            self.clocks.machines.iter_mut().for_each(|machine| machine.may = MayBe::Right);
            self.clocks.set_all(now, self.clocks.ahead_ns);
        }
    }

    /// The problems of all engines that are about clocks or settings.
    fn differences(&self) -> Vec<String> {
        let mut problems = self.problems();
        problems.retain(|problem| is_difference(problem));
        problems
    }

    /// Checks that the status names no clock and no setting in a run in which none differs.
    pub(super) fn judge_no_false_alarm(&self) {
        if self.plan.clocks == Clocks::Right
            && self.plan.odd_setting.is_none()
            && let Some(problem) = self.differences().pop()
        {
            self.env.judge.report(self.env.now(), NAMED, problem);
        }
    }

    /// Checks that the status names what differs. Nothing else has failed for a long time.
    pub(super) fn judge_differences_named(&self) {
        let (now, problems) = (self.env.now(), self.differences());
        let is_said = |words: &str| problems.iter().any(|problem| problem.contains(words));
        let is_far_off = |it: &&Machine| {
            let at = now - 10 * SECOND;
            it.clock.time_ns(at).abs_diff(WallClock::true_ns(at)) > FAR_OFF_NS + self.plan.spread_ns
        };

        let (storage, others) = self.clocks.machines.split_at(self.storage.len());
        let in_use = storage[..self.plan.members].iter().chain(others);
        let clocks = in_use.filter(is_far_off).map(|it| format!("the clock of {} is", it.name));
        let setting = self.plan.odd_setting.map(|_| "differ in keep_results_s".to_owned());
        if let Some(words) = clocks.chain(setting).find(|words| !is_said(words)) {
            self.env.judge.report(now, NAMED, format!("{problems:?} lacks {words:?}"));
        }
    }
}
