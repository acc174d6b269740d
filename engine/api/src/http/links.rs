//! Sends many requests at once on one connection with HTTP/2, the *link* to a server.
//!
//! The rules of [`patience`](super::patience) hold as follows:
//!
//! - P1. A new link has to answer a ping. That is its probe.
//! - P2. After a silence, a link with requests under way has to answer a ping again. An idle one is replaced.
//! - P4. After a failure or a 503, a link is *retired*: it finishes its requests, and gets no further ones.
//!
//! Many proxies do not speak HTTP/2. They get HTTP/1.1.

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::{Ping, PingPong, Reason};
use halfmoon_tls::{ALPN_HTTP1, ALPN_HTTP2};
use hyper::header::HOST;
use hyper::{Request, StatusCode, Uri};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};

use super::patience::{FRESH_FOR, Patience, SilentProbe, Watch};
use super::{ANSWER_MAX_BYTES, Call, Check, Client, Reply, RequestError, User, begin_tls};

/// How long a server gets HTTP/1.1 after it has refused HTTP/2. It may only have been about to stop.
const HTTP1_FOR: Duration = Duration::from_secs(10);
/// The most runtimes that have a link to one server. If there are more, the oldest one loses its link.
const USERS_MAX: usize = 64;
/// On how many links a request is tried that the server has provably not begun.
const TRIES_MAX: usize = 2;
/// How many bytes of all answers, and of one, a server may send before the client reads them.
const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The longest head of an answer.
const HEAD_MAX_BYTES: u32 = 64 * 1024;

/// Its type is hidden, so HTTP/2 is compiled here, and not again in each package that sends requests.
type Sending<'a> = Pin<Box<dyn Future<Output = Result<Option<Reply>, RequestError>> + Send + 'a>>;

/// The links to one server.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) are_wanted: AtomicBool,
    /// A slot is locked while its link is made or pinged, so that all requests wait for the same.
    slots: Mutex<Vec<(User, Arc<tokio::sync::Mutex<Slot>>)>>,
}

#[derive(Debug, Default)]
enum Slot {
    #[default]
    Empty,
    Linked(Arc<Link>, PingPong),
    /// The server has refused HTTP/2 at this time.
    Http1(Instant),
    /// No link has come about at this time. The requests that have waited for it get the same error.
    Failed(Instant, RequestError),
}

/// A connection. It ends when this is dropped, which each request under way prevents.
#[derive(Debug)]
struct Link {
    sender: SendRequest<Bytes>,
    /// When the server has last answered. `None`: the link is retired.
    heard: Mutex<Option<Instant>>,
}

/// Why a link has no answer to a request.
enum Unanswered {
    /// The server has not begun the request.
    NotBegun(h2::Error),
    Unknown(RequestError),
}

impl Links {
    fn slot(&self, user: User) -> Arc<tokio::sync::Mutex<Slot>> {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, slot)) = slots.iter().find(|(known, _)| *known == user) {
            return Arc::clone(slot);
        }
        if slots.len() == USERS_MAX {
            slots.remove(0);
        }
        Arc::clone(&slots.push_mut((user, Arc::default())).1)
    }
}

impl Client {
    /// Sends a request on the link. Returns `None`, and sends nothing, if the server needs HTTP/1.1.
    pub(super) fn try_link<'a>(
        &'a self,
        call: &'a Call<'_>,
        terms: (User, Patience, Instant),
        check: Check<'a>,
    ) -> Sending<'a> {
        Box::pin(self.send_on_link(call, terms, check))
    }

    async fn send_on_link(
        &self,
        call: &Call<'_>,
        (user, patience, deadline): (User, Patience, Instant),
        check: Check<'_>,
    ) -> Result<Option<Reply>, RequestError> {
        // The server reads on while a request waits, so the system may watch long bodies, too.
        let user = User { watch: Watch::Everything, ..user };
        let mut tries = 0;
        loop {
            let head = self.build_head(call)?;
            let link = timeout_at(deadline, self.link(user, patience)).await;
            let link = link.map_err(|_| self.not_sent(io::ErrorKind::TimedOut.into()))??;
            let Some(link) = link else { return Ok(None) };

            let failure = match timeout_at(deadline, link.send(head, call.body.clone())).await {
                Ok(Ok(reply)) => match check(&reply) {
                    Ok(()) => {
                        link.note_answer(reply.status != StatusCode::SERVICE_UNAVAILABLE);
                        return Ok(Some(reply));
                    }
                    Err(why) => RequestError::Foreign { reply: Box::new(reply), why },
                },
                // The server is short of streams, so a further connection would not help.
                Ok(Err(Unanswered::NotBegun(error))) if is_refusal(&error) => {
                    return Err(self.not_sent(io::Error::other(error)));
                }
                Ok(Err(Unanswered::NotBegun(error))) => self.not_sent(io::Error::other(error)),
                Ok(Err(Unanswered::Unknown(error))) => error,
                Err(_) => RequestError::Timeout(call.timeout),
            };

            link.note_answer(false);
            tries += 1;
            if tries == TRIES_MAX || !matches!(failure, RequestError::NotSent { .. }) {
                return Err(failure);
            }
        }
    }

    /// The head of a request. HTTP/2 has the host in the URI.
    fn build_head(&self, call: &Call<'_>) -> Result<Request<()>, RequestError> {
        let (mut head, _) = self.build(call.clone())?.into_parts();
        head.headers.remove(HOST);
        let uri = Uri::builder()
            .scheme(if self.server.https.is_some() { "https" } else { "http" })
            .authority(self.server.host.as_str());
        let path = head.uri.into_parts().path_and_query;
        let uri = path.into_iter().fold(uri, |uri, path| uri.path_and_query(path));
        head.uri = uri.build().map_err(RequestError::Malformed)?;
        Ok(Request::from_parts(head, ()))
    }

    /// A link that has lately shown that it works. `None` if the server needs HTTP/1.1.
    async fn link(
        &self,
        user: User,
        patience: Patience,
    ) -> Result<Option<Arc<Link>>, RequestError> {
        let (asked, slot) = (Instant::now(), self.links.slot(user));
        let mut slot = slot.lock().await;
        match &mut *slot {
            Slot::Linked(link, pings) => {
                if link.works(pings, patience).await {
                    return Ok(Some(Arc::clone(link)));
                }
            }
            Slot::Http1(since) if since.elapsed() < HTTP1_FOR => return Ok(None),
            Slot::Failed(at, error) if *at > asked => return Err(self.again(error)),
            Slot::Empty | Slot::Http1(_) | Slot::Failed(..) => {}
        }

        *slot = Slot::Empty;
        // This future is large, and most requests do without it. So it is boxed.
        match Box::pin(self.make_link(patience, user.watch)).await {
            Ok(Some((link, pings))) => {
                *slot = Slot::Linked(Arc::clone(&link), pings);
                Ok(Some(link))
            }
            Ok(None) => {
                *slot = Slot::Http1(Instant::now());
                Ok(None)
            }
            Err(error) => {
                *slot = Slot::Failed(Instant::now(), self.again(&error));
                Err(error)
            }
        }
    }

    /// A copy of the reason why no link has come about.
    fn again(&self, error: &RequestError) -> RequestError {
        if let RequestError::Insecure { address, why } = error {
            return RequestError::Insecure { address: *address, why: why.clone() };
        }
        let RequestError::NotSent { cause, .. } = error else {
            return self.not_sent(io::Error::other(error.to_string()));
        };
        self.not_sent(match cause.get_ref().is_some_and(|cause| cause.is::<SilentProbe>()) {
            true => io::Error::new(cause.kind(), SilentProbe),
            false => io::Error::new(cause.kind(), cause.to_string()),
        })
    }

    /// Returns `None` if the server does not speak HTTP/2.
    async fn make_link(
        &self,
        patience: Patience,
        watch: Watch,
    ) -> Result<Option<(Arc<Link>, PingPong)>, RequestError> {
        let stream = self.open(patience, watch).await?;
        let begun = match &self.server.https {
            None => patience.step(async { Ok(begin_http2(stream).await) }).await,
            Some(https) => {
                let protocols = [ALPN_HTTP2, ALPN_HTTP1];
                let stream = begin_tls(stream, self.address(), https, patience, &protocols).await?;
                if stream.get_ref().1.alpn_protocol() != Some(ALPN_HTTP2) {
                    return Ok(None);
                }
                patience.step(async { Ok(begin_http2(stream).await) }).await
            }
        };
        begun.map_err(|error| self.not_sent(io::Error::new(error.kind(), SilentProbe)))
    }
}

/// Begins HTTP/2 on a connection, and waits for the answer to a ping. The server's settings come before that.
/// Returns `None` if the server says something else, or hangs up.
async fn begin_http2(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Option<(Arc<Link>, PingPong)> {
    let mut settings = h2::client::Builder::new();
    settings
        .enable_push(false)
        .max_header_list_size(HEAD_MAX_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_window_size(STREAM_WINDOW_BYTES);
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
    Some((Arc::new(Link { sender, heard: Mutex::new(Some(Instant::now())) }), pings))
}

impl Link {
    fn heard(&self) -> MutexGuard<'_, Option<Instant>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes an answer or a failure. Unless it `is_good`, the link is retired.
    fn note_answer(&self, is_good: bool) {
        let mut heard = self.heard();
        *heard = heard.filter(|_| is_good).map(|_| Instant::now());
    }

    /// Whether the link may get a further request.
    async fn works(self: &Arc<Self>, pings: &mut PingPong, patience: Patience) -> bool {
        let Some(heard) = *self.heard() else { return false };
        if heard.elapsed() < FRESH_FOR {
            return true;
        }

        let is_idle = Arc::strong_count(self) == 1;
        let ping = async { pings.ping(Ping::opaque()).await.map_err(io::Error::other) };
        let works = !is_idle && patience.step(ping).await.is_ok();
        self.note_answer(works);
        works
    }

    /// Sends a request, and waits for its whole answer. To drop the future resets the stream.
    async fn send(&self, head: Request<()>, body: Bytes) -> Result<Reply, Unanswered> {
        let sent = self.sender.clone().send_request(head, body.is_empty());
        let (response, mut stream) = sent.map_err(Unanswered::NotBegun)?;
        if !body.is_empty() {
            // If the stream has ended already, its answer says why.
            stream.send_data(body, true).ok();
        }

        let broken = |error| Unanswered::Unknown(RequestError::Reset(error));
        let response = response.await.map_err(|error| {
            // GOAWAY fails only the streams after the last one that the server has begun.
            let is_sent_away = error.is_go_away() && error.reason() == Some(Reason::NO_ERROR);
            match is_refusal(&error) || is_sent_away && error.is_remote() {
                true => Unanswered::NotBegun(error),
                false => broken(error),
            }
        });
        let (head, mut pieces) = response?.into_parts();

        let mut body = Vec::new();
        while let Some(piece) = pieces.data().await.transpose().map_err(broken)? {
            if body.len() + piece.len() > ANSWER_MAX_BYTES {
                return Err(Unanswered::Unknown(RequestError::TooLong));
            }
            pieces.flow_control().release_capacity(piece.len()).ok();
            body.extend_from_slice(&piece);
        }
        Ok(Reply { status: head.status, headers: head.headers, body: body.into() })
    }
}

/// Whether the server has refused a stream before it has begun the request.
fn is_refusal(error: &h2::Error) -> bool {
    error.is_reset() && error.is_remote() && error.reason() == Some(Reason::REFUSED_STREAM)
}
