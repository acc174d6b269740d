//! Checks that a cluster goes on in spite of [troubles](super::troubles), and that its status is true.

use super::clocks::is_difference;
use super::troubles::Trouble;
use super::{Event, Phase, World};
use crate::host::engine::{EngineHost, EngineTrouble};
use crate::time::SECOND;

/// The time between two looks at the cluster, in ns.
const LOOK_EVERY_NS: u64 = SECOND;

/// Clients begin new calls for this long after the troubles have begun, in ns.
const CLIENTS_FOR_NS: u64 = 8 * SECOND;

/// The status has to explain what stands still for this long, in ns.
const STANDSTILL_NS: u64 = 30 * SECOND;

/// Cuts may cause at most this many takeovers in a cluster that can work.
const TAKEOVERS_MAX: u64 = 4;

/// Each sentence that blames a node has one of these phrases.
const BLAMES: [&str; 4] = ["storage node ", "sequencer", "cannot commit", "cannot start"];

const GOES_ON: &str =
    "with a sound sequencer, engine and quorum, all calls end and the log is trimmed";
const NAMED: &str = "the status names the node and the cause of what stands still";
const NO_BLAME: &str = "without faults, the status names no node";
const EVICTS_NOBODY: &str = "a trouble that all engines share evicts nobody";
const STANDS_ASIDE: &str = "an engine with a trouble of its own is not ready";
const DECLINES: &str = "an engine does not stand aside for a program, or for a kill";
const SETTLES: &str = "sequencers do not depose each other for their engines";

/// The troubles of a run, and how the cluster has got on since they began.
pub(super) struct Progress {
    troubles: Vec<Trouble>,
    began_at: u64,
    epochs_before: u64,
    /// The machine of a member that has joined when the troubles began.
    new_member: Option<usize>,
    replies: Counter,
    trimmed: Counter,
}

/// A number that has to grow.
#[derive(Clone, Copy)]
struct Counter {
    value: u64,
    moved_at: u64,
}

impl Counter {
    /// Notes the present value. Returns whether it stands still.
    fn note(&mut self, now: u64, value: u64, is_done: bool) -> bool {
        if value != self.value || is_done {
            *self = Self { value, moved_at: now };
        }
        now - self.moved_at >= STANDSTILL_NS
    }
}

impl World {
    /// Begins the troubles, or looks at what has become of them. They end once they can show no more.
    pub(super) fn look_at_progress(&mut self) {
        let now = self.env.now();
        let mut progress = self.progress.take().unwrap_or_else(|| self.begin_troubles());
        if now >= progress.began_at + CLIENTS_FOR_NS {
            self.work.stop();
        }

        if self.judge_progress(&mut progress) {
            self.judge_outcome(&progress);
            self.phase = Phase::Faults { until: now };
            if self.plan.replacements > 0 {
                self.schedule(now, Event::Replace);
            }
            progress.troubles.into_iter().for_each(|trouble| self.end_trouble(trouble));
        } else {
            self.progress = Some(progress);
            self.schedule(now + LOOK_EVERY_NS, Event::Progress);
        }
    }

    fn begin_troubles(&mut self) -> Progress {
        self.judge_no_blame();
        let causes = 0..self.plan.lasting_faults.unwrap_or(0);
        let new_member = self.replace_calmly();
        let troubles: Vec<_> = match new_member {
            Some(new) => self.draw_troubles_of_copy(new),
            None => causes.flat_map(|_| self.draw_troubles()).collect(),
        };
        tracing::info!(?troubles, "faults begin, and stay");
        troubles.iter().for_each(|trouble| self.begin_trouble(*trouble));
        // Beside a member with another trouble, damage would leave no sound quorum.
        if !troubles.is_empty() && troubles.iter().all(|it| matches!(it, Trouble::Engine(..))) {
            self.damage_values();
        }
        self.counts.lasting += u64::from(!troubles.is_empty());

        let (began_at, epochs_before) = (self.env.now(), self.epochs());
        let counter = Counter { value: 0, moved_at: began_at };
        Progress {
            troubles,
            began_at,
            epochs_before,
            new_member,
            replies: counter,
            trimmed: counter,
        }
    }

    /// Returns whether the troubles can show no more.
    fn judge_progress(&mut self, progress: &mut Progress) -> bool {
        let (now, history) = (self.env.now(), self.work.history());
        let start = history.borrow().counts().trimmed;
        let is_trimmed = start >= history.borrow().last_non_safe_point().prev().0;
        let have_ended = self.work.unfinished() == 0;
        let stands_still = progress.replies.note(now, self.work.instances(), have_ended)
            | progress.trimmed.note(now, start, is_trimmed);

        let Progress { troubles, began_at, .. } = &*progress;
        self.judge_no_false_alarm();
        if troubles.is_empty() {
            self.judge_no_blame();
        }
        let is_of_programs =
            |it: &Trouble| matches!(it, Trouble::Engine(_, it) if it.is_of_programs());
        if troubles.iter().all(is_of_programs)
            && self.problems().iter().any(|it| it.contains("cannot start functions"))
        {
            self.report(DECLINES, troubles);
        }
        // The state is small, so a copy that takes this long stands still.
        let copy_stands_still = now >= began_at + STANDSTILL_NS
            && progress.new_member.is_some_and(|new| !self.has_state(new));
        if stands_still || copy_stands_still {
            let is_cause = |it: &String| troubles.iter().any(|trouble| self.names(it, *trouble));
            if !self.problems().iter().any(is_cause) {
                self.report(NAMED, troubles);
            }
            if !self.can_work(troubles) {
                self.counts.standstills += 1;
                return true;
            }
        }

        // Some wrong rules show only after a while, also in an idle cluster.
        if have_ended && is_trimmed && now >= began_at + STANDSTILL_NS {
            return true;
        }
        let is_late = now + LOOK_EVERY_NS >= began_at + self.plan.faults_ns;
        if is_late && self.can_work(troubles) {
            self.report(GOES_ON, troubles);
        }
        is_late
    }

    /// Judges what the troubles have done to engines and sequencers.
    fn judge_outcome(&self, Progress { troubles, epochs_before, .. }: &Progress) {
        let is_read_only = |it| troubles.contains(&Trouble::Engine(it, EngineTrouble::ReadOnly));
        let is_shared = |trouble: &Trouble| match trouble {
            Trouble::Disk(..) => true,
            Trouble::Engine(_, EngineTrouble::ReadOnly) => {
                self.plan.engine_machines().all(is_read_only)
            }
            Trouble::Engine(..) | Trouble::Cut { .. } => false,
        };
        if troubles.iter().all(is_shared) && self.work.history().borrow().counts().evictions > 0 {
            self.report(EVICTS_NOBODY, troubles);
        }

        if troubles.is_empty() && self.plan.replacements == 0 {
            self.judge_differences_named();
        }
        if !self.can_work(troubles) {
            return;
        }
        if self
            .engines
            .iter()
            .any(|it| it.trouble() == Some(EngineTrouble::ReadOnly) && it.is_ready())
        {
            self.report(STANDS_ASIDE, troubles);
        }
        let takeovers_max = if self.cuts_only_some_engines(troubles) { 0 } else { TAKEOVERS_MAX };
        if self.epochs() - epochs_before > takeovers_max {
            self.report(SETTLES, troubles);
        }
    }

    /// Whether the troubles only cut engines from sequencers, and spare one engine.
    fn cuts_only_some_engines(&self, troubles: &[Trouble]) -> bool {
        let (sequencers, mut engines) =
            (self.plan.sequencer_machines(), self.plan.engine_machines());
        let engine_of = |trouble: &Trouble| {
            let Trouble::Cut { from, to } = *trouble else { return None };
            // Engines have higher numbers than sequencers.
            let (sequencer, engine) = (from.min(to), from.max(to));
            (sequencers.contains(&sequencer) && engines.contains(&engine)).then_some(engine)
        };
        let cut: Option<Vec<_>> = troubles.iter().map(engine_of).collect();
        cut.is_some_and(|cut| !cut.is_empty() && engines.any(|engine| !cut.contains(&engine)))
    }

    fn judge_no_blame(&self) {
        if self.blames_a_node() {
            self.report(NO_BLAME, &[]);
        }
    }

    /// Whether all engines are ready again after troubles, and blame no node.
    pub(super) fn are_troubles_over(&self) -> bool {
        self.plan.lasting_faults.is_none()
            || self.engines.iter().all(EngineHost::is_ready) && !self.blames_a_node()
    }

    fn blames_a_node(&self) -> bool {
        let blames = |it: &String| BLAMES.iter().any(|phrase| it.contains(phrase));
        self.problems().iter().any(|it| blames(it) && !is_difference(it))
    }

    /// The problems of all engines, as the status has them.
    pub(super) fn problems(&self) -> Vec<String> {
        self.engines.iter().flat_map(EngineHost::problems).collect()
    }

    fn report(&self, rule: &'static str, troubles: &[Trouble]) {
        let what = format!("{troubles:?}; {}; {}", self.describe(), self.work.describe());
        self.env.judge.report(self.env.now(), rule, what);
    }
}
