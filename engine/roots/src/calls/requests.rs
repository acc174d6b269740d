//! Questions and requests about one root. Such a root may have failed and been started again. Each restart
//! makes a new root, and the request applies to the *newest root* of the invocation.

use std::collections::BTreeSet;
use std::rc::Rc;

use halfmoon_channel::ErrorKind;
use halfmoon_host::budget::{Account, LONG_BYTES};
use halfmoon_protocol::Stop;
use halfmoon_protocol::root::{self, Cancel};
use halfmoon_wire::wait::Image;
use halfmoon_wire::{InstanceId, broken, tag};
use tokio::sync::oneshot;

use crate::base::{Base, Ended, Look, NotDone, client_end, tail_lease};
use crate::calls::messages::{Cancelled, Choice, Invoke, Invoked, Resumed, RootStatus};
use crate::calls::roots::{self, Newest};
use crate::calls::{Calls, queues, sleepers};

/// How long the sequencer may take to say where the log ends, in ns. After that, a question about a root is
/// answered with "cannot tell now". This is less than the gateway waits.
const TAIL_WITHIN_NS: u64 = 5_000_000_000;

/// The id under which the log already has the call with this key, if it has one.
pub(crate) fn known_id(base: &Base, invoke: &Invoke) -> Option<InstanceId> {
    invoke.known_ids.iter().copied().find(|id| base.log.tag_len(tag::step(*id)) > 0)
}

/// The state of a root, whether it was started again or not. If this engine does not know it, the log and the
/// state store are asked.
pub(crate) async fn status_of_root(calls: &Rc<Calls>, id: InstanceId) -> RootStatus {
    if let Some(status) = status_here(calls, id) {
        return status;
    }

    // If the answer is "unknown", the client may send the root again. So the engine gives that answer only
    // once it has seen the end of the log.
    if !calls.base.is_caught_up() {
        return RootStatus::Unavailable(
            "the engine has not seen the end of the log yet".to_owned(),
        );
    }

    let until_ns = calls.base.now_ns() + TAIL_WITHIN_NS;
    match calls.base.executor.timeout_at(until_ns, tail_lease::renew(&calls.base)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return RootStatus::Unavailable(error.to_string()),
        Err(late) => {
            return RootStatus::Unavailable(format!("the log did not say its end: {late}"));
        }
    }

    if let Some(status) = status_here(calls, id) {
        return status;
    }

    // The look holds the log. So if the root is suspended after it, the log still shows that.
    let look = Look::new(&calls.base);
    if calls.base.intents.borrow().find(id).is_none() {
        match look.show(id).await {
            Ok(Some(image)) => return queues::status(calls, &image).await,
            Ok(None) => {}
            Err(stop) => return RootStatus::Unavailable(stop.to_string()),
        }
    }

    let ops = calls.base.ops();
    let end = root::find_end(&ops, id).await;
    let is_logged = calls.base.log.tag_len(tag::step(id)) > 0;
    match end {
        Ok(Some(end)) => {
            let ended = client_end(end.status, &end.result);
            RootStatus::Ended { ended, cursor: end.point.cursor }
        }
        // The log has steps of the root and no Finish, so it is running.
        Ok(None) | Err(Stop::Fault(_)) if is_logged => unfinished_status(&calls.base, id),
        Ok(None) => match sleepers::find_failure(&calls.base, id).await {
            Ok(Some(image)) => sleepers::status(&calls.base, &image),
            Ok(None) => remembered(calls, id, true).unwrap_or(RootStatus::Unknown),
            Err(stop) => RootStatus::Unavailable(stop.to_string()),
        },
        Err(stop) => RootStatus::Unavailable(stop.to_string()),
    }
}

/// A state for a client. A long result counts as memory until the gateway is done with it.
pub(crate) fn counted(base: &Base, mut status: RootStatus) -> RootStatus {
    if let RootStatus::Ended { ended: Ended::Returned(result), .. } = &mut status
        && result.len() > LONG_BYTES
    {
        if !base.memory.has_room(Account::READERS, 0, result.len()) {
            return RootStatus::Unavailable(
                "the call has ended, and there is no memory for its result now".to_owned(),
            );
        }
        *result = base.memory.count(Account::READERS, std::mem::take(result));
    }
    status
}

/// The name of a root's function. If this engine does not know it, the log is asked.
pub(crate) async fn function_of(calls: &Rc<Calls>, id: InstanceId) -> Option<String> {
    let running = calls.roots.borrow().get(&id).and_then(|root| root.function_text());
    let remembered = || calls.ended_roots.borrow().find(id)?.function.as_deref().map(str::to_owned);
    if let Some(function) = running.or_else(remembered) {
        return Some(function);
    }

    let ops = calls.base.ops();
    if let Some(beginning) = root::beginning(&ops, id).await.ok()? {
        return Some(beginning.init.function.to_string());
    }
    let image = match Look::new(&calls.base).show(id).await.ok()? {
        Some(image) => image,
        None => sleepers::find_failure(&calls.base, id).await.ok()??,
    };
    Some(image.init.function.to_string())
}

/// The state of a root that is unfinished in the log, and that has no task here.
fn unfinished_status(base: &Base, id: InstanceId) -> RootStatus {
    let owner = base.intents.borrow().find(id).map(|root| root.owner);
    let function = base.requested(id).map(|requested| requested.function.to_string());
    match owner {
        Some(owner) if owner != base.me => RootStatus::Elsewhere { engine: owner.engine, function },
        // This engine will take up the root.
        Some(_) => RootStatus::Running { function, attempts: 0, here: true, trouble: None },
        None => RootStatus::Running { function, attempts: 0, here: false, trouble: None },
    }
}

/// Makes the next attempt of the newest root of the invocation `id`, if this engine has that root, or if
/// it is suspended.
pub(crate) async fn resume(calls: &Rc<Calls>, id: InstanceId, choice: Option<Choice>) -> Resumed {
    let Newest { id, status, .. } = roots::newest_root(calls, id).await;
    if let RootStatus::Unavailable(why) = status {
        return Resumed::NotDone(NotDone::Unavailable(why));
    }

    loop {
        let root = calls.roots.borrow().get(&id).cloned();
        let Some(root) = root else { return sleepers::resume(calls, id, choice).await };
        let _turn = root.change.acquire().await;
        // The root may have been suspended meanwhile, and even woken again.
        if calls.roots.borrow().get(&id).is_some_and(|now| Rc::ptr_eq(now, &root)) {
            return roots::resume(calls, &root, choice).await;
        }
    }
}

/// Logs a request to cancel the newest root of the invocation `id`, if that root exists and has not ended.
/// An invocation that has ended is no longer listed as failed, unless it is in doubt. Whoever cancels it may
/// not know that: the request may be a repeated one, or may have come a moment late.
pub(crate) async fn cancel(calls: &Rc<Calls>, asked: InstanceId, force: bool) -> Cancelled {
    let Newest { id, status, .. } = roots::newest_root(calls, asked).await;
    match status {
        RootStatus::Unknown => return Cancelled::Unknown,
        RootStatus::Unavailable(why) => return Cancelled::NotDone(NotDone::Unavailable(why)),
        RootStatus::Ended { .. } => {
            let unlisted = unlist(&calls.base, [asked, id], broken!(CancelDismissesDoubt)).await;
            return unlisted.map_or_else(Cancelled::NotDone, |()| Cancelled::Ended(status));
        }
        RootStatus::Running { .. }
        | RootStatus::Waiting { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Elsewhere { .. }
        | RootStatus::Parked { .. } => {}
    }

    let how = match sleepers::cancel(calls, id, force).await {
        Ok(how) => how,
        Err(why) => return Cancelled::NotDone(why),
    };

    let root = calls.roots.borrow().get(&id).cloned();
    match root {
        Some(root) if how == Cancel::AtOnce => {
            return Cancelled::Asked(Some(root.note_cancel(calls)));
        }
        Some(root) => root.note_asked(calls),
        None if how == Cancel::AtOnce && calls.is_paused() => calls.take_up_inherited(id),
        None => {}
    }
    if calls.base.own_horizon(id).is_none() {
        return Cancelled::Asked(None);
    }
    let (reply, end) = oneshot::channel();
    sleepers::keep_caller(calls, id, reply);
    Cancelled::Asked(Some(end))
}

/// Takes the invocation `asked` off the list of failed ones, if it has ended. Returns its state.
pub(crate) async fn dismiss(calls: &Rc<Calls>, asked: InstanceId) -> Result<RootStatus, NotDone> {
    // The invocation may have been listed through another engine a moment ago.
    tail_lease::renew(&calls.base).await?;
    let Newest { id, status, .. } = roots::newest_root(calls, asked).await;
    if let RootStatus::Ended { .. } = status {
        unlist(&calls.base, [asked, id], true).await?;
    }
    Ok(status)
}

async fn unlist(
    base: &Rc<Base>,
    roots: [InstanceId; 2],
    even_in_doubt: bool,
) -> Result<(), NotDone> {
    let is_in_doubt =
        |image: &Image| ErrorKind::split_text(&image.carried.failures.error).1.is_in_doubt();
    for id in BTreeSet::from(roots) {
        if sleepers::find_failure(base, id)
            .await?
            .is_some_and(|it| even_in_doubt || !is_in_doubt(&it))
        {
            sleepers::dismiss_failure(base, id).await?;
        }
    }
    Ok(())
}

/// Answers once the newest root of the invocation `id` has ended, is parked, or waits long for its next
/// attempt. The root has to have an Init.
pub(crate) async fn wait_for(calls: &Rc<Calls>, id: InstanceId, reply: oneshot::Sender<Invoked>) {
    let Newest { id, .. } = roots::newest_root(calls, id).await;
    sleepers::keep_caller(calls, id, reply);
}

/// How a root has ended, if this engine remembers that. `has_key` says whether the root has to be one with an
/// idempotency key, or one without.
fn remembered(calls: &Calls, id: InstanceId, has_key: bool) -> Option<RootStatus> {
    let ended_roots = calls.ended_roots.borrow();
    let root = ended_roots.find(id).filter(|root| root.has_key == has_key)?;
    Some(RootStatus::Ended { ended: root.ended.clone(), cursor: root.cursor })
}

/// The state of a root, if this engine knows it without reading the log.
fn status_here(calls: &Calls, id: InstanceId) -> Option<RootStatus> {
    let Some(root) = calls.roots.borrow().get(&id).cloned() else {
        // The key of a remembered root may belong to a later call by now. So the log comes first for those.
        // And a root whose Finish the log has not taken has to stay within reach of a cancel.
        return remembered(calls, id, false).filter(|_| calls.base.own_horizon(id).is_none());
    };
    Some(root.status(calls.base.now_ns()))
}
