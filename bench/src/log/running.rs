//! The benchmark `log` on a cluster that runs already. A client of the log would count as an engine there,
//! and could inherit calls. So a function on each engine makes the appends, and times them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_cluster::{Gateways, returned};
use serde::Serialize;
use serde_json::json;

use super::NAME;
use crate::apps::work::{Deployed, Operation, Timed, Values};
use crate::benchmark::{Benchmark, Figures, Name};
use crate::cluster::Survey;
use crate::demo::Protocol;
use crate::early_end::{self, unless_interrupted};
use crate::load::{Calls, Slowest, quantile_ms};
use crate::report::page::{Table, digits};
use crate::report::plot::{Bar, Bars, distribution, is_carried};
use crate::rounds::Interval;

/// The appends that one call times.
const APPENDS_PER_CALL: u32 = 20;

/// Options of the benchmark.
#[derive(Debug)]
pub(crate) struct Options {
    pub(super) seconds: u64,
}

#[derive(Serialize)]
pub(crate) struct Measured {
    engines: Vec<OfEngine>,
    #[serde(skip)]
    latencies: Vec<Interval>,
}

/// The appends of one engine, one at a time.
#[derive(Serialize)]
struct OfEngine {
    engine: String,
    appends: u64,
    p50_ms: f64,
    p99_ms: f64,
    #[serde(flatten)]
    slowest: Slowest,
    /// `None` if the engine does not tell its ways to the other nodes.
    floor_ms: Option<f64>,
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name = NAME;

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        Deployed::new(Arc::clone(&gateways), &[Protocol::HalfmoonRead], Values::USUAL, say).await?;
        let mut survey = Survey::default();
        survey.look(&gateways).await;

        let mut measured = Measured { engines: Vec::new(), latencies: Vec::new() };
        for index in 0..gateways.cluster().engines() {
            let appends = append_on(&gateways, index, Duration::from_secs(self.seconds));
            let appends = early_end::keep(index > 0, unless_interrupted(appends).await)?;
            let Some(appends) = appends else { break };
            // The members remember only their latest flushes, which are those of these appends.
            let number = survey.look_at(&gateways, index).await;
            let floor = number.and_then(|number| survey.append_floor(number));
            let engine = number
                .map_or(format!("address {}", index + 1), |number| format!("engine {number}"));

            measured.latencies.push(Interval::new(&engine, &appends));
            measured.engines.push(OfEngine {
                engine,
                appends: appends.succeeded(),
                p50_ms: quantile_ms(&appends.latency_us, 0.5),
                p99_ms: quantile_ms(&appends.latency_us, 0.99),
                slowest: Slowest::of(&appends.latency_us),
                floor_ms: floor.map(|floor| floor.as_secs_f64() * 1e3),
            });
        }
        Ok(measured)
    }
}

/// Lets the engine with this index append for a while, one record after the other.
async fn append_on(gateways: &Gateways, engine: usize, lasting: Duration) -> anyhow::Result<Calls> {
    let client = gateways.client(engine).context("an engine has gone")?;
    // The first operation of a call also waits for the record of the call's beginning, and does not count.
    let input =
        json!(Timed { seed: 0, operation: Operation::SideEffect, times: APPENDS_PER_CALL + 1 });
    let call = Protocol::HalfmoonRead.call("timed", &input);

    let (mut appends, began) = (Calls::new(), Instant::now());
    while appends.elapsed < lasting {
        let times_ns: Vec<u64> =
            serde_json::from_slice(&returned(client.ask(&call).await?)?.result)?;
        times_ns.into_iter().skip(1).for_each(|ns| appends.note(Duration::from_nanos(ns), Ok(())));
        appends.elapsed = began.elapsed();
    }
    Ok(appends)
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |of: &OfEngine| {
            let p99 = is_carried(0.99, of.appends).then(|| digits(of.p99_ms));
            let (p99, floor) =
                (p99.unwrap_or_default(), of.floor_ms.map(digits).unwrap_or_default());
            let [p999, max] = of.slowest.cells_ms();
            vec![
                of.engine.clone(),
                digits(of.p50_ms),
                p99,
                p999,
                max,
                floor,
                of.appends.to_string(),
            ]
        };
        let figures = ["p50 ms", "p99 ms", "p99.9 ms", "max ms", "floor ms", "appends"];
        Table::new(&["appended by"], &figures, self.engines.iter().map(row).collect())
    }

    fn plots(&self) -> String {
        let bar = |name: &str, value: f64, is_highlighted| Bar {
            name: name.to_owned(),
            value,
            range: [value; 2],
            is_highlighted,
        };
        let mut bars = Vec::new();
        for of in &self.engines {
            bars.push(bar(&of.engine, of.p50_ms, true));
            bars.extend(of.floor_ms.map(|floor_ms| bar("its floor", floor_ms, false)));
        }

        let all =
            self.latencies.iter().map(|interval| (interval.name.clone(), &interval.latency_us));
        Bars { title: "One append at a time: median latency in ms", bars, extends_to: 0.0 }.svg()
            + &distribution("Latency of all appends", all)
    }

    fn summary(&self) -> Vec<String> {
        let describe = |of: &OfEngine| {
            let ratio = of
                .floor_ms
                .map(|floor_ms| format!(", {:.2} times its floor", of.p50_ms / floor_ms));
            format!(
                "An append of {} takes {} ms{}.",
                of.engine,
                digits(of.p50_ms),
                ratio.unwrap_or_default()
            )
        };
        let mut lines: Vec<String> = self.engines.iter().map(describe).collect();
        lines.push(
            "The floor is the least that this network and these disks allow: a message to the sequencer, one \
             to the members, their flush, and a message back. It needs a token with the right admin."
                .to_owned(),
        );
        lines
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        0
    }
}
