//! Lists the roots of an engine, with the state of each.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_wire::{FunctionName, InstanceId};

use crate::base::Base;
use crate::calls::messages::{Filter, ListedRoot, Listing, State};
use crate::calls::roots::Root;
use crate::calls::{Calls, sleepers};

/// The roots of this engine and the suspended ones that pass a filter, the oldest first.
pub(crate) async fn list(calls: &Rc<Calls>, filter: &Filter) -> Listing {
    match sleepers::list(calls, filter).await {
        Ok(suspended) => list_with(calls, filter, suspended),
        Err(stop) => {
            Listing { trouble: Some(stop.to_string()), ..list_with(calls, filter, Vec::new()) }
        }
    }
}

/// The roots of this engine that pass a filter, together with these suspended ones.
pub(crate) fn list_with(calls: &Calls, filter: &Filter, mut suspended: Vec<ListedRoot>) -> Listing {
    let now_ns = calls.base.now_ns();
    let roots = calls.roots.borrow();
    let unsuccessful = calls.unsuccessful.borrow();
    let intents = calls.base.intents.borrow();

    // A root whose caller has the answer is left out, even if its end is still being logged.
    let has_answered = |root: &Root| root.parked().is_none() && root.end().is_some();
    // But a root that is looked for by its id has to be found at any moment.
    let here = roots.values().filter(|root| filter.ids.is_some() || !has_answered(root));
    let here = here.map(|root| describe(&calls.base, root, now_ns));

    let queued = intents.of(calls.base.me).filter(|(id, _)| !roots.contains_key(id));
    let queued = queued.map(|(id, _)| describe_queued(calls, id));

    let ended = unsuccessful.listed(calls.base.me.engine.0, now_ns);
    // A root may have been woken while the list was made.
    let is_awake = |root: &ListedRoot| root.id.parse().is_ok_and(|id| intents.find(id).is_some());
    suspended.retain(|root| root.state == State::Failed || !is_awake(root));

    let succeeded = match filter.states.contains(&State::Succeeded) {
        true => calls.trails.borrow().succeeded(filter, calls.base.me.engine.0, now_ns),
        false => Vec::new(),
    };

    let all = here.chain(queued).chain(ended).chain(suspended).chain(succeeded);
    let mut listed: Vec<ListedRoot> = all.filter(|root| passes(filter, root)).collect();
    listed.sort_by(order);
    let more = listed.len() > filter.limit;
    listed.truncate(filter.limit);

    let mut unfinished: BTreeMap<u32, u64> = BTreeMap::new();
    for owner in intents.owners() {
        *unfinished.entry(owner.engine.0).or_default() += 1;
    }
    Listing { listed, more, unfinished, trouble: None }
}

/// The order of a list: the oldest first.
#[must_use]
pub fn order(a: &ListedRoot, b: &ListedRoot) -> std::cmp::Ordering {
    (Reverse(a.age_ms), &a.id).cmp(&(Reverse(b.age_ms), &b.id))
}

/// Whether a root is among those that are wanted.
pub(crate) fn passes(filter: &Filter, root: &ListedRoot) -> bool {
    if !filter.states.contains(&root.state)
        || !root.id.parse().is_ok_and(|id| filter.includes_id(id))
    {
        return false;
    }

    match root.function.as_deref().map(FunctionName::recorded) {
        Some(function) => filter.includes(&function),
        None => filter.function.is_none() && filter.namespaces.is_none(),
    }
}

/// Describes a root that has begun here.
fn describe(base: &Base, root: &Root, now_ns: u64) -> ListedRoot {
    let (parked, retry) = (root.parked(), root.retry(now_ns));
    let state = if parked.is_some() {
        State::Parked
    } else if retry.is_some() {
        State::Retrying
    } else {
        State::Running
    };
    let age_here_ms = now_ns.saturating_sub(root.began_ns) / 1_000_000;
    ListedRoot {
        id: root.id.to_string(),
        state,
        function: root.function_text(),
        age_ms: age_in_log_ms(base, root.id).map_or(age_here_ms, |ms| ms.max(age_here_ms)),
        attempts: root.attempts.get(),
        error: parked
            .or_else(|| retry.as_ref().map(|retry| retry.error.clone()))
            .or_else(|| root.trouble(now_ns)),
        next_in_ms: retry.as_ref().and_then(|retry| retry.next_in_ms),
        ends_in_ms: retry.as_ref().and_then(|retry| retry.ends_in_ms),
        engine: base.me.engine.0,
    }
}

/// Describes a root that this engine is to run, and that waits for a seat.
fn describe_queued(calls: &Calls, id: InstanceId) -> ListedRoot {
    ListedRoot {
        id: id.to_string(),
        state: State::Running,
        function: calls.base.requested(id).map(|known| known.function.to_string()),
        age_ms: age_in_log_ms(&calls.base, id).unwrap_or(0),
        attempts: 0,
        error: Some(match calls.is_paused() {
            true => "waits for `halfmoon wake on`".to_owned(),
            false => "waits until others have ended".to_owned(),
        }),
        next_in_ms: None,
        ends_in_ms: None,
        engine: calls.base.me.engine.0,
    }
}

/// How long ago a root's Init was logged, in ms, if that is known here. A root that began on another engine
/// is older than its task here.
fn age_in_log_ms(base: &Base, id: InstanceId) -> Option<u64> {
    let init = base.intents.borrow().find(id)?.init;
    let then_ns = base.log.with_cached(init, |record| record.time_ns())?;
    (base.clock_ns)().checked_sub(then_ns).map(|ns| ns / 1_000_000)
}
