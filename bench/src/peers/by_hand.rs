//! A keyed update as people make it by hand: `PostgreSQL` with a table of idempotency keys. It has two
//! standbys, and waits for the flush of one. So it is as durable as Halfmoon.
//!
//! It gets every advantage. A client sends one prepared statement, with no HTTP and no application between.
//! The server makes the value itself, does not compress it, and does not read the old one. One more
//! connection deletes the expired keys once a second, and waits for no flush.

use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::http::Stopwatch;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, NoTls};

use super::connection::Address;
use super::server::Server;
use super::{Kind, Request};
use crate::apps::work::VALUE_COUNT;
use crate::demo::fresh_seed;
use crate::load::{Calls, Schedule, closed_loop, open_loop};
use crate::random::random_from;

/// What the report says of this comparison.
pub(super) const METHOD: &str = "For keyed updates, PostgreSQL has two standbys and waits for the flush \
    of one. Its clients send one prepared statement, which notes the key and replaces the value. Both \
    systems keep keys for `--keep-results-s`.";

const SETTINGS: [&str; 3] = ["shared_buffers=512MB", "max_wal_size=4GB", "wal_keep_size=1GB"];
/// How long the first commit may wait for the standbys.
const STANDBYS_WITHIN: Duration = Duration::from_secs(30);
/// How often expired keys are deleted.
const EXPIRE_EVERY: Duration = Duration::from_secs(1);
/// A load fails if none is deleted this long after the first one has expired.
const DELETED_WITHIN: Duration = Duration::from_secs(10);

/// The connections to a server, which last from load to load. A new process of `PostgreSQL` is slow at first,
/// and the end of an old one would delay the next load. The first connection is the janitor's.
#[derive(Default)]
pub(super) struct KeptClients(tokio::sync::Mutex<Vec<Arc<Client>>>);

/// The kept connection with this number.
pub(super) async fn kept_client(server: &Server, number: usize) -> anyhow::Result<Arc<Client>> {
    let mut kept = server.kept.0.lock().await;
    while kept.len() <= number {
        kept.push(Arc::new(connect(server).await?));
    }
    Ok(Arc::clone(&kept[number]))
}

/// Starts the primary and its standbys, in this order.
pub(super) async fn start(directory: &Path, sizes: &[u32]) -> anyhow::Result<Vec<Server>> {
    let primary = Server::postgres(&directory.join("primary"), None, &SETTINGS).await?;
    let client = connect(&primary).await?;
    let calls =
        "create table calls (key uuid primary key, result text, at timestamptz default now());
                 create index on calls (at)";
    client.batch_execute(calls).await?;
    for bytes in sizes {
        let create = format!(
            "create table if not exists objects_{bytes} (key bigint primary key, value text);
             alter table objects_{bytes} alter value set storage external;
             insert into objects_{bytes} select generate_series(1, {VALUE_COUNT}), '' on conflict do nothing"
        );
        client.batch_execute(&create).await?;
    }

    let mut servers = vec![primary];
    for name in ["standby-1", "standby-2"] {
        servers.push(Server::postgres(&directory.join(name), Some(&servers[0]), &SETTINGS).await?);
    }
    client.batch_execute("alter system set synchronous_standby_names = 'ANY 1 (*)'").await?;
    client.batch_execute("select pg_reload_conf()").await?;

    let both_count = async {
        let standbys = "select from pg_stat_replication where sync_state = 'quorum'";
        while client.query(standbys, &[]).await?.len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(servers)
    };
    tokio::time::timeout(STANDBYS_WITHIN, both_count).await?
}

/// Runs a load of updates. Their keys are kept for `keep`.
pub(super) async fn load(
    primary: &Server,
    bytes: u32,
    load: (Kind, Duration),
    keep: Duration,
) -> anyhow::Result<Calls> {
    let update = format!(
        "update objects_{bytes} set value = repeat(md5(random()::text), {}) || repeat('0', {})
         where key = $1 and exists (select from call)",
        bytes / 32,
        bytes % 32
    );
    let is_one = matches!(load.0.work, Request::OneObject { .. });
    let key = if is_one { |_| [1] } else { |seed| [1 + random_from(seed) % VALUE_COUNT] };
    keyed_load(primary, &update, key, load, keep).await
}

/// Runs clients that each note a key as `call`, and send `statement` with it. That has to change one row.
pub(super) async fn keyed_load<const PARAMETERS: usize>(
    primary: &Server,
    statement: &str,
    parameters_of_seed: fn(u64) -> [u64; PARAMETERS],
    (load, lasting): (Kind, Duration),
    keep: Duration,
) -> anyhow::Result<Calls> {
    let update = format!(
        "with call as (insert into calls values (gen_random_uuid(), '1') on conflict do nothing returning 1)
         {statement}"
    );
    let mut connections = Vec::new();
    for number in 1..=load.clients {
        let client = kept_client(primary, number as usize).await?;
        connections.push((client.prepare(&update).await?, client));
    }

    let (connections, seed) = (Arc::new(connections), fresh_seed());
    let request = move |client: u32, number: u64| {
        let connections = Arc::clone(&connections);
        let numbers =
            parameters_of_seed(seed ^ u64::from(client) << 32 ^ number).map(u64::cast_signed);
        async move {
            let (update, client) = &connections[client as usize];
            let parameters = numbers.each_ref().map(|number| -> &(dyn ToSql + Sync) { number });
            let updated = client.execute(update, &parameters).await?;
            anyhow::ensure!(updated == 1, "{updated} rows were updated");
            Ok(())
        }
    };
    let requests = async {
        match load.schedule(lasting) {
            Some(schedule) => on_schedule(schedule, load.clients, request).await,
            None => closed_loop(load.clients, lasting, request).await,
        }
    };
    let mut janitor = Janitor::new(primary, keep).await?;
    let calls = tokio::select! {
        calls = requests => calls,
        Err(error) = janitor.run() => return Err(error),
    };
    let had_to_delete = lasting > keep + DELETED_WITHIN;
    anyhow::ensure!(janitor.deleted > 0 || !had_to_delete, "no expired key was deleted");
    Ok(calls)
}

/// Gives each request to the client that has become free last. Its process has the warmest caches.
async fn on_schedule<R: Future<Output = anyhow::Result<()>> + Send + 'static>(
    schedule: Schedule,
    clients: u32,
    request: impl Fn(u32, u64) -> R + Clone + Send + Sync + 'static,
) -> Calls {
    let free = Arc::new(Mutex::new(Vec::from_iter(0..clients)));
    let call = move |number| {
        let (free, request) = (Arc::clone(&free), request.clone());
        async move {
            let free = || free.lock().unwrap_or_else(PoisonError::into_inner);
            Stopwatch::until_started().await;
            let client =
                free().pop().context("more requests are under way than there are clients")?;
            let result = request(client, number).await;
            free().push(client);
            result
        }
    };
    open_loop(schedule, call).await
}

/// Deletes expired keys.
struct Janitor {
    client: Arc<Client>,
    delete: String,
    /// How many it has deleted under the load.
    deleted: u64,
}

impl Janitor {
    /// Clears away what has expired since the last load. Halfmoon needs no deletions for that.
    async fn new(primary: &Server, keep: Duration) -> anyhow::Result<Self> {
        let client = kept_client(primary, 0).await?;
        let delete =
            format!("delete from calls where at < now() - interval '{} s'", keep.as_secs());
        if client.execute(&delete, &[]).await? > 0 {
            client.batch_execute("vacuum (truncate false) calls").await?;
        }
        client.batch_execute("set synchronous_commit = off; set enable_seqscan = off").await?;
        Ok(Self { client, delete, deleted: 0 })
    }

    async fn run(&mut self) -> anyhow::Result<Infallible> {
        let mut ticks = tokio::time::interval(EXPIRE_EVERY);
        loop {
            ticks.tick().await;
            self.deleted += self.client.execute(&self.delete, &[]).await?;
        }
    }
}

pub(super) async fn connect(server: &Server) -> anyhow::Result<Client> {
    let Address::Tcp(address) = server.address else { anyhow::bail!("PostgreSQL has no port") };
    let (client, connection) =
        tokio_postgres::connect(&format!("postgres://postgres@{address}"), NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}
