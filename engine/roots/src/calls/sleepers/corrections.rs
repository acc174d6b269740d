//! Finds the times in the wait table that are wrong, because the log's time has been set back since.
//!
//! An engine looks at the keys of its pages once after such a correction. It also looks at each key that it
//! lists and that is far ahead, because the correction may have come before its start.
//!
//! The times that engines have chosen are corrected, and so are those of waits that have a timer. Any other
//! deadline and the time of a delayed start come from a function or a client, who may have meant them.

use std::rc::Rc;

use halfmoon_protocol::queue;
use halfmoon_protocol::suspend::Asleep;
use halfmoon_wire::broken;
use halfmoon_wire::limits::CLOCK_WRONG_NS;
use halfmoon_wire::wait::line::LineMarker;
use halfmoon_wire::wait::{Due, Rest, Timer};

use super::deferral::MOVE_WITHIN_NS;
use super::pages::FAR_AHEAD_NS;
use crate::base::ops::Halt;
use crate::base::{Base, Look};
use crate::calls::queues;

/// How long a wake waits for a timer at the most, in ns. Other wakes may wait behind it.
const TIMER_RUNS_MAX_NS: u64 = 250_000_000;

/// An engine looks at its pages this long after a correction, in ns. By then, no engine writes wrong times
/// any more, and the roots that were moving have been woken.
pub(super) const LOOK_AFTER_NS: u64 = MOVE_WITHIN_NS;

/// How long a key still has to wait, in ns, if its time is wrong. `None`: its time holds.
pub(super) async fn pause_ns(base: &Rc<Base>, key: &[u8]) -> Result<Option<u64>, Halt> {
    let (look, now_ns) = (Look::new(base), base.cluster_time_ns());
    if let Some(timer) = LineMarker::parse(key) {
        let Some(interval_ns) = queues::limits(base, timer.line).interval_ns else {
            return Ok(Some(0));
        };
        let holds = queue::is_next_start(&look.ops, timer, interval_ns, look.at(), now_ns).await?;
        return Ok((!holds).then_some(0));
    }

    // The time of a ready root only gives it a place in its queue.
    let Some(due) = Due::parse(key) else { return Ok(Some(0)) };
    let asleep = look.find(due.root).await?;
    drop(look);
    match asleep.filter(|asleep| pause_of(base, asleep, now_ns).is_some()) {
        // This engine may not have heard yet that the time was put forward.
        Some(asleep) => Ok(pause_of(base, &asleep, base.fresh_time_ns().await?)),
        None => Ok(None),
    }
}

/// The timer of a root, without the time that the root has slept since it was suspended.
pub(super) fn timer_now(base: &Base, asleep: &Asleep) -> Option<Timer> {
    let slept_ns = base.ages.borrow().of(asleep.since, base.now_ns());
    asleep.image.carried.timer.map(|timer| timer.after(slept_ns))
}

/// Lets some more of a root's timer run out, if the timer decides and the root is due already. It counts only
/// from the moment at which this engine has seen the root suspended. If a commit takes longer than the rest
/// of the timer, the root would else be woken and suspended for ever.
pub(super) async fn let_timer_run(base: &Base, asleep: &Asleep) {
    let both = timer_now(base, asleep).zip(base.log.sequencer_time_ns());
    if let Some(run_ns) = both.and_then(|(timer, now_ns)| further_run_ns(timer, now_ns)) {
        base.executor.sleep(run_ns).await;
    }
}

/// For how long a wake lets a timer run, if the log has the time `now_ns`.
fn further_run_ns(timer: Timer, now_ns: u64) -> Option<u64> {
    let at_ns = timer.runs_out_ns(now_ns).filter(|_| timer.left_ns > 0)?;
    (!broken!(TimerStandsStill)).then_some((at_ns - now_ns).min(TIMER_RUNS_MAX_NS))
}

/// How long a root still has to wait if its time is wrong, and the log has the time `now_ns`.
fn pause_of(base: &Base, asleep: &Asleep, now_ns: u64) -> Option<u64> {
    let image = &asleep.image;
    match image.rest {
        // The root is woken at once, and is suspended with the right time.
        Rest::Waiting { deadline_ns, .. } => {
            let timer = timer_now(base, asleep).filter(|_| !broken!(SleepOutlastsCorrection))?;
            (deadline_ns?.saturating_sub(timer.runs_out_ns(now_ns)?) > CLOCK_WRONG_NS).then_some(0)
        }
        Rest::Retrying { at_ns } => {
            // A root that has once seen a wrong time keeps it. Its later pauses end long before that time.
            let seen_ns = Some(image.now_ns).filter(|ns| *ns <= at_ns.saturating_add(FAR_AHEAD_NS));
            let failed_ns = image.carried.failures.first_ns.max(seen_ns.unwrap_or(0));
            (failed_ns > now_ns + CLOCK_WRONG_NS).then(|| at_ns.saturating_sub(failed_ns))
        }
        // If such a root waits for a rate, it asks again.
        Rest::Queued { since_ns } => (since_ns > now_ns + 2 * MOVE_WITHIN_NS).then_some(0),
        Rest::Delayed { .. } => (image.init.lineage.round > 0).then_some(0),
        Rest::Parked | Rest::SetAside | Rest::Failed | Rest::InLine { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::broken::assert_found;

    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    #[test]
    fn a_timer_runs_out_even_if_its_root_is_due_whenever_it_is_suspended() {
        let until_ns = 3600 * SECOND_NS;
        let mut timer = Timer { named_ns: until_ns, until_ns, left_ns: 2 * SECOND_NS };
        assert_eq!(further_run_ns(timer, until_ns), None, "the time of the log decides");
        for wake in 0..10 {
            timer = timer.after(further_run_ns(timer, wake * 3 * SECOND_NS).unwrap_or(0));
        }
        assert_eq!(timer.left_ns, 0);
    }

    #[test]
    fn a_timer_that_stands_still_is_found() {
        let test: fn() = a_timer_runs_out_even_if_its_root_is_due_whenever_it_is_suspended;
        assert_found(&[("TimerStandsStill", test)]);
    }
}
