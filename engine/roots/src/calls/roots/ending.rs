//! The end of a root: its callers get the result, and the log gets the Finish.

use std::rc::Rc;

use halfmoon_channel::ErrorKind;
use halfmoon_channel::limits::TEXT_MAX_BYTES;
use halfmoon_host::metrics::count;
use halfmoon_host::value::Value;
use halfmoon_protocol::Stop;
use halfmoon_protocol::call::{self, Status};
use halfmoon_protocol::failure::Failure;
use halfmoon_protocol::finish::{Ending, Finish};
use halfmoon_protocol::root;
use halfmoon_wire::{broken, tag};

use super::attempts::Exit;
use super::attempts::Next;
use super::attempts::has_init;
use super::ended::EndedRoot;
use super::life::Setback;
use super::restart::{hand_callers_on, started_after};
use super::setbacks::after_error;
use super::setbacks::after_stop;
use super::setbacks::after_trim;
use super::{Root, memory, overload};
use crate::base::ops::{EngineOps, Halt};
use crate::base::{Base, Ended, client_end};
use crate::calls::failing::{self, End};
use crate::calls::{Calls, queues, sleepers};

/// Handles an attempt that has ended: answers the callers, and then logs the end.
pub(super) async fn end(calls: &Rc<Calls>, root: &Rc<Root>, ending: Ending<EngineOps>) -> Next {
    let Ending { outcome, finish } = ending;

    // Cancelled callees and earlier attempts may have left puts that are not acknowledged.
    let ops = EngineOps::new(Rc::clone(&calls.base), Rc::clone(&root.tree));
    if finish.is_some()
        && let Err(error) = ops.complete_puts().await
    {
        return after_error(&error);
    }

    let is_answered = reply(calls, root, &outcome.ended, Source::Attempt);
    let Some(mut finish) = finish else { return Next::Left(Exit::Done) };
    if outcome.ended.status == Status::Failed {
        list_failure(calls, root, &outcome.ended.result, is_answered, &mut finish);
    }
    keep_trail(&calls.base, root, &outcome.ended, &mut finish);
    if !is_answered {
        finish.keep_result();
    } else if queues::is_awaited(calls, root.id) {
        finish.hurry();
    }

    // A root that is cancelled may not have run, and then does not know of its children.
    if outcome.ended.status == Status::Cancelled {
        root.tree.has_children.set(true);
    }
    log_end(calls, root, finish, is_answered).await
}

/// Has the Finish keep the trail of a root, if people may want to look at it. A short success writes nothing
/// more.
fn keep_trail(
    base: &Base,
    root: &Root,
    ended: &call::Ended<Value>,
    finish: &mut Finish<EngineOps>,
) {
    let mut trail = root.tree.trail.borrow_mut();
    let is_unexpected = ended.status == Status::Failed
        && ErrorKind::split(&ended.result.bytes()).1 != ErrorKind::Expected;
    if trail.is_asked_for() || trail.is_eventful() || is_unexpected {
        finish.keep_trail(trail.keep(base), || trail.keep_without_reads(base));
    }
    if trail.is_asked_for() {
        finish.keep_result();
    }
}

/// Logs and lists the error of a function whose caller does not wait, because nobody else learns of it. An
/// expected error is never listed, and one that is in doubt always.
fn list_failure(
    calls: &Calls,
    root: &Root,
    error: &Value,
    is_answered: bool,
    finish: &mut Finish<EngineOps>,
) {
    let marked = error.bytes();
    let (error, kind) = ErrorKind::split(&marked);
    let is_noticed = is_answered || calls.sleepers.callers.borrow().wait_for(root.id);
    let is_noticed = is_noticed && !crate::calls::webhooks::hides_error(&calls.base, root);
    let is_in_doubt = kind.is_in_doubt();
    if !is_in_doubt && (is_noticed || kind != ErrorKind::Plain) {
        return;
    }

    let (function, attempts) = (root.function_name(), root.attempts());
    let error = String::from_utf8_lossy(&error[..error.len().min(TEXT_MAX_BYTES)]);
    let engine = calls.base.me.engine;
    let failure =
        Failure { engine, attempts, error: kind.mark_text(&error), is_in_doubt, trail: Vec::new() };
    if finish.list_as(failure) {
        let how = if is_in_doubt { "is in doubt" } else { "has failed, and nobody waits for it" };
        tracing::warn!(root = %root.id, %function, ?error, "a call {how}");
    }
}

/// Answers the callers with an end that the log has. An earlier attempt has reached this end, or an attempt
/// on another engine has. If the root has failed and was started again, the callers wait for the new root
/// instead.
pub(super) async fn answer_with_end(
    calls: &Rc<Calls>,
    root: &Root,
    end: call::Ended<Value>,
) -> Next {
    if end.status != Status::Returned {
        match Box::pin(follow_restart(calls, root)).await {
            Ok(true) => return Next::Left(Exit::Done),
            Ok(false) => {}
            Err(Stop::Ops(error)) => return after_error(&error),
            // The root's kept result was deleted a moment ago.
            Err(Stop::SnapshotTooOld) => return Next::After(Setback::StartOver),
            Err(stop) => return Next::After(Setback::failed(stop)),
        }
    }

    reply(calls, root, &end, Source::Log);
    Next::Left(Exit::Done)
}

/// Hands the callers of a root on, if another root was started in its place. Returns whether one was.
async fn follow_restart(calls: &Rc<Calls>, root: &Root) -> Result<bool, Halt> {
    let ops = EngineOps::new(Rc::clone(&calls.base), Rc::clone(&root.tree));
    let Some(beginning) = root::beginning(&ops, root.id).await? else {
        let has_expired = root.may_have_key() && root.is_from_client;
        return if has_expired { Err(Stop::SnapshotTooOld) } else { Ok(false) };
    };

    // The key may have expired a moment ago, and belong to a later call now.
    if root.is_other_request(&beginning.init) {
        return Err(Stop::SnapshotTooOld);
    }

    // The call may be known under another form of its key, so the id is taken from the Init.
    let next = started_after(calls, beginning.init.root, Some(&beginning)).await?;
    let Some(next) = next else { return Ok(false) };
    hand_callers_on(calls, root, &beginning, next).await?;
    Ok(true)
}

/// Where the end of a root comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// An attempt here has just reached the end.
    Attempt,
    /// The log or the state store has the end.
    Log,
}

/// Answers the callers with the root's end. Returns whether any caller still waited.
pub(super) fn reply(calls: &Calls, root: &Root, end: &call::Ended<Value>, source: Source) -> bool {
    let mut ended = client_end(end.status, &end.result);
    memory::note_result(calls, root, &mut ended, source == Source::Log);
    count(&calls.base.metrics.roots_finished_total);
    let is_expected = end.status == Status::Failed
        && ErrorKind::split(&end.result.bytes()).1 == ErrorKind::Expected;
    let is_error = matches!(ended, Ended::Failed(_) | Ended::InDoubt(_)) && !is_expected;
    if is_error {
        count(&calls.base.metrics.roots_failed_total);
    }
    if end.status == Status::Cancelled {
        root.tree.notes.note_cancelled();
    }
    // A client that passes this cursor with its next request sees all that the root wrote to the log. Cells
    // need no such bound: a later read gets the latest value.
    let cursor = end.point.cursor;
    let has_key = root.may_have_key();
    let is_kept =
        has_key && (source == Source::Log || calls.base.log.tag_len(tag::step(root.id)) > 0);
    if !is_kept {
        let function = root.function.borrow().clone();
        let ended = EndedRoot { id: root.id, function, ended: ended.clone(), cursor, has_key };
        calls.ended_roots.borrow_mut().note(ended);
    }
    match is_expected {
        true => calls.unsuccessful.borrow_mut().forget(root.id),
        false => calls.unsuccessful.borrow_mut().note(root, &ended),
    }
    if source == Source::Attempt {
        overload::note_end(calls, root);
        failing::note_end(calls, root, if is_error { End::Error } else { End::Well });
        root.tree.trail.borrow_mut().note_end(&ended, calls.base.now_ns());
    }
    if source == Source::Log {
        root.tree.may_have_changed.set(true);
    }
    root.answer_ended(ended, is_expected, cursor, calls.base.now_ns())
}

/// Logs the end of a root, and tries again until that succeeds. The function is not run again, because its
/// end might differ from what the callers were told. `is_answered` says whether a caller has got the end.
async fn log_end(
    calls: &Rc<Calls>,
    root: &Rc<Root>,
    mut finish: Finish<EngineOps>,
    is_answered: bool,
) -> Next {
    let mut outages = 0;
    let appended = loop {
        match append_finish(calls, root, &mut finish).await {
            Err(Stop::Ops(error))
                if error.is_outage() && (!is_answered || has_init(&calls.base, root)) =>
            {
                outages += 1;
                tracing::info!(root = %root.id, outages, %error, "the end of a root is not logged yet");
                calls.base.executor.sleep(calls.base.backoff_ns(outages)).await;
            }
            appended => break appended,
        }
    };

    match appended {
        Ok(()) | Err(Stop::RunLost | Stop::Ended(_)) => Next::Left(Exit::Done),
        // Either another engine has finished the root and its records are trimmed, or the root never began.
        // In both cases, there is nothing to start over.
        Err(Stop::RootGone) => {
            let next = after_trim(calls, root).await;
            if matches!(next, Next::After(Setback::StartOver)) {
                Next::Left(Exit::Done)
            } else {
                next
            }
        }
        Err(stop) => {
            if !has_init(&calls.base, root) {
                return Next::Left(Exit::Done);
            }
            after_stop(calls, root, stop).await
        }
    }
}

/// Appends the Finish of a root, and deletes the objects of its children (H3 in the protocols).
async fn append_finish(
    calls: &Rc<Calls>,
    root: &Root,
    finish: &mut Finish<EngineOps>,
) -> Result<(), Halt> {
    if root.tree.has_children.get() && !broken!(ChildrenNotForgotten) {
        Box::pin(sleepers::forget_children_at_end(calls, root.id, finish)).await?;
    }
    finish.append().await?;

    // The wait table lists the root from now on.
    if finish.is_listed() {
        calls.unsuccessful.borrow_mut().forget(root.id);
    }
    Ok(())
}
