//! The metrics of each function. The engine's thread writes them, and takes no lock for that. Only the first
//! call of a function allocates.

use std::fmt::Write as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use halfmoon_transport::metrics::describe;

use super::{BOUNDS_US, Histogram, count};

/// The most functions with metrics of their own. Each has 22 series. The first ones that are called keep
/// their places until the engine ends, and all later ones count together as `OTHERS`.
pub const FUNCTIONS_COUNTED_MAX: usize = 256;
/// Half of the slots stay empty, so a search is short, and always ends.
const SLOTS: usize = 2 * FUNCTIONS_COUNTED_MAX;
/// The label of the functions without a place. No function has such a name.
const OTHERS: &str = "(others)";

type Slot = OnceLock<Box<(String, Counters)>>;

/// A hash table of functions, which only grows.
pub struct ByFunction {
    slots: Box<[Slot]>,
    taken: AtomicUsize,
    others: Counters,
}

#[derive(Default)]
struct Counters {
    errors: AtomicU64,
    failed_attempts: AtomicU64,
    /// The time of each call. So it has their number, too.
    times: Histogram,
}

/// The calls of a function that have ended on this engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ends {
    /// Those with an error.
    pub errors: u64,
    /// All of them, by the first of [`BOUNDS_US`] that their time does not exceed.
    pub buckets: [u64; BOUNDS_US.len() + 1],
}

impl Default for ByFunction {
    fn default() -> Self {
        let slots = std::iter::repeat_with(Slot::new).take(SLOTS).collect();
        Self { slots, taken: AtomicUsize::new(0), others: Counters::default() }
    }
}

impl ByFunction {
    /// Notes that a call has ended or was given up, after this many µs.
    pub fn note_end(&self, function: &str, took_us: u64, is_error: bool) {
        let counters = self.counters(function);
        counters.times.add(&BOUNDS_US, took_us);
        if is_error {
            count(&counters.errors);
        }
    }

    /// Notes that an attempt has failed.
    pub fn note_failed_attempt(&self, function: &str) {
        count(&self.counters(function).failed_attempts);
    }

    /// The ends of a function's calls. `None`: they count together with those of others.
    #[must_use]
    pub fn ends(&self, function: &str) -> Option<Ends> {
        match self.slot(function).get() {
            Some(own) => Some(own.1.ends()),
            None => (!self.is_full()).then(Ends::default),
        }
    }

    fn is_full(&self) -> bool {
        self.taken.load(Ordering::Relaxed) >= FUNCTIONS_COUNTED_MAX
    }

    /// The slot that a function has, or would get.
    fn slot(&self, function: &str) -> &Slot {
        let mix = |hash: usize, byte| hash.wrapping_mul(31).wrapping_add(usize::from(byte));
        let mut at = function.bytes().fold(0, mix) % SLOTS;
        while self.slots[at].get().is_some_and(|other| other.0 != function) {
            at = (at + 1) % SLOTS;
        }
        &self.slots[at]
    }

    fn counters(&self, function: &str) -> &Counters {
        let slot = self.slot(function);
        if slot.get().is_none() && self.is_full() {
            return &self.others;
        }
        let own = slot.get_or_init(|| {
            self.taken.fetch_add(1, Ordering::Relaxed);
            Box::new((function.to_owned(), Counters::default()))
        });
        &own.1
    }

    pub(super) fn print(&self, text: &mut String) {
        let own = self.slots.iter().filter_map(OnceLock::get).map(|own| (own.0.as_str(), &own.1));
        let mut all: Vec<_> = own.chain(self.is_full().then_some((OTHERS, &self.others))).collect();
        all.sort_by_key(|(function, _)| *function);

        let mut print = |name, help, value: fn(&Counters) -> u64| {
            let name = format!("halfmoon_function_{name}_total");
            describe(text, &name, "counter", help);
            for (function, counters) in &all {
                let _ok = writeln!(text, "{name}{{function=\"{function}\"}} {}", value(counters));
            }
        };
        print("calls", "Calls that ended, or were given up.", |it| it.ends().buckets.iter().sum());
        print("errors", "Those with an error that is not expected, or given up.", |it| {
            it.errors.load(Ordering::Relaxed)
        });
        print("failed_attempts", "Attempts that crashed, or asked for another one.", |it| {
            it.failed_attempts.load(Ordering::Relaxed)
        });

        let name = "halfmoon_function_seconds";
        describe(
            text,
            name,
            "histogram",
            "Time from the start of a call to its end, with its waits.",
        );
        for (function, counters) in all {
            counters.times.print(&BOUNDS_US, name, Some(("function", function)), text);
        }
    }
}

impl Counters {
    fn ends(&self) -> Ends {
        let buckets = self.times.buckets.each_ref().map(|bucket| bucket.load(Ordering::Relaxed));
        Ends { errors: self.errors.load(Ordering::Relaxed), buckets }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_function_has_its_own_metrics_until_there_are_too_many() {
        let (functions, mut text) = (ByFunction::default(), String::new());
        assert_eq!(functions.ends("f0"), Some(Ends::default()));
        for number in 0..FUNCTIONS_COUNTED_MAX + 3 {
            functions.note_end(&format!("f{number}"), 250, false);
        }
        functions.note_end("f7", 60_000_000, true);
        functions.note_failed_attempt("f7");

        functions.print(&mut text);
        for line in [
            r#"calls_total{function="f7"} 2"#,
            r#"errors_total{function="f7"} 1"#,
            r#"errors_total{function="f8"} 0"#,
            r#"failed_attempts_total{function="f7"} 1"#,
            r#"seconds_bucket{function="f7",le="0.000300"} 1"#,
            r#"seconds_sum{function="f7"} 60.000250"#,
            r#"calls_total{function="(others)"} 3"#,
        ] {
            assert!(text.contains(&format!("\nhalfmoon_function_{line}\n")), "{line}");
        }
        let series = text.lines().filter(|line| !line.starts_with('#')).count();
        assert_eq!(series, 22 * (FUNCTIONS_COUNTED_MAX + 1));
        assert_eq!(functions.ends("f7").map(|ends| ends.errors), Some(1));
        assert_eq!(functions.ends(&format!("f{FUNCTIONS_COUNTED_MAX}")), None);
    }
}
