//! `bench overhead --layout paper`: the experiment of the Halfmoon paper, on this log.
//!
//! In the paper, values are in an external store, and an append takes two thirds of a request to that store.
//! Here, a function makes the paper's appends on the real log, and pauses in place of each request. The pause
//! is chosen so that the proportion is the same.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use halfmoon_cluster::Gateways;
use serde::Serialize;
use serde_json::json;

use super::{Kind, Measured, Options, crossing, plot, published};
use crate::apps::work::{Deployed, External, ExternalTimes, ReadsAndWrites, VALUE_BYTES, Values};
use crate::demo::Protocol;
use crate::early_end::in_rounds;
use crate::load::{Call, Schedule, open_loop};
use crate::random::random_from;
use crate::report::page::digits;
use crate::report::plot::{Axis, Line, Plot, Point, Width};
use crate::rounds::{Rounds, median, range};
use crate::switching::admin::log_bytes;

/// How many appends take as long as one request to the store.
const APPENDS_PER_REQUEST: f64 = 1.5;
/// How often the pause is corrected before the first round. A pause lasts longer than it is asked to, and
/// appends are slower after a longer one.
const CORRECTIONS: u32 = 3;
/// How long each protocol runs before such a correction.
const TRIAL: Duration = Duration::from_millis(400);

/// What the layout adds to the figures.
#[derive(Debug, Serialize)]
pub(super) struct Figures {
    /// The median times of an append and of a pause, in all rounds.
    append_us: f64,
    pause_us: f64,
    /// The share of reads from which on `halfmoon-read` is faster, if the lines cross.
    crossing_reads_percent: Option<f64>,
    shares: Vec<Share>,
}

/// How the better of Halfmoon's protocols compares with `boki`, at one share of reads.
#[derive(Debug, PartialEq, Serialize)]
struct Share {
    reads_percent: u32,
    percent_below_boki: f64,
    /// How many times less the protocol adds to the latency of `unlogged`.
    times_less_overhead: f64,
    /// What a call leaves until garbage is collected, under `halfmoon-read`, `halfmoon-write` and `boki`.
    stored_bytes: [f64; 3],
}

/// Makes loads, and collects the times of their appends and pauses.
struct Loader<'a> {
    options: &'a Options,
    deployed: Arc<Deployed>,
    /// The pause that functions ask for.
    pause: Duration,
    times: Arc<Mutex<ExternalTimes>>,
}

#[expect(clippy::cast_precision_loss, reason = "numbers of bytes and calls, far below 2^53")]
pub(super) async fn run(
    options: &Options,
    gateways: Arc<Gateways>,
    say: &(dyn Fn(String) + Send + Sync),
) -> anyhow::Result<Measured> {
    let deployed =
        Deployed::new(Arc::clone(&gateways), &[Protocol::HalfmoonRead], Values::RELAXED, say)
            .await?;
    let mut loader = Loader { options, deployed, pause: Duration::ZERO, times: Arc::default() };
    let rate = options.rate(loader.calls(Protocol::Boki, 10, 0), say).await;
    for _ in 0..CORRECTIONS {
        for protocol in Protocol::FIXED {
            open_loop(Schedule::lasting(TRIAL, rate), loader.calls(protocol, 50, 0)).await;
        }
        loader.correct_pause();
    }
    let store_us = loader.pause_us();

    let mut reads = options.reads.clone();
    reads.sort_unstable();
    reads.dedup();
    let mut loads = Vec::new();
    for reads_percent in reads.iter().copied() {
        for protocol in Protocol::FIXED {
            let name = format!("{}, {reads_percent} % reads", protocol.name());
            loads.push(Rounds::new(Kind { store_us, reads_percent, protocol }, name));
        }
    }

    let mut logged_bytes = vec![Vec::new(); loads.len()];
    let mut times_us = Vec::new();
    in_rounds(options.repeats.rounds, async |round| {
        for (rounds, bytes) in loads.iter_mut().zip(&mut logged_bytes) {
            let before = log_bytes(&gateways).await?;
            let Kind { reads_percent, protocol, .. } = rounds.kind;
            let schedule = Schedule::round(options.repeats.lasting(), rate);
            let calls = open_loop(schedule, loader.calls(protocol, reads_percent, round)).await;
            let grown = log_bytes(&gateways).await?.saturating_sub(before);
            bytes.push(grown as f64 / calls.succeeded().max(1) as f64);
            rounds.add(calls);
        }
        // The speed of the machine changes.
        times_us.push(loader.correct_pause());
        say(format!("round {round} of {}", options.repeats.rounds));
        Ok(())
    })
    .await?;

    let mut shares = Vec::new();
    for (loads, bytes) in
        loads.chunks(Protocol::FIXED.len()).zip(logged_bytes.chunks(Protocol::FIXED.len()))
    {
        let p50_ms = std::array::from_fn(|index| loads[index].overall().p50_ms);
        let logged = std::array::from_fn(|index| median(bytes[index].iter().copied()));
        shares.push(Share::new(loads[0].kind.reads_percent, options.operations, p50_ms, logged));
    }

    let mut measured = Measured::new(&loads, None);
    let [read, write] = [Protocol::HalfmoonRead, Protocol::HalfmoonWrite]
        .map(|protocol| measured.latencies_of(store_us, protocol));
    let (appends_us, pauses_us): (Vec<f64>, Vec<f64>) = times_us.into_iter().unzip();
    let (append_us, pause_us) = (median(appends_us), median(pauses_us));
    measured.paper = Some(Figures {
        append_us,
        pause_us,
        crossing_reads_percent: crossing(&read, &write),
        shares,
    });
    Ok(measured)
}

impl Loader<'_> {
    /// Changes the pause so that it takes [`APPENDS_PER_REQUEST`] times as long as an append. Returns the
    /// median times of an append and of a pause since the last correction, in µs.
    fn correct_pause(&mut self) -> (f64, f64) {
        let times = std::mem::take(&mut *self.times.lock().unwrap_or_else(PoisonError::into_inner));
        let (append_us, pause_us) = (median(times.appends_us), median(times.pauses_us));
        let pause_s = self.pause.as_secs_f64() + (APPENDS_PER_REQUEST * append_us - pause_us) / 1e6;
        self.pause = Duration::try_from_secs_f64(pause_s).unwrap_or_default();
        (append_us, pause_us)
    }

    fn pause_us(&self) -> u64 {
        u64::try_from(self.pause.as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns a function that makes the call with a given number.
    fn calls(
        &self,
        protocol: Protocol,
        reads_percent: u32,
        round: u32,
    ) -> impl Fn(u64) -> Call + Send + Sync + use<> {
        let store_us = self.pause_us();
        let (operations, values) = (self.options.operations, Values::RELAXED);
        let (deployed, all) = (Arc::clone(&self.deployed), Arc::clone(&self.times));
        move |number| {
            let seed = random_from(deployed.seed ^ u64::from(round) << 48 ^ number);
            let work = ReadsAndWrites { seed, operations, reads_percent, store_us, values };
            let (deployed, all) = (Arc::clone(&deployed), Arc::clone(&all));
            Box::pin(async move {
                let input = json!(External { work, protocol });
                let returned = deployed.call(Protocol::HalfmoonRead, "external", &input).await?;
                let times: ExternalTimes = serde_json::from_slice(&returned.result)?;

                // One time of each kind is enough, and keeps the lists short.
                let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
                all.appends_us.extend(times.appends_us.last());
                all.pauses_us.extend(times.pauses_us.last());
                Ok(())
            })
        }
    }
}

impl Share {
    /// The figures of the protocols are in the order of [`Protocol::FIXED`].
    #[expect(clippy::cast_precision_loss, reason = "the size of a value")]
    fn new(reads_percent: u32, operations: u32, p50_ms: [f64; 4], logged_bytes: [f64; 3]) -> Self {
        let [read, write, boki, unlogged] = p50_ms;
        let better = read.min(write);

        // Under `halfmoon-read`, each write also leaves a version of its value in the store.
        let writes = f64::from(operations) * f64::from(100 - reads_percent) / 100.0;
        let mut stored_bytes = logged_bytes;
        stored_bytes[0] += writes * VALUE_BYTES as f64;

        Self {
            reads_percent,
            percent_below_boki: 100.0 * (1.0 - better / boki),
            times_less_overhead: (boki - unlogged) / (better - unlogged),
            stored_bytes,
        }
    }

    fn times_less_storage(&self) -> f64 {
        let [read, write, boki] = self.stored_bytes;
        boki / read.min(write)
    }
}

impl Figures {
    pub(super) fn summary(&self) -> Vec<String> {
        let span = |figure: fn(&Share) -> f64, places: usize| {
            let [low, high] = range(self.shares.iter().map(figure));
            format!("{low:.places$} to {high:.places$}")
        };
        let crossing = match self.crossing_reads_percent {
            Some(percent) => format!("halfmoon-read is faster from {percent:.0} % reads on"),
            None => "The latencies of Halfmoon's two protocols do not cross".to_owned(),
        };

        vec![
            format!(
                "An append takes {} µs. A pause of {} µs, {:.2} times as long, stands for each request to \
                 the store.",
                digits(self.append_us),
                digits(self.pause_us),
                self.pause_us / self.append_us
            ),
            format!("{crossing}. Published: from {} %.", published::CROSSING),
            format!(
                "The better one is {} % faster than boki. Published: {} %.",
                span(|share| share.percent_below_boki, 0),
                published::BELOW_BOKI
            ),
            format!(
                "It adds {} times less than boki to a call without a log. Published: {} times.",
                span(|share| share.times_less_overhead, 1),
                published::LESS_OVERHEAD
            ),
            format!(
                "The smaller one leaves {} times less in the log and in old versions. Published: {} times, \
                 with the current values.",
                span(Share::times_less_storage, 1),
                published::LESS_STORAGE
            ),
        ]
    }

    pub(super) fn plots(&self, measured: &Measured) -> String {
        let here =
            measured.stores().into_iter().flat_map(|store_us| measured.lines(store_us)).collect();
        let published = published::LATENCIES
            .map(|latencies| Line::new(latencies.protocol.name(), latencies.points()));

        let stored = Protocol::FIXED.into_iter().take(3).enumerate().map(|(index, protocol)| {
            let point = |share: &Share| {
                Point::new(f64::from(share.reads_percent), share.stored_bytes[index])
            };
            Line::new(protocol.name(), self.shares.iter().map(point))
        });
        let storage = Plot {
            title: "What a call leaves until garbage is collected",
            x: Axis::linear("reads, in % of all operations"),
            y: Axis::linear("bytes in the log and in old versions"),
            lines: stored.collect(),
            width: Width::Half,
        };

        plot("Here: this log, and a pause for the store", here, Width::Half)
            + &plot(published::TITLE, published.into(), Width::Half)
            + &storage.svg()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_better_protocol_is_compared_with_boki_and_old_versions_count_as_storage() {
        let share = Share::new(30, 10, [7.0, 6.0, 8.0, 5.0], [208.0, 1000.0, 1500.0]);
        let stored_bytes = [2000.0, 1000.0, 1500.0];
        let expected = Share {
            reads_percent: 30,
            percent_below_boki: 25.0,
            times_less_overhead: 3.0,
            stored_bytes,
        };
        assert_eq!(share, expected);
        assert!((share.times_less_storage() - 1.5).abs() < 1e-9);
    }
}
