//! Serves a connection with HTTP/2. Each request has a *stream* of its own, and a task.
//!
//! Without TLS, such a client begins with the [`PREFACE`]. With TLS, it chooses `h2` by ALPN.
//!
//! | the client | limit | at the limit |
//! |---|---|---|
//! | sends the preface without TLS | [`Limits::head`] | the connection is closed |
//! | has no stream, or has not finished the head of the first one | [`Limits::idle`], or until its place is needed | it is sent away; for a place, the connection is closed |
//! | takes no byte | [`Limits::stall`] | the connection is closed |
//! | opens streams | [`STREAMS_MAX`], and the [places](StreamPlaces) of the address | the stream is refused |
//! | resets streams | [`Limits::resets`] in [`RESETS_WITHIN`] | it is sent away; at twice as many, the connection is closed |
//! | holds up one stream | see [`stream`](super::stream) | the stream is reset |
//!
//! A client that is *sent away* gets GOAWAY. Its open streams go on, and the connection ends after them.
//!
//! A client has gone if it resets its stream, or closes the connection or its sending side. hyper then drops
//! the request's handler.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONNECTION, COOKIE, HOST};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use axum::response::IntoResponse as _;
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::activity::{Activity, Phase};
use super::stream::{AnswerBody, Stream, StreamPlaces};
use super::{End, HEAD_MAX_BYTES, Limits, SLOW_AFTER};
use crate::accept::until_last_request;
use crate::access::Origin;
use crate::answer::Problem;
use crate::handler::Handler;

/// The first bytes of each client.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The most streams of one connection. A client with more calls under way keeps them back.
const STREAMS_MAX: usize = 1024;
/// How many bytes of all its bodies a client may send before the gateway reads them. These do not count
/// towards the memory for calls, like those in the buffer of a socket.
const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// The same for one body. It is less, so that a request whose body is not read yet does not hold up others.
const STREAM_WINDOW_BYTES: u32 = CONNECTION_WINDOW_BYTES / 2;
/// How many streams a client may reset in [`RESETS_WITHIN`]: all that it may have, twice. Each reset frees a
/// stream, but may leave work to the engine.
pub(super) const RESETS_MAX: usize = 2 * STREAMS_MAX;
const RESETS_WITHIN: Duration = Duration::from_secs(10);

/// Waits for the first bytes of a client without TLS. Returns whether they are the [`PREFACE`]. Nothing is
/// taken from the connection.
pub(super) async fn has_preface(
    stream: &TcpStream,
    activity: &Activity,
    limits: &Limits,
) -> io::Result<bool> {
    loop {
        let ready = stream.ready(Interest::READABLE);
        let ready = timeout_at(activity.next_check(limits), ready).await??;
        let peek = || {
            let mut first = [0; PREFACE.len()];
            let (len, _) = rustix::net::recv(stream, &mut first, RecvFlags::PEEK)?;
            let may_be_part = (1..PREFACE.len()).contains(&len) && first[..len] == PREFACE[..len];
            if !may_be_part || ready.is_read_closed() {
                return Ok(first == PREFACE);
            }
            if activity.phase() == Phase::Idle {
                activity.begin(Phase::ReceivingHead);
            }
            Err(io::ErrorKind::WouldBlock.into())
        };
        match stream.try_io(Interest::READABLE, peek) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            known => return known,
        }
    }
}

/// What the streams of a connection share.
pub(super) struct Connection {
    handler: Handler,
    origin: Option<Origin>,
    pub(super) limits: Limits,
    pub(super) places: Arc<StreamPlaces>,
    pub(super) activity: Arc<Activity>,
    /// The number of streams that the client has reset, and since when they are counted.
    resets: Mutex<(usize, Instant)>,
    /// Tells the connection's task to send the client away.
    send_away: Notify,
    is_sent_away: AtomicBool,
    /// Tells the connection's task to close it.
    pub(super) close: Notify,
}

impl Connection {
    pub(super) fn new(
        handler: Handler,
        origin: Option<Origin>,
        limits: Limits,
        places: Arc<StreamPlaces>,
        activity: Arc<Activity>,
    ) -> Arc<Self> {
        let resets = Mutex::new((0, Instant::now()));
        let (send_away, is_sent_away, close) = (Notify::new(), false.into(), Notify::new());
        Arc::new(Self {
            handler,
            origin,
            limits,
            places,
            activity,
            resets,
            send_away,
            is_sent_away,
            close,
        })
    }

    /// Answers requests until the connection ends.
    pub(super) async fn serve_requests(
        self: Arc<Self>,
        socket: impl AsyncRead + AsyncWrite + Unpin,
        stopped: &mut watch::Receiver<bool>,
    ) -> End {
        let Self { limits, activity, .. } = &*self;
        activity.begin_streams();
        let service = service_fn(|request| Box::pin(answer_request(request)));
        let mut requests = pin!(self.settings().serve_connection(TokioIo::new(socket), service));
        let mut timer = pin!(tokio::time::sleep_until(activity.next_check(limits)));
        // A client that is sent away has a moment to confirm that, and to finish what is on its way.
        let (mut limits, mut is_sent_away) = (*limits, false);

        loop {
            // `check` is polled after `requests`, which may have found that the client takes nothing.
            let check = std::future::poll_fn(|cx| {
                let next_check = activity.next_check(&limits);
                if next_check < timer.deadline() {
                    timer.as_mut().reset(next_check);
                }
                timer.as_mut().poll(cx)
            });
            let sends_away = tokio::select! {
                // A busy client must not keep the task from hearing these.
                biased;
                () = self.close.notified() => return End::Dropped,
                () = activity.close.notified() => match activity.closable_since() {
                    Some(_) => return End::Dropped,
                    None => false,
                },
                () = self.send_away.notified(), if !is_sent_away => true,
                () = until_last_request(stopped), if !is_sent_away => true,
                ended = requests.as_mut() => {
                    if let Err(error) = ended {
                        tracing::debug!(%error, "a connection ended early");
                    }
                    return End::Finished;
                }
                () = check => {
                    let is_due = activity.next_check(&limits) <= Instant::now();
                    if is_due && !activity.state().is_flushed {
                        return End::Dropped;
                    } else if is_due && is_sent_away {
                        return End::Finished;
                    }
                    is_due
                }
            };

            if sends_away {
                (limits.idle, is_sent_away) = (SLOW_AFTER, true);
                activity.state().streams.since = Instant::now();
                self.is_sent_away.store(true, Ordering::Relaxed);
                requests.as_mut().graceful_shutdown();
            }
            timer.as_mut().reset(activity.next_check(&limits));
        }
    }

    fn settings(self: &Arc<Self>) -> http2::Builder<Tasks> {
        // One connection leaves half of the places to others.
        let streams = (self.limits.connections / 2).clamp(1, STREAMS_MAX);
        let mut settings = http2::Builder::new(Tasks(Arc::clone(self)));
        settings
            .max_concurrent_streams(streams as u32)
            .max_pending_accept_reset_streams(streams)
            .max_header_list_size(HEAD_MAX_BYTES as u32)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_stream_window_size(STREAM_WINDOW_BYTES);
        settings
    }

    fn send_away(&self) {
        self.is_sent_away.store(true, Ordering::Relaxed);
        self.send_away.notify_one();
    }

    pub(super) fn is_sent_away(&self) -> bool {
        self.is_sent_away.load(Ordering::Relaxed)
    }

    fn resets(&self) -> MutexGuard<'_, (usize, Instant)> {
        self.resets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The client has ended a stream before its answer was whole.
    pub(super) fn note_reset(&self) {
        let (count, since) = &mut *self.resets();
        if *count <= self.limits.resets && since.elapsed() >= RESETS_WITHIN {
            (*count, *since) = (0, Instant::now());
        }

        *count += 1;
        if *count > 2 * self.limits.resets {
            self.close.notify_one();
        } else if *count > self.limits.resets {
            self.send_away();
        }
    }
}

/// Gives each stream a task, which keeps its limits.
#[derive(Clone)]
struct Tasks(Arc<Connection>);

tokio::task_local! {
    /// hyper does not say which request belongs to the work that it hands to [`Tasks`].
    static STREAM: Arc<Stream>;
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Tasks {
    fn execute(&self, work: F) {
        let stream = Stream::open(Arc::clone(&self.0));
        tokio::spawn(STREAM.scope(Arc::clone(&stream), stream.run(work)));
    }
}

/// An error resets the stream.
async fn answer_request(request: Request<Incoming>) -> Result<Response<AnswerBody>, h2::Error> {
    let stream = STREAM.with(Arc::clone);
    if !stream.has_place() {
        return Err(h2::Reason::REFUSED_STREAM.into());
    }

    let Connection { handler, origin, .. } = stream.connection();
    let is_head = request.method() == Method::HEAD;
    let mut request = request.map(|body| Body::new(stream.request_body(body)));
    let mut response = match as_in_http1(&mut request) {
        Ok(()) => handler.answer(request, *origin).await,
        Err(problem) => problem.into_response(),
    };

    if response.headers_mut().remove(CONNECTION).is_some_and(|wish| wish == "close") {
        stream.connection().send_away();
    }
    // hyper leaves these bodies out only in HTTP/1.1.
    if is_head || matches!(response.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
        *response.body_mut() = Body::empty();
    }
    Ok(response.map(|body| stream.answer_body(body)))
}

/// Gives a request the form that it has in HTTP/1.1. The guard against other sites relies on its `Host`.
fn as_in_http1(request: &mut Request<Body>) -> Result<(), Problem> {
    let uri = std::mem::take(request.uri_mut()).into_parts();
    *request.uri_mut() = uri.path_and_query.map(Uri::from).unwrap_or_default();

    let headers = request.headers_mut();
    if let Some(authority) = uri.authority {
        let authority = authority.as_str().as_bytes();
        let is_same = |host: &HeaderValue| host.as_bytes().eq_ignore_ascii_case(authority);
        let host = HeaderValue::from_bytes(authority).ok();
        let host = host.filter(|_| headers.get_all(HOST).iter().all(is_same));
        let why = "the header Host differs from :authority";
        headers.insert(HOST, host.ok_or_else(|| Problem::bad_request(why))?);
    }

    // Browsers send each cookie by itself.
    let cookies = Vec::from_iter(headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes));
    if cookies.len() > 1
        && let Ok(all) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, all);
    }
    Ok(())
}
