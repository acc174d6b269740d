//! Decides when one sequencer takes over from another. A takeover is always safe, so these rules only decide
//! whether it helps. The active sequencer *works* if it runs, and a quorum of members answers it.
//!
//! - **T1.** A standby that misses the active sequencer may only have a broken link to it. So the standby
//!   asks the members, and takes over only if a quorum of them has lost the active sequencer, too. Any two
//!   quorums have a member in common, so a sequencer that works is not deposed.
//! - **T2.** Only recent answers count. They also show that the standby itself reaches a quorum.
//! - **T3.** A sequencer that no quorum answers *gives way*: it stops its heartbeats, to the members that
//!   still hear it, too. Otherwise, these members could keep a standby from finding a quorum for T1.
//!
//! Times are in ns, of a clock that never goes back.

use halfmoon_wire::{Epoch, NodeId, broken};

/// Within one suspicion timeout, a member gets at least this many heartbeats, probes or questions. So one
/// that is late changes nothing.
pub const MESSAGES_PER_TIMEOUT: u32 = 4;

/// A member counts as lost once it has not answered this many probes in a row. They take two suspicion
/// timeouts, because an answer needs a round trip, and a heartbeat only one way.
const UNANSWERED_MAX: u32 = 2 * MESSAGES_PER_TIMEOUT;

/// The pause before a standby asks for the second time. It doubles with each question. It begins short,
/// because a member may notice the end of a process a moment later than the standby.
const PAUSE_FIRST_NS: u64 = 1_000_000;

/// The longest pause between two questions.
const PAUSE_MAX_NS: u64 = 100_000_000;

/// What a member says about the last sequencer that it knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Contact {
    /// The epoch of that sequencer.
    pub epoch: Epoch,
    /// How long the member has had no heartbeat of it.
    pub silence_ns: u64,
}

/// The questions of a standby that misses the active sequencer, and the members' answers.
#[derive(Clone, Debug)]
pub struct Inquiry {
    next_question_ns: u64,
    pause_ns: u64,
    /// The last answer of each member.
    answers: Vec<Answer>,
}

#[derive(Clone, Copy, Debug)]
struct Answer {
    node: NodeId,
    contact: Contact,
    arrived_ns: u64,
}

/// The sequencer that a standby misses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Suspect {
    /// The sequencer's epoch.
    pub epoch: Epoch,
    /// The suspicion timeout: how long the sequencer may be silent.
    pub timeout_ns: u64,
}

/// What follows from an [`Inquiry`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// A quorum of members has lost the active sequencer, so the standby takes over.
    Lost,
    /// A quorum of members answers, but some of them still hear the active sequencer.
    StillHeard,
    /// No quorum of members answers.
    NoQuorum,
}

/// Whether the sequencer that holds an epoch reaches a quorum of members. It sends them *probes*, which they
/// answer without their disks. Probes are counted, and not timed. So a sequencer that was paused does not
/// blame the members for that.
#[derive(Clone, Debug)]
pub struct Probes {
    /// The member sets. The sequencer needs a quorum of each of them.
    sets: Vec<Vec<Probed>>,
}

#[derive(Clone, Copy, Debug)]
struct Probed {
    node: NodeId,
    /// The number of probes since the member's last answer.
    unanswered: u32,
}

impl Inquiry {
    /// Begins without answers. The first question is due at once.
    #[must_use]
    pub const fn new() -> Self {
        Self { next_question_ns: 0, pause_ns: PAUSE_FIRST_NS, answers: Vec::new() }
    }

    /// The time at which the members are asked next.
    #[must_use]
    pub const fn next_question_ns(&self) -> u64 {
        self.next_question_ns
    }

    /// Returns whether all members must be asked now. A question does not wait for the answer to the one
    /// before. So answers stay recent, however long a round trip takes.
    pub fn take_question(&mut self, now_ns: u64, suspect: Suspect) -> bool {
        if now_ns < self.next_question_ns {
            return false;
        }

        let longest_ns = (suspect.timeout_ns / u64::from(MESSAGES_PER_TIMEOUT))
            .clamp(PAUSE_FIRST_NS, PAUSE_MAX_NS);
        self.next_question_ns = now_ns.saturating_add(self.pause_ns);
        self.pause_ns = (2 * self.pause_ns).min(longest_ns);
        true
    }

    /// Notes the answer of a member.
    pub fn note_answer(&mut self, now_ns: u64, node: NodeId, contact: Contact) {
        self.answers.retain(|answer| answer.node != node);
        self.answers.push(Answer { node, contact, arrived_ns: now_ns });
    }

    /// Judges the answers. `members` lists all members, and whether each is connected.
    #[must_use]
    pub fn finding(
        &self,
        now_ns: u64,
        suspect: Suspect,
        members: impl Iterator<Item = (NodeId, bool)>,
    ) -> Finding {
        let (mut all, mut answering, mut lost) = (0, 0, 0);
        for (node, is_connected) in members {
            let has_lost = self.has_lost(now_ns, suspect, node).filter(|_| is_connected);
            all += 1;
            answering += usize::from(has_lost.is_some());
            lost += usize::from(has_lost == Some(true));
        }

        if answering <= all / 2 {
            Finding::NoQuorum
        } else if lost > all / 2
            || broken!(TakeoverUnasked)
            || (lost > 0 && broken!(OneMemberDeposes))
        {
            Finding::Lost
        } else {
            Finding::StillHeard
        }
    }

    /// Whether a member has lost the suspect. `None` if the member has not answered recently.
    fn has_lost(&self, now_ns: u64, suspect: Suspect, node: NodeId) -> Option<bool> {
        let Answer { contact, arrived_ns, .. } =
            self.answers.iter().find(|answer| answer.node == node)?;
        let is_recent = now_ns.saturating_sub(*arrived_ns) <= suspect.timeout_ns;
        let has_lost = contact.epoch < suspect.epoch || contact.silence_ns >= suspect.timeout_ns;
        (is_recent || broken!(OldAnswerCounts)).then_some(has_lost)
    }
}

impl Default for Inquiry {
    fn default() -> Self {
        Self::new()
    }
}

impl Probes {
    /// Begins as if every member had just answered.
    #[must_use]
    pub fn new(member_sets: &[Vec<NodeId>]) -> Self {
        let probed = |node: &NodeId| Probed { node: *node, unanswered: 0 };
        Self { sets: member_sets.iter().map(|set| set.iter().map(probed).collect()).collect() }
    }

    /// Notes that all members get a probe, or would get one if they were connected.
    pub fn note_probe(&mut self) {
        for member in self.sets.iter_mut().flatten() {
            member.unanswered = member.unanswered.saturating_add(1);
        }
    }

    /// Notes that a member has answered.
    pub fn note_answer(&mut self, node: NodeId) {
        for member in self.sets.iter_mut().flatten().filter(|member| member.node == node) {
            member.unanswered = 0;
        }
    }

    /// Whether the sequencer must give way, because no quorum answers.
    #[must_use]
    pub fn must_give_way(&self) -> bool {
        let lacks_quorum = |set: &Vec<Probed>| {
            set.iter().filter(|member| !member.is_lost()).count() <= set.len() / 2
        };
        self.sets.iter().any(lacks_quorum) && !broken!(NeverGivesWay)
    }

    /// Lists the members that do not answer.
    #[must_use]
    pub fn lost(&self) -> Vec<NodeId> {
        let lost = self.sets.iter().flatten().filter(|member| member.is_lost());
        let mut nodes: Vec<_> = lost.map(|member| member.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}

impl Probed {
    const fn is_lost(&self) -> bool {
        self.unanswered > UNANSWERED_MAX
    }
}

#[cfg(test)]
mod tests;
