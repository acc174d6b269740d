//! The requests of people and clients that may concern a suspended root: to cancel it, to resume it, or to
//! resolve a promise.

use std::rc::Rc;

use halfmoon_host::value::Value;
use halfmoon_protocol::lineage::Positions;
use halfmoon_protocol::payload::{Init, Launch, Role};
use halfmoon_protocol::root::{self, Cancel};
use halfmoon_protocol::suspend::{Reason, Woke};
use halfmoon_protocol::{Fault, Mode, Object, force, watch};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::wait::{Cancellation, Image, Rest};
use halfmoon_wire::{InstanceId, broken};

use super::keys::{end_of, list};
use crate::base::journal::Undos;
use crate::base::ops::Halt;
use crate::base::{Base, Look, NotDone, tail_lease};
use crate::calls::messages::{Choice, Resolve, Resolved, Resumed};
use crate::calls::roots::answer_to_move;
use crate::calls::{Calls, usage};

/// How often a request is tried while other records get in its way.
const TRIES_MAX: u32 = 16;

/// Logs a request to cancel a root, whether it is suspended or not. Its function is told, unless `force` is
/// set, or it does not wait and has nothing to undo. Returns how the root is cancelled.
pub(crate) async fn cancel(calls: &Calls, id: InstanceId, force: bool) -> Result<Cancel, NotDone> {
    let by = if force { By::Force } else { By::Person };
    let is_idle = || calls.roots.borrow().get(&id).is_some_and(|root| root.is_idle(&calls.base));
    let cancelled = cancel_unless_busy(&calls.base, id, by, &is_idle).await;
    let may_be_unreadable = force && cancelled.is_err() && !broken!(ForceNeedsImage);
    if may_be_unreadable && Box::pin(cancel_unreadable(calls, id)).await? {
        return Ok(Cancel::AtOnce);
    }
    cancelled
}

/// Cancels a suspended root if its image cannot be read, and returns whether it has. Only the image names the
/// root's other keys, so this goes through those of all sleepers.
async fn cancel_unreadable(calls: &Calls, id: InstanceId) -> Result<bool, Halt> {
    let look = Look::new(&calls.base);
    let Err(Halt::Fault(fault @ Fault::Corrupt { .. })) = look.find(id).await else {
        return Ok(false);
    };
    tracing::warn!(root = %id, %fault, "a cancelled call is ended, although its image cannot be read");

    let mut keys = Vec::new();
    for kind in force::KEYS_OF_SLEEPER {
        let (mut from, end) = (vec![kind], end_of(&[kind]));
        while from < end {
            let page = list(calls, &from, &end).await.map_err(Halt::Ops)?;
            keys.extend(page.keys.into_iter().filter(|key| force::is_key_of(id, key)));
            from = page.end;
        }
    }
    let image = force::stand_in(&look.ops, id, look.at(), fault.to_string()).await?;
    Ok(force::cancel_unreadable(&look.ops, image, keys, look.at()).await? == Woke::Yes)
}

/// Who cancels a root. Only force and its own parent reach a part of an undo call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Person,
    Parent,
    Force,
}

pub(super) async fn cancel_by(base: &Rc<Base>, id: InstanceId, by: By) -> Result<Cancel, NotDone> {
    cancel_unless_busy(base, id, by, &|| false).await
}

/// `is_idle` says whether the root is on this engine, runs no function, and has nothing to undo.
async fn cancel_unless_busy(
    base: &Rc<Base>,
    id: InstanceId,
    by: By,
    is_idle: &dyn Fn() -> bool,
) -> Result<Cancel, NotDone> {
    let how = base.append_until_first(TRIES_MAX, || try_cancel(base, id, by, is_idle())).await?;
    how.ok_or_else(|| NotDone::unavailable("the invocation was woken or suspended at each try"))
}

/// Ends a root that runs here, and has nothing to undo. Returns false if it has just made a step.
pub(crate) async fn end_if_idle(base: &Rc<Base>, id: InstanceId) -> Result<bool, Halt> {
    let look = Look::new(base);
    root::cancel(&look.ops, id, Cancel::IfIdle, look.at()).await
}

/// `None`: the root was woken or suspended meanwhile, or has gone on.
async fn try_cancel(
    base: &Rc<Base>,
    id: InstanceId,
    by: By,
    is_idle: bool,
) -> Result<Option<Cancel>, Halt> {
    let is_shielded = |init: &Init| by == By::Person && init.lineage.terms.role == Role::Undo;
    let how_for = |init: Option<&Init>| match init {
        Some(Init { launch: Launch::Delayed(_), .. }) => Cancel::AtOnce,
        Some(init) if init.ticket().is_some_and(|ticket| !ticket.is_admitted) => Cancel::AtOnce,
        Some(init) if by != By::Force && can_be_told(base, init) => Cancel::AtWait,
        Some(_) | None => Cancel::AtOnce,
    };

    let look = Look::new(base);
    let Some(asleep) = look.find(id).await? else {
        // Force must not depend on the root's records.
        let beginning = if by == By::Force { None } else { root::beginning(&look.ops, id).await? };
        if beginning.as_ref().is_some_and(|beginning| is_shielded(&beginning.init)) {
            return Ok(Some(Cancel::AtWait));
        }
        let init = beginning.as_ref().map(|beginning| &beginning.init);
        // A root without an Init may be about to get one, with its first effect.
        if by != By::Force && init.is_none_or(|init| is_idle && !may_wait(base, init)) {
            let is_ended = root::cancel(&look.ops, id, Cancel::IfIdle, look.at()).await?;
            return Ok(is_ended.then_some(Cancel::AtOnce));
        }
        let how = how_for(init);
        return Ok(root::cancel(&look.ops, id, how, look.at()).await?.then_some(how));
    };

    let Image { rest, init, carried, .. } = &asleep.image;
    // A root that is set aside can make no undo call.
    if is_shielded(init) || by == By::Person && *rest == Rest::SetAside {
        return Ok(Some(Cancel::AtWait));
    }
    let has_not_begun = matches!(rest, Rest::Delayed { .. }) && init.lineage.round == 0;
    let mut how = how_for((*rest != Rest::SetAside && !has_not_begun).then_some(init));
    if how == Cancel::AtWait
        && !may_wait(base, init)
        && look.journals(&asleep.image).await?.undos == Undos::None
    {
        how = Cancel::AtOnce;
    }

    // An attempt has known of an earlier request. Another one would only send a side effect again.
    let has_failed = matches!(rest, Rest::Retrying { .. } | Rest::Parked);
    if how == Cancel::AtWait && has_failed && carried.cancellation != Cancellation::None {
        return Ok(Some(how));
    }
    let reason = if how == Cancel::AtWait { Reason::Asked } else { Reason::Cancelled };
    Ok((look.wake(base, asleep, reason).await? == Woke::Yes).then_some(how))
}

/// Whether a root can be told of a cancel. One that does not wait needs journals for that.
pub(crate) fn can_be_told(base: &Base, init: &Init) -> bool {
    let has_journals = init.mode == Mode::Halfmoon && init.seed.is_some();
    has_journals || may_wait(base, init)
}

/// Whether a root is a child, or the function that it began with waits.
fn may_wait(base: &Base, init: &Init) -> bool {
    let registry = base.registry.borrow();
    let function = registry.function_in(&init.function, Version(init.version));
    matches!(init.launch, Launch::ChildOf(_))
        || function.is_some_and(|function| function.spec.waits)
}

/// Makes the next attempt of a suspended root start now. `choice` is the version that the attempt runs.
pub(crate) async fn resume(calls: &Calls, id: InstanceId, choice: Option<Choice>) -> Resumed {
    // Deployments that went through another engine a moment ago count, too.
    if let Err(error) = tail_lease::renew(&calls.base).await {
        return Resumed::NotDone(error.into());
    }
    try_resume(calls, id, choice).await.unwrap_or_else(|stop| Resumed::NotDone(stop.into()))
}

async fn try_resume(
    calls: &Calls,
    id: InstanceId,
    choice: Option<Choice>,
) -> Result<Resumed, Halt> {
    let base = &calls.base;
    let (look, last_deployment) = (Look::new(base), base.deployments.last.get());
    let Some(asleep) = look.find(id).await? else { return Ok(Resumed::NotHere) };
    let image = &asleep.image;
    match image.rest {
        // A function that waits is replayed by the version that is named, and then waits again.
        Rest::Waiting { .. } if choice.is_some() => {}
        Rest::Waiting { .. } => return Ok(Resumed::Waits),
        Rest::Delayed { .. } | Rest::Queued { .. } | Rest::InLine { .. } => {
            return Ok(Resumed::Runs);
        }
        Rest::Failed => return Ok(Resumed::NotHere),
        Rest::SetAside => return Ok(Resumed::SetAside),
        Rest::Retrying { .. } | Rest::Parked => {}
    }

    let current = match choice.unwrap_or(Choice::Current) {
        Choice::Current => (last_deployment > Positions::of(image).earliest()).then_some(true),
        Choice::Recorded => Some(false),
        Choice::CurrentWithOtherInputs => Some(true),
    };
    let accepts_inputs = choice == Some(Choice::CurrentWithOtherInputs);
    let mut resumed = Resumed::Yes;
    if current == Some(true) {
        let _alone = calls.sleepers.reading.lock().await;
        let last =
            usage::version_of(base, &image.init.function, image.init.version, image.chosen_version);
        resumed =
            answer_to_move(base, &image.init.function, Some(last), &look.journals(image).await?);
    }
    Ok(match look.wake(base, asleep, Reason::Resumed { current, accepts_inputs }).await? {
        Woke::Yes => resumed,
        Woke::Early | Woke::Lost => Resumed::NotDone(NotDone::unavailable(
            "the next attempt has just begun; send the request again",
        )),
    })
}

/// Wakes a root that this engine has just suspended to move it, unless another engine was faster.
pub(crate) async fn wake_moved(base: &Rc<Base>, id: InstanceId) -> Result<(), Halt> {
    let look = Look::new(base);
    match look.find(id).await?.filter(|asleep| matches!(asleep.image.rest, Rest::Queued { .. })) {
        Some(asleep) => look.wake(base, asleep, Reason::Changed).await.map(drop),
        None => Ok(()),
    }
}

/// Gives a promise a value, unless it has one.
pub(crate) async fn resolve(base: &Rc<Base>, request: Resolve) -> Resolved {
    let Resolve { table, key, value } = request;
    // The table may have been deployed a moment ago, and the promise may have been deleted.
    if let Err(error) = tail_lease::renew(base).await {
        return Resolved::Unavailable(error.to_string());
    }
    match base.registry.borrow().declared(&table) {
        None => return Resolved::UnknownTable,
        Some(declared) if !declared.watched => return Resolved::NotWatched,
        Some(_) => {}
    }
    if let Err(why) = base.registry.borrow().check_value(&table, &value) {
        return Resolved::Unreadable(why);
    }

    let (promise, value) = (Object { table: table.into(), key: key.into() }, Value::from(value));
    let try_resolve = async || {
        let look = Look::new(base);
        Ok(match watch::resolve(&look.ops, &promise, &value, look.at()).await? {
            watch::Resolved::At(cursor) => Some(Resolved::Yes { cursor }),
            watch::Resolved::Before(first) => {
                let is_same = first.value.is_some_and(|first| first.bytes() == value.bytes());
                Some(if is_same {
                    Resolved::Yes { cursor: first.seq }
                } else {
                    Resolved::Otherwise
                })
            }
            watch::Resolved::Again => None,
        })
    };
    match base.append_until_first(TRIES_MAX, try_resolve).await {
        Ok(Some(resolved)) => resolved,
        Ok(None) => {
            Resolved::Unavailable("other writes of the object came first each time".to_owned())
        }
        Err(Halt::Ops(error)) => Resolved::Unsure(error.to_string()),
        Err(stop) => Resolved::Unavailable(stop.to_string()),
    }
}
