//! Wakes the delayed starts of functions in queues. Such a Wake is the root's entry into its line, so those
//! of one line have to be in the order of their times, also if many are overdue.
//!
//! An engine wakes such a root only once all earlier ones of its line are awake. All engines keep to that, so
//! it does not matter which of them is faster.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join_all;
use halfmoon_protocol::Stop;
use halfmoon_protocol::suspend::{Asleep, Reason, Woke};
use halfmoon_wire::wait::line::Line;
use halfmoon_wire::wait::{Due, Image, Queue, Rest, State};
use halfmoon_wire::{InstanceId, NodeId, SeqNum};
use tokio::sync::Mutex;

use super::keys::{end_of, list};
use super::pages::Topic;
use super::wakers::{room_for, take_deployed_version};
use crate::base::look::is_long;
use crate::base::ops::Halt;
use crate::base::{Base, Look};
use crate::calls::Calls;

/// The most roots of one queue that are read and woken at once.
const BATCH_MAX: usize = 64;

/// One lock for each queue, by its hash. It only keeps an engine's tasks from doing the same work.
#[derive(Default)]
pub(super) struct Entrances(RefCell<BTreeMap<u64, Rc<Mutex<()>>>>);

/// A delayed start that is due.
struct Entrant {
    root: InstanceId,
    /// Its time, and the position at which it was started.
    order: (u64, SeqNum),
    line: Option<Line>,
    /// `None`: the image is long, and is read again for the Wake.
    asleep: Option<Asleep>,
}

/// The hash of the queue that a root enters when it is woken, if it is a delayed start that does.
pub(super) fn queue_entered_by(base: &Base, look: &Look, image: &Image) -> Option<u64> {
    if !matches!(image.rest, Rest::Delayed { .. }) || image.init.lineage.round > 0 {
        return None;
    }
    let (registry, name) = (base.registry.borrow(), &image.init.function);
    let queue = registry.function(name, look.at())?.spec.queue.as_ref()?;
    Some(Line::hash_of_queue(name.namespace(), &queue.name))
}

/// Wakes the earliest delayed starts of a queue, because the root with this image is due. If many are before
/// that root, it stays suspended.
pub(super) async fn enter(calls: &Calls, queue: u64, image: Image) -> Result<(), Halt> {
    let (base, due, function) = (&calls.base, image.due(), image.init.function.clone());
    drop(image);
    let entrance = Rc::clone(calls.sleepers.entrances.0.borrow_mut().entry(queue).or_default());
    let _alone = entrance.lock().await;
    let is_left = calls.sleepers.pages.borrow_mut().of(Topic::Times(due.queue)).has(&due.key());
    if !is_left || room_for(calls, &function) == 0 {
        return Ok(());
    }

    let (look, mut lines) = (Look::new(base), BTreeMap::<_, Vec<_>>::new());
    let mut earliest = earliest_entries(calls, &look, queue).await?;
    earliest.sort_by_key(|entrant| entrant.order);
    for entrant in earliest {
        lines.entry(entrant.line).or_default().push(entrant);
    }

    let wake_in_order = async |line: Vec<Entrant>| {
        for Entrant { root, mut asleep, .. } in line {
            if asleep.is_none() {
                asleep = look.find(root).await?;
            }
            let Some(asleep) = asleep else { break };
            if look.wake(base, asleep, Reason::Due).await? == Woke::Early {
                break;
            }
        }
        Ok(())
    };
    join_all(lines.into_values().map(wake_in_order)).await.into_iter().collect()
}

/// The earliest delayed starts of a queue that are due. Other sleepers of its functions are passed over.
async fn earliest_entries(calls: &Calls, look: &Look, queue: u64) -> Result<Vec<Entrant>, Halt> {
    let base = &calls.base;
    let functions =
        base.registry.borrow().queue(queue).map(|it| it.functions.clone()).unwrap_or_default();
    let (now_ns, mut after) = (base.log.sequencer_time_ns().unwrap_or(0), (0, InstanceId(0)));
    loop {
        let mut keys = Vec::new();
        for function in &functions {
            keys.extend(
                due_after(calls, Queue::of(State::Waiting, function), after, now_ns).await?,
            );
        }
        keys.sort_by_key(|due| (due.at_ns, due.root));
        keys.truncate(BATCH_MAX);
        let Some(last) = keys.last() else { return Ok(Vec::new()) };
        after = (last.at_ns, last.root);

        let mut entries = Vec::new();
        for found in join_all(keys.iter().map(|due| find_entrant(base, look, queue, *due))).await {
            entries.extend(found?);
        }
        if !entries.is_empty() {
            return Ok(entries);
        }
    }
}

/// The sleeper with this key, if it is a delayed start that enters the queue.
async fn find_entrant(
    base: &Base,
    look: &Look,
    queue: u64,
    due: Due,
) -> Result<Option<Entrant>, Halt> {
    let enters = |Asleep { image, .. }: &Asleep| {
        image.due() == due && queue_entered_by(base, look, image) == Some(queue)
    };
    Ok(look.find(due.root).await?.filter(enters).map(|mut asleep| {
        let order = (due.at_ns, asleep.image.declared_at);
        take_deployed_version(base, &mut asleep.image, look.at());
        let line = asleep.image.init.ticket().map(|ticket| ticket.line);
        Entrant { root: due.root, order, line, asleep: (!is_long(&asleep.image)).then_some(asleep) }
    }))
}

/// The first keys of a function's sleepers that are due, after this time and root: a batch, or all of them.
async fn due_after(
    calls: &Calls,
    queue: Queue,
    (at_ns, root): (u64, InstanceId),
    now_ns: u64,
) -> Result<Vec<Due>, Halt> {
    let behind = |at_ns, root| end_of(&Due { queue, at_ns, root, engine: NodeId(u32::MAX) }.key());
    let (mut from, end) = (behind(at_ns, root), behind(now_ns, InstanceId(u128::MAX)));
    let mut keys = Vec::new();
    while from < end && keys.len() < BATCH_MAX {
        let known =
            calls.sleepers.pages.borrow_mut().of(Topic::Times(queue)).known(&from, &end, BATCH_MAX);
        let page = match known {
            Some(page) => page,
            None => list(calls, &from, &end).await.map_err(Stop::Ops)?,
        };
        keys.extend(page.keys.iter().filter_map(|key| Due::parse(key)));
        from = page.end;
    }
    Ok(keys)
}
