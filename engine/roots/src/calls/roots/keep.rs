//! Keeps a root whose caller stops waiting for its result.
//!
//! A root without effects has no Init. It ends with its engine, and is given up if it fails. A caller that is
//! told "the call goes on" relies on the opposite. So the root gets an Init first.

use std::rc::Rc;

use halfmoon_protocol::root::{self, Started};
use halfmoon_wire::{InstanceId, broken};
use tokio::sync::oneshot;

use super::attempts::{has_init, next_start};
use super::fresh::{self, Freshness};
use super::preparation::is_in_cluster;
use super::{Acceptance, Origin, Root};
use crate::base::Base;
use crate::base::ops::Halt;
use crate::calls::Calls;
use crate::calls::messages::{Invoked, Wait};

/// How long the log may take, in ns. An append is far quicker, unless the log is away.
const KEEP_WITHIN_NS: u64 = 2_000_000_000;

/// Answers [`Invoked::Accepted`] once a root is sure to run, or with its end if that comes first.
pub(crate) async fn keep(calls: &Rc<Calls>, id: InstanceId) -> Invoked {
    let until_ns = calls.base.now_ns() + KEEP_WITHIN_NS;
    match calls.base.executor.timeout_at(until_ns, Box::pin(try_keep(calls, id))).await {
        Ok(Some(Invoked::Running | Invoked::Retrying(_)) | None) | Err(_) => Invoked::not_taken(),
        Ok(Some(answer)) => answer,
    }
}

async fn try_keep(calls: &Rc<Calls>, id: InstanceId) -> Option<Invoked> {
    let known = calls.roots.borrow().get(&id).cloned();
    let Some(root) = known else {
        return is_in_cluster(&calls.base, id).await.ok()?.then_some(Invoked::Accepted);
    };

    // The caller may be one with another input, which has only waited to learn whose the key is.
    if root.other_inputs.borrow_mut().extract_if(.., |(_, reply)| reply.is_closed()).count() > 0 {
        return None;
    }
    if has_init(&calls.base, &root) || broken!(RunningWithoutInit) {
        return Some(Invoked::Accepted);
    }
    if let Some(end @ Invoked::Ended { .. }) = root.answered.borrow().clone() {
        return Some(end);
    }

    let (reply, answer) = oneshot::channel();
    root.wait(Wait::Accepted, reply);
    root.acceptance.set(Acceptance::Asked);
    // Before the function is looked up, the first attempt is still to come, and appends the Init.
    let is_prepared = matches!(*root.origin.borrow(), Origin::Request(_));
    if root.freshness.get() == Freshness::ToAsk {
        fresh::confirm(&calls.base, &root).await.ok()?;
    }
    if root.freshness.get() == Freshness::Unconfirmed && !broken!(KeptUnconfirmed) {
        // An Init would keep the root from seeing what it has missed. So its attempt ends, and the next one
        // appends the Init.
        root.tree.changed.notify();
    } else if is_prepared && matches!(append_init(&calls.base, &root).await, Ok(true)) {
        root.accept();
    }

    drop(root);
    answer.await.ok()
}

/// Appends the Init by an attempt of its own. The root's attempt may wait for a worker, or there may be none.
/// The two belong to the same run, like rivals. Returns whether the log has the Init.
async fn append_init(base: &Rc<Base>, root: &Root) -> Result<bool, Halt> {
    let ops = base.ops();
    let Started::Run(mut attempt) = root::start(ops, next_start(base, root)).await? else {
        return Ok(false);
    };
    attempt.keep_result();
    attempt.ensure_init().await.map(|_| true)
}
