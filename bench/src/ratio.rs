//! Tells a change from noise. A ratio of two figures has an interval, which has the true ratio in 99 of 100
//! runs. Noise multiplies figures, so the calculation is with their logarithms.

use std::fmt;

use serde::Serialize;

/// Two clusters of one build differ by up to this factor, however long they are measured: their files and
/// their memory lie elsewhere.
const ALIKE_FACTOR: f64 = 1.03;

/// A tail that only some rounds have counts as a difference from this factor on.
pub(crate) const STALL_FACTOR: f64 = 2.0;

/// The quantile 0.995 of Student's t, from these degrees of freedom on.
const T: [(f64, f64); 12] = [
    (60.0, 2.66),
    (30.0, 2.75),
    (19.0, 2.86),
    (12.0, 3.05),
    (9.0, 3.25),
    (7.0, 3.50),
    (6.0, 3.71),
    (5.0, 4.03),
    (4.0, 4.60),
    (3.0, 5.84),
    (2.0, 9.92),
    (0.0, 63.66),
];

/// The second figure, divided by the first.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Ratio {
    pub(crate) ratio: f64,
    pub(crate) interval: [f64; 2],
    /// Whether a large ratio of all calls lies outside of the rounds' interval.
    #[serde(skip)]
    is_of_some_rounds: bool,
}

/// The names of the figures that count calls without a result.
pub(crate) const ERRORS: [&str; 2] = ["failed", "expected errors"];

/// The quantile 0.995 of the normal distribution.
const Z: f64 = 2.576;

/// How many calls of two runs had no result, for each of [`ERRORS`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Errors {
    pub(crate) counts: [[f64; 2]; 2],
    /// The number of all calls in each run, if both tell it.
    pub(crate) calls: Option<[f64; 2]>,
}

impl Errors {
    /// Judges a figure of the second run, whose rounds have given this ratio.
    ///
    /// A run that answers fewer calls cannot win: a call that ends with an error may have done less work.
    pub(crate) fn verdict(&self, figure: &str, ratio: Option<Ratio>) -> &'static str {
        let of_errors = [0, 1].map(|kind| self.of_kind(kind));
        if let Some(kind) = ERRORS.iter().position(|name| *name == figure) {
            return of_errors[kind];
        }
        let verdict = ratio.map_or("no interval", |ratio| ratio.verdict(figure));
        let is_spoilt =
            |(word, opposite)| verdict.starts_with(word) && of_errors.contains(&opposite);
        if [("better", "worse"), ("worse", "better")].into_iter().any(is_spoilt) {
            return NOT_COMPARABLE;
        }
        verdict
    }

    /// Compares the shares of the errors among all calls.
    fn of_kind(&self, kind: usize) -> &'static str {
        let [first, second] = self.counts[kind];
        // Without the numbers of calls, both runs count as equally long, and errors as rare.
        let [of_first, of_second] = self.calls.unwrap_or([1e15; 2]).map(|calls| calls.max(1.0));
        let (first_share, second_share) = (first / of_first, second / of_second);
        let share = (first + second) / (of_first + of_second);
        let noise = Z * (share * (1.0 - share) * (of_first.recip() + of_second.recip())).sqrt();
        let exceeds = |one: f64, other: f64| one > (other + noise).max(other * ALIKE_FACTOR);

        // A run with a failure ends with an error, so the first one is no noise.
        if exceeds(second_share, first_share) || kind == 0 && first < 1.0 && second >= 1.0 {
            "worse"
        } else if exceeds(first_share, second_share) {
            "better"
        } else {
            "no difference"
        }
    }
}

/// The verdict on a figure that favours the run with more errors.
pub(crate) const NOT_COMPARABLE: &str = "not comparable";

/// Whether a verdict says that the figures differ by more than noise.
pub(crate) fn is_clear(verdict: &str) -> bool {
    verdict.starts_with("better") || verdict.starts_with("worse")
}

/// The mean of some logarithms.
struct Mean {
    value: f64,
    variance: f64,
    freedom: f64,
}

impl Ratio {
    /// From the ratio in each round of a run that has measured both. `None` without two rounds.
    pub(crate) fn paired(ratios: &[f64]) -> Option<Self> {
        Mean::of(ratios).map(Self::of)
    }

    /// From the rounds of two runs, by Welch's method.
    pub(crate) fn unpaired(first: &[f64], second: &[f64]) -> Option<Self> {
        let (first, second) = (Mean::of(first)?, Mean::of(second)?);
        let variance = first.variance + second.variance;
        let part = |mean: &Mean| mean.variance.powi(2) / mean.freedom;
        let freedom = variance.powi(2) / (part(&first) + part(&second));
        Some(Self::of(Mean { value: second.value - first.value, variance, freedom }))
    }

    fn of(Mean { value, variance, freedom }: Mean) -> Self {
        let t = T.into_iter().find(|(from, _)| freedom >= *from).map_or(0.0, |(_, t)| t);
        let half = t * variance.sqrt();
        let interval = [value - half, value + half].map(f64::exp);
        Self { ratio: value.exp(), interval, is_of_some_rounds: false }
    }

    /// Takes the ratio of two percentiles of all calls in place of that of the rounds. A stall in one round
    /// hardly moves the mean of the rounds. The interval grows until it includes the new ratio.
    pub(crate) fn of_all_calls(self, ratio: f64) -> Self {
        let [low, high] = self.interval;
        let is_large = ratio.max(ratio.recip()) >= STALL_FACTOR;
        let is_of_some_rounds = is_large && !(low..=high).contains(&ratio);
        Self { ratio, interval: [low.min(ratio), high.max(ratio)], is_of_some_rounds }
    }

    fn is_clear_in_rounds(&self) -> bool {
        self.interval[0] > ALIKE_FACTOR || self.interval[1] < 1.0 / ALIKE_FACTOR
    }

    /// Judges the second figure by its name. Rates should be high, and all others low.
    fn verdict(&self, figure: &str) -> &'static str {
        let is_better = (self.ratio > 1.0) == figure.ends_with("/s");
        match (self.is_clear_in_rounds(), self.is_of_some_rounds, is_better) {
            (true, _, true) => "better",
            (true, _, false) => "worse",
            (false, true, true) => "better in some rounds",
            (false, true, false) => "worse in some rounds",
            (false, false, _) => "no difference",
        }
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { ratio, interval: [low, high], .. } = self;
        match *high < 1000.0 {
            true => write!(f, "× {ratio:.2} ({low:.2}–{high:.2})"),
            false => write!(f, "× {ratio:.2} (from {low:.2})"),
        }
    }
}

impl Mean {
    /// A round without a successful call has no figure, and is left out.
    fn of(values: &[f64]) -> Option<Self> {
        let logs = Vec::from_iter(values.iter().map(|it| it.ln()).filter(|log| log.is_finite()));
        let count = logs.len() as f64;
        let value = logs.iter().sum::<f64>() / count;
        let squares: f64 = logs.iter().map(|log| (log - value).powi(2)).sum();
        let freedom = count - 1.0;
        (logs.len() > 1).then(|| Self { value, variance: squares / freedom / count, freedom })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::random_from;

    /// Ten rounds with a noise of a tenth.
    fn rounds(seed: u64, figure: f64) -> Vec<f64> {
        let noise = |round| (random_from(seed << 8 | round) % 2001) as f64 / 1e4 - 0.1;
        (0..10).map(|round| figure * noise(round).exp()).collect()
    }

    #[test]
    fn about_one_interval_in_a_hundred_misses_the_true_ratio() {
        let paired = |seed| Ratio::paired(&rounds(seed, 2.0));
        let unpaired = |seed: u64| Ratio::unpaired(&rounds(seed, 3.0), &rounds(!seed, 6.0));
        for measure in [paired as fn(u64) -> _, unpaired] {
            let intervals = (0..2000).map(|seed| measure(seed).unwrap().interval);
            let misses = intervals.filter(|[low, high]| !(low..high).contains(&&2.0)).count();
            assert!((5..45).contains(&misses), "{misses}");
        }
    }

    #[test]
    fn a_larger_share_of_errors_is_worse_and_wins_nothing() {
        let failed = |counts, calls| Errors { counts: [counts, [0.0; 2]], calls };
        for (counts, calls, expected) in [
            ([0.0, 0.0], Some([100.0; 2]), "no difference"),
            ([0.0, 1.0], Some([1e6; 2]), "worse"),
            ([10.0, 12.0], Some([100.0; 2]), "no difference"),
            ([100.0, 200.0], Some([1e3, 2e3]), "no difference"),
            ([100.0, 100.0], Some([1e4, 100.0]), "worse"),
            ([90.0, 0.0], None, "better"),
        ] {
            assert_eq!(failed(counts, calls).verdict("failed", None), expected, "{counts:?}");
        }

        let (faster, slower) = (Ratio::paired(&[0.5; 9]), Ratio::paired(&[2.0; 9]));
        let refuses = Errors { counts: [[0.0; 2], [30.0, 90.0]], calls: Some([100.0; 2]) };
        assert_eq!(refuses.verdict("p50 ms", faster), NOT_COMPARABLE);
        assert_eq!(refuses.verdict("calls/s", slower), NOT_COMPARABLE);
        assert_eq!(refuses.verdict("p50 ms", slower), "worse");
        assert_eq!(failed([90.0, 0.0], None).verdict("p50 ms", slower), NOT_COMPARABLE);
    }

    #[test]
    fn a_verdict_needs_an_interval_beyond_what_equal_clusters_differ_by() {
        let verdict = |ratios: &[f64], figure| Ratio::paired(ratios).map(|it| it.verdict(figure));
        assert_eq!(verdict(&[5.0], "p50 ms"), None);
        assert_eq!(verdict(&[1.01; 9], "p50 ms"), Some("no difference"));
        assert_eq!(verdict(&[1.1, 2.0, 1.2], "p50 ms"), Some("no difference"));
        assert_eq!(verdict(&[1.1, 1.11, 1.1], "p50 ms"), Some("worse"));
        assert_eq!(verdict(&[1.1, 1.11, 1.1], "calls/s"), Some("better"));
    }
}
