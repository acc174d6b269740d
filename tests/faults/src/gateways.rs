//! Requests to the engines of a cluster under faults.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::http::{Reply, Request, send};

/// How long a client waits for one gateway. After that, it asks another one.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Pause before another gateway is asked.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The deadline that a gateway gets is this much shorter than the client's patience, so that the client still
/// gets the answer that the deadline has passed.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);

/// The gateways of a cluster. Requests go to them in turn.
pub(super) struct Gateways {
    addresses: Vec<SocketAddr>,
    /// The number of requests so far.
    requests: AtomicUsize,
}

impl Gateways {
    pub(super) fn new(addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, requests: AtomicUsize::new(0) }
    }

    fn next(&self) -> SocketAddr {
        self.addresses[self.requests.fetch_add(1, Ordering::Relaxed) % self.addresses.len()]
    }

    /// Sends a POST request to one gateway, once. `None`: there is no answer, so the request may or may not
    /// have had an effect.
    pub(super) fn post(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
        timeout: Duration,
    ) -> Option<Reply> {
        let deadline_ms = (timeout - DEADLINE_MARGIN).as_millis().to_string();
        let headers = &[headers, &[("halfmoon-deadline-ms", &deadline_ms)]].concat();
        send(self.next(), &Request { method: "POST", path, headers, body, timeout }).ok()
    }

    /// Asks every gateway for a JSON document. `None`: this gateway does not give it.
    pub(super) fn each(&self, path: &str) -> Vec<Option<Value>> {
        let ask = |to: &SocketAddr| serde_json::from_slice(&get(*to, path)?.body).ok();
        self.addresses.iter().map(ask).collect()
    }

    /// The status of each engine. `None`: the engine does not answer.
    pub(super) fn statuses(&self) -> Vec<Option<Value>> {
        self.each("/v1/status")
    }

    /// The highest epoch that an engine knows.
    pub(super) fn epoch(&self) -> Option<u64> {
        self.statuses().iter().flatten().filter_map(|status| status["epoch"].as_u64()).max()
    }

    /// Checks that all engines answer, and know of no unfinished root.
    pub(super) fn check_all_ended(&self) -> anyhow::Result<()> {
        for (address, status) in self.addresses.iter().zip(self.statuses()) {
            let Some(status) = status else { anyhow::bail!("{address} does not answer") };
            let is_idle =
                status["unfinished_roots"] == 0 && status["unfinished_roots_of_cluster"] == 0;
            anyhow::ensure!(is_idle, "something has not ended: {status}");
        }
        Ok(())
    }
}

/// Sends a GET request to a node. `None`: it does not answer with 200.
pub(super) fn get(to: SocketAddr, path: &str) -> Option<Reply> {
    let request = Request { method: "GET", path, headers: &[], body: b"", timeout: ANSWER_WITHIN };
    send(to, &request).ok().filter(|reply| reply.status == 200)
}
