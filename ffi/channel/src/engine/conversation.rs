//! Tracks what runs in a worker, and which of the worker's messages are allowed now.

use super::ChannelError;
use crate::layout::{LAYOUT_VERSION, MANY_INVOCATIONS_VERSION, VIEWS_VERSION};
use crate::limits::{OUTSTANDING_MAX, PARALLEL_REQUESTS_MAX, THREADS_MAX};
use crate::message::{RunsAs, Slot};

/// The state of the conversation with one worker.
#[derive(Debug)]
pub(super) struct Conversation {
    /// The version of the worker's messages, once it has sent its hello.
    version: Option<u32>,
    /// The id of the worker's last operation.
    last_id: u64,
    /// The slots that were used so far, by their numbers.
    slots: Vec<SlotState>,
    /// Slots for async functions that were used and are free again.
    free_tasks: Vec<Slot>,
    /// The number of unanswered operations, without the first one of each invocation. It is
    /// [`PARALLEL_REQUESTS_MAX`] at most.
    parallel_requests: usize,
}

#[derive(Clone, Copy, Default, Debug)]
struct SlotState {
    /// Whether an invocation runs in the slot.
    is_busy: bool,
    /// Operations of the invocation that wait for an answer.
    unanswered: usize,
}

impl Conversation {
    pub(super) fn new() -> Self {
        Self {
            version: None,
            last_id: 0,
            slots: vec![SlotState::default()],
            free_tasks: Vec::new(),
            parallel_requests: 0,
        }
    }

    pub(super) const fn is_greeted(&self) -> bool {
        self.version.is_some()
    }

    /// Whether the worker can run several invocations at once.
    pub(super) const fn runs_many(&self) -> bool {
        matches!(self.version, Some(MANY_INVOCATIONS_VERSION..))
    }

    pub(super) const fn takes_views(&self) -> bool {
        matches!(self.version, Some(VIEWS_VERSION))
    }

    pub(super) fn is_busy(&self, slot: Slot) -> bool {
        self.slot(slot).is_busy
    }

    pub(super) fn unanswered(&self, slot: Slot) -> usize {
        self.slot(slot).unanswered
    }

    fn slot(&self, slot: Slot) -> SlotState {
        self.slots.get(slot.index()).copied().unwrap_or_default()
    }

    fn slot_mut(&mut self, slot: Slot) -> &mut SlotState {
        if self.slots.len() <= slot.index() {
            self.slots.resize(slot.index() + 1, SlotState::default());
        }
        &mut self.slots[slot.index()]
    }

    /// A free slot of the kind that `runs_as` needs, among the slots that `is_allowed` accepts.
    pub(super) fn vacant(
        &self,
        runs_as: RunsAs,
        mut is_allowed: impl FnMut(Slot) -> bool,
    ) -> Option<Slot> {
        // A worker that runs one invocation at a time has only the first slot.
        let runs_as = if self.runs_many() { runs_as } else { RunsAs::Process };
        match runs_as {
            RunsAs::Process => {
                let first = Slot::FIRST;
                (!self.is_busy(first) && is_allowed(first)).then_some(first)
            }
            // The lowest free slot is chosen, so that a few threads do the work, and the others sleep.
            RunsAs::Thread => (0..THREADS_MAX)
                .filter_map(Slot::from_number)
                .find(|slot| !self.is_busy(*slot) && is_allowed(*slot)),
            RunsAs::Task => {
                let free = self.free_tasks.iter().rev().copied().find(|slot| is_allowed(*slot));
                free.or_else(|| {
                    let first_unused = u32::try_from(self.slots.len()).ok()?.max(THREADS_MAX);
                    Slot::from_number(first_unused)
                })
            }
        }
    }
}

/// Messages from the worker. Each method refuses a message that breaks a rule, and notes any other one.
impl Conversation {
    /// Notes the worker's hello, which names the version of its messages. A second hello is refused.
    pub(super) fn note_hello(&mut self, version: u32) -> Result<(), ChannelError> {
        if self.is_greeted() {
            return Err(ChannelError::Rules(HELLO_RULE));
        }
        if ![LAYOUT_VERSION, MANY_INVOCATIONS_VERSION, VIEWS_VERSION].contains(&version) {
            return Err(ChannelError::Version { theirs: version });
        }

        self.version = Some(version);
        Ok(())
    }

    /// Refuses a message that comes before the hello.
    pub(super) fn check_greeted(&self) -> Result<(), ChannelError> {
        if self.is_greeted() { Ok(()) } else { Err(ChannelError::Rules(HELLO_RULE)) }
    }

    /// Notes that the worker asks for an operation.
    pub(super) fn note_ask(&mut self, slot: Slot, id: u64) -> Result<(), ChannelError> {
        let SlotState { is_busy, unanswered } = self.slot(slot);
        if !is_busy {
            return Err(ChannelError::Rules("nothing is asked outside an invocation"));
        }
        if self.last_id.checked_add(1) != Some(id) {
            return Err(ChannelError::Rules("ids ascend by one"));
        }
        let is_parallel = unanswered > 0;
        let are_too_many = is_parallel && self.parallel_requests == PARALLEL_REQUESTS_MAX;
        if unanswered == OUTSTANDING_MAX || are_too_many {
            return Err(ChannelError::Rules("too many requests are unanswered"));
        }

        self.last_id = id;
        self.parallel_requests += usize::from(is_parallel);
        self.slot_mut(slot).unanswered += 1;
        Ok(())
    }

    /// Notes that an invocation has ended.
    pub(super) fn note_finish(&mut self, slot: Slot) -> Result<(), ChannelError> {
        let SlotState { is_busy, unanswered } = self.slot(slot);
        if !is_busy {
            return Err(ChannelError::Rules("nothing finishes outside an invocation"));
        }
        if unanswered != 0 {
            return Err(ChannelError::Rules("every request is answered before the finish"));
        }

        self.slot_mut(slot).is_busy = false;
        if slot.thread().is_none() {
            self.free_tasks.push(slot);
        }
        Ok(())
    }
}

/// Messages from the engine.
impl Conversation {
    /// Notes that an invocation was started in this slot.
    pub(super) fn note_invoke(&mut self, slot: Slot) {
        self.slot_mut(slot).is_busy = true;
        if let Some(index) = self.free_tasks.iter().rposition(|free| *free == slot) {
            self.free_tasks.remove(index);
        }
    }

    /// Notes that an operation of this slot was answered.
    pub(super) fn note_reply(&mut self, slot: Slot) {
        let unanswered = &mut self.slot_mut(slot).unanswered;
        let was_parallel = *unanswered > 1;
        *unanswered -= 1;
        self.parallel_requests -= usize::from(was_parallel);
    }
}

/// The rule that a worker breaks if it sends something before its hello, or a second hello.
const HELLO_RULE: &str = "hello comes first, and once";
