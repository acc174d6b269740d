//! Checks a server, and makes the collections of a table. Each step may be repeated.

use mongodb::bson::{Bson, Document, doc};

use super::commands::{self, Found, unusable};
use super::{Table, format};
use crate::stores::gates::Tried;

/// The version of the protocol of MongoDB 8.0.
const WIRE_VERSION_MIN: i32 = 25;

impl Table {
    pub(super) async fn set_up(&self) -> Tried<()> {
        let (rows, has_shards) = (format::rows(&self.name), self.check_server().await?);
        if has_shards {
            // A hash spreads the gates over the shards at once.
            self.shard(format::GATES, doc! { "gate": "hashed" }).await?;
            self.shard(&rows, doc! { "_id": 1 }).await?; // D1
            self.read_ranges().await?;
        } else {
            commands::run(&self.database, durable(doc! { "create": format::GATES })).await?;
        }

        let index = doc! { "name": "tombstone", "key": { "tombstone": 1 }, "sparse": true };
        let create = durable(doc! { "createIndexes": rows, "indexes": [index] });
        commands::run(&self.database, create).await.map(drop)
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

fn durable(mut command: Document) -> Document {
    command.insert("writeConcern", doc! { "w": "majority", "j": true });
    command
}
