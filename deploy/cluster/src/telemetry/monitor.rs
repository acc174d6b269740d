//! Serves the metrics and the health of a sequencer or storage node over HTTP. An engine serves them at its
//! gateway.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_api::{ErrorAnswer, ErrorCode, Problem, path, status};
use halfmoon_gateway::tokens::{Right, Tokens};
use halfmoon_gateway::{AccessDenied, AllowedHosts, Caller, secure};
use halfmoon_tls::Certificates;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use crate::node::health::{Health, Unready};

/// The most connections at once. Others wait.
const CONNECTIONS_MAX: usize = 64;
/// How long a connection may last. Each is for one request.
const CONNECTION_WITHIN: Duration = Duration::from_secs(10);
/// The pause after the system refused to accept a connection, usually because file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The content type of Prometheus's text format.
const PROMETHEUS: &str = "text/plain; version=0.0.4";
const JSON: &str = "application/json";

/// Prints all metrics of the node.
pub(crate) type Metrics = Arc<dyn Fn() -> String + Send + Sync>;

/// The server for metrics and health. It ends when it is dropped.
pub(crate) struct Monitor(Option<Runtime>);

/// What the server shows of its node.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) health: Arc<Health>,
    pub(crate) metrics: Metrics,
    /// The valid tokens. A request for metrics needs one of them. `None`: it needs no token.
    pub(crate) tokens: Option<Arc<Tokens>>,
    /// The further names under which browsers may read metrics, if they need no token.
    pub(crate) allowed_hosts: AllowedHosts,
    /// The address on which the server listens.
    pub(crate) address: SocketAddr,
}

impl Monitor {
    /// Listens on the node's address.
    pub(crate) fn start(node: Node) -> anyhow::Result<Self> {
        let address = node.address;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("monitor")
            .enable_all()
            .build()?;
        let listener = runtime
            .block_on(TcpListener::bind(address))
            .with_context(|| format!("cannot serve HTTP on {address}"))?;
        tracing::info!(address = %listener.local_addr()?, "metrics are served");
        runtime.spawn(accept(listener, node));
        Ok(Self(Some(runtime)))
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

async fn accept(listener: TcpListener, node: Node) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let serve = serve(stream, node.clone());
                tokio::spawn(async move {
                    tokio::time::timeout(CONNECTION_WITHIN, serve).await.ok();
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Answers the request of one connection. If this process has a certificate, the client has to use TLS.
async fn serve(stream: TcpStream, node: Node) {
    let Some(certificates) = Certificates::chosen() else {
        return answer(stream, |request| respond(&node, request)).await;
    };
    match secure::is_tls(&stream).await {
        Ok(true) => {
            let acceptor = TlsAcceptor::from(certificates.current().https_server());
            match acceptor.accept(stream).await {
                Ok(stream) => answer(stream, |request| respond(&node, request)).await,
                Err(error) => tracing::debug!(%error, "a client for metrics did not begin TLS"),
            }
        }
        Ok(false) | Err(_) => answer(stream, |_| needs_tls()).await,
    }
}

/// Reads one request, and answers what `respond` returns.
async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    respond: impl Fn(&Request<Incoming>) -> Response<Full<Bytes>>,
) {
    let service = service_fn(|request: Request<Incoming>| {
        let response = respond(&request);
        async { Ok::<_, Infallible>(response) }
    });
    let result = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = result {
        tracing::debug!(%error, "a connection for metrics ended early");
    }
}

fn needs_tls() -> Response<Full<Bytes>> {
    error(ErrorCode::NeedsTls, secure::NEEDS_TLS)
}

fn respond(node: &Node, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let (now, method) = (Instant::now(), request.method());
    match request.uri().path() {
        _ if method != Method::GET && method != Method::HEAD => {
            error(ErrorCode::WrongMethod, "this path takes another method")
        }
        path::METRICS => match may_read(node, request) {
            Ok(()) => response(StatusCode::OK, PROMETHEUS, (node.metrics)()),
            Err(refused) => error(refused.code(), refused),
        },
        path::HEALTH => health("alive", node.health.check(now)),
        path::READY => health("ready", node.health.check_ready(now)),
        _ => error(ErrorCode::NoSuchPath, "this node serves /metrics, /healthz and /readyz"),
    }
}

/// Checks that a request may read metrics.
fn may_read(node: &Node, request: &Request<Incoming>) -> Result<(), AccessDenied> {
    if node.tokens.is_none() {
        node.allowed_hosts.check(request.headers(), node.address.ip())?;
    }
    let caller = Caller::authenticate(request.headers(), node.tokens.as_deref())?;
    caller.check_right_everywhere(Right::Metrics)
}

/// The answer to a check of the node's health. `healthy` is the word in the body if the check has passed.
fn health(healthy: &str, checked: Result<(), Unready>) -> Response<Full<Bytes>> {
    match checked {
        Ok(()) => document(StatusCode::OK, &status::Health { status: healthy.to_owned() }),
        Err(why) => error(ErrorCode::Unavailable, why),
    }
}

/// An error, in the form that engines use.
fn error(code: ErrorCode, message: impl ToString) -> Response<Full<Bytes>> {
    let status = StatusCode::from_u16(code.status()).expect("each code has a status");
    let error = Problem { code, message: message.to_string(), hint: None };
    let mut response = document(status, &ErrorAnswer { error });
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

fn document(status: StatusCode, document: &impl Serialize) -> Response<Full<Bytes>> {
    response(status, JSON, serde_json::to_string(document).expect("the types of the API are JSON"))
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
