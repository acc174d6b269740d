//! Serves the metrics and the health of a sequencer or storage node over HTTP. An engine serves them at its
//! gateway.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use halfmoon_engine::gateway::tokens::{Right, Tokens};
use halfmoon_engine::gateway::{AccessDenied, Caller, secure};
use halfmoon_tls::Certificates;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use crate::health::{Health, Unready};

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
}

impl Monitor {
    /// Listens on `address`.
    pub(crate) fn start(address: SocketAddr, node: Node) -> anyhow::Result<Self> {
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
    let mut response = Response::new(Full::from(error_body("needs_tls", secure::NEEDS_TLS)));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    response
}

fn respond(node: &Node, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let (now, method) = (Instant::now(), request.method());
    let (status, content_type, body) = match request.uri().path() {
        _ if method != Method::GET && method != Method::HEAD => (
            StatusCode::METHOD_NOT_ALLOWED,
            JSON,
            error_body("wrong_method", "this path takes another method"),
        ),
        "/metrics" => match may_read(node, request) {
            Ok(()) => (StatusCode::OK, PROMETHEUS, (node.metrics)()),
            Err(refused) => {
                let (status, code) = refused.code();
                (status, JSON, error_body(code, &refused.to_string()))
            }
        },
        "/healthz" => health("alive", node.health.check(now)),
        "/readyz" => health("ready", node.health.check_ready(now)),
        _ => (
            StatusCode::NOT_FOUND,
            JSON,
            error_body("no_such_path", "this node serves /metrics, /healthz and /readyz"),
        ),
    };

    let mut response = Response::new(Full::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Checks that a request may read metrics.
fn may_read(node: &Node, request: &Request<Incoming>) -> Result<(), AccessDenied> {
    let caller = Caller::authenticate(request.headers(), node.tokens.as_deref())?;
    caller.check_right_everywhere(Right::Metrics)
}

/// The answer to a check of the node's health: its status, content type and body. `healthy` is the word in
/// the body if the check has passed.
fn health(healthy: &str, checked: Result<(), Unready>) -> (StatusCode, &'static str, String) {
    match checked {
        Ok(()) => (StatusCode::OK, JSON, json!({ "status": healthy }).to_string()),
        Err(why) => {
            (StatusCode::SERVICE_UNAVAILABLE, JSON, error_body("unavailable", &why.to_string()))
        }
    }
}

/// The JSON body of an error, in the form that engines use.
fn error_body(code: &str, message: &str) -> String {
    json!({ "error": { "code": code, "message": message } }).to_string()
}
