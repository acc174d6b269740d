//! What a sequencer does about engines that cannot work, and about a log that it cannot trim.
//! [`halfmoon_order::fitness`] and
//! [`halfmoon_order::desertion`] have the rules.

use halfmoon_order::desertion::{Condition, Desertion, Petition};
use halfmoon_wire::health::{CHECK_EVERY_NS, Fitness, Health, Standing};
use halfmoon_wire::{Epoch, Message, NodeId, SeqNum};

use super::messages::Sender;
use super::{Core, Phase, Stage};
use crate::host::Now;
use crate::stalls::Stalls;

/// What a sequencer knows of its own use.
#[derive(Debug, Default)]
pub(super) struct OwnHealth {
    stalls: Stalls,
    desertion: Desertion,
    petition: Petition,
    next_check_ns: u64,
}

impl Core {
    /// Notes a turn. Now and then, tells the members if this sequencer is deserted, and compares the
    /// nodes.
    pub(super) fn check_health(&mut self, now: Now) {
        self.health.stalls.note_turn(now.mono_ns);
        if now.mono_ns < self.health.next_check_ns {
            return;
        }

        self.health.next_check_ns = now.mono_ns.saturating_add(CHECK_EVERY_NS);
        let Stage::Holding(held) = &self.stage else { return };
        let has_lost_member = !held.heartbeats.lost().is_empty();
        let condition = match &held.phase {
            Phase::Recovering(_) => Condition { has_lost_member, ..Condition::default() },
            Phase::Open(open) => Condition {
                has_working_engine: open.leases.has_working_engine(now.mono_ns),
                has_lost_member,
                untrimmed_after: open.untrimmed_after(),
            },
        };
        if self.health.desertion.check(now.mono_ns, held.epoch, condition) {
            self.tell_members(Health::Deserted(held.epoch));
        }
        self.compare_nodes(now);
    }

    /// Answers an engine that has told its fitness. A standby asks the members instead, if the engine needs
    /// another sequencer.
    pub(super) fn note_fitness(&mut self, now: Now, sender: Sender, fitness: Fitness) {
        let held = match &mut self.stage {
            Stage::Standby(_) if fitness == Fitness::Stranded => {
                return self.tell_members(Health::AskDeserted);
            }
            Stage::Standby(_) => return,
            Stage::Holding(held) => held,
        };

        let Sender { lane, node, incarnation } = sender;
        let mut standing = Standing {
            epoch: held.epoch,
            tail: None,
            committed: SeqNum::ZERO,
            lost: held.heartbeats.lost(),
            awaited: Vec::new(),
            is_slow: self.health.stalls.is_slow(),
            must_stand_aside: false,
            problems: held.clocks.problems.clone(),
        };

        match &mut held.phase {
            Phase::Recovering(takeover) => {
                let is_awaited = |member: &NodeId| {
                    self.storage_lanes.sealed_lane_to(*member).is_none()
                        || takeover.pending_read.is_some_and(|read| read.node == *member)
                };
                let members = self.storage_lanes.all().map(|(member, _)| member);
                standing.awaited = members.filter(is_awaited).collect();
            }
            Phase::Open(open) => {
                standing.tail = Some(open.order.tail());
                standing.committed = open.commit.committed();
                standing.must_stand_aside =
                    open.leases.note_fitness(now.mono_ns, node, incarnation, fitness);
            }
        }
        self.peers.tell(lane, &Message::Health(Health::Standing(Box::new(standing))));
    }

    /// Notes the answer of a member to a standby. Takes over if the active sequencer is deserted.
    pub(super) fn note_deserted(&mut self, now: Now, member: NodeId, deserted: Epoch) {
        let Stage::Standby(standby) = &self.stage else { return };
        let OwnHealth { petition, desertion, .. } = &mut self.health;
        petition.note_answer(now.mono_ns, member, deserted);
        let member_count = self.storage_lanes.all().count();
        if petition.is_granted(now.mono_ns, standby.epoch(), member_count, desertion)
            && !standby.is_taking_epoch()
        {
            self.take_over(now, "no engine can work with it, or it cannot trim the log");
        }
    }

    fn tell_members(&mut self, health: Health) {
        let message = Message::Health(health);
        for lane in self.storage_lanes.all().filter_map(|(_, lane)| lane) {
            self.peers.tell(lane, &message);
        }
    }
}
