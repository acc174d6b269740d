//! Reads the clocks and the settings of the other nodes. [`halfmoon_order::clock`] makes the time of the log
//! from them, and [`halfmoon_order::comparison`] names those that differ.

use halfmoon_order::clock::{LogClock, Now, Reading};
use halfmoon_order::comparison::{Comparison, NodeReport, describe_wait};
use halfmoon_order::retention::KeepSettings;
use halfmoon_transport::LaneId;
use halfmoon_wire::health::{Health, Probe, ProbeAnswer};
use halfmoon_wire::limits::CLOCK_TOLERANCE_NS;
use halfmoon_wire::{Message, NodeId, Role as WireRole};

use super::{Core, HeldEpoch, Phase};

/// What the sequencer that holds an epoch knows of clocks and settings.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    pub(super) log: LogClock,
    pub(super) keep: KeepSettings,
    /// The answers of this turn. They may have come after the turn's time was read, so the next turn judges
    /// them.
    answers: Vec<(LaneId, ProbeAnswer)>,
    /// This machine's clocks after their last step.
    own: Now,
    comparison: Comparison,
    /// The nodes at the last comparison.
    pub(super) reports: Vec<NodeReport>,
    /// What that comparison has found.
    pub(super) problems: Vec<String>,
}

impl Clocks {
    /// Begins an epoch with these members.
    pub(super) fn new(members: &[NodeId]) -> Self {
        Self { log: LogClock::new(members), keep: KeepSettings::new(members), ..Self::default() }
    }

    /// Whether answers wait for the next turn.
    pub(super) const fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    /// Keeps these problems for the status, and logs those that are new.
    fn note_problems(&mut self, problems: Vec<String>) {
        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            tracing::warn!("{problem}");
        }
        if problems.is_empty() && !self.problems.is_empty() {
            tracing::info!("the clocks and the settings of all nodes agree again");
        }
        self.problems = problems;
    }
}

impl Core {
    /// Finds the time of the log for this turn.
    pub(super) fn keep_time(&mut self, now: Now) {
        if self.stage.held().is_some_and(|held| held.clocks.has_answers()) {
            self.judge_answers(now);
        }
        let Some(HeldEpoch { clocks, phase: Phase::Open(open), .. }) = self.stage.held_mut() else {
            return;
        };
        open.time_ns = clocks.log.time_ns(now.mono_ns).unwrap_or(open.time_ns);
        open.doubt = open.doubt.then(clocks.log.doubt_ns() > 0);

        // If this clock has stepped, all machines may have slept. The log must not lag for long then.
        if clocks.own.run_on_to(now.mono_ns).abs_diff(now.wall_ns) > CLOCK_TOLERANCE_NS {
            clocks.own = now;
            self.probe_all(now, WireRole::Storage);
        }
    }

    #[cold]
    fn judge_answers(&mut self, now: Now) {
        let Some(HeldEpoch { clocks, phase, .. }) = self.stage.held_mut() else { return };
        for (lane, answer) in std::mem::take(&mut clocks.answers) {
            let Some(peer) = self.peers.find_mut(lane) else { continue };
            let ProbeAnswer { asked_ns, clock_ns, log_time_ns, keep_results_ns, .. } = answer;
            let reading = Reading { asked_ns, heard_ns: now.mono_ns, clock_ns };
            if peer.role == WireRole::Storage {
                clocks.log.note_reading(peer.node, reading, log_time_ns);
                clocks.keep.note(peer.node, keep_results_ns);
                clocks.log.adjust(now);
            }

            let wall_ns = clocks.log.time_ns(now.mono_ns);
            let ahead_ns = wall_ns.map_or(0, |wall_ns| reading.ahead_of(Now { wall_ns, ..now }));
            peer.note_report(ahead_ns, answer.settings);
        }

        if let Phase::Open(open) = phase {
            open.keep_ns = clocks.keep.agreed_ns();
        }
    }

    /// Asks a member or a standby for its clock. A member's answer also shows that it is there.
    pub(super) fn probe(&mut self, now: Now, lane: LaneId) {
        let Some((held, peer)) = self.stage.held().zip(self.peers.find_mut(lane)) else { return };
        let (epoch, log_time_ns) = (held.epoch, held.clocks.log.time_ns(now.mono_ns));
        let probe = Probe { epoch, asked_ns: now.mono_ns, log_time_ns };
        peer.outbox.push(&Message::Health(Health::Probe(probe)));
    }

    /// Probes all peers with this role.
    pub(super) fn probe_all(&mut self, now: Now, role: WireRole) {
        for index in 0..self.peers.lanes().len() {
            let lane = self.peers.lanes()[index];
            if self.peers.find(lane).is_some_and(|peer| peer.role == role) {
                self.probe(now, lane);
            }
        }
    }

    /// Notes the answer to a probe, unless that was of another epoch.
    pub(super) fn note_probe_answer(&mut self, lane: LaneId, answer: &ProbeAnswer) {
        if let Some(held) = self.stage.held_mut().filter(|held| held.epoch == answer.epoch) {
            held.clocks.answers.push((lane, answer.clone()));
        }
    }

    /// Tells the active sequencer the clock and the settings of this standby.
    pub(super) fn answer_probe(&mut self, now: Now, lane: LaneId, probe: Probe) {
        let answer = ProbeAnswer {
            epoch: probe.epoch,
            asked_ns: probe.asked_ns,
            clock_ns: now.wall_ns,
            log_time_ns: None,
            keep_results_ns: None,
            settings: self.options.settings.clone(),
        };
        self.peers.tell(lane, &Message::Health(Health::ProbeAnswer(Box::new(answer))));
    }

    /// Compares all nodes, logs what is new, and asks the standbys again.
    pub(super) fn compare_nodes(&mut self, now: Now) {
        let Some(HeldEpoch { clocks, .. }) = self.stage.held_mut() else { return };
        let agreement = clocks.log.adjust(now);
        let Some(wall_ns) = clocks.log.time_ns(now.mono_ns) else {
            let problems = clocks.log.disagreement(now).iter().map(describe_wait).collect();
            return clocks.note_problems(problems);
        };
        let own = NodeReport {
            role: WireRole::Sequencer,
            node: self.options.node,
            clock_ahead_ns: Reading::of_own(now).ahead_of(Now { wall_ns, ..now }),
            settings: self.options.settings.clone(),
        };
        let peers = self.peers.lanes().iter().filter_map(|lane| self.peers.find(*lane));
        let reports = peers.filter_map(|peer| peer.report.as_deref().cloned());
        clocks.reports = reports.chain([own]).collect();

        let problems = clocks.comparison.compare(&clocks.reports, agreement);
        clocks.note_problems(problems);
        self.probe_all(now, WireRole::Sequencer);
    }
}
