//! Notes whether the metadata store answers, and logs when an outage of the store begins and ends.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use halfmoon_meta::{CasError, Entry, Expected, MetaError, MetaStore, Revision};

use crate::node::health::Health;

/// A metadata store whose answers are noted in a node's health.
pub(crate) struct WatchedStore<S> {
    store: S,
    health: Arc<Health>,
    availability: Mutex<Availability>,
}

/// Whether the store answers, as far as requests have shown.
#[derive(Default)]
struct Availability {
    /// When the store last answered.
    answered_at: Option<Instant>,
    /// When the present outage began. `None`: the store answers.
    away_since: Option<Instant>,
}

/// A change of the store's availability.
#[derive(PartialEq, Eq, Debug)]
enum Change {
    /// The store does not answer any more.
    Away,
    /// The store answers again, after this time.
    Back(Duration),
}

impl Availability {
    /// Notes that a request was answered.
    fn note_answer(&mut self, now: Instant) -> Option<Change> {
        self.answered_at = Some(now);
        let away_since = self.away_since.take()?;
        Some(Change::Back(now.duration_since(away_since)))
    }

    /// Notes that the request sent at `sent` got no answer.
    fn note_silence(&mut self, sent: Instant, now: Instant) -> Option<Change> {
        // A request takes some seconds to fail. Perhaps the store has answered another one meanwhile.
        let has_answered_since = self.answered_at.is_some_and(|answered_at| answered_at > sent);
        if has_answered_since || self.away_since.is_some() {
            return None;
        }
        self.away_since = Some(now);
        Some(Change::Away)
    }
}

impl<S> WatchedStore<S> {
    pub(crate) fn new(store: S, health: Arc<Health>) -> Self {
        Self { store, health, availability: Mutex::default() }
    }

    /// Notes the end of a request that was sent at `sent`. If there was no answer, `silence` is the error.
    fn note(&self, sent: Instant, silence: Option<&MetaError>) {
        let now = Instant::now();
        let mut availability = self.availability.lock().unwrap_or_else(PoisonError::into_inner);
        let change = match silence {
            None => availability.note_answer(now),
            Some(_) => availability.note_silence(sent, now),
        };
        self.health.note_store(availability.away_since.is_none());
        match (change, silence) {
            (Some(Change::Away), Some(error)) => {
                tracing::warn!("{error}; this node asks again until it does");
            }
            (Some(Change::Back(after)), _) => {
                tracing::info!(after_s = after.as_secs(), "the metadata store answers again");
            }
            (Some(Change::Away) | None, _) => {}
        }
    }

    fn read<T>(&self, ask: impl FnOnce(&S) -> Result<T, MetaError>) -> Result<T, MetaError> {
        let sent = Instant::now();
        let answer = ask(&self.store);
        self.note(sent, answer.as_ref().err().filter(|error| error.is_unanswered()));
        answer
    }

    fn change<T>(&self, ask: impl FnOnce(&S) -> Result<T, CasError>) -> Result<T, CasError> {
        let sent = Instant::now();
        let answer = ask(&self.store);
        let error = match &answer {
            Ok(_) | Err(CasError::Conflict { .. }) => None,
            Err(CasError::Unknown { source } | CasError::Failed(source)) => Some(source),
        };
        self.note(sent, error.filter(|error| error.is_unanswered()));
        answer
    }
}

impl<S: MetaStore> MetaStore for WatchedStore<S> {
    fn members_down(&self, within: Duration) -> Vec<String> {
        self.store.members_down(within)
    }

    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
        self.read(|store| store.get(key))
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
        self.read(|store| store.list(prefix))
    }

    fn compare_and_set(
        &self,
        key: &str,
        expected: Expected,
        value: &[u8],
    ) -> Result<Revision, CasError> {
        self.change(|store| store.compare_and_set(key, expected, value))
    }

    fn delete(&self, key: &str, expected: Revision) -> Result<(), CasError> {
        self.change(|store| store.delete(key, expected))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store that answers only requests for the key `a`.
    struct OneKeyStore;

    fn away() -> MetaError {
        MetaError::Etcd { endpoint: "e".to_owned(), why: "away".to_owned() }
    }

    impl MetaStore for OneKeyStore {
        fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
            if key == "a" { Ok(None) } else { Err(away()) }
        }

        fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
            self.get(prefix).map(|_| Vec::new())
        }

        fn compare_and_set(
            &self,
            key: &str,
            _expected: Expected,
            _value: &[u8],
        ) -> Result<Revision, CasError> {
            match self.get(key) {
                Ok(current) => Err(CasError::Conflict { current }),
                Err(source) => Err(CasError::Unknown { source }),
            }
        }

        fn delete(&self, key: &str, _expected: Revision) -> Result<(), CasError> {
            Ok(self.get(key).map(drop)?)
        }
    }

    #[test]
    fn every_request_shows_whether_the_store_answers_and_a_conflict_is_an_answer() {
        let health = Health::new(Arc::default());
        let store = WatchedStore::new(OneKeyStore, Arc::clone(&health));
        for (key, is_answered) in [("b", false), ("a", true)] {
            let requests: [&dyn Fn(); 4] = [
                &|| drop(store.get(key)),
                &|| drop(store.list(key)),
                &|| drop(store.compare_and_set(key, Expected::Absent, b"")),
                &|| drop(store.delete(key, Revision(1))),
            ];
            for request in requests {
                health.note_store(!is_answered);
                request();
                assert_eq!(health.store_answers(), is_answered, "{key}");
            }
        }
    }

    #[test]
    fn an_outage_begins_once_and_ends_once() {
        let begin = Instant::now();
        let at = |second| begin + Duration::from_secs(second);
        let mut availability = Availability::default();
        assert_eq!(availability.note_answer(at(1)), None);
        assert_eq!(availability.note_silence(at(2), at(5)), Some(Change::Away));
        assert_eq!(availability.note_silence(at(3), at(6)), None);
        assert_eq!(availability.note_answer(at(9)), Some(Change::Back(Duration::from_secs(4))));
        // This request was sent during the outage, and has failed after its end.
        assert_eq!(availability.note_silence(at(7), at(10)), None);
        assert_eq!(availability.note_answer(at(11)), None);
        assert_eq!(availability.note_silence(at(12), at(15)), Some(Change::Away));
    }
}
