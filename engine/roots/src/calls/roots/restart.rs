//! Starts an invocation once more if it failed or was cancelled.
//!
//! The id of the new root is derived from the old root ([`ids::restart`]). So two requests for a restart,
//! even to two engines, start only one new root. From then on, the newest root *stands for* the old one:
//! questions about the old root, and requests with its idempotency key, go to the newest root. The old root
//! stays in the log as it was.
//!
//! A restart belongs to one call, and not to its key. Once the key has expired, nothing leads from the key to
//! the roots that were started for that call.

use std::rc::Rc;

use halfmoon_protocol::payload::Provenance;
use halfmoon_protocol::root::{self, Beginning};
use halfmoon_protocol::{Stop, ids};
use halfmoon_wire::wait::Image;
use halfmoon_wire::{InstanceId, SeqNum, tag};
use tokio::sync::oneshot;

use super::Root;
use crate::base::ops::Halt;
use crate::base::{Base, Ended};
use crate::calls::messages::{Consistency, Invoke, Invoked, Restarted, RootStatus, Wait};
use crate::calls::{Calls, requests, sleepers};

/// How often one invocation can be started again. This is limited, because each question about the invocation
/// goes through all of its roots.
const RESTARTS_MAX: usize = 64;

/// The newest root of an invocation.
pub(crate) struct Newest {
    pub(crate) id: InstanceId,
    pub(crate) status: RootStatus,
    /// How often the invocation was started again.
    restarts: usize,
}

impl Newest {
    /// Whether the invocation has ended without a result, and was not started again too often.
    pub(crate) const fn may_be_restarted(&self) -> bool {
        let RootStatus::Ended { ended, .. } = &self.status else { return false };
        !matches!(ended, Ended::Returned(_)) && self.restarts < RESTARTS_MAX
    }
}

/// Finds the root that stands for the invocation `id`. This is `id` itself, if it was never started again.
pub(crate) async fn newest_root(calls: &Rc<Calls>, mut id: InstanceId) -> Newest {
    let mut restarts = 0;
    loop {
        let mut status = requests::status_of_root(calls, id).await;
        // A root without a key may be forgotten, while the root that was started in its place is known.
        let may_be_restarted = matches!(
            status,
            RootStatus::Ended {
                ended: Ended::Failed(_)
                    | Ended::InDoubt(_)
                    | Ended::Cancelled
                    | Ended::CancelledWith(_),
                ..
            } | RootStatus::Unknown
        );

        if may_be_restarted && restarts < RESTARTS_MAX {
            match restarted_as(calls, id).await {
                Ok(Some(next)) => {
                    (id, restarts) = (next, restarts + 1);
                    continue;
                }
                Ok(None) => {}
                Err(stop) => status = RootStatus::Unavailable(stop.to_string()),
            }
        }
        return Newest { id, status, restarts };
    }
}

/// How a root began, if the log or the state store still says so, or if the root is listed as failed. The
/// list has the last round of a loop, and the state store only its first.
async fn beginning(base: &Rc<Base>, id: InstanceId) -> Result<Option<Beginning>, Halt> {
    let known = root::beginning(&base.ops(), id).await?;
    if base.log.tag_len(tag::step(id)) > 0 && known.is_some() {
        return Ok(known);
    }
    let listed = sleepers::find_failure(base, id).await?.filter(|Image { init, .. }| {
        known.as_ref().is_none_or(|known| init.lineage.round > 0 && init.seed == known.init.seed)
    });
    Ok(listed.map(|image| Beginning { init: image.init, position: image.declared_at }).or(known))
}

/// The root that was started in the place of `id`, if there is one.
async fn restarted_as(calls: &Rc<Calls>, id: InstanceId) -> Result<Option<InstanceId>, Halt> {
    let beginning = beginning(&calls.base, id).await?;
    started_after(calls, id, beginning.as_ref()).await
}

/// The root that was started in the place of `id`, if there is one. `beginning` is that of `id`, if it is
/// still known.
pub(super) async fn started_after(
    calls: &Rc<Calls>,
    id: InstanceId,
    beginning: Option<&Beginning>,
) -> Result<Option<InstanceId>, Halt> {
    let next = ids::restart(id, beginning.and_then(|beginning| beginning.init.seed));
    // If the log still has a root, it also has the next one, so the state store need not be asked.
    let is_logged = |id| calls.base.log.tag_len(tag::step(id)) > 0;
    let of_next = match is_logged(id) && !is_logged(next) {
        true => None,
        false => root::beginning(&calls.base.ops(), next).await?,
    };

    let is_started = match of_next {
        Some(of_next) => beginning.is_none_or(|own| !is_of_earlier_call(&of_next, own)),
        // The root may have begun here, and have no Init yet.
        None => calls.roots.borrow().contains_key(&next),
    };
    Ok(is_started.then_some(next))
}

/// Whether `restart` has the id for a restart of `root`, but belongs to an earlier call with the same key.
/// This happens only to roots without a seed.
fn is_of_earlier_call(restart: &Beginning, root: &Beginning) -> bool {
    restart.position <= root.position
}

/// Starts the newest root of an invocation once more, if it failed or was cancelled, and if it `may_start`.
pub(crate) async fn restart(calls: &Rc<Calls>, id: InstanceId, may_start: bool) -> Restarted {
    let restarted = start_again(calls, id, may_start).await;
    if let Restarted::Started(Invoked::Accepted | Invoked::Running | Invoked::Ended { .. }) =
        restarted
        && let Err(stop) = dismiss_earlier(calls, id).await
    {
        tracing::info!(root = %id, %stop, "an invocation that was started again is still listed as failed");
    }
    restarted
}

/// Takes those roots of an invocation off the list of failed ones that were started again.
async fn dismiss_earlier(calls: &Rc<Calls>, mut id: InstanceId) -> Result<(), Halt> {
    for _ in 0..RESTARTS_MAX {
        let Some(next) = restarted_as(calls, id).await? else { break };
        sleepers::dismiss_failure(&calls.base, id).await?;
        id = next;
    }
    Ok(())
}

async fn start_again(calls: &Rc<Calls>, id: InstanceId, may_start: bool) -> Restarted {
    let Newest { id: newest, status, restarts } = newest_root(calls, id).await;

    // If the invocation was started again before, this may be the same request, sent twice. So the answer
    // describes the root that the earlier restart has started.
    let was_restarted = restarts > 0;
    match status {
        RootStatus::Ended {
            ended: Ended::Failed(_) | Ended::InDoubt(_) | Ended::Cancelled | Ended::CancelledWith(_),
            ..
        } => {}
        RootStatus::Ended { ended, cursor } if was_restarted => {
            return Restarted::Started(Invoked::found(ended, cursor));
        }
        RootStatus::Running { .. }
        | RootStatus::Waiting { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Parked { .. }
            if was_restarted =>
        {
            return Restarted::Started(Invoked::Running);
        }
        status @ (RootStatus::Unknown
        | RootStatus::Unavailable(_)
        | RootStatus::Running { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Waiting { .. }
        | RootStatus::Elsewhere { .. }
        | RootStatus::Parked { .. }
        | RootStatus::Ended { .. }) => return Restarted::NotFailed(status),
    }

    // The invocation was started again as often as it may be.
    if restarts >= RESTARTS_MAX {
        return Restarted::Gone;
    }

    let invoke = match request_for_restart(&calls.base, newest).await {
        Ok(Some(invoke)) => invoke,
        Ok(None) | Err(Stop::SnapshotTooOld) => return Restarted::Gone,
        Err(stop) => return Restarted::Started(Invoked::Unavailable(stop.to_string())),
    };

    if !may_start {
        let why = "the invocation has ended a moment ago".to_owned();
        return Restarted::Started(Invoked::Unavailable(why));
    }

    let (reply, started) = oneshot::channel();
    super::invoke(calls, invoke, reply);
    calls.unsuccessful.borrow_mut().forget(newest);
    let answer = started.await.unwrap_or_else(|_closed| {
        Invoked::Unsure("this engine is stopping; the invocation may go on".to_owned())
    });
    Restarted::Started(answer)
}

/// The request that starts `id` once more. `None`: that is not possible.
async fn request_for_restart(base: &Rc<Base>, id: InstanceId) -> Result<Option<Invoke>, Halt> {
    let Some(beginning) = beginning(base, id).await? else { return Ok(None) };
    let next = ids::restart(id, beginning.init.seed);
    let of_next = root::beginning(&base.ops(), next).await?;
    if of_next.is_some_and(|of_next| is_of_earlier_call(&of_next, &beginning)) {
        return Ok(None);
    }
    same_request(base, &beginning, next).await
}

/// A request for the root `id`, with the function and the input of the root that has this beginning.
async fn same_request(
    base: &Rc<Base>,
    beginning: &Beginning,
    id: InstanceId,
) -> Result<Option<Invoke>, Halt> {
    let input = root::input(&base.ops(), &beginning.init).await?;
    Ok(Some(Invoke {
        webhook: None,
        id,
        keyed: true,
        is_retry: true,
        within_ns: None,
        known_ids: Vec::new(),
        function: beginning.init.function.clone(),
        input: input.bytes().to_vec(),
        consistency: Consistency::Linearizable,
        cursor: SeqNum::ZERO,
        wait: Wait::Accepted,
        caller: Default::default(),
        start_at_ns: None,
        provenance: Provenance {
            key: beginning.init.provenance.key.clone(),
            caller: format!("retry of {}", beginning.init.root),
            at_ns: 0,
        },
    }))
}

/// Lets the callers of `root` wait for `next`, which was started in its place. `beginning` is that of `root`.
pub(super) async fn hand_callers_on(
    calls: &Rc<Calls>,
    root: &Root,
    beginning: &Beginning,
    next: InstanceId,
) -> Result<(), Halt> {
    if let Some(invoke) = same_request(&calls.base, beginning, next).await? {
        for (wait, reply) in root.waiters.take() {
            super::invoke(calls, Invoke { wait, ..invoke.clone() }, reply);
        }
    }
    Ok(())
}
