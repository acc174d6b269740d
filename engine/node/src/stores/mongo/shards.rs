//! Keeps the reads that need a shard that is away from holding up others. Reads that need the same shards
//! take one *way*, with connections of its own. The routers still decide where a read goes, so ranges that
//! are out of date change no answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use halfmoon_roots::stores::contract::StoreError;
use mongodb::bson::{Document, doc};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::commands::{self, BATCH_DOCUMENTS, Found};
use super::{Table, format};
use crate::stores::gates::Tried;
use crate::stores::gets::Gets;
use crate::stores::{CONNECTIONS_MAX, lock};

/// How often the ranges of a table are read.
const RANGES_EVERY: Duration = Duration::from_secs(10);
/// The most ranges of a table that are known. They fit into one answer. MongoDB merges neighbours.
const RANGES_MAX: i32 = 7000;
/// From this many ways on, those without a read are forgotten.
const WAYS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Shards {
    /// The number of external tables bounds this map.
    tables: Mutex<BTreeMap<String, Ranges>>,
    ways: Mutex<BTreeMap<BTreeSet<String>, Arc<Way>>>,
}

#[derive(Default)]
struct Ranges {
    /// The first `_id` of each range, in order, with its shard. A replica set has none.
    starts: Vec<(String, String)>,
    asked: Option<Instant>,
}

pub(super) struct Way {
    pub(super) gets: Gets,
    places: Semaphore,
    /// Why the last read was hindered, if it was.
    hindrance: Mutex<Option<StoreError>>,
}

/// The right to send a read.
pub(super) struct Place<'a> {
    way: &'a Way,
    _permit: SemaphorePermit<'a>,
}

impl Shards {
    /// The way for a read of the keys from `first` to `last`.
    pub(super) fn way(&self, table: &str, first: &[u8], last: &[u8]) -> Arc<Way> {
        let mut shards = BTreeSet::new();
        if let Some(Ranges { starts, .. }) = lock(&self.tables).get(table) {
            let begun = |id: String| starts.partition_point(|(start, _)| *start <= id);
            let [first, last] = [first, last].map(format::id).map(begun);
            let needed = starts.iter().take(last).skip(first.saturating_sub(1));
            shards.extend(needed.map(|(_, shard)| shard.clone()));
        }

        let mut ways = lock(&self.ways);
        if ways.len() >= WAYS_MAX {
            ways.retain(|_, way| Arc::strong_count(way) > 1);
        }
        Arc::clone(ways.entry(shards).or_insert_with(|| {
            let places = Semaphore::new(CONNECTIONS_MAX.into());
            Arc::new(Way { gets: Gets::default(), places, hindrance: Mutex::default() })
        }))
    }
}

impl Way {
    /// Waits for a place. While the way is hindered, one read at a time tries it. The others fail at once,
    /// so that their calls leave their workers.
    pub(super) async fn enter(&self) -> Result<Place<'_>, StoreError> {
        let permit = self.places.acquire().await.expect("it is never closed");
        let is_alone = self.places.available_permits() + 1 == usize::from(CONNECTIONS_MAX);
        let hindrance = lock(&self.hindrance).clone().filter(|_| !is_alone);
        hindrance.map_or(Ok(Place { way: self, _permit: permit }), Err)
    }
}

impl Place<'_> {
    /// Notes the result of the read.
    pub(super) fn leave<T>(self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        let hindrance = result.as_ref().err().filter(|it| matches!(it, StoreError::Hindered(_)));
        *lock(&self.way.hindrance) = hindrance.cloned();
        result
    }
}

impl Table {
    /// Reads the table's ranges in the background, if it is time. If that fails, the known ones stay.
    pub(super) fn refresh_ranges(&self) {
        let mut tables = lock(&self.mongo.shards.tables);
        let Ranges { asked, .. } = tables.entry(self.name.clone()).or_default();
        if asked.is_none_or(|asked| asked.elapsed() >= RANGES_EVERY) {
            *asked = Some(Instant::now());
            let table = self.clone();
            tokio::spawn(async move {
                if table.check_server().await == Ok(true) {
                    table.read_ranges().await.ok();
                }
            });
        }
    }

    pub(super) async fn read_ranges(&self) -> Tried<()> {
        let Some(uuid) = self.sharded_id(&format::rows(&self.name)).await? else { return Ok(()) };
        let config = self.database.client().database("config");
        let find = doc! {
            "find": "chunks",
            "filter": { "uuid": uuid },
            "projection": { "min": 1, "shard": 1 },
            "sort": { "min": 1 },
            "limit": RANGES_MAX,
            "batchSize": BATCH_DOCUMENTS,
        };
        let chunks = Found::parse(commands::run(&config, find).await?)?.documents;
        let start = |chunk: &Document| {
            // The first range begins with a value that is below all texts.
            let id = chunk.get_document("min").and_then(|min| min.get_str("_id"));
            (
                id.unwrap_or_default().to_owned(),
                chunk.get_str("shard").unwrap_or_default().to_owned(),
            )
        };
        let starts = chunks.iter().map(start).collect();
        lock(&self.mongo.shards.tables).entry(self.name.clone()).or_default().starts = starts;
        Ok(())
    }
}
