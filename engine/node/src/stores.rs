//! PostgreSQL as the store of [external tables](halfmoon_roots::stores). Requests run on the thread of the
//! connections, so the engine's main thread never waits for a database.

mod statements;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use halfmoon_connections::{Address, Pool, RUNTIME};
use halfmoon_roots::stores::StoreParts;
use halfmoon_roots::stores::contract::{Answer, Answering, Request, Store, StoreError};
use halfmoon_transport::Wake;
use tokio::sync::oneshot;

/// The pause between two exports or prunes of a table, in ns. Storage nodes fold the log once a second.
const TEND_EVERY_NS: u64 = 500_000_000;
/// The most connections of an engine to one database. PostgreSQL allows 100 by default, and a few engines
/// share them with the workers.
const CONNECTIONS_MAX: u16 = 16;
/// A pool that was not used for this long is closed. Its address is usually in no secret any more.
const UNUSED_MAX: Duration = Duration::from_secs(60);
/// The longest file with authorities. Those of a whole machine take a fifth of this.
const AUTHORITIES_MAX_BYTES: u64 = 1 << 20;

/// The databases that an engine uses.
struct Postgres(Arc<Shared>);

/// A pool, and when it was last used.
type UsedPool = (Arc<Pool>, Instant);

struct Shared {
    /// The pool of each address.
    pools: Mutex<BTreeMap<Vec<u8>, UsedPool>>,
    /// What functions may read. Their owners choose the addresses, so these may name no other file.
    sandbox: halfmoon_sandbox::Options,
    /// Wakes the engine's main thread.
    wake: Box<dyn Fn() + Send + Sync>,
}

/// What an engine needs for external tables.
pub(crate) fn parts(
    cluster: u128,
    sandbox: &halfmoon_sandbox::Options,
    waker: impl Wake,
) -> StoreParts {
    let store = Rc::new(Postgres::new(sandbox.clone(), move || waker.wake()));
    StoreParts { store, cluster, tend_every_ns: TEND_EVERY_NS }
}

impl Postgres {
    fn new(sandbox: halfmoon_sandbox::Options, wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared { pools: Mutex::default(), sandbox, wake: Box::new(wake) }))
    }
}

impl Store for Postgres {
    fn send(&self, address: &[u8], request: Request) -> Answering {
        let (shared, address) = (Arc::clone(&self.0), address.to_vec());
        let (mut reply, answer) = oneshot::channel();
        // The first use of the runtime starts its thread.
        static START: std::sync::Once = std::sync::Once::new();
        START.call_once(|| halfmoon_reactor::pinning::unpinned(|| drop(RUNTIME.enter())));
        RUNTIME.spawn(async move {
            // A request that is given up closes its connection, and the server rolls back.
            let answer = tokio::select! {
                answer = shared.carry_out(&address, &request) => answer,
                () = reply.closed() => return,
            };
            reply.send(answer).ok();
            (shared.wake)();
        });

        let panicked = |_| StoreError::Unavailable("the driver has failed".to_owned());
        Box::pin(async move { answer.await.map_err(panicked)? })
    }
}

impl Shared {
    async fn carry_out(&self, address: &[u8], request: &Request) -> Result<Answer, StoreError> {
        let pool = self.pool(address).map_err(StoreError::Unavailable)?;
        let unavailable = |why| {
            StoreError::Unavailable(format!("PostgreSQL at {}: {why}", pool.address().place()))
        };

        let lease = pool.lease().await.map_err(unavailable)?;
        if let Err(withdrawn) = request.ticket.punch() {
            pool.give_back(lease);
            return Err(withdrawn);
        }
        match statements::carry_out(&lease.connection.client, request).await {
            Err(StoreError::Unavailable(why)) => Err(unavailable(why)),
            answer => {
                lease.connection.check_standbys().map_err(unavailable)?;
                pool.give_back(lease);
                answer
            }
        }
    }

    fn pool(&self, address: &[u8]) -> Result<Arc<Pool>, String> {
        let mut pools = self.pools.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((pool, used)) = pools.get_mut(address) {
            *used = Instant::now();
            return Ok(Arc::clone(pool));
        }

        let mut parsed = Address::parse(address)?;
        // The server would take the engine for its user, whom functions must not act as.
        if parsed.has_unix_socket() {
            return Err("the address of a store cannot name a Unix socket".to_owned());
        }
        if let Some(file) = &mut parsed.authorities {
            *file = self.readable(file).ok_or_else(|| {
                format!(
                    "{file} is no file of at most 1 MiB in /etc, or in what `sandbox_read` names"
                )
            })?;
        }

        pools.retain(|_, (_, used)| used.elapsed() < UNUSED_MAX);
        let pool = Pool::new(parsed, CONNECTIONS_MAX);
        pools.insert(address.to_vec(), (Arc::clone(&pool), Instant::now()));
        Ok(pool)
    }

    /// The real path of a short file that functions may read, too.
    fn readable(&self, file: &str) -> Option<String> {
        let real = Path::new(file).canonicalize().ok()?;
        let contains =
            |root: &PathBuf| root.canonicalize().is_ok_and(|root| real.starts_with(root));
        let is_shown = self.sandbox.read.iter().chain([&"/etc".into()]).any(contains);

        let metadata = real.metadata().ok()?;
        let is_short = metadata.is_file() && metadata.len() <= AUTHORITIES_MAX_BYTES;
        let is_allowed = is_shown && is_short && !self.sandbox.hidden.iter().any(contains);
        real.to_str().filter(|_| is_allowed).map(str::to_owned)
    }
}
