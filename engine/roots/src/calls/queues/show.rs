//! Describes queues to people: who runs, how many wait, and which keys stand still.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_api::queues::{Key, Queue, QueuedCall, Queues, QueuesQuery, Rate};
use halfmoon_channel::queues::describe;
use halfmoon_host::metrics::QueueLoad;
use halfmoon_protocol::lines::{Head, PAGE_ENTRANTS_MAX};
use halfmoon_protocol::payload::{Init, Stored};
use halfmoon_protocol::{Stop, root};
use halfmoon_wire::scan::end_of;
use halfmoon_wire::wait::line::{Entrant, Line};
use halfmoon_wire::wait::{self, Due, Image, Rest, State};
use halfmoon_wire::{FunctionName, InstanceId, SeqNum};

use super::lengths::{Length, Walk};
use super::{cycles, head, limits, releases};
use crate::base::ops::Halt;
use crate::base::{Base, Look};
use crate::calls::messages::RootStatus;
use crate::calls::{Calls, sleepers};

/// The most keys of a queue that are listed.
const KEYS_MAX: usize = 100;
/// For how long a list looks for the longest lines, in ns. That is half as long as the gateway waits.
const COUNT_WITHIN_NS: u64 = 5_000_000_000;
/// The most holders of a key that are listed, and the most waiters.
const CALLS_MAX: usize = 3;
/// The most parked roots of one function that are looked at, to find the keys that stand still.
const PARKED_MAX: usize = 64;
/// The most such keys that are named.
const STALLS_MAX: usize = 8;
/// The time between two surveys of the queues, in ns.
const SURVEY_EVERY_NS: u64 = 1_000_000_000;

/// What the last survey of the queues has found.
#[derive(Default)]
pub(super) struct Survey {
    /// The keys that stand still, in words.
    pub(super) stalls: Vec<String>,
    /// When the next one is due, in ns. While one is under way, it never is.
    due_ns: u64,
}

/// Describes the queues. The error says why that is not possible now.
pub(crate) async fn list(calls: &Calls, query: &QueuesQuery) -> Result<Queues, String> {
    if !calls.base.is_caught_up() {
        return Err("the engine has not seen the end of the log yet".to_owned());
    }
    if !calls.sleepers.are_counted() && calls.base.registry.borrow().queues().next().is_some() {
        return Err("the engine has not counted the calls that wait yet".to_owned());
    }

    let mut queues = Vec::new();
    for (hash, mut queue) in overview(calls) {
        match &query.name {
            None => {}
            Some(name) if *name == queue.name => {
                let added = add_keys(calls, hash, query.key.as_deref(), &mut queue).await;
                added.map_err(|stop| stop.to_string())?;
            }
            Some(_) => continue,
        }
        queues.push(queue);
    }
    queues.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(Queues { queues })
}

/// The queues that are deployed or have calls, with their hashes and without their keys.
fn overview(calls: &Calls) -> Vec<(u64, Queue)> {
    let mut counts = calls.sleepers.entrants();
    for standing in calls.admission.borrow().lines.awake() {
        counts.entry(standing.line.queue).or_default()[usize::from(standing.entrant.is_waiter)] +=
            1;
    }

    let (registry, now_ns) = (calls.base.registry.borrow(), calls.base.log.sequencer_time_ns());
    let mut queues = Vec::new();
    for (hash, queue) in registry.queues() {
        let [running, waiting] = counts.get(&hash).copied().unwrap_or_default();
        if !queue.is_deployed && running + waiting == 0 {
            continue;
        }

        let is_in_queue = |name: &&FunctionName| {
            let spec = registry.function(name, SeqNum::MAX).and_then(|it| it.spec.queue.as_ref());
            spec.is_some_and(|spec| spec.name == queue.name.name())
        };
        let oldest_ns = queue.functions.iter().filter_map(|it| calls.sleepers.in_line_since_ns(it));
        let waited_ns = now_ns.zip(oldest_ns.min()).map(|(now, since)| now.saturating_sub(since));
        let shown = Queue {
            name: queue.name.to_string(),
            functions: queue
                .functions
                .iter()
                .filter(is_in_queue)
                .map(ToString::to_string)
                .collect(),
            at_once: queue.at_once,
            rate: queue.rate.map(|rate| Rate { calls: rate.calls, period_ms: rate.period_ms }),
            running,
            waiting,
            oldest_wait_ms: waited_ns.filter(|_| waiting > 0).map(|ns| ns / 1_000_000),
            ..Queue::default()
        };
        queues.push((hash, shown));
    }
    queues
}

/// Adds the keys of a queue that have calls, or only one of them. The longest lines come first.
async fn add_keys(
    calls: &Calls,
    hash: u64,
    only: Option<&str>,
    queue: &mut Queue,
) -> Result<(), Halt> {
    let lines = match only {
        Some(key) => vec![Line::new(hash, key.as_bytes())],
        None => lines_of(calls, hash).await?,
    };
    queue.more_keys = lines.len() > KEYS_MAX;

    for line in lines.into_iter().take(KEYS_MAX) {
        let head = head(calls, line, PAGE_ENTRANTS_MAX).await?;
        let [holders, waiters] = split(&head);
        let mut key = Key {
            running: holders.len() as u64,
            waiting: waiters.len() as u64,
            more_waiting: head.entrants.len() == PAGE_ENTRANTS_MAX,
            ..Key::default()
        };
        for (entrant, _) in holders.iter().take(CALLS_MAX).chain(waiters.iter().take(CALLS_MAX)) {
            if let Some((init, is_parked)) = find(calls, entrant.root).await? {
                key.key = String::from_utf8_lossy(key_of(&init)).into_owned();
                key.calls.push(describe_call(&calls.base, &init, *entrant, is_parked));
            }
        }
        queue.keys.extend((!key.calls.is_empty()).then_some(key));
    }
    queue.keys.sort_by(|a, b| (b.waiting, &a.key).cmp(&(a.waiting, &b.key)));
    Ok(())
}

/// The longest lines of a queue, up to one more than are listed.
async fn lines_of(calls: &Calls, queue: u64) -> Result<Vec<Line>, Halt> {
    let mut awake = BTreeMap::<Line, usize>::new();
    for it in calls.admission.borrow().lines.awake().filter(|it| it.line.queue == queue) {
        *awake.entry(it.line).or_default() += usize::from(it.entrant.is_waiter);
    }

    let (mut longest, mut walk) = (BTreeSet::new(), Walk::new(Line { queue, key: 0 }));
    let mut note = |line, waiters| {
        longest.insert((Reverse(waiters), line));
        if longest.len() > KEYS_MAX + 1 {
            longest.pop_last();
        }
    };
    let until_ns = calls.base.now_ns() + COUNT_WITHIN_NS;
    while calls.base.now_ns() < until_ns
        && let Some(lengths) = walk.step(calls).await?
    {
        for Length { line, waiters, .. } in lengths {
            note(line, waiters + awake.remove(&line).unwrap_or(0));
        }
    }
    awake.into_iter().for_each(|(line, waiters)| note(line, waiters));
    Ok(longest.into_iter().map(|(_, line)| line).collect())
}

/// The holders and the waiters of a head.
fn split(head: &Head) -> [&[(Entrant, bool)]; 2] {
    head.entrants.split_at(head.entrants.partition_point(|(entrant, _)| !entrant.is_waiter)).into()
}

/// The Init of a root that has not ended, and whether the root is known to be parked.
async fn find(calls: &Calls, root: InstanceId) -> Result<Option<(Init, bool)>, Halt> {
    let look = Look::new(&calls.base);
    if calls.base.intents.borrow().find(root).is_none() {
        let image = look.show(root).await?;
        return Ok(image.map(|it| (it.init, matches!(it.rest, Rest::Parked | Rest::SetAside))));
    }
    let is_parked = calls.roots.borrow().get(&root).is_some_and(|root| root.parked().is_some());
    Ok(root::beginning(&look.ops, root).await?.map(|beginning| (beginning.init, is_parked)))
}

fn key_of(init: &Init) -> &[u8] {
    init.queuing.as_ref().map_or(&[], |queuing| &queuing.key)
}

fn describe_call(base: &Base, init: &Init, entrant: Entrant, is_parked: bool) -> QueuedCall {
    let began_ns = init.seed.map(|seed| seed.began_ns.max(init.provenance.at_ns));
    let age_ns = base.log.sequencer_time_ns().zip(began_ns.filter(|began_ns| *began_ns > 0));
    QueuedCall {
        id: init.root.to_string(),
        function: init.function.to_string(),
        has_turn: !entrant.is_waiter,
        is_parked,
        age_ms: age_ns.map_or(0, |(now_ns, began_ns)| now_ns.saturating_sub(began_ns) / 1_000_000),
    }
}

/// The line of the root with this Init, in words.
pub(crate) fn describe_line(base: &Base, init: &Init) -> String {
    let registry = base.registry.borrow();
    let queue = init.ticket().and_then(|ticket| registry.queue(ticket.line.queue));
    describe(queue.map_or("", |queue| &queue.name), key_of(init))
}

/// The state of the root with this image. That of a waiter names the first root of its line.
pub(crate) async fn status(calls: &Calls, image: &Image) -> RootStatus {
    let mut status = sleepers::status(&calls.base, image);
    if let (RootStatus::Waiting { what, .. }, Rest::InLine { .. }) = (&mut status, &image.rest)
        && let Some(ticket) = image.init.ticket()
        && let Ok(head) = Box::pin(head(calls, ticket.line, 1)).await
        && let Some((first, _)) = head.entrants.first().filter(|(it, _)| it.root != image.init.root)
    {
        *what = format!("{what}, behind {}", first.root);
    }
    status
}

/// Follows the limits of queues, updates their metrics, and looks for keys that stand still. Call this a few
/// times a second.
pub(crate) fn tidy(calls: &Rc<Calls>) {
    let base = &calls.base;
    releases::follow(calls);
    let has_queues = base.registry.borrow().queues().next().is_some();
    if !has_queues || base.now_ns() < calls.queues.survey.borrow().due_ns {
        return;
    }

    let queues = overview(calls);
    let loads = queues.iter().map(|(_, queue)| QueueLoad {
        name: queue.name.clone(),
        running: queue.running,
        waiting: queue.waiting,
        oldest_wait_s: queue.oldest_wait_ms.unwrap_or(0) / 1000,
    });
    base.metrics.set_queues(loads.collect());

    let own = Rc::clone(calls);
    let survey = async move {
        let found = stalls(&own, &queues).await;
        if let Err(stop) = cycles::search(&own, &queues).await {
            tracing::info!(%stop, "the queues are not searched for cycles now");
        }
        let mut survey = own.queues.survey.borrow_mut();
        survey.due_ns = own.base.now_ns() + SURVEY_EVERY_NS;
        if let Ok(stalls) = found {
            survey.stalls = stalls;
        }
    };
    if base.executor.spawn(survey).is_ok() {
        calls.queues.survey.borrow_mut().due_ns = u64::MAX;
    }
}

/// The keys of these queues at which calls wait, while all that may run are parked.
async fn stalls(calls: &Calls, queues: &[(u64, Queue)]) -> Result<Vec<String>, Halt> {
    let mut parked: BTreeMap<Line, (usize, Init)> = BTreeMap::new();
    for root in parked_roots(calls, queues).await? {
        if let Some((init, true)) = find(calls, root).await?
            && let Some(ticket) = init.ticket()
        {
            let init = Init { input: Stored::Inline(Vec::new()), ..init };
            parked.entry(ticket.line).or_insert((0, init)).0 += 1;
        }
    }

    let mut stalls = Vec::new();
    for (line, (count, init)) in parked {
        if count < limits(&calls.base, line).at_once.min(PARKED_MAX) || stalls.len() == STALLS_MAX {
            continue;
        }
        let head = head(calls, line, PAGE_ENTRANTS_MAX).await?;
        let waiting = split(&head)[1].iter().filter(|(it, _)| it.root != init.root).count();
        let more = if head.entrants.len() == PAGE_ENTRANTS_MAX { " or more" } else { "" };
        if waiting > 0 {
            let (line, Init { root, function, .. }) = (describe_line(&calls.base, &init), &init);
            stalls.push(format!(
                "{line} stands still behind the parked call {root} of {function} ({waiting}{more} waiting)"
            ));
        }
    }
    Ok(stalls)
}

/// Some of the parked roots of those queues in which calls wait.
async fn parked_roots(calls: &Calls, queues: &[(u64, Queue)]) -> Result<Vec<InstanceId>, Halt> {
    let mut functions = BTreeSet::new();
    for (hash, _) in queues.iter().filter(|(_, queue)| queue.waiting > 0) {
        let registry = calls.base.registry.borrow();
        functions.extend(registry.queue(*hash).into_iter().flat_map(|it| it.functions.clone()));
    }

    let mut roots = Vec::new();
    if !functions.is_empty() {
        let (here, lines) = (calls.roots.borrow(), &calls.admission.borrow().lines);
        let parked = here.values().filter(|it| lines.of(it.id).is_some() && it.parked().is_some());
        roots.extend(parked.map(|root| root.id).take(PARKED_MAX));
    }
    if calls.base.metrics.suspended_parked.load(Ordering::Relaxed) > 0 {
        for function in functions {
            let mut from = wait::Queue::of(State::Parked, &function).prefix();
            let (end, enough) = (end_of(&from), roots.len() + PARKED_MAX);
            while from < end && roots.len() < enough {
                let page = sleepers::list_keys(calls, &from, &end).await.map_err(Stop::Ops)?;
                roots.extend(page.keys.iter().filter_map(|key| Some(Due::parse(key)?.root)));
                from = page.end;
            }
            roots.truncate(enough);
        }
    }
    Ok(roots)
}
