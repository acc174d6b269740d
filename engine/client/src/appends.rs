//! The tasks that wait for answers to appends.

use std::task::{Context, Poll, Waker};

use halfmoon_index::Outcome;

/// The appends that have no answer yet. Each has a slot, and the index of the slot is its *token*. Slots are
/// reused, so in the long run nothing is allocated.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    slots: Vec<Slot>,
    /// The indices of free slots.
    free: Vec<usize>,
}

#[derive(Debug, Default)]
enum Slot {
    #[default]
    Free,
    /// The append is under way. Holds the waker of the waiting task, once that task has polled.
    Waiting(Option<Waker>),
    /// No task waits any more. The slot is kept until the answer comes.
    Detached,
    /// The answer. `None` if the client has ended before it came. Whether the record is in the log is then
    /// unknown.
    Done(Option<Outcome>),
}

impl Appends {
    /// Takes a slot for a new append, and returns its token.
    pub(crate) fn open(&mut self) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::Free);
            self.slots.len() - 1
        });
        self.slots[index] = Slot::Waiting(None);
        index as u64
    }

    /// Gives back the token of an append that could not be submitted.
    pub(crate) fn cancel(&mut self, token: u64) {
        self.release(token);
    }

    /// Delivers an answer.
    pub(crate) fn answer(&mut self, token: u64, outcome: Outcome) {
        let Some(slot) = self.slot(token) else { return };
        match std::mem::replace(slot, Slot::Done(Some(outcome))) {
            Slot::Waiting(waker) => {
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
            Slot::Detached => self.release(token),
            Slot::Free | Slot::Done(_) => {}
        }
    }

    /// Returns the answer, once.
    pub(crate) fn poll(&mut self, token: u64, context: &Context<'_>) -> Poll<Option<Outcome>> {
        match self.slot(token) {
            Some(Slot::Waiting(waker)) => {
                match waker {
                    Some(waker) => waker.clone_from(context.waker()),
                    None => *waker = Some(context.waker().clone()),
                }
                Poll::Pending
            }
            Some(Slot::Done(outcome)) => {
                let outcome = *outcome;
                self.release(token);
                Poll::Ready(outcome)
            }
            Some(Slot::Free | Slot::Detached) | None => Poll::Ready(None),
        }
    }

    /// Notes that no task waits for the answer any more.
    pub(crate) fn detach(&mut self, token: u64) {
        match self.slot(token) {
            Some(slot @ Slot::Waiting(_)) => *slot = Slot::Detached,
            Some(Slot::Done(_)) => self.release(token),
            Some(Slot::Free | Slot::Detached) | None => {}
        }
    }

    /// Ends all appends, because no more answers come.
    pub(crate) fn end(&mut self) {
        for slot in &mut self.slots {
            if let Slot::Waiting(waker) = slot {
                let waker = waker.take();
                *slot = Slot::Done(None);
                if let Some(waker) = waker {
                    waker.wake();
                }
            }
        }
    }

    fn slot(&mut self, token: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(token).ok()?)
    }

    fn release(&mut self, token: u64) {
        if let Some(slot) = self.slot(token) {
            *slot = Slot::Free;
            self.free.extend(usize::try_from(token));
        }
    }
}
