//! Decides whether an attempt makes [batches](halfmoon_protocol::batch), and when it sends one early.

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_host::metrics::count;
use halfmoon_host::operation::{Message, Operation};
use halfmoon_protocol::Stop;
use halfmoon_protocol::batch::Batching;
use halfmoon_wire::FunctionName;

use super::{AttemptLost, Plan, Session, Unanswered};
use crate::base::ops::Halt;
use crate::base::tree::Tree;
use crate::calls::Calls;

/// A batch is sent if its function has asked for nothing for this long, in ns. A function that only waits for
/// a processor is back sooner.
const SILENT_MAX_NS: u64 = 5_000_000;
/// A refused batch adds this much to the debt of its function, and each attempt pays off 1. So the debt grows
/// if more than one batch in as many is refused. Below that share, reading ahead saves more than it wastes.
const DEBT_PER_LOSS: u32 = 4;
/// With this debt, a function stops reading ahead.
const DEBT_MAX: u32 = 32;
/// It then does not read ahead for this many attempts. So few attempts are in vain, however many calls use
/// the same objects.
const WARY_FOR: u32 = 256;

/// The functions whose batches were refused lately. An entry is a few bytes, and only a deployed function
/// gets one.
#[derive(Default)]
pub(crate) struct Wary(RefCell<BTreeMap<FunctionName, Losses>>);

/// What follows from the refused batches of a function. Each attempt lowers the number, and at 0 the losses
/// are forgotten.
enum Losses {
    /// The function still reads ahead.
    Few { debt: u32 },
    /// The function does not read ahead.
    Many { attempts_left: u32 },
}

impl Wary {
    /// Whether the next attempt of a function may read ahead.
    fn lets_read_ahead(&self, function: &FunctionName) -> bool {
        let mut all = self.0.borrow_mut();
        let Some(losses) = all.get_mut(function) else { return true };
        let reads_ahead = matches!(losses, Losses::Few { .. });

        let (Losses::Few { debt: left } | Losses::Many { attempts_left: left }) = losses;
        *left -= 1;
        if *left == 0 {
            all.remove(function);
        }
        reads_ahead
    }

    fn note_loss(&self, function: FunctionName) {
        let mut all = self.0.borrow_mut();
        let losses = all.entry(function).or_insert(Losses::Few { debt: 0 });
        if let Losses::Few { debt } = losses {
            *debt += DEBT_PER_LOSS;
            if *debt >= DEBT_MAX {
                *losses = Losses::Many { attempts_left: WARY_FOR };
            }
        }
    }
}

/// Chooses what an attempt puts into batches.
pub(super) fn choose(calls: &Calls, tree: &Tree, Plan { function, .. }: &Plan) -> Batching {
    if !function.spec.batched || tree.has_lost_batch.get() {
        Batching::Off
    } else if function.spec.max_attempts != 1 && calls.wary.lets_read_ahead(&function.name) {
        Batching::WritesAndReads
    } else {
        Batching::Writes
    }
}

/// Notes how an attempt with batches was lost. A tree starts over for a batch only once.
pub(super) fn note_loss(calls: &Calls, tree: &Tree, function: FunctionName, lost: &AttemptLost) {
    if matches!(lost, AttemptLost::Stop(Stop::RunLost)) && !tree.has_lost_batch.replace(true) {
        count(&calls.base.metrics.batches_lost_total);
        calls.wary.note_loss(function);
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
            | Operation::LastSqlStep { .. }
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
        let executor = self.calls.base.executor.clone();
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

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 10,000 attempts read ahead, if each `nth` of those is refused.
    fn reading_ahead(nth: u32) -> u32 {
        let (wary, function) = (Wary::default(), FunctionName::unknown());
        let mut count = 0;
        for _ in 0..10_000 {
            if wary.lets_read_ahead(&function) {
                count += 1;
                if count % nth == 0 {
                    wary.note_loss(function.clone());
                }
            }
        }
        count
    }

    #[test]
    fn a_function_reads_ahead_unless_many_of_its_batches_are_refused() {
        assert_eq!(reading_ahead(DEBT_PER_LOSS), 10_000);
        // It keeps trying, because the conflicts may end.
        assert!((100..500).contains(&reading_ahead(1)));
    }
}
