//! Wakes the roots whose time has come, and those that watch an object with a marker. An engine wakes a root
//! only while the root's function has room here. So a backlog stays on disk, in a queue of that function.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use halfmoon_host::budget::Account;
use halfmoon_host::metrics::count;
use halfmoon_protocol::suspend::{self, Reason, Woke};
use halfmoon_protocol::{Stop, watch};
use halfmoon_registry::Function;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::payload::{Init, Stored};
use halfmoon_wire::wait::line::LineMarker;
use halfmoon_wire::wait::{self, Due, Image, Queue, Ready, Rest, State};
use halfmoon_wire::{FunctionName, InstanceId, SeqNum, broken};

use super::deferral::MOVE_WITHIN_NS;
use super::keys::{end_of, list, list_patiently};
use super::pages::{Page, Topic, Trust};
use super::{callers, census, corrections, entries, sweep};
use crate::base::look::{is_long, strip};
use crate::base::ops::Halt;
use crate::base::{Base, Look};
use crate::calls::{Calls, queues, roots};

/// The most keys of one page on which an engine acts at once.
const UNDER_WAY_MAX: usize = 64;

/// The most watchers of one object that are woken at once.
const WATCHERS_AT_ONCE: usize = 16;

/// How soon the engine looks again if a function has no room, or the engine is not ready, in ns.
const SOON_NS: u64 = 10_000_000;

/// How often the engine looks at the least, in ns. Its idea of the sequencer's time may change at any moment.
const LOOK_EVERY_NS: u64 = 250_000_000;

/// The functions by the hashes of their names, as far as they were looked up.
type Names = BTreeMap<u64, FunctionName>;

/// Wakes roots for as long as the engine lives.
pub(crate) async fn serve(calls: Rc<Calls>) {
    let (sleepers, executor) = (&calls.sleepers, &calls.base.executor);
    while !calls.base.is_caught_up() {
        executor.sleep(SOON_NS).await;
    }
    calls.base.ages.borrow_mut().note(calls.base.log.applied(), executor.now_ns());
    executor.spawn_reserved(survey(Rc::clone(&calls))).map(drop).ok();

    let (mut names, mut tidy_ns, mut corrected_ns) = (Names::new(), 0, None);
    loop {
        if executor.now_ns() >= tidy_ns {
            tidy_ns = executor.now_ns() + LOOK_EVERY_NS;
            sleepers.keys.trim(calls.base.log.start());
            sleepers.callers.borrow_mut().prune();
            sleepers.leftovers.borrow_mut().stop_cancelled(&calls.base);
            roots::relieve_log(&calls);
            roots::survey_load(&calls);
            queues::tidy(&calls);
            follow_correction(&calls, &mut corrected_ns);
            if let Some(now_ns) = calls.time_to_wake_ns() {
                let late_s =
                    sleepers.late_ns(&calls.admission.borrow().budgets, now_ns) / 1_000_000_000;
                calls.base.metrics.wake_backlog_seconds.store(late_s, Ordering::Relaxed);
            }
        }

        callers::tell(&calls);
        let pause_ns = act_on_pages(&calls, &mut names);
        let until_ns = tidy_ns.min(executor.now_ns().saturating_add(pause_ns));
        executor.timeout_at(until_ns, sleepers.changed.notified()).await.ok();
    }
}

/// Doubts the times of all pages, if the time of the log was set back a while ago. `followed_ns` is the last
/// correction for which that was done.
fn follow_correction(calls: &Calls, followed_ns: &mut Option<u64>) {
    let (base, set_back_ns) = (&calls.base, calls.base.lease.set_back_ns.get());
    let is_due =
        set_back_ns.is_some_and(|at_ns| base.now_ns() >= at_ns + corrections::LOOK_AFTER_NS);
    // With its lease, the engine has applied the records that have the wrong time.
    let is_ready = base.lease.is_fresh(base.now_ns()) && !broken!(CorrectionIgnored);
    if set_back_ns != *followed_ns && is_due && is_ready {
        *followed_ns = set_back_ns;
        calls.sleepers.pages.borrow_mut().note_correction(base.cluster_time_ns());
    }
}

/// Finds the queues that had roots before this engine started, and then counts the roots.
async fn survey(calls: Rc<Calls>) {
    let sleepers = &calls.sleepers;
    [Topic::Markers, Topic::Sweep]
        .into_iter()
        .for_each(|it| _ = sleepers.pages.borrow_mut().of(it));
    sleepers.changed.notify();

    let times = (vec![wait::DUE], vec![wait::DUE, State::Parked as u8]);
    let in_line = (vec![wait::DUE, State::InLine as u8], end_of(&[wait::DUE]));
    let [ready, of_lines] =
        [wait::READY, wait::LINE_MARKER].map(|kind| (vec![kind], end_of(&[kind])));
    for (mut from, end) in [times, in_line, ready, of_lines] {
        while from < end {
            let page = list_patiently(&calls, &from, &end).await;
            from = page.end;
            for topic in page.keys.iter().filter_map(|key| Topic::of(key)) {
                sleepers.pages.borrow_mut().of(topic);
                if !matches!(topic, Topic::LineMarkers(_)) {
                    from = from.max(end_of(&topic.prefix()));
                }
            }
            sleepers.changed.notify();
        }
    }

    sleepers.pages.borrow_mut().are_all_found = true;
    census::run(calls).await;
}

/// Starts a task for each key whose time has come, as far as there is room. Returns the time until there may
/// be more to do, in ns.
fn act_on_pages(calls: &Rc<Calls>, names: &mut Names) -> u64 {
    let Some(now_ns) = calls.time_for_admissions_ns() else { return u64::MAX };
    let mut pause_ns = u64::MAX;

    for (topic, page) in &mut calls.sleepers.pages.borrow_mut().all {
        if calls.is_paused() && !matches!(topic, Topic::LineMarkers(_)) {
            continue;
        }
        if let Some((from, end)) = page.begin_fill()
            && calls.base.executor.spawn(fill(Rc::clone(calls), *topic, from.clone(), end)).is_err()
        {
            page.fill(&from, None, calls.base.me.engine, now_ns);
        }

        let (room, allowance) = match *topic {
            // This page only says who has waited longest.
            Topic::Times(Queue { state: State::InLine, .. }) => continue,
            Topic::Times(queue) => {
                let now_ns = calls.base.now_ns();
                let allowance = calls.admission.borrow_mut().budgets.allowance(queue, now_ns);
                (room_in(calls, queue.function, names), allowance)
            }
            Topic::Ready(function) => (room_in(calls, function, names), usize::MAX),
            Topic::Markers | Topic::Sweep | Topic::LineMarkers(_) => (usize::MAX, usize::MAX),
        };
        let max = match topic {
            // The markers that ripen during one sweep make the next one long.
            Topic::Sweep if page.under_way > 0 => continue,
            Topic::Sweep => usize::MAX - 1,
            Topic::Times(_) | Topic::Ready(_) | Topic::Markers | Topic::LineMarkers(_) => {
                room.min(UNDER_WAY_MAX).saturating_sub(page.under_way).min(allowance)
            }
        };
        let ripe = page.take_ripe(now_ns, max, calls.base.random.draw() as usize);
        pause_ns = pause_ns.min(match ripe.next_ns {
            Some(next_ns) if next_ns > now_ns => next_ns - now_ns,
            Some(_) => SOON_NS,
            None => u64::MAX,
        });

        if *topic == Topic::Sweep {
            sweep::begin(calls, page, &ripe.keys, now_ns);
            continue;
        }
        for key in ripe.keys {
            let (trust, executor) = (page.trust(&key), &calls.base.executor);
            let is_spawned = if trust == Trust::InDoubt {
                executor.spawn(end_doubt(Rc::clone(calls), *topic, key.clone())).is_ok()
            } else {
                if let Some(due) = Due::parse(&key) {
                    calls.admission.borrow_mut().budgets.spend(due);
                }
                executor.spawn(act(Rc::clone(calls), *topic, key.clone(), trust)).is_ok()
            };
            if !is_spawned {
                page.finish(&key, |_| now_ns + LOOK_EVERY_NS);
            }
        }
    }

    pause_ns
}

/// How many more roots may be woken now, of the function whose name has this hash.
fn room_in(calls: &Calls, hash: u64, names: &mut Names) -> usize {
    let function = names.entry(hash).or_insert_with(|| {
        let registry = calls.base.registry.borrow();
        let hash_of = |name: &FunctionName| Queue::of(State::Waiting, name).function;
        let found = registry.names().find(|name| hash_of(name) == hash);
        found.cloned().unwrap_or_else(FunctionName::unknown)
    });
    room_for(calls, function)
}

/// How many more roots of a function may be woken now.
pub(super) fn room_for(calls: &Calls, function: &FunctionName) -> usize {
    let is_left = calls.declines.leaves(function, calls.base.now_ns());
    if is_left { 0 } else { calls.admission.borrow().wakes(function) }
}

async fn fill(calls: Rc<Calls>, topic: Topic, from: Vec<u8>, end: Vec<u8>) {
    let mut listed = list_patiently(&calls, &from, &end).await;
    listed.keys.retain(|key| match topic {
        Topic::Markers => calls.sleepers.census.borrow().may_be_watched(key),
        Topic::Sweep => true,
        Topic::Times(_) | Topic::Ready(_) | Topic::LineMarkers(_) => Topic::of(key) == Some(topic),
    });
    let (me, now_ns) = (calls.base.me.engine, calls.base.log.sequencer_time_ns().unwrap_or(0));
    calls.sleepers.pages.borrow_mut().of(topic).fill(&from, Some(listed), me, now_ns);
    calls.sleepers.changed.notify();
}

/// Finds out whether the time of a key holds.
async fn end_doubt(calls: Rc<Calls>, topic: Topic, key: Vec<u8>) {
    let (base, found) = (&calls.base, corrections::pause_ns(&calls.base, &key).await);
    let (now_ns, mut pages) = (base.cluster_time_ns(), calls.sleepers.pages.borrow_mut());
    match found {
        Ok(pause_ns) => {
            pages.of(topic).end_doubt(&key, pause_ns.map(|ns| now_ns.saturating_add(ns)))
        }
        Err(_) => pages.of(topic).finish(&key, |tries| now_ns + base.backoff_ns(tries)),
    }
    calls.sleepers.changed.notify();
}

/// Acts on a key. If that succeeds, a record deletes the key, and so takes it off its page.
async fn act(calls: Rc<Calls>, topic: Topic, key: Vec<u8>, trust: Trust) {
    let result = match (Due::parse(&key), Ready::parse(&key), LineMarker::parse(&key)) {
        (Some(due), ..) => wake_at_time(&calls, due, trust).await,
        (_, Some(ready), _) => wake_ready(&calls.base, ready).await,
        (.., Some(marker)) => Box::pin(queues::clear_marker(&calls, marker)).await,
        (None, None, None) => clear_marker(&calls, &key).await,
    };
    if let Err(stop) = &result {
        tracing::info!(%stop, "a suspended call is not woken yet");
    }

    let now_ns = calls.base.log.sequencer_time_ns().unwrap_or(0);
    let mut pages = calls.sleepers.pages.borrow_mut();
    let of_line =
        pages.of(topic).pause_for_line(&key).filter(|_| matches!(topic, Topic::LineMarkers(_)));
    let pause_ns = |tries| match result {
        // The marker may be one that stays until the pause ends.
        Ok(()) if calls.is_paused() => calls.base.backoff_ns(tries).min(LOOK_EVERY_NS),
        Ok(()) => of_line.unwrap_or(SOON_NS),
        Err(_) => calls.base.backoff_ns(tries),
    };
    pages.of(topic).finish(&key, |tries| now_ns + pause_ns(tries));
    calls.sleepers.changed.notify();
}

async fn wake_at_time(calls: &Calls, due: Due, trust: Trust) -> Result<(), Halt> {
    let (base, look) = (&calls.base, Look::new(&calls.base));
    let Some(asleep) = look.find(due.root).await?.filter(|asleep| asleep.image.due() == due) else {
        return Ok(());
    };
    match entries::queue_entered_by(base, &look, &asleep.image)
        .filter(|_| !broken!(EntriesInAnyOrder))
    {
        Some(queue) => {
            drop(look);
            Box::pin(entries::enter(calls, queue, asleep.image)).await
        }
        None if trust == Trust::Wrong => look.wake(base, asleep, Reason::Changed).await.map(drop),
        None => look.wake(base, asleep, Reason::Due).await.map(drop),
    }
}

/// Wakes a ready root, unless it was woken meanwhile, and then deletes its key (V3 in the protocols).
async fn wake_ready(base: &Rc<Base>, ready: Ready) -> Result<(), Halt> {
    let (look, key) = (Look::new(base), wait::object(ready.key()));
    let Some(marked) = watch::marked_at(&look.ops, &key, look.at()).await? else { return Ok(()) };
    if let Some(asleep) = look.find(ready.root).await?.filter(|asleep| asleep.since < marked)
        && !broken!(ReadyNotWoken)
    {
        look.wake(base, asleep, Reason::Changed).await?;
    }
    watch::unmark(&look.ops, &key, look.at()).await
}

/// Wakes the roots that were suspended before a marker, and then deletes the marker (V2 in the protocols).
pub(super) async fn clear_marker(calls: &Rc<Calls>, key: &[u8]) -> Result<(), Halt> {
    let marker = wait::object(key.to_vec());
    let marked_at = async |look: &Look| watch::marked_at(&look.ops, &marker, look.at()).await;
    let Some(marked) = marked_at(&Look::new(&calls.base)).await? else { return Ok(()) };
    if broken!(UnmarkBeforeWake) {
        let look = Look::new(&calls.base);
        watch::unmark(&look.ops, &marker, look.at()).await?;
    }

    let mut from = wait::watchers(key);
    let end = end_of(&from);
    while from != end {
        let page = list(calls, &from, &end).await.map_err(Stop::Ops)?;
        for keys in page.keys.chunks(WATCHERS_AT_ONCE) {
            for is_told in join_all(keys.iter().map(|key| tell_watcher(calls, key, marked))).await {
                if !is_told? {
                    return Ok(());
                }
            }
        }
        from = page.end;
    }

    let now_ns = calls.base.log.sequencer_time_ns().unwrap_or(0);
    calls.sleepers.pages.borrow_mut().of(Topic::Markers).note_told(key, now_ns);
    let look = Look::new(&calls.base);
    if marked_at(&look).await? == Some(marked) {
        watch::unmark(&look.ops, &marker, look.at()).await?;
    }
    Ok(())
}

/// Wakes the root that watches by this key, if it was suspended before the position `marked`. If its function
/// has no room, or has ready roots, it becomes ready (V3 in the protocols).  Returns whether the root is
/// told.
async fn tell_watcher(calls: &Rc<Calls>, key: &[u8], marked: SeqNum) -> Result<bool, Halt> {
    let (look, Some(root)) = (Look::new(&calls.base), wait::watcher(key)) else { return Ok(true) };
    let Some(mut asleep) = look.find(root).await?.filter(|asleep| asleep.since < marked) else {
        return Ok(true);
    };

    let ready = Topic::Ready(asleep.image.due().queue.function);
    let has_ready =
        calls.sleepers.pages.borrow().all.get(&ready).and_then(Page::first_ns).is_some();
    // Many markers are cleared at once, and each has many watchers.
    let is_too_long = is_long(&asleep.image) && !calls.base.memory.has_room(Account::CHORES, 0, 0);
    if !has_ready && !is_too_long && room_for(calls, &asleep.image.init.function) > 0 {
        return look.wake(&calls.base, asleep, Reason::Changed).await.map(|_| true);
    }

    if broken!(MarkerWaitsForRoom) {
        return Ok(false);
    }
    let now_ns = calls.base.log.sequencer_time_ns().unwrap_or(0);
    strip(&mut asleep.image);
    watch::make_ready(&look.ops, &asleep, key.to_vec(), now_ns).await.map(|()| true)
}

/// Wakes a root if it waits long for the rate of its queue, so that it asks again.
pub(crate) async fn wake_if_paced(base: &Rc<Base>, root: InstanceId) -> Result<(), Halt> {
    let look = Look::new(base);
    let Some(asleep) = look.find(root).await? else { return Ok(()) };
    // A root that moves has a time, too, and must be left to its engine.
    let soon_ns = base.log.sequencer_time_ns().unwrap_or(0) + 2 * MOVE_WITHIN_NS;
    if matches!(asleep.image.rest, Rest::Queued { since_ns } if since_ns > soon_ns) {
        look.wake(base, asleep, Reason::Changed).await?;
    }
    Ok(())
}

impl Look {
    /// Wakes a root that this look has found.
    pub(super) async fn wake(
        &self,
        base: &Base,
        mut asleep: suspend::Asleep,
        reason: Reason,
    ) -> Result<Woke, Halt> {
        if let Rest::Delayed { .. } = asleep.image.rest {
            take_deployed_version(base, &mut asleep.image, self.at());
        }

        if matches!(reason, Reason::Due) {
            corrections::let_timer_run(base, &asleep).await;
        }
        asleep.image.carried.timer = corrections::timer_now(base, &asleep);
        let woke = Box::pin(suspend::wake(&self.ops, asleep, reason)).await?;
        if woke == Woke::Yes {
            count(&base.metrics.wakes_total);
        }
        Ok(woke)
    }
}

/// Lets a root whose function has not begun run what is deployed at the position `at`. A delayed start or a
/// round enters the queue that its function has there.
///
/// If the function is removed, a waiter runs its last version, so that the line goes on. The attempts of any
/// other root fail.
pub(crate) fn take_deployed_version(base: &Base, image: &mut Image, at: SeqNum) {
    if !image.rest.takes_new_version(&image.init) {
        return;
    }

    let registry = base.registry.borrow();
    let mut function = registry.function(&image.init.function, at);
    if let Rest::InLine { .. } = image.rest {
        let last_at = registry.before_removal(&image.init.function).filter(|_| function.is_none());
        function = function.or_else(|| registry.function(&image.init.function, last_at?));
        (image.init.lineage.declared_at, image.init.lineage.spawns_at) = (last_at, last_at);
    } else if let (Stored::Inline(input), 0) = (&image.init.input, image.init.lineage.round) {
        image.init.queuing = function.and_then(|function| queues::place_anyhow(function, input));
    } else if let Some(function) = function.filter(|_| !broken!(RoundSkipsQueue)) {
        enter_with_round(function, &mut image.init);
    }
    match function {
        Some(function) => {
            (image.init.version, image.init.read_only) =
                (function.version.0, function.spec.read_only)
        }
        None => image.init.version = Version::NONE.0,
    }
    // The call was still decided on when it was started (N4 in the protocols).
    if !broken!(GuardNotInherited) {
        image.init.lineage.caused_at.get_or_insert(image.declared_at);
    }
    (image.declared_at, image.chosen_version) = (at, None);
}

/// Gives the next round of a loop its line, unless it has one (K6 in the protocols). If an ancestor holds
/// that line, the loop runs in that one's place: it would otherwise wait for ever.
fn enter_with_round(function: &Function, init: &mut Init) {
    if init.ticket().is_none()
        && let Stored::Inline(input) = &init.input
        && let Some(mut queuing) = queues::place_anyhow(function, input)
    {
        queuing.above.extend(init.queuing.iter().flat_map(|before| before.above.clone()));
        if !queuing.above.iter().any(|(held, _)| queuing.ticket.is_some_and(|it| it.line == *held))
        {
            init.queuing = Some(queuing);
        }
    }
}
