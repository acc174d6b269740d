//! The trend of a figure: whether it stays level while a load runs.

use serde::Serialize;

use crate::rounds::median;

/// The value of a figure at some moment.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Measurement {
    /// The time since the load began.
    pub(super) seconds: f64,
    pub(super) value: f64,
}

/// The growth of a figure over time.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(super) struct Trend {
    /// The median of all measurements.
    pub(super) median: f64,
    /// The growth per hour, in the unit of the figure.
    pub(super) per_hour: f64,
    /// The growth from the first measurement to the last.
    pub(super) growth: f64,
}

impl Trend {
    /// Fits a line to the measurements, which must be sorted by time. Its slope is the median of the slopes
    /// between all pairs of measurements, so a few outliers do not change it (the Theil-Sen estimator).
    /// `None`: no two measurements have different times.
    pub(super) fn of(measurements: &[Measurement]) -> Option<Self> {
        let mut slopes = Vec::new();
        for (index, earlier) in measurements.iter().enumerate() {
            for later in &measurements[index + 1..] {
                let seconds = later.seconds - earlier.seconds;
                if seconds > 0.0 {
                    slopes.push((later.value - earlier.value) / seconds);
                }
            }
        }

        let per_second = (!slopes.is_empty()).then(|| median(slopes))?;
        let seconds = measurements.last()?.seconds - measurements.first()?.seconds;
        Some(Self {
            median: median(measurements.iter().map(|measurement| measurement.value)),
            per_hour: per_second * 3600.0,
            growth: per_second * seconds,
        })
    }

    /// Whether the figure has grown by no more than a share of its median, or by no more than `noise`.
    pub(super) fn is_level(&self, share: f64, noise: f64) -> bool {
        self.growth <= (self.median * share).max(noise)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measurements of one hour, with the value of each minute.
    fn hour(value: impl Fn(u32) -> f64) -> Vec<Measurement> {
        let measurement =
            |minute| Measurement { seconds: f64::from(minute) * 60.0, value: value(minute) };
        (0..60).map(measurement).collect()
    }

    #[test]
    fn a_steady_leak_is_found_among_ups_and_downs_and_outliers() {
        let leak = hour(|minute| {
            let outlier = if minute % 20 == 7 { 900.0 } else { 0.0 };
            100.0 + f64::from(minute) + f64::from(minute % 4) * 3.0 + outlier
        });
        let trend = Trend::of(&leak).unwrap();
        assert!((trend.per_hour - 60.0).abs() < 3.0, "{trend:?}");
        assert!(!trend.is_level(0.1, 10.0), "{trend:?}");
    }

    #[test]
    fn a_steady_figure_and_a_falling_figure_are_both_level() {
        let steady = hour(|minute| 100.0 + f64::from(minute % 5));
        assert!(Trend::of(&steady).unwrap().is_level(0.02, 0.0));
        let falling = hour(|minute| 500.0 - f64::from(minute));
        assert!(Trend::of(&falling).unwrap().is_level(0.0, 0.0));
    }

    #[test]
    fn a_single_moment_has_no_trend() {
        assert_eq!(Trend::of(&[]), None);
        let at_one_moment = [5.0, 6.0].map(|value| Measurement { seconds: 1.0, value });
        assert_eq!(Trend::of(&at_one_moment), None);
    }
}
