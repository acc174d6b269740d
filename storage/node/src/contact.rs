//! How long this node has not heard the active sequencer. A standby asks for that before it takes over.

use std::time::{Duration, Instant};

use halfmoon_transport::LaneId;
use halfmoon_wire::health::{COUNTS_FOR_NS, Health};
use halfmoon_wire::{Epoch, Message};

use crate::limits::SILENCE_PER_TURN_MAX;

/// The contact with the sequencer of the highest epoch that this node knows.
pub(crate) struct Contact {
    epoch: Epoch,
    /// The lane on which the sequencer was heard last. `None` if it was not heard since this node started.
    lane: Option<LaneId>,
    /// How long the sequencer has been silent. The longest duration means that its lane is down.
    silence: Duration,
    /// The epoch whose sequencer has last said that it is deserted, and until when that counts.
    deserted: (Epoch, Instant),
    last_turn: Instant,
}

impl Contact {
    /// Begins at the start of a node that has promised this epoch. The sequencer needs time to connect, so
    /// its silence begins only now.
    pub(crate) const fn new(promised: Epoch, now: Instant) -> Self {
        let deserted = (Epoch(0), now);
        Self { epoch: promised, lane: None, silence: Duration::ZERO, deserted, last_turn: now }
    }

    /// Notes the beginning of a turn.
    pub(crate) fn pass_time(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.last_turn);
        self.silence = self.silence.saturating_add(passed.min(SILENCE_PER_TURN_MAX));
        self.last_turn = now;
    }

    /// Notes a sign that the sequencer of this epoch works. It does not count if the epoch is over.
    pub(crate) fn hear(&mut self, lane: LaneId, epoch: Epoch) {
        if epoch >= self.epoch {
            (self.epoch, self.lane, self.silence) = (epoch, Some(lane), Duration::ZERO);
        }
    }

    /// Notes a request to promise an epoch. Only the first one counts as a heartbeat, because a sequencer
    /// that gives way repeats the request on each new lane.
    pub(crate) fn note_seal(&mut self, lane: LaneId, epoch: Epoch) {
        if epoch > self.epoch {
            self.hear(lane, epoch);
        }
    }

    /// Notes that a lane is down.
    pub(crate) fn lane_down(&mut self, lane: LaneId) {
        if self.lane == Some(lane) {
            self.silence = Duration::MAX;
        }
    }

    /// Notes that the sequencer of this epoch has no engine that works.
    pub(crate) fn note_deserted(&mut self, epoch: Epoch) {
        if epoch >= self.epoch {
            self.deserted = (epoch, self.last_turn + Duration::from_nanos(COUNTS_FOR_NS));
        }
    }

    /// The answer to [`Health::AskDeserted`].
    pub(crate) fn deserted(&self) -> Message<'static> {
        let (epoch, until) = self.deserted;
        Message::Health(Health::Deserted(if self.last_turn < until { epoch } else { Epoch(0) }))
    }

    /// The answer to [`Message::AskContact`].
    pub(crate) fn answer(&self) -> Message<'static> {
        let silence_ns = u64::try_from(self.silence.as_nanos()).unwrap_or(u64::MAX);
        Message::Contact { epoch: self.epoch, silence_ns }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn says(epoch: u64, silence: Duration) -> Message<'static> {
        let silence_ns = u64::try_from(silence.as_nanos()).unwrap_or(u64::MAX);
        Message::Contact { epoch: Epoch(epoch), silence_ns }
    }

    #[test]
    fn silence_is_counted_from_the_last_heartbeat_of_the_highest_epoch() {
        let (start, step) = (Instant::now(), SILENCE_PER_TURN_MAX / 2);
        let (old, new) = (LaneId::from_raw(1), LaneId::from_raw(2));
        let mut contact = Contact::new(Epoch(4), start);
        contact.pass_time(start + step);
        assert_eq!(contact.answer(), says(4, step));

        contact.hear(old, Epoch(4));
        assert_eq!(contact.answer(), says(4, Duration::ZERO));

        contact.note_seal(new, Epoch(5));
        contact.pass_time(start + 2 * step);
        contact.note_seal(new, Epoch(5));
        contact.hear(old, Epoch(4));
        contact.lane_down(old);
        assert_eq!(contact.answer(), says(5, step));

        contact.lane_down(new);
        assert_eq!(contact.answer(), says(5, Duration::MAX));
    }

    #[test]
    fn a_node_that_was_paused_does_not_blame_the_sequencer() {
        let start = Instant::now();
        let mut contact = Contact::new(Epoch(4), start);
        contact.pass_time(start + Duration::from_mins(1));
        assert_eq!(contact.answer(), says(4, SILENCE_PER_TURN_MAX));
    }
}
