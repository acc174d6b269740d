//! The times of a schedule, from its cron expression and its time zone. The zones are built into the program.

use croner::parser::{CronParser, FixedTimeRule, Year};
use croner::{Cron, JobType};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::manifest::Schedule;

/// The fields of a cron expression. Each has its name, a value that fits all values of the others, and the
/// number of its values.
const FIELDS: [(&str, &str, u32); 6] = [
    ("second", "0", 60),
    ("minute", "*", 60),
    ("hour", "*", 24),
    ("day", "*", 31),
    ("month", "*", 12),
    ("weekday", "*", 7),
];

/// The beginning of 2026, in ns since 1970. A schedule must have a time after that.
const SOME_TIME_NS: u64 = 1_767_225_600_000_000_000;

/// A schedule that was parsed.
#[derive(Clone, Debug)]
pub struct Calendar {
    cron: Cron,
    zone: TimeZone,
}

/// A time of a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Time {
    /// The time, in ns since 1970.
    pub at_ns: u64,
    /// How far the zone's clocks are ahead of UTC then, in seconds.
    pub offset_s: i32,
}

impl Calendar {
    /// The error says what is wrong, and where.
    pub fn parse(Schedule { cron, zone }: &Schedule) -> Result<Self, String> {
        let zone = TimeZone::get(zone.trim()).map_err(|_unknown| {
            format!("there is no time zone {zone:?}; their names are like Europe/Berlin, or UTC")
        })?;
        let parsed = parse_cron(cron).map_err(|error| match wrong_field(cron) {
            Some((name, text)) => format!("in {cron:?}, the {name} {text:?} is wrong: {error}"),
            None => format!("{cron:?} is no cron expression, such as \"30 2 * * *\": {error}"),
        })?;

        let calendar = Self { cron: parsed, zone };
        match calendar.next(SOME_TIME_NS, None) {
            Some(_) => Ok(calendar),
            None => Err(format!("no time fits {cron:?}")),
        }
    }

    /// Checks the schedule of a new deployment. Unlike [`parse`](Self::parse), this refuses a step that is
    /// longer than its range. Earlier releases have taken such steps, and their schedules keep running.
    pub fn check(schedule: &Schedule) -> Result<(), String> {
        Self::parse(schedule)?;
        let cron = &schedule.cron;
        for (index, text) in fields(cron) {
            let (name, _, values) = FIELDS[index];
            if let Some(part) = text.split(',').find(|part| has_long_step(part, values)) {
                return Err(format!(
                    "in {cron:?}, the {name} {part:?} is wrong: its step is longer than its range. A step \
                     counts within one field, so this would run only at the first {name} of the range. For \
                     other intervals, let a function sleep, and spawn its next round"
                ));
            }
        }
        Ok(())
    }

    /// The first time after `now_ns`. A fixed time of the day also comes after the time `last` on the zone's
    /// clocks. So no time runs twice if engines disagree about the zone.
    pub fn next(&self, now_ns: u64, last: Option<Time>) -> Option<Time> {
        let now =
            Timestamp::from_nanosecond(now_ns.into()).ok()?.to_zoned_datetime(self.zone.clone());
        let last = last.filter(|_| self.cron.determine_job_type() == JobType::FixedTime);

        let mut times = self.cron.iter_after(now).map_while(|time| {
            let at_ns = u64::try_from(time.timestamp().as_nanosecond()).ok()?;
            Some(Time { at_ns, offset_s: time.offset().seconds() })
        });
        times.find(|time| {
            time.at_ns > now_ns && last.is_none_or(|last| time.local_s() > last.local_s())
        })
    }
}

impl Time {
    /// What the zone's clocks show, in seconds since 1970.
    fn local_s(self) -> i64 {
        (self.at_ns / 1_000_000_000).cast_signed() + i64::from(self.offset_s)
    }

    /// The time by RFC 3339, as the zone's clocks show it.
    pub fn text(self) -> String {
        let time = Timestamp::from_nanosecond(self.at_ns.into()).unwrap_or_default();
        let offset = jiff::tz::Offset::from_seconds(self.offset_s).unwrap_or(jiff::tz::Offset::UTC);
        time.display_with_offset(offset).to_string()
    }
}

/// Parses a time by RFC 3339, and returns it in ns since 1970. A time before 1970 counts as that year.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let time: Timestamp = text.parse().map_err(|error| format!("{text:?} is no time: {error}"))?;
    let time_ns = u64::try_from(time.as_nanosecond().max(0)).ok().filter(|ns| *ns < u64::MAX);
    time_ns.ok_or_else(|| format!("{text:?} is after the year 2553"))
}

fn parse_cron(text: &str) -> Result<Cron, croner::errors::CronError> {
    // As in the cron of Linux, a time needs the day or the weekday. It needs both if one begins with `*`.
    let needs_both = fields(text)
        .any(|(index, text)| matches!(FIELDS[index].0, "day" | "weekday") && text.starts_with('*'));
    let parser = CronParser::builder().year(Year::Disallowed).sloppy_ranges(true);
    parser.dom_and_dow(needs_both).fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(text)
}

/// The texts of an expression's fields, each with its index in [`FIELDS`]. An expression with too few or too
/// many fields has none.
fn fields(cron: &str) -> impl Iterator<Item = (usize, &str)> {
    let count = cron.split_whitespace().count();
    let first = FIELDS.len().checked_sub(count).filter(|left_out| *left_out <= 1);
    first.into_iter().flat_map(|first| (first..).zip(cron.split_whitespace()))
}

/// The name and the text of the first field that is wrong by itself.
fn wrong_field(cron: &str) -> Option<(&'static str, &str)> {
    fields(cron).find_map(|(index, text)| {
        let mut alone = FIELDS.map(|(_, any, _)| any);
        alone[index] = text;
        parse_cron(&alone.join(" ")).is_err().then_some((FIELDS[index].0, text))
    })
}

/// Whether a part of a field, such as `10-20/15`, has a step beyond its range. The field has so many values.
fn has_long_step(part: &str, values: u32) -> bool {
    let number = |text: &str| text.parse::<u32>().ok();
    let Some((range, step)) = part.split_once('/') else { return false };
    let ends = range.split_once('-').and_then(|(first, last)| number(first).zip(number(last)));
    let len =
        ends.and_then(|(first, last)| last.checked_sub(first)).map_or(values, |more| more + 1);
    number(step).is_some_and(|step| step > len)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(cron: &str, zone: &str) -> Result<Calendar, String> {
        Calendar::parse(&Schedule { cron: cron.to_owned(), zone: zone.to_owned() })
    }

    /// The first times of a schedule in Berlin, after the time `from`.
    fn times<const N: usize>(cron: &str, from: &str) -> [String; N] {
        let calendar = parse(cron, "europe/berlin").unwrap();
        let first = calendar.next(parse_time(from).unwrap(), None);
        let mut all = std::iter::successors(first, |last| calendar.next(last.at_ns, Some(*last)));
        std::array::from_fn(|_| all.next().unwrap().text())
    }

    #[test]
    fn a_fixed_time_that_clocks_skip_runs_after_the_gap() {
        let expected = ["2027-03-28T03:00:00+02:00", "2027-03-29T02:30:00+02:00"];
        assert_eq!(times("30 2 * * *", "2027-03-27T12:00:00.5Z"), expected);
    }

    #[test]
    fn in_an_hour_that_clocks_repeat_only_intervals_run_again() {
        let fixed = ["2027-10-31T02:30:00+02:00", "2027-11-01T02:30:00+01:00"];
        assert_eq!(times("30 2 * * *", "2027-10-30T12:00:00Z"), fixed);

        let hourly = ["2027-10-31T02:30:00+02:00", "2027-10-31T02:30:00+01:00"];
        assert_eq!(times("30 * * * *", "2027-10-31T00:00:00Z"), hourly);
    }

    #[test]
    fn a_time_does_not_run_again_on_an_engine_with_other_data_of_the_zone() {
        let now_ns = parse_time("2027-01-01T00:00:00Z").unwrap();
        let last = parse("30 2 * * *", "Europe/Berlin").unwrap().next(now_ns, None).unwrap();
        let next = parse("30 2 * * *", "UTC").unwrap().next(last.at_ns, Some(last)).unwrap();
        assert_eq!(next.text(), "2027-01-02T02:30:00+00:00");
    }

    #[test]
    fn the_usual_ways_to_write_a_schedule_work() {
        for cron in [
            " 0  9 * * mon-FRI\r\n",
            "@daily",
            "*/5 * * * * *",
            "0/15 * * * *",
            "0 0 29 feb *",
            "0 0 * * 7",
        ] {
            parse(cron, "UTC").unwrap();
        }
    }

    #[test]
    fn a_step_beyond_its_range_is_refused_but_keeps_running() {
        let check =
            |cron: &str| Calendar::check(&Schedule { cron: cron.into(), zone: "UTC".into() });
        for (cron, words) in [
            ("*/90 * * * *", "the minute \"*/90\""),
            ("*/61 * * * * *", "the second \"*/61\""),
            ("0 0/48 * * *", "the hour \"0/48\""),
            ("0 0 1,*/45 * *", "the day \"*/45\""),
            ("0 0 1 */18 *", "the month \"*/18\""),
            ("0 0 * * mon-fri/14", "the weekday \"mon-fri/14\""),
            ("0 9-17/12 * * *", "the hour \"9-17/12\""),
        ] {
            assert!(check(cron).is_err_and(|why| why.contains(words)), "{cron}");
            parse(cron, "UTC").unwrap();
        }
        for cron in ["*/60 * * * *", "0 */24 * * *", "0-59/45 9-17/4 * */12 *", "@weekly"] {
            check(cron).unwrap();
        }
    }

    #[test]
    fn a_time_needs_the_day_or_the_weekday_unless_one_begins_with_a_star() {
        let days =
            |cron| times::<3>(cron, "2027-03-01T12:00:00Z").map(|time| time[5..10].to_owned());
        assert_eq!(days("0 0 3 * mon"), ["03-03", "03-08", "03-15"]);
        assert_eq!(days("0 0 */2 * mon"), ["03-15", "03-29", "04-05"]);
        assert_eq!(days("0 0 3 * */3"), ["03-03", "04-03", "07-03"]);
        assert_eq!(days("0 0 * * mon"), ["03-08", "03-15", "03-22"]);
        assert_eq!(days("0 0 L * *"), ["03-31", "04-30", "05-31"]);
    }

    #[test]
    fn a_wrong_schedule_is_refused_with_the_place() {
        for (cron, zone, words) in [
            ("30 25 * * *", "UTC", "the hour \"25\" is wrong"),
            ("0 30 2 * * someday", "UTC", "the weekday \"someday\" is wrong"),
            ("30 2 * *", "UTC", "is no cron expression"),
            ("0 0 30 2 *", "UTC", "no time fits"),
            ("30 2 * * *", "Europe/Berlim", "no time zone \"Europe/Berlim\""),
        ] {
            let why = parse(cron, zone).unwrap_err();
            assert!(why.contains(words), "{why}");
        }
    }
}
