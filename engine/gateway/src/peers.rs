//! Requests from this engine to others. Engines use the same HTTP requests as clients, and find each other's
//! addresses in the metadata store.
//!
//! If another engine asks, an engine answers from its own knowledge, and asks no further engine. So requests
//! do not go in circles, and a client's request leads to at most one request to each engine.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode};
use halfmoon_meta::{MetaStore, nodes};
use halfmoon_tls::{Certificates, explain, tls_error};
use halfmoon_wire::{NodeId, Role};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsConnector;

use super::metadata::Metadata;

/// Marks a request as coming from an engine. The header names the sender's cluster, because the receiver's
/// address may by now belong to another cluster.
const CLUSTER: HeaderName = HeaderName::from_static("halfmoon-cluster");
/// How long an engine may take to answer another one. A client waits longer than this for its own answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// The longest answer from another engine, in bytes. The longest list that may be requested fits easily.
const ANSWER_MAX_BYTES: usize = 8 * 1024 * 1024;
/// The most requests to other engines at the same time. Further ones are refused.
const REQUESTS_MAX: usize = 64;

/// The other engines of the cluster.
#[derive(Clone, Default)]
pub struct Peers {
    /// `None` means that there are no other engines, as in some tests.
    client: Option<Arc<PeerClient>>,
}

/// What this engine needs to send requests to others.
#[derive(Clone)]
struct PeerClient {
    meta: Arc<dyn MetaStore>,
    metadata: Arc<Metadata>,
    cluster: HeaderValue,
    own_number: NodeId,
    /// A semaphore with one permit for each further request that may begin now.
    free_requests: Arc<Semaphore>,
    certificates: Option<Certificates>,
}

/// Another engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Peer {
    pub(super) engine: NodeId,
    address: SocketAddr,
    https: bool,
}

/// The answer of another engine.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// Why another engine did not answer.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum PeerError {
    /// Nothing listens at the engine's address, so the engine does not run.
    #[error("it does not run")]
    NotRunning,
    /// The engine may run, but has given no usable answer.
    #[error("{0}")]
    NoAnswer(String),
}

/// What one engine has answered to a question that went to all.
pub(super) struct PeerAnswer {
    pub(super) peer: Peer,
    pub(super) reply: Result<Reply, PeerError>,
}

impl Reply {
    /// Parses the body of an answer that has to be a success.
    pub(super) fn parse<T: DeserializeOwned>(&self) -> Result<T, PeerError> {
        if !self.status.is_success() {
            return Err(PeerError::NoAnswer(format!("it answered {}", self.status)));
        }
        serde_json::from_slice(&self.body)
            .map_err(|error| PeerError::NoAnswer(format!("its answer does not parse: {error}")))
    }
}

impl Peers {
    /// Finds the engines in `meta`, except this one, which has the number `own_number`.
    #[must_use]
    pub fn new(meta: Arc<dyn MetaStore>, cluster: u128, own_number: NodeId) -> Self {
        let metadata = Metadata::new(Arc::clone(&meta), cluster);
        let cluster = HeaderValue::from_str(&format!("{cluster:032x}"))
            .expect("hexadecimal digits are allowed in a header");
        let free_requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        let client =
            PeerClient { meta, metadata, cluster, own_number, free_requests, certificates: None };
        Self { client: Some(Arc::new(client)) }
    }

    /// Uses these certificates for engines that serve HTTPS. Such an engine's certificate must be signed by
    /// the same authority as these.
    #[must_use]
    pub fn with_certificates(self, certificates: Option<Certificates>) -> Self {
        let client = self
            .client
            .map(|client| Arc::new(PeerClient { certificates, ..Arc::unwrap_or_clone(client) }));
        Self { client }
    }

    /// The number of this engine.
    pub(super) fn own_number(&self) -> u32 {
        self.client.as_ref().map_or(0, |client| client.own_number.0)
    }

    /// Whether a request comes from another engine. A request from another cluster is an error.
    pub(super) fn is_from_peer(&self, headers: &HeaderMap) -> Result<bool, PeerError> {
        let Some(cluster) = headers.get(&CLUSTER) else { return Ok(false) };
        match &self.client {
            Some(client) if client.cluster == cluster => Ok(true),
            Some(_) | None => {
                Err(PeerError::NoAnswer("this engine is of another cluster".to_owned()))
            }
        }
    }

    /// Lists the problems that the metadata store has or shows, after `within` at the latest.
    pub(super) async fn problems_of_store(&self, within: Duration) -> Vec<String> {
        let Some(client) = &self.client else { return Vec::new() };
        client.metadata.problems(within).await
    }

    /// Lists all other engines.
    pub(super) async fn list(&self) -> Result<Vec<Peer>, PeerError> {
        let Some(client) = self.client.clone() else { return Ok(Vec::new()) };
        let own_number = client.own_number;
        let listed = tokio::task::spawn_blocking(move || nodes::list(&*client.meta)).await;
        let entries = listed
            .map_err(|_| PeerError::NoAnswer("this engine is stopping".to_owned()))?
            .map_err(|error| {
                PeerError::NoAnswer(format!("the metadata store does not say where it is: {error}"))
            })?;

        let mut peers = Vec::new();
        for entry in entries {
            let is_peer = entry.role() == Role::Engine && entry.node() != own_number;
            if let Some(address) = entry.admin.or(entry.gateway)
                && is_peer
            {
                peers.push(Peer { engine: entry.node(), address, https: entry.https });
            }
        }
        Ok(peers)
    }

    /// Finds an engine in the metadata store.
    pub(super) async fn find(&self, engine: NodeId) -> Result<Peer, PeerError> {
        let peers = self.list().await?;
        peers.into_iter().find(|peer| peer.engine == engine).ok_or(PeerError::NotRunning)
    }

    /// Sends a request to another engine on behalf of a client. `caller_headers` are those of the client's
    /// own request. The other engine gets the client's token, and decides for itself what the client may do.
    pub(super) async fn ask(
        &self,
        peer: Peer,
        method: Method,
        path: &str,
        caller_headers: &HeaderMap,
    ) -> Result<Reply, PeerError> {
        let Some(client) = &self.client else { return Err(PeerError::NotRunning) };
        let _permit = client.free_requests.try_acquire().map_err(|_| {
            PeerError::NoAnswer("too many requests to other engines are under way".to_owned())
        })?;

        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", peer.address.to_string())
            .header(CLUSTER, client.cluster.clone())
            .body(Empty::<Bytes>::new())
            .map_err(|error| PeerError::NoAnswer(error.to_string()))?;
        if let Some(token) = caller_headers.get(AUTHORIZATION) {
            request.headers_mut().insert(AUTHORIZATION, token.clone());
        }

        match tokio::time::timeout(ANSWER_WITHIN, client.send(peer, request)).await {
            Ok(reply) => reply,
            Err(_) => {
                Err(PeerError::NoAnswer(format!("it did not answer within {ANSWER_WITHIN:?}")))
            }
        }
    }

    /// Asks all other engines at once. Returns the answers in the order of the engines' numbers.
    pub(super) async fn ask_all(
        &self,
        path: &str,
        caller_headers: &HeaderMap,
    ) -> Result<Vec<PeerAnswer>, PeerError> {
        let peers = self.list().await?;
        Ok(self.ask_each(peers, Instant::now() + 2 * ANSWER_WITHIN, path, caller_headers).await)
    }

    /// Like [`ask_all`](Self::ask_all), but returns after `within` at the latest.
    pub(super) async fn ask_all_within(
        &self,
        within: Duration,
        path: &str,
        caller_headers: &HeaderMap,
    ) -> Result<Vec<PeerAnswer>, PeerError> {
        let deadline = Instant::now() + within;
        let late = |_| PeerError::NoAnswer("the metadata store is slow to answer".to_owned());
        let peers = timeout_at(deadline, self.list()).await.map_err(late)??;
        Ok(self.ask_each(peers, deadline, path, caller_headers).await)
    }

    async fn ask_each(
        &self,
        all: Vec<Peer>,
        deadline: Instant,
        path: &str,
        caller_headers: &HeaderMap,
    ) -> Vec<PeerAnswer> {
        let mut requests = JoinSet::new();
        for peer in all {
            let (peers, path, headers) = (self.clone(), path.to_owned(), caller_headers.clone());
            requests.spawn(async move {
                let reply =
                    timeout_at(deadline, peers.ask(peer, Method::GET, &path, &headers)).await;
                let reply = reply.unwrap_or_else(|_| {
                    Err(PeerError::NoAnswer("it is slow to answer".to_owned()))
                });
                PeerAnswer { peer, reply }
            });
        }
        let mut answers = requests.join_all().await;
        answers.sort_by_key(|answer| answer.peer.engine);
        answers
    }
}

impl PeerClient {
    async fn send(&self, peer: Peer, request: Request<Empty<Bytes>>) -> Result<Reply, PeerError> {
        let Peer { address, .. } = peer;
        let stream = TcpStream::connect(address).await.map_err(|error| {
            if error.kind() == io::ErrorKind::ConnectionRefused {
                return PeerError::NotRunning;
            }
            PeerError::NoAnswer(format!("{address} cannot be reached: {error}"))
        })?;
        if !peer.https {
            return send_over(stream, request).await;
        }

        // The peer shows its certificate before it gets the client's token.
        let Some(certificates) = &self.certificates else {
            let why = "it serves HTTPS, and this engine has no `tls_dir`";
            return Err(PeerError::NoAnswer(why.to_owned()));
        };
        let certificates = certificates.current();
        let connector = TlsConnector::from(certificates.https_client());
        let name = certificates.name_of(&format!("engine-{}", peer.engine));
        let name = name.unwrap_or_else(|| address.ip().into());
        let stream = connector.connect(name, stream).await.map_err(|error| {
            let why = tls_error(&error).map_or_else(|| error.to_string(), explain);
            PeerError::NoAnswer(format!("{address} does not prove that it is an engine: {why}"))
        })?;
        send_over(stream, request).await
    }
}

/// Sends a request over a new connection, and reads the answer.
async fn send_over(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Empty<Bytes>>,
) -> Result<Reply, PeerError> {
    let broke = |error: hyper::Error| PeerError::NoAnswer(format!("the connection broke: {error}"));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broke)?;
    let reply = async {
        let (head, body) = sender.send_request(request).await.map_err(broke)?.into_parts();
        let body = Limited::new(body, ANSWER_MAX_BYTES).collect().await;
        let body =
            body.map_err(|error| PeerError::NoAnswer(format!("its answer broke off: {error}")))?;
        Ok(Reply { status: head.status, headers: head.headers, body: body.to_bytes() })
    };

    let mut reply = std::pin::pin!(reply);
    // The connection only makes progress while it is polled. It may end before the last bytes are read.
    tokio::select! {
        reply = &mut reply => reply,
        _ = connection => reply.await,
    }
}
