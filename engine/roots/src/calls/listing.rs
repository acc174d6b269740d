//! Lists the roots of an engine, with the state of each.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use halfmoon_wire::{FunctionName, InstanceId};
use tokio::sync::oneshot;

use crate::base::trail::Requested;
use crate::base::{Base, Ended, Look};
use crate::calls::messages::{Filter, ListedRoot, Listing, Retry, RootStatus, State};
use crate::calls::roots::Root;
use crate::calls::{Calls, sleepers};

/// How long a list waits to learn where the log ends, in ns. People need lists while the log is away, too.
const TAIL_WITHIN_NS: u64 = 500_000_000;

/// The most bytes of a function's error that a list has.
const ERROR_MAX_BYTES: usize = 1024;

/// How the roots of a list are chosen by their age. The default is the oldest.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Search {
    /// Only roots of these ages, in ms.
    pub ages_ms: Option<RangeInclusive<u64>>,
    /// Whether the newest roots come first.
    pub newest_first: bool,
}

impl Search {
    pub(crate) fn includes(&self, age_ms: u64) -> bool {
        self.ages_ms.as_ref().is_none_or(|ages| ages.contains(&age_ms))
    }

    /// Keeps the first `limit` roots that are wanted, in their order. Returns whether there were more.
    pub fn choose(&self, roots: &mut Vec<ListedRoot>, limit: usize) -> bool {
        roots.retain(|root| self.includes(root.age_ms));
        roots.sort_by(|a, b| (Reverse(a.age_ms), &a.id).cmp(&(Reverse(b.age_ms), &b.id)));
        if self.newest_first {
            roots.reverse();
        }
        let more = roots.len() > limit;
        roots.truncate(limit);
        more
    }
}

/// The roots of this engine and the suspended ones that pass a filter and a search.
pub(crate) async fn list(calls: &Rc<Calls>, filter: &Filter, search: &Search) -> Listing {
    if !filter.with_suspended {
        // Whoever lists the sleepers may know already that this engine has woken one.
        see_tail(&calls.base).await;
        return list_with(calls, filter, search, Vec::new());
    }

    let found = match *search == Search::default() {
        true => sleepers::list(calls, filter).await.map(|roots| (roots, false)),
        false => sleepers::search(calls, filter, search).await,
    };
    let (mut suspended, partial) = match found {
        Ok(found) => found,
        Err(stop) => {
            let trouble = Some(stop.to_string());
            return Listing { trouble, ..list_with(calls, filter, search, Vec::new()) };
        }
    };

    let more = search.choose(&mut suspended, filter.limit) || partial;
    let listing = list_with(calls, filter, search, suspended);
    Listing { more: more || listing.more, partial, ..listing }
}

/// Waits until a list is made that has begun after the look `began`, and finds the roots that it has missed.
pub(crate) async fn follow(
    calls: &Calls,
    began: &Look,
    filter: &Filter,
    listed: oneshot::Receiver<BTreeSet<InstanceId>>,
) -> Result<Vec<ListedRoot>, String> {
    let listed = listed.await.map_err(|closed| closed.to_string())?;
    see_tail(&calls.base).await;
    sleepers::missed(calls, began, filter, &listed).await.map_err(|stop| stop.to_string())
}

async fn see_tail(base: &Base) {
    base.executor.timeout_at(base.now_ns() + TAIL_WITHIN_NS, base.log.catch_up()).await.ok();
}

/// The roots of this engine that pass a filter and a search, together with these suspended ones.
fn list_with(
    calls: &Calls,
    filter: &Filter,
    search: &Search,
    mut suspended: Vec<ListedRoot>,
) -> Listing {
    let now_ns = calls.base.now_ns();
    let roots = calls.roots.borrow();
    let unsuccessful = calls.unsuccessful.borrow();
    let intents = calls.base.intents.borrow();

    // A root whose caller has the answer is left out, even if its end is still being logged.
    let has_answered = |root: &Root| root.end().is_some();
    // But a root that is looked for by its id has to be found at any moment.
    let here = roots.values().filter(|root| filter.ids.is_some() || !has_answered(root));
    let here = here.map(|root| describe(&calls.base, root, now_ns));

    let queued = intents.of(calls.base.me).filter(|(id, _)| !roots.contains_key(id));
    let queued = queued.map(|(id, _)| describe_queued(calls, id));

    let ended = unsuccessful.listed(&calls.base);
    // A root may have been woken while the list was made.
    let is_awake = |root: &ListedRoot| root.id.parse().is_ok_and(|id| intents.find(id).is_some());
    suspended.retain(|root| root.state == State::Failed || !is_awake(root));

    let succeeded = match filter.states.contains(&State::Succeeded) {
        true => calls.trails.borrow().succeeded(&calls.base, filter, search),
        false => Vec::new(),
    };

    let all = here.chain(queued).chain(ended).chain(suspended).chain(succeeded);
    let mut listed: Vec<ListedRoot> = all.filter(|root| passes(filter, root)).collect();
    let more = search.choose(&mut listed, filter.limit);

    let mut unfinished: BTreeMap<u32, u64> = BTreeMap::new();
    for owner in intents.owners() {
        *unfinished.entry(owner.engine.0).or_default() += 1;
    }
    Listing { listed, more, partial: false, unfinished, trouble: None }
}

/// The age of a root that began here at `began_ns`. One that has waited was requested long before that, at
/// `started_ns` since 1970.
pub(crate) fn age_ms(base: &Base, began_ns: u64, started_ns: Option<u64>) -> u64 {
    let since_start_ns = started_ns.map_or(0, |ns| (base.clock_ns)().saturating_sub(ns));
    base.now_ns().saturating_sub(began_ns).max(since_start_ns) / 1_000_000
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

/// What a list says of any root in this state.
pub(crate) fn row(status: RootStatus) -> ListedRoot {
    let plain = |(state, error)| ListedRoot { state, error, ..ListedRoot::default() };
    match status {
        RootStatus::Running { trouble, .. } => plain((State::Running, trouble.map(Into::into))),
        RootStatus::Elsewhere { .. } | RootStatus::Unknown => plain((State::Running, None)),
        RootStatus::Unavailable(why) => plain((State::Running, Some(why))),
        RootStatus::Waiting { what, next_in_ms, .. } => {
            ListedRoot { next_in_ms, ..plain((State::Waiting, Some(what))) }
        }
        RootStatus::Retrying(Retry { error, next_in_ms, ends_in_ms, .. }) => {
            ListedRoot { next_in_ms, ends_in_ms, ..plain((State::Retrying, Some(error))) }
        }
        RootStatus::Parked { error, .. } => plain((State::Parked, Some(error))),
        RootStatus::Ended { ended, .. } => plain(state_after(&ended)),
    }
}

/// The state and the error with which a root is listed after this end.
pub(crate) fn state_after(ended: &Ended) -> (State, Option<String>) {
    match ended {
        Ended::Returned(_) => (State::Succeeded, None),
        Ended::Failed(error) => (State::Failed, Some(cut(error))),
        Ended::InDoubt(error) => (State::Failed, Some(format!("in doubt: {}", cut(error)))),
        Ended::Cancelled => (State::Cancelled, None),
        Ended::CancelledWith(error) => (State::Cancelled, Some(cut(error))),
    }
}

/// The beginning of an error, as a list has it.
pub(crate) fn cut(error: &str) -> String {
    error[..error.floor_char_boundary(ERROR_MAX_BYTES)].to_owned()
}

/// Describes a root that has begun here.
fn describe(base: &Base, root: &Root, now_ns: u64) -> ListedRoot {
    let trail = root.tree.trail.borrow();
    let request = trail.request.as_ref();
    let age_here_ms = age_ms(base, root.began_ns, request.and_then(Requested::started_ns));
    ListedRoot {
        id: root.id.to_string(),
        function: root.function_text(),
        age_ms: age_in_log_ms(base, root.id).map_or(age_here_ms, |ms| ms.max(age_here_ms)),
        started_at_ms: request.and_then(Requested::started_ms),
        attempts: root.attempts(),
        engine: base.me.engine.0,
        key: request.and_then(Requested::key),
        ..row(root.status(now_ns))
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
        engine: calls.base.me.engine.0,
        ..ListedRoot::default()
    }
}

/// How long ago a root's Init was logged, in ms, if that is known here. A root that began on another engine
/// is older than its task here.
fn age_in_log_ms(base: &Base, id: InstanceId) -> Option<u64> {
    let init = base.intents.borrow().find(id)?.init;
    let then_ns = base.log.with_cached(init, |record| record.time_ns())?;
    (base.clock_ns)().checked_sub(then_ns).map(|ns| ns / 1_000_000)
}
