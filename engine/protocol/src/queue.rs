//! Queues: at most so many roots of a [line](halfmoon_wire::wait::line) run at once, in the order of their
//! entry, and no faster than a rate.
//!
//! No object says who holds a line, so a place cannot leak. Every engine derives the entrants from the log
//! ([`Lines`](crate::lines::Lines)), and a root is one from its first Init to its Finish.
//!
//! - L1. A root enters with its Init, which has the tag of the line. The position of that record is the
//!   root's number. An entry has no condition on its line, so a busy line refuses nobody.
//! - L2. A waiter runs nothing. It is suspended, and the Wake that is its *admission* makes it a holder. An
//!   engine admits those of the first `at_once` entrants that wait. Only entrants in front of them can
//!   leave, so any engine decides the same at any later position, unless the limits have changed.
//! - L3. A line without suspended entrants may have room at a root's cursor. The root then enters as a
//!   holder, and its function starts at once. Its Init has the condition that nobody has entered since, and
//!   its reply waits for the Init. If the log refuses that, the root starts over as a waiter, in another run.
//! - L4. Each Suspend of an entrant writes the line's object. That of a waiter also *marks* the line. A
//!   Finish marks the line if the object exists, and otherwise has the condition that it was not written
//!   since.
//! - L5. An engine makes all admissions that are due at some position after a marker. Only then does it
//!   delete the marker, on the condition that it was not written again. It deletes the line's object, too, if
//!   no entrant is suspended and none was since.
//! - L6. Under a rate, each admission and each repeated attempt first writes its time into the line's *pace*,
//!   on the condition that the pace is unchanged. The same record writes a marker for the next possible time.
//!   That marker deletes the pace once the time has passed. No root enters as a holder.
//! - L7. A release may change the keys of a queue without entrants, on the condition that no root has entered
//!   the queue since. Each entry has the condition that no such release has come since its line was chosen.

use halfmoon_wire::wait::line::{Line, LineMarker, Queuing, Ticket};
use halfmoon_wire::wait::{Image, Rest};
use halfmoon_wire::{Condition, InstanceId, SeqNum, Tag, tag};

use crate::change::{self, Writes};
use crate::lines::Head;
use crate::ops::Value as _;
use crate::payload::{Body, Init, Stored};
use crate::suspend::{self, Asleep, Reason, Suspension, Woke};
use crate::{Attempt, Object, Ops, ProtocolResult, Stop, halfmoon_read, watch};

/// How far ahead a repeated attempt may take its time, in ns. It so comes before the waiters.
pub const RESERVE_AHEAD_NS: u64 = 1_000_000_000;
/// A pace that is further ahead than this, in ns, comes from a wrong clock, and does not count.
pub const PACE_WRONG_NS: u64 = 60 * RESERVE_AHEAD_NS;
/// The most time that a line makes up for after a late start, in ns. Timers are always a little late.
const CATCH_UP_MAX_NS: u64 = 10_000_000;
/// The most admissions of one line that are under way at once. Each has its root's input.
const ADMISSIONS_AT_ONCE: usize = 16;

/// The limits of each line of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The most holders.
    pub at_once: usize,
    /// The least time between the starts of two attempts, in ns.
    pub interval_ns: Option<u64>,
}

/// A start under a rate (L6).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Paced {
    line: Line,
    at_ns: u64,
    interval_ns: u64,
}

/// What an engine knows of a line at one position.
pub struct Sight<'a> {
    /// The position. The caller holds the log from there on.
    pub at: SeqNum,
    /// The time of the sequencer's clock, as far as the engine knows, in ns since 1970.
    pub now_ns: u64,
    /// The limits that are declared there.
    pub limits: Limits,
    /// The first `at_once` entrants.
    pub head: &'a Head,
}

/// The outcome of [`reserve`]. Times are those of the sequencer's clock, in ns since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reserved {
    /// The attempt may start at this time.
    At(u64),
    /// No attempt may start before this time, which is too far off to be taken now.
    NotBefore(u64),
}

impl Paced {
    /// The conditions of the start, for an engine that has read the pace at the position `at`.
    pub(crate) fn conditions(self, at: SeqNum) -> impl Iterator<Item = Condition> {
        let is_unchanged = change::unchanged(&self.line.pace(), at);
        let is_due = Condition::NotBefore { time_ns: self.at_ns };
        let conditions =
            [(is_unchanged, broken!(PaceUnchecked)), (is_due, broken!(AdmissionByEngineClock))];
        conditions
            .into_iter()
            .filter_map(|(condition, is_left_out)| (!is_left_out).then_some(condition))
    }

    pub(crate) fn writes(self) -> Writes {
        let timer = LineMarker::timer(self.line, self.at_ns.saturating_add(self.interval_ns));
        let pace = Stored::Inline(self.at_ns.to_le_bytes().to_vec());
        vec![(self.line.pace(), Some(pace)), empty(timer.object())]
    }
}

impl<O: Ops> Attempt<O> {
    /// The place of this root in a line, if it has one.
    #[must_use]
    pub fn ticket(&self) -> Option<Ticket> {
        self.identity.queuing.as_ref()?.ticket
    }

    /// Whether this root waits for admission. The driver then calls [`Self::wait_in_line`].
    #[must_use]
    pub fn is_waiter(&self) -> bool {
        self.ticket().is_some_and(|ticket| !ticket.is_admitted) && !broken!(RunsWithoutAdmission)
    }

    /// Suspends a waiter (L2). Returns if that has met a conflict.
    pub async fn wait_in_line(mut self, suspension: Suspension) -> ProtocolResult<(), O> {
        let init = self.ensure_init().await?;
        let since_ns = self.ops.timestamp(self.identity.horizon, init).await.map_err(Stop::Ops)?;
        let reached = self.reached(true);
        self.suspend_idle(Rest::InLine { since_ns }, suspension, reached).await
    }

    /// What the next Init of this root says about queues. Once the root has entered, that has its number.
    pub(crate) fn queuing(&self) -> Option<Box<Queuing>> {
        let mut queuing = self.identity.queuing.clone()?;
        if let Some(ticket) = &mut queuing.ticket {
            ticket.number = ticket.number.or(self.known_init());
        }
        Some(queuing)
    }

    /// The further conditions of this root's first Init (L3, L7).
    pub(crate) fn conditions_of_entry(&self) -> impl Iterator<Item = Condition> + use<O> {
        let as_holder =
            self.ticket().filter(|ticket| ticket.is_admitted && !broken!(EntryUnchecked));
        let after = self.identity.horizon;
        let tags = as_holder.into_iter().flat_map(|ticket| [ticket.line.tag(), tag::registry()]);
        let of_any = self.ticket().map(|_| has_same_keys(after));
        tags.map(move |tag| Condition::NothingAfter { tag, after }).chain(of_any)
    }

    /// Notes that the driver has just chosen the line of a root that this instance starts, if it has one.
    pub(crate) fn note_line_chosen(&mut self, queuing: Option<&Queuing>) {
        if queuing.is_some() {
            self.line_chosen_at = self.ops.applied();
        }
    }

    /// The condition of the step by which that root enters (L7). No condition reaches back beyond the
    /// horizon, which a checkpoint may have moved since.
    pub(crate) async fn condition_of_start(&self) -> ProtocolResult<Condition, O> {
        let (chosen_at, horizon) = (self.line_chosen_at, self.identity.horizon);
        if chosen_at < horizon
            && let Some(release) =
                self.ops.last(tag::new_keys(), horizon).await.map_err(Stop::Ops)?
            && release.seq > chosen_at
        {
            return Err(Stop::RunLost);
        }
        Ok(has_same_keys(chosen_at.max(horizon)))
    }

    /// Adds to a Finish what this root needs to leave its line, as of the position `at` (L4). Returns whether
    /// it marks the line.
    pub(crate) async fn leave_line(
        &self,
        Ticket { line, is_admitted, .. }: Ticket,
        at: SeqNum,
        writes: &mut Writes,
        conditions: &mut Vec<Condition>,
    ) -> ProtocolResult<bool, O> {
        let has_sleepers = may_have_sleepers(&self.ops, line, at).await?;
        let is_left_out =
            broken!(LeavesWithoutMarker) || broken!(CancelMarksNobody) && !is_admitted;
        if has_sleepers && !is_left_out {
            writes.push(empty(LineMarker::at_once(line, at).object()));
        } else if !has_sleepers && !broken!(LeavesUnchecked) {
            conditions.push(change::unchanged(&line.object(), at));
        }
        Ok(has_sleepers)
    }
}

/// The condition that no release has changed the keys of a queue after a position (L7).
pub(crate) fn has_same_keys(after: SeqNum) -> Condition {
    let after = if halfmoon_wire::broken!(EntryMissesRelease) { SeqNum::MAX } else { after };
    Condition::NothingAfter { tag: tag::new_keys(), after }
}

/// The tags that the record with this Init needs, if a root enters a line by it (L1, L7).
pub(crate) fn tags_of_entry(init: &Init) -> impl Iterator<Item = Tag> + use<> {
    let enters = |ticket: &Ticket| {
        ticket.number.is_none() && (ticket.is_admitted || !broken!(WaiterEntersWithoutTag))
    };
    let entered = init.ticket().filter(enters).into_iter();
    entered.flat_map(|Ticket { line, .. }| [line.tag(), tag::queue(line.queue)])
}

/// What the Suspend with this image writes for the root's line, besides its standing (L4).
pub(crate) fn writes_of_suspend(image: &Image, at: SeqNum) -> Writes {
    let Some(Ticket { line, is_admitted, .. }) = image.init.ticket() else { return Writes::new() };
    let mut writes = Writes::new();
    if !is_admitted || !broken!(HolderSleepsUnseen) {
        writes.push(empty(line.object()));
    }
    if matches!(image.rest, Rest::InLine { .. }) && !broken!(WaitsWithoutMarker) {
        writes.push(empty(LineMarker::at_once(line, at).object()));
    }
    writes
}

/// Whether an entrant of a line may be suspended at the position `at`.
pub async fn may_have_sleepers<O: Ops>(ops: &O, line: Line, at: SeqNum) -> ProtocolResult<bool, O> {
    Ok(watch::marked_at(ops, &line.object(), at).await?.is_some())
}

/// Marks a few lines. A marker decides nothing, so a needless one is harmless. The caller holds the log from
/// `at` on.
pub async fn marker<O: Ops>(ops: &O, lines: &[Line], at: SeqNum) -> ProtocolResult<(), O> {
    let writes = lines.iter().map(|line| empty(LineMarker::at_once(*line, at).object())).collect();
    change::append(ops, Body::Change { writes }, Vec::new(), at).await.map(drop)
}

/// Does what a marker asks for (L5), and returns the number of roots that this has admitted. The marker stays
/// if another record was faster. `prepare` gets the image of each root before its admission.
pub async fn clear_marker<O: Ops>(
    ops: &O,
    marker: LineMarker,
    sight: &Sight<'_>,
    prepare: impl Fn(&mut Image),
) -> ProtocolResult<usize, O> {
    let (line, object, at) = (marker.line, marker.object(), sight.at);
    if watch::marked_at(ops, &object, at).await?.is_none() {
        return Ok(0);
    }

    let (mut writes, mut conditions) = (Writes::new(), Vec::new());
    let (admissions, is_done) = match sight.limits.interval_ns {
        None if marker.at_ns == 0 => admit_all(ops, sight, &prepare).await?,
        None => {
            writes.push((line.pace(), None));
            conditions.push(change::unchanged(&line.pace(), at));
            admit_all(ops, sight, &prepare).await?
        }
        Some(interval_ns) => {
            let next = next_start(ops, line, interval_ns, at, sight.now_ns).await?;
            let timer = LineMarker::timer(line, next.at_ns);
            if next.at_ns > sight.now_ns && !broken!(PaceDeletedEarly) {
                writes.push(empty(timer.object()));
                (0, timer != marker)
            } else if let Some(first) = first_waiter(ops, sight).await? {
                let is_woken = admit(ops, first, Some(next), &prepare).await?;
                (usize::from(is_woken), is_woken)
            } else {
                writes.push((line.pace(), None));
                conditions.extend(next.conditions(at).filter(|_| !broken!(PaceDeletedEarly)));
                (0, true)
            }
        }
    };
    if !is_done {
        return Ok(admissions);
    }

    if !broken!(LineUnmarkedUnconditionally) {
        conditions.push(change::unchanged(&object, at));
    }
    writes.push((object, None));
    if !sight.head.has_sleepers || broken!(LineDeletedEarly) {
        writes.push((line.object(), None));
        conditions.push(change::unchanged(&line.object(), at));
    }
    change::append(ops, Body::Change { writes }, conditions, at).await.map(|_| admissions)
}

/// Takes the next time that a line's rate allows, for a repeated attempt of a holder (L6). The caller holds
/// the log from `at` on. `None`: another start was faster.
pub async fn reserve<O: Ops>(
    ops: &O,
    line: Line,
    interval_ns: u64,
    at: SeqNum,
    now_ns: u64,
) -> ProtocolResult<Option<Reserved>, O> {
    let next = next_start(ops, line, interval_ns, at, now_ns).await?;
    if next.at_ns > now_ns.saturating_add(RESERVE_AHEAD_NS) {
        return Ok(Some(Reserved::NotBefore(next.at_ns)));
    }

    let conditions = vec![change::unchanged(&line.pace(), at)];
    let appended = change::append(ops, Body::Change { writes: next.writes() }, conditions, at);
    Ok(appended.await?.map(|_| Reserved::At(next.at_ns)))
}

/// Admits all waiters at the head of a line. Returns how many it has admitted, and whether that is all
/// of them.
async fn admit_all<O: Ops>(
    ops: &O,
    sight: &Sight<'_>,
    prepare: &impl Fn(&mut Image),
) -> ProtocolResult<(usize, bool), O> {
    let give = async |root: &InstanceId| match find_waiter(ops, *root, sight.at).await? {
        Some(asleep) => admit(ops, asleep, None, prepare).await.map(Some),
        None => Ok(None),
    };

    let (waiters, mut outcomes) = (sight.head.sleeping_waiters().collect::<Vec<_>>(), Vec::new());
    for some in waiters.chunks(ADMISSIONS_AT_ONCE) {
        outcomes.extend(ops.all(some.iter().map(&give)).await?.into_iter().flatten());
    }
    let admissions = outcomes.iter().filter(|is_woken| **is_woken).count();
    Ok((admissions, admissions == outcomes.len()))
}

async fn admit<O: Ops>(
    ops: &O,
    mut asleep: Asleep,
    paced: Option<Paced>,
    prepare: &impl Fn(&mut Image),
) -> ProtocolResult<bool, O> {
    prepare(&mut asleep.image);
    Ok(suspend::wake(ops, asleep, Reason::Admission(paced)).await? == Woke::Yes)
}

async fn first_waiter<O: Ops>(ops: &O, sight: &Sight<'_>) -> ProtocolResult<Option<Asleep>, O> {
    for root in sight.head.sleeping_waiters() {
        if let Some(asleep) = find_waiter(ops, root, sight.at).await? {
            return Ok(Some(asleep));
        }
    }
    Ok(None)
}

/// Finds a waiter, unless it is parked. A person has to deal with that one first.
async fn find_waiter<O: Ops>(
    ops: &O,
    root: InstanceId,
    at: SeqNum,
) -> ProtocolResult<Option<Asleep>, O> {
    let asleep = suspend::find(ops, root, at).await?;
    Ok(asleep.filter(|asleep| matches!(asleep.image.rest, Rest::InLine { .. })))
}

/// The time in the pace of a line at the position `at`, if it has one.
pub async fn last_start_ns<O: Ops>(
    ops: &O,
    line: Line,
    at: SeqNum,
) -> ProtocolResult<Option<u64>, O> {
    let pace = halfmoon_read::last_written(ops, &line.pace(), at).await?;
    Ok(pace.and_then(|pace| pace.value?.to_vec().try_into().ok()).map(u64::from_le_bytes))
}

/// Whether a timer has the time of the next start that the pace of its line allows. If not, the pace comes
/// from a wrong clock, or another timer has replaced this one.
pub async fn is_next_start<O: Ops>(
    ops: &O,
    timer: LineMarker,
    interval_ns: u64,
    at: SeqNum,
    now_ns: u64,
) -> ProtocolResult<bool, O> {
    Ok(next_start(ops, timer.line, interval_ns, at, now_ns).await?.at_ns == timer.at_ns)
}

/// The next start that the pace of a line allows, as of the position `at`.
async fn next_start<O: Ops>(
    ops: &O,
    line: Line,
    interval_ns: u64,
    at: SeqNum,
    now_ns: u64,
) -> ProtocolResult<Paced, O> {
    let last_ns = last_start_ns(ops, line, at).await?;
    let at_ns = match last_ns.filter(|last_ns| *last_ns <= now_ns.saturating_add(PACE_WRONG_NS)) {
        Some(last_ns) => {
            let catch_up_ns = CATCH_UP_MAX_NS.min(interval_ns / 32);
            last_ns.saturating_add(interval_ns).max(now_ns.saturating_sub(catch_up_ns))
        }
        None => now_ns,
    };
    Ok(Paced { line, at_ns, interval_ns })
}

const fn empty(object: Object) -> (Object, Option<Stored>) {
    (object, Some(Stored::Inline(Vec::new())))
}
