//! Sends requests to the engines of a cluster, each to the next engine in turn.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_api::{Credentials, Error, NotSent, Request, SetupError, path};
use halfmoon_meta::NodeEntry;
use hyper::Method;
use serde_json::Value;

use crate::Cluster;
use crate::http::{Call, Client, Reply, RequestError, Server};

/// The cached client of an engine. The cache is empty until the first request, and while the engine is down.
type CachedClient = Mutex<Option<LookedUp>>;

/// A client, and when its engine's address was last looked up.
struct LookedUp {
    client: Arc<Client>,
    at: Instant,
}

/// Sends requests to the engines of a cluster, in turn.
pub struct Gateways {
    cluster: Arc<dyn Cluster>,
    /// A client for calls to each engine.
    clients: Vec<CachedClient>,
    /// A client for deployments to each engine, and for other administration.
    admins: Vec<CachedClient>,
    /// The number of requests so far. It decides which engine is next.
    requests: AtomicUsize,
}

/// How long an engine's address is used before it is looked up again. A look-up takes longer than a short
/// call.
const LOOK_UP_EVERY: Duration = Duration::from_millis(100);
/// Pause before a request that may be repeated is sent to another engine.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a deployment may take, over all tries.
const DEPLOY_WITHIN: Duration = Duration::from_secs(90);

impl Gateways {
    /// Spreads requests over the cluster's engines.
    #[must_use]
    pub fn new(cluster: Arc<dyn Cluster>) -> Self {
        let unknown = || (0..cluster.engines()).map(|_| CachedClient::default()).collect();
        let (clients, admins) = (unknown(), unknown());
        Self { cluster, clients, admins, requests: AtomicUsize::new(0) }
    }

    /// The cluster whose engines get the requests.
    #[must_use]
    pub fn cluster(&self) -> &Arc<dyn Cluster> {
        &self.cluster
    }

    /// A client for the address that the engine has, or had a moment ago. `None`: the engine is down.
    #[must_use]
    pub fn client(&self, engine: usize) -> Option<Arc<Client>> {
        current_client(&self.clients[engine], || self.cluster.gateway(engine))
    }

    /// A client for requests to an engine other than calls, such as deployments. `None`: the engine is down.
    #[must_use]
    pub fn admin(&self, engine: usize) -> Option<Arc<Client>> {
        current_client(&self.admins[engine], || self.cluster.admin(engine))
    }

    /// The client of the next engine in turn that is up. `client` returns the client of an engine.
    fn next(&self, client: impl Fn(usize) -> Option<Arc<Client>>) -> Option<Arc<Client>> {
        let engines = self.cluster.engines();
        let first = self.requests.fetch_add(1, Ordering::Relaxed);
        (0..engines).find_map(|step| client((first + step) % engines))
    }

    /// Sends a request to the next engine, without a second try.
    pub async fn once(&self, call: Call<'_>) -> Result<Reply, RequestError> {
        send(self.next(|engine| self.client(engine)), call).await
    }

    /// Sends a typed request to the next engine, without a second try.
    pub async fn ask<T>(&self, request: &Request<T>) -> Result<T, Error> {
        let is_call = request.is_for_callers();
        let client =
            self.next(|engine| if is_call { self.client(engine) } else { self.admin(engine) });
        client.ok_or(Error::NotSent(NotSent::NoServer))?.ask(request).await
    }

    /// Sends a request to one engine after another, until one gives a final answer or the deadline has
    /// passed. The request has to be one that may be repeated: a read, or one with an idempotency key.
    pub async fn until_answered(&self, call: Call<'_>, deadline: Duration) -> Option<Reply> {
        self.until_final(call, deadline, |engine| self.client(engine)).await
    }

    /// Like [`Self::until_answered`], but gets the client of each engine from `client`.
    async fn until_final(
        &self,
        call: Call<'_>,
        deadline: Duration,
        client: impl Fn(usize) -> Option<Arc<Client>>,
    ) -> Option<Reply> {
        let end = tokio::time::Instant::now() + deadline;
        while tokio::time::Instant::now() < end {
            match send(self.next(&client), call.clone()).await {
                Ok(reply) if is_final(&reply) => return Some(reply),
                Ok(reply) => tracing::debug!(status = %reply.status, "not final, asking again"),
                Err(error) => tracing::debug!(%error, "asking another engine"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        None
    }

    /// Invokes a function with a JSON input until it is answered.
    pub async fn invoke(
        &self,
        function: &str,
        input: &Value,
        headers: &[(&str, &str)],
        deadline: Duration,
    ) -> anyhow::Result<Value> {
        let path = path::fill(path::INVOKE, function);
        let call = Call {
            method: Method::POST,
            path: &path,
            headers,
            body: Bytes::from(input.to_string()),
            timeout: deadline,
        };

        let reply = self
            .until_answered(call, deadline)
            .await
            .ok_or_else(|| anyhow::anyhow!("no answer from {function} within {deadline:?}"))?;
        anyhow::ensure!(
            reply.status.is_success(),
            "{function} answered {}: {}",
            reply.status,
            String::from_utf8_lossy(&reply.body)
        );
        Ok(serde_json::from_slice(&reply.body)?)
    }

    /// Deploys the functions of a binary. `query` is the query of the request, which names a namespace, for
    /// example.
    pub async fn deploy(&self, query: &str, binary: Bytes) -> anyhow::Result<()> {
        let path = format!("{}?{query}", path::DEPLOY);
        let call = Call {
            method: Method::POST,
            path: &path,
            headers: &[("content-type", "application/octet-stream")],
            body: binary,
            timeout: DEPLOY_WITHIN,
        };

        let reply = self
            .until_final(call, DEPLOY_WITHIN, |engine| self.admin(engine))
            .await
            .with_context(|| format!("no engine took the functions ({query})"))?;
        let text = String::from_utf8_lossy(&reply.body);
        anyhow::ensure!(reply.status.is_success(), "the functions were refused ({query}): {text}");
        Ok(())
    }
}

/// The HTTP server of an engine. `entry` is the engine's entry in the metadata store, and `address` is one of
/// the engine's addresses.
pub fn engine_server(
    credentials: &Credentials,
    entry: &NodeEntry,
    address: SocketAddr,
) -> Result<Server, SetupError> {
    credentials.engine(entry.node().0, address, entry.https)
}

/// Returns the cached client, or a new one if `look_up` finds the engine at another address.
fn current_client(
    known: &CachedClient,
    look_up: impl FnOnce() -> Option<Server>,
) -> Option<Arc<Client>> {
    let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(LookedUp { client, at }) = &*known
        && at.elapsed() < LOOK_UP_EVERY
    {
        return Some(Arc::clone(client));
    }

    let earlier = known.take();
    let server = look_up()?;
    let client = match earlier {
        Some(earlier) if earlier.client.address() == server.address => earlier.client,
        Some(_) | None => Arc::new(Client::new(server)),
    };
    *known = Some(LookedUp { client: Arc::clone(&client), at: Instant::now() });
    Some(client)
}

/// Sends a request. `client` is missing if no engine is up.
async fn send(client: Option<Arc<Client>>, call: Call<'_>) -> Result<Reply, RequestError> {
    match client {
        Some(client) => client.send(call).await,
        None => Err(RequestError::NotSent {
            address: SocketAddr::from(([0, 0, 0, 0], 0)),
            cause: io::Error::new(io::ErrorKind::NotConnected, "no engine is listening"),
        }),
    }
}

/// Whether a reply is a result or the caller's own mistake, so that another engine would answer the same.
fn is_final(reply: &Reply) -> bool {
    match reply.status.as_u16() {
        // The call still runs, took too long, or was refused by an overloaded engine.
        202 | 408 | 429 => false,
        status => status < 500,
    }
}

/// Waits until every engine answers its health check.
pub async fn wait_until_up(gateways: &Gateways, within: Duration) -> anyhow::Result<()> {
    let end = tokio::time::Instant::now() + within;
    for engine in 0..gateways.cluster().engines() {
        loop {
            if let Some(client) = gateways.client(engine)
                && is_healthy(&client).await?
            {
                break;
            }
            anyhow::ensure!(
                tokio::time::Instant::now() < end,
                "engine {engine} did not come up within {within:?}; its log says why"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    Ok(())
}

/// Fails if the engine cannot be trusted, because waiting does not change that.
async fn is_healthy(client: &Client) -> Result<bool, Error> {
    match client.ask(&Request::health().timeout(Duration::from_secs(1))).await {
        Err(error @ Error::NotSent(NotSent::Insecure { .. })) => Err(error),
        answer => Ok(answer.is_ok()),
    }
}
