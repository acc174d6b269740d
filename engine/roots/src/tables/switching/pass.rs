//! A *pass* over all objects of a table. During a switch, it converts them, so that they can be found under
//! the new protocol. After a switch, it empties the place that the table does not use any more.
//!
//! The engine records its progress in the log. So the next engine goes on from there, and no engine takes the
//! pass over while it makes progress.

use std::rc::Rc;

use halfmoon_protocol::switching::{change, is_drained, may_empty};
use halfmoon_wire::transition::{Phase, Progress, Reached, Transition};

use super::batch::{Batches, OBJECTS_MAX, TRIES_MAX};
use super::keys::{Keys, Places};
use super::table_state::{PhaseSince, TableState, after_switch, changed_state};
use super::{CHECK_SOON_NS, Switches, is_outage, is_own, may_begin, show};
use crate::base::growth::Growth;
use crate::base::ops::Halt;
use crate::base::{Base, Fullness};

/// The shortest time between two records of progress, in ns.
const RECORD_EVERY_NS: u64 = 1_000_000_000;
/// The time between two records of progress is at least this many times as long as one of them takes. Each
/// can make a deployment try again, and on slow links, a deployment has to get in between.
const RECORD_SPACING: u64 = 16;
/// No cells are emptied while the engine has this many tombstones under way. So the limit for these is not
/// reached, and garbage collection can delete all tombstones.
const TOMBSTONES_MAX: usize = 4 * OBJECTS_MAX;

/// Whether a table needs a pass, and no invocation keeps it from beginning.
pub(super) fn is_due(base: &Base, state: &TableState) -> bool {
    let is_needed = match state.phase.is_switching() {
        true => state.is_switch_wanted(),
        // A switch that can begin comes first. It overwrites the leftovers.
        false => state.has_leftovers() && !may_begin(base, state),
    };
    is_needed && obstacle(base, state).is_none()
}

/// The reason why the pass over a table does not go on now, if there is one.
pub(super) fn hindrance(base: &Base, state: &TableState) -> Option<&'static str> {
    obstacle(base, state).or_else(|| shortage(base, state.phase))
}

/// The reason why a pass must not begin yet, if there is one.
fn obstacle(base: &Base, state: &TableState) -> Option<&'static str> {
    let first_begun = base.intents.borrow().first_begun().map(|(_, root)| root.began);
    let safe_point = base.log.safe_point();

    if state.phase.is_switching() {
        let is_drained = is_drained(state.since, safe_point, first_begun);
        return (!is_drained).then_some("invocations from before the switch have not ended");
    }
    let may_empty = may_empty(state.since, safe_point, first_begun);
    (!may_empty).then_some("invocations from before the end of the switch have not ended")
}

/// What the next batch of a table in this phase has to wait for, if anything.
fn shortage(base: &Base, phase: Phase) -> Option<&'static str> {
    match phase {
        Phase::ToWrite | Phase::ToRead if base.check_room(Growth::Bulk).is_err() => {
            Some("storage nodes lack room")
        }
        Phase::ToWrite => None,
        Phase::ToRead | Phase::Write => {
            (base.fullness() >= Fullness::NearlyFull).then_some("the log is nearly full")
        }
        Phase::Read => {
            let are_many = base.state.tombstones_under_way() >= TOMBSTONES_MAX;
            are_many.then_some("a storage node has not confirmed the last deletions")
        }
    }
}

/// Carries out the pass that is due, from its recorded progress on. If it is a conversion, this ends the
/// switch. Returns early if the pass is not this engine's any more, or is no longer wanted.
pub(super) async fn run(
    base: &Rc<Base>,
    switches: &Switches,
    state: TableState,
) -> Result<(), Halt> {
    let (table, phase) = (state.change.table.as_str(), state.phase_since());
    let Progress { mut objects, reached } = state.change.progress.clone();
    let places = match phase.phase {
        Phase::ToWrite | Phase::ToRead => {
            tracing::info!(table, from = objects, "the objects of a table are converted");
            Places::Both
        }
        Phase::Read => Places::Cells,
        Phase::Write => Places::Log,
    };

    let mut keys = Keys::new(base, table, places, reached);
    let mut batches = Batches::new(base, table, phase);
    let (mut record_at_ns, mut failures) = (base.now_ns() + RECORD_EVERY_NS, 0);
    while *keys.reached() != Reached::End {
        if own_state(base, table, phase).is_none() {
            return Ok(());
        }
        if shortage(base, phase.phase).is_some() {
            base.executor.sleep(CHECK_SOON_NS).await;
            continue;
        }

        let next = match keys.next(batches.size()).await {
            Err(stop) if is_outage(&stop) && failures < TRIES_MAX => {
                failures += 1;
                base.executor.sleep(base.backoff_ns(failures.min(6))).await;
                continue;
            }
            next => next?,
        };
        failures = 0;

        // The empty key is always among the keys, even if there is no such object.
        objects += next.iter().filter(|key| !key.is_empty()).count() as u64;
        let began_ns = base.now_ns();
        if !batches.complete(next).await? {
            return Ok(());
        }
        leave_time_to_functions(base, switches, began_ns).await;

        let now_ns = base.now_ns();
        let progress = || Progress { objects, reached: keys.reached().clone() };
        if now_ns >= record_at_ns && record(base, table, phase, progress()).await? {
            let took_ns = base.now_ns() - now_ns;
            record_at_ns = now_ns + RECORD_EVERY_NS.max(took_ns * RECORD_SPACING);
        }
    }

    finish(base, table, phase, objects).await
}

/// The state of a table, if this engine is still to go on with its pass in this phase.
fn own_state(base: &Base, table: &str, phase: PhaseSince) -> Option<TableState> {
    changed_state(base, table).filter(|state| {
        state.phase_since() == phase
            && is_own(base, &state.change)
            && is_due(base, state)
            && !base.is_draining()
    })
}

/// Pauses after a batch that began at `began_ns`, if functions run. They use the same disks and processors.
/// So the pause is as long as the batch.
async fn leave_time_to_functions(base: &Base, switches: &Switches, began_ns: u64) {
    if (switches.functions_run)() {
        base.executor.sleep(base.now_ns() - began_ns).await;
    }
}

/// Records the progress of a pass. Returns false if that is not done, because something else came first.
async fn record(
    base: &Rc<Base>,
    table: &str,
    phase: PhaseSince,
    progress: Progress,
) -> Result<bool, Halt> {
    let Some(state) = own_state(base, table, phase) else { return Ok(false) };
    change(&base.ops(), state.upto, &Transition { progress, ..state.change_by(base) }).await
}

/// Records the end of a pass. That ends the switch, if the pass was a conversion.
async fn finish(base: &Rc<Base>, table: &str, phase: PhaseSince, objects: u64) -> Result<(), Halt> {
    let try_finish = async || {
        let Some(state) = own_state(base, table, phase) else { return Ok(Some(())) };
        if !phase.phase.is_switching() {
            let is_done =
                record(base, table, phase, Progress { objects, reached: Reached::End }).await?;
            let note =
                || tracing::info!(table, objects, "the place that a table has left is emptied");
            return Ok(is_done.then(note));
        }

        let last_phase = after_switch(phase.phase);
        let (upto, next) = (state.upto, state.begin_phase(base, last_phase, ""));
        let to = show::protocol_name(last_phase);
        let is_done = change(&base.ops(), upto, &next).await?;
        Ok(is_done.then(|| tracing::info!(table, to, objects, "a table is switched")))
    };
    base.append_until_first(TRIES_MAX, try_finish).await.map(drop)
}
