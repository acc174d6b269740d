//! Decides whether an attempt makes [batches](halfmoon_protocol::batch), and when it sends one early.

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_protocol::Stop;
use halfmoon_protocol::batch::Batching;

use super::{AttemptLost, Halt, Plan, Session, Unanswered};
use crate::engine::Engine;
use crate::metrics::count;
use crate::names::FunctionName;
use crate::operation::{Message, Operation};
use crate::tree::Tree;

/// A batch is sent if its function has asked for nothing for this long, in ns. A function that only waits for
/// a processor is back sooner.
const SILENT_MAX_NS: u64 = 5_000_000;
/// After a batch of a function was refused, this many of its attempts do not read ahead. So at most one in as
/// many is in vain, however many calls use the same objects.
const WARY_FOR: u32 = 64;

/// The functions whose batches were refused lately, each with the attempts for which that still counts. An
/// entry is a few bytes, and only a deployed function gets one.
#[derive(Default)]
pub(crate) struct Wary(RefCell<BTreeMap<FunctionName, u32>>);

impl Wary {
    /// Whether the next attempt of a function may read ahead.
    fn lets_read_ahead(&self, function: &FunctionName) -> bool {
        let mut all = self.0.borrow_mut();
        let Some(left) = all.get_mut(function) else { return true };
        *left -= 1;
        if *left == 0 {
            all.remove(function);
        }
        false
    }
}

/// Chooses what an attempt puts into batches.
pub(super) fn choose(engine: &Engine, tree: &Tree, Plan { function, .. }: &Plan) -> Batching {
    if !function.spec.batched || tree.has_lost_batch.get() {
        Batching::Off
    } else if function.spec.max_attempts != 1 && engine.wary.lets_read_ahead(&function.name) {
        Batching::WritesAndReads
    } else {
        Batching::Writes
    }
}

/// Notes how an attempt with batches was lost. A tree starts over for a batch only once.
pub(super) fn note_loss(engine: &Engine, tree: &Tree, function: FunctionName, lost: &AttemptLost) {
    if matches!(lost, AttemptLost::Stop(Stop::RunLost)) && !tree.has_lost_batch.replace(true) {
        count(&engine.metrics.batches_lost_total);
        engine.wary.0.borrow_mut().insert(function, WARY_FOR);
    }
}

/// Whether an operation can be carried out while a batch is open.
pub(super) const fn may_join(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Read { .. }
            | Operation::Write { .. }
            | Operation::Random
            | Operation::Secret { .. }
    )
}

impl Session {
    /// Waits until the log has all writes that the function has made.
    pub(super) async fn send_batch(&mut self) -> Result<(), Halt> {
        if self.attempt.batched_writes() > 0 {
            self.attempt.send_batch().await?;
            self.note_reached();
        }
        Ok(())
    }

    /// Waits for the next message of a function with an open batch. Others get to see its writes even if it
    /// takes long, or if its worker dies.
    pub(super) async fn next_message_in_batch(&mut self) -> Result<Message, Unanswered> {
        let executor = self.engine.executor.clone();
        let next =
            executor.timeout_at(executor.now_ns() + SILENT_MAX_NS, self.next_message()).await;
        match next {
            Ok(Err(Unanswered::Worker(lost))) => {
                self.send_batch().await.ok();
                Err(lost.into())
            }
            Ok(next) => next,
            Err(_) => {
                // The function is told of an error when it asks next, because the batch is then sent again.
                self.send_batch().await.ok();
                self.next_message().await
            }
        }
    }
}
