//! A MongoDB of this machine: a replica set with one member.

use std::process::{Child, Stdio};

use mongodb::Client;
use mongodb::bson::{Document, doc};

use super::Temporary;
use super::exports::until;
use crate::peers::server::{free_address, program};

/// It ends with this value.
pub(super) struct Mongo {
    pub(super) address: String,
    client: Client,
    process: Child,
    _directory: Temporary,
}

impl Mongo {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let name = format!("halfmoon-mongodb-{}", std::process::id());
        let (directory, free) = (Temporary(std::env::current_dir()?.join(name)), free_address()?);
        std::fs::create_dir_all(&directory.0)?;
        let address = format!("mongodb://{free}/bench?directConnection=true");
        let client = Client::with_uri_str(&address).await?;

        let mut command = program("mongod")?;
        command.args(["--bind_ip", &free.ip().to_string(), "--port", &free.port().to_string()]);
        command.args(["--nounixsocket", "--replSet", "bench", "--dbpath"]).arg(&directory.0);
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        let mongo = Self { address, client, process, _directory: directory };

        let admin = mongo.client.database("admin");
        let set = doc! { "_id": "bench", "members": [{ "_id": 0, "host": free.to_string() }] };
        admin.run_command(doc! { "replSetInitiate": set }).await?;
        let is_primary = || async {
            Ok(admin.run_command(doc! { "hello": 1 }).await?.get_bool("isWritablePrimary")?)
        };
        until("a primary", is_primary).await?;
        Ok(mongo)
    }

    /// The floor of the only table.
    pub(super) async fn floor(&self) -> anyhow::Result<i64> {
        let gates = self.client.database("bench").collection::<Document>("halfmoon.gates");
        Ok(gates.find_one(doc! {}).await?.unwrap_or_default().get_i64("floor")?)
    }
}

impl Drop for Mongo {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
