//! The memory of a root: its input, the journals that it was woken with, and its result. Its sessions count
//! what they add.

use halfmoon_host::budget::{Account, LONG_BYTES};
use halfmoon_protocol::Attempt;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::payload::{Body, Entry, Stored};
use halfmoon_wire::{InstanceId, RecordRef, broken};

use super::Root;
use super::attempts::{has_effects, has_init};
use crate::base::ops::EngineOps;
use crate::base::{Base, Ended};
use crate::calls::Calls;
use crate::calls::admission::Kind;
use crate::calls::messages::{Invoked, Wait};

/// Whether the Init of a root may name values in the state store. It does not say how long they are.
pub(crate) fn must_load(base: &Base, root: InstanceId) -> bool {
    let Some(init) = base.intents.borrow().find(root).map(|it| it.init) else { return false };
    let is_whole = |record: RecordRef<'_>| {
        Entry::decode(record.payload()).is_ok_and(|entry| {
            !matches!(entry.body, Body::Checkpoint { history: Stored::Large(_), .. })
                && entry.init_of(root).is_some_and(|init| matches!(init.input, Stored::Inline(_)))
        })
    };
    base.log.with_cached(init, is_whole) != Some(true)
}

fn loaded_bytes(attempt: &Attempt<EngineOps>) -> usize {
    attempt.input().len_bytes() + attempt.carried().journals.len()
}

/// Counts what an attempt has just started with.
pub(super) fn note_loaded(root: &Root, attempt: &Attempt<EngineOps>) {
    let (Some(seat), bytes) = (&mut *root.seat.borrow_mut(), loaded_bytes(attempt)) else { return };
    seat.weigh(bytes);
    // An exit is given without memory. So only its place among the loads bounds the long ones.
    if seat.kind() != Kind::Exit || bytes <= LONG_BYTES {
        seat.end_loading();
    }
}

/// Counts the pieces of the journals, too, because the root's function is going to run.
pub(super) fn note_running(base: &Base, root: &Root, attempt: &Attempt<EngineOps>) {
    let Some(seat) = &mut *root.seat.borrow_mut() else { return };
    seat.end_loading();
    if let pieces @ 1.. = attempt.carried().pieces.len() {
        seat.weigh(loaded_bytes(attempt) + pieces * base.piece_bytes);
    }
}

/// Counts the journals with their true length, once they are read.
pub(super) fn note_journals(root: &Root, attempt: &Attempt<EngineOps>, bytes: usize) {
    if let Some(seat) =
        root.seat.borrow_mut().as_mut().filter(|_| !attempt.carried().pieces.is_empty())
    {
        seat.weigh(attempt.input().len_bytes() + bytes);
    }
}

/// Counts the input of a further request that waits for a root. Returns false if there is no room.
pub(super) fn add_input(root: &Root, bytes: usize) -> bool {
    let Some(seat) = &mut *root.seat.borrow_mut() else { return true };
    bytes <= LONG_BYTES || seat.try_add(bytes)
}

/// Counts a long result until it is sent. It takes the place of what the root has kept free for it.
///
/// The first long results of a function come as a surprise, and may find no room. Their clients are then told
/// to fetch them later, or to call again if the root has left no trace. `is_recorded` says whether the end is
/// from the log.
pub(super) fn note_result(calls: &Calls, root: &Root, ended: &mut Ended, is_recorded: bool) {
    let (base, Some(function)) = (&calls.base, &*root.function.borrow()) else { return };
    let bytes = match ended {
        Ended::Returned(result) => result.len(),
        Ended::Failed(error) | Ended::InDoubt(error) | Ended::CancelledWith(error) => error.len(),
        Ended::Cancelled => return,
    };
    calls.admission.borrow_mut().note_result(function, bytes);
    if bytes <= LONG_BYTES || broken!(AnswerUncounted) {
        return;
    }

    let account = Account::of(function);
    if let Some(seat) = &mut *root.seat.borrow_mut() {
        let fits = bytes <= 2 * seat.bytes() || seat.has_memory_for(bytes);
        seat.charge(seat.bytes().saturating_sub(bytes));
        let instead = if fits {
            None
        } else if is_recorded || has_init(base, root) {
            Some(Invoked::Running)
        } else {
            let has_trace = has_effects(base, root)
                || !root.tree.is_settled()
                || root.tree.may_have_changed.get();
            (!has_trace).then(|| Invoked::Overloaded(base.memory.why_full(account, function)))
        };
        if let Some(instead) = instead {
            for (_, reply) in
                root.waiters.borrow_mut().extract_if(.., |(wait, _)| *wait == Wait::Result)
            {
                reply.send(instead.clone()).ok();
            }
        }
    }
    if let Ended::Returned(result) = ended {
        *result = base.memory.count(account, std::mem::take(result));
    }
}
