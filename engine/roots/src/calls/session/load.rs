//! What a session does about the load of its engine.

use std::pin::pin;
use std::rc::Rc;

use halfmoon_host::budget::{Account, LONG_BYTES};
use halfmoon_host::sync::{Either, first_of};
use halfmoon_host::{AcquireError, Worker};
use halfmoon_wire::{InstanceId, broken};

use super::{AttemptLost, Plan, Session, acquire, worker_request};
use crate::base::tree::{Precedence, Tree};
use crate::calls::{Calls, roots};

/// After a shorter wait for a worker, in ns, it is not worth looking whether the client is still there.
const NOTABLE_WAIT_NS: u64 = 10_000_000;

/// Waits for a worker. A root does so as its [`Precedence`] says.
pub(super) async fn wait_for_worker(
    calls: &Calls,
    tree: &Tree,
    plan: &Plan,
    root: InstanceId,
    place: u64,
) -> Result<Rc<dyn Worker>, AttemptLost> {
    let (base, began_ns) = (&calls.base, calls.base.now_ns());
    let no_worker = |error: AcquireError| {
        if let AcquireError::Machine(why) = &error {
            calls.health.note_failed_start(root, worker_request(plan), why.clone());
        }
        if let AcquireError::Declined(why) = &error {
            if broken!(ProgramStopsEngine) {
                calls.health.note_failed_start(root, worker_request(plan), why.clone());
            }
            calls.declines.note_declined(root, plan.function.version);
        }
        AttemptLost::NoWorker(error)
    };

    loop {
        let acquiring = pin!(acquire(base, tree, plan, place));
        if !plan.callers.is_empty() {
            return acquiring.await.map_err(no_worker);
        }

        let outcome = first_of(acquiring, tree.requeue.notified()).await;
        if base.now_ns() - began_ns >= NOTABLE_WAIT_NS {
            roots::check_is_wanted(calls, root);
        }
        if tree.precedence.get() == Precedence::Refused {
            tree.precedence.take();
            return Err(AttemptLost::Refused);
        }
        if let Either::Left(acquired) = outcome {
            return acquired.map_err(no_worker);
        }
    }
}

/// The account of the root's function.
fn account(plan: &Plan) -> Account {
    Account::of(plan.callers.first().unwrap_or(&plan.function.name))
}

impl Session {
    /// Counts the memory that this session has now.
    pub(super) fn weigh(&mut self) {
        let of_journal = self.worker.journal(|recorder| recorder.len_bytes()).unwrap_or(0);
        let of_results = if self.is_root() { self.tree.result_bytes.get() } else { 0 };
        let of_transaction = self.attempt.transaction_bytes();
        if of_transaction > 0 && self.tree.account.get().is_none() {
            self.tree.account.set(Some(account(&self.plan)));
        }
        self.memory.set(
            &self.calls.base.memory,
            || account(&self.plan),
            self.input_bytes + of_journal + of_results + of_transaction,
        );
    }

    /// Whether a callee with an input of `len` bytes should wait for the end of earlier ones.
    pub(super) fn lacks_room_for_callee(&self, len: usize) -> bool {
        let base = &self.calls.base;
        base.executor.is_nearly_full()
            || self.input_bytes > LONG_BYTES && !base.memory.has_room(account(&self.plan), 0, len)
    }
}
