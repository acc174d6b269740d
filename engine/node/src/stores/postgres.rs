//! One PostgreSQL as a store: its connections, and the check of its isolation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_connections::{Address, Lease, Pool};
use halfmoon_roots::stores::contract::{Action, Answer, Request, StoreError};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_postgres::types::Type;

use super::gets::{Gets, Joined};
use super::statements::{self, BEGIN, refusal};
use super::{CONNECTIONS_MAX, NO_UNIX_SOCKET, readable};

/// How long the check of the isolation waits for the commit of its second connection.
const SECOND_WITHIN: Duration = Duration::from_secs(3);
/// The pause after a check that has got no such commit.
const CHECK_AGAIN_AFTER: Duration = Duration::from_mins(1);

const WRONG_ISOLATION: &str = "the server does not give the isolation `read committed`: an open \
    transaction has missed the commit of another one. Deleted values could come back";

pub(super) struct Postgres {
    pool: Arc<Pool>,
    gets: Gets,
    isolation: Mutex<Isolation>,
}

/// Whether the server really gives `read committed`. Some take these words, and give snapshots.
enum Isolation {
    Unknown { check_at: Instant },
    Right,
}

impl Postgres {
    pub(super) fn new(address: &[u8], sandbox: &halfmoon_sandbox::Options) -> Result<Self, String> {
        let mut parsed = Address::parse(address)?;
        if parsed.has_unix_socket() {
            return Err(NO_UNIX_SOCKET.to_owned());
        }
        if let Some(file) = &mut parsed.authorities {
            *file = readable(sandbox, file.as_ref())?;
        }

        let isolation = Mutex::new(Isolation::Unknown { check_at: Instant::now() });
        Ok(Self { pool: Pool::new(parsed, CONNECTIONS_MAX), gets: Gets::default(), isolation })
    }

    pub(super) async fn carry_out(&self, request: &Request) -> Result<Answer, StoreError> {
        let answer = self.serve(request).await;
        let Err(StoreError::Unavailable(why)) = answer else { return answer };
        let place = self.pool.address().place();
        Err(StoreError::Unavailable(format!("PostgreSQL at {place}: {why}")))
    }

    async fn serve(&self, request: &Request) -> Result<Answer, StoreError> {
        match &request.action {
            Action::Get(key) => self.get(request, key).await,
            Action::Look | Action::Keys(_) => self.send(request).await,
            // The check needs the schema, which this request may make.
            Action::Create | Action::Salvage => {
                let answer = self.send(request).await?;
                self.check_isolation().await.map(|()| answer)
            }
            Action::Transfer(_) | Action::Put { .. } | Action::Prune { .. } => {
                self.check_isolation().await?;
                self.send(request).await
            }
        }
    }

    async fn send(&self, request: &Request) -> Result<Answer, StoreError> {
        let lease = self.lease().await?;
        if let Err(withdrawn) = request.ticket.punch() {
            self.pool.give_back(lease);
            return Err(withdrawn);
        }
        let answer = statements::carry_out(&lease.connection.client, request).await;
        self.finish(lease, answer)
    }

    async fn get(&self, request: &Request, key: &[u8]) -> Result<Answer, StoreError> {
        let mut party = match self.gets.join(request, key).await? {
            Joined::Answered(answer) => return Ok(answer),
            Joined::Leading(party) => party,
        };
        let lease = self.lease().await.inspect_err(|error| party.fail(error))?;
        let (client, keys) = (&lease.connection.client, party.close(key));

        let mut shared = None;
        if keys.len() > 1 {
            shared = party.answer(statements::get_many(client, request, keys).await).transpose();
        }
        let answer = match shared {
            Some(answer) => answer,
            None => statements::carry_out(client, request).await,
        };
        self.finish(lease, answer)
    }

    async fn lease(&self) -> Result<Lease, StoreError> {
        self.pool.lease().await.map_err(StoreError::Unavailable)
    }

    /// Gives a connection back, unless it may be in a transaction.
    fn finish<T>(&self, lease: Lease, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if !matches!(result, Err(StoreError::Unavailable(_))) {
            lease.connection.check_standbys().map_err(StoreError::Unavailable)?;
            self.pool.give_back(lease);
        }
        result
    }

    async fn check_isolation(&self) -> Result<(), StoreError> {
        let mut isolation = self.isolation.lock().await;
        if matches!(*isolation, Isolation::Unknown { check_at } if check_at <= Instant::now()) {
            *isolation = Box::pin(self.try_isolation()).await?;
        }
        Ok(())
    }

    /// Looks whether an open transaction sees the row that a second connection commits. No table has the
    /// id 0.
    async fn try_isolation(&self) -> Result<Isolation, StoreError> {
        let failed = |error: tokio_postgres::Error| refusal(&error);
        let first = self.lease().await?;
        let client = &first.connection.client;
        let begin = format!("{BEGIN}; select from halfmoon.rows where table_id = 0 and key = ''");
        client.batch_execute(&begin).await.map_err(failed)?;

        let late = |_| StoreError::Unavailable("it does not answer".to_owned());
        let key = match timeout(SECOND_WITHIN, self.commit_row()).await.map_err(late).flatten() {
            Ok(key) => key,
            // A user or a pooler may have only one connection.
            Err(error) => {
                self.finish_with(first, "rollback").await?;
                tracing::warn!(%error, "a second connection cannot check the isolation of a store");
                return Ok(Isolation::Unknown { check_at: Instant::now() + CHECK_AGAIN_AFTER });
            }
        };

        let delete = "delete from halfmoon.rows where table_id = 0 and key = $1";
        if client.execute_typed(delete, &[(&key, Type::BYTEA)]).await.map_err(failed)? > 0 {
            return self.finish_with(first, "commit").await.map(|()| Isolation::Right);
        }
        client.batch_execute("rollback").await.ok();
        client.execute_typed(delete, &[(&key, Type::BYTEA)]).await.ok();
        Err(StoreError::Unavailable(WRONG_ISOLATION.to_owned()))
    }

    /// Commits a row of no table, and returns its key.
    async fn commit_row(&self) -> Result<Vec<u8>, StoreError> {
        let insert = "insert into halfmoon.rows (table_id, key, rank) \
            values (0, float8send(random()), '') returning key";
        let lease = self.lease().await?;
        let row = lease.connection.client.query_typed_one(insert, &[]).await;
        self.finish(lease, row.and_then(|row| row.try_get(0)).map_err(|error| refusal(&error)))
    }

    /// Ends the transaction of a connection with this statement, and gives the connection back.
    async fn finish_with(&self, lease: Lease, statement: &str) -> Result<(), StoreError> {
        let ended = lease.connection.client.batch_execute(statement).await;
        self.finish(lease, ended.map_err(|error| refusal(&error)))
    }
}
