//! A client that sends typed requests to one of several engines.

mod call;
mod credentials;
mod error;
mod release;
mod request;
mod servers;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

pub use credentials::{Credentials, Token};
pub use error::{Error, ErrorReply, NotSent, SetupError};
pub use request::{Outcome, Request, Returned};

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
        Self { servers, preferred: AtomicUsize::new(0), namespace: None }
    }

    /// Sends a request, and waits for its answer. The engines are tried one after the other, each with the
    /// request's timeout, until one accepts the connection, and is not too old for the request. A request
    /// that an engine may have received is never sent again: only the caller knows whether that is safe.
    pub async fn send<T>(&self, request: &Request<T>) -> Result<T, Error> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut reason = NotSent::NoServer;
        for index in (first..self.servers.len()).chain(0..first) {
            match self.servers[index].ask(request).await {
                // An engine that is too old or not trusted runs, so this says more than one that is down.
                Err(Error::NotSent(_))
                    if matches!(reason, NotSent::Insecure { .. } | NotSent::TooOld { .. }) => {}
                Err(Error::NotSent(why)) => reason = why,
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
}

/// A client of one engine that speaks HTTP and needs no token.
impl From<SocketAddr> for Client {
    fn from(address: SocketAddr) -> Self {
        Self::of_servers([address.into()])
    }
}
