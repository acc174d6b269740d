//! The figures beyond p99, which every table of latencies has.

use hdrhistogram::Histogram;
use serde::Serialize;

use super::quantile_ms;
use crate::report::page::digits;
use crate::report::plot::is_carried;

/// The latencies of the slowest calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Slowest {
    /// The latency that 999 of 1,000 calls do not exceed. `None`: there were too few calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p999_ms: Option<f64>,
    /// The longest latency.
    pub max_ms: f64,
}

impl Slowest {
    pub(crate) fn of(latency_us: &Histogram<u64>) -> Self {
        Self::new(latency_us.len(), |share| quantile_ms(latency_us, share))
    }

    /// From the number of calls, and a function that gives the quantiles of their latencies.
    pub(crate) fn new(calls: u64, quantile_ms: impl Fn(f64) -> f64) -> Self {
        let p999_ms = is_carried(0.999, calls).then(|| quantile_ms(0.999));
        Self { p999_ms, max_ms: quantile_ms(1.0) }
    }

    /// The texts for the columns `p99.9 ms` and `max ms`.
    pub(crate) fn cells_ms(self) -> [String; 2] {
        self.cells(1.0)
    }

    /// The same in µs.
    pub(crate) fn cells_us(self) -> [String; 2] {
        self.cells(1e3)
    }

    fn cells(self, factor: f64) -> [String; 2] {
        let cell = |ms: f64| digits(ms * factor);
        [self.p999_ms.map(cell).unwrap_or_default(), cell(self.max_ms)]
    }

    /// The figures as the end of a sentence.
    pub(crate) fn described(self) -> String {
        let p999 = self.p999_ms.map(|ms| format!("p99.9 {} ms, ", digits(ms)));
        format!("{}at most {} ms", p999.unwrap_or_default(), digits(self.max_ms))
    }
}
