//! The results of the benchmark `log`: how long one durable append takes, and how many appends the log
//! accepts in a second.
//!
//! The latency of single appends is shown next to its *floor*: the least time that an append can take with
//! this network and this disk. See [`crate::floors`].

mod command;
mod running;

use serde::Serialize;

use crate::benchmark::{Figures, Name};
use crate::floors::Floors;
use crate::load::{Calls, Slowest};
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Bar, Bars, Line, Plot, Point, Width};
use crate::rounds::Interval;
pub use command::Arguments;
pub(crate) use command::{results, results_of, run};

/// The names of the benchmark.
const NAME: Name = Name { command: "log", title: "Durable appends" };

/// The figures of one load.
#[derive(Clone, Debug, Serialize)]
struct Measurement {
    /// The number of appends in flight.
    depth: usize,
    /// The size of a payload.
    size_bytes: usize,
    /// The number of appends that were acknowledged in a second.
    rate_per_s: f64,
    /// The median latency.
    p50_us: u64,
    /// The latency that 99 of 100 appends do not exceed.
    p99_us: u64,
    #[serde(flatten)]
    slowest: Slowest,
}

/// Appends that were made one at a time, and the floors that were measured at the same pace.
#[derive(Clone, Debug, Serialize)]
struct Single {
    /// The floors.
    floors: Floors,
    /// The appends.
    append: Measurement,
}

/// The results of the benchmark `log`.
#[derive(Clone, Debug, Serialize)]
struct Measured {
    /// Appends on a slow schedule, so that all threads of the cluster are asleep before each append.
    idle: Single,
    /// Appends without pauses. Each is made as soon as the one before is acknowledged.
    back_to_back: Single,
    /// Loads with several appends in flight, for some depths and sizes.
    points: Vec<Measurement>,
    /// All latencies.
    #[serde(skip)]
    latencies: Vec<Interval>,
}

impl Single {
    /// The latency as a multiple of its floor.
    #[expect(clippy::cast_precision_loss, reason = "a latency in µs, for a ratio")]
    fn ratio(&self) -> f64 {
        self.append.p50_us as f64 / self.floors.append_us()
    }
}

impl Measured {
    /// The appends that were made one at a time, with their names.
    const fn singles(&self) -> [(&'static str, &Single); 2] {
        [("idle", &self.idle), ("back to back", &self.back_to_back)]
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |name: &str, load: &Measurement, floor_us: Option<f64>| {
            let [p999, max] = load.slowest.cells_us();
            vec![
                name.to_owned(),
                load.size_bytes.to_string(),
                load.depth.to_string(),
                digits(load.rate_per_s),
                load.p50_us.to_string(),
                load.p99_us.to_string(),
                p999,
                max,
                floor_us.map(digits).unwrap_or_default(),
            ]
        };

        let mut rows = Vec::new();
        for (name, single) in self.singles() {
            rows.push(row(name, &single.append, Some(single.floors.append_us())));
        }
        rows.extend(self.points.iter().map(|load| row("under load", load, None)));
        let keys = ["append", "bytes", "in flight"];
        Table::new(
            &keys,
            &["appends/s", "p50 µs", "p99 µs", "p99.9 µs", "max µs", "floor µs"],
            rows,
        )
    }

    #[expect(clippy::cast_precision_loss, reason = "latencies and depths, for drawing")]
    fn plots(&self) -> String {
        let bar = |name: &str, value: f64, is_highlighted| Bar {
            name: name.to_owned(),
            value,
            range: [value; 2],
            is_highlighted,
        };
        let mut bars = Vec::new();
        for (name, single) in self.singles() {
            bars.push(bar(name, single.append.p50_us as f64, true));
            bars.push(bar("its floor", single.floors.append_us(), false));
        }
        let title = "One append at a time: median latency in µs";
        let singles = Bars { title, bars, extends_to: 0.0 }.svg();

        let mut lines = Vec::new();
        for loads in self.points.chunk_by(|one, next| one.size_bytes == next.size_bytes) {
            let name = format!("{} bytes", loads[0].size_bytes);
            let rate = |load: &Measurement| Point::new(load.depth as f64, load.rate_per_s);
            lines.push(Line::new(name, loads.iter().map(rate)));
        }
        let rates = Plot {
            title: "Appends per second",
            x: Axis::logarithmic("appends in flight"),
            y: Axis::linear("appends/s"),
            lines,
            width: Width::Half,
        };
        singles + &rates.svg()
    }

    fn summary(&self) -> Vec<String> {
        let describe = |(name, single): (&str, &Single)| {
            let Floors { d_us, f_us } = single.floors;
            format!(
                "One append at a time, {name}: {} µs, {:.2} times the floor, which is three delays of {} µs \
                 and one flush of {} µs.",
                single.append.p50_us,
                single.ratio(),
                digits(d_us),
                digits(f_us)
            )
        };
        self.singles().map(describe).into()
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        0
    }
}

impl Measurement {
    /// The figures of a load with this many appends in flight.
    fn new(depth: usize, size_bytes: usize, appends: &Calls) -> Self {
        Self {
            depth,
            size_bytes,
            rate_per_s: appends.rate_per_s(),
            p50_us: appends.latency_us.value_at_quantile(0.5),
            p99_us: appends.latency_us.value_at_quantile(0.99),
            slowest: Slowest::of(&appends.latency_us),
        }
    }
}
