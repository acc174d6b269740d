//! Weekly and monthly schedules. Most have one time while the faults happen. After the faults, the clocks of
//! sequencers and storage nodes jump to further times, and back.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::objects::{Object, ScanQuery};

use super::shop::Shop;
use crate::chaos::driver::Driver;
use crate::chaos::plan::{Drift, SEQUENCERS, STORAGE};
use crate::chaos::stage::{Stage, lock};
use crate::gateways::Gateways;

const HOUR_S: u64 = 3600;
const DAY_S: u64 = 24 * HOUR_S;
const WEEK_S: u64 = 7 * DAY_S;
/// The number of schedules that have a time while the faults happen.
const DURING_FAULTS: u64 = 40;
/// About how long the cluster takes to come up, in seconds.
const UP_AFTER_S: u64 = 10;
/// How far the clocks are set back before a time that has run, in seconds.
const BACK_S: u64 = 80;
/// How long it takes until the engines have heard of a step of the clocks. If it takes longer, the run only
/// finds less.
const STEP_TAKES: Duration = Duration::from_millis(1500);

/// The name of a function, and a planned time in seconds since 1970.
type Run = (String, u64);

pub(super) struct Calendar {
    /// A time of each schedule, in seconds since 1970. Those with an even index are weekly, and the others
    /// monthly. The first two times are long after the faults.
    times_s: Vec<u64>,
    /// The runs that the cluster has planned at its start.
    planned: Mutex<BTreeSet<Run>>,
}

impl Calendar {
    /// Makes the schedules for a run that begins now, and has faults for `lasting`.
    pub(super) fn new(lasting: Duration) -> anyhow::Result<Self> {
        let (begin_s, lasting_s) = (now_s()? + UP_AFTER_S, lasting.as_secs());
        let late_s = begin_s + lasting_s + HOUR_S;
        let early = (0..DURING_FAULTS).map(|index| begin_s + index * lasting_s / DURING_FAULTS);
        let times_s = [late_s, late_s + HOUR_S].into_iter().chain(early).collect();
        Ok(Self { times_s, planned: Mutex::default() })
    }

    /// The variable by which the functions declare the schedules.
    pub(super) fn variable(&self) -> String {
        let cron = |(index, time_s): (usize, &u64)| {
            let time = format!("{} {} {}", time_s % 60, time_s / 60 % 60, time_s / HOUR_S % 24);
            let date = humantime::format_rfc3339(UNIX_EPOCH + Duration::from_secs(*time_s));
            match index % 2 {
                // The first day of 1970 was a Thursday.
                0 => format!("{time} * * {}", (time_s / DAY_S + 4) % 7),
                _ => format!("{time} {} * *", date.to_string()[8..10].trim_start_matches('0')),
            }
        };
        let all: Vec<String> = self.times_s.iter().enumerate().map(cron).collect();
        format!("SCHEDULES={}", all.join(";"))
    }

    /// Waits until each schedule has a next time, and notes it. The first times may have passed by now.
    pub(super) fn note_plans(&self, stage: &Stage) -> anyhow::Result<()> {
        *lock(&self.planned) = Stage::insist_in_calm(|| {
            let mut planned = BTreeSet::new();
            for schedule in stage.gateways.ask(&Request::schedules())?.schedules {
                if let Some((_, name)) = schedule.function.split_once('.')
                    && name.starts_with("run_")
                {
                    let next = schedule.next.with_context(|| format!("{name} has no plan"))?;
                    planned.insert((name.to_owned(), parse(&next)?));
                }
            }
            anyhow::ensure!(planned.len() == self.times_s.len(), "schedules are missing");
            Ok(planned)
        })?;
        Ok(())
    }

    /// Checks that no planned time has run twice in a cluster.
    pub(super) fn check_none_twice(&self, stage: &Stage, cluster: &Gateways) -> anyhow::Result<()> {
        stage.insist(|| cluster.check_all_ended())?;
        let runs = stage.insist(|| runs(cluster))?;
        let twice = runs.iter().filter(|(_, count)| *count > 1);
        super::note_any(stage, "planned times have run several times", twice);
        Ok(())
    }

    /// Checks that each planned time runs once, also if the clocks go back, and that the schedules go on.
    pub(super) fn judge(
        &self,
        stage: &Stage,
        driver: &mut Driver<'_>,
        shop: &Shop,
    ) -> anyhow::Result<()> {
        driver.supervise(|| stage.insist(|| self.check_run_until(stage, now_s()?)))?;
        if stage.setup.faketime.is_some() {
            let (weekly_s, monthly_s) = (self.times_s[0], self.times_s[1]);
            lock(&self.planned).insert(("run_0".to_owned(), weekly_s + WEEK_S));

            for time_s in [weekly_s, weekly_s - BACK_S, monthly_s, weekly_s + WEEK_S] {
                let by_s = time_s.cast_signed() - now_s()?.cast_signed() + 1;
                for node in SEQUENCERS.into_iter().chain(STORAGE) {
                    driver.cluster.set_clock(node, by_s, Drift::default())?;
                }
                driver.pass(STEP_TAKES)?;

                // After a deployment, the engines look at all plans. Otherwise, that may take a minute.
                driver.supervise(|| {
                    stage.insist(|| shop.release(stage))?;
                    std::thread::sleep(STEP_TAKES);
                    stage.insist(|| self.check_run_until(stage, time_s))
                })?;
            }
        }

        driver.supervise(|| self.check_none_twice(stage, &stage.gateways))?;
        stage.print("the schedules are audited");
        Ok(())
    }

    /// Checks that the planned times up to this one have run.
    fn check_run_until(&self, stage: &Stage, until_s: u64) -> anyhow::Result<()> {
        let (runs, planned) = (runs(&stage.gateways)?, lock(&self.planned));
        let mut due = planned.iter().filter(|(_, time_s)| *time_s <= until_s);
        let missed = due.find(|due| runs.iter().all(|(run, _)| run != *due));
        missed.map_or(Ok(()), |missed| anyhow::bail!("a planned time has not run: {missed:?}"))
    }
}

/// How often each time has run.
fn runs(cluster: &Gateways) -> anyhow::Result<Vec<(Run, u64)>> {
    let query = ScanQuery { prefix: None, after: None, limit: Some(1000), snapshot: None };
    let run = |Object { key, value }| {
        let key = String::from_utf8(key)?;
        let (name, time) = key.split_once(' ').context("a key has no time")?;
        Ok(((name.to_owned(), parse(time)?), serde_json::from_slice(&value.unwrap_or_default())?))
    };
    cluster.ask(&Request::scan("rust/runs", &query))?.objects.into_iter().map(run).collect()
}

fn parse(time: &str) -> anyhow::Result<u64> {
    Ok(humantime::parse_rfc3339(time)?.duration_since(UNIX_EPOCH)?.as_secs())
}

fn now_s() -> anyhow::Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}
