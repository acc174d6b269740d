//! The latencies that the authors of the Halfmoon paper have published. Reports show them next to the
//! measured ones.

use crate::demo::Protocol;
use crate::report::plot::Point;

/// The title of the plot with the published latencies.
pub(super) const TITLE: &str = "Published: 15 machines on AWS, state in DynamoDB";

/// The shares of reads, in % of all operations.
const READS_PERCENT: [f64; 5] = [10.0, 30.0, 50.0, 70.0, 90.0];

/// The latencies under one protocol.
pub(super) struct Latencies {
    pub(super) protocol: Protocol,
    /// The median latency in ms, for each of the [`READS_PERCENT`].
    pub(super) p50_ms: [f64; 5],
}

/// The latencies of calls with ten operations of 256 bytes, at 100 calls per second. They come from the files
/// `lat_boki_0.txt` and `lat_2.txt` in the experiments of github.com/pkusys/Halfmoon-bench. Each function
/// there sleeps for 50 ms, which are subtracted here.
pub(super) const LATENCIES: [Latencies; 3] = [
    Latencies { protocol: Protocol::HalfmoonRead, p50_ms: [56.46, 50.58, 41.57, 36.05, 29.84] },
    Latencies { protocol: Protocol::HalfmoonWrite, p50_ms: [40.62, 40.24, 37.51, 36.0, 33.59] },
    Latencies { protocol: Protocol::Boki, p50_ms: [61.94, 57.88, 49.27, 44.5, 39.64] },
];

impl Latencies {
    /// The latencies by the share of reads.
    pub(super) fn points(&self) -> Vec<Point> {
        let all = READS_PERCENT.into_iter().zip(self.p50_ms);
        all.map(|(reads_percent, ms)| Point::new(reads_percent, ms)).collect()
    }
}

/// The share of reads from which on `halfmoon-read` is faster, in %: its range over the four rates of the
/// experiments.
pub(super) const CROSSING: &str = "63 to 76";
/// By how many % the better protocol is faster than Boki, according to the paper's abstract.
pub(super) const BELOW_BOKI: &str = "20 to 40";
/// How many times less that protocol adds to a call without a log, according to the abstract.
pub(super) const LESS_OVERHEAD: &str = "1.5 to 4.0";
/// How many times less storage it needs, by the files `log_gc_*.txt` of the experiments.
pub(super) const LESS_STORAGE: &str = "1.1 to 3.4";
