//! The databases of this worker, each with its connections.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use halfmoon_connections::Address;
pub(crate) use halfmoon_connections::{Connection, Lease, RUNTIME};
use tokio::time::Instant;
use tokio_postgres::{Client, Error};

use crate::Postgres;
use crate::survey::Survey;

/// How often a worker deletes old steps.
const PRUNE_PAUSE: Duration = Duration::from_secs(60);

/// The name of a secret, and the most connections.
type PoolName = (&'static str, u16);

/// The names are constants of the program, so they are few.
static POOLS: Mutex<BTreeMap<PoolName, Arc<Pool>>> = Mutex::new(BTreeMap::new());

pub(crate) struct Pool {
    /// The value of the secret.
    secret: Vec<u8>,
    pub(crate) connections: Arc<halfmoon_connections::Pool>,
    pruned: Mutex<Option<Instant>>,
    survey: Mutex<Option<Survey>>,
}

impl Pool {
    /// The pool of a database. If its secret has changed, the old pool ends with its last transaction.
    pub(crate) fn of(database: &Postgres, secret: &[u8]) -> Result<Arc<Self>, String> {
        let (mut pools, name) = (lock(&POOLS), (database.secret, database.connections));
        if let Some(pool) = pools.get(&name).filter(|pool| pool.secret == secret) {
            return Ok(Arc::clone(pool));
        }

        let connections = halfmoon_connections::Pool::new(Address::parse(secret)?, name.1);
        let (pruned, survey) = Default::default();
        let pool = Arc::new(Self { secret: secret.to_vec(), connections, pruned, survey });
        pools.insert(name, Arc::clone(&pool));
        Ok(pool)
    }

    /// A recent survey of the server. If the schema is needed, a survey that has missed it does not count.
    pub(crate) async fn survey(
        &self,
        client: &Client,
        needs_schema: bool,
    ) -> Result<Survey, Error> {
        if let Some(last) = self.last_survey(needs_schema) {
            return Ok(last);
        }

        let survey = Survey::take(client).await?;
        *lock(&self.survey) = Some(survey);
        Ok(survey)
    }

    /// Like [`Self::survey`], without asking the server.
    pub(crate) fn last_survey(&self, needs_schema: bool) -> Option<Survey> {
        lock(&self.survey).filter(|last| last.is_recent() && (last.has_schema || !needs_schema))
    }

    /// Whether it is time to delete old steps. If so, the caller has to do that.
    pub(crate) fn take_turn_to_prune(&self) -> bool {
        let mut pruned = lock(&self.pruned);
        let is_due = pruned.is_none_or(|pruned| pruned.elapsed() >= PRUNE_PAUSE);
        if is_due {
            *pruned = Some(Instant::now());
        }
        is_due
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
