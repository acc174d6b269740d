//! The plan of a scheduled function, and what an engine has to do about it. Nothing here waits, or knows the
//! engine.
//!
//! ```text
//! plan:  hash of the schedule u128 | time u64 | offset i32 | last root Option<u128> | past, if it has one
//!        | position u64 | time u64, if it has a guard
//! ```
//!
//! - S1. An engine's idea of the time lags. So it never corrects a plan that a clock could have made which is
//!   less than a day ahead of that idea. If it has asked for the time after it has read the plan, seconds are
//!   enough.
//! - S2. No plan names a time that has run, however it is made anew. For that, a plan keeps its
//!   [past](super::past), even when its function loses the schedule.
//! - S3. Each time that was missed gets its run, in order, unless the function wants only the latest.
//! - S4. The times that have come before an adoption may have run in the earlier cluster. So each of their
//!   runs counts as decided on before it.

#[cfg(test)]
pub(crate) mod tests;

use halfmoon_registry::calendar::{Calendar, Time};
use halfmoon_registry::manifest::Schedule;
use halfmoon_wire::wait::digest;
use halfmoon_wire::{DecodeError, InstanceId, Reader, SeqNum, Writer, broken};

use super::past::Past;

/// How far an engine's idea of the time may lag, in ns (S1).
pub(super) const LAG_MAX_NS: u64 = 24 * 3600 * 1_000_000_000;

/// The same for a time that the sequencer has just told. The time of the log may step back a little.
pub(super) const FRESH_LAG_MAX_NS: u64 = 5_000_000_000;

/// A plan that is further behind than this is made anew, in ns. Only a wrong clock explains that, and its
/// runs would never end.
const BEHIND_MAX_NS: u64 = 366 * 24 * 3600 * 1_000_000_000;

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
    /// `None` in a plan of a release before 0.4.0.
    pub(super) past: Option<Past>,
    /// Set while times from before an adoption wait for their runs (S4).
    pub(super) guard: Option<Guard>,
}

/// The runs of all times up to `upto_ns` were decided on at the position `planned_at`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Guard {
    pub(super) planned_at: SeqNum,
    pub(super) upto_ns: u64,
}

/// Which of the times that were missed get a run (S3).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Missed {
    Each,
    Latest,
}

/// What an engine has to do about a plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Nothing, until this time, in ns since 1970.
    Wait(u64),
    /// Write this plan, or delete the one that there is.
    Replace(Option<Plan>),
    /// Start the run of the time `due`, once the last one has ended, and write the plan `then`.
    Run { due: Time, then: Plan },
}

/// Decides on the plan that was `found` for a function with this schedule. `new_past` is for a plan that has
/// none. `now_ns` may lag by `lag_ns`. The error says why this engine cannot follow the schedule.
pub(super) fn decide(
    schedule: Option<&Schedule>,
    missed: Missed,
    found: Option<Plan>,
    (now_ns, lag_ns): (u64, u64),
    new_past: Past,
) -> Result<Step, String> {
    let Some(schedule) = schedule else { return Ok(without_schedule(found)) };
    let calendar = Calendar::parse(schedule)?;
    let kept = found.as_ref().and_then(|found| found.past.clone());
    let mut past = kept.filter(|_| !broken!(TimesForgotten)).unwrap_or(new_past);

    let (hash, last) = (hash_of(schedule), found.as_ref().and_then(|found| found.last));
    let guard = found.as_ref().and_then(|found| found.guard);
    let plan_after = |from_ns, ran, past: Past| {
        let next = next_time(&calendar, &past, from_ns, ran)?;
        let guard = guard.filter(|guard| next.at_ns <= guard.upto_ns);
        Ok::<_, String>(Plan { schedule: hash, next, last, past: Some(past), guard })
    };
    let latest_ns = match broken!(PlanByEngineClock) {
        true => calendar.next(now_ns, None).map_or(0, |next| next.at_ns + lag_ns),
        false => next_time(&calendar, &past, now_ns + lag_ns, None)?.at_ns,
    };

    let likely_ns = now_ns.saturating_sub(BEHIND_MAX_NS)..=latest_ns;
    Ok(
        match found.filter(|found| found.schedule == hash && likely_ns.contains(&found.next.at_ns))
        {
            None => Step::Replace(Some(plan_after(now_ns, None, past)?)),
            Some(found) if found.next.at_ns > now_ns => match found.past.is_none() {
                true => Step::Replace(Some(Plan { past: Some(past), ..found })),
                false => Step::Wait(found.next.at_ns),
            },
            Some(Plan { next, .. }) => {
                let due = match missed {
                    Missed::Each if !broken!(MissedTimesSkipped) => next,
                    Missed::Each | Missed::Latest => latest_time(&calendar, &past, next, now_ns),
                };
                past.note(due.at_ns);
                Step::Run { due, then: plan_after(due.at_ns, Some(due), past)? }
            }
        },
    )
}

/// The last time from `first` on that has come and has not run. There may be millions, so this bisects.
fn latest_time(calendar: &Calendar, past: &Past, first: Time, now_ns: u64) -> Time {
    // No such time is after `end_ns`.
    let (mut latest, mut end_ns) = (first, now_ns);
    while latest.at_ns < end_ns {
        let middle_ns = latest.at_ns.midpoint(end_ns);
        match next_time(calendar, past, middle_ns, Some(first)) {
            Ok(time) if time.at_ns <= end_ns => latest = time,
            Ok(_) | Err(_) => end_ns = middle_ns,
        }
    }
    latest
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
    past: &Past,
    mut from_ns: u64,
    ran: Option<Time>,
) -> Result<Time, &'static str> {
    loop {
        let time = calendar.next(from_ns, ran).ok_or("it has no further time")?;
        match past.covers(time.at_ns) {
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

    /// The same plan, with another guard.
    pub(super) fn guarded(self, guard: Option<Guard>) -> Self {
        Self { guard, ..self }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.u128(self.schedule).u64(self.next.at_ns).u32(self.next.offset_s.cast_unsigned());
        out.option(self.last, |out, last| {
            out.u128(last.0);
        });
        self.past.iter().for_each(|past| past.encode(&mut out));
        if let Some(Guard { planned_at, upto_ns }) = self.guard.filter(|_| self.past.is_some()) {
            out.seq(planned_at).u64(upto_ns);
        }
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "plan of a schedule");
        let plan = Self {
            schedule: reader.u128()?,
            next: Time { at_ns: reader.u64()?, offset_s: reader.u32()?.cast_signed() },
            last: reader.option(Reader::instance)?,
            past: (!reader.rest().is_empty()).then(|| Past::decode(&mut reader)).transpose()?,
            guard: match reader.rest() {
                [] => None,
                _ => Some(Guard { planned_at: reader.seq()?, upto_ns: reader.u64()? }),
            },
        };
        reader.finish()?;
        Ok(plan)
    }
}
