//! The connections to one database. A connection goes back to its pool only after its transaction has ended.
//! Any other is closed, and the server rolls back.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use tokio_postgres::Client;

use crate::address::Address;
use crate::{describe, tls};

/// How long a host may take to accept a connection, unless the address says otherwise. The handshakes get as
/// long again.
const CONNECT_TIME_DEFAULT: Duration = Duration::from_secs(5);
/// An older connection that was not used is closed, because a firewall may have forgotten it.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Its thread moves the bytes of all connections. They outlive the calls, and so any runtime of a call.
pub static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).thread_name("postgres").enable_all().build();
    runtime.expect("a process can start a thread")
});

/// The connections to one database.
pub struct Pool {
    address: Address,
    /// A permit for each connection that is not in use.
    permits: Arc<Semaphore>,
    connections_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each connection with the end of its last use, the latest last.
    idle: Vec<(Instant, Connection)>,
    /// When a new connection has last failed, and why.
    failed: Option<(Instant, String)>,
}

/// One connection. Dropping it closes its socket.
pub struct Connection {
    /// Sends statements.
    pub client: Client,
    /// The queries whose columns have types that the client knows.
    pub described: BTreeSet<String>,
    driver: AbortHandle,
}

/// A connection that is in use. Dropping it closes the connection.
pub struct Lease {
    /// The connection.
    pub connection: Connection,
    _permit: OwnedSemaphorePermit,
}

impl Pool {
    /// A pool of at most this many connections. It has none yet.
    #[must_use]
    pub fn new(address: Address, connections: u16) -> Arc<Self> {
        let connections_max = connections.into();
        let permits = Arc::new(Semaphore::new(connections_max));
        Arc::new(Self { address, permits, connections_max, state: Mutex::default() })
    }

    /// The address of the database.
    #[must_use]
    pub const fn address(&self) -> &Address {
        &self.address
    }

    /// Waits for a connection.
    pub async fn lease(self: &Arc<Self>) -> Result<Lease, String> {
        let asked = Instant::now();
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("it is never closed");
        if let Some(connection) = self.take_idle(asked)? {
            return Ok(Lease { connection, _permit: permit });
        }

        // The task has the permit, so the limit also holds if the caller gives up meanwhile.
        let pool = Arc::clone(self);
        let connect = RUNTIME.spawn(async move {
            let connected = pool.connect().await;
            if let Err(why) = &connected {
                lock(&pool.state).failed = Some((Instant::now(), why.clone()));
            }
            Ok(Lease { connection: connected?, _permit: permit })
        });
        connect.await.map_err(|panic| panic.to_string())?
    }

    /// A connection that is open already, if none is in use, and it is not the only one that there may be.
    pub fn lease_if_unused(&self) -> Option<Lease> {
        if self.permits.available_permits() < self.connections_max.max(2) {
            return None;
        }
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        Some(Lease { connection: self.take_idle(Instant::now()).ok()??, _permit: permit })
    }

    /// Takes back a connection that is in no transaction.
    pub fn give_back(&self, lease: Lease) {
        lock(&self.state).idle.push((Instant::now(), lease.connection));
    }

    /// Fails if there is no connection, and a new one has failed since `asked`. So the calls that wait for a
    /// database that does not answer fail together, and not one after the other.
    fn take_idle(&self, asked: Instant) -> Result<Option<Connection>, String> {
        let mut state = lock(&self.state);
        state.idle.retain(|(since, idle)| since.elapsed() < IDLE_MAX && !idle.client.is_closed());
        match (state.idle.pop(), &state.failed) {
            (Some((_, connection)), _) => Ok(Some(connection)),
            (None, Some((at, why))) if *at > asked => Err(why.clone()),
            (None, _) => Ok(None),
        }
    }

    async fn connect(&self) -> Result<Connection, String> {
        let tls = tls::connector(self.address.check, self.address.authorities.as_deref())?;
        let mut config = self.address.config.clone();
        let per_host = config.get_connect_timeout().copied().unwrap_or(CONNECT_TIME_DEFAULT);
        let hosts = u32::try_from(config.get_hosts().len()).unwrap_or(u32::MAX);
        let limit = per_host.saturating_mul(hosts.max(1).saturating_add(1));

        let connected = timeout(limit, config.connect_timeout(per_host).connect(tls)).await;
        let connected = connected.map_err(|_| format!("no connection within {limit:?}"))?;
        let (client, driver) = connected.map_err(|error| describe(&error))?;
        let driver = RUNTIME.spawn(driver).abort_handle();
        Ok(Connection { client, described: BTreeSet::new(), driver })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // The driver would keep the socket until the server has answered everything.
        self.driver.abort();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
