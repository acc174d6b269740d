//! Ties the gates of a table to its rows (E14), and keeps its collections as they should be.
//!
//! The gates name the id of the collection with the rows. Each read names that id and an index, so the server
//! refuses it in any other collection. A restore makes a new collection, and builds the index last. The table
//! is then refused until its rows match the [checksum](super::checksum), and it is tied anew.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use halfmoon_roots::stores::contract::StoreError;
use mongodb::bson::{Bson, Document, doc};
use tokio::task::JoinHandle;

use super::checksum::Checksum;
use super::commands::{self, Found, SCAN_WITHIN_MS, damaged, durable};
use super::setup::tombstone_index;
use super::writes::Writes;
use super::{Table, format};
use crate::stores::gates::{self, Failure, Gate, Transaction as _, Tried};
use crate::stores::lock;

/// The pause between two rounds of upkeep for a table that works, and the least for one that is refused.
const EVERY: Duration = Duration::from_secs(10);
const EVERY_WHILE_REFUSED: Duration = Duration::from_secs(1);
/// While a table is refused, each round reads all its rows. The pause is this many times as long as that.
const PAUSE_PER_SCAN: u32 = 4;

/// What an engine knows of the tables in one database. The number of external tables bounds it.
#[derive(Default)]
pub(super) struct Upkeep(Mutex<BTreeMap<String, Known>>);

#[derive(Default)]
struct Known {
    tie: Option<Bson>,
    round: Round,
    /// Why the last rounds have failed, and how many in a row.
    failure: Option<(String, u32)>,
    /// Whether this engine has summed up the working table. That may never end in time, so it is tried once.
    has_weighed: bool,
}

#[derive(Clone, Copy, Default)]
enum Round {
    #[default]
    None,
    UnderWay,
    Ended {
        at: Instant,
        took: Duration,
    },
}

impl Upkeep {
    pub(super) fn tie(&self, table: &str) -> Option<Bson> {
        lock(&self.0).get(table)?.tie.clone()
    }
}

impl Table {
    /// Makes a `find` fail unless it reads the collection that the gates are tied to.
    pub(super) fn tied(&self, mut find: Document) -> Document {
        if let Some(id) = &self.tie {
            find.extend(doc! { "collectionUUID": id, "hint": format::KEYS_INDEX });
        }
        find
    }

    /// Parses gates. If they have another tie than this try has used, the next one uses theirs.
    pub(super) fn parse_gates(&self, found: &[Document]) -> Tried<Vec<Gate>> {
        let tie = found.iter().find_map(|gate| gate.get("collection"));
        if !found.is_empty() && tie != self.tie.as_ref() {
            self.known(|known| known.tie = tie.cloned());
            return Err(Failure::Passing("the table is in another collection".to_owned()));
        }
        found.iter().map(|gate| format::parse_gate(gate).ok_or_else(damaged)).collect()
    }

    /// Checks that the rows are in the collection that the gates are tied to.
    pub(super) async fn check_rows(&self) -> Tried<()> {
        let find = doc! { "find": format::rows(&self.name), "filter": { "_id": "+" } };
        commands::run(&self.database, self.tied(find)).await.map(drop)
    }

    /// Begins a round of upkeep if it is time. Returns why the last ones have failed.
    pub(super) fn keep_up_if_due(&self, is_refused: bool) -> Option<String> {
        let (round, failure) = self.known(|known| (known.round, known.failure.clone()));
        let pause =
            |took| if is_refused { EVERY_WHILE_REFUSED.max(took * PAUSE_PER_SCAN) } else { EVERY };
        if !matches!(round, Round::Ended { at, took } if at.elapsed() < pause(took)) {
            self.keep_up();
        }
        // Any single round may meet a failover.
        let (why, _) = failure.filter(|(_, rounds)| *rounds > 1)?;
        Some(format!("the table works, but cannot be indexed or sharded: {why}"))
    }

    /// Begins a round of upkeep, unless one is under way.
    pub(super) fn keep_up(&self) -> Option<JoinHandle<()>> {
        let before = self.known(|known| std::mem::replace(&mut known.round, Round::UnderWay));
        let (table, began) = (self.clone(), Instant::now());
        let round = async move {
            let done = table.retried(|table| async move { table.upkeep().await }).await;
            table.known(|known| {
                let rounds =
                    known.failure.as_ref().map_or(1, |(_, rounds)| rounds.saturating_add(1));
                known.failure = done.err().map(|error| (error.to_string(), rounds));
                known.round = Round::Ended { at: Instant::now(), took: began.elapsed() };
            });
        };
        (!matches!(before, Round::UnderWay)).then(|| tokio::spawn(round))
    }

    /// Lets the table go on with the rows that it has. Unless `is_whole`, its header stands for none.
    pub(super) async fn salvage(&self, is_whole: bool) -> Result<(), StoreError> {
        self.known(|known| known.has_weighed = false);
        // A single shard may have gone back, so the checksum is wrong in any case.
        let update = match is_whole {
            true => doc! { "$unset": { "weighings": 1 } },
            false => doc! {
                "$unset": { "weighings": 1, "collection": 1 },
                "$set": { "floor": 0_i64, "exports": 0_i64 },
            },
        };
        self.retried(|table| table.update_all_gates(update.clone())).await
    }

    async fn upkeep(&self) -> Tried<()> {
        let find =
            doc! { "find": format::GATES, "filter": format::some_gates(&self.name, gates::ALL) };
        let (gates, at) = self.find_in_snapshot(find).await?;
        let is_there = self.parse_gates(&gates)?.len() == gates::ALL.len();
        let Some(id) = self.collection_id().await?.filter(|_| is_there) else { return Ok(()) };

        let checksum = Checksum::of(&gates);
        let is_refused = match self.check_rows().await {
            Err(Failure::Final(StoreError::GoneBack)) => true,
            checked => checked.map(|()| false)?,
        };
        if is_refused && !self.matches(&id, checksum).await? {
            return Ok(());
        }
        if is_refused || gates.iter().any(|gate| gate.get("collection") != Some(&id)) {
            self.tie_to(&id).await?;
        }

        if !checksum.is_valid() && !self.known(|known| known.has_weighed) {
            let began = Instant::now();
            let corrected = self.correct(&id, checksum, at).await;
            self.known(|known| known.has_weighed = corrected.is_ok() || began.elapsed() > EVERY);
        }
        if self.check_server().await? { self.shard_all().await } else { Ok(()) }
    }

    async fn tie_to(&self, id: &Bson) -> Tried<()> {
        let keys = doc! { "name": format::KEYS_INDEX, "key": { "_id": 1, "tombstone": 1 } };
        let create = doc! {
            "createIndexes": format::rows(&self.name),
            "indexes": [tombstone_index(), keys],
            "collectionUUID": id,
            "maxTimeMS": SCAN_WITHIN_MS,
        };
        commands::run(&self.database, durable(create)).await?;
        self.clone().update_all_gates(doc! { "$set": { "collection": id } }).await
    }

    /// The id of the collection with the rows, if there is one.
    async fn collection_id(&self) -> Tried<Option<Bson>> {
        let list = doc! { "listCollections": 1, "filter": { "name": format::rows(&self.name) } };
        let found = Found::parse(commands::run(&self.database, list).await?)?.documents.pop();
        Ok(found.and_then(|found| found.get_document("info").ok()?.get("uuid").cloned()))
    }

    async fn update_all_gates(self, update: Document) -> Tried<()> {
        commands::to_the_end(async move {
            let mut txn = Writes::begin(self).await?;
            txn.update_gates(gates::ALL, doc! { "u": update }).await?;
            txn.commit().await
        })
        .await
    }

    fn known<T>(&self, change: impl FnOnce(&mut Known) -> T) -> T {
        change(lock(&self.mongo.upkeep.0).entry(self.name.clone()).or_default())
    }
}
