//! Measures how long it takes until another engine has finished all roots of a dead engine.
//!
//! An engine that is gone is *evicted*: a record in the log excludes it. Another engine, its *heir*, then
//! goes on with the unfinished roots, and reports when all of them have ended.

use std::sync::Arc;
use std::time::Duration;

use halfmoon_api::Request;
use halfmoon_api::status::{Status, Takeover};
use halfmoon_cluster::{Gateways, Part};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How often the engines are polled. This interval limits the accuracy of the measurement.
const POLL_EVERY: Duration = Duration::from_millis(3);
/// How long an engine may take to answer.
const STATUS_WITHIN: Duration = Duration::from_secs(1);

/// What runs on an engine now. `None`: the engine does not answer.
pub(crate) async fn status(gateways: &Gateways, engine: usize) -> Option<Status> {
    gateways.client(engine)?.ask(&Request::status().timeout(STATUS_WITHIN)).await.ok()
}

/// Waits until another engine has finished all roots of a dead engine, whose last status was `dead`. `None`:
/// that did not happen in time.
pub(crate) async fn until_taken_over(
    gateways: &Gateways,
    dead: &Status,
    within: Duration,
) -> Option<Takeover> {
    let deadline = Instant::now() + within;
    while Instant::now() < deadline {
        for engine in 0..gateways.cluster().engines() {
            let Some(status) = status(gateways, engine).await else { continue };
            for takeover in status.takeovers {
                let is_of_dead =
                    takeover.engine == dead.node && takeover.incarnation == dead.incarnation;
                if is_of_dead && takeover.took_us.is_some() {
                    return Some(takeover);
                }
            }
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    None
}

/// Watches the takeovers of dead engines in the background.
pub struct Watch {
    gateways: Arc<Gateways>,
    watched: JoinSet<Option<Ended>>,
}

/// A takeover that is complete.
struct Ended {
    /// The number of roots that another engine had to finish.
    roots: u64,
    /// The time from the engine's death to the end of the last of them.
    took: Duration,
}

/// How long a takeover is watched.
const WATCHED_FOR: Duration = Duration::from_secs(30);

impl Watch {
    /// Makes a watch that has no engine to watch yet.
    #[must_use]
    pub fn new(gateways: Arc<Gateways>) -> Self {
        Self { gateways, watched: JoinSet::new() }
    }

    /// Notes that a node is about to be killed, stopped or cut off. Only engines are watched.
    pub async fn dies(&mut self, part: Part) {
        let Part::Engine(engine) = part else { return };
        let Some(dead) = status(&self.gateways, engine).await else { return };
        let (gateways, died) = (Arc::clone(&self.gateways), Instant::now());
        self.watched.spawn(async move {
            let takeover = until_taken_over(&gateways, &dead, WATCHED_FOR).await?;
            Some(Ended { roots: takeover.roots, took: died.elapsed() })
        });
    }

    /// Returns a time in ms for each engine that died with unfinished roots: the time from its death until
    /// all of them had ended.
    pub async fn ended_ms(mut self) -> Vec<f64> {
        let mut times_ms = Vec::new();
        while let Some(watched) = self.watched.join_next().await {
            match watched {
                Ok(Some(Ended { roots: 0, .. })) => {}
                Ok(Some(Ended { took, .. })) => times_ms.push(took.as_secs_f64() * 1e3),
                Ok(None) => tracing::warn!("no engine reports the end of a dead engine's roots"),
                Err(error) => tracing::warn!(%error, "the task that watches a takeover failed"),
            }
        }
        times_ms
    }
}
