//! Answers requests for the tail of the log, the last position that was ordered when the request came.
//!
//! A deposed sequencer could answer with an old tail. So a request is only answered once a quorum of storage
//! nodes has confirmed, *after* the request, that no higher epoch was promised.
//!
//! Requests wait in *rounds*: one `Confirm` message to each storage node serves all requests that came before
//! it. The token of the message is the number of the round.

use std::collections::VecDeque;

use halfmoon_wire::{NodeId, SeqNum, broken};

/// At most this many requests wait at the same time.
pub const REQUESTS_MAX: usize = 1 << 16;

/// Too many requests for the tail wait already.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{REQUESTS_MAX} requests for the tail wait already")]
pub struct TailsFull;

/// The requests that wait. An `Asker` identifies the sender of a request, which gets the answer.
#[derive(Clone, Debug)]
pub struct Tails<Asker> {
    /// The number of the latest round.
    round: u64,
    /// Whether the latest round still accepts requests. The round ends when storage nodes are asked to
    /// confirm it.
    is_round_open: bool,
    waiting: VecDeque<WaitingRequest<Asker>>,
    members: Vec<Member>,
}

/// A request that waits for the confirmation of its round.
#[derive(Clone, Debug)]
struct WaitingRequest<Asker> {
    round: u64,
    asker: Asker,
    tail: SeqNum,
}

/// A member of the log, with the last round that it has confirmed.
#[derive(Clone, Debug)]
struct Member {
    node: NodeId,
    confirmed_round: u64,
}

impl<Asker> Tails<Asker> {
    /// Starts without requests.
    #[must_use]
    pub fn new(members: &[NodeId]) -> Self {
        let members = members.iter().map(|node| Member { node: *node, confirmed_round: 0 });
        let (round, is_round_open) = (0, false);
        Self { round, is_round_open, waiting: VecDeque::new(), members: members.collect() }
    }

    /// Adds a request. `tail` is the last position that is ordered now.
    pub fn ask(&mut self, asker: Asker, tail: SeqNum) -> Result<(), TailsFull> {
        if self.waiting.len() >= REQUESTS_MAX {
            return Err(TailsFull);
        }

        if !self.is_round_open {
            self.is_round_open = true;
            self.round += 1;
        }

        self.waiting.push_back(WaitingRequest { round: self.round, asker, tail });
        Ok(())
    }

    /// Ends the latest round, if it is open. Returns the token for the `Confirm` that must now be sent to
    /// every storage node.
    pub fn end_round(&mut self) -> Option<u64> {
        std::mem::take(&mut self.is_round_open).then_some(self.round)
    }

    /// Returns the token for a `Confirm` to a storage node that has reconnected, because the last `Confirm`
    /// to that node may be lost. `None` if no request waits for a confirmation that was already asked for.
    #[must_use]
    pub fn unanswered_round(&self) -> Option<u64> {
        let ended = self.last_ended_round();
        let first = self.waiting.front()?;
        (first.round <= ended).then_some(ended)
    }

    /// Notes that a node has confirmed the epoch, in answer to the `Confirm` with this token.
    pub fn note_confirmed(&mut self, node: NodeId, token: u64) {
        if token > self.last_ended_round() {
            return;
        }
        if let Some(member) = self.members.iter_mut().find(|member| member.node == node) {
            member.confirmed_round = member.confirmed_round.max(token);
        }
    }

    /// Takes the next request that can be answered. Returns its asker, and the tail to answer with.
    pub fn next_answer(&mut self) -> Option<(Asker, SeqNum)> {
        let round = self.waiting.front()?.round;
        let confirmed = self.members.iter().filter(|member| member.confirmed_round >= round);
        let has_quorum = confirmed.count() > self.members.len() / 2;
        if !has_quorum && !broken!(TailUnconfirmed) {
            return None;
        }
        self.waiting.pop_front().map(|request| (request.asker, request.tail))
    }

    /// Drops the requests of askers that are gone.
    pub fn forget(&mut self, is_gone: impl Fn(&Asker) -> bool) {
        self.waiting.retain(|request| !is_gone(&request.asker));
    }

    /// The last round for which storage nodes were asked to confirm; 0 if there is none.
    fn last_ended_round(&self) -> u64 {
        self.round - u64::from(self.is_round_open)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_answered_once_two_of_three_nodes_have_confirmed_its_round() {
        let [one, two, three, stranger] = [1, 2, 3, 9].map(NodeId);
        let mut tails = Tails::new(&[one, two, three]);
        tails.ask("first", SeqNum(5)).unwrap();
        assert_eq!(tails.unanswered_round(), None, "no node was asked to confirm");
        assert_eq!(tails.end_round(), Some(1));
        assert_eq!(tails.end_round(), None, "there are no new requests");

        tails.ask("second", SeqNum(7)).unwrap();
        tails.note_confirmed(one, 1);
        tails.note_confirmed(one, 1);
        tails.note_confirmed(stranger, 1);
        // No node was asked to confirm the second round yet, so this has no effect.
        tails.note_confirmed(three, 2);
        assert_eq!(tails.next_answer(), None, "only one member has confirmed the first round");

        tails.note_confirmed(two, 1);
        assert_eq!(tails.next_answer(), Some(("first", SeqNum(5))));
        assert_eq!(tails.next_answer(), None, "the second request waits for the second round");
        assert_eq!(tails.end_round(), Some(2));
        assert_eq!(tails.unanswered_round(), Some(2));

        tails.note_confirmed(three, 2);
        tails.note_confirmed(two, 2);
        assert_eq!(tails.next_answer(), Some(("second", SeqNum(7))));
        assert_eq!(tails.unanswered_round(), None);
    }

    #[test]
    fn waiting_requests_are_limited_and_those_of_askers_that_are_gone_are_dropped() {
        let mut tails = Tails::new(&[NodeId(1)]);
        for _ in 0..REQUESTS_MAX {
            tails.ask("gone", SeqNum(1)).unwrap();
        }
        assert_eq!(tails.ask("other", SeqNum(1)), Err(TailsFull));

        tails.forget(|asker| *asker == "gone");
        tails.ask("other", SeqNum(1)).unwrap();
    }
}
