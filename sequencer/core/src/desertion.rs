//! Decides when a standby takes over from a sequencer that a quorum answers, but that is of too little use.
//! The rules go on from those of [`takeover`](crate::takeover).
//!
//! - **T5.** A sequencer that has had no working engine for a while is *deserted*, and tells the members so.
//!   A standby takes over from it if a stranded engine asks for that, and a quorum answers the standby. That
//!   quorum has a member which hears the sequencer, even if the two sequencers do not reach each other.
//! - **T6.** A sequencer that has one working engine is not deposed for another engine. The two would depose
//!   each other's sequencers for ever.
//! - **T7.** Each epoch that ends deserted doubles the time until that sequencer says so again. So there are
//!   few takeovers if none helps, and a long recovery gets to its end.
//! - **T8.** A member may answer, although its state store stands still. Then the trimming of the log needs
//!   another member. So a sequencer is also deserted, in spite of T6, if it has lost a member and the log is
//!   not trimmed for a while. An engine that reaches this member asks the standbys as if it were stranded.
//!   This time is doubled as in T7, until the sequencer has had all members for as long.
//! - **T9.** A standby waits for each member that does not answer it. So one that reaches more goes first.
//!   It also waits if it was deserted itself, so that two sequencers do not keep a third one from its turn.
//!
//! Times are in ns, of a clock that never goes back.

use halfmoon_wire::health::{CHECK_EVERY_NS, COUNTS_FOR_NS};
use halfmoon_wire::{Epoch, NodeId, SeqNum, broken};

/// A sequencer is deserted after this long without a working engine, at first.
const DESERTED_AFTER_NS: u64 = 5 * CHECK_EVERY_NS;

/// A sequencer that has lost a member is deserted after this long without trimming, at first.
const UNTRIMMED_FOR_NS: u64 = 10 * CHECK_EVERY_NS;

/// How often these times are doubled: up to a few hours.
const DOUBLINGS_MAX: u32 = 10;

/// Whether a sequencer is deserted. This outlasts its epochs.
#[derive(Clone, Debug, Default)]
pub struct Desertion {
    epoch: Epoch,
    for_engine: Wait,
    for_trimming: Wait,
    /// The start of the log at the last check.
    start: SeqNum,
    /// When the epoch began, or last lacked a member.
    incomplete_ns: u64,
}

/// What the sequencer that holds an epoch finds at a check.
#[derive(Clone, Copy, Debug, Default)]
pub struct Condition {
    /// Whether some engine is alive, and has no trouble.
    pub has_working_engine: bool,
    /// Whether some member does not answer.
    pub has_lost_member: bool,
    /// The start of the log, if there are records to be trimmed.
    pub untrimmed_after: Option<SeqNum>,
}

/// How long a sequencer has waited for something.
#[derive(Clone, Copy, Debug, Default)]
struct Wait {
    since_ns: u64,
    is_over: bool,
    doublings: u32,
}

/// What the members have answered to a standby that asks for a stranded engine.
#[derive(Clone, Debug, Default)]
pub struct Petition {
    /// The last answer of each member: the deserted epoch, and the time of the answer.
    answers: Vec<(NodeId, Epoch, u64)>,
    /// The highest epoch in these answers, and since when it has been.
    deserted: (Epoch, u64),
}

impl Desertion {
    /// Returns whether the sequencer is deserted. Call this regularly while it holds an epoch.
    pub fn check(&mut self, now_ns: u64, epoch: Epoch, condition: Condition) -> bool {
        let Condition { has_working_engine, has_lost_member, untrimmed_after } = condition;
        if epoch != self.epoch {
            (self.epoch, self.incomplete_ns) = (epoch, now_ns);
            self.for_engine.begin_epoch(now_ns);
            self.for_trimming.begin_epoch(now_ns);
        }
        if has_working_engine {
            self.for_engine = Wait { since_ns: now_ns, ..Wait::default() };
        }

        if has_lost_member {
            self.incomplete_ns = now_ns;
        } else if now_ns.saturating_sub(self.incomplete_ns) >= UNTRIMMED_FOR_NS {
            self.for_trimming.doublings = 0;
        }
        let may_be_cause = has_lost_member || broken!(LongCallDeposes);
        if !may_be_cause || untrimmed_after != Some(self.start) {
            self.for_trimming.since_ns = now_ns;
        }
        self.start = untrimmed_after.unwrap_or(self.start);

        let lacks_engine = self.for_engine.check(now_ns, DESERTED_AFTER_NS);
        let is_untrimmed = self.for_trimming.check(now_ns, UNTRIMMED_FOR_NS);
        (lacks_engine && !broken!(DesertedSequencerStays))
            || (is_untrimmed && !broken!(UntrimmingSequencerStays))
    }
}

impl Wait {
    fn begin_epoch(&mut self, now_ns: u64) {
        let is_doubled = self.is_over && !broken!(UselessTakeoversGoOn);
        let doublings = DOUBLINGS_MAX.min(self.doublings + u32::from(is_doubled));
        *self = Self { since_ns: now_ns, is_over: false, doublings };
    }

    /// Returns whether the wait is over. Without doublings, it takes `first_ns`.
    const fn check(&mut self, now_ns: u64, first_ns: u64) -> bool {
        self.is_over = now_ns.saturating_sub(self.since_ns) >= first_ns << self.doublings;
        self.is_over
    }
}

impl Petition {
    /// Notes which epoch a member knows to be deserted.
    pub fn note_answer(&mut self, now_ns: u64, node: NodeId, deserted: Epoch) {
        self.answers.retain(|(_, _, at_ns)| now_ns.saturating_sub(*at_ns) <= COUNTS_FOR_NS);
        let is_new = self.answers.is_empty();
        self.answers.retain(|(other, ..)| *other != node);
        self.answers.push((node, deserted, now_ns));

        let highest = self.answers.iter().map(|(_, epoch, _)| *epoch).fold(deserted, Epoch::max);
        if is_new || highest != self.deserted.0 {
            self.deserted = (highest, now_ns);
        }
    }

    /// Whether the standby takes over from the sequencer of this epoch, as of the last answer. `own` is
    /// what has become of the standby's own epochs.
    #[must_use]
    pub fn is_granted(
        &self,
        now_ns: u64,
        epoch: Epoch,
        member_count: usize,
        own: &Desertion,
    ) -> bool {
        let (deserted, since_ns) = self.deserted;
        let is_deserted = deserted == epoch && epoch > Epoch(0);

        let silent = member_count.saturating_sub(self.answers.len()) as u64;
        let silent = if broken!(WorseStandbyGoesFirst) { 0 } else { silent };
        let was_deserted = own.for_engine.is_over || own.for_trimming.is_over;
        let checks = silent + u64::from(was_deserted && !broken!(DesertedStandbyGoesFirst));
        let has_waited = now_ns.saturating_sub(since_ns) >= checks * CHECK_EVERY_NS;
        let is_due = (is_deserted && has_waited) || broken!(StrandedEngineDeposes);
        is_due && self.answers.len() > member_count / 2
    }
}

#[cfg(test)]
mod tests;
