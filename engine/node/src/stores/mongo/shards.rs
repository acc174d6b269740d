//! Keeps the reads that need a shard that is away from holding up others. Reads that need the same shards
//! take one *way*, with connections of its own. The routers still decide where a read goes, so ranges that
//! are out of date change no answer. A read also takes the gates of its shards, and so notices if one of
//! those has gone back (D6).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use halfmoon_roots::stores::contract::StoreError;
use mongodb::bson::{Document, doc};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::commands::{self, BATCH_DOCUMENTS, Found};
use super::{Table, format};
use crate::stores::gates::{self, GATES, Tried};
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
    /// The shard of each gate, as far as that is known. It is the same for all tables.
    gates: Mutex<BTreeMap<u8, String>>,
    ways: Mutex<BTreeMap<BTreeSet<String>, Arc<Way>>>,
}

#[derive(Default)]
struct Ranges {
    /// The first `_id` of each range, in order, with its shard. A replica set has none. `None`: the ranges
    /// were not read yet.
    starts: Option<Vec<(String, String)>>,
    asked: Option<Instant>,
}

pub(super) struct Way {
    pub(super) gets: Gets,
    shards: BTreeSet<String>,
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
    /// These gates, by their shards.
    pub(super) fn of_gates(&self, numbers: &[u8]) -> BTreeMap<Option<String>, Vec<u8>> {
        let (known, mut shards) = (lock(&self.gates), BTreeMap::<_, Vec<u8>>::new());
        for number in numbers {
            shards.entry(known.get(number).cloned()).or_default().push(*number);
        }
        shards
    }

    /// The shards that have the keys from `first` to `last`, if that is known.
    fn of_keys(&self, table: &str, first: &[u8], last: &[u8]) -> Option<BTreeSet<String>> {
        let tables = lock(&self.tables);
        let starts = tables.get(table)?.starts.as_ref()?;
        let begun = |id: String| starts.partition_point(|(start, _)| *start <= id);
        let [first, last] = [first, last].map(format::id).map(begun);
        let needed = starts.iter().take(last).skip(first.saturating_sub(1));
        Some(needed.map(|(_, shard)| shard.clone()).collect())
    }

    /// One gate of each of these shards that has any.
    fn gates_on(&self, shards: &BTreeSet<String>) -> Vec<u8> {
        let known = lock(&self.gates);
        let first_on =
            |shard| known.iter().find(|(_, own)| *own == shard).map(|(number, _)| *number);
        shards.iter().filter_map(first_on).collect()
    }

    fn way(&self, shards: BTreeSet<String>) -> Arc<Way> {
        let mut ways = lock(&self.ways);
        if ways.len() >= WAYS_MAX {
            ways.retain(|_, way| Arc::strong_count(way) > 1);
        }
        Arc::clone(ways.entry(shards).or_insert_with_key(|shards| {
            let (shards, gets, hindrance) = (shards.clone(), Gets::default(), Mutex::default());
            let places = Semaphore::new(CONNECTIONS_MAX.into());
            Arc::new(Way { gets, shards, places, hindrance })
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
        let result =
            result.map_err(|error| match (&error, Vec::from_iter(&self.way.shards).as_slice()) {
                (StoreError::Hindered(why), [shard]) => {
                    StoreError::Hindered(format!("a read of the shard {shard} has failed: {why}"))
                }
                _ => error,
            });
        let hindrance = result.as_ref().err().filter(|it| matches!(it, StoreError::Hindered(_)));
        *lock(&self.way.hindrance) = hindrance.cloned();
        result
    }
}

impl Table {
    /// The way for a read of the keys from `first` to `last`, and the table with the gates for it.
    pub(super) fn way(&self, first: &[u8], last: &[u8]) -> (Arc<Way>, Self) {
        let known = &self.mongo.shards;
        let shards = known.of_keys(&self.name, first, last);
        let gates = shards.as_ref().map_or_else(|| gates::ALL.collect(), |it| known.gates_on(it));
        (known.way(shards.unwrap_or_default()), Self { gates, ..self.clone() })
    }

    /// Reads the table's ranges in the background, if it is time. If that fails, the known ones stay.
    pub(super) fn refresh_ranges(&self) {
        let mut tables = lock(&self.mongo.shards.tables);
        let Ranges { asked, .. } = tables.entry(self.name.clone()).or_default();
        if asked.is_none_or(|asked| asked.elapsed() >= RANGES_EVERY) {
            *asked = Some(Instant::now());
            let table = self.clone();
            tokio::spawn(async move { table.read_ranges().await });
        }
    }

    pub(super) async fn read_ranges(&self) -> Tried<()> {
        let mut chunks = Vec::new();
        if self.check_server().await? {
            self.find_gates_of_shards().await?;
            chunks = self.chunks(&format::rows(&self.name), doc! { "min": 1, "shard": 1 }).await?;
        }
        let start = |chunk: &Document| {
            // The first range begins with a value that is below all texts.
            let id = chunk.get_document("min").and_then(|min| min.get_str("_id"));
            (
                id.unwrap_or_default().to_owned(),
                chunk.get_str("shard").unwrap_or_default().to_owned(),
            )
        };
        let starts = chunks.iter().map(start).collect();
        lock(&self.mongo.shards.tables).entry(self.name.clone()).or_default().starts = Some(starts);
        Ok(())
    }

    async fn find_gates_of_shards(&self) -> Tried<()> {
        let hash = doc! { "$toHashedIndexKey": "$$this" };
        let is_within =
            doc! { "$and": [{ "$gte": [&hash, "$min.gate"] }, { "$lt": [&hash, "$max.gate"] }] };
        let within =
            doc! { "$filter": { "input": { "$range": [0, i32::from(GATES)] }, "cond": is_within } };

        let mut gates = BTreeMap::new();
        for chunk in self.chunks(format::GATES, doc! { "shard": 1, "gates": within }).await? {
            let shard = chunk.get_str("shard").unwrap_or_default();
            let numbers = chunk.get_array("gates").into_iter().flatten();
            let numbers = numbers.filter_map(|number| u8::try_from(number.as_i32()?).ok());
            gates.extend(numbers.map(|number| (number, shard.to_owned())));
        }
        *lock(&self.mongo.shards.gates) = gates;
        Ok(())
    }

    /// These fields of the ranges of a collection, in order. There are none unless it is sharded.
    async fn chunks(&self, collection: &str, fields: Document) -> Tried<Vec<Document>> {
        let Some(uuid) = self.sharded_id(collection).await? else { return Ok(Vec::new()) };
        let config = self.database.client().database("config");
        let find = doc! {
            "find": "chunks",
            "filter": { "uuid": uuid },
            "projection": fields,
            "sort": { "min": 1 },
            "limit": RANGES_MAX,
            "batchSize": BATCH_DOCUMENTS,
        };
        Ok(Found::parse(commands::run(&config, find).await?)?.documents)
    }
}
