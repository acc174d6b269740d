//! The plans of schedules, under clocks that lag and jump.

use std::collections::BTreeSet;

use halfmoon_registry::calendar::parse_time;

use super::*;

const HOUR_NS: u64 = 3600 * 1_000_000_000;
const DAY_NS: u64 = 24 * HOUR_NS;

/// A plan as the log has it, and the times that have run.
struct Followed {
    plan: Option<Plan>,
    missed: Missed,
    runs: Vec<u64>,
}

impl Followed {
    fn new() -> Self {
        Self { plan: None, missed: Missed::Each, runs: Vec::new() }
    }

    /// Does what an engine with this idea of the time does. Returns the time for which it then waits.
    fn follow(&mut self, cron: Option<&str>, now_ns: u64) -> u64 {
        let schedule = cron.map(|cron| Schedule { cron: cron.into(), zone: "America/Lima".into() });
        for _ in 0..5000 {
            let past = Past::new(7);
            let plan = match decide(
                schedule.as_ref(),
                self.missed,
                self.plan.clone(),
                (now_ns, LAG_MAX_NS),
                past,
            )
            .unwrap()
            {
                Step::Wait(at_ns) => return at_ns,
                Step::Replace(plan) => plan,
                Step::Run { due, then, .. } => {
                    self.runs.push(due.at_ns);
                    Some(then.after(InstanceId(due.at_ns.into())))
                }
            };
            self.plan = plan.map(|plan| Plan::decode(&plan.encode()).unwrap());
        }
        panic!("the plan does not come to rest");
    }
}

fn time(text: &str) -> u64 {
    parse_time(&format!("2027-{text}:00-05:00")).unwrap()
}

#[test]
fn each_missed_time_runs_in_order_unless_only_the_latest_is_wanted() {
    let all = Vec::from_iter((0..48).map(|hour| time("01-01T11:00") + hour * HOUR_NS));
    for (missed, runs) in [(Missed::Each, &all[..]), (Missed::Latest, &all[47..])] {
        for now_ns in [time("01-03T10:00"), time("01-03T10:30"), time("01-03T11:00") - 1] {
            let (mut followed, hourly) = (Followed { missed, ..Followed::new() }, Some("@hourly"));
            assert_eq!(followed.follow(hourly, time("01-01T10:30")), time("01-01T11:00"));
            assert_eq!(followed.follow(hourly, time("01-01T11:00") - 1), time("01-01T11:00"));
            assert_eq!(followed.follow(hourly, now_ns), time("01-03T11:00"));
            assert_eq!(followed.runs, runs);
        }
    }
}

#[test]
fn a_clock_that_was_years_behind_leaves_no_times_to_run() {
    let (mut followed, hourly) = (Followed::new(), Some("@hourly"));
    followed.follow(hourly, time("01-01T10:30") - 3000 * DAY_NS);
    assert_eq!(followed.follow(hourly, time("01-01T10:30")), time("01-01T11:00"));
    assert!(followed.runs.is_empty());
}

#[test]
pub(crate) fn an_engine_whose_idea_of_the_time_lags_leaves_the_plan_alone() {
    for cron in ["@hourly", "@daily", "0 9 * * mon-fri", "@weekly", "@monthly", "@yearly"] {
        let (mut followed, mut now_ns) = (Followed::new(), time("01-01T10:30"));
        for _ in 0..8 {
            let next_ns = followed.follow(Some(cron), now_ns);
            for lag_ns in [1, HOUR_NS, DAY_NS] {
                assert_eq!(followed.follow(Some(cron), now_ns - lag_ns), next_ns, "{cron}");
            }
            now_ns = next_ns;
        }
    }
}

#[test]
fn a_schedule_goes_on_after_a_clock_that_was_years_ahead() {
    let (mut followed, hourly) = (Followed::new(), Some("@hourly"));
    for first_ns in [time("01-01T00:30"), time("01-01T00:30") + 3000 * DAY_NS] {
        for hour in 0..20 {
            followed.follow(hourly, first_ns + hour * HOUR_NS);
        }
    }
    assert_eq!(followed.follow(hourly, time("01-02T10:30")), time("01-02T11:00"));
}

#[test]
pub(crate) fn no_time_runs_twice_whatever_clocks_and_deployments_do() {
    let crons = [Some("0 6 1 * *"), Some("0 6 * * *"), Some("0 */6 * * *"), None];
    for seed in 0..100 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut followed, mut cron) = (Followed::new(), crons[seed as usize % 3]);
        followed.missed = if seed % 8 == 0 { Missed::Each } else { Missed::Latest };
        let mut now_ns = time("01-01T00:30");
        for _ in 0..40 {
            let next_ns = followed.follow(cron, now_ns);
            match random.u8(..8) {
                0 => cron = random.choice(crons).unwrap(),
                1 => now_ns -= random.u64(..70 * DAY_NS),
                2 => now_ns += random.u64(..70 * DAY_NS),
                3 => now_ns -= random.u64(..HOUR_NS),
                _ => now_ns = next_ns.min(now_ns + 40 * DAY_NS),
            }
        }
        let distinct: BTreeSet<_> = followed.runs.iter().collect();
        assert_eq!(distinct.len(), followed.runs.len(), "seed {seed}");
    }
}

#[test]
fn a_plan_goes_with_its_schedule_and_only_its_past_stays() {
    let mut followed = Followed::new();
    followed.follow(Some("@hourly"), time("01-01T10:30"));
    followed.follow(Some("@hourly"), time("01-01T11:00"));
    let last = followed.plan.as_ref().unwrap().last;

    assert_eq!(followed.follow(Some("@daily"), time("01-01T12:30")), time("01-02T00:00"));
    assert_eq!(followed.plan.as_ref().unwrap().last, last);
    assert_eq!(followed.follow(None, time("01-01T12:30")), u64::MAX);
    assert!(followed.plan.is_some());
    assert_eq!(followed.follow(Some("@daily"), time("01-05T12:30")), time("01-06T00:00"));
    assert_eq!(followed.runs.len(), 1);
}

#[test]
fn a_plan_of_an_earlier_release_keeps_its_time_and_gets_a_past() {
    let mut followed = Followed::new();
    let next_ns = followed.follow(Some("@weekly"), time("01-01T10:30"));
    followed.plan.as_mut().unwrap().past = None;
    assert_eq!(followed.follow(Some("@weekly"), time("01-02T10:30")), next_ns);
    assert_eq!(followed.plan.unwrap().past, Some(Past::new(7)));
}
