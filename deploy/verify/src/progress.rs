//! Tells the user what the check is doing.

use std::time::{Duration, Instant};

use halfmoon_storage::Forecast;

/// How often a long part of the check tells how far it is.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// Returns a function that gets the bytes that are done, and those in all. It calls `tell` now and then.
pub(crate) fn meter(doing: &str, mut tell: impl FnMut(&str)) -> impl FnMut(u64, u64) {
    let (mut forecast, mut told) = (Forecast::default(), Instant::now());
    forecast.describe(0, 0, told);
    move |done, total| {
        let now = Instant::now();
        if now >= told + TELL_EVERY {
            told = now;
            tell(&format!("{doing}: {} MiB{}", done >> 20, forecast.describe(done, total, now)));
        }
    }
}
