//! The health of this process's node: whether it makes progress, whether it serves, and whether its metadata
//! store answers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use halfmoon_transport::TrafficGauge;

/// How long the node's thread may be silent before it counts as stuck. A metadata store that does not answer
/// can block the thread for a few seconds.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// Why a node does not serve.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Unready {
    /// The node has not published its address yet.
    #[error("the node is starting")]
    Starting,
    /// The node waits for something, such as room on its disk.
    #[error("{0}")]
    Waiting(String),
    /// A storage node serves, but lacks some of the log or of the state.
    #[error(transparent)]
    Incomplete(halfmoon_storage::Unready),
    /// The node's thread has made no progress for this long.
    #[error("the node's thread has not answered for {} s", .0.as_secs())]
    Stuck(Duration),
}

/// The health of a node, as its own process sees it.
pub(crate) struct Health {
    traffic: Arc<TrafficGauge>,
    /// Why the node does not serve; `None` if it does.
    unready: Mutex<Option<Unready>>,
    /// What a storage node lacks; `None` if nothing.
    incomplete: Mutex<Option<halfmoon_storage::Unready>>,
    /// Whether the metadata store has answered the last request.
    store_answers: AtomicBool,
}

impl Health {
    /// The health of a node that is starting. The node's thread updates `traffic` in each turn.
    pub(crate) fn new(traffic: Arc<TrafficGauge>) -> Arc<Self> {
        let unready = Mutex::new(Some(Unready::Starting));
        let incomplete = Mutex::default();
        Arc::new(Self { traffic, unready, incomplete, store_answers: AtomicBool::new(true) })
    }

    /// The traffic gauge, which the node's thread updates in each turn.
    pub(crate) fn traffic(&self) -> Arc<TrafficGauge> {
        Arc::clone(&self.traffic)
    }

    /// Notes that the node has published its address.
    pub(crate) fn note_started(&self) {
        self.unready().take_if(|unready| *unready == Unready::Starting);
    }

    /// Notes what the node waits for. `None` if it serves.
    pub(crate) fn note_waiting(&self, why: Option<String>) {
        *self.unready() = why.map(Unready::Waiting);
    }

    /// Notes what a storage node lacks. `None` if it has the log and the state.
    pub(crate) fn note_incomplete(&self, why: Option<halfmoon_storage::Unready>) {
        *self.incomplete.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    /// Notes whether the metadata store has answered a request.
    pub(crate) fn note_store(&self, answers: bool) {
        self.store_answers.store(answers, Ordering::Relaxed);
    }

    /// Whether the metadata store has answered the last request.
    pub(crate) fn store_answers(&self) -> bool {
        self.store_answers.load(Ordering::Relaxed)
    }

    fn unready(&self) -> MutexGuard<'_, Option<Unready>> {
        self.unready.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks whether the node's thread makes progress. A node that starts or waits is healthy, too.
    pub(crate) fn check(&self, now: Instant) -> Result<(), Unready> {
        match self.traffic.silent_for(now) {
            Some(silence) if silence >= STUCK_AFTER => Err(Unready::Stuck(silence)),
            _ => Ok(()),
        }
    }

    /// Checks whether the node serves.
    pub(crate) fn check_ready(&self, now: Instant) -> Result<(), Unready> {
        self.check(now)?;
        let incomplete = *self.incomplete.lock().unwrap_or_else(PoisonError::into_inner);
        self.unready().clone().or(incomplete.map(Unready::Incomplete)).map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use halfmoon_transport::Traffic;

    use super::*;

    #[test]
    fn a_node_serves_unless_it_starts_waits_or_is_stuck() {
        let traffic = Arc::<TrafficGauge>::default();
        let health = Health::new(Arc::clone(&traffic));
        let now = Instant::now();
        assert_eq!((health.check(now), health.check_ready(now)), (Ok(()), Err(Unready::Starting)));

        traffic.update_if_due(now, Traffic::default, std::iter::empty());
        health.note_started();
        assert_eq!(health.check_ready(now), Ok(()));
        health.note_waiting(Some("the disk is full".to_owned()));
        health.note_started();
        let full = Unready::Waiting("the disk is full".to_owned());
        assert_eq!((health.check(now), health.check_ready(now)), (Ok(()), Err(full)));

        let copying = halfmoon_storage::Unready::Copying;
        health.note_incomplete(Some(copying));
        health.note_waiting(None);
        assert_eq!(health.check_ready(now), Err(Unready::Incomplete(copying)));

        let later = now + 2 * STUCK_AFTER;
        assert_matches!(health.check(later), Err(Unready::Stuck(_)));
        assert_matches!(health.check_ready(later), Err(Unready::Stuck(_)));
    }
}
