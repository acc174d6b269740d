//! The connections of this worker. A connection goes back to its pool only after its transaction has ended.
//! Any other is closed, and the server rolls back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use tokio_postgres::Client;

use crate::address::Address;
use crate::failure::describe;
use crate::{Postgres, tls};

/// How long a host may take to accept a connection, unless the address says otherwise. The handshakes get as
/// long again.
const CONNECT_TIME_DEFAULT: Duration = Duration::from_secs(5);
/// An older connection that was not used is closed, because a firewall may have forgotten it.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// How often a worker deletes old steps.
const PRUNE_PAUSE: Duration = Duration::from_secs(60);

/// Its thread moves the bytes of all connections. They outlive the calls, and so any runtime of a call.
pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).thread_name("postgres").enable_all().build();
    runtime.expect("a worker can start a thread")
});

/// The name of a secret, and the most connections.
type PoolName = (&'static str, u16);

/// The names are constants of the program, so they are few.
static POOLS: Mutex<BTreeMap<PoolName, Arc<Pool>>> = Mutex::new(BTreeMap::new());

pub(crate) struct Pool {
    /// The value of the secret.
    secret: Vec<u8>,
    pub(crate) address: Address,
    /// A permit for each connection that is not in use.
    permits: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each connection with the end of its last use, the latest last.
    idle: Vec<(Instant, Connection)>,
    /// When a new connection has last failed, and why.
    failed: Option<(Instant, String)>,
    pruned: Option<Instant>,
}

pub(crate) struct Connection {
    pub(crate) client: Client,
    /// The queries whose columns have types that the client knows.
    pub(crate) described: BTreeSet<String>,
    driver: AbortHandle,
}

/// A connection that is in use. Dropping it closes the connection.
pub(crate) struct Lease {
    pub(crate) connection: Connection,
    _permit: OwnedSemaphorePermit,
}

impl Pool {
    /// The pool of a database. If its secret has changed, the old pool ends with its last transaction.
    pub(crate) fn of(database: &Postgres, secret: &[u8]) -> Result<Arc<Self>, String> {
        let (mut pools, name) = (lock(&POOLS), (database.secret, database.connections));
        if let Some(pool) = pools.get(&name).filter(|pool| pool.secret == secret) {
            return Ok(Arc::clone(pool));
        }

        let pool = Arc::new(Self {
            secret: secret.to_vec(),
            address: Address::parse(secret)?,
            permits: Arc::new(Semaphore::new(database.connections.into())),
            state: Mutex::default(),
        });
        pools.insert(name, Arc::clone(&pool));
        Ok(pool)
    }

    /// Waits for a connection.
    pub(crate) async fn lease(self: &Arc<Self>) -> Result<Lease, String> {
        let asked = Instant::now();
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("it is never closed");
        if let Some(connection) = self.take_idle(asked)? {
            return Ok(Lease { connection, _permit: permit });
        }

        // The task has the permit, so the limit also holds if the function is given up meanwhile.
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

    /// Takes back a connection that is in no transaction.
    pub(crate) fn give_back(&self, lease: Lease) {
        lock(&self.state).idle.push((Instant::now(), lease.connection));
    }

    /// Whether it is time to delete old steps. If so, the caller has to do that.
    pub(crate) fn take_turn_to_prune(&self) -> bool {
        let pruned = &mut lock(&self.state).pruned;
        let is_due = pruned.is_none_or(|pruned| pruned.elapsed() >= PRUNE_PAUSE);
        if is_due {
            *pruned = Some(Instant::now());
        }
        is_due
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
