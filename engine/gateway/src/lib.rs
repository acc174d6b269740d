//! The server of an engine for HTTP/1.1 and HTTP/2, on threads of its own.
//!
//! `routes::ROUTES` lists all requests, and the right that each needs. `docs/operating/http.md` says what
//! clients may rely on.
//!
//! The gateway parses requests, and sends [`Commands`] to the engine's main thread. It does not reach that
//! thread in any other way. Connections and bodies are limited in number and size, and every request has a
//! deadline. Every request that has arrived is answered, or its connection is closed.

#![forbid(unsafe_code)]

mod accept;
mod access;
mod answer;
mod ask;
mod connection;
mod deploy;
mod discretion;
mod ending;
mod feeds;
mod functions;
mod handler;
mod headers;
mod health;
mod input;
mod invocations;
mod invoke;
mod metadata;
mod nodes;
mod objects;
mod page;
mod parameters;
mod peers;
mod prefix;
mod queues;
mod releases;
mod request_id;
mod room;
mod routes;
mod runtimes;
mod secrets;
pub mod secure;
mod sites;
mod starts;
mod tables;
pub mod tokens;
mod webhooks;

use std::net::SocketAddr;
use std::num::NonZero;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_host::budget::Budget;
use halfmoon_host::ids::RandomSource;
use halfmoon_host::metrics::Metrics;
use halfmoon_roots::command::Commands;
use halfmoon_tls::Certificates;
use halfmoon_workers::binaries::Binaries;
use halfmoon_workers::lines::Lines;
use halfmoon_workers::manifest_reader::ManifestReader;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use self::connection::{Limits, Service, StreamPlaces};
use self::ending::EngineState;
use self::handler::Handler;
use self::room::Room;
use self::routes::RouteSet;
use self::tokens::Tokens;
pub use access::{AccessDenied, Caller};
pub use nodes::NodeLister;
pub use peers::Peers;
pub use sites::{AllowedHosts, OtherSite};

/// The most threads of the gateway.
const THREADS_MAX: usize = 2;
/// The most threads for work that blocks. They are kept, because the host may refuse new ones.
const BLOCKING_THREADS_MAX: usize = 64;
/// How many connections may wait until they are accepted. The clients of an engine that stops come all at
/// once.
const BACKLOG: i32 = 4096;
/// The most connections at once to the address for administration. They do not count towards the limit of the
/// other address, so clients cannot keep administrators out.
const ADMIN_CONNECTIONS_MAX: usize = 256;
/// How long clients may take to read their last answers when the gateway ends.
pub const LAST_ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// Tells whether the peer of a connection is neither the engine's user nor root.
pub type IsOtherUser = fn(BorrowedFd<'_>) -> bool;

/// The parts of the engine that the gateway needs.
#[derive(Clone)]
pub struct Context {
    /// The commands to the main thread.
    pub commands: Arc<Commands>,
    /// The bytes that calls may keep in memory.
    pub memory: Arc<Budget>,
    /// The metrics of the engine.
    pub metrics: Arc<Metrics>,
    /// What the functions have logged or printed.
    pub lines: Arc<Lines>,
    /// The source of random ids for invocations.
    pub random: Arc<RandomSource>,
    /// The binaries on this engine's disk.
    pub binaries: Binaries,
    /// Gets the manifests of binaries.
    pub manifest_reader: Arc<dyn ManifestReader>,
    /// The other engines.
    pub peers: Peers,
    /// Lists all nodes.
    pub nodes: NodeLister,
    /// The tokens that requests need. `None` means that they need none.
    pub tokens: Option<Arc<Tokens>>,
    /// Set if other users of this machine are refused.
    pub is_other_user: Option<IsOtherUser>,
    /// The further names under which browsers may use an engine without tokens.
    pub allowed_hosts: AllowedHosts,
    /// The certificates for HTTPS. `None` means that HTTP is not encrypted.
    pub certificates: Option<Certificates>,
}

/// The addresses of a gateway. Port 0 stands for any free port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Addresses {
    /// The address for calls, and for all other requests if these have no address of their own.
    pub http: SocketAddr,
    /// The address for administration, which takes all requests. If there is one, `http` takes only calls,
    /// and can be opened to more clients.
    pub admin: Option<SocketAddr>,
}

/// A running gateway. Dropping it stops it at once.
#[derive(Debug)]
pub struct Gateway {
    addresses: Addresses,
    /// Whether the gateway is told to stop.
    stop: watch::Sender<bool>,
    engine_state: watch::Sender<EngineState>,
    runtime: Option<Runtime>,
}

/// Why a gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// Another program listens on the address.
    #[error("the HTTP address {address} is in use; stop what listens there or choose another port")]
    InUse {
        /// The address.
        address: SocketAddr,
    },
    /// The operating system has reported another error.
    #[error("cannot serve HTTP on {address}: {source}")]
    Io {
        /// The address.
        address: SocketAddr,
        /// The error of the system.
        source: std::io::Error,
    },
}

impl Gateway {
    /// Starts a gateway.
    pub fn start(wanted: Addresses, context: Context) -> Result<Self, GatewayError> {
        Self::start_with_limits(wanted, context, Limits::default())
    }

    fn start_with_limits(
        wanted: Addresses,
        context: Context,
        limits: Limits,
    ) -> Result<Self, GatewayError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(thread_count())
            .thread_name("gateway")
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_keep_alive(Duration::MAX)
            .enable_all()
            .build()
            .map_err(|source| GatewayError::Io { address: wanted.http, source })?;
        // If the host refuses a further thread later, work that blocks waits for this one.
        drop(runtime.spawn_blocking(|| ()));
        let (stop, stopped) = watch::channel(false);
        let (engine_state, state_receiver) = watch::channel(EngineState::Running);
        let serve = |address: SocketAddr, route_set: RouteSet, limits: Limits| {
            let (listener, address) = listen(&runtime, address)?;
            let routes = (route_set, address.ip());
            let room = Room::new(&context, limits.connections);
            let handler = Handler::new(&context, &room, routes, state_receiver.clone());
            let (certificates, is_other_user) =
                (context.certificates.clone(), context.is_other_user);
            let streams = StreamPlaces::new(limits.connections);
            let service = Service { handler, certificates, is_other_user, streams };
            let stopped = stopped.clone();
            runtime.spawn(accept::accept_connections(listener, service, limits, stopped));
            Ok::<_, GatewayError>(address)
        };

        let addresses = match wanted.admin {
            Some(admin) => {
                let connections = limits.connections.min(ADMIN_CONNECTIONS_MAX);
                let admin_limits = Limits { connections, ..limits };
                Addresses {
                    http: serve(wanted.http, RouteSet::Calls, limits)?,
                    admin: Some(serve(admin, RouteSet::All, admin_limits)?),
                }
            }
            None => Addresses { http: serve(wanted.http, RouteSet::All, limits)?, admin: None },
        };

        // From now on, only listeners and connections have receivers. `Gateway::stop` waits for their end.
        drop(stopped);
        Ok(Self { addresses, stop, engine_state, runtime: Some(runtime) })
    }

    /// The addresses with their actual ports.
    #[must_use]
    pub const fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Prepares clients for the end of the engine. Each connection closes after its current request. New
    /// connections are still accepted, so that their clients learn that the engine stops.
    pub fn drain(&self) {
        self.engine_state.send_replace(EngineState::Stopping);
    }

    /// Ends the gateway. It accepts no more connections, and answers every open request now. Clients have up
    /// to `within` to read the answers. Call this when the main thread will answer no more commands.
    pub fn stop(mut self, within: Duration) {
        self.engine_state.send_replace(EngineState::Stopped);
        self.stop.send_replace(true);
        if let Some(runtime) = self.runtime.take() {
            let all_have_ended = async {
                // Every connection has a receiver. When the last one is dropped, the channel closes.
                tokio::time::timeout(within, self.stop.closed()).await.is_ok()
            };
            if !runtime.block_on(all_have_ended) {
                tracing::warn!(
                    "closing the connections of clients that are silent or have not read their answers"
                );
            }
            runtime.shutdown_background();
        }
    }
}

/// The number of threads that suits this machine. Each request and each answer may wake all of them. On a
/// machine with two processors, the main thread needs one of them, so a second gateway thread would only add
/// latency.
fn thread_count() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    processors.div_ceil(2).min(THREADS_MAX)
}

/// Listens on an address. Also returns the address with its actual port.
fn listen(
    runtime: &Runtime,
    address: SocketAddr,
) -> Result<(TcpListener, SocketAddr), GatewayError> {
    let bound = runtime.block_on(async {
        let listener = TcpListener::bind(address).await?;
        rustix::net::listen(&listener, BACKLOG)?;
        let actual_address = listener.local_addr()?;
        Ok((listener, actual_address))
    });
    bound.map_err(|source: std::io::Error| {
        if source.kind() == std::io::ErrorKind::AddrInUse {
            return GatewayError::InUse { address };
        }
        GatewayError::Io { address, source }
    })
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests;
