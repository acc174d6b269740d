//! Serves one connection, with its time limits.
//!
//! The gateway has a limited number of *places* for connections ([`Limits::connections`]). This file has the
//! rules for HTTP/1.1, and [`http2`] has their twins.
//!
//! | the client | limit | at the limit |
//! |---|---|---|
//! | begins TLS | [`Limits::head`] | the connection is closed |
//! | is idle | [`Limits::idle`], or until its place is needed | the connection is closed |
//! | sends a request's head | [`Limits::head`] | the connection is closed |
//! | waits for an answer | the request's own deadline | the request is answered |
//! | receives an answer or a feed | [`Limits::stall`] without taking a byte | the connection is closed |
//! | sends data that is discarded | [`DISCARD_TIMEOUT`], [`DISCARD_MAX_BYTES`] | the connection is closed |
//!
//! # Clients that have gone
//!
//! A client may close its sending side after its request, and still wait for the answer. A client that has
//! gone looks the same until something is sent to it. So the gateway sends the first byte of the answer
//! early. A client that still waits takes it as the beginning of its answer. If the client has gone, its
//! machine resets the connection. With TLS, a single byte cannot be sent early. There, a client that has
//! closed its sending side counts as gone, unless it has done so at once ([`HALF_CLOSED_TIMEOUT`]).

mod activity;
mod http2;
mod socket;
mod stream;

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Request, Response};
use halfmoon_tls::{ALPN_HTTP2, Certificates};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::{Shutdown, sockopt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::accept::{connections_max, until_last_request, until_stopped};
use super::access::{AccessDenied, Origin};
use super::handler::Handler;
use super::{IsOtherUser, secure};
pub(super) use activity::Activity;
use activity::Phase;
use socket::{RequestBody, Socket};
pub(super) use stream::StreamPlaces;

/// The longest head of a request, in bytes.
const HEAD_MAX_BYTES: usize = 32 * 1024;
/// How long a connection may stay idle. Proxies keep idle connections for a minute, some for ten. If the
/// gateway closes one first, the proxy loses a request.
const IDLE_TIMEOUT: Duration = Duration::from_mins(11);
/// How long the head of a request may take to arrive, from its first byte.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the gateway checks at first whether a waiting client is still there. The checks become rarer as
/// the client goes on waiting.
const CHECK_CLIENT_EVERY: Duration = Duration::from_millis(100);
/// How long a client with TLS may wait that has closed its sending side right after its request.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_secs(5);
/// If a place is needed, a client loses its own once it has held up its request or its answer for this long.
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// How long a client may go without reading a byte of its answer.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a refused client may keep sending. A client counts as *refused* if it was answered before its
/// whole request was read. The gateway lets it go on, because many clients read their answer only after they
/// have sent everything.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a refused client may pause. A client that sends nothing has read its answer, or will do so.
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Replaces [`DISCARD_PAUSE_MAX`] when the gateway ends, because the gateway waits for all connections to
/// close.
const DISCARD_PAUSE_MAX_AT_END: Duration = Duration::from_millis(250);
/// How many bytes a refused client may still send: as many as the longest body that any request may have.
const DISCARD_MAX_BYTES: usize = super::deploy::BINARY_MAX_BYTES;
/// Bytes that are read and thrown away at a time.
const DISCARD_PIECE_BYTES: usize = 64 * 1024;

/// TCP keep-alive: how long a connection is silent before the first probe. With the two values below, the
/// gateway notices after two minutes that a client's machine or network is gone.
const KEEPALIVE_AFTER: Duration = Duration::from_mins(1);
/// The pause between two probes.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(15);
/// The number of probes without an answer after which the connection ends.
const KEEPALIVE_PROBES: u32 = 4;

/// The first byte of every answer, which begins with `HTTP/1.1`.
const FIRST_BYTE: &[u8] = b"H";

/// The time limits of connections, how many there may be, and what they may send.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// The most connections at the same time, and the most streams of HTTP/2 in all of them.
    pub(super) connections: usize,
    /// See [`IDLE_TIMEOUT`].
    pub(super) idle: Duration,
    /// See [`HEAD_TIMEOUT`].
    pub(super) head: Duration,
    /// See [`CHECK_CLIENT_EVERY`].
    pub(super) check_every: Duration,
    /// See [`STALL_TIMEOUT`].
    pub(super) stall: Duration,
    /// See [`http2::RESETS_MAX`].
    pub(super) resets: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: connections_max(),
            idle: IDLE_TIMEOUT,
            head: HEAD_TIMEOUT,
            check_every: CHECK_CLIENT_EVERY,
            stall: STALL_TIMEOUT,
            resets: http2::RESETS_MAX,
        }
    }
}

/// What a connection needs to serve requests.
#[derive(Clone)]
pub(super) struct Service {
    pub(super) handler: Handler,
    /// The certificates for TLS. `None` means that the connection is not encrypted.
    pub(super) certificates: Option<Certificates>,
    pub(super) is_other_user: Option<IsOtherUser>,
    pub(super) streams: Arc<StreamPlaces>,
}

/// Serves a connection's requests until either side ends it.
pub(super) async fn serve(
    stream: TcpStream,
    mut service: Service,
    limits: Limits,
    activity: Arc<Activity>,
    mut stopped: watch::Receiver<bool>,
) {
    if let Err(error) = set_options(&stream) {
        tracing::debug!(%error, "cannot set up a connection");
    }

    if service.is_other_user.is_some_and(|is_other_user| is_other_user(stream.as_fd())) {
        service.handler = service.handler.refusing(AccessDenied::OtherUser.into());
    }

    let stream = Arc::new(stream);
    let socket = Socket { stream: Arc::clone(&stream), activity: Arc::clone(&activity) };
    let places = Arc::clone(&service.streams);
    let begin = async {
        let (client, handler) = begin_tls(socket, service, &limits).await?;
        let is_http2 = match &client {
            Client::Secure(socket) => socket.get_ref().1.alpn_protocol() == Some(ALPN_HTTP2),
            Client::Plain(_) => http2::has_preface(&stream, &activity, &limits).await.ok()?,
        };
        Some((client, handler, is_http2))
    };
    let begun = tokio::select! {
        biased;
        begun = begin => begun,
        () = activity.close.notified() => None,
        () = until_last_request(&mut stopped) => None,
    };
    let Some((client, handler, is_http2)) = begun else { return };

    let end = if is_http2 {
        let origin = stream.peer_addr().ok().map(Origin);
        let shared = http2::Connection::new(handler, origin, limits, places, Arc::clone(&activity));
        // These futures are boxed, so that a connection with HTTP/1.1 does not take their memory.
        match client {
            Client::Secure(socket) => Box::pin(shared.serve_requests(*socket, &mut stopped)).await,
            Client::Plain(socket) => Box::pin(shared.serve_requests(socket, &mut stopped)).await,
        }
    } else {
        activity.begin(Phase::Idle);
        let is_secure = matches!(client, Client::Secure(_));
        let connection =
            HttpConnection { stream: &stream, handler, limits, activity: &activity, is_secure };
        match client {
            Client::Secure(socket) => connection.serve_requests(*socket, &mut stopped).await,
            Client::Plain(socket) => connection.serve_requests(socket, &mut stopped).await,
        }
    };

    // If the connection were closed while data is unread, the system would throw away the answer as well.
    let has_unread = {
        let state = activity.state();
        state.has_unread_body || matches!(state.phase, Phase::ReceivingHead | Phase::Streams)
    };
    if end == End::Finished
        && has_unread
        && rustix::net::shutdown(&*stream, Shutdown::Write).is_ok()
    {
        activity.begin(Phase::Discarding);
        let discard_at_end = async {
            until_stopped(&mut stopped).await;
            discard(&stream, DISCARD_PAUSE_MAX_AT_END).await;
        };
        tokio::select! {
            () = discard(&stream, DISCARD_PAUSE_MAX) => {}
            () = discard_at_end => {}
            () = activity.close.notified() => {}
        }
    }
}

fn set_options(stream: &TcpStream) -> rustix::io::Result<()> {
    // An answer is one small packet, which should not wait for another one.
    sockopt::set_tcp_nodelay(stream, true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_EVERY)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)
}

/// A client that may send requests.
enum Client {
    Secure(Box<TlsStream<Socket>>),
    Plain(Socket),
}

/// Begins TLS if the service has it. Returns the client, and the handler of its requests. If the service
/// requires TLS and the client does not use it, that handler answers every request with an error. Returns
/// `None` if the client has not begun TLS in time, or not correctly.
async fn begin_tls(socket: Socket, service: Service, limits: &Limits) -> Option<(Client, Handler)> {
    let Some(certificates) = service.certificates else {
        return Some((Client::Plain(socket), service.handler));
    };

    let begun = async {
        if !secure::is_tls(&socket.stream).await? {
            return Ok((Client::Plain(socket), service.handler.refusing(secure::needs_tls())));
        }
        let acceptor = TlsAcceptor::from(certificates.current().https_server_with_http2());
        let socket = acceptor.accept(socket).await?;
        Ok((Client::Secure(Box::new(socket)), service.handler))
    };

    match timeout(limits.head, begun).await {
        Ok(Ok(begun)) => Some(begun),
        Ok(Err(error)) => {
            let error: io::Error = error;
            tracing::debug!(%error, "a client did not begin TLS");
            None
        }
        Err(_) => None,
    }
}

/// A connection with a client that sends HTTP/1.1, with or without TLS.
struct HttpConnection<'a> {
    stream: &'a TcpStream,
    handler: Handler,
    limits: Limits,
    activity: &'a Arc<Activity>,
    is_secure: bool,
}

/// How a connection has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// All requests were answered, or the client has sent something that is not HTTP.
    Finished,
    /// The client has taken too long or is gone, or its place is needed.
    Dropped,
}

impl HttpConnection<'_> {
    /// Answers requests until the connection ends.
    async fn serve_requests(
        self,
        socket: impl AsyncRead + AsyncWrite + Unpin,
        stopped: &mut watch::Receiver<bool>,
    ) -> End {
        let Self { stream, handler, limits, activity, is_secure } = self;
        let origin = stream.peer_addr().ok().map(Origin);
        let service = service_fn(|request| answer_request(&handler, activity, request, origin));
        let requests = http1::Builder::new()
            .header_read_timeout(None)
            .half_close(true)
            .max_buf_size(HEAD_MAX_BYTES)
            .serve_connection(TokioIo::new(socket), service);
        let mut requests = pin!(requests);
        let mut timer = pin!(tokio::time::sleep_until(activity.next_check(&limits)));
        let mut is_stopping = false;

        loop {
            // `check` is polled after `requests`, which may have begun a phase that has to be checked sooner.
            let check = std::future::poll_fn(|cx| {
                let next_check = activity.next_check(&limits);
                if next_check < timer.deadline() {
                    timer.as_mut().reset(next_check);
                }
                timer.as_mut().poll(cx)
            });
            tokio::select! {
                biased;
                ended = requests.as_mut() => {
                    if let Err(error) = ended {
                        tracing::debug!(%error, "a connection ended early");
                    }
                    return End::Finished;
                }
                () = until_last_request(stopped), if !is_stopping => {
                    is_stopping = true;
                    requests.as_mut().graceful_shutdown();
                }
                () = activity.close.notified() => {
                    if activity.closable_since().is_some() {
                        return End::Dropped;
                    }
                }
                () = check => {
                    // The phase may have made progress since the timer was set.
                    if activity.next_check(&limits) <= Instant::now() {
                        let is_waiting = activity.phase() == Phase::Waiting;
                        if !is_waiting || is_gone(stream, activity, is_secure) {
                            return End::Dropped;
                        }
                        activity.note_client_is_there();
                    }
                    timer.as_mut().reset(activity.next_check(&limits));
                }
            }
        }
    }
}

async fn answer_request(
    handler: &Handler,
    activity: &Arc<Activity>,
    request: Request<Incoming>,
    origin: Option<Origin>,
) -> Result<Response<Body>, Infallible> {
    activity.begin(Phase::Waiting);
    activity.state().has_unread_body = !request.body().is_end_stream();
    let request =
        request.map(|body| Body::new(RequestBody { body, activity: Arc::clone(activity) }));
    let mut response = handler.answer(request, origin).await;

    let mut state = activity.state();
    let is_feed = response.body().size_hint().upper().is_none();
    if state.has_unread_body || is_feed {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    state.begin(if is_feed { Phase::Feeding } else { Phase::Answering });
    Ok(response)
}

/// Whether the client has gone. A client without TLS that has closed its sending side may still be waiting.
/// This function sends it the first byte of its answer, and a later look finds out whether it has gone.
fn is_gone(stream: &TcpStream, activity: &Activity, is_secure: bool) -> bool {
    let look = || {
        let mut polled = [PollFd::new(stream, PollFlags::RDHUP)];
        let without_waiting = Timespec { tv_sec: 0, tv_nsec: 0 };
        rustix::event::poll(&mut polled, Some(&without_waiting)).ok();
        polled[0].revents()
    };

    let (mut flags, mut state) = (look(), activity.state());
    if !flags.contains(PollFlags::RDHUP) {
        state.was_seen_open |= !state.has_unread_body;
    } else if is_secure {
        if state.was_seen_open || state.since.elapsed() >= HALF_CLOSED_TIMEOUT {
            return true;
        }
    } else if state.is_flushed && !state.has_sent_first_byte {
        state.has_sent_first_byte = stream.try_write(FIRST_BYTE).is_ok_and(|sent| sent > 0);
        // A proxy on this machine has answered by now.
        flags = look();
    }
    flags.intersects(PollFlags::HUP | PollFlags::ERR)
}

/// Reads and throws away what the client sends. Stops when nothing has come for `pause`, and at the latest
/// after [`DISCARD_TIMEOUT`] or [`DISCARD_MAX_BYTES`].
async fn discard(stream: &TcpStream, pause: Duration) {
    let end = Instant::now() + DISCARD_TIMEOUT;
    let mut left = DISCARD_MAX_BYTES;
    while left > 0 {
        let deadline = end.min(Instant::now() + pause);
        if !matches!(timeout_at(deadline, stream.readable()).await, Ok(Ok(()))) {
            return;
        }
        // Thousands of clients may be refused at once, so none keeps a buffer while it waits.
        match stream.try_read_buf(&mut Vec::with_capacity(DISCARD_PIECE_BYTES)) {
            Ok(0) => return,
            Ok(read) => left = left.saturating_sub(read),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}
