//! Requests to the engines of a cluster under faults.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use halfmoon_api::status::Status;
use halfmoon_api::{Client, Error, Outcome, Request, http, path};
use hyper::Method;
use tokio::runtime::Runtime;

/// How long anything may take to end once there are no faults. The limit is generous, because machines can be
/// slow and the pauses between attempts grow. A real hang exceeds any limit.
pub(crate) const END_WITHIN: Duration = Duration::from_mins(2);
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

/// One client that spreads its calls over the gateways. It keeps its connections and its cursor.
pub(crate) struct Spreading {
    client: Client,
    runtime: Runtime,
}

impl Spreading {
    /// Like [`Gateways::call`].
    pub(crate) fn call(&self, call: Request<Outcome>, within: Duration) -> Result<Outcome, Error> {
        self.runtime.block_on(self.client.send(&limited(call, within)))
    }
}

impl Gateways {
    pub(crate) fn new(addresses: Vec<SocketAddr>) -> Self {
        Self { addresses, requests: AtomicUsize::new(0) }
    }

    pub(crate) fn spreading(&self) -> Spreading {
        Spreading { client: self.client(), runtime: runtime() }
    }

    /// A client that spreads its requests over the gateways.
    pub(crate) fn client(&self) -> Client {
        Client::of_servers(self.addresses.iter().map(|address| (*address).into())).spread()
    }

    fn next(&self) -> SocketAddr {
        self.addresses[self.requests.fetch_add(1, Ordering::Relaxed) % self.addresses.len()]
    }

    /// Sends a request to one gateway, once, on a new connection.
    pub(crate) fn ask<T>(&self, request: &Request<T>) -> Result<T, Error> {
        block_on(Client::from(self.next()).send(request))
    }

    /// Sends a call to one gateway, once, and waits this long for the answer.
    pub(crate) fn call(&self, call: Request<Outcome>, within: Duration) -> Result<Outcome, Error> {
        self.ask(&limited(call, within))
    }

    /// Sends a POST with a text to one gateway, once.
    pub(crate) fn post(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> anyhow::Result<http::Reply> {
        let (method, body, timeout) = (Method::POST, body.to_owned().into(), ANSWER_WITHIN);
        let call = http::Call { method, path, headers, body, timeout };
        Ok(block_on(http::Client::new(self.next()).send(call))?)
    }

    /// Sends a request to every gateway. `None`: this gateway answers with an error, or not at all.
    pub(crate) fn each<T>(&self, request: Request<T>) -> Vec<Option<T>> {
        let request = request.timeout(ANSWER_WITHIN);
        self.addresses.iter().map(|to| block_on(Client::from(*to).send(&request)).ok()).collect()
    }

    /// The status of each engine. `None`: the engine does not answer.
    pub(crate) fn statuses(&self) -> Vec<Option<Status>> {
        self.each(Request::status())
    }

    /// The problems in the statuses of all engines.
    pub(crate) fn problems(&self) -> BTreeSet<String> {
        self.statuses().into_iter().flatten().flat_map(|status| status.problems).collect()
    }

    /// The highest epoch that an engine knows.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.statuses().iter().flatten().map(|status| status.epoch).max()
    }

    /// Checks that all engines answer, and know of no unfinished root.
    pub(crate) fn check_all_ended(&self) -> anyhow::Result<()> {
        for (address, status) in self.addresses.iter().zip(self.statuses()) {
            let Some(status) = status else { anyhow::bail!("{address} does not answer") };
            let is_idle = status.unfinished_roots == 0 && status.unfinished_roots_of_cluster == 0;
            anyhow::ensure!(is_idle, "something has not ended: {status:?}");
        }
        Ok(())
    }
}

/// Whether a node of any role says that it is ready.
pub(crate) fn is_ready(node: SocketAddr) -> bool {
    let (method, body, timeout) = (Method::GET, Bytes::new(), ANSWER_WITHIN);
    let call = http::Call { method, path: path::READY, headers: &[], body, timeout };
    block_on(http::Client::new(node).send(call)).is_ok_and(|reply| reply.status == 200)
}

fn limited(call: Request<Outcome>, within: Duration) -> Request<Outcome> {
    call.deadline(within - DEADLINE_MARGIN).timeout(within)
}

pub(crate) fn block_on<T>(request: impl Future<Output = T>) -> T {
    runtime().block_on(request)
}

fn runtime() -> Runtime {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime needs only a few file descriptors")
}
