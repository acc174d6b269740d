//! Reads rows from a snapshot, and then gates from the same one (D6).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use halfmoon_roots::stores::contract::{Answer, KEYS_MAX, Request, Row, StoreError};
use halfmoon_wire::limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use mongodb::bson::{Document, Timestamp, doc};
use tokio::time::timeout;

use super::commands::{self, BATCH_DOCUMENTS, Found, damaged};
use super::{Table, format};
use crate::stores::gates::{self, Failure, GATES, Gate, Tried};
use crate::stores::gets::{Answers, SHARED_VALUE_MAX_BYTES};

/// If a gate takes longer, the next one is asked, too. Its shard may be away.
const GATE_WITHIN: Duration = Duration::from_millis(250);

impl Table {
    pub(super) async fn find_rows(&self, request: &Request, keys: &[Vec<u8>]) -> Tried<Answers> {
        let ids: Vec<String> = keys.iter().map(|key| format::id(key)).collect();
        let mut find =
            doc! { "find": format::rows(&self.name), "filter": { "_id": { "$in": &ids } } };
        if keys.len() > 1 {
            let is_long = doc! { "$gt": [{ "$binarySize": "$value" }, SHARED_VALUE_MAX_BYTES] };
            let value = doc! { "$cond": [&is_long, "$$REMOVE", "$value"] };
            let fields = doc! { "rank": 1, "tombstone": 1, "is_long": is_long, "value": value };
            find.insert("projection", fields);
        }
        let (documents, at) = self.find_tied(request, find).await?;
        let header = gates::header(self, request, Some(at)).await?;

        let by_id: BTreeMap<_, _> =
            documents.iter().map(|it| (it.get_str("_id").ok(), it)).collect();
        let mut answers = Vec::new();
        for (key, id) in keys.iter().zip(&ids) {
            answers.push(match by_id.get(&Some(id.as_str())) {
                None => Some(Answer::of(header)),
                Some(found) if found.get_bool("is_long").unwrap_or(false) => None,
                Some(found) => Some(Answer {
                    row: Some(self.row(key, found, at).await?),
                    ..Answer::of(header)
                }),
            });
        }
        Ok(answers)
    }

    /// Parses a row, and fetches the rest of its value if it has one.
    async fn row(&self, key: &[u8], found: &Document, at: Timestamp) -> Tried<Row> {
        let rank = format::parse_rank(found).ok_or_else(damaged)?;
        if found.contains_key("tombstone") {
            return Ok(Row { key: key.to_vec(), rank, value: None });
        }

        let mut value = found.get_binary_generic("value").map_err(|_| damaged())?.clone();
        if found.contains_key("has_rest") {
            let filter = doc! { "_id": format::id_of_rest(key) };
            let rest = self.find(&format::rows(&self.name), filter, Some(at)).await?.pop();
            let rest = rest.as_ref().and_then(|rest| rest.get_binary_generic("rest").ok());
            let rest = rest.filter(|rest| value.len() + rest.len() <= VALUE_MAX_BYTES);
            value.extend(rest.ok_or_else(damaged)?);
        }
        Ok(Row { key: key.to_vec(), rank, value: Some(value.into()) })
    }

    pub(super) async fn list(&self, request: &Request, range: &Range<Vec<u8>>) -> Tried<Answer> {
        // The index has both fields, so no value is loaded. The rest of a value is no row.
        let (start, end) = (format::id(&range.start), format::id(&range.end));
        let ids = doc! { "$gte": start, "$lt": end, "$regex": "^[0-9a-f]*$" };
        let find = doc! {
            "find": format::rows(&self.name),
            "filter": { "_id": ids, "tombstone": null },
            "projection": { "_id": 1 },
            "sort": { "_id": 1 },
            "limit": KEYS_MAX as i64,
        };
        let (documents, at) = self.find_tied(request, find).await?;
        let header = gates::header(self, request, Some(at)).await?;

        let fits = |key: &Vec<u8>| key.len() <= KEY_MAX_BYTES && range.contains(key);
        let keys: Option<Vec<_>> =
            documents.iter().map(|it| format::parse_key(it).filter(fits)).collect();
        let keys = keys.filter(|keys| keys.is_sorted()).ok_or_else(damaged)?;
        Ok(Answer { keys, ..Answer::of(header) })
    }

    /// Reads the first gate that answers, for rows whose shard has none.
    pub(super) async fn any_gate(&self, at: Option<Timestamp>) -> Tried<Option<Gate>> {
        let (mut unasked, mut asked) = (Vec::from_iter(0..GATES), FuturesUnordered::new());
        let (mut search, mut why) = (None, String::new());
        loop {
            // Only one read tries further gates. If all did, a busy server would get several times the load.
            let good = self.mongo.good_gate.load(Ordering::Relaxed);
            let may_try = !unasked.is_empty() && (search.is_some() || asked.is_empty());
            let next = unasked.iter().position(|number| *number == good).or(may_try.then_some(0));
            if let Some(next) = next {
                asked.push(self.find_gate(unasked.remove(next), at));
            }

            match timeout(GATE_WITHIN, asked.next()).await {
                Ok(Some(Err(Failure::Passing(failure)))) => why = failure,
                Ok(Some(gate)) => return gate,
                Ok(None) => return Err(Failure::Passing(why)),
                Err(_) => search = search.or_else(|| self.mongo.gate_search.try_lock().ok()),
            }
        }
    }

    async fn find_gate(&self, number: u8, at: Option<Timestamp>) -> Tried<Option<Gate>> {
        let found = self.find(format::GATES, format::one_gate(&self.name, number), at).await?;
        self.mongo.good_gate.store(number, Ordering::Relaxed);
        Ok(self.parse_gates(&found)?.pop())
    }

    /// Reads the gates that a read depends on. Each shard is asked by itself, so that an error can name it.
    pub(super) async fn oldest_gate(&self, at: Option<Timestamp>) -> Tried<Option<Gate>> {
        let of_shard = |(shard, numbers): (Option<String>, Vec<u8>)| async move {
            let filter = format::some_gates(&self.name, numbers.into_iter());
            match (self.find(format::GATES, filter, at).await, shard) {
                (Err(Failure::Passing(why)), Some(shard)) => {
                    Err(Failure::Passing(format!("the shard {shard} does not answer: {why}")))
                }
                (found, _) => found,
            }
        };
        let found =
            join_all(self.mongo.shards.of_gates(&self.gates).into_iter().map(of_shard)).await;
        let gates = self.parse_gates(&found.into_iter().collect::<Tried<Vec<_>>>()?.concat())?;
        Ok(gates::oldest(&gates).filter(|_| gates.len() == self.gates.len()))
    }

    /// Reads rows from the collection that the gates are tied to (E14).
    async fn find_tied(
        &self,
        request: &Request,
        find: Document,
    ) -> Tried<(Vec<Document>, Timestamp)> {
        let found = self.find_in_snapshot(self.tied(find)).await;
        if let Err(Failure::Final(StoreError::GoneBack)) = found {
            // The gates may be missing, too, or have another tie by now.
            gates::header(self, request, None).await?;
        }
        found
    }

    /// Reads from a snapshot that the server chooses, and returns that, too.
    pub(super) async fn find_in_snapshot(
        &self,
        mut find: Document,
    ) -> Tried<(Vec<Document>, Timestamp)> {
        find.extend(doc! { "batchSize": BATCH_DOCUMENTS, "readConcern": { "level": "snapshot" } });
        let Found { documents, snapshot } =
            Found::parse(commands::run(&self.database, find).await?)?;
        let snapshot =
            snapshot.ok_or_else(|| Failure::Passing("it names no snapshot".to_owned()))?;
        Ok((documents, snapshot))
    }

    /// Reads a few documents from a snapshot, or else as they are after all commits that were answered.
    async fn find(
        &self,
        collection: &str,
        filter: Document,
        at: Option<Timestamp>,
    ) -> Tried<Vec<Document>> {
        let concern = match at {
            Some(at) => doc! { "level": "snapshot", "atClusterTime": at },
            None => doc! { "level": "linearizable" },
        };
        let find = doc! { "find": collection, "filter": filter, "readConcern": concern };
        Ok(Found::parse(commands::run(&self.database, find).await?)?.documents)
    }
}
