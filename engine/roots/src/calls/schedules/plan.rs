//! The plan of a scheduled function, and what an engine has to do about it. Nothing here waits, or knows the
//! engine.
//!
//! ```text
//! plan:  hash of the schedule u128 | time u64 | offset i32 | last root Option<u128> | past, if it has one
//! ```
//!
//! - S1. An engine's idea of the time lags. So it never corrects a plan that a clock could have made which is
//!   less than a day ahead of that idea. If it has asked for the time after it has read the plan, seconds are
//!   enough.
//! - S2. No plan names a time that has run, however it is made anew. For that, a plan keeps its
//!   [past](super::past), even when its function loses the schedule.

#[cfg(test)]
pub(crate) mod tests;

use halfmoon_registry::calendar::{Calendar, Time};
use halfmoon_registry::manifest::Schedule;
use halfmoon_wire::wait::digest;
use halfmoon_wire::{DecodeError, InstanceId, Reader, Writer, broken};

use super::past::Past;

/// How far an engine's idea of the time may lag, in ns (S1).
pub(super) const LAG_MAX_NS: u64 = 24 * 3600 * 1_000_000_000;

/// The same for a time that the sequencer has just told. The time of the log may step back a little.
pub(super) const FRESH_LAG_MAX_NS: u64 = 5_000_000_000;

/// The hash in the plan of a function that has no schedule any more.
const NO_SCHEDULE: u128 = 0;

/// When a function runs next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// A hash of the schedule from which the time comes.
    schedule: u128,
    pub(super) next: Time,
    /// The root of the last run.
    pub(super) last: Option<InstanceId>,
    /// `None` until all nodes can read it.
    pub(super) past: Option<Past>,
}

/// What an engine has to do about a plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Nothing, until this time, in ns since 1970.
    Wait(u64),
    /// Write this plan, or delete the one that there is.
    Replace(Option<Plan>),
    /// Start the run of the time `due`, once the last one has ended, and write the plan `then`. If
    /// `skips_times`, later times have passed, too, and get no run.
    Run { due: Time, then: Plan, skips_times: bool },
}

/// Decides on the plan that was `found` for a function with this schedule. `new_past` is for a plan that has
/// none. `now_ns` may lag by `lag_ns`. The error says why this engine cannot follow the schedule.
pub(super) fn decide(
    schedule: Option<&Schedule>,
    found: Option<Plan>,
    (now_ns, lag_ns): (u64, u64),
    new_past: Option<Past>,
) -> Result<Step, String> {
    let Some(schedule) = schedule else { return Ok(without_schedule(found)) };
    let calendar = Calendar::parse(schedule)?;
    let kept = found.as_ref().and_then(|found| found.past.clone());
    let mut past = kept.filter(|_| !broken!(TimesForgotten)).or(new_past);

    let (hash, last) = (hash_of(schedule), found.as_ref().and_then(|found| found.last));
    let plan_after = |from_ns, ran, past: Option<Past>| {
        let next = next_time(&calendar, past.as_ref(), from_ns, ran)?;
        Ok::<_, String>(Plan { schedule: hash, next, last, past })
    };
    let latest_ns = match broken!(PlanByEngineClock) {
        true => calendar.next(now_ns, None).map_or(0, |next| next.at_ns + lag_ns),
        false => next_time(&calendar, past.as_ref(), now_ns + lag_ns, None)?.at_ns,
    };

    Ok(match found.filter(|found| found.schedule == hash && found.next.at_ns <= latest_ns) {
        None => Step::Replace(Some(plan_after(now_ns, None, past)?)),
        Some(found) if found.next.at_ns > now_ns => match found.past.is_none() && past.is_some() {
            true => Step::Replace(Some(Plan { past, ..found })),
            false => Step::Wait(found.next.at_ns),
        },
        // All times that were missed become this one run.
        Some(Plan { next: due, .. }) => {
            past.iter_mut().for_each(|past| past.note(due.at_ns));
            let skips_times =
                calendar.next(due.at_ns, Some(due)).is_some_and(|later| later.at_ns <= now_ns);
            Step::Run { due, then: plan_after(now_ns, Some(due), past)?, skips_times }
        }
    })
}

fn without_schedule(found: Option<Plan>) -> Step {
    match found {
        None | Some(Plan { schedule: NO_SCHEDULE, .. }) => Step::Wait(u64::MAX),
        Some(Plan { past: None, .. }) => Step::Replace(None),
        Some(found) => Step::Replace(Some(Plan { schedule: NO_SCHEDULE, ..found })),
    }
}

/// The first time after `from_ns` that has not run (S2). `ran` is the time that runs now, if one does.
fn next_time(
    calendar: &Calendar,
    past: Option<&Past>,
    mut from_ns: u64,
    ran: Option<Time>,
) -> Result<Time, &'static str> {
    loop {
        let time = calendar.next(from_ns, ran).ok_or("it has no further time")?;
        match past.and_then(|past| past.covers(time.at_ns)) {
            Some(last_ns) => from_ns = last_ns,
            None => return Ok(time),
        }
    }
}

fn hash_of(Schedule { cron, zone }: &Schedule) -> u128 {
    digest(Some(format!("{cron}\n{zone}").as_bytes()))
}

impl Plan {
    /// Whether the time comes from this schedule.
    pub(super) fn is_of(&self, schedule: &Schedule) -> bool {
        self.schedule == hash_of(schedule)
    }

    /// The same plan, once this run has begun.
    pub(super) fn after(self, run: InstanceId) -> Self {
        Self { last: Some(run), ..self }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.u128(self.schedule).u64(self.next.at_ns).u32(self.next.offset_s.cast_unsigned());
        out.option(self.last, |out, last| {
            out.u128(last.0);
        });
        self.past.iter().for_each(|past| past.encode(&mut out));
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "plan of a schedule");
        let plan = Self {
            schedule: reader.u128()?,
            next: Time { at_ns: reader.u64()?, offset_s: reader.u32()?.cast_signed() },
            last: reader.option(Reader::instance)?,
            past: (!reader.rest().is_empty()).then(|| Past::decode(&mut reader)).transpose()?,
        };
        reader.finish()?;
        Ok(plan)
    }
}
