//! A client that sends typed requests to one of several engines.

mod answers;
mod call;
mod credentials;
mod error;
mod feed;
mod keys;
mod request;
mod servers;
mod sizes;
mod spread;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

pub use answers::id_of;
pub use credentials::{Credentials, Token};
use error::Failure;
pub use error::{Error, ErrorReply, NotSent, SetupError};
pub use feed::Feed;
use feed::Unbegun;
use halfmoon_wire::broken;
pub use request::{Outcome, Request, Returned};
#[cfg(test)]
pub(crate) use servers::Resolver;
pub(crate) use servers::Servers;
use spread::Spread;

use crate::header;
use crate::http::{self, Patience, Server};

/// A client of the engines of one cluster. It keeps connections alive, and many tasks and threads may share
/// it. It needs a runtime of tokio, with I/O and time. A runtime does not survive a fork, so a child process
/// has to make its own.
#[derive(Debug)]
pub struct Client {
    servers: Servers,
    /// The index of the server that is tried first.
    preferred: AtomicUsize,
    /// Whether a request of this client has ever succeeded. If so, a page of a proxy is a passing trouble.
    has_succeeded: AtomicBool,
    /// The namespace of the names that [`Self::call`] and [`Self::changes`] get without one.
    namespace: Option<String>,
    /// Set if calls go to all engines, with the time since which they do.
    spread: Option<(Mutex<Spread>, Instant)>,
    unbegun: Unbegun,
}

impl Client {
    /// Makes a client for a list of engines, separated by commas. Each is a URL that begins with `http://` or
    /// `https://`, or else `host:port`. That means HTTPS if the credentials have an authority. Names are
    /// resolved now, which blocks, and again when an engine fails. A name that cannot be resolved is skipped,
    /// unless that leaves none. The client connects when it sends its first request.
    ///
    /// If engines have an address for administration, their other address takes only calls, and questions
    /// about a call.
    pub fn new(servers: &str, credentials: &Credentials) -> Result<Self, SetupError> {
        Ok(Self::of(Servers::parse(servers, credentials)?))
    }

    /// Makes a client for servers whose addresses are known.
    #[doc(hidden)]
    pub fn of_servers(servers: impl IntoIterator<Item = Server>) -> Self {
        Self::of(Servers::new(servers.into_iter().map(|server| (vec![server], None))))
    }

    pub(crate) const fn of(servers: Servers) -> Self {
        let (preferred, has_succeeded) = (AtomicUsize::new(0), AtomicBool::new(false));
        Self {
            servers,
            preferred,
            has_succeeded,
            namespace: None,
            spread: None,
            unbegun: Unbegun::new(),
        }
    }

    /// The address that is tried first.
    #[doc(hidden)]
    #[must_use]
    pub fn preferred(&self) -> Option<SocketAddr> {
        let servers = self.servers.current();
        let index = self.preferred.load(Ordering::Relaxed).checked_rem(servers.len())?;
        Some(servers[index].address())
    }

    /// Tries this address first, or else another one of its host.
    #[doc(hidden)]
    pub fn prefer(&self, address: SocketAddr) {
        let servers = self.servers.current();
        let same = servers.iter().position(|server| server.address() == address);
        let of_host = || servers.iter().position(|server| server.address().ip() == address.ip());
        self.preferred.store(same.or_else(of_host).unwrap_or(0), Ordering::Relaxed);
    }

    /// Spreads calls over all engines. Without this, all clients use the first engine until it fails.
    #[must_use]
    pub fn spread(self) -> Self {
        let spread = Spread::new(self.servers.current().len());
        Self { spread: Some((Mutex::new(spread), Instant::now())), ..self }
    }

    /// Lets the requests to an engine share a connection with HTTP/2, and further ones if that is full.
    /// Without this, each request under way has a connection of its own. So it has at a server that does not
    /// speak HTTP/2.
    #[must_use]
    pub fn multiplex(self) -> Self {
        self.servers.multiplex();
        self
    }

    /// Sends a request, and waits for its answer. The engines are tried one after the other, until one shows
    /// within seconds that it is there. A request that an engine may have received is never sent again: only
    /// the caller knows whether that is safe.
    pub async fn send<T>(&self, request: &Request<T>) -> Result<T, Error> {
        self.try_send(request).await.map_err(|failure| failure.error)
    }

    pub(crate) async fn try_send<T>(&self, request: &Request<T>) -> Result<T, Failure> {
        request.check_form()?;
        if request.is_change() && !broken!(ChangeOvertakesReader) {
            self.begin_readers().await;
        }

        let mut servers = self.servers.current();
        let chosen = self.choose(request, servers.len());
        let first = chosen.unwrap_or_else(|| self.preferred.load(Ordering::Relaxed));
        let prefer = |index| {
            if chosen.is_none() {
                self.preferred.store(index, Ordering::Relaxed);
            }
        };

        let (mut tried, mut reason) = (Vec::new(), NotSent::NoServer);
        let mut has_looked_up = broken!(ClientKeepsOldAddress);
        let mut slow = None;
        loop {
            // An engine that is not trusted runs, so this says more than one that is down.
            let has_met_one = matches!(reason, NotSent::Insecure { .. });
            let (index, patience) = match next_untried(&servers, first, &tried) {
                Some((index, true)) if servers.len() == 1 && !has_met_one => {
                    (index, Patience::Sole)
                }
                Some((index, true)) if !has_met_one => (index, Patience::Long),
                Some((index, _)) => (index, Patience::Short),
                None => match slow.take().and_then(|slow| position_of(&slow, &servers)) {
                    Some(index) if !has_met_one => (index, Patience::Unprobed),
                    Some(_) | None => return Err(Error::NotSent(reason).into()),
                },
            };
            let server = Arc::clone(&servers[index]);
            let failure = match self.ask((index, &server), request, patience).await {
                Ok(answer) => {
                    prefer(index);
                    return Ok(answer);
                }
                Err(failure) => failure,
            };

            if !has_looked_up && failure.error.may_have_moved() {
                Box::pin(self.servers.look_up()).await;
                (servers, has_looked_up) = (self.servers.current(), true);
            }
            let Error::NotSent(why) = failure.error else {
                // If the engine hangs or cannot serve, the next request begins with another one.
                prefer(index + usize::from(failure.error.is_of_engine()));
                return Err(failure);
            };
            if why.is_of_request() {
                return Err(Error::NotSent(why).into());
            }
            if why.is_silent_probe() {
                slow.get_or_insert_with(|| Arc::clone(&server));
            }
            if !has_met_one {
                reason = why;
            }
            tried.push(server);
        }
    }

    /// The engine for a request that is spread. Requests with one key meet at one engine, which runs the
    /// function once for all of them.
    fn choose<T>(&self, request: &Request<T>, engines: usize) -> Option<usize> {
        self.with_spread(|spread, now| {
            let hash = match request.header_value(header::IDEMPOTENCY_KEY) {
                Some(key) => BuildHasherDefault::<DefaultHasher>::new().hash_one(key),
                None if request.is_for_callers() => RandomState::new().hash_one(()),
                None => return None,
            };
            spread.set_engines(engines);
            spread.choose(usize::try_from(hash >> 32).ok()?, now)
        })?
    }

    async fn ask<T>(
        &self,
        (engine, server): (usize, &Arc<http::Client>),
        request: &Request<T>,
        patience: Patience,
    ) -> Result<T, Failure> {
        let sent = self.with_spread(|_, now| now).unwrap_or_default();
        let reply = server.exchange(request, patience).await;
        if reply.as_ref().is_ok_and(|reply| reply.status.is_success()) {
            self.has_succeeded.store(true, Ordering::Relaxed);
        }
        let answer = reply.and_then(|reply| {
            request.read(&reply).map_err(|error| Failure::of_answer(error, &reply))
        });

        let has_failed = answer.as_ref().is_err_and(|failure| failure.error.is_of_engine());
        self.with_spread(|spread, now| match has_failed {
            true => spread.note_failure(engine, now.saturating_sub(sent), now),
            false => spread.note_answer(engine),
        });
        answer
    }

    fn with_spread<R>(&self, work: impl FnOnce(&mut Spread, Duration) -> R) -> Option<R> {
        let (spread, since) = self.spread.as_ref()?;
        Some(work(&mut spread.lock().unwrap_or_else(PoisonError::into_inner), since.elapsed()))
    }
}

/// The index of the next server that was not tried, counting from `first`, and whether it is the last one.
fn next_untried(
    servers: &[Arc<http::Client>],
    first: usize,
    tried: &[Arc<http::Client>],
) -> Option<(usize, bool)> {
    let mut untried = (first..first + servers.len())
        .map(|index| index % servers.len())
        .filter(|index| position_of(&servers[*index], tried).is_none());
    Some((untried.next()?, untried.next().is_none()))
}

fn position_of(server: &Arc<http::Client>, servers: &[Arc<http::Client>]) -> Option<usize> {
    servers.iter().position(|other| Arc::ptr_eq(other, server))
}

/// A client of one engine that speaks HTTP and needs no token.
impl From<SocketAddr> for Client {
    fn from(address: SocketAddr) -> Self {
        Self::of_servers([address.into()])
    }
}
