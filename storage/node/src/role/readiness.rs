//! Decides whether the cluster can count on this node. Operators ask that before they stop the next one.

use std::time::Instant;

use halfmoon_wire::SeqNum;

use super::Core;
use crate::Unready;
use crate::disk::Disk;
use crate::limits::WELCOME_TIMEOUT;

/// How far the log has caught up since the node's start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Readiness {
    /// No sequencer has said yet where the log ends. After this time, the node assumes that none runs.
    Unwelcomed {
        until: Instant,
    },
    /// The node has not flushed the log up to this position yet, where a sequencer has said that it ends.
    Behind {
        tail: SeqNum,
    },
    CaughtUp,
}

impl Readiness {
    /// The state of a node that starts with a log that ends at `end`. The nodes of a new cluster do not wait
    /// for a sequencer.
    pub(super) fn new(end: SeqNum, now: Instant) -> Self {
        Self::Unwelcomed { until: if end == SeqNum::ZERO { now } else { now + WELCOME_TIMEOUT } }
    }

    pub(super) fn note_welcome(&mut self, tail: SeqNum) {
        if *self != Self::CaughtUp {
            *self = Self::Behind { tail };
        }
    }

    pub(super) fn note_watermark(&mut self, watermark: SeqNum) {
        if matches!(*self, Self::Behind { tail } if watermark >= tail) {
            *self = Self::CaughtUp;
        }
    }
}

impl<D: Disk> Core<D> {
    /// See [`Role::unready`](super::Role::unready).
    pub(super) fn unready(&self) -> Option<Unready> {
        if !self.state.has_all_state() || self.copying.has_damage() {
            return Some(Unready::Copying);
        }
        let is_behind = match self.readiness {
            Readiness::Unwelcomed { until } => self.now < until,
            Readiness::Behind { .. } => true,
            Readiness::CaughtUp => self.fetch.is_some(),
        };
        if is_behind {
            return Some(Unready::CatchingUp);
        }
        self.store_lag.is_behind().then_some(Unready::StoreBehind)
    }
}
