//! What a connection is doing, and since when.
//!
//! The connection's own task updates this. The task that accepts connections reads it when it needs a free
//! place.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use tokio::time::Instant;

use super::{DISCARD_TIMEOUT, Limits};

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
    }
}

impl Default for Activity {
    fn default() -> Self {
        let state = State {
            phase: Phase::Idle,
            since: Instant::now(),
            has_unread_body: false,
            is_flushed: true,
            has_sent_first_byte: false,
        };
        Self { state: Mutex::new(state), close: Notify::new() }
    }
}

impl Activity {
    /// The time since which the connection could be closed without harm. `None` while it serves a request.
    pub(crate) fn closable_since(&self) -> Option<Instant> {
        let state = self.state();
        matches!(state.phase, Phase::Idle | Phase::Discarding).then_some(state.since)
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
            Phase::Waiting => limits.check_every,
            Phase::Answering => limits.stall,
            Phase::Discarding => DISCARD_TIMEOUT,
        };
        state.since + time_limit
    }
}
