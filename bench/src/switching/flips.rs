//! A load whose share of reads *flips* between two values, so that the system switches the table to another
//! protocol while functions use it. For each switch, the slowest calls before, during and after it are
//! compared.

use std::convert::Infallible;
use std::time::Duration;

use halfmoon_api::tables::Switch as ReportedSwitch;
use halfmoon_cluster::Gateways;
use serde::Serialize;
use tokio::time::Instant;

use super::admin;
use super::{Load, Options};
use crate::demo::Protocol;
use crate::load::{EndedCall, Schedule, open_loop_with};
use crate::report::page::digits;
use crate::report::plot::{Axis, Band, Line, Plot, Point, Width};
use crate::rounds::{Interval, median};

/// The shares of reads, in turn.
const READS_PERCENT: [u32; 2] = [90, 10];
/// How often the engine is asked about the table.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// How long the last switch may go on after the load. Engines abandon a switch after 60 s.
const LAST_SWITCH_TIMEOUT: Duration = Duration::from_secs(70);
/// Engines say how long ago a switch began, and their answers take time. So the computed start of a switch
/// varies. Two starts that are less than this apart belong to the same switch.
const SAME_SWITCH_WITHIN_S: f64 = 0.5;
/// The slowest call during a switch is compared with the slowest one before or after it. If their ratio
/// exceeds this factor, the switch has slowed calls down.
const SLOWER_FACTOR: f64 = 2.0;
/// The most points of a line in the report's plot.
const POINTS_MAX: usize = 240;

/// The results.
#[derive(Debug, Serialize)]
pub(super) struct Flips {
    flips: u32,
    flip_every_s: u32,
    succeeded: u64,
    failed: u64,
    /// The error of the first failed call.
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    /// What there is to say about the pace of the load.
    #[serde(skip)]
    remarks: Vec<String>,
    switches: Vec<Switch>,
    /// The protocol of the table at the end.
    protocol: String,
    #[serde(skip)]
    calls: Vec<Call>,
}

/// A successful call.
#[derive(Clone, Copy, Debug)]
struct Call {
    /// The scheduled start, in seconds since the load began.
    due_s: f64,
    /// The time from the scheduled start to the end of the call.
    took_ms: f64,
}

/// A switch of the table, with the slowest calls around it.
#[derive(Clone, PartialEq, Debug, Serialize)]
struct Switch {
    /// The protocol that the table got.
    to: String,
    /// Why the table was switched.
    why: String,
    /// The beginning of the switch, in seconds since the load began.
    began_s: f64,
    /// How long the switch took. `None`: it has not ended.
    took_ms: Option<u64>,
    /// Whether the engine has abandoned the switch.
    given_up: bool,
    #[serde(flatten)]
    slowest: Slowest,
}

/// The latency of the slowest calls around a switch. `None`: there was no call in this time.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize)]
struct Slowest {
    /// The slowest call between the previous switch and this one.
    before_ms: Option<f64>,
    /// The slowest call that was under way during the switch.
    during_ms: Option<f64>,
    /// The slowest call between this switch and the next one.
    after_ms: Option<f64>,
}

/// Watches the table, and collects its switches since the load began.
struct Watch<'a> {
    gateways: &'a Gateways,
    /// The time at which the load began.
    begin: Instant,
    /// The current protocol of the table.
    protocol: String,
    switches: Vec<Switch>,
}

/// Runs the load.
pub(super) async fn measure(load: &Load<'_>) -> anyhow::Result<(Flips, Interval)> {
    let (&Options { flips, flip_every, .. }, rate) = (load.options, load.rate);
    // The system must have settled on a protocol before the first flip.
    load.settle(READS_PERCENT[0]).await?;

    let lasting = Duration::from_secs(u64::from(flip_every) * (u64::from(flips) + 1));
    let schedule = Schedule::lasting(lasting, f64::from(rate));
    let [first, second] = READS_PERCENT.map(|percent| load.calls(Protocol::Auto, percent));
    let call = move |number: u64| {
        let flips_before = number / (u64::from(rate) * u64::from(flip_every));
        if flips_before.is_multiple_of(2) { first(number) } else { second(number) }
    };

    let begin = Instant::now();
    let mut watch =
        Watch { gateways: &load.gateways, begin, protocol: String::new(), switches: Vec::new() };
    let (calls, ended): (_, Vec<EndedCall>) = tokio::select! {
        measured = open_loop_with(schedule, call) => measured,
        never = watch.poll_for_ever() => match never {},
    };
    watch.wait_for_last_switch(calls.elapsed).await?;

    let mut successful = Vec::from_iter(ended.iter().map(|call| Call {
        due_s: call.due.duration_since(begin).as_secs_f64(),
        took_ms: call.latency.as_secs_f64() * 1e3,
    }));
    successful.sort_unstable_by(|one, other| one.due_s.total_cmp(&other.due_s));
    find_slowest(&mut watch.switches, &successful);

    let interval = Interval::new("the share of reads flips", &calls);
    let results = Flips {
        flips,
        flip_every_s: flip_every,
        succeeded: calls.succeeded(),
        failed: calls.failed,
        remarks: calls.remarks(&interval.name),
        failure: calls.failure,
        switches: watch.switches,
        protocol: watch.protocol,
        calls: successful,
    };
    (load.say)(format!("flips: {flips}, switches: {}", results.switches.len()));
    Ok((results, interval))
}

impl Watch<'_> {
    /// Asks an engine about the table.
    async fn poll(&mut self) -> anyhow::Result<()> {
        let table = admin::table(self.gateways, Protocol::Auto).await?;
        add_reported(&mut self.switches, self.begin.elapsed(), table.switches);
        self.protocol = table.protocol.to_string();
        Ok(())
    }

    async fn poll_for_ever(&mut self) -> Infallible {
        loop {
            // An engine that does not answer in time is asked again. A missing answer is an error only after
            // the load.
            self.poll().await.ok();
            tokio::time::sleep(POLL_EVERY).await;
        }
    }

    /// Waits until all switches that began during the load have ended. `load_took` is how long the load took.
    async fn wait_for_last_switch(&mut self, load_took: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + LAST_SWITCH_TIMEOUT;
        loop {
            self.poll().await?;
            self.switches.retain(|switch| switch.began_s <= load_took.as_secs_f64());
            let have_ended = self.switches.iter().all(|switch| switch.took_ms.is_some());
            if have_ended || Instant::now() >= deadline {
                return Ok(());
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
}

/// Adds the switches that an engine has reported, or updates those that are known already. `now` is the time
/// since the load began. Switches from before the load do not count.
fn add_reported(switches: &mut Vec<Switch>, now: Duration, reported: Vec<ReportedSwitch>) {
    for ReportedSwitch { to, began_ms_ago, took_ms, given_up, why } in reported {
        let to = to.to_string();
        let began_s = now.as_secs_f64() - Duration::from_millis(began_ms_ago).as_secs_f64();
        if began_s < 0.0 {
            continue;
        }
        let is_same = |known: &&mut Switch| {
            known.to == to && (known.began_s - began_s).abs() < SAME_SWITCH_WITHIN_S
        };
        match switches.iter_mut().find(is_same) {
            Some(known) => {
                // A slow answer makes the start of the switch seem later than it was. So the earliest
                // estimate is kept.
                known.began_s = known.began_s.min(began_s);
                (known.took_ms, known.given_up) = (took_ms, given_up);
            }
            None => {
                let slowest = Slowest::default();
                switches.push(Switch { to, why, began_s, took_ms, given_up, slowest });
            }
        }
    }
}

/// Finds the slowest calls before, during and after each switch.
fn find_slowest(switches: &mut [Switch], calls: &[Call]) {
    let add = |slowest_ms: &mut Option<f64>, ms: f64| {
        *slowest_ms = Some(slowest_ms.map_or(ms, |known_ms| known_ms.max(ms)));
    };

    // The slowest call in each period without a switch: before the first switch, between two switches, and
    // after the last one.
    let mut between_switches = vec![None; switches.len() + 1];
    for Call { due_s, took_ms } in calls {
        let ended_s = due_s + took_ms / 1e3;
        let mut is_between_switches = true;
        for switch in switches.iter_mut() {
            if *due_s <= switch.ended_s() && ended_s >= switch.began_s {
                add(&mut switch.slowest.during_ms, *took_ms);
                is_between_switches = false;
            }
        }
        if is_between_switches {
            let switches_before = switches.iter().filter(|switch| switch.ended_s() < *due_s);
            add(&mut between_switches[switches_before.count()], *took_ms);
        }
    }

    for (index, switch) in switches.iter_mut().enumerate() {
        switch.slowest.before_ms = between_switches[index];
        switch.slowest.after_ms = between_switches[index + 1];
    }
}

impl Switch {
    /// The end of the switch, in seconds since the load began. It is infinite if the switch has not ended.
    fn ended_s(&self) -> f64 {
        match self.took_ms {
            Some(ms) => self.began_s + Duration::from_millis(ms).as_secs_f64(),
            None => f64::INFINITY,
        }
    }

    /// Describes the switch in one line of the summary.
    fn described(&self, flip_every_s: f64) -> String {
        let Self { to, why, began_s, slowest, .. } = self;
        let end = match (self.took_ms, self.given_up) {
            (None, _) => "has not ended".to_owned(),
            (Some(ms), false) => format!("took {ms} ms"),
            (Some(ms), true) => format!("was given up after {ms} ms"),
        };
        let ms = |slowest: Option<f64>| {
            slowest.map_or_else(|| "no call".to_owned(), |ms| format!("{} ms", digits(ms)))
        };
        let when = if *began_s < flip_every_s {
            "before the first flip".to_owned()
        } else {
            format!("{:.1} s after a flip", began_s % flip_every_s)
        };
        format!(
            "{began_s:.1} s, {when}: the switch to {to} {end}. Slowest call before it: {}, during it: {}, \
             after it: {}. Reason: {why}",
            ms(slowest.before_ms),
            ms(slowest.during_ms),
            ms(slowest.after_ms)
        )
    }
}

impl Slowest {
    /// Whether the switch has slowed calls down.
    fn is_slower_during(&self) -> bool {
        let around_ms = [self.before_ms, self.after_ms].into_iter().flatten().reduce(f64::max);
        match (self.during_ms, around_ms) {
            (Some(during_ms), Some(around_ms)) => during_ms > SLOWER_FACTOR * around_ms,
            _ => false,
        }
    }
}

impl Flips {
    pub(super) const fn failed(&self) -> u64 {
        self.failed
    }

    /// What the results say, in a few lines.
    pub(super) fn summary(&self) -> Vec<String> {
        let Self { flips, succeeded, failed, protocol, .. } = self;
        let [high, low] = READS_PERCENT;
        let switches = match self.switches.len() {
            0 => format!("The system did not switch the table, which stayed with {protocol}."),
            1 => "The system switched the table once.".to_owned(),
            count => format!("The system switched the table {count} times."),
        };

        let mut lines = vec![format!(
            "The share of reads flipped {flips} times between {high} % and {low} %, every {} s. {switches} \
             {} calls, {failed} failed.",
            self.flip_every_s,
            succeeded + failed
        )];

        let every_s = f64::from(self.flip_every_s);
        lines.extend(self.switches.iter().map(|switch| switch.described(every_s)));
        if !self.switches.is_empty() {
            let is_any_slower =
                self.switches.iter().any(|switch| switch.slowest.is_slower_during());
            let subject = if is_any_slower { "A call" } else { "No call" };
            lines.push(format!(
                "{subject} during a switch took more than {SLOWER_FACTOR} times as long as the slowest one \
                 before and after it."
            ));
        }
        lines.extend(self.remarks.clone());
        lines.extend(self.failure.iter().map(|failure| format!("The first failure: {failure}")));
        lines
    }

    /// The latencies over time, with the switches and the shares of reads.
    pub(super) fn plot(&self) -> String {
        let calls_per_point = self.calls.len().div_ceil(POINTS_MAX).max(1);
        let line = |name: &str, latency_ms: fn(&[Call]) -> f64| {
            let chunks = self.calls.chunks(calls_per_point);
            Line::new(name, chunks.map(|calls| Point::new(calls[0].due_s, latency_ms(calls))))
        };

        let every_s = f64::from(self.flip_every_s);
        let end_s = f64::from(self.flips + 1) * every_s;
        let mut bands = Vec::new();
        for number in 0..=self.flips {
            let from = f64::from(number) * every_s;
            let name = format!("{} % reads", READS_PERCENT[number as usize % 2]);
            bands.push(Band { from, to: from + every_s, name, is_shaded: false });
        }
        for switch in &self.switches {
            let (from, to) = (switch.began_s, switch.ended_s().min(end_s));
            bands.push(Band { from, to, name: switch.to.clone(), is_shaded: true });
        }

        Plot {
            title: "Calls while the share of reads flips. Shaded: switches, and the protocol from then on",
            x: Axis { extends_to: end_s, ..Axis::linear("seconds") },
            // The names of the bands need room above the lines.
            y: Axis {
                extends_to: slowest_ms(&self.calls) * 2.0,
                ..Axis::logarithmic("ms, from the scheduled start")
            },
            lines: vec![line("slowest", slowest_ms), line("median", median_ms)],
            width: Width::Full,
        }
        .svg_with(&bands)
    }
}

fn slowest_ms(calls: &[Call]) -> f64 {
    calls.iter().map(|call| call.took_ms).fold(0.0, f64::max)
}

fn median_ms(calls: &[Call]) -> f64 {
    median(calls.iter().map(|call| call.took_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::plot::tests::assert_well_formed;

    /// A switch as an engine reports it.
    fn reported(to: &str, began_ms_ago: u64, took_ms: Option<u64>) -> ReportedSwitch {
        let (to, why) = (to.into(), "few reads".to_owned());
        ReportedSwitch { to, began_ms_ago, took_ms, given_up: false, why }
    }

    fn switch(began_s: f64, took_ms: Option<u64>) -> Switch {
        Switch {
            to: "halfmoon-write".to_owned(),
            why: "few reads".to_owned(),
            began_s,
            took_ms,
            given_up: false,
            slowest: Slowest::default(),
        }
    }

    #[test]
    fn a_switch_that_is_reported_again_and_again_counts_once() {
        let mut switches = Vec::new();
        let mut count_after_report = |now_ms: u64, reported: Vec<ReportedSwitch>| {
            add_reported(&mut switches, Duration::from_millis(now_ms), reported);
            switches.len()
        };

        // This switch took place before the load.
        let earlier = |now_ms: u64| reported("halfmoon-read", now_ms + 900, Some(40));
        assert_eq!(count_after_report(1000, vec![earlier(1000)]), 0);

        // This one begins after 6.1 s.
        let begins = reported("halfmoon-write", 100, None);
        assert_eq!(count_after_report(6200, vec![earlier(6200), begins]), 1);
        let first = |now_ms: u64| reported("halfmoon-write", now_ms - 6080, Some(150));
        assert_eq!(count_after_report(6400, vec![earlier(6400), first(6400)]), 1);
        let second = reported("halfmoon-read", 50, Some(30));
        assert_eq!(count_after_report(9000, vec![first(9000), second]), 2);

        // This answer took 15 ms, so the first switch seems to have begun later.
        let third = reported("halfmoon-write", 0, None);
        assert_eq!(count_after_report(12_015, vec![first(12_000), third]), 3);
        assert!((switches[0].began_s - 6.08).abs() < 1e-6, "{switches:?}");
        assert_eq!(switches[0].took_ms, Some(150));
    }

    #[test]
    fn a_call_counts_for_each_switch_during_which_it_was_under_way() {
        let mut switches = [switch(10.0, Some(1000)), switch(20.0, Some(1000))];
        let call = |due_s, took_ms| Call { due_s, took_ms };
        let calls = [
            call(1.0, 5.0),
            call(9.0, 900.0),
            // This call began before the first switch, and ended during it.
            call(9.9, 400.0),
            call(10.5, 7.0),
            call(11.1, 8.0),
            call(19.0, 6.0),
            // This call began during the second switch, and ended after it.
            call(20.9, 500.0),
            call(22.0, 4.0),
        ];
        find_slowest(&mut switches, &calls);

        let slowest = |before, during, after| Slowest {
            before_ms: Some(before),
            during_ms: Some(during),
            after_ms: Some(after),
        };
        assert_eq!(switches[0].slowest, slowest(900.0, 400.0, 8.0));
        assert_eq!(switches[1].slowest, slowest(8.0, 500.0, 4.0));
    }

    #[test]
    fn a_switch_slows_calls_down_if_a_call_during_it_takes_more_than_twice_as_long() {
        let is_slower = |before_ms, during_ms, after_ms| {
            Slowest { before_ms, during_ms, after_ms }.is_slower_during()
        };
        assert!(!is_slower(Some(5.0), Some(19.0), Some(10.0)));
        assert!(is_slower(Some(5.0), Some(21.0), Some(10.0)));
        assert!(is_slower(Some(5.0), Some(21.0), None));
        assert!(!is_slower(Some(5.0), None, Some(5.0)));
    }

    /// A load with two flips and these switches.
    fn flips(switches: Vec<Switch>) -> Flips {
        Flips {
            flips: 2,
            flip_every_s: 5,
            succeeded: 3,
            failed: 0,
            failure: None,
            remarks: Vec::new(),
            switches,
            protocol: "halfmoon-read".to_owned(),
            calls: [1.0, 6.0, 11.0].map(|due_s| Call { due_s, took_ms: 5.0 }).into(),
        }
    }

    #[test]
    fn the_summary_describes_each_switch_or_says_that_there_was_none() {
        let lines = flips(Vec::new()).summary();
        assert_eq!(lines.len(), 1);
        assert!(lines[0].contains("did not switch the table, which stayed with halfmoon-read"));

        let mut switches = vec![switch(6.5, Some(40))];
        find_slowest(&mut switches, &flips(Vec::new()).calls);
        let lines = flips(switches).summary();
        assert_eq!(
            lines[1],
            "6.5 s, 1.5 s after a flip: the switch to halfmoon-write took 40 ms. Slowest call before it: \
             5.00 ms, during it: no call, after it: 5.00 ms. Reason: few reads"
        );
        assert!(lines[2].starts_with("No call during a switch took more than 2 times"));
    }

    #[test]
    fn the_plot_shows_switches_and_shares_of_reads_and_is_well_formed_without_calls() {
        let with_calls = flips(vec![switch(6.5, None)]);
        let without_calls = Flips { calls: Vec::new(), ..flips(vec![switch(6.5, None)]) };
        let svg = with_calls.plot();
        assert!(svg.contains("10 % reads") && svg.contains("halfmoon-write"), "{svg}");
        for svg in [svg, without_calls.plot()] {
            assert_well_formed(&svg);
            assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        }
    }
}
