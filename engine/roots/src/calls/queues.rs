//! Roots whose functions are in a queue: how they enter a line, are admitted, and keep to a rate. The rules
//! are L1 to L6 in [`halfmoon_protocol::queue`].

mod cycles;
mod doors;
mod lengths;
mod releases;
mod show;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use halfmoon_protocol::Stop;
use halfmoon_protocol::lines::Head;
use halfmoon_protocol::queue::{self, Limits, RESERVE_AHEAD_NS, Reserved, Sight};
use halfmoon_registry::{Function, Queue};
use halfmoon_wire::payload::{self, Stored};
use halfmoon_wire::wait::line::{Line, LineMarker, Queuing, Standing};
use halfmoon_wire::{FunctionName, InstanceId, RecordRef, SeqNum, broken};

use crate::base::ops::Halt;
use crate::base::tree::Tree;
use crate::base::{Base, Look};
use crate::calls::messages::Wait;
use crate::calls::{Calls, sleepers};
use crate::tables::releasing::Backlog;
use doors::{Door, Doors};
pub(crate) use show::{describe_line, list, status, tidy};

/// How often a repeated attempt tries in a row to take a time, while other starts get in its way.
const TRIES_MAX: u32 = 8;
/// A function has to start within this time after its engine has got a time for it, in ns. The period of a
/// rate has as much to spare.
const START_WITHIN_NS: u64 = 50_000_000;

/// What an engine keeps for queues, besides their entrants.
#[derive(Default)]
pub(crate) struct Queues {
    doors: Doors,
    /// When an entrant of each queue has last begun a run, in ns, by the hash of the queue.
    last_awake_ns: RefCell<BTreeMap<u64, u64>>,
    survey: RefCell<show::Survey>,
    /// The roots of this engine that have a time under a rate, and have not used it yet.
    paid: RefCell<BTreeMap<InstanceId, Paid>>,
    releases: releases::Releases,
    cycles: RefCell<cycles::Cycles>,
}

/// When a root has got a time under a rate, in ns.
#[derive(Clone, Copy)]
pub(crate) struct Paid {
    /// By the engine's clock.
    here_ns: u64,
    /// By the sequencer's clock.
    there_ns: u64,
}

impl Paid {
    pub(crate) const fn has_lapsed(self, now_ns: u64) -> bool {
        now_ns > self.here_ns + START_WITHIN_NS
    }
}

/// The right of a root to enter its line as a holder (L3).
pub(crate) struct Entry {
    /// The position at which the line had room.
    pub(crate) at: SeqNum,
    _door: Option<Door>,
}

/// What a repeated attempt owes to the rate of its line (L6).
pub(crate) struct Debt {
    line: Line,
    is_paid: Cell<bool>,
    /// Set if the attempt had a time, and has missed it.
    lapsed: Option<Paid>,
}

impl Debt {
    pub(crate) const fn new(line: Line) -> Self {
        Self::after(line, None)
    }

    pub(crate) const fn after(line: Line, lapsed: Option<Paid>) -> Self {
        Self { line, is_paid: Cell::new(false), lapsed }
    }

    /// Waits until the rate allows the attempt. If that takes long, this returns the time at which the root
    /// should ask again, by the sequencer's clock.
    pub(crate) async fn pay(&self, calls: &Calls, tree: &Tree) -> Result<Option<u64>, Halt> {
        if !self.is_paid.get()
            && let Some(at_ns) = keep_to_rate(calls, self.line, self.lapsed).await?
        {
            // Not every root can be suspended. Such a root must not fill the log while it waits.
            if !tree.must_leave(calls.base.now_ns()) {
                return Ok(Some(at_ns));
            }
            tracing::warn!("an attempt does not wait for its rate, because the log fills up");
        }
        self.is_paid.set(true);
        Ok(None)
    }
}

impl Queues {
    /// The keys that stand still, in words.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.survey
            .borrow()
            .stalls
            .iter()
            .chain(self.cycles.borrow().found.values())
            .cloned()
            .collect()
    }

    /// Takes the time that a root has under a rate.
    pub(crate) fn take_paid(&self, root: InstanceId) -> Option<Paid> {
        self.paid.borrow_mut().remove(&root)
    }
}

impl Backlog for Calls {
    fn has_calls(&self, queue: u64, since_ns: u64) -> bool {
        !self.sleepers.are_counted()
            || self.sleepers.entrants().get(&queue).is_some_and(|entrants| *entrants != [0, 0])
            || self.admission.borrow().lines.awake().any(|standing| standing.line.queue == queue)
            || self
                .queues
                .last_awake_ns
                .borrow()
                .get(&queue)
                .is_some_and(|at_ns| *at_ns >= since_ns)
    }
}

/// The limits of a line, as of the applied position. Its queue was declared before any root has entered it.
pub(crate) fn limits(base: &Base, line: Line) -> Limits {
    let unknown = Limits { at_once: 1, interval_ns: None };
    base.registry.borrow().queue(line.queue).map_or(unknown, Queue::limits)
}

/// Whether the queue of a line has a rate.
pub(crate) fn has_rate(base: &Base, line: Line) -> bool {
    limits(base, line).interval_ns.is_some()
}

/// The place in its function's queue for a root that cannot be refused any more. A release may have changed
/// the function since the input was checked.
pub(crate) fn place_anyhow(function: &Function, input: &[u8]) -> Option<Box<Queuing>> {
    let queue = function.spec.queue.as_ref()?;
    Some(Box::new(queue.queuing(&function.name, input).unwrap_or_else(|why| {
        tracing::warn!(why, "a call that was accepted earlier gets the empty key");
        queue.queuing_with(&function.name, Vec::new())
    })))
}

/// Moves a root that is about to be started into the line in which a client's request would be now. The code
/// that starts it may be from before a release that has changed the keys. It stays in its line if its input
/// lacks the new key, or if it would wait for an ancestor.
pub(crate) fn place_as_deployed(
    base: &Base,
    function: &FunctionName,
    input: &[u8],
    queuing: &mut Queuing,
) {
    let registry = base.registry.borrow();
    let queue = registry.function(function, SeqNum::MAX).and_then(|it| it.spec.queue.as_ref());
    if let Some(Ok(Queuing { ticket: Some(ticket), key, .. })) =
        queue.map(|it| it.queuing(function, input))
        && queuing.above.iter().all(|(line, _)| *line != ticket.line)
        && !broken!(SpawnedIntoOldLine)
    {
        (queuing.ticket, queuing.key) = (Some(ticket), key);
    }
}

/// Finds out whether a new root may enter a line as a holder. Its function was looked up just now.
pub(crate) async fn find_entry(calls: &Calls, line: Line, wait: Wait) -> Option<Entry> {
    let (base, deployed) = (&calls.base, calls.base.deployments.last.get());
    let door = match limits(base, line) {
        Limits { interval_ns: Some(_), .. } => return None,
        Limits { at_once: 1, .. } => Some(calls.queues.doors.enter(base, line, wait).await?),
        Limits { .. } => None,
    };

    let (look, at_once) = (Look::new(base), limits(base, line).at_once);
    let head = {
        let lines = &calls.admission.borrow().lines;
        let is_free = lines.has_room(line, at_once) && base.deployments.last.get() == deployed;
        is_free.then(|| lines.head(line, 1))?
    };
    let has_sleepers = match head {
        Ok(head) => head.has_sleepers,
        Err(_) => queue::may_have_sleepers(&look.ops, line, look.at()).await.unwrap_or(true),
    };
    (!has_sleepers).then(|| Entry { at: look.at(), _door: door })
}

/// Notes that an entrant of a line is awake. A waiter may wait for a Finish that this engine holds back.
pub(crate) fn note_awake(calls: &Calls, standing: Standing) {
    let lines = &mut calls.admission.borrow_mut().lines;
    lines.note_awake(standing);
    calls.queues.last_awake_ns.borrow_mut().insert(standing.line.queue, calls.base.now_ns());
    let is_here = |root| calls.base.own_horizon(root).is_some();
    let first = lines.awake_in(standing.line).next();
    if standing.entrant.is_waiter && first.is_some_and(|it| !it.is_waiter && is_here(it.root)) {
        calls.base.log.hurry();
    }
}

/// Notes if the record with the Init of one of this engine's roots is an admission under a rate.
pub(crate) fn note_if_paced(calls: &Calls, root: InstanceId, line: Line, record: RecordRef<'_>) {
    if has_rate(&calls.base, line)
        && let Ok(entry) = payload::Entry::decode(record.payload())
        && let Some(Some(Stored::Inline(pace))) = entry.written_value(&line.pace())
        && let Some(at_ns) = pace.first_chunk()
    {
        note_paid(calls, root, u64::from_le_bytes(*at_ns));
    }
}

/// Notes that the rate lets a root start now. The sequencer's clock shows `there_ns`.
pub(crate) fn note_paid(calls: &Calls, root: InstanceId, there_ns: u64) {
    if calls.base.own_horizon(root).is_some() {
        calls
            .queues
            .paid
            .borrow_mut()
            .insert(root, Paid { here_ns: calls.base.now_ns(), there_ns });
    }
}

/// Whether a root is known to have a place that another one waits for.
pub(crate) fn is_awaited(calls: &Calls, root: InstanceId) -> bool {
    let lines = &calls.admission.borrow().lines;
    lines.of(root).is_some_and(|Standing { line, .. }| {
        calls.queues.doors.is_awaited(line) || lines.awake_in(line).any(|entrant| entrant.is_waiter)
    })
}

/// The first `count` entrants of a line, as they are when this returns.
async fn head(calls: &Calls, line: Line, count: usize) -> Result<Head, Halt> {
    loop {
        let known = calls.admission.borrow().lines.head(line, count);
        let asked = match known {
            Ok(head) => return Ok(head),
            Err(unlisted) => unlisted,
        };
        let page = sleepers::list_keys(calls, &asked.from, &asked.end).await.map_err(Stop::Ops)?;
        calls.admission.borrow_mut().lines.fill(line, &asked, &page.keys, page.end);
    }
}

/// Makes the admissions that are due in the line of a marker, and then deletes the marker (L5).
pub(crate) async fn clear_marker(calls: &Calls, marker: LineMarker) -> Result<(), Halt> {
    let (base, limits) = (&calls.base, limits(&calls.base, marker.line));
    let head = head(calls, marker.line, limits.at_once).await?;
    if head
        .entrants
        .iter()
        .any(|(entrant, _)| entrant.is_waiter && calls.holds_back(entrant.number))
    {
        return Ok(());
    }
    // A release may have come while the keys were listed. The marker then stays.
    let now_ns =
        calls.time_for_admissions_ns().filter(|_| self::limits(base, marker.line) == limits);
    let (look, Some(now_ns)) = (Look::new(base), now_ns) else { return Ok(()) };

    let sight = Sight { at: look.at(), now_ns, limits, head: &head };
    let prepare = |image: &mut _| sleepers::take_deployed_version(base, image, look.at());
    let admissions = queue::clear_marker(&look.ops, marker, &sight, prepare).await?;
    base.metrics.wakes_total.fetch_add(admissions as u64, Ordering::Relaxed);
    Ok(())
}

/// Takes the next time that the rate of a line allows, and waits for it. Returns like [`Debt::pay`].
async fn keep_to_rate(
    calls: &Calls,
    line: Line,
    lapsed: Option<Paid>,
) -> Result<Option<u64>, Halt> {
    let base = &calls.base;
    let Limits { at_once, interval_ns: Some(interval_ns) } = limits(base, line) else {
        return Ok(None);
    };
    let now_ns = || base.log.sequencer_time_ns().unwrap_or(0);
    let reserve = async || {
        let look = Look::new(base);
        let mut gap_ns = interval_ns;
        // If the missed time is still the line's last one, it only moves to now. Under a slow rate, the
        // worker would be gone again before the next one.
        if let Some(Paid { there_ns, .. }) = lapsed
            && let Some(last_ns) = queue::last_start_ns(&look.ops, line, look.at()).await?
            && last_ns <= there_ns
        {
            gap_ns = gap_ns.min(START_WITHIN_NS);
        }
        queue::reserve(&look.ops, line, gap_ns, look.at(), now_ns()).await
    };

    let next_ns = match base.append_until_first(TRIES_MAX, reserve).await? {
        Some(Reserved::At(at_ns)) => {
            base.executor.sleep(at_ns.saturating_sub(now_ns())).await;
            return Ok(None);
        }
        Some(Reserved::NotBefore(at_ns)) => at_ns - RESERVE_AHEAD_NS / 2,
        None => now_ns(),
    };
    // The holders spread over the next starts, and each comes just before a waiter would.
    let head = head(calls, line, at_once).await?;
    let holders = head.entrants.iter().filter(|(entrant, _)| !entrant.is_waiter).count();
    let starts = (base.random.draw() % holders.max(1) as u128) as u64;
    Ok(Some(next_ns.saturating_add(starts.saturating_mul(interval_ns))))
}
