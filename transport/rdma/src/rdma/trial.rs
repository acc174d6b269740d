//! Trials: these find out whether a lane over TCP could use RDMA by now.
//!
//! As at the beginning of a lane, the two sides connect a link, and each writes a word into the other's
//! memory. They send their messages over the lane's own TCP connection. Meanwhile the lane carries writes as
//! usual. When both words have arrived, the side that dialled ends the lane. The lane is then dialled again,
//! like every lane that ends.
//!
//! | the side that dialled | the other side |
//! |---|---|
//! | sends `End`: where its end of the link is | |
//! | | sends `End`, too. Or it sends `Refused` if it cannot use RDMA, or `Busy` if it has another trial |
//! | writes its word | |
//! | | writes its word, and sends `Arrived` |
//! | sends `Decided`: whether the lane ends | |

use std::time::Instant;

use halfmoon_transport::{LaneId, NoRdma};

use super::negotiation::{DECIDE_TIME, WAIT_TIME};
use super::{LaneState, Rdma};
use crate::conversation::Conversation;
use crate::message::{Decision, End, Message};

impl Rdma {
    /// Begins a trial of a lane that this side has dialled, if one is due.
    pub(super) fn begin_due_trial(&mut self, now: Instant) {
        if self.devices.is_empty() {
            return;
        }
        let due = self.tcp_lanes.iter().find_map(|(lane, state)| {
            let address = state.dialled_address.as_ref()?;
            self.trials.try_begin(address, now).then_some(*lane)
        });
        let Some(lane) = due else { return };
        if let Err(why) = self.begin_trial_link(lane, now).and_then(|()| self.send_end(lane)) {
            self.fail_trial(lane, why);
        }
    }

    /// Makes this side's end of the link for a trial.
    fn begin_trial_link(&mut self, lane: LaneId, now: Instant) -> Result<(), NoRdma> {
        self.add_link(lane)?;
        let Some(state) = self.tcp_lanes.get_mut(&lane) else { return Ok(()) };
        let time = if state.is_dialler() { DECIDE_TIME } else { WAIT_TIME };
        if let Some(conversation) = &mut state.conversation {
            conversation.begin_trial(now + time);
        }
        Ok(())
    }

    /// Handles a message of the peer on a lane over TCP.
    pub(super) fn handle_trial_message(&mut self, lane: LaneId, message: Message) {
        if self.tcp_lanes.get(&lane).is_some_and(LaneState::is_dialler) {
            self.handle_message_as_dialler(lane, message);
        } else {
            self.handle_message_as_dialled(lane, message);
        }
    }

    /// Handles a message of a trial that this side has begun. If the trial is over already, the message comes
    /// late, and is ignored.
    fn handle_message_as_dialler(&mut self, lane: LaneId, message: Message) {
        let Some(state) = self.tcp_lanes.get_mut(&lane) else { return };
        if self.links.get(lane).is_none() {
            return;
        }

        match message {
            Message::End(end) => {
                if let Err(why) = self.connect(lane, &end) {
                    self.fail_trial(lane, why);
                }
            }
            Message::Arrived => {
                if let Some(conversation) = &mut state.conversation {
                    conversation.word_delivered = true;
                }
                self.succeed_if_ready(lane);
            }
            Message::Busy => {
                if let Some(address) = &state.dialled_address {
                    self.trials.note_busy_peer(address, Instant::now());
                }
                self.links.remove(lane);
            }
            Message::Refused => self.fail_trial(lane, self.why_unproven(lane, NoRdma::PeerCannot)),
            // Only the side that dialled decides, and no trial has `NoMemory`.
            Message::Decided(_) | Message::NoMemory => {}
        }
    }

    /// Handles a message of a trial that the peer has begun, or begins now.
    fn handle_message_as_dialled(&mut self, lane: LaneId, message: Message) {
        let is_under_way = self.links.get(lane).is_some();
        match message {
            Message::End(end) => self.join_trial(lane, &end),
            Message::Decided(decision) if is_under_way => {
                self.links.remove(lane);
                match decision {
                    Decision::Rdma => self.trials.note_success(None, Instant::now()),
                    Decision::Tcp => self.trials.note_failure(None, Instant::now()),
                }
            }
            // The trial is over on this side, or the message is one that only this side sends.
            Message::Decided(_)
            | Message::Arrived
            | Message::Busy
            | Message::Refused
            | Message::NoMemory => {}
        }
    }

    /// Joins a trial that the peer has begun. A word can arrive only at an end that is connected. This side
    /// connects now, and the peer only when it gets this side's `End`. So the peer writes its word first.
    fn join_trial(&mut self, lane: LaneId, end: &End) {
        let now = Instant::now();
        if self.devices.is_empty() {
            return self.send(lane, Message::Refused);
        }
        if !self.trials.try_join(now) {
            return self.send(lane, Message::Busy);
        }

        let joined = self.begin_trial_link(lane, now).and_then(|()| self.connect(lane, end));
        if let Err(why) = joined {
            self.fail_trial(lane, why);
        }
    }

    /// Ends the trial with success if words have arrived in both directions. The lane ends after the next
    /// flush.
    pub(super) fn succeed_if_ready(&mut self, lane: LaneId) {
        let Some(state) = self.tcp_lanes.get(&lane) else { return };
        if !state.conversation.as_ref().is_some_and(Conversation::has_proven_rdma) {
            return;
        }
        let Some(address) = state.dialled_address.clone() else { return };

        tracing::info!(%lane, %address, "writes arrive over RDMA: the lane is dialled again");
        self.send(lane, Message::Decided(Decision::Rdma));
        self.links.remove(lane);
        self.trials.note_success(Some(&address), Instant::now());
        self.renewed = Some(lane);
    }

    /// Ends a trial that has failed. The lane stays on TCP for now.
    pub(super) fn fail_trial(&mut self, lane: LaneId, why: NoRdma) {
        self.links.remove(lane);
        let Some(state) = self.tcp_lanes.get(&lane) else { return };
        tracing::debug!(%lane, %why, "the lane stays on TCP");
        self.trials.note_failure(state.dialled_address.as_deref(), Instant::now());
        self.why_tcp.insert(lane, why);
        let message =
            if state.is_dialler() { Message::Decided(Decision::Tcp) } else { Message::Refused };
        self.send(lane, message);
    }

    /// Ends the trial if it has taken too long. There is never more than one.
    pub(super) fn end_late_trial(&mut self, now: Instant) {
        let late = self
            .tcp_lanes
            .iter()
            .find(|(lane, state)| self.links.get(**lane).is_some() && state.is_late(now))
            .map(|(lane, _)| *lane);
        if let Some(lane) = late {
            self.fail_trial(lane, self.why_unproven(lane, NoRdma::Late));
        }
    }
}

#[cfg(test)]
mod tests;
