//! Sends requests to the engines of a cluster, each to the next engine in turn.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_api::functions::{DeployQuery, Deployment};
use halfmoon_api::objects::AfterQuery;
use halfmoon_api::{
    Credentials, Error, ErrorCode, NotSent, Outcome, Request, Returned, SetupError,
};
use halfmoon_meta::NodeEntry;

use crate::Cluster;
use crate::http::{Client, Server};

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
/// How long the removal of a function, or of a part of a table, is tried again. A failover takes less.
const REMOVE_WITHIN: Duration = Duration::from_secs(30);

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
    pub async fn ask<T>(&self, request: &Request<T>) -> Result<T, Error> {
        let is_call = request.is_for_callers();
        let client =
            self.next(|engine| if is_call { self.client(engine) } else { self.admin(engine) });
        client.ok_or(Error::NotSent(NotSent::NoServer))?.ask(request).await
    }

    /// Sends a request to one engine after another, until one gives a final answer or the time is over. A
    /// success is final if `is_final` says so.
    async fn until_final<T>(
        &self,
        request: &Request<T>,
        within: Duration,
        is_final: fn(&T) -> bool,
    ) -> anyhow::Result<T> {
        let end = tokio::time::Instant::now() + within;
        while tokio::time::Instant::now() < end {
            let mut pause = RETRY_PAUSE;
            match self.ask(request).await {
                Ok(answer) if is_final(&answer) => return Ok(answer),
                Ok(_) => tracing::debug!("not final, asking again"),
                Err(error) if is_mistake(&error) => {
                    return Err(error).with_context(|| format!("{request:?}"));
                }
                Err(error) => {
                    tracing::debug!(%error, "asking another engine");
                    if error.code() == Some(&ErrorCode::Overloaded) {
                        pause = error.pause(RETRY_PAUSE);
                    }
                }
            }
            tokio::time::sleep(pause).await;
        }
        anyhow::bail!("no answer to {request:?} within {within:?}")
    }

    /// Sends a call to one engine after another, until it has ended or the time is over. The call has to be
    /// one that may be repeated: a read, or one with an idempotency key.
    pub async fn invoke(
        &self,
        call: &Request<Outcome>,
        within: Duration,
    ) -> anyhow::Result<Returned> {
        let has_ended = |outcome: &Outcome| matches!(outcome, Outcome::Returned(_));
        returned(self.until_final(call, within, has_ended).await?)
    }

    /// Deploys the functions of a binary.
    pub async fn deploy(&self, query: &DeployQuery, binary: Bytes) -> anyhow::Result<()> {
        self.send_deployment(Request::deploy(binary, query)).await
    }

    /// Sends a deployment until an engine has made or refused it.
    pub async fn send_deployment(&self, request: Request<Deployment>) -> anyhow::Result<()> {
        let request = request.timeout(DEPLOY_WITHIN);
        self.cluster.note_deployment(self.until_final(&request, DEPLOY_WITHIN, |_| true).await?);
        Ok(())
    }

    /// Removes the functions of a deployment, and drops its tables.
    pub async fn remove(&self, deployment: &Deployment) -> anyhow::Result<()> {
        let Deployment { namespace, functions, tables, .. } = deployment;
        for function in functions {
            let request = Request::undeploy(&format!("{namespace}.{}", function.name));
            self.until_final(&request, REMOVE_WITHIN, |_| true).await?;
        }

        for table in tables {
            let (table, mut query) = (format!("{namespace}/{}", table.name), AfterQuery::default());
            loop {
                let request = Request::drop_table(&table, &query);
                query.after = self.until_final(&request, REMOVE_WITHIN, |_| true).await?.next;
                if query.after.is_none() {
                    break;
                }
            }
        }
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

/// The result of a call. It is an error if the call still runs.
pub fn returned(outcome: Outcome) -> anyhow::Result<Returned> {
    match outcome {
        Outcome::Returned(returned) => Ok(returned),
        Outcome::Running(invocation) => anyhow::bail!("the call {} still runs", invocation.id),
    }
}

/// Whether an error is the caller's own mistake, so that another engine would answer the same. A request that
/// took too long, or that an overloaded engine has refused, is none.
fn is_mistake(error: &Error) -> bool {
    matches!(error, Error::Answered(reply) if !matches!(reply.status, 408 | 429 | 500..))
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
