//! Decides when a standby takes over from a sequencer that works, but that no engine can use. The rules go on
//! from those of [`takeover`](crate::takeover).
//!
//! - **T5.** A sequencer that has had no working engine for a while is *deserted*, and tells the members so.
//!   A standby takes over from it if a stranded engine asks for that, and a quorum answers the standby. That
//!   quorum has a member which hears the sequencer, even if the two sequencers do not reach each other.
//! - **T6.** A sequencer that has one working engine is not deposed for another engine. The two would depose
//!   each other's sequencers for ever.
//! - **T7.** Each epoch that ends deserted doubles the time until that sequencer says so again. So there are
//!   few takeovers if none helps, and a long recovery gets to its end.
//!
//! Times are in ns, of a clock that never goes back.

use halfmoon_wire::health::{CHECK_EVERY_NS, COUNTS_FOR_NS};
use halfmoon_wire::{Epoch, NodeId, broken};

/// A sequencer is deserted after this long without a working engine, at first.
const DESERTED_AFTER_NS: u64 = 5 * CHECK_EVERY_NS;

/// How often that time is doubled: up to about an hour and a half.
const DOUBLINGS_MAX: u32 = 10;

/// Whether a sequencer is deserted. This outlasts its epochs.
#[derive(Clone, Debug, Default)]
pub struct Desertion {
    epoch: Epoch,
    /// When that epoch began, or last had a working engine.
    used_ns: u64,
    is_deserted: bool,
    doublings: u32,
}

/// What the members have answered to a standby that asks for a stranded engine.
#[derive(Clone, Debug, Default)]
pub struct Petition {
    /// The last answer of each member: the deserted epoch, and the time of the answer.
    answers: Vec<(NodeId, Epoch, u64)>,
}

impl Desertion {
    /// Returns whether the sequencer is deserted. Call this regularly while it holds an epoch.
    pub fn check(&mut self, now_ns: u64, epoch: Epoch, has_working_engine: bool) -> bool {
        if epoch != self.epoch {
            let doublings = DOUBLINGS_MAX.min(self.doublings + u32::from(self.is_deserted));
            (self.epoch, self.used_ns, self.doublings) = (epoch, now_ns, doublings);
        }
        if has_working_engine {
            (self.used_ns, self.doublings) = (now_ns, 0);
        }
        self.is_deserted =
            now_ns.saturating_sub(self.used_ns) >= DESERTED_AFTER_NS << self.doublings;
        self.is_deserted && !broken!(DesertedSequencerStays)
    }
}

impl Petition {
    /// Notes which epoch a member knows to be deserted.
    pub fn note_answer(&mut self, now_ns: u64, node: NodeId, deserted: Epoch) {
        self.answers.retain(|(other, _, at_ns)| {
            *other != node && now_ns.saturating_sub(*at_ns) <= COUNTS_FOR_NS
        });
        self.answers.push((node, deserted, now_ns));
    }

    /// Whether the standby takes over from the sequencer of this epoch, as of the last answer.
    #[must_use]
    pub fn is_granted(&self, epoch: Epoch, member_count: usize) -> bool {
        let is_deserted = self.answers.iter().any(|(_, deserted, _)| *deserted == epoch);
        let is_deserted = (is_deserted && epoch > Epoch(0)) || broken!(StrandedEngineDeposes);
        is_deserted && self.answers.len() > member_count / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takeovers_that_do_not_help_become_rare_until_an_engine_works() {
        let (mut desertion, mut deposed_at) = (Desertion::default(), Vec::new());
        for second in 0..110 {
            let epoch = Epoch(deposed_at.len() as u64 + 1);
            if desertion.check(second * CHECK_EVERY_NS, epoch, second == 100) {
                deposed_at.push(second);
            }
        }
        assert_eq!(deposed_at, [5, 16, 37, 78, 105]);
    }

    #[test]
    fn a_standby_needs_recent_answers_of_a_quorum_of_which_one_says_deserted() {
        let is_granted = |answers: &[(u64, u32, u64)]| {
            let mut petition = Petition::default();
            for (second, node, epoch) in answers {
                petition.note_answer(second * CHECK_EVERY_NS, NodeId(*node), Epoch(*epoch));
            }
            petition.is_granted(Epoch(7), 3)
        };
        assert!(is_granted(&[(0, 1, 7), (1, 2, 0)]));
        assert!(!is_granted(&[(0, 1, 7), (1, 1, 7)]));
        assert!(!is_granted(&[(0, 1, 7), (9, 2, 7)]));
        assert!(!is_granted(&[(0, 1, 6), (0, 2, 0), (0, 3, 0)]));
    }
}
