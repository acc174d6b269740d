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
    /// The client receives an answer that has pauses, and no end.
    Feeding,
    /// The client sends data that is thrown away.
    Discarding,
    /// The client speaks HTTP/2, so its [`Streams`] say what it does.
    Streams,
}

/// The streams of a connection with HTTP/2.
#[derive(Debug)]
pub(super) struct Streams {
    pub(super) open: usize,
    /// How many of the open ones the client has held up for [`SLOW_AFTER`].
    pub(super) slow: usize,
    /// When the last one has ended. Pings do not count, so they keep no idle connection open.
    pub(super) since: Instant,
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
    pub(super) streams: Streams,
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
        let since = Instant::now();
        let state = State {
            phase: Phase::Idle,
            since,
            checked_after: Duration::ZERO,
            was_seen_open: false,
            has_unread_body: false,
            is_flushed: true,
            has_sent_first_byte: false,
            streams: Streams { open: 0, slow: 0, since },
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
            Phase::Feeding if state.is_flushed => None,
            Phase::Streams if state.streams.slow < state.streams.open => None,
            Phase::Streams if state.is_flushed => Some(state.streams.since),
            Phase::ReceivingHead
            | Phase::Waiting
            | Phase::Answering
            | Phase::Feeding
            | Phase::Streams => {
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

    /// The client has begun HTTP/2.
    pub(super) fn begin_streams(&self) {
        let mut state = self.state();
        state.begin(Phase::Streams);
        state.streams.since = state.since;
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
            Phase::Feeding | Phase::Streams if !state.is_flushed => limits.stall,
            Phase::Streams if state.streams.open == 0 => return state.streams.since + limits.idle,
            // Open streams check themselves. The heartbeats of a feed find out whether its client has gone.
            Phase::Feeding | Phase::Streams => return Instant::now() + limits.idle.max(SLOW_AFTER),
        };
        state.since + time_limit
    }
}
