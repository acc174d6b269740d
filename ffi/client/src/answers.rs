//! The answers that wait for the program's event loop, and the bounds on what is under way.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use halfmoon_api::{Error, NotSent, Outcome};
use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::Notify;

use crate::{HM_CLIENT_ERROR, HM_CLIENT_INVALID, HM_CLIENT_NOT_SENT, HM_CLIENT_OK};
use crate::{HM_CLIENT_RUNNING, HM_CLIENT_UNKNOWN};

/// How a call has ended. [`hm_client_answer`](crate::hm_client_answer) describes the fields.
#[derive(Default)]
pub(crate) struct Answer {
    pub(crate) tag: u64,
    pub(crate) status: i32,
    pub(crate) data: Bytes,
    pub(crate) code: String,
    pub(crate) message: String,
    pub(crate) id: String,
}

impl Answer {
    pub(crate) fn of(tag: u64, outcome: Result<Outcome, Error>) -> Self {
        let error = outcome.as_ref().err();
        let code = error.and_then(Error::code).map(|code| code.as_str().to_owned());
        let mut message = error.map(Error::to_string).unwrap_or_default();
        let (status, id, data) = match outcome {
            Ok(Outcome::Returned(it)) => (HM_CLIENT_OK, Some(it.id), it.result),
            Ok(Outcome::Running(call)) => {
                message.push_str("the call goes on after its deadline");
                (HM_CLIENT_RUNNING, Some(call.id), Bytes::new())
            }
            Err(Error::Answered(reply)) => (HM_CLIENT_ERROR, reply.id, Bytes::new()),
            Err(Error::Unknown { id, .. }) => (HM_CLIENT_UNKNOWN, id, Bytes::new()),
            Err(Error::NotSent(NotSent::Size(_))) => (HM_CLIENT_INVALID, None, Bytes::new()),
            Err(Error::NotSent(_)) => (HM_CLIENT_NOT_SENT, None, Bytes::new()),
        };
        Self {
            tag,
            status,
            data,
            code: code.unwrap_or_default(),
            message,
            id: id.unwrap_or_default(),
        }
    }

    fn len(&self) -> usize {
        self.data.len() + self.message.len()
    }
}

/// A number of calls, and their bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    pub(crate) calls: usize,
    pub(crate) bytes: usize,
}

/// The answers that the program has not taken yet.
pub(crate) struct Answers {
    max: Load,
    state: Mutex<State>,
    /// Tells [`Self::announce`] that an answer has come.
    has_come: Notify,
    /// Is readable while answers are announced.
    descriptor: OwnedFd,
}

#[derive(Default)]
struct State {
    /// The calls from their submission until their answer is taken. So this also bounds `waiting`.
    under_way: Load,
    waiting: VecDeque<Answer>,
    is_announced: bool,
}

impl Answers {
    pub(crate) fn new(max: Load) -> io::Result<Self> {
        let descriptor = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self { max, state: Mutex::default(), has_come: Notify::new(), descriptor })
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }

    /// Counts a further call with an input of `len` bytes, unless that exceeds a bound. A single call always
    /// fits, because no answer could make room for it.
    pub(crate) fn admit(&self, len: usize) -> bool {
        let Load { calls, bytes } = &mut self.state().under_way;
        let fits = *calls == 0 || *calls < self.max.calls && *bytes + len <= self.max.bytes;
        if fits {
            (*calls, *bytes) = (*calls + 1, *bytes + len);
        }
        fits
    }

    /// Adds the answer to a call that was admitted with `input_len` bytes.
    pub(crate) fn push(&self, answer: Answer, input_len: usize) {
        let mut state = self.state();
        state.under_way.bytes = state.under_way.bytes - input_len + answer.len();
        state.waiting.push_back(answer);
        if !state.is_announced {
            self.has_come.notify_one();
        }
    }

    /// Makes the descriptor readable whenever answers wait. As a task of its own, this runs after all calls
    /// whose answers have come together, and so wakes the program once for them.
    pub(crate) async fn announce(&self) -> ! {
        loop {
            self.has_come.notified().await;
            let mut state = self.state();
            if !state.waiting.is_empty() && !state.is_announced {
                let one = 1_u64.to_ne_bytes();
                state.is_announced = rustix::io::write(&self.descriptor, &one).is_ok();
            }
        }
    }

    /// Takes the oldest answer.
    pub(crate) fn take(&self) -> Option<Answer> {
        let mut state = self.state();
        let answer = state.waiting.pop_front()?;
        state.under_way.calls -= 1;
        state.under_way.bytes -= answer.len();
        if state.waiting.is_empty() && std::mem::take(&mut state.is_announced) {
            // This fails only if the program has read the descriptor itself.
            rustix::io::read(&self.descriptor, &mut [0; 8]).ok();
        }
        Some(answer)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
