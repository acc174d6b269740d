//! Sends the HTTP requests of `object_store`. A request may take any time, as long as its bytes move.
//!
//! The library's own client has a time limit only for a whole request, and does not show its progress.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body, Frame, SizeHint};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::{Certificate, NoProxy, Proxy};
use rustls::RootCertStore;
use tokio::time::{Instant, Sleep};

use super::settings::is_true;
use super::{Failure, FailureKind};
use crate::limits::STALL_DOUBLINGS_MAX;

/// The body of a request is handed to the connection in pieces of this size. Each one counts as progress.
const PIECE_BYTES: usize = 16 << 10;

/// The most bytes of an error's answer that are read.
const ERROR_MAX_BYTES: usize = 64 << 10;

/// What the requests so far have shown of the line to the store.
#[derive(Debug, Default)]
pub(super) struct Line {
    has_answered: AtomicBool,
    /// How many requests have stalled.
    stalls: AtomicU32,
}

impl Line {
    /// Whether any request has got an answer.
    pub(super) fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }

    /// Notes that no bytes have moved for this long, and returns the error.
    fn stalled(&self, server: &str, time: Duration) -> HttpError {
        self.stalls.fetch_add(1, Ordering::Relaxed);
        let why = format!("{server}: no bytes have moved for {}", humantime::format_duration(time));
        Failure { kind: FailureKind::Temporary, why }.into()
    }
}

/// Makes the clients for the store, and for the services that give out keys.
#[derive(Debug)]
pub(super) struct Connector {
    /// The authorities that are trusted besides the public ones.
    pub(super) authorities: Vec<Certificate>,
    pub(super) line: Arc<Line>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.client(options).map(HttpClient::new);
        client.map_err(|source| object_store::Error::Generic { store: "HTTP", source })
    }
}

impl Connector {
    fn client(
        &self,
        options: &ClientOptions,
    ) -> Result<Client, Box<dyn std::error::Error + Send + Sync>> {
        let option = |key| options.get_config_value(&key);
        let is_set = |key| option(key).is_some_and(|value| is_true(&value));
        let time = |key| {
            let text = option(key).unwrap_or_default();
            humantime::parse_duration(&text)
                .map_err(|_| format!("{text:?} is not a time, like 90s"))
        };

        // reqwest takes its algorithms from the process, and the first client installs them.
        drop(Arc::unwrap_or_clone(halfmoon_tls::provider()).install_default());
        let own_name = concat!("halfmoon/", env!("CARGO_PKG_VERSION"));
        let mut builder = reqwest::Client::builder()
            .user_agent(option(ClientConfigKey::UserAgent).as_deref().unwrap_or(own_name))
            .http1_only()
            .https_only(!is_set(ClientConfigKey::AllowHttp))
            .tls_certs_only(public_authorities().chain(self.authorities.iter().cloned()))
            .tls_danger_accept_invalid_certs(is_set(ClientConfigKey::AllowInvalidCertificates))
            .connect_timeout(time(ClientConfigKey::ConnectTimeout)?)
            .tcp_user_timeout(None);
        if let Some(address) = option(ClientConfigKey::ProxyUrl) {
            let excluded = option(ClientConfigKey::ProxyExcludes).unwrap_or_default();
            builder = builder.proxy(Proxy::all(address)?.no_proxy(NoProxy::from_string(&excluded)));
        }
        if let Some(pem) = option(ClientConfigKey::ProxyCaCertificate) {
            builder = builder.tls_certs_merge([Certificate::from_pem(pem.as_bytes())?]);
        }

        let stall = time(ClientConfigKey::Timeout)?;
        Ok(Client { http: builder.build()?, stall, line: Arc::clone(&self.line) })
    }
}

/// The public authorities that this machine knows, but for those that are too old to be read. With its own
/// list, reqwest would refuse even plain HTTP on a machine that has none.
fn public_authorities() -> impl Iterator<Item = Certificate> {
    let known = rustls_native_certs::load_native_certs().certs.into_iter();
    known
        .filter(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok())
        .filter_map(|certificate| Certificate::from_der(&certificate).ok())
}

/// An HTTP client.
#[derive(Debug)]
struct Client {
    http: reqwest::Client,
    /// A request fails if no bytes move for this long, unless requests have stalled before.
    stall: Duration,
    line: Arc<Line>,
}

type Exchange<'a> = Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'a>>;

impl HttpService for Client {
    fn call<'a, 'b>(&'a self, request: HttpRequest) -> Exchange<'b>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(self.exchange(request))
    }
}

impl Client {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let authority = request.uri().authority().map_or("", |authority| authority.as_str());
        let server = authority.rsplit('@').next().unwrap_or_default().to_owned();
        // A line may be so slow that it seems to stall. So each stall makes the next request more patient.
        let doublings = self.line.stalls.load(Ordering::Relaxed).min(STALL_DOUBLINGS_MAX);
        let stall = self.stall.saturating_mul(1 << doublings);

        let response = self.send(request, &server, stall).await?;
        self.line.has_answered.store(true, Ordering::Relaxed);
        let (head, body) = hyper::Response::from(response).into_parts();
        let timer = Box::pin(tokio::time::sleep(stall));
        let line = Arc::clone(&self.line);
        let body = Download { body, server: server.clone(), stall, timer, line };

        if Failure::is_for(head.status) {
            let answer = Limited::new(body, ERROR_MAX_BYTES).collect().await;
            let answer = answer.map(http_body_util::Collected::to_bytes).unwrap_or_default();
            return Err(Failure::of_answer(&server, head.status, &answer).into());
        }
        Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)))
    }

    /// Sends a request, and waits for the beginning of its answer.
    async fn send(
        &self,
        request: HttpRequest,
        server: &str,
        stall: Duration,
    ) -> Result<reqwest::Response, HttpError> {
        let (head, body) = request.into_parts();
        let rest = body.collect().await?.to_bytes();
        let began = Instant::now();
        let moving_until = Arc::new(Mutex::new(began));
        let upload = Upload { rest, began, moving_until: Arc::clone(&moving_until) };

        let request = self.http.request(head.method, head.uri.to_string()).headers(head.headers);
        let mut response = Box::pin(request.body(reqwest::Body::wrap(upload)).send());
        loop {
            let moving_until = *moving_until.lock().unwrap_or_else(PoisonError::into_inner);
            let left = stall.saturating_sub(moving_until.elapsed());
            if left.is_zero() {
                return Err(self.line.stalled(server, stall));
            }
            if let Ok(response) = tokio::time::timeout(left, &mut response).await {
                return Ok(response.map_err(|error| Failure::of_connection(server, error))?);
            }
        }
    }
}

/// The body of a request.
struct Upload {
    /// What the connection has not taken yet.
    rest: Bytes,
    began: Instant,
    /// The time up to which bytes count as moving.
    moving_until: Arc<Mutex<Instant>>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.rest.is_empty() {
            return Poll::Ready(None);
        }
        let len = self.rest.len().min(PIECE_BYTES);
        let piece = self.rest.split_to(len);

        // After the last piece, some MiB are still in buffers, whose progress cannot be seen. They get half
        // of the time that the body has taken so far.
        let unseen = if self.rest.is_empty() { self.began.elapsed() / 2 } else { Duration::ZERO };
        *self.moving_until.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now() + unseen;
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

/// The body of an answer. It fails if no bytes arrive for the time `stall`.
struct Download {
    body: reqwest::Body,
    server: String,
    stall: Duration,
    timer: Pin<Box<Sleep>>,
    line: Arc<Line>,
}

impl Body for Download {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let Self { body, server, stall, timer, line } = &mut *self;
        let Poll::Ready(frame) = Pin::new(body).poll_frame(context) else {
            ready!(timer.as_mut().poll(context));
            return Poll::Ready(Some(Err(line.stalled(server, *stall))));
        };

        timer.set(tokio::time::sleep(*stall));
        let failed = |error| Failure::of_connection(server, error).into();
        Poll::Ready(frame.map(|frame| frame.map_err(failed)))
    }
}
