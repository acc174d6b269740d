//! What a connection is doing, and since when.
//!
//! The connection's own task updates this. The task that accepts connections reads it when it needs a free
//! place.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::{DISCARD_TIMEOUT, Limits, SLOW_AFTER};

/// The pause between two checks of a waiting client grows to one part in so many of its wait.
const CHECK_AFTER_PART: u32 = 16;

/// What a connection is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// No byte of a request has arrived.
    Idle,
    /// The client sends a request's head.
    ReceivingHead,
    /// The client waits for an answer.
    Waiting,
    /// The client receives an answer.
    Answering,
    /// The client sends data that is thrown away.
    Discarding,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) phase: Phase,
    /// When the phase began, or last made progress.
    pub(super) since: Instant,
    /// How long after `since` the client was last found to wait.
    checked_after: Duration,
    /// Whether a check in this phase has found that the client may still send.
    pub(super) was_seen_open: bool,
    /// Whether part of the request's body is still unread.
    pub(super) has_unread_body: bool,
    /// Whether all bytes written so far were passed to the operating system.
    pub(super) is_flushed: bool,
    /// Whether the first byte of the next answer was sent early, to find out whether the client has gone.
    pub(super) has_sent_first_byte: bool,
}

/// The state of one connection, shared with the task that accepts connections.
#[derive(Debug)]
pub(crate) struct Activity {
    state: Mutex<State>,
    /// Tells the connection to close.
    pub(super) close: Notify,
}

impl State {
    /// Begins a phase, or notes that it has made progress.
    pub(super) fn begin(&mut self, phase: Phase) {
        (self.phase, self.since) = (phase, Instant::now());
        (self.checked_after, self.was_seen_open) = (Duration::ZERO, false);
    }
}

impl Default for Activity {
    fn default() -> Self {
        let state = State {
            phase: Phase::Idle,
            since: Instant::now(),
            checked_after: Duration::ZERO,
            was_seen_open: false,
            has_unread_body: false,
            is_flushed: true,
            has_sent_first_byte: false,
        };
        Self { state: Mutex::new(state), close: Notify::new() }
    }
}

impl Activity {
    /// The time since which the connection is idle, or its client is too slow. `None` while it gets on.
    pub(crate) fn closable_since(&self) -> Option<Instant> {
        let state = self.state();
        match state.phase {
            Phase::Idle | Phase::Discarding => Some(state.since),
            Phase::Waiting if !state.has_unread_body => None,
            Phase::ReceivingHead | Phase::Waiting | Phase::Answering => {
                Some(state.since + SLOW_AFTER).filter(|slow_since| *slow_since <= Instant::now())
            }
        }
    }

    pub(super) fn note_client_is_there(&self) {
        let mut state = self.state();
        state.checked_after = state.since.elapsed();
    }

    /// Asks the connection to close, because its place is needed.
    pub(crate) fn ask_to_close(&self) {
        self.close.notify_one();
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn phase(&self) -> Phase {
        self.state().phase
    }

    pub(super) fn begin(&self, phase: Phase) {
        self.state().begin(phase);
    }

    /// When the connection has to be checked next, unless its phase changes first.
    pub(super) fn next_check(&self, limits: &Limits) -> Instant {
        let state = self.state();
        let time_limit = match state.phase {
            Phase::Idle => limits.idle,
            Phase::ReceivingHead => limits.head,
            Phase::Waiting => {
                state.checked_after + limits.check_every.max(state.checked_after / CHECK_AFTER_PART)
            }
            Phase::Answering => limits.stall,
            Phase::Discarding => DISCARD_TIMEOUT,
        };
        state.since + time_limit
    }
}
