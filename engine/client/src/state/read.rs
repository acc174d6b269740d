//! One read, which is sent to as many members as it takes.
//!
//! The nearest member is asked first. If it is late, another one is asked as well, and the first answer
//! counts. A lane loses no message. So a member is asked again only after it has refused, or after its lane
//! has ended, and a slow member never gets the same read twice.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;

use halfmoon_wire::{Epoch, NodeId, StateRequest};

use super::pace::Asked;
use super::{State, StateError};
use crate::core::{Backoff, bump};
use crate::requests::{Hold, LaneLost, Reply};
use crate::value::LentMemory;

/// Members that are at most this much slower than the fastest one count as equally near, in ns. Reads are
/// spread over them.
const EQUALLY_NEAR_NS: u64 = 200_000;

/// The least time that a member gets to answer a read for which it was lent memory, in ns. After that, its
/// lane is closed. Only then is it certain that the member no longer writes to the memory, and another one
/// can be asked.
const LANDING_TIMEOUT_NS: u64 = 1_000_000_000;

/// The time that is added to that for each byte of the memory, in ns: a second for 16 MiB.
const LANDING_NS_PER_BYTE: u64 = 60;

/// How often a read that waits checks whether another epoch has begun, in ns.
const CHECK_EPOCH_NS: u64 = 250_000_000;

/// A read that is under way, in one epoch. Answers from two epochs do not make a quorum.
pub(super) struct Read<'a> {
    state: &'a State,
    epoch: Epoch,
    request: StateRequest<'a>,
    /// The memory that the request names. Only one member at a time may write there.
    lent: Option<&'a LentMemory>,
    /// The members that have not given an answer yet, in the order in which they are asked.
    members: Vec<Candidate>,
}

/// A member that may answer a read.
struct Candidate {
    node: NodeId,
    /// The request, while the member has it.
    asked: Option<Asked>,
    /// Without a request: when the member may be asked. With one: when its answer is late.
    due_ns: u64,
    backoff: Backoff,
}

impl State {
    /// The members, in the order in which a read tries them: the nearest first, and those that cannot be
    /// asked now last. Waits until the members are known.
    pub(super) async fn nodes_to_ask(&self) -> Result<Vec<NodeId>, StateError> {
        let mut nodes = self.known_nodes().await?;
        let first = self.0.random_index(nodes.len());
        nodes.rotate_left(first);

        let (outboxes, now_ns) = (self.0.outboxes.borrow(), self.0.executor.now_ns());
        let up = || outboxes.members.iter().filter(|member| member.outbox.is_up);
        let least_ns = up().map(|member| member.pace.expected_ns(now_ns)).min().unwrap_or(0);
        let near_ns = least_ns + least_ns / 4 + EQUALLY_NEAR_NS;
        nodes.sort_by_key(|node| match up().find(|member| member.node == *node) {
            Some(member) => member.pace.expected_ns(now_ns).max(near_ns),
            None => u64::MAX,
        });
        Ok(nodes)
    }

    /// Begins a read from these members of the current epoch.
    pub(super) fn read<'a>(
        &'a self,
        nodes: impl IntoIterator<Item = NodeId>,
        request: StateRequest<'a>,
        lent: Option<&'a LentMemory>,
    ) -> Read<'a> {
        let candidate = |node| Candidate { node, asked: None, due_ns: 0, backoff: Backoff::new() };
        let members = nodes.into_iter().map(candidate).collect();
        Read { state: self, epoch: self.0.epoch(), request, lent, members }
    }
}

impl Read<'_> {
    /// The next answer that `pick` accepts, and the member that gave it. Each member gives one such answer at
    /// most. `wanted` is the number of answers that the caller still needs: so many members are asked at
    /// once. Returns `None` if another epoch has begun.
    pub(super) async fn next<T>(
        &mut self,
        wanted: usize,
        pick: impl Fn(Reply) -> Option<T>,
    ) -> Result<Option<(NodeId, T)>, StateError> {
        let core = &self.state.0;
        loop {
            if let Some(ended) = core.ended.get() {
                return Err(ended.into());
            }
            let is_landing = self.lent.is_some() && self.close_late_lane();
            if !is_landing {
                if core.epoch() != self.epoch {
                    return Ok(None);
                }
                self.ask_more(wanted);
                self.time_another();
            }

            let wake_ns = self.next_due_ns();
            let Ok((index, answer)) = core.executor.timeout_at(wake_ns, self.answer()).await else {
                continue;
            };
            if let Ok(Reply::NeedRoom(len)) = answer {
                return Err(StateError::NeedRoom { len });
            }
            match answer.ok().and_then(&pick) {
                Some(picked) => return Ok(Some((self.members.remove(index).node, picked))),
                None => self.note_failure(index),
            }
        }
    }

    /// Takes no answer from this member.
    pub(super) fn leave_out(&mut self, node: NodeId) {
        self.members.retain(|member| member.node != node);
    }

    /// Sends the request to one more member, if its speed is not known any more. No task waits for the
    /// answer.
    fn time_another(&self) {
        let core = &self.state.0;
        let now_ns = core.executor.now_ns();
        let is_unknown = |member: &&Candidate| {
            member.due_ns == 0
                && core.with_pace(member.node, |pace| pace.must_time_again(now_ns)) == Some(true)
        };
        if self.lent.is_none()
            && let Some(member) = self.members.iter().rev().find(is_unknown)
            && let Some(asked) = self.state.ask(member.node, Hold::default(), None, &self.request)
        {
            core.with_pace(member.node, |pace| pace.time(&asked));
        }
    }

    /// Asks members until `wanted` of them have the request and are not late, or none is left to ask.
    fn ask_more(&mut self, wanted: usize) {
        let now_ns = self.state.0.executor.now_ns();
        let is_timely = |member: &&Candidate| member.asked.is_some() && member.due_ns > now_ns;
        let mut timely = self.members.iter().filter(is_timely).count();

        while timely < wanted {
            let due = self.members.iter().enumerate();
            let due = due.filter(|(_, member)| member.asked.is_none() && member.due_ns <= now_ns);
            let Some((index, _)) = due.min_by_key(|(_, member)| member.due_ns) else { return };
            if self.ask(index, now_ns) {
                timely += 1;
            } else {
                self.note_failure(index);
            }
        }
    }

    /// Sends the request to a member. Returns `false` if it cannot be asked now.
    fn ask(&mut self, index: usize, now_ns: u64) -> bool {
        let Self { state, request, lent, members, .. } = self;
        let member = &mut members[index];
        let hold = Hold {
            memory: lent.map(|lent| lent.hold.clone()),
            landing_bytes: lent.map_or(0, |lent| lent.capacity),
            room: None,
        };
        let Some(asked) = state.ask(member.node, hold, None, request) else { return false };

        let late_after_ns = state.0.with_pace(member.node, |pace| match lent {
            Some(lent) => {
                let transfer_ns = u64::from(lent.capacity) * LANDING_NS_PER_BYTE;
                LANDING_TIMEOUT_NS + transfer_ns + pace.extra_ns(now_ns)
            }
            None => {
                pace.time(&asked);
                pace.ask_another_after_ns()
            }
        });
        member.due_ns = now_ns + late_after_ns.unwrap_or(0);
        member.asked = Some(asked);
        true
    }

    /// Closes the lane of the member that may write to the lent memory, if it is late. It gets more time for
    /// its next read. Returns whether a member may still write there.
    fn close_late_lane(&mut self) -> bool {
        let core = &self.state.0;
        let now_ns = core.executor.now_ns();
        for Candidate { node, asked, due_ns, .. } in &mut self.members {
            let Some(asked) = asked else { continue };
            if now_ns >= *due_ns {
                *due_ns = u64::MAX;
                core.with_pace(*node, |pace| pace.note_slow(asked.waited_ns(), now_ns));
                core.outboxes.borrow_mut().to_close.push(*node);
            }
            return true;
        }
        false
    }

    /// When there is something to do, if no answer comes.
    fn next_due_ns(&self) -> u64 {
        let now_ns = self.state.0.executor.now_ns();
        let due = self.members.iter().map(|member| member.due_ns).filter(|due_ns| *due_ns > now_ns);
        due.fold(now_ns + CHECK_EPOCH_NS, u64::min)
    }

    /// Waits for the answer of any member that was asked. Returns it with the index of the member.
    fn answer(&mut self) -> impl Future<Output = (usize, Result<Reply, LaneLost>)> {
        poll_fn(|context| {
            for (index, member) in self.members.iter_mut().enumerate() {
                if let Some(asked) = &mut member.asked
                    && let Poll::Ready(answer) = Pin::new(asked).poll(context)
                {
                    member.asked = None;
                    return Poll::Ready((index, answer));
                }
            }
            Poll::Pending
        })
    }

    /// Notes that a member has refused, or cannot be asked. It is asked again after a pause.
    fn note_failure(&mut self, index: usize) {
        let (core, member) = (&self.state.0, &mut self.members[index]);
        bump(&core.counts.state_retries);
        member.due_ns = core.executor.now_ns() + member.backoff.next_ns(core);
    }
}
