//! Answers a function with a value that is not in its worker's memory yet.
//!
//! A stored value becomes a [view](super::views), and any other is copied into the worker's arena. Each takes
//! the other way if its own has no room. If neither has, the answer waits for other functions to make some.

use std::sync::Arc;
use std::time::Duration;

use halfmoon_channel::{AllocError, Data, SendError, Slot, View};
use halfmoon_host::ValueAnswer;
use halfmoon_host::metrics::Metrics;
use halfmoon_host::value::{StoredValue, Value};

use super::buffers::count_if_large;
use super::process::WorkerProcess;
use super::views::Views;

/// An answer with a value.
pub(super) struct ValueReply {
    pub(super) slot: Slot,
    pub(super) operation_id: u64,
    pub(super) value: Value,
    pub(super) kind: ValueAnswer,
    /// When the value has waited too long for room.
    pub(super) until: Duration,
}

impl WorkerProcess {
    /// Sends an answer. Returns false if there is no room for its value.
    pub(super) fn send_value(
        &mut self,
        ValueReply { slot, operation_id, value, kind, .. }: &ValueReply,
        metrics: &Arc<Metrics>,
    ) -> Result<bool, SendError> {
        if let Value::Stored(stored, patches) = value
            && let Some(view) = self.place_view(|views| views.view_of(stored, patches))
        {
            return self.reply(*slot, *operation_id, &kind.with(view)).map(|()| true);
        }

        let bytes = value.bytes();
        let data = match self.channel.place(&bytes) {
            Ok(data) => {
                count_if_large(&metrics.value_bytes_copied_total, bytes.len());
                Some(data)
            }
            Err(AllocError::Full { .. } | AllocError::TooMany) => {
                let stored = StoredValue::new(bytes.clone(), metrics);
                self.place_view(|views| views.needed_view_of(&stored))
            }
            Err(error) => return Err(error.into()),
        };
        let Some(data) = data else { return Ok(false) };
        self.reply(*slot, *operation_id, &kind.with(data)).map(|()| true)
    }

    fn place_view(
        &mut self,
        make: impl FnOnce(&mut Views) -> Option<View>,
    ) -> Option<Data<'static>> {
        let views = self.views.as_ref().filter(|_| self.channel.takes_views())?;
        let view = make(&mut views.borrow_mut())?;
        self.channel.place_view(view).ok()
    }

    /// Sends answers whose values had to wait for room, as far as there is room now.
    pub(super) fn send_delayed_answers(&mut self, metrics: &Arc<Metrics>) -> Result<(), SendError> {
        while let Some(answer) = self.delayed_answers.pop_front() {
            if self.send_value(&answer, metrics)? {
                continue;
            }
            // If all functions here wait for room, none of them will make any.
            let others_may_free = self.delayed_answers.len() + 1 < self.invocations.len();
            if self.now < answer.until && others_may_free {
                self.delayed_answers.push_front(answer);
                break;
            }
            if let Some(invocation) = self.invocations.get_mut(&answer.slot) {
                invocation.lacks_room = true;
                invocation.notify.notify();
            }
        }
        Ok(())
    }
}
