//! The plan of a scheduled function, and what an engine has to do about it. Nothing here waits, or knows the
//! engine.
//!
//! ```text
//! plan:  hash of the schedule u128 | time u64 | offset i32 | last root Option<u128>
//! ```

use halfmoon_wire::wait::digest;
use halfmoon_wire::{DecodeError, InstanceId, Reader, Writer};

use super::calendar::{Calendar, Time};
use crate::manifest::Schedule;

/// If a planned time is this much later than the schedule's next one, a wrong clock has planned it. In ns.
const TOO_LATE_NS: u64 = 24 * 3600 * 1_000_000_000;

/// When a function runs next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// A hash of the schedule from which the time comes.
    pub(super) schedule: u128,
    pub(super) next: Time,
    /// The root of the last run.
    pub(super) last: Option<InstanceId>,
}

/// What an engine has to do about a plan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Nothing, until this time, in ns since 1970.
    Wait(u64),
    /// Write this plan, or delete the one that there is.
    Replace(Option<Plan>),
    /// Start the run of the time `due`, once the last one has ended, and write the plan `then`.
    Run { due: Time, then: Plan },
}

/// Decides on the plan that was `found` for a function with this schedule. The error says why this engine
/// cannot follow the schedule.
pub(super) fn decide(
    schedule: Option<&Schedule>,
    found: Option<Plan>,
    now_ns: u64,
) -> Result<Step, String> {
    let Some(schedule) = schedule else {
        return Ok(if found.is_some() { Step::Replace(None) } else { Step::Wait(u64::MAX) });
    };
    let calendar = Calendar::parse(schedule)?;
    let next_after = |last| calendar.next(now_ns, last).ok_or("it has no further time");

    let fresh = Plan {
        schedule: hash_of(schedule),
        next: next_after(None)?,
        last: found.and_then(|found| found.last),
    };
    let is_valid = |found: &Plan| {
        found.schedule == fresh.schedule
            && found.next.at_ns.saturating_sub(fresh.next.at_ns) <= TOO_LATE_NS
    };

    Ok(match found.filter(is_valid) {
        None => Step::Replace(Some(fresh)),
        Some(Plan { next, .. }) if next.at_ns > now_ns => Step::Wait(next.at_ns),
        // All times that were missed become this one run.
        Some(Plan { next: due, .. }) => {
            Step::Run { due, then: Plan { next: next_after(Some(due))?, ..fresh } }
        }
    })
}

fn hash_of(Schedule { cron, zone }: &Schedule) -> u128 {
    digest(Some(format!("{cron}\n{zone}").as_bytes()))
}

impl Plan {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.u128(self.schedule).u64(self.next.at_ns).u32(self.next.offset_s.cast_unsigned());
        out.option(self.last, |out, last| {
            out.u128(last.0);
        });
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "plan of a schedule");
        let plan = Self {
            schedule: reader.u128()?,
            next: Time { at_ns: reader.u64()?, offset_s: reader.u32()?.cast_signed() },
            last: reader.option(Reader::instance)?,
        };
        reader.finish()?;
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse_time;
    use super::*;

    fn step(cron: Option<&str>, found: Option<Plan>, now: &str) -> Step {
        let schedule =
            cron.map(|cron| Schedule { cron: cron.to_owned(), zone: "America/Lima".to_owned() });
        decide(schedule.as_ref(), found, parse_time(now).unwrap()).unwrap()
    }

    /// The first plan of an hourly function, which has had a run.
    fn hourly(now: &str) -> Plan {
        let Step::Replace(Some(plan)) = step(Some("@hourly"), None, now) else { panic!("no plan") };
        Plan::decode(&Plan { last: Some(InstanceId(7)), ..plan }.encode()).unwrap()
    }

    #[test]
    fn missed_times_become_one_run() {
        let plan = hourly("2027-01-01T10:30:00Z");
        assert_eq!(
            step(Some("@hourly"), Some(plan), "2027-01-01T10:59:59Z"),
            Step::Wait(plan.next.at_ns)
        );

        let late = "2027-02-01T10:30:00Z";
        assert_eq!(
            step(Some("@hourly"), Some(plan), late),
            Step::Run { due: plan.next, then: hourly(late) }
        );
    }

    #[test]
    fn a_clock_that_is_set_back_repeats_nothing_unless_it_was_far_ahead() {
        let plan = hourly("2027-01-02T10:30:00Z");
        assert_eq!(
            step(Some("@hourly"), Some(plan), "2027-01-02T05:30:00Z"),
            Step::Wait(plan.next.at_ns)
        );

        let true_time = "2027-01-01T05:30:00Z";
        assert_eq!(
            step(Some("@hourly"), Some(plan), true_time),
            Step::Replace(Some(hourly(true_time)))
        );
    }

    #[test]
    fn a_plan_goes_with_its_schedule() {
        let (plan, now) = (hourly("2027-01-01T10:30:00Z"), "2027-01-01T12:00:00Z");
        assert_eq!(step(None, Some(plan), now), Step::Replace(None));
        assert_eq!(step(None, None, now), Step::Wait(u64::MAX));

        let Step::Replace(Some(daily)) = step(Some("@daily"), Some(plan), now) else {
            panic!("no plan")
        };
        assert_eq!((&*daily.next.text(), daily.last), ("2027-01-02T00:00:00-05:00", plan.last));
    }
}
