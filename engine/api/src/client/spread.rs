//! Chooses the engine for each call, and lets the call see what its client has seen at other engines. Nothing
//! here does I/O or reads a clock: times count from the making of the client.
//!
//! Python has the same rules. Both run the cases in `spread.json`.

use std::time::Duration;

/// After this time, every engine shows a write by itself. They promise that for half of it. So a client
/// forgets its cursor, which a restored cluster would refuse.
const SETTLED_AFTER: Duration = Duration::from_secs(2);
/// An engine that has failed a request rests for this many times as long as the request took.
const REST_FACTOR: u32 = 10;
const REST_MIN: Duration = Duration::from_secs(1);
const REST_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Spread {
    rests: Vec<Rest>,
    /// The highest cursor of the answers, and until when calls need it.
    cursor: u64,
    cursor_until: Duration,
    /// Until this time, the client may know of a write that its cursor does not cover.
    unsure_until: Duration,
}

/// An engine gets no calls while it rests, unless all do. Both times are zero for a sound one.
#[derive(Clone, Copy, Debug, Default)]
struct Rest {
    length: Duration,
    until: Duration,
}

/// What a call has to ask for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    Nothing,
    Cursor(u64),
    Linearizable,
}

impl Spread {
    /// A new client sees all that was acknowledged before it was made.
    pub(super) fn new(engines: usize) -> Self {
        let rests = vec![Rest::default(); engines];
        Self { rests, cursor: 0, cursor_until: Duration::ZERO, unsure_until: SETTLED_AFTER }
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

    pub(super) fn need(&self, now: Duration) -> Need {
        if now < self.unsure_until {
            Need::Linearizable
        } else if now < self.cursor_until {
            Need::Cursor(self.cursor)
        } else {
            Need::Nothing
        }
    }

    /// The engine has served a request.
    pub(super) fn note_answer(&mut self, engine: usize, cursor: Option<u64>, now: Duration) {
        self.set_rest(engine, Rest::default());
        let Some(cursor) = cursor else {
            self.unsure_until = now + SETTLED_AFTER;
            return;
        };
        self.cursor = if now < self.cursor_until { self.cursor.max(cursor) } else { cursor };
        self.cursor_until = now + SETTLED_AFTER;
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

    use serde_json::{Value, json};

    use super::*;

    #[derive(serde::Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Step {
        Chooses { hash: usize, engine: usize },
        Needs(Value),
        Answer { engine: usize, cursor: Option<u64> },
        Failure { engine: usize, took_s: u64 },
    }

    #[test]
    fn the_cases_of_all_clients_hold() {
        run_cases(|_| {});
    }

    #[test]
    fn each_planted_bug_is_found() {
        let bugs: [fn(&mut Spread); 5] = [
            |spread| spread.cursor = 0,
            |spread| spread.cursor_until = Duration::MAX,
            |spread| spread.unsure_until = Duration::ZERO,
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
                    Step::Needs(expected) => {
                        let need = match spread.need(now) {
                            Need::Nothing => Value::Null,
                            Need::Cursor(cursor) => json!(cursor),
                            Need::Linearizable => json!("linearizable"),
                        };
                        assert_eq!(need, expected, "{name}: {now:?}");
                    }
                    Step::Answer { engine, cursor } => spread.note_answer(engine, cursor, now),
                    Step::Failure { engine, took_s } => {
                        spread.note_failure(engine, Duration::from_secs(took_s), now);
                    }
                }
            }
        }
    }
}
