//! The stores of [external tables](halfmoon_roots::stores): PostgreSQL or MongoDB, as the address says.
//! Requests run on the thread of the connections, so the engine's main thread never waits for a database.

mod anchor;
#[cfg(any(test, feature = "mongodb"))]
mod gates;
mod gets;
#[cfg(feature = "mongodb")]
mod mongo;
mod postgres;
mod statements;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use halfmoon_connections::RUNTIME;
use halfmoon_roots::stores::StoreParts;
use halfmoon_roots::stores::contract::{Answer, Answering, Request, Store, StoreError};
use halfmoon_transport::Wake;
use tokio::sync::oneshot;

use self::postgres::Postgres;

/// The pause between two exports or prunes of a table, in ns. Storage nodes fold the log once a second.
const TEND_EVERY_NS: u64 = 500_000_000;
/// The most connections of an engine to one database or shard. PostgreSQL allows 100 by default, and a few
/// engines share them with the workers.
const CONNECTIONS_MAX: u16 = 16;
/// A database that was not used for this long is closed. Its address is usually in no secret any more.
const UNUSED_MAX: Duration = Duration::from_mins(1);
/// The longest file with authorities. Those of a whole machine take a fifth of this.
const AUTHORITIES_MAX_BYTES: u64 = 1 << 20;

/// The server would take the engine for its user, whom functions must not act as.
const NO_UNIX_SOCKET: &str = "the address of a store cannot name a Unix socket";
/// Anybody with access to a database may have changed it.
const DAMAGED: &str = "a row is not as Halfmoon has written it";
#[cfg(not(feature = "mongodb"))]
const NO_MONGO: &str = "this build of Halfmoon lacks MongoDB; install a package or a wheel, or build it \
    with `cargo build --release --features mongodb`";

/// The databases that an engine uses.
struct Databases(Arc<Shared>);

#[derive(Clone)]
enum Database {
    Postgres(Arc<Postgres>),
    #[cfg(feature = "mongodb")]
    Mongo(Arc<mongo::Mongo>),
}

struct Shared {
    /// The database at each address, and when it was last used.
    open: Mutex<BTreeMap<Vec<u8>, (Database, Instant)>>,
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
    let store = Rc::new(Databases::new(sandbox.clone(), move || waker.wake()));
    StoreParts { store, cluster, tend_every_ns: TEND_EVERY_NS }
}

impl Databases {
    fn new(sandbox: halfmoon_sandbox::Options, wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared { open: Mutex::default(), sandbox, wake: Box::new(wake) }))
    }
}

impl Store for Databases {
    fn takes_cells(&self, address: &[u8]) -> bool {
        !is_mongo(address) // D7
    }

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
        match self.database(address).map_err(StoreError::Unavailable)? {
            Database::Postgres(postgres) => postgres.carry_out(request).await,
            #[cfg(feature = "mongodb")]
            Database::Mongo(mongo) => mongo.carry_out(request).await,
        }
    }

    fn database(&self, address: &[u8]) -> Result<Database, String> {
        let mut open = lock(&self.open);
        if let Some((database, used)) = open.get_mut(address) {
            *used = Instant::now();
            return Ok(database.clone());
        }

        let database = match is_mongo(address) {
            false => Database::Postgres(Arc::new(Postgres::new(address, &self.sandbox)?)),
            #[cfg(feature = "mongodb")]
            true => Database::Mongo(Arc::new(mongo::Mongo::new(address, &self.sandbox)?)),
            #[cfg(not(feature = "mongodb"))]
            true => return Err(NO_MONGO.to_owned()),
        };
        open.retain(|_, (_, used)| used.elapsed() < UNUSED_MAX);
        open.insert(address.to_vec(), (database.clone(), Instant::now()));
        Ok(database)
    }
}

fn is_mongo(address: &[u8]) -> bool {
    address.trim_ascii_start().starts_with(b"mongodb")
}

/// The real path of a short file that functions may read, too.
fn readable(sandbox: &halfmoon_sandbox::Options, file: &Path) -> Result<String, String> {
    let is_allowed = |real: &PathBuf| {
        let contains =
            |root: &PathBuf| root.canonicalize().is_ok_and(|root| real.starts_with(root));
        let is_shown = sandbox.read.iter().chain([&"/etc".into()]).any(contains);
        let is_short =
            real.metadata().is_ok_and(|it| it.is_file() && it.len() <= AUTHORITIES_MAX_BYTES);
        is_shown && is_short && !sandbox.hidden.iter().any(contains)
    };

    let real = file.canonicalize().ok().filter(is_allowed);
    real.and_then(|real| real.to_str().map(str::to_owned)).ok_or_else(|| {
        let file = file.display();
        format!("{file} is no file of at most 1 MiB in /etc, or in what `sandbox_read` names")
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
