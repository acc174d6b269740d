//! Judges the other nodes by their progress. A lane that is up shows nothing: the node behind it may hang, or
//! hear nothing.
//!
//! At each *check*, the engine asks all members and sequencers how far they are, and judges their answers to
//! earlier checks. Checks are counted, and not timed. So an engine that was paused blames nobody for that.

use halfmoon_wire::health::{EngineCheck, Fitness, Standing};
use halfmoon_wire::{Message, NodeId, NodeStatus, SeqNum, broken};

use crate::core::Member;
use crate::log::Log;
use crate::requests::Peer;

/// A node or the log stands still after this many checks without progress. A takeover needs fewer.
const CHECKS_MAX: u32 = 5;

/// The same for the folding of the log, which may have to wait for a merge.
const FOLD_CHECKS_MAX: u32 = 20;

/// A state store stands still if a request has waited for it this long, in ns.
const ANSWER_WITHIN_NS: u64 = 15_000_000_000;

/// What a check has found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Findings {
    /// Why this engine cannot commit, if it cannot.
    pub blockage: Option<Blockage>,
    /// Whether another sequencer might end that.
    pub needs_other_sequencer: bool,
    /// Whether this engine has to leave new work to others. `None`: no sequencer says so now.
    pub must_stand_aside: Option<bool>,
    /// The other nodes that stand still.
    pub stalls: Vec<(NodeId, Stall)>,
    /// The clocks and the settings that differ, in the words of the sequencer.
    pub differences: Vec<String>,
}

/// Why an engine cannot commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blockage {
    /// No quorum of members answers the engine.
    NoQuorum,
    /// No sequencer that holds an epoch answers the engine.
    NoSequencer,
    /// No quorum of members answers this sequencer.
    SequencerCutOff(NodeId),
    /// This sequencer has not opened its epoch.
    Takeover(NodeId),
    /// The engine hears of no quorum that has flushed the next record.
    NotFlushed,
}

/// How a node stands still.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stall {
    /// The member does not answer this engine.
    Silent,
    /// The member does not answer this sequencer.
    LostBy(NodeId),
    /// The log waits for the member's disk.
    Disk,
    /// A request waits for the member's state store.
    Store,
    /// The trimming of the log waits for the member.
    Fold,
    /// The sequencer's process stands still again and again.
    Slow,
}

/// What an engine knows of the progress of the log.
#[derive(Default)]
pub(crate) struct Watch {
    /// What the sequencers have yet to be told.
    pub(crate) untold: Option<EngineCheck>,
    /// The last answer of the sequencer with the highest epoch.
    standing: Option<(NodeId, Standing)>,
    unanswered: Streak,
    applied: Position,
    /// What the sequencer knows to be committed. The trimming of the log waits for that.
    committed: Position,
    /// Whether a member answers this engine, and not the sequencer.
    has_better_link: Streak,
}

/// What an engine knows of the progress of a member.
#[derive(Default)]
pub(crate) struct MemberWatch {
    status: NodeStatus,
    /// Whether a request has waited too long for its state store.
    is_store_late: bool,
    unanswered: Streak,
    lost: Streak,
    durable: Position,
    folded: Position,
}

/// The number of checks in a row at which something was so.
#[derive(Clone, Copy, Default)]
struct Streak(u32);

/// A position that has to move.
#[derive(Default)]
struct Position {
    seq: SeqNum,
    still: Streak,
}

impl Log {
    /// Judges the progress of the other nodes, and asks the members again. Call this and
    /// [`Self::tell_fitness`] every [`CHECK_EVERY_NS`](halfmoon_wire::health::CHECK_EVERY_NS).
    #[must_use]
    pub fn check_nodes(&self) -> Findings {
        for node in self.0.storage_nodes() {
            self.0.say(Peer::Storage(node), &Message::AskStatus);
        }
        let (mut watch, mut outboxes) = (self.0.watch.borrow_mut(), self.0.outboxes.borrow_mut());
        for Member { watch, pace, .. } in &mut outboxes.members {
            watch.is_store_late = pace.waited_ns(self.0.executor.now_ns()) >= ANSWER_WITHIN_NS;
        }
        watch.count(&mut outboxes.members, self.applied(), self.safe_point());
        watch.findings(&outboxes.members)
    }

    /// Tells all sequencers whether this engine can work, and its clock and settings.
    pub fn tell_fitness(&self, check: EngineCheck) {
        self.0.watch.borrow_mut().untold = Some(check);
    }
}

impl Watch {
    /// Notes the answer of a sequencer, unless a later one has answered lately.
    pub(crate) fn note_standing(&mut self, sequencer: NodeId, standing: Standing) {
        if self.standing.as_ref().is_none_or(|(_, last)| last.epoch <= standing.epoch) {
            (self.standing, self.unanswered) = (Some((sequencer, standing)), Streak::default());
        }
    }

    /// What the standbys are told of an engine with this fitness. If the engine reaches a member that the
    /// sequencer has lost, they have to find out whether the log waits for that member.
    pub(crate) fn for_standbys(&self, fitness: Fitness) -> Fitness {
        let asks = self.has_better_link.is_long() && !broken!(LostMemberUntold);
        if asks && !fitness.has_trouble() { Fitness::Stranded } else { fitness }
    }

    /// Counts a check.
    fn count(&mut self, members: &mut [Member], applied: SeqNum, safe_point: SeqNum) {
        self.unanswered.count(true);
        if self.unanswered.is_long() {
            self.standing = None;
        }

        let standing = self.standing.as_ref().map(|(_, standing)| standing);
        let tail = standing.and_then(|standing| standing.tail);
        self.applied.count(applied, tail.unwrap_or(SeqNum::MAX));
        let open = standing.filter(|standing| standing.tail.is_some());
        self.committed.count(open.map_or(applied, |open| open.committed), applied);
        for Member { node, watch, .. } in &mut *members {
            watch.unanswered.count(true);
            watch.lost.count(standing.is_some_and(|standing| standing.lost.contains(node)));
            watch.durable.count(watch.status.durable, tail.unwrap_or_default());
            watch.folded.count(watch.status.folded, safe_point.prev());
        }
        let is_better = |it: &Member| it.watch.lost.0 > 0 && !it.watch.unanswered.is_long();
        self.has_better_link.count(members.iter().any(is_better));
    }

    fn findings(&self, members: &[Member]) -> Findings {
        let blockage = self.blockage(members);
        let has_better_link =
            |member: &Member| member.watch.lost.is_long() && !member.watch.unanswered.is_long();
        let needs_other_sequencer = blockage.is_some_and(|it| it != Blockage::NoQuorum)
            && (self.standing.is_none() || members.iter().any(has_better_link));

        // The sequencer learns of no fold of a member that it has lost.
        let is_trimmed =
            has_quorum_without(members, |it| it.folded.still.is_long() || it.lost.is_long());
        let mut stalls = Vec::new();
        for Member { node, watch, .. } in members {
            let mut add = |is_so: bool, stall| stalls.extend(is_so.then_some((*node, stall)));
            let (is_silent, is_lost) = (watch.unanswered.is_long(), watch.lost.is_long());
            add(is_silent, Stall::Silent);
            add(!is_silent && watch.is_store_late, Stall::Store);

            let Some((sequencer, standing)) = &self.standing else { continue };
            add(is_lost, Stall::LostBy(*sequencer));
            if !is_silent && !is_lost {
                let is_awaited = watch.durable.still.is_long() || standing.awaited.contains(node);
                add(is_awaited && blockage.is_some(), Stall::Disk);
                add(watch.does_not_fold() && !is_trimmed, Stall::Fold);
            }
        }

        let slow = self.standing.as_ref().filter(|(_, standing)| standing.is_slow);
        stalls.extend(slow.map(|(sequencer, _)| (*sequencer, Stall::Slow)));
        let must_stand_aside = self.standing.as_ref().map(|(_, it)| it.must_stand_aside);
        let differences = self.standing.iter().flat_map(|(_, it)| it.problems.clone()).collect();
        Findings { blockage, needs_other_sequencer, must_stand_aside, stalls, differences }
    }

    fn blockage(&self, members: &[Member]) -> Option<Blockage> {
        if !members.is_empty() && !has_quorum_without(members, |it| it.unanswered.is_long()) {
            return Some(Blockage::NoQuorum);
        }
        let Some((sequencer, standing)) = &self.standing else {
            return self.unanswered.is_long().then_some(Blockage::NoSequencer);
        };
        // With a link that is cut one way, engines may hear of flushes of which the sequencer does not.
        let is_deaf = self.committed.still.is_long()
            && members.iter().any(|it| it.watch.lost.is_long())
            && !broken!(DeafSequencerStays);
        if is_deaf || !has_quorum_without(members, |it| it.lost.is_long()) {
            return Some(Blockage::SequencerCutOff(*sequencer));
        }

        // Only this engine lacks a member that could stand in for one whose state store stands still.
        let is_cut_off =
            |it: &Member| it.watch.unanswered.is_long() && !standing.lost.contains(&it.node);
        if members.iter().any(is_cut_off)
            && !has_quorum_without(members, |it| it.unanswered.is_long() || it.is_store_late)
            && !broken!(CutEngineKeepsCalls)
        {
            return Some(Blockage::NoQuorum);
        }
        self.applied.still.is_long().then_some(match standing.tail {
            Some(_) => Blockage::NotFlushed,
            None => Blockage::Takeover(*sequencer),
        })
    }
}

impl MemberWatch {
    pub(crate) fn note_status(&mut self, status: NodeStatus) {
        (self.status, self.unanswered) = (status, Streak::default());
    }

    const fn does_not_fold(&self) -> bool {
        self.folded.still.0 > FOLD_CHECKS_MAX
    }
}

impl Streak {
    const fn count(&mut self, is_so: bool) {
        self.0 = if is_so { self.0.saturating_add(1) } else { 0 };
    }

    const fn is_long(self) -> bool {
        self.0 > CHECKS_MAX
    }
}

impl Position {
    /// Counts a check at which the position is `seq`, and should get to `goal`.
    fn count(&mut self, seq: SeqNum, goal: SeqNum) {
        self.still.count(seq == self.seq && seq < goal);
        self.seq = seq;
    }
}

fn has_quorum_without(members: &[Member], is_out: impl Fn(&MemberWatch) -> bool) -> bool {
    members.iter().filter(|member| !is_out(&member.watch)).count() > members.len() / 2
}

#[cfg(test)]
mod tests;
