//! The connections to one database. A connection goes back to its pool only after its transaction has ended.
//! Any other is closed, and the server rolls back.

use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

use crate::address::Address;
use crate::connection::Connection;

/// An older connection that was not used is closed, because a firewall may have forgotten it.
const IDLE_MAX: Duration = Duration::from_mins(1);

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

/// A connection that is in use. Dropping it closes the connection.
pub struct Lease {
    /// The connection.
    pub connection: Connection,
}

impl Lease {
    fn new(mut connection: Connection, permit: OwnedSemaphorePermit) -> Self {
        connection.closer.permit = Some(permit);
        Self { connection }
    }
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
            return Ok(Lease::new(connection, permit));
        }

        // The task has the permit, so the limit also holds if the caller gives up meanwhile. The next
        // caller then gets the connection, which may have taken longer than any caller waits.
        let (pool, (reply, opened)) = (Arc::clone(self), oneshot::channel());
        RUNTIME.spawn(async move {
            let lease = match Connection::open(&pool.address).await {
                Ok(connection) => Ok(Lease::new(connection, permit)),
                Err(why) => {
                    lock(&pool.state).failed = Some((Instant::now(), why.clone()));
                    Err(why)
                }
            };
            if let Err(Ok(lease)) = reply.send(lease) {
                pool.give_back(lease);
            }
        });
        opened.await.map_err(|_| "the driver has failed".to_owned())?
    }

    /// A connection that is open already, if none is in use, and it is not the only one that there may be.
    pub fn lease_if_unused(&self) -> Option<Lease> {
        if self.permits.available_permits() < self.connections_max.max(2) {
            return None;
        }
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        Some(Lease::new(self.take_idle(Instant::now()).ok()??, permit))
    }

    /// Takes back a connection that is in no transaction.
    pub fn give_back(&self, mut lease: Lease) {
        let _permit = lease.connection.closer.permit.take();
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
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
