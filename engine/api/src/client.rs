//! A client that sends typed requests to one of several engines.

mod call;
mod credentials;
mod error;
mod release;
mod request;
mod servers;
mod spread;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

pub use credentials::{Credentials, Token};
pub use error::{Error, ErrorReply, NotSent, SetupError};
pub use request::{Outcome, Request, Returned};
use spread::{Need, Spread};

use crate::header;
use crate::http::{self, Server};

/// A client of the engines of one cluster. It keeps connections alive, and many tasks may share it. It needs
/// a runtime of tokio, with I/O and time.
#[derive(Debug)]
pub struct Client {
    servers: Vec<http::Client>,
    /// The index of the server that is tried first.
    preferred: AtomicUsize,
    /// The namespace of the functions that [`Self::call`] gets without one.
    namespace: Option<String>,
    /// Set if calls go to all engines, with the time since which they do.
    spread: Option<(Mutex<Spread>, Instant)>,
}

impl Client {
    /// Makes a client for a list of engines, separated by commas. Each is `host:port`, or a URL that begins
    /// with `http://` or `https://`. Names are resolved now, which blocks. A name that cannot be resolved is
    /// skipped, unless that leaves none. The client connects when it sends its first request.
    ///
    /// If engines have an address for administration, their other address takes only calls, and questions
    /// about a call.
    pub fn new(servers: &str, credentials: &Credentials) -> Result<Self, SetupError> {
        Ok(Self::of_servers(credentials.servers(servers)?))
    }

    /// Makes a client for servers whose addresses are known.
    #[doc(hidden)]
    pub fn of_servers(servers: impl IntoIterator<Item = Server>) -> Self {
        let servers = servers.into_iter().map(http::Client::new).collect();
        Self { servers, preferred: AtomicUsize::new(0), namespace: None, spread: None }
    }

    /// Spreads calls over all engines. Without this, all clients use the first engine until it fails.
    ///
    /// A call still sees all that this client has written or seen, and all that was acknowledged before now.
    /// It may miss what another client has written some milliseconds ago, unless it is
    /// [linearizable](Request::linearizable).
    #[must_use]
    pub fn spread(self) -> Self {
        Self { spread: Some((Mutex::new(Spread::new(self.servers.len())), Instant::now())), ..self }
    }

    /// Sends a request, and waits for its answer. The engines are tried one after the other, each with the
    /// request's timeout, until one accepts the connection, and is not too old for the request. A request
    /// that an engine may have received is never sent again: only the caller knows whether that is safe.
    pub async fn send<T>(&self, request: &Request<T>) -> Result<T, Error> {
        let chosen = self.choose(request);
        let first = chosen.unwrap_or_else(|| self.preferred.load(Ordering::Relaxed));
        let mut reason = NotSent::NoServer;
        for index in (first..self.servers.len()).chain(0..first) {
            match self.ask(index, request).await {
                // An engine that is too old or not trusted runs, so this says more than one that is down.
                Err(Error::NotSent(_))
                    if matches!(reason, NotSent::Insecure { .. } | NotSent::TooOld { .. }) => {}
                Err(Error::NotSent(why)) => reason = why,
                answer if chosen.is_some() => return answer,
                answer => {
                    // If the engine hangs or cannot serve, the next request begins with another one.
                    let step = usize::from(answer.as_ref().is_err_and(Error::is_of_engine));
                    self.preferred.store((index + step) % self.servers.len(), Ordering::Relaxed);
                    return answer;
                }
            }
        }
        Err(Error::NotSent(reason))
    }

    /// The engine for a request that is spread. Requests with one key meet at one engine, which runs the
    /// function once for all of them.
    fn choose<T>(&self, request: &Request<T>) -> Option<usize> {
        self.with_spread(|spread, now| {
            let hash = match request.header_value(header::IDEMPOTENCY_KEY) {
                Some(key) => BuildHasherDefault::<DefaultHasher>::new().hash_one(key),
                None if request.is_for_callers() => RandomState::new().hash_one(()),
                None => return None,
            };
            spread.choose(usize::try_from(hash >> 32).ok()?, now)
        })?
    }

    async fn ask<T>(&self, engine: usize, request: &Request<T>) -> Result<T, Error> {
        let server = &self.servers[engine];
        let Some((need, sent)) = self.with_spread(|spread, now| (spread.need(now), now)) else {
            return server.ask(request).await;
        };
        let further = match need {
            Need::Nothing => None,
            Need::Cursor(cursor) if request.header_value(header::CURSOR).is_none() => {
                Some((header::CURSOR, cursor.to_string()))
            }
            Need::Cursor(_) | Need::Linearizable => {
                Some((header::CONSISTENCY, "linearizable".to_owned()))
            }
        };

        let reply = server.exchange(request, further).await;
        let cursor = reply.as_ref().ok().and_then(|reply| reply.number(header::CURSOR));
        let answer = reply.and_then(|reply| request.read(&reply));
        self.with_spread(|spread, now| match answer.as_ref().is_err_and(Error::is_of_engine) {
            true => spread.note_failure(engine, now.saturating_sub(sent), now),
            false => spread.note_answer(engine, cursor, now),
        });
        answer
    }

    fn with_spread<R>(&self, work: impl FnOnce(&mut Spread, Duration) -> R) -> Option<R> {
        let (spread, since) = self.spread.as_ref()?;
        Some(work(&mut spread.lock().unwrap_or_else(PoisonError::into_inner), since.elapsed()))
    }
}

/// A client of one engine that speaks HTTP and needs no token.
impl From<SocketAddr> for Client {
    fn from(address: SocketAddr) -> Self {
        Self::of_servers([address.into()])
    }
}
