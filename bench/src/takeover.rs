//! Measures how long it takes until another engine has finished all roots of a dead engine.
//!
//! An engine that is gone is *evicted*: a record in the log excludes it. Another engine, its *heir*, then
//! goes on with the unfinished roots, and reports when all of them have ended.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use halfmoon_cluster::http::Call;
use halfmoon_cluster::{Gateways, Part};
use hyper::Method;
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How often the engines are polled. This interval limits the accuracy of the measurement.
const POLL_EVERY: Duration = Duration::from_millis(3);
/// How long an engine may take to answer.
const STATUS_WITHIN: Duration = Duration::from_secs(1);

/// One incarnation of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
pub(crate) struct Incarnation {
    /// The engine's id.
    node: u32,
    #[serde(rename = "incarnation")]
    number: u64,
}

/// What runs on an engine.
pub(crate) struct EngineWork {
    pub(crate) incarnation: Incarnation,
    pub(crate) unfinished_roots: u64,
}

/// A takeover, as the heir reports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
pub(crate) struct Takeover {
    /// The id of the dead engine.
    engine: u32,
    /// The number of its incarnation.
    incarnation: u64,
    /// The number of roots that were unfinished when the engine was evicted.
    pub(crate) roots: u64,
    /// The time from the eviction to the end of the last of these roots, in µs. `None`: not all have ended.
    pub(crate) took_us: Option<u64>,
}

/// The fields of an engine's status that this module needs.
#[derive(Debug, Deserialize)]
struct Status {
    #[serde(flatten)]
    incarnation: Incarnation,
    unfinished_roots: u64,
    takeovers: Vec<Takeover>,
}

/// What runs on an engine now. `None`: the engine does not answer.
pub(crate) async fn work_of(gateways: &Gateways, engine: usize) -> Option<EngineWork> {
    let Status { incarnation, unfinished_roots, .. } = status(gateways, engine).await?;
    Some(EngineWork { incarnation, unfinished_roots })
}

/// Waits until another engine has finished all roots of the incarnation `dead`. `None`: that did not happen
/// in time.
pub(crate) async fn until_taken_over(
    gateways: &Gateways,
    dead: Incarnation,
    within: Duration,
) -> Option<Takeover> {
    let deadline = Instant::now() + within;
    while Instant::now() < deadline {
        for engine in 0..gateways.cluster().engines() {
            let Some(status) = status(gateways, engine).await else { continue };
            for takeover in status.takeovers {
                let is_of_dead =
                    takeover.engine == dead.node && takeover.incarnation == dead.number;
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
        let Some(work) = work_of(&self.gateways, engine).await else { return };
        let (gateways, died) = (Arc::clone(&self.gateways), Instant::now());
        self.watched.spawn(async move {
            let takeover = until_taken_over(&gateways, work.incarnation, WATCHED_FOR).await?;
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

async fn status(gateways: &Gateways, engine: usize) -> Option<Status> {
    let call = Call {
        method: Method::GET,
        path: "/v1/status",
        headers: &[],
        body: Bytes::new(),
        timeout: STATUS_WITHIN,
    };
    let reply = gateways.client(engine)?.send(call).await.ok()?;
    serde_json::from_slice(&reply.body).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_an_engine_is_parsed() {
        let text = r#"{"node": 22, "incarnation": 4, "epoch": 9, "unfinished_roots": 3,
            "takeovers": [
                {"engine": 21, "incarnation": 7, "at": 55, "roots": 2, "unfinished": 1, "took_us": null},
                {"engine": 21, "incarnation": 8, "at": 66, "roots": 1, "unfinished": 0, "took_us": 12}
            ]}"#;
        let status: Status = serde_json::from_str(text).unwrap();
        assert_eq!(status.incarnation, Incarnation { node: 22, number: 4 });
        assert_eq!(status.unfinished_roots, 3);
        let took: Vec<_> = status.takeovers.iter().map(|takeover| takeover.took_us).collect();
        assert_eq!(took, [None, Some(12)], "the first takeover has not ended");
    }
}
