//! Sends many requests at once on a connection with HTTP/2, a *link* to a server.
//!
//! - L1. A request is "not sent" only if it has never left. HTTP/2 lets a server say that it has not begun a
//!   request, by `REFUSED_STREAM` or GOAWAY. That proves nothing: HAProxy refuses a stream whose engine has
//!   died during the call, and a client cannot tell a proxy from an engine.
//! - L2. A link gets no more requests than its server allows streams. Further ones get a further link. h2
//!   would queue them behind calls that may wait for long, and cannot take a queued request back.
//!
//! The rules of [`patience`](super::patience) hold as follows:
//!
//! - P1. A new link has to answer a ping. That is its probe.
//! - P2. After a silence, a link with requests under way has to answer a ping again. An idle one is replaced.
//! - P4. After a failure or a 503, a link is *retired*: it finishes its requests, and gets no further ones.
//!
//! Many proxies do not speak HTTP/2. They get HTTP/1.1.

mod link;

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use halfmoon_tls::{ALPN_HTTP1, ALPN_HTTP2};
use hyper::header::HOST;
use hyper::{Request, Uri};
use link::{Link, OpenLink, Unanswered};
use tokio::time::{Instant, timeout_at};

use super::patience::{Patience, SilentProbe, Watch};
use super::{Call, Check, Client, Reply, RequestError, User, begin_tls};

/// How long a server gets HTTP/1.1 after it has refused HTTP/2. It may only have been about to stop.
const HTTP1_FOR: Duration = Duration::from_secs(10);
/// The most runtimes that have links to one server. If there are more, the oldest one loses its links.
const USERS_MAX: usize = 64;
/// The most links of a runtime to one server: as many connections as an engine takes. If all are full, a
/// request is not sent.
const LINKS_MAX: usize = 8192;
/// On how many links a request is tried that has never left.
const TRIES_MAX: usize = 2;

/// Its type is hidden, so HTTP/2 is compiled here, and not again in each package that sends requests.
type Sending<'a> = Pin<Box<dyn Future<Output = Result<Option<Reply>, RequestError>> + Send + 'a>>;

/// The links to one server.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) are_wanted: AtomicBool,
    /// A slot is locked while one of its links is made or pinged, so that all requests wait for the same.
    slots: Mutex<Vec<(User, Arc<tokio::sync::Mutex<Slot>>)>>,
}

/// The links of one runtime.
#[derive(Debug, Default)]
struct Slot {
    /// A request takes the first one that has room. So the last ones fall idle when the load sinks.
    open: Vec<OpenLink>,
    /// Why the last try has made no link.
    lack: Option<Lack>,
}

#[derive(Debug)]
enum Lack {
    /// The server has refused HTTP/2 at this time.
    Http1(Instant),
    /// No link has come about at this time. The requests that have waited for it get the same error.
    Failed(Instant, RequestError),
}

impl Slot {
    /// A stream of a link that has lately shown that it works.
    async fn take_stream(&mut self, patience: Patience) -> Option<Arc<Link>> {
        let now = Instant::now();
        self.open.retain_mut(|link| !link.is_spent(now));
        let link = self.open.iter_mut().find(|link| link.has_room())?;
        if link.works(patience).await {
            return Some(link.take_stream());
        }
        // A server that hangs would take as long for the ping of each other link.
        self.open.clear();
        None
    }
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
    /// Sends a request on a link. Returns `None`, and sends nothing, if the server needs HTTP/1.1.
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
                        link.note_answer(&reply);
                        return Ok(Some(reply));
                    }
                    Err(why) => RequestError::Foreign { reply: Box::new(reply), why },
                },
                // An engine is short of streams, or a proxy has lost one engine. A new link would not help.
                Ok(Err(Unanswered::Refused(error))) => return Err(RequestError::Reset(error)),
                Ok(Err(Unanswered::NeverLeft(error))) => self.not_sent(io::Error::other(error)),
                Ok(Err(Unanswered::Unknown(error))) => error,
                Err(_) => RequestError::Timeout(call.timeout),
            };

            link.retire();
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

    /// A link with a stream for one request. `None` if the server needs HTTP/1.1.
    async fn link(
        &self,
        user: User,
        patience: Patience,
    ) -> Result<Option<Arc<Link>>, RequestError> {
        let (asked, slot) = (Instant::now(), self.links.slot(user));
        let mut slot = slot.lock().await;
        if let Some(link) = slot.take_stream(patience).await {
            return Ok(Some(link));
        }
        match &slot.lack {
            Some(Lack::Http1(since)) if since.elapsed() < HTTP1_FOR => return Ok(None),
            Some(Lack::Failed(at, error)) if *at > asked => return Err(self.again(error)),
            Some(Lack::Http1(_) | Lack::Failed(..)) | None => {}
        }
        if slot.open.len() == LINKS_MAX {
            let why = format!("all {LINKS_MAX} connections of this client are full");
            return Err(self.not_sent(io::Error::other(why)));
        }

        slot.lack = None;
        // This future is large, and most requests do without it. So it is boxed.
        let error = match Box::pin(self.make_link(patience, user.watch)).await {
            Ok(Some(link)) if link.has_room() => {
                return Ok(Some(slot.open.push_mut(link).take_stream()));
            }
            Ok(Some(_)) => self.not_sent(io::Error::other("the server allows no stream")),
            Ok(None) => {
                slot.lack = Some(Lack::Http1(Instant::now()));
                return Ok(None);
            }
            Err(error) => error,
        };
        slot.lack = Some(Lack::Failed(Instant::now(), self.again(&error)));
        Err(error)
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
    ) -> Result<Option<OpenLink>, RequestError> {
        let stream = self.open(patience, watch).await?;
        let begun = match &self.server.https {
            None => patience.step(async { Ok(OpenLink::begin(stream).await) }).await,
            Some(https) => {
                let protocols = [ALPN_HTTP2, ALPN_HTTP1];
                let stream = begin_tls(stream, self.address(), https, patience, &protocols).await?;
                if stream.get_ref().1.alpn_protocol() != Some(ALPN_HTTP2) {
                    return Ok(None);
                }
                patience.step(async { Ok(OpenLink::begin(stream).await) }).await
            }
        };
        begun.map_err(|error| self.not_sent(io::Error::new(error.kind(), SilentProbe)))
    }
}
