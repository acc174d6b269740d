//! Says how far a long chore is, and how long it will still take.

use std::time::{Duration, Instant};

/// A rate says little before it was measured for this long.
const MEASURED_LEAST: Duration = Duration::from_secs(3);

/// Estimates the end of a chore from its mean rate.
#[derive(Default, Debug)]
pub struct Forecast {
    /// The first report, with what was done by then. A chore that goes on after a crash does not begin at 0.
    first: Option<(Instant, u64)>,
}

impl Forecast {
    /// Returns words to append to a line of progress, such as ` (12 %, about 3 min left)`. They are empty if
    /// there is no estimate. `total` may itself be an estimate, and too low.
    pub fn describe(&mut self, done: u64, total: u64, now: Instant) -> String {
        self.first.take_if(|(_, at_first)| done < *at_first);
        let (began, at_first) = *self.first.get_or_insert((now, done));
        let measured = now.saturating_duration_since(began);
        if measured < MEASURED_LEAST || done == at_first || done >= total {
            return String::new();
        }

        let left_ms = measured.as_millis() * u128::from(total - done) / u128::from(done - at_first);
        let left = match left_ms.div_ceil(1000) {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ 120..7200 => format!("{} min", seconds / 60),
            seconds => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
        };
        format!(" ({} %, about {left} left)", 100 * u128::from(done) / u128::from(total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_the_rate_since_the_first_report() {
        let (mut forecast, began) = (Forecast::default(), Instant::now());
        for (seconds, done, expected) in [
            (0, 500, ""),
            (1, 500, ""),
            (20, 500, ""),
            (30, 501, " (50 %, about 4 h 9 min left)"),
            (60, 600, " (60 %, about 4 min left)"),
            (80, 900, " (90 %, about 20 s left)"),
            (90, 1001, ""),
            // The chore has begun anew.
            (100, 0, ""),
            (110, 500, " (50 %, about 10 s left)"),
        ] {
            assert_eq!(
                forecast.describe(done, 1000, began + Duration::from_secs(seconds)),
                expected
            );
        }
    }
}
