//! One connection with HTTP/2, and what it knows of a request without an answer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Ping, PingPong, Reason};
use halfmoon_wire::broken;
use hyper::{Request, StatusCode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::http::patience::{FRESH_FOR, Patience};
use crate::http::{ANSWER_MAX_BYTES, Reply, RequestError};

/// How many bytes of all answers, and of one, a server may send before the client reads them.
const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The longest head of an answer.
const HEAD_MAX_BYTES: u32 = 64 * 1024;
/// The most requests that a link to a proxy gets. After so many, nginx sends GOAWAY. The requests that are on
/// their way then would be unknown (L1).
const PROXIED_MAX: usize = 1000;

/// A connection. It ends when this is dropped, which each request under way prevents.
#[derive(Debug)]
pub(super) struct Link {
    sender: SendRequest<Bytes>,
    /// When the server has last answered. `None`: the link is retired.
    heard: Mutex<Option<Instant>>,
    /// Whether a proxy has left its name in an answer.
    is_proxied: AtomicBool,
    /// How often the connection has tried to write.
    writes: Arc<AtomicU64>,
}

/// A link that may get further requests. Each other reference to the link is a request under way.
#[derive(Debug)]
pub(super) struct OpenLink {
    link: Arc<Link>,
    sender: SendRequest<Bytes>,
    pings: PingPong,
    /// How many requests the link has got.
    requests: usize,
}

/// Why a link has no answer to a request.
#[derive(Debug)]
pub(super) enum Unanswered {
    /// No byte of the request was written, and none will be.
    NeverLeft(h2::Error),
    /// The server has reset the stream with `REFUSED_STREAM`. The outcome is unknown (L1).
    Refused(h2::Error),
    Unknown(RequestError),
}

impl OpenLink {
    /// Begins HTTP/2 on a connection, and waits for the answer to a ping. The server's settings come before
    /// that. Returns `None` if the server says something else, or hangs up.
    pub(super) async fn begin(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Option<Self> {
        let mut settings = h2::client::Builder::new();
        settings
            .enable_push(false)
            .max_header_list_size(HEAD_MAX_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_window_size(STREAM_WINDOW_BYTES);
        let writes = Arc::default();
        let stream = Counted { stream, writes: Arc::clone(&writes) };
        let (sender, mut connection) = settings.handshake(stream).await.ok()?;
        let mut pings = connection.ping_pong()?;
        tokio::select! {
            _ = &mut connection => return None,
            pong = pings.ping(Ping::opaque()) => pong.ok()?,
        };

        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection with HTTP/2 has ended");
            }
        });
        let (heard, is_proxied) = (Mutex::new(Some(Instant::now())), false.into());
        let link = Arc::new(Link { sender: sender.clone(), heard, is_proxied, writes });
        Some(Self { link, sender, pings, requests: 0 })
    }

    fn under_way(&self) -> usize {
        Arc::strong_count(&self.link) - 1
    }

    /// Whether the server allows a further stream (L2).
    pub(super) fn has_room(&self) -> bool {
        self.under_way() < self.sender.current_max_send_streams() || broken!(FullLinkGetsRequest)
    }

    /// Whether the link is to get no further request, however much room it has.
    pub(super) fn is_spent(&mut self, now: Instant) -> bool {
        let Some(heard) = *self.link.heard() else { return true };
        let ready = self.sender.poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Err(_)))
            || self.under_way() == 0 && now - heard >= FRESH_FOR
            || self.requests >= PROXIED_MAX && self.link.is_proxied.load(Ordering::Relaxed)
    }

    /// Whether the server has lately answered on the link, or answers a ping now.
    pub(super) async fn works(&mut self, patience: Patience) -> bool {
        if self.link.heard().is_some_and(|heard| heard.elapsed() < FRESH_FOR) {
            return true;
        }

        let ping = async { self.pings.ping(Ping::opaque()).await.map_err(io::Error::other) };
        let works = patience.step(ping).await.is_ok();
        self.link.note(works);
        works
    }

    /// Gives the link to one request. That takes a stream until it drops the link.
    pub(super) fn take_stream(&mut self) -> Arc<Link> {
        self.requests += 1;
        Arc::clone(&self.link)
    }
}

impl Link {
    fn heard(&self) -> MutexGuard<'_, Option<Instant>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a sign of life, or else retires the link.
    fn note(&self, works: bool) {
        let mut heard = self.heard();
        *heard = heard.filter(|_| works).map(|_| Instant::now());
    }

    /// Notes an engine's answer.
    pub(super) fn note_answer(&self, reply: &Reply) {
        self.is_proxied.fetch_or(reply.names_proxy(), Ordering::Relaxed);
        self.note(reply.status != StatusCode::SERVICE_UNAVAILABLE);
    }

    pub(super) fn retire(&self) {
        self.note(false);
    }

    /// Sends a request, and waits for its whole answer. To drop the future resets the stream.
    pub(super) async fn send(&self, head: Request<()>, body: Bytes) -> Result<Reply, Unanswered> {
        let writes = self.writes.load(Ordering::SeqCst);
        let sent = self.sender.clone().send_request(head, body.is_empty());
        let (response, mut stream) = sent.map_err(Unanswered::NeverLeft)?;
        if !body.is_empty() {
            // If the stream has ended already, its answer says why.
            stream.send_data(body, true).ok();
        }

        let reset = |error| Unanswered::Unknown(RequestError::Reset(error));
        let response = response.await.map_err(|error| {
            // h2 drops the queued frames of a stream that fails. It has tried to write all others.
            let has_left = self.writes.load(Ordering::SeqCst) != writes;
            let is_refusal = error.is_reset() && error.reason() == Some(Reason::REFUSED_STREAM);
            let is_believed = is_refusal && broken!(RefusedStreamIsBelieved)
                || error.is_go_away() && broken!(GoAwayIsBelieved);
            if !has_left || is_believed {
                Unanswered::NeverLeft(error)
            } else if is_refusal {
                Unanswered::Refused(error)
            } else {
                reset(error)
            }
        });
        let (head, mut pieces) = response?.into_parts();

        let mut body = Vec::new();
        while let Some(piece) = pieces.data().await.transpose().map_err(reset)? {
            if body.len() + piece.len() > ANSWER_MAX_BYTES {
                return Err(Unanswered::Unknown(RequestError::TooLong));
            }
            pieces.flow_control().release_capacity(piece.len()).ok();
            body.extend_from_slice(&piece);
        }
        Ok(Reply { status: head.status, headers: head.headers, body: body.into() })
    }
}

/// A stream that counts the tries to write to it.
struct Counted<S> {
    stream: S,
    writes: Arc<AtomicU64>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Counted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Counted<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::SeqCst);
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::SeqCst);
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_has_never_left_if_its_connection_ends_before_a_write() {
        let (near, far) = tokio::io::duplex(4096);
        let accept = async {
            let mut server = h2::server::handshake(far).await.unwrap();
            server.accept().await.map(drop)
        };
        // The server is dropped, and the link's task has not seen that yet.
        let mut open = tokio::select! {
            open = OpenLink::begin(near) => open.unwrap(),
            _ = accept => panic!("the server has ended"),
        };

        let head = Request::post("http://engine/").body(()).unwrap();
        let sent = open.take_stream().send(head, "2".into()).await;
        assert!(matches!(sent, Err(Unanswered::NeverLeft(_))), "{sent:?}");
        assert!(open.is_spent(Instant::now()));
    }
}
