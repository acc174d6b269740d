//! Cuts some links, and leaves all machines connected through others. If that is the only fault of a run,
//! the run checks how the sequencers cope with it.

use super::{World, ZONES};
use crate::host::Machine;
use crate::host::sequencer::SequencerHost;
use crate::net::Host;

/// A cut may cause at most this many takeovers.
const TAKEOVERS_MAX: u64 = 2;

const FEW_TAKEOVERS: &str = "broken links do not make sequencers depose each other";
const GIVES_WAY: &str = "a sequencer without a quorum gives way to one that has it";

impl World {
    /// Cuts some links in both directions.
    pub(super) fn cut_links(&mut self) {
        for (one, other) in self.choose_links() {
            for (from, to) in [(one, other), (other, one)] {
                if self.plan.has_one_cut {
                    self.env.net.cut(from, to);
                } else {
                    self.cut_for_a_while(from, to);
                }
            }
            self.maybe_break_lanes(one, other);
        }
        self.epochs_before_cut = Some(self.epochs());
    }

    /// Chooses the links between two zones, those from a sequencer to the members in other zones, or a single
    /// link of a sequencer. That sequencer is the active one, if there is one.
    fn choose_links(&mut self) -> Vec<(Host, Host)> {
        let active = self.sequencers.iter().position(SequencerHost::is_active);
        let sequencer = self.plan.sequencer_machines().start + active.unwrap_or(0);
        let machines = self.paces.len();
        let in_zone = |zone| (0..machines).filter(move |machine| machine % ZONES == zone);

        let pairs: Vec<(usize, usize)> = match self.chaos.below(3) {
            0 => {
                let zone = self.chaos.index(ZONES);
                let pair_up = |one| in_zone((zone + 1) % ZONES).map(move |other| (one, other));
                in_zone(zone).flat_map(pair_up).collect()
            }
            1 => {
                let members = (0..self.size()).map(|place| self.member(place));
                let far = members.filter(|member| member % ZONES != sequencer % ZONES);
                far.map(|member| (sequencer, member)).collect()
            }
            _ => vec![(sequencer, (sequencer + 1 + self.chaos.index(machines - 1)) % machines)],
        };

        let mut host = |machine| self.machine(machine).host();
        pairs.into_iter().map(|(one, other)| (host(one), host(other))).collect()
    }

    /// Judges the sequencers at the end of a cut that was the only fault.
    pub(super) fn judge_cut(&self) {
        let Some(before) = self.epochs_before_cut.filter(|_| self.plan.has_one_cut) else { return };
        let (now, takeovers) = (self.env.now(), self.epochs() - before);
        if takeovers > TAKEOVERS_MAX {
            self.env.judge.report(now, FEW_TAKEOVERS, format!("{takeovers} takeovers"));
        }

        let has_quorum = |sequencer: &&SequencerHost| {
            let reached = self
                .members()
                .filter(|member| !self.env.net.is_cut(sequencer.host(), member.host()));
            reached.count() > self.size() / 2
        };
        let able: Vec<_> = self.sequencers.iter().filter(has_quorum).collect();
        if !able.is_empty() && !able.into_iter().any(SequencerHost::is_active) {
            self.env.judge.report(now, GIVES_WAY, self.describe());
        }
    }
}
