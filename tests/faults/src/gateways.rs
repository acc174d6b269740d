//! Requests to the engines of a cluster under faults.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use halfmoon_cluster::http::{Call, Client, Reply};
use hyper::Method;
use serde_json::Value;

/// How long anything may take to end once there are no faults. The limit is generous, because machines can be
/// slow and the pauses between attempts grow. A real hang exceeds any limit.
pub(crate) const END_WITHIN: Duration = Duration::from_secs(120);
/// How long a client waits for one gateway. After that, it asks another one.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Pause before another gateway is asked.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The deadline that a gateway gets is this much shorter than the client's patience, so that the client still
/// gets the answer that the deadline has passed.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);

/// The gateways of a cluster. Requests go to them in turn.
pub(crate) struct Gateways {
    addresses: Vec<SocketAddr>,
    /// The number of requests so far.
    requests: AtomicUsize,
}

impl Gateways {
    pub(crate) fn new(addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, requests: AtomicUsize::new(0) }
    }

    fn next(&self) -> SocketAddr {
        self.addresses[self.requests.fetch_add(1, Ordering::Relaxed) % self.addresses.len()]
    }

    /// Sends a POST request to one gateway, once. `None`: there is no answer, so the request may or may not
    /// have had an effect.
    pub(crate) fn post(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
        timeout: Duration,
    ) -> Option<Reply> {
        let deadline_ms = (timeout - DEADLINE_MARGIN).as_millis().to_string();
        let headers = &[headers, &[("halfmoon-deadline-ms", &deadline_ms)]].concat();
        let body = Bytes::copy_from_slice(body);
        send(self.next(), Call { method: Method::POST, path, headers, body, timeout })
    }

    /// Asks every gateway for a JSON document. `None`: this gateway does not give it.
    pub(crate) fn each(&self, path: &str) -> Vec<Option<Value>> {
        let ask = |to: &SocketAddr| serde_json::from_slice(&get(*to, path)?.body).ok();
        self.addresses.iter().map(ask).collect()
    }

    /// The status of each engine. `None`: the engine does not answer.
    pub(crate) fn statuses(&self) -> Vec<Option<Value>> {
        self.each("/v1/status")
    }

    /// The highest epoch that an engine knows.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.statuses().iter().flatten().filter_map(|status| status["epoch"].as_u64()).max()
    }

    /// Checks that all engines answer, and know of no unfinished root.
    pub(crate) fn check_all_ended(&self) -> anyhow::Result<()> {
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
pub(crate) fn get(to: SocketAddr, path: &str) -> Option<Reply> {
    let (body, timeout) = (Bytes::new(), ANSWER_WITHIN);
    send(to, Call { method: Method::GET, path, headers: &[], body, timeout })
        .filter(|reply| reply.status == 200)
}

/// Sends a request on a new connection.
fn send(to: SocketAddr, call: Call<'_>) -> Option<Reply> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(Client::new(to).send(call)).ok()
}

/// The body of an answer, for messages.
pub(crate) fn text(reply: &Reply) -> String {
    String::from_utf8_lossy(&reply.body).trim_end().to_owned()
}
