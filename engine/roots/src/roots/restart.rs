//! Starts an invocation once more if it failed or was cancelled.
//!
//! The id of the new root is derived from that of the old one. So two requests for a restart, even to two
//! engines, start only one new root. From then on, the newest root *stands for* the old one: questions about
//! the old root, and requests with its idempotency key, go to the newest root. The old root stays in the log
//! as it was.

use std::rc::Rc;

use halfmoon_protocol::{Ops as _, Stop, ids, root};
use halfmoon_wire::{InstanceId, SeqNum, tag};
use tokio::sync::oneshot;

use crate::command::{Appends, Consistency, Ended, Invoke, Invoked, Restarted, RootStatus, Wait};
use crate::commands;
use crate::engine::Engine;
use crate::names::{DEFAULT_NAMESPACE, FunctionName};
use crate::ops::{EngineOps, OpsError};
use crate::tree::Tree;

/// How often one invocation can be started again. This is limited, because each question about the invocation
/// goes through all of its roots.
const RESTARTS_MAX: usize = 64;

/// The id of the root that is started when `id` is started again. No function can be called "again: ", so no
/// other root gets this id.
fn next_root(id: InstanceId) -> InstanceId {
    ids::root("again: ", &id.0.to_le_bytes())
}

/// The root that stands for `id`. This is `id` itself, if it was never started again. Roots whose records are
/// trimmed from the log are not found.
pub(crate) fn newest_root(engine: &Engine, id: InstanceId) -> InstanceId {
    let mut newest = id;
    for _ in 0..RESTARTS_MAX {
        let next = next_root(newest);
        if engine.log.tag_len(tag::step(next)) == 0 && !engine.roots.borrow().contains_key(&next) {
            break;
        }
        newest = next;
    }
    newest
}

/// Like [`newest_root`], but also finds roots whose records are trimmed from the log.
pub(crate) async fn newest_root_ever(
    engine: &Rc<Engine>,
    id: InstanceId,
) -> Result<InstanceId, OpsError> {
    let ops = EngineOps::new(Rc::clone(engine), Rc::new(Tree::default()));
    let mut newest = newest_root(engine, id);
    for _ in 0..RESTARTS_MAX {
        let next = next_root(newest);
        if is_surely_newest(engine, newest) || ops.kept_root(next).await?.is_none() {
            break;
        }
        newest = newest_root(engine, next);
    }
    Ok(newest)
}

/// Whether `id` is certainly the newest root of its invocation. `id` has to come from [`newest_root`]. If
/// this returns false, only the state store can tell.
pub(crate) fn is_surely_newest(engine: &Engine, id: InstanceId) -> bool {
    // If the log still has a root, it also has the next one, and `newest_root` would have found that.
    let is_logged = engine.log.tag_len(tag::step(id)) > 0;
    // Only an invocation that failed or was cancelled is started again.
    let has_returned = matches!(engine.remembered(id), Some((Ended::Returned(_), _)));
    is_logged || has_returned
}

/// Whether fewer than [`RESTARTS_MAX`] restarts have led from `id` to `newest`.
fn has_restarts_left(id: InstanceId, newest: InstanceId) -> bool {
    let roots = std::iter::successors(Some(id), |root| Some(next_root(*root)));
    roots.take(RESTARTS_MAX).any(|root| root == newest)
}

/// Starts the newest root of an invocation once more, if it failed or was cancelled.
pub(crate) async fn restart(engine: &Rc<Engine>, id: InstanceId) -> Restarted {
    let newest = match newest_root_ever(engine, id).await {
        Ok(newest) => newest,
        Err(error) => return Restarted::Started(Invoked::Unavailable(error.to_string())),
    };

    // If the invocation was started again before, this may be the same request, sent twice. So the answer
    // describes the root that the earlier restart has started.
    let was_restarted = newest != id;
    match commands::status(engine, newest).await {
        RootStatus::Ended { ended: Ended::Failed(_) | Ended::Cancelled, .. } => {}
        RootStatus::Ended { ended, cursor } if was_restarted => {
            return Restarted::Started(Invoked::Ended {
                ended,
                cursor,
                appends: Appends::default(),
            });
        }
        RootStatus::Running { .. } | RootStatus::Retrying(_) | RootStatus::Parked { .. }
            if was_restarted =>
        {
            return Restarted::Started(Invoked::Running);
        }
        status @ (RootStatus::Unknown
        | RootStatus::Unavailable(_)
        | RootStatus::Running { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Elsewhere { .. }
        | RootStatus::Parked { .. }
        | RootStatus::Ended { .. }) => return Restarted::NotFailed(status),
    }

    // The invocation was started again as often as it may be.
    if !has_restarts_left(id, newest) {
        return Restarted::Gone;
    }

    let ops = EngineOps::new(Rc::clone(engine), Rc::new(Tree::default()));
    let (function, input) = match root::function_and_input(&ops, newest).await {
        Ok(Some(began)) => began,
        Ok(None) | Err(Stop::SnapshotTooOld) => return Restarted::Gone,
        Err(stop) => return Restarted::Started(Invoked::Unavailable(stop.to_string())),
    };

    let Ok(function) = FunctionName::parse(&function, DEFAULT_NAMESPACE) else {
        return Restarted::Gone;
    };

    let (reply, started) = oneshot::channel();
    let invoke = Invoke {
        id: next_root(newest),
        keyed: true,
        known_ids: Vec::new(),
        function,
        input: input.bytes().to_vec(),
        consistency: Consistency::Sequential,
        cursor: SeqNum::ZERO,
        wait: Wait::Accepted,
        caller: Default::default(),
    };

    super::invoke(engine, invoke, reply);
    engine.unsuccessful.borrow_mut().forget(newest);
    let answer = started.await.unwrap_or_else(|_closed| {
        Invoked::Unsure("this engine is stopping; the invocation may go on".to_owned())
    });
    Restarted::Started(answer)
}
