//! One MongoDB as a store: a replica set, or shards behind routers. [`gates`] has the rules, D1 to D7.

mod address;
mod checksum;
mod commands;
mod format;
mod reads;
mod setup;
mod shards;
#[cfg(test)]
mod tests;
mod upkeep;
mod writes;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::time::{Duration, Instant};

use halfmoon_roots::stores::contract::{Action, Answer, Request, StoreError};
use mongodb::Database;
use mongodb::bson::{Bson, Timestamp};
use mongodb::options::ConnectionString;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{sleep, timeout};

use self::shards::Shards;
use self::upkeep::Upkeep;
use self::writes::Writes;
use super::DAMAGED;
use super::gates::{self, Documents, Failure, Gate, Tried};
use super::gets::Joined;

/// How long a request may take. The engine waits a little longer, and then takes the whole store for away.
const ANSWER_WITHIN: Duration = Duration::from_secs(8);
/// No further try of a request begins after this time.
const TRIES_WITHIN: Duration = Duration::from_secs(3);
/// The pause between two tries is random, and at most this long, in ms.
const PAUSE_MAX_MS: u64 = 100;

pub(super) struct Mongo {
    address: ConnectionString,
    database: OnceCell<Database>,
    shards: Shards,
    upkeep: Upkeep,
    /// The number of the gate that has last answered a read.
    good_gate: AtomicU8,
    /// Held by the read that looks for a better gate.
    gate_search: Mutex<()>,
}

/// One table of a database.
#[derive(Clone)]
struct Table {
    mongo: Arc<Mongo>,
    database: Database,
    name: String,
    /// The id of the collection that the gates are [tied](upkeep) to, as it was last read.
    tie: Option<Bson>,
    /// The gates that a read depends on. If there are none, any gate will do.
    gates: Vec<u8>,
}

impl Mongo {
    pub(super) fn new(address: &[u8], sandbox: &halfmoon_sandbox::Options) -> Result<Self, String> {
        let (database, shards, upkeep, good_gate, gate_search) = Default::default();
        Ok(Self {
            address: address::parse(address, sandbox)?,
            database,
            shards,
            upkeep,
            good_gate,
            gate_search,
        })
    }

    pub(super) async fn carry_out(
        self: Arc<Self>,
        request: &Request,
    ) -> Result<Answer, StoreError> {
        let serve = async { self.table(&request.table).await?.serve(request).await };
        let late = |_| StoreError::Hindered(format!("no answer within {ANSWER_WITHIN:?}"));
        let placed = |why| format!("MongoDB at {}: {why}", address::place(&self.address));
        match timeout(ANSWER_WITHIN, Box::pin(serve)).await.map_err(late).flatten() {
            Err(StoreError::Unavailable(why)) => Err(StoreError::Unavailable(placed(why))),
            Err(StoreError::Hindered(why)) => Err(StoreError::Hindered(placed(why))),
            answer => answer,
        }
    }

    async fn table(self: &Arc<Self>, name: &str) -> Result<Table, StoreError> {
        let database =
            self.database.get_or_try_init(|| address::connect(self.address.clone())).await;
        let database = database.map_err(StoreError::Unavailable)?.clone();
        let (tie, gates) = (self.upkeep.tie(name), gates::ALL.collect());
        Ok(Table { mongo: Arc::clone(self), database, name: name.to_owned(), tie, gates })
    }
}

impl Table {
    async fn serve(&self, request: &Request) -> Result<Answer, StoreError> {
        request.ticket.punch()?;
        match &request.action {
            Action::Look => {
                self.refresh_ranges();
                let header = self
                    .retried(|table| async move { gates::header(&table, request, None).await })
                    .await?;
                let checked = self.retried(|table| async move { table.check_rows().await }).await;
                let warning = self.keep_up_if_due(checked == Err(StoreError::GoneBack));
                checked.map(|()| Answer { warning, ..Answer::of(header) })
            }
            Action::Get(key) => self.get(request, key).await,
            Action::Keys(range) => {
                let (way, table) = self.way(&range.start, &range.end);
                let place = way.enter().await?;
                place.leave(
                    table.retried(|table| async move { table.list(request, range).await }).await,
                )
            }
            Action::Create | Action::Salvage => self.create(request).await,
            Action::Transfer(_) | Action::Put { .. } | Action::Prune { .. } => {
                self.write(request).await
            }
        }
    }

    async fn get(&self, request: &Request, key: &[u8]) -> Result<Answer, StoreError> {
        let (way, table) = self.way(key, key);
        let mut party = match way.gets.join(request, key).await? {
            Joined::Answered(answer) => return Ok(answer),
            Joined::Leading(party) => party,
        };

        // A value that is left out of a shared answer comes with the second request.
        for _ in 0..2 {
            let place = way.enter().await.inspect_err(|error| party.fail(error))?;
            let keys = &party.close(key);
            let answers = place.leave(
                table.retried(|table| async move { table.find_rows(request, keys).await }).await,
            );
            if let Some(answer) = party.answer(answers)? {
                return Ok(answer);
            }
        }
        Err(StoreError::Hindered(DAMAGED.to_owned()))
    }

    async fn write(&self, request: &Request) -> Result<Answer, StoreError> {
        self.retried(|table| {
            let request = request.clone();
            commands::to_the_end(async move { gates::write(&table, &request).await })
        })
        .await
    }

    /// Tries something until it succeeds, fails for good, or has had its time (D5). Each try gets the table
    /// with its latest tie.
    async fn retried<T, F: Future<Output = Tried<T>>>(
        &self,
        once: impl Fn(Self) -> F,
    ) -> Result<T, StoreError> {
        let began = Instant::now();
        loop {
            let tie = self.mongo.upkeep.tie(&self.name);
            match Box::pin(once(Self { tie, ..self.clone() })).await {
                Ok(done) => return Ok(done),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Passing(why)) if began.elapsed() >= TRIES_WITHIN => {
                    return Err(StoreError::Hindered(why));
                }
                Err(Failure::Passing(why)) => tracing::debug!(why, "a store is asked again"),
            }
            sleep(Duration::from_millis(RandomState::new().hash_one(began) % PAUSE_MAX_MS)).await;
        }
    }
}

impl Documents for Table {
    const PART_ROWS: usize = 512;
    type Snapshot = Timestamp;
    type Transaction = Writes;

    async fn begin(&self) -> Tried<Writes> {
        Writes::begin(self.clone()).await
    }

    async fn gate(&self, at: Option<Timestamp>) -> Tried<Option<Gate>> {
        if self.gates.is_empty() { self.any_gate(at).await } else { self.oldest_gate(at).await }
    }
}
