//! Chooses the engine for each call. Nothing here does I/O or reads a clock: times count from the making of
//! the client.
//!
//! Python has the same rules. Both run the cases in `spread.json`.

use std::time::Duration;

/// An engine that has failed a request rests for this many times as long as the request took.
const REST_FACTOR: u32 = 10;
const REST_MIN: Duration = Duration::from_secs(1);
const REST_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Spread {
    rests: Vec<Rest>,
}

/// An engine gets no calls while it rests, unless all do. Both times are zero for a sound one.
#[derive(Clone, Copy, Debug, Default)]
struct Rest {
    length: Duration,
    until: Duration,
}

impl Spread {
    pub(super) fn new(engines: usize) -> Self {
        Self { rests: vec![Rest::default(); engines] }
    }

    /// A name may have got more addresses, or fewer.
    pub(super) fn set_engines(&mut self, engines: usize) {
        self.rests.resize(engines, Rest::default());
    }

    /// The engine for a call whose key has this hash.
    pub(super) fn choose(&mut self, hash: usize, now: Duration) -> Option<usize> {
        let ready_by = self.rests.iter().map(|rest| rest.until).min()?.max(now);
        let is_ready = |engine: &usize| self.rests[*engine].until <= ready_by;
        let engines = self.rests.len();
        let chosen = Some(hash % engines).filter(is_ready).unwrap_or_else(|| {
            let ready = Vec::from_iter((0..engines).filter(is_ready));
            ready[hash / engines % ready.len()]
        });

        // After a rest, only one call tries the engine.
        let rest = &mut self.rests[chosen];
        if !rest.length.is_zero() {
            rest.until = now + rest.length;
        }
        Some(chosen)
    }

    /// The engine has served a request.
    pub(super) fn note_answer(&mut self, engine: usize) {
        self.set_rest(engine, Rest::default());
    }

    /// The engine has not answered, or cannot serve.
    pub(super) fn note_failure(&mut self, engine: usize, took: Duration, now: Duration) {
        let length = (REST_FACTOR * took).clamp(REST_MIN, REST_MAX);
        self.set_rest(engine, Rest { length, until: now + length });
    }

    /// The engine may have gone while it had the request.
    fn set_rest(&mut self, engine: usize, rest: Rest) {
        if let Some(known) = self.rests.get_mut(engine) {
            *known = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(serde::Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Step {
        Chooses { hash: usize, engine: usize },
        Answer { engine: usize },
        Failure { engine: usize, took_s: u64 },
    }

    #[test]
    fn the_cases_of_all_clients_hold() {
        run_cases(|_| {});
    }

    #[test]
    fn each_planted_bug_is_found() {
        let bugs: [fn(&mut Spread); 2] = [
            |spread| spread.rests.fill(Rest::default()),
            |spread| spread.rests.iter_mut().for_each(|rest| rest.length = Duration::ZERO),
        ];
        for (index, bug) in bugs.into_iter().enumerate() {
            assert!(std::panic::catch_unwind(|| run_cases(bug)).is_err(), "{index}");
        }
    }

    /// `bug` acts before each step.
    fn run_cases(bug: fn(&mut Spread)) {
        let cases: BTreeMap<String, Vec<(u64, Step)>> =
            serde_json::from_str(include_str!("spread.json")).unwrap();
        for (name, steps) in cases {
            let mut spread = Spread::new(3);
            for (second, step) in steps {
                let now = Duration::from_secs(second);
                bug(&mut spread);
                match step {
                    Step::Chooses { hash, engine } => {
                        assert_eq!(spread.choose(hash, now), Some(engine), "{name}: {now:?}");
                    }
                    Step::Answer { engine } => spread.note_answer(engine),
                    Step::Failure { engine, took_s } => {
                        spread.note_failure(engine, Duration::from_secs(took_s), now);
                    }
                }
            }
        }
    }
}
