//! Checks a server, and makes the collections of a table. Each step may be repeated.

use std::time::Duration;

use halfmoon_roots::stores::contract::{Action, Answer, Request, StoreError};
use mongodb::bson::{Bson, Document, doc};
use tokio::time::timeout;

use super::commands::{self, Found, durable, unusable};
use super::{Table, format};
use crate::stores::gates::{self, Tried};

/// How long a request that has made a table waits for its tie.
const TIE_WITHIN: Duration = Duration::from_secs(2);

/// The version of the protocol of MongoDB 8.0.
const WIRE_VERSION_MIN: i32 = 25;

impl Table {
    /// Carries out [`Action::Create`] or [`Action::Salvage`].
    pub(super) async fn create(&self, request: &Request) -> Result<Answer, StoreError> {
        let has_shards = self.retried(|table| async move { table.check_server().await }).await?;
        let look = &Request::new(&self.name, request.owner, Action::Look);
        let found = self.retried(|table| async move {
            gates::header(&table, look, None).await?;
            table.check_rows().await
        });
        match found.await {
            found @ (Ok(()) | Err(StoreError::Missing | StoreError::GoneBack))
                if request.action == Action::Salvage =>
            {
                self.salvage(found.is_ok()).await?;
            }
            Ok(()) | Err(StoreError::Missing) => {}
            Err(error) => return Err(error),
        }

        self.retried(|table| async move { table.set_up(has_shards).await }).await?;
        let answer = self.write(request).await?;
        if let Some(upkeep) = self.keep_up() {
            timeout(TIE_WITHIN, upkeep).await.ok();
        }
        Ok(answer)
    }

    async fn set_up(&self, has_shards: bool) -> Tried<()> {
        if has_shards {
            self.shard_all().await?;
        } else {
            commands::run(&self.database, durable(doc! { "create": format::GATES })).await?;
        }
        self.read_ranges().await?;

        let create =
            doc! { "createIndexes": format::rows(&self.name), "indexes": [tombstone_index()] };
        commands::run(&self.database, durable(create)).await.map(drop)
    }

    /// Shards the gates and the rows, unless that is done. They may come from a replica set, or from a dump.
    pub(super) async fn shard_all(&self) -> Tried<()> {
        // A hash spreads the gates over the shards at once.
        let by_hash = doc! { "gate": "hashed" };
        if self.sharded_id(format::GATES).await?.is_none() {
            // MongoDB makes this index only for an empty collection.
            let index = doc! { "name": "gate_hashed", "key": &by_hash };
            let create = doc! { "createIndexes": format::GATES, "indexes": [index] };
            commands::run(&self.database, durable(create)).await?;
        }
        self.shard(format::GATES, by_hash).await?;
        self.shard(&format::rows(&self.name), doc! { "_id": 1 }).await // D1
    }

    /// Checks that the server can be a store. Returns whether it is a router.
    pub(super) async fn check_server(&self) -> Tried<bool> {
        let hello = commands::run(&self.database, doc! { "hello": 1 }).await?;
        let is_router = hello.get_str("msg").is_ok_and(|name| name == "isdbgrid");
        if !is_router && !hello.contains_key("setName") {
            return Err(unusable("the server has no transactions; start it as a replica set"));
        }
        if hello.get_i32("maxWireVersion").unwrap_or_default() < WIRE_VERSION_MIN {
            return Err(unusable("the server is older than MongoDB 8.0"));
        }
        Ok(is_router)
    }

    /// The id of a collection, if it is sharded.
    pub(super) async fn sharded_id(&self, collection: &str) -> Tried<Option<Bson>> {
        let name = format!("{}.{collection}", self.database.name());
        let filter = doc! { "_id": name, "unsplittable": { "$ne": true } };
        let config = self.database.client().database("config");
        let found =
            commands::run(&config, doc! { "find": "collections", "filter": filter }).await?;
        Ok(Found::parse(found)?.documents.pop().and_then(|mut it| it.remove("uuid")))
    }

    async fn shard(&self, collection: &str, key: Document) -> Tried<()> {
        // The command is slow even if it changes nothing.
        if self.sharded_id(collection).await?.is_some() {
            return Ok(());
        }
        let name = format!("{}.{collection}", self.database.name());
        let admin = self.database.client().database("admin");
        commands::run(&admin, doc! { "shardCollection": name, "key": key }).await.map(drop)
    }
}

pub(super) fn tombstone_index() -> Document {
    doc! { "name": "tombstone", "key": { "tombstone": 1 }, "sparse": true }
}
