//! What the attempts of a root do before its function runs, if that is in a [queue](crate::calls::queues).

use std::rc::Rc;

use halfmoon_host::metrics::count;
use halfmoon_protocol::{Attempt, Stop};
use halfmoon_registry::Function;
use halfmoon_wire::wait::Failures;
use halfmoon_wire::wait::line::{Line, Queuing};
use halfmoon_wire::{broken, tag};

use super::attempts::{Passed, find_cancel, has_init, is_inherited};
use super::rest::is_newly_asked;
use super::{Origin, Root, surplus};
use crate::base::Base;
use crate::base::ops::{EngineOps, Halt};
use crate::calls::messages::{Invoke, Invoked};
use crate::calls::queues::Debt;
use crate::calls::session::{AttemptLost, Cancel};
use crate::calls::sleepers::Deferral;
use crate::calls::{Calls, queues, sleepers};

/// Finds the line of a client's request, and whether the root may start at once. The error is the answer to
/// the callers.
pub(super) async fn prepare(
    calls: &Calls,
    root: &Root,
    invoke: &Invoke,
    function: &Function,
) -> Result<Option<Box<Queuing>>, Invoked> {
    let Some(queue) = &function.spec.queue else { return Ok(None) };
    let queuing = queue.queuing(&function.name, &invoke.input).map_err(Invoked::WithoutKey)?;
    // A delayed start enters its line when it is due.
    if invoke.start_at_ns.is_some() {
        return Ok(None);
    }

    let is_new = calls.base.log.tag_len(tag::step(root.id)) == 0;
    if let Some(ticket) = queuing.ticket.filter(|_| is_new)
        && let Some(entry) = queues::find_entry(calls, ticket.line, invoke.wait).await
    {
        root.horizon.set(entry.at);
        root.entry.replace(Some(Box::new(entry)));
    }
    Ok(Some(Box::new(queuing)))
}

/// Lets a request begin anew at the end of the log, if a release may have kept it out of its line (L7 in the
/// protocols). It has had no effect, because it has no Init.
pub(super) fn follow_new_keys(base: &Base, root: &Root) {
    let has_line = matches!(&*root.origin.borrow(), Origin::Request(it) if it.queuing.is_some());
    let is_outdated =
        base.log.tag_len(tag::new_keys()) > 0 && base.deployments.last.get() > root.horizon.get();
    if has_line && is_outdated && !has_init(base, root) {
        root.horizon.set(base.log.applied());
    }
}

/// Lets a root enter its line, and suspends it until its admission. Returns if that has met a conflict.
pub(super) async fn wait_in_line(
    base: &Base,
    root: &Root,
    mut attempt: Attempt<EngineOps>,
) -> Result<(), Halt> {
    attempt.keep_result();
    attempt.ensure_init().await?;
    root.accept();

    let suspension = sleepers::suspension(base, &attempt, Failures::default());
    let waited = attempt.wait_in_line(suspension).await;
    if let Err(Stop::Asleep) = waited {
        count(&base.metrics.suspensions_total);
    }
    waited
}

/// Whether an attempt of a holder counts towards the rate of its line. The admission has counted for the
/// first.
pub(super) fn is_repeated(base: &Base, root: &Root) -> bool {
    // A rival sends no side effect, and neither does a root that has moved while they run.
    (root.attempts() > 1 || is_inherited(base, root))
        && base.own_horizon(root.id).is_some()
        && !root.tree.flights.are_any_left()
        && !broken!(RetryIgnoresRate)
}

/// Returns a repeated attempt once the rate of its line allows it. The root is suspended if the next possible
/// time is far off.
///
/// An undo call does not wait for the rate of the function that has noted it. So an attempt that may have
/// nothing else to do begins at once, with a debt. It pays that before any other side effect.
pub(super) async fn keep_to_rate(
    calls: &Calls,
    root: &Root,
    line: Line,
    mut attempt: Box<Attempt<EngineOps>>,
) -> Result<Passed, AttemptLost> {
    let (base, debt) = (&calls.base, Debt::new(line));
    let Some(now_ns) = base.log.sequencer_time_ns() else {
        return Err(AttemptLost::Outage("the sequencer has not told its time yet".to_owned()));
    };
    if !queues::has_rate(base, line) {
        return Ok((attempt, None));
    }

    let undo_in_ns = root.life.borrow().undo_ns().saturating_sub(base.now_ns());
    let is_asked = find_cancel(base, root, &mut attempt).await? == Cancel::Asked;
    if (undo_in_ns == 0 || is_asked) && !broken!(UndoWaitsForRate) {
        return Ok((attempt, (!broken!(DebtUnpaid)).then(|| Rc::new(debt))));
    }
    let Some(at_ns) = debt.pay(calls, &root.tree).await.map_err(AttemptLost::Stop)? else {
        queues::note_paid(calls, root.id, base.log.sequencer_time_ns().unwrap_or(now_ns));
        return Ok((attempt, None));
    };

    let at_ns = at_ns.min(now_ns.saturating_add(undo_in_ns));
    if surplus::is_fresh(base, root) && !is_newly_asked(base, root) {
        surplus::give_way(base, root, *attempt, Deferral::Rate(at_ns))
            .await
            .map_err(AttemptLost::Stop)?;
    }
    Err(AttemptLost::TooEarly(at_ns))
}

/// Returns an attempt that has its worker, once its function may start. A time under a rate is only good for
/// a moment. Otherwise, all that have waited for one new worker would start together.
pub(crate) async fn start_at_rate(
    calls: &Calls,
    attempt: Box<Attempt<EngineOps>>,
) -> Result<Box<Attempt<EngineOps>>, AttemptLost> {
    let (base, id) = (&calls.base, attempt.identity().root);
    let line =
        attempt.ticket().map(|ticket| ticket.line).filter(|line| queues::has_rate(base, *line));
    let root = line.and_then(|_| calls.roots.borrow().get(&id).cloned());
    let (Some(line), Some(root)) = (line, root) else { return Ok(attempt) };
    if base.own_horizon(id).is_none() || broken!(LateStartUnpaid) {
        return Ok(attempt);
    }

    let paid = calls.queues.take_paid(id);
    // A root that was suspended between its admission and its start has no time any more.
    let is_first_start = root.attempts() <= 1
        && attempt.carried().journals.is_empty()
        && attempt.carried().pieces.is_empty()
        && attempt.identity().lineage.round == 0;
    if !paid.map_or(is_first_start, |paid| paid.has_lapsed(base.now_ns())) {
        return Ok(attempt);
    }
    let Some(at_ns) =
        Debt::after(line, paid).pay(calls, &root.tree).await.map_err(AttemptLost::Stop)?
    else {
        return Ok(attempt);
    };

    if surplus::has_not_begun(base, &root) && !is_newly_asked(base, &root) {
        surplus::give_way(base, &root, *attempt, Deferral::Rate(at_ns))
            .await
            .map_err(AttemptLost::Stop)?;
    }
    Err(AttemptLost::TooEarly(at_ns))
}
