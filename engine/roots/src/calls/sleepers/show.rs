//! Describes suspended roots to people: what each one waits for, and until when.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use halfmoon_api::status::Suspended;
use halfmoon_protocol::Stop;
use halfmoon_wire::InstanceId;
use halfmoon_wire::wait::{self, Due, Image, Queue, Rest};

use super::keys::{self, end_of};
use super::{Deferral, find_failure};
use crate::base::limits::Limits;
use crate::base::ops::Halt;
use crate::base::trail::key_text;
use crate::base::{Base, Ended, Look};
use crate::calls::messages::{Filter, ListedRoot, Retry, RootStatus, State};
use crate::calls::{Calls, listing, queues};

/// The most images that are read at once for a list. Each may have some MiB.
pub(super) const IMAGES_AT_ONCE: usize = 16;

/// The most bytes of a key that are shown.
const KEY_SHOWN_MAX: usize = 64;

/// The state of the root with this image.
pub(crate) fn status(base: &Base, image: &Image) -> RootStatus {
    let (function, failures) = (image.init.function.to_string(), &image.carried.failures);
    let (attempts, error) = (failures.attempts, failures.error.clone());
    let now_ns = base.log.sequencer_time_ns().unwrap_or(image.now_ns);
    let ms_until = |at_ns: u64| at_ns.saturating_sub(now_ns) / 1_000_000;

    match &image.rest {
        Rest::Waiting { objects, deadline_ns } => {
            let objects: Vec<String> = objects.iter().map(describe_object).collect();
            let what = match (&objects[..], deadline_ns) {
                ([], Some(_)) => "sleeps".to_owned(),
                ([], None) => "waits until it is cancelled".to_owned(),
                _ => format!("waits for {}", objects.join(" or ")),
            };
            RootStatus::Waiting { function, what, next_in_ms: deadline_ns.map(ms_until) }
        }
        Rest::Delayed { at_ns } => {
            let what = "waits for its start".to_owned();
            RootStatus::Waiting { function, what, next_in_ms: Some(ms_until(*at_ns)) }
        }
        Rest::Queued { since_ns } => {
            let has_rate =
                image.init.ticket().is_some_and(|ticket| queues::has_rate(base, ticket.line));
            let (what, next_in_ms) = match Deferral::of(*since_ns, has_rate, now_ns) {
                Deferral::Room => {
                    ("waits until others of its function have ended".to_owned(), None)
                }
                Deferral::Move => ("moves to the end of the log".to_owned(), None),
                Deferral::Rate(at_ns) => {
                    let line = queues::describe_line(base, &image.init);
                    (format!("waits for the rate of {line}"), Some(ms_until(at_ns)))
                }
            };
            RootStatus::Waiting { function, what, next_in_ms }
        }
        Rest::InLine { .. } => {
            let what =
                format!("waits for its turn in {}", queues::describe_line(base, &image.init));
            RootStatus::Waiting { function, what, next_in_ms: None }
        }
        Rest::Failed => RootStatus::Ended {
            ended: Ended::with_error(error.as_bytes()),
            cursor: image.declared_at,
        },
        Rest::Retrying { at_ns } => {
            let end_ns = Limits::declared(base, &image.init.function).end_ns(failures.first_ns);
            let (next_in_ms, ends_in_ms) = (Some(ms_until(*at_ns)), end_ns.map(ms_until));
            RootStatus::Retrying(Retry {
                function: Some(function),
                attempts,
                error,
                next_in_ms,
                ends_in_ms,
            })
        }
        Rest::Parked | Rest::SetAside => RootStatus::Parked { function, attempts, error },
    }
}

/// The child whose end a watched object gets, if it is such an object.
pub(crate) fn child_in(object: &halfmoon_protocol::Object) -> Option<InstanceId> {
    let child = object.key.last_chunk().filter(|_| *object.table == *wait::TABLE)?;
    Some(InstanceId(u128::from_be_bytes(*child)))
}

fn describe_object(object: &halfmoon_protocol::Object) -> String {
    if let Some(child) = child_in(object) {
        return format!("its child {child}");
    }
    let shown = &object.key[..object.key.len().min(KEY_SHOWN_MAX)];
    format!("{:?} in {}", String::from_utf8_lossy(shown), object.table)
}

/// How many roots of the cluster are suspended.
pub(crate) fn counts(calls: &Calls) -> Suspended {
    let metrics = &calls.base.metrics;
    let now_ns = calls.base.log.sequencer_time_ns().unwrap_or(0);
    Suspended {
        waiting: metrics.suspended_waiting.load(Ordering::Relaxed),
        retrying: metrics.suspended_retrying.load(Ordering::Relaxed),
        parked: metrics.suspended_parked.load(Ordering::Relaxed),
        failed: metrics.failed_unnoticed.load(Ordering::Relaxed),
        paused: calls.is_paused(),
        counted: calls.sleepers.are_counted(),
        backlog_ms: calls.sleepers.late_ns(&calls.admission.borrow().budgets, now_ns) / 1_000_000,
    }
}

/// The number of all suspended roots. It is not 0 while they are being counted, because clients take that to
/// mean that all calls have ended.
pub(crate) fn total(calls: &Calls) -> u64 {
    let Suspended { waiting, retrying, parked, counted, .. } = counts(calls);
    (waiting + retrying + parked).max((!counted).into())
}

/// The suspended roots that pass a filter: one more than its limit, if there are that many. Parked roots are
/// chosen first, and within a function those that are due first.
pub(crate) async fn list(calls: &Rc<Calls>, filter: &Filter) -> Result<Vec<ListedRoot>, Halt> {
    if let Some(ids) = &filter.ids {
        return list_by_ids(calls, filter, ids).await;
    }
    read(calls, &first_keys(calls, filter).await?).await
}

/// The keys of the roots that [`list`] has.
pub(super) async fn first_keys(calls: &Calls, filter: &Filter) -> Result<Vec<Due>, Halt> {
    let mut chosen = Vec::new();
    for state in [
        wait::State::Parked,
        wait::State::Failed,
        wait::State::Retrying,
        wait::State::Waiting,
        wait::State::InLine,
    ] {
        choose(calls, filter, state, &mut chosen).await?;
    }
    chosen.truncate(filter.limit + 1);
    Ok(chosen)
}

/// Describes the roots with these keys, as far as they are still suspended.
pub(super) async fn read(calls: &Calls, chosen: &[Due]) -> Result<Vec<ListedRoot>, Halt> {
    let mut listed = Vec::new();
    for some in chosen.chunks(IMAGES_AT_ONCE) {
        let look = Look::new(&calls.base);
        let find = async |due: &Due| match due.queue.state {
            wait::State::Failed => find_failure(&calls.base, due.root).await,
            wait::State::Waiting
            | wait::State::Retrying
            | wait::State::Parked
            | wait::State::InLine => look.outline(due.root).await,
        };
        for found in join_all(some.iter().map(find)).await {
            listed.extend(found?.map(|image| describe(&calls.base, &image)));
        }
    }
    Ok(listed)
}

/// The suspended roots with these ids that pass a filter: one more than its limit, if there are that many.
async fn list_by_ids(
    calls: &Rc<Calls>,
    filter: &Filter,
    ids: &RangeInclusive<u128>,
) -> Result<Vec<ListedRoot>, Halt> {
    let mut listed = Vec::new();
    for kind in [wait::IMAGE, wait::FAILURE] {
        let key_of = |id: &u128| [&[kind], &id.to_be_bytes()[..]].concat();
        let (mut from, end) = (key_of(ids.start()), end_of(&key_of(ids.end())));
        while from < end {
            let page = keys::list(calls, &from, &end).await.map_err(Stop::Ops)?;
            from = page.end;
            for id in page.keys.iter().filter_map(|key| key.last_chunk()) {
                let (look, id) = (Look::new(&calls.base), InstanceId(u128::from_be_bytes(*id)));
                let found = match kind {
                    wait::IMAGE => look.show(id).await?,
                    _ => find_failure(&calls.base, id).await?,
                };
                let root = found.map(|image| describe(&calls.base, &image));
                listed.extend(root.filter(|root| listing::passes(filter, root)));
                if listed.len() > filter.limit {
                    return Ok(listed);
                }
            }
        }
    }
    Ok(listed)
}

/// Adds the keys of the roots in one state that pass a filter, until there are more than its limit.
pub(super) async fn choose(
    calls: &Calls,
    filter: &Filter,
    state: wait::State,
    chosen: &mut Vec<Due>,
) -> Result<(), Halt> {
    let wanted = wanted_queues(&calls.base, filter, state);
    if wanted.is_empty() {
        return Ok(());
    }

    let mut from = vec![wait::DUE, state as u8];
    let end = end_of(&from);
    while from < end && chosen.len() <= filter.limit {
        let Some(first) = calls.sleepers.pages.borrow().skip_deleted(state, from) else { break };
        let page = keys::list(calls, &first, &end).await.map_err(Stop::Ops)?;
        from = page.end;
        for due in page.keys.iter().filter_map(|key| Due::parse(key)) {
            if wanted.contains(&due.queue) {
                chosen.push(due);
            } else {
                from = from.max(end_of(&due.queue.prefix()));
            }
        }
    }
    Ok(())
}

/// The queues of the roots in one state that may pass a filter.
pub(super) fn wanted_queues(base: &Base, filter: &Filter, state: wait::State) -> BTreeSet<Queue> {
    if !filter.states.contains(&listed_state(state)) {
        return BTreeSet::new();
    }
    let registry = base.registry.borrow();
    registry
        .names()
        .filter(|name| filter.includes(name))
        .map(|name| Queue::of(state, name))
        .collect()
}

const fn listed_state(state: wait::State) -> State {
    match state {
        wait::State::Waiting | wait::State::InLine => State::Waiting,
        wait::State::Retrying => State::Retrying,
        wait::State::Parked => State::Parked,
        wait::State::Failed => State::Failed,
    }
}

pub(super) fn describe(base: &Base, image: &Image) -> ListedRoot {
    // A detached root has no time in its seed.
    let began_ns = image.init.seed.map(|seed| seed.began_ns.max(image.init.provenance.at_ns));
    let began_ns = began_ns.filter(|began_ns| *began_ns > 0);
    let now_ns = base.log.sequencer_time_ns().unwrap_or(0);
    ListedRoot {
        id: image.init.root.to_string(),
        unnoticed: image.rest == Rest::Failed,
        key: key_text(&image.init.provenance),
        function: Some(image.init.function.to_string()),
        age_ms: now_ns.saturating_sub(began_ns.unwrap_or(image.now_ns)) / 1_000_000,
        started_at_ms: began_ns.map(|ns| ns / 1_000_000),
        attempts: image.carried.failures.attempts,
        engine: image.engine.0,
        ..listing::row(status(base, image))
    }
}
