//! Begins a transaction while its call waits for the log. That saves the time of one round trip.
//!
//! Such a transaction has neither a snapshot nor a lock. So it does no harm if its step does not run.

use std::sync::Arc;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::failure::in_time;
use crate::gone_back::loss_in;
use crate::pool::{Lease, Pool, RUNTIME};

/// A transaction that is beginning. Dropping it rolls it back.
pub(crate) struct Early {
    pool: Arc<Pool>,
    deadline: Instant,
    /// `None` once it is taken.
    begun: Option<oneshot::Receiver<Lease>>,
}

impl Early {
    /// Sends the statements that begin a transaction, unless the pool is in use. Then the connection might be
    /// missing elsewhere.
    pub(crate) fn begin(pool: Arc<Pool>, begin: String, deadline: Instant) -> Option<Self> {
        let lease = pool.connections.lease_if_unused()?;
        let (done, begun) = oneshot::channel();
        RUNTIME.spawn(async move {
            if has_run(&lease, &begin, deadline).await {
                done.send(lease).ok();
            }
        });
        Some(Self { pool, deadline, begun: Some(begun) })
    }

    /// The connection in its transaction; `None` if that could not begin, or the server has ended it.
    pub(crate) async fn take(mut self) -> Option<Lease> {
        self.begun.take()?.await.ok().filter(|lease| !lease.connection.client.is_closed())
    }
}

impl Drop for Early {
    fn drop(&mut self) {
        let Some(begun) = self.begun.take() else { return };
        let (pool, deadline) = (Arc::clone(&self.pool), self.deadline);
        RUNTIME.spawn(async move {
            let Ok(lease) = begun.await else { return };
            if has_run(&lease, "rollback", deadline).await {
                pool.connections.give_back(lease);
            }
        });
    }
}

/// Whether statements have succeeded in time, and have found no loss.
pub(crate) async fn has_run(lease: &Lease, statements: &str, deadline: Instant) -> bool {
    let answer = lease.connection.client.simple_query(statements);
    matches!(in_time(deadline, answer).await, Ok(Ok(answer)) if loss_in(&answer).is_none())
}
