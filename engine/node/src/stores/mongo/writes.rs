//! A transaction on the documents of one table.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use halfmoon_roots::stores::contract::{Rank, Row};
use halfmoon_wire::broken;
use mongodb::ClientSession;
use mongodb::bson::{Bson, Document, doc};
use mongodb::options::{ReadConcern, WriteConcern};

use super::commands::{self, BATCH_DOCUMENTS, COMMAND_WITHIN_MS, Found, damaged};
use super::{Table, format};
use crate::stores::gates::{Gate, Transaction, Tried};

/// The most tombstones that one prune deletes. Their keys fit into one answer.
const PRUNED_MAX: u16 = 2048;
/// A document takes at most this many bytes besides its key and its value.
const OVERHEAD_BYTES: usize = 144;

pub(super) struct Writes {
    table: Table,
    session: ClientSession,
    /// A gate that the transaction has touched, and what it has to add to the checksum there.
    own_gate: Option<u8>,
    weight: i64,
}

impl Writes {
    pub(super) async fn begin(table: Table) -> Tried<Self> {
        let mut durable = match broken!(CommitWithoutMajority) {
            true => WriteConcern::nodes(1),
            false => WriteConcern::majority(), // D5
        };
        durable.journal = Some(true);

        let mut session = table.database.client().start_session().await?;
        let begin = session.start_transaction().read_concern(ReadConcern::snapshot());
        let within = Duration::from_millis(COMMAND_WITHIN_MS.into());
        begin.write_concern(durable).max_commit_time(within).await?;
        Ok(Self { table, session, own_gate: None, weight: 0 })
    }

    async fn run(&mut self, command: Document) -> Tried<Document> {
        commands::run_in(&self.table.database, Some(&mut self.session), command).await
    }

    async fn find(&mut self, mut find: Document) -> Tried<Vec<Document>> {
        find.insert("batchSize", BATCH_DOCUMENTS);
        Ok(Found::parse(self.run(find).await?)?.documents)
    }

    async fn delete(&mut self, ids: Vec<Bson>) -> Tried<()> {
        if !ids.is_empty() {
            let delete = doc! { "q": { "_id": { "$in": ids } }, "limit": 0 };
            self.run(doc! { "delete": self.rows(), "deletes": [delete] }).await?;
        }
        Ok(())
    }

    /// Inserts rows, with as few commands as their length allows.
    async fn insert(&mut self, rows: Vec<&Row>) -> Tried<()> {
        let mut commands: Vec<(Vec<Document>, usize)> = Vec::new();
        for row in rows {
            for (document, value_bytes) in format::documents(row) {
                self.weight += format::weight(&document);
                let bytes = OVERHEAD_BYTES + 2 * row.key.len() + value_bytes;
                match commands.last_mut() {
                    Some((documents, sum)) if *sum + bytes <= format::PIECE_MAX_BYTES => {
                        documents.push(document);
                        *sum += bytes;
                    }
                    Some(_) | None => commands.push((vec![document], bytes)),
                }
            }
        }

        for (documents, _) in commands {
            self.run(doc! { "insert": self.rows(), "documents": documents }).await?;
        }
        Ok(())
    }

    /// Makes the same update to each of these gates.
    pub(super) async fn update_gates(&mut self, numbers: Range<u8>, update: Document) -> Tried<()> {
        let mut updates = vec![update; numbers.len()];
        for (update, number) in updates.iter_mut().zip(numbers) {
            update.insert("q", format::one_gate(&self.table.name, number));
        }
        let command = doc! { "update": format::GATES, "updates": updates, "ordered": false };
        self.run(command).await.map(drop)
    }

    fn rows(&self) -> String {
        format::rows(&self.table.name)
    }
}

impl Transaction for Writes {
    async fn touch_gates(&mut self, numbers: Range<u8>) -> Tried<()> {
        // An update that leaves a document as it is would conflict with nothing.
        self.own_gate = Some(numbers.start);
        self.update_gates(numbers, doc! { "u": { "$inc": { "changes": 1_i64, "weighed": 1_i64 } } })
            .await
    }

    async fn gates(&mut self, numbers: Range<u8>) -> Tried<Vec<Gate>> {
        let filter = format::some_gates(&self.table.name, numbers);
        let mut found = self.find(doc! { "find": format::GATES, "filter": filter }).await?;
        found.sort_by_key(|gate| gate.get_i32("gate").ok());
        self.table.parse_gates(&found)
    }

    async fn set_gates(&mut self, numbers: Range<u8>, gate: Gate) -> Tried<()> {
        let update = doc! { "u": { "$set": format::fields(gate) }, "upsert": true };
        self.update_gates(numbers, update).await
    }

    /// A server inserts and deletes many documents at once, but updates them one by one. So a row is
    /// replaced by a deletion and an insertion.
    async fn put(&mut self, rows: &[Row]) -> Tried<()> {
        let mut new: BTreeMap<_, _> = rows.iter().map(|row| (format::id(&row.key), row)).collect();
        let filter = doc! { "_id": { "$in": new.keys().collect::<Vec<_>>() } };
        let fields = doc! { "rank": 1, "has_rest": 1, "weight": 1 };
        let find = doc! { "find": self.rows(), "filter": filter, "projection": fields };

        let mut outranked = Vec::new();
        for old in self.find(self.table.tied(find)).await? {
            let id = old.get_str("_id").map_err(|_| damaged())?;
            let (row, rank) = new.get(id).zip(format::parse_rank(&old)).ok_or_else(damaged)?;
            if rank < row.rank {
                let rest = old.contains_key("has_rest").then(|| format::id_of_rest(&row.key));
                self.weight -= format::weight(&old) + i64::from(rest.is_some());
                outranked.extend(rest.into_iter().chain([id.to_owned()]).map(Bson::String));
            } else {
                new.remove(id);
            }
        }

        self.delete(outranked).await?;
        self.insert(new.into_values().collect()).await
    }

    async fn prune(&mut self, below: Rank) -> Tried<bool> {
        let mut find = doc! {
            "find": self.rows(),
            "filter": { "tombstone": { "$lt": format::binary(below.to_bytes()) } },
            "projection": { "weight": 1 },
            "limit": i32::from(PRUNED_MAX),
        };
        find.extend(self.table.tie.clone().map(|id| ("collectionUUID".to_owned(), id)));
        let found = self.find(find).await?;
        self.weight -= found.iter().map(format::weight).sum::<i64>();
        let ids: Vec<Bson> = found.into_iter().filter_map(|mut row| row.remove("_id")).collect();
        let has_more = ids.len() >= PRUNED_MAX.into();
        self.delete(ids).await.map(|()| has_more)
    }

    async fn commit(mut self) -> Tried<()> {
        if let Some(gate) = self.own_gate.filter(|_| self.weight != 0) {
            let update = doc! { "u": { "$inc": { "weight": self.weight } } };
            self.update_gates(gate..gate + 1, update).await?;
        }
        Ok(self.session.commit_transaction().await?)
    }
}
