//! Loads beyond the capacity of a function. Clients come on a schedule, however many wait already, and hang
//! up after two seconds. Only the answers that they get before that count.

use std::sync::Arc;
use std::time::Duration;

use halfmoon_api::{ErrorCode, Outcome};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::{Caller, Keys, Work};
use crate::apps::work::Deployed;
use crate::load::{EndedCall, Schedule, open_loop_with};
use crate::report::page::digits;
use crate::report::plot::{Axis, Line, Plot, Point, Width};

/// A function of which each engine runs one call at a time.
const PAUSE: Work = Work { name: "10 ms", function: "pause", appends: 0, input: |_, _| json!(10) };
/// How long a client waits.
const PATIENCE: Duration = Duration::from_secs(2);
/// The loads, as multiples of the capacity.
const FACTORS: [f64; 4] = [0.5, 1.0, 2.0, 10.0];
/// The clients for each engine that find the capacity.
const CLIENTS_PER_ENGINE: u32 = 16;

/// The results.
#[derive(Debug, Serialize)]
pub(super) struct Overload {
    seconds: u64,
    series: Vec<Series>,
}

/// The loads with or without keys.
#[derive(Debug, Serialize)]
struct Series {
    name: &'static str,
    capacity_per_s: f64,
    loads: Vec<Offered>,
    /// Half of the capacity, once that load has followed the highest one for as long as a load lasts.
    afterwards: Offered,
}

/// What has become of the calls of one load.
#[derive(Default, Debug, Serialize)]
struct Offered {
    factor: f64,
    /// The answers in time that have come while the load lasted.
    in_time_per_s: f64,
    in_time: u32,
    refused: u32,
    late: u32,
    failed: u32,
}

impl Overload {
    pub(super) async fn measure(
        deployed: &Arc<Deployed>,
        lasting: Duration,
    ) -> anyhow::Result<Self> {
        let clients = CLIENTS_PER_ENGINE * u32::try_from(deployed.gateways.cluster().engines())?;
        let mut series = Vec::new();
        for (name, keys) in [("without keys", Keys::Without), ("with keys", Keys::With)] {
            let caller = || Caller::new(deployed, PAUSE, keys, 1);
            let capacity_per_s = caller().load(clients, lasting / 2, 0).await.rate_per_s();
            anyhow::ensure!(capacity_per_s > 0.0, "no call of {} has succeeded", PAUSE.function);

            let mut loads = Vec::new();
            for factor in FACTORS {
                loads.push(offer(caller(), capacity_per_s, factor, lasting).await);
                // The engines forget an overload, so the next one finds them unprepared.
                if factor > 1.0 {
                    offer(caller(), capacity_per_s, FACTORS[0], lasting).await;
                }
            }
            let afterwards = offer(caller(), capacity_per_s, FACTORS[0], lasting / 5).await;
            series.push(Series { name, capacity_per_s, loads, afterwards });
        }
        Ok(Self { seconds: lasting.as_secs(), series })
    }

    pub(super) fn plot(&self) -> String {
        let line = |series: &Series| {
            let point = |load: &Offered| {
                Point::new(load.factor * series.capacity_per_s, load.in_time_per_s)
            };
            Line::new(series.name, series.loads.iter().map(point))
        };
        Plot {
            title: "Answers within 2 s, of a function that takes 10 ms",
            x: Axis::logarithmic("calls/s that are offered"),
            y: Axis::linear("answers/s"),
            lines: self.series.iter().map(line).collect(),
            width: Width::Full,
        }
        .svg()
    }

    pub(super) fn summary(&self) -> Vec<String> {
        let describe = |Series { name, capacity_per_s, loads, afterwards }: &Series| {
            let share = |load: &Offered| {
                format!(
                    "{:.0} % at {} times that load",
                    100.0 * load.in_time_per_s / capacity_per_s,
                    load.factor
                )
            };
            let shares: Vec<_> = loads.iter().filter(|load| load.factor > 1.0).map(share).collect();
            let Offered { in_time, refused, late, failed, .. } = afterwards;
            format!(
                "A function of 10 ms answers {} calls a second {name}. Within 2 s, it answers {}. {} s \
                 later, {in_time} of {} clients are served.",
                digits(*capacity_per_s),
                shares.join(", and "),
                self.seconds,
                in_time + refused + late + failed
            )
        };
        self.series.iter().map(describe).collect()
    }

    /// The calls with another error than a refusal.
    pub(super) fn failed(&self) -> u64 {
        let loads = self.series.iter().flat_map(|it| it.loads.iter().chain([&it.afterwards]));
        loads.map(|load| u64::from(load.failed)).sum()
    }
}

/// Offers a multiple of the capacity. Each client sends one request.
async fn offer(caller: Caller, capacity_per_s: f64, factor: f64, lasting: Duration) -> Offered {
    // The patience of the clients bounds their number.
    let schedule = Schedule {
        in_flight_max: usize::MAX,
        ..Schedule::lasting(lasting, factor * capacity_per_s)
    };
    let send = move |number| {
        let (deployed, call) = (Arc::clone(&caller.deployed), caller.request(number));
        async move { Ok(timeout(PATIENCE, deployed.gateways.ask(&call)).await) }
    };
    let end = Instant::now() + lasting;
    let (calls, ended): (_, Vec<_>) = open_loop_with(schedule, send).await;

    let failed = u32::try_from(calls.failed).unwrap_or(u32::MAX);
    let (mut offered, mut while_lasting) = (Offered { factor, failed, ..Offered::default() }, 0);
    for EndedCall { due, latency, answer } in ended {
        match answer {
            Ok(Ok(Outcome::Returned(_))) if latency <= PATIENCE => {
                offered.in_time += 1;
                while_lasting += u32::from(due + latency <= end);
            }
            Ok(Err(error)) if error.code() == Some(&ErrorCode::Overloaded) => offered.refused += 1,
            Ok(Err(_)) => offered.failed += 1,
            Ok(Ok(_)) | Err(_) => offered.late += 1,
        }
    }
    Offered { in_time_per_s: f64::from(while_lasting) / lasting.as_secs_f64(), ..offered }
}
