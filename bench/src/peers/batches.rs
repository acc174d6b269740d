//! Batches of events. An event has an id, counts once, and adds one to an account. `PostgreSQL` runs as in
//! [`by_hand`].

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use halfmoon::{App, AsyncCtx, Result, Table, json_async};
use serde_json::json;

use super::server::Server;
use super::{HALFMOON, Kind, Request, by_hand};
use crate::apps::work::Deployed;
use crate::demo::{Protocol, fresh_seed};
use crate::early_end;
use crate::functions::Work;
use crate::load::{Calls, closed_loop};
use crate::random::random_from;

/// What the report says of this comparison.
pub(super) const METHOD: &str = "For batches, both systems draw the events themselves, note each new id, and \
    add to 10,000 accounts in the same transaction. PostgreSQL runs one prepared statement, and waits for \
    one of two standbys.";

const IDS: &str = "bench_event_ids";
const ACCOUNTS: &str = "bench_accounts";
const ACCOUNT_COUNT: u64 = 10_000;
/// The events of the longest batch. It has at most as many accounts as ids, and so fits into a transaction.
const EVENTS_MAX: u32 = 5000;
/// The events in a batch, and the numbers of clients that each system gets with them.
const LOADS: [(u32, &[u32]); 3] = [(24, &[4, 16]), (1000, &[1, 2, 4]), (EVENTS_MAX, &[1, 2])];

/// The number of events takes the place of that of objects. Each call draws new ids.
pub(super) const WORK: Work = Work {
    name: "events",
    function: "count_events",
    appends: 1,
    input: |seed, events| json!([seed ^ fresh_seed(), events, true]),
};

/// The statement that counts `$1` events.
const COUNT: &str = "
    with new as (insert into events select (random() * 9e18)::bigint, (random() * 9999)::int
                 from generate_series(1, $1::int) on conflict do nothing returning account),
         sums as (select account, count(*) n from new group by account),
         locked as (select id, n from accounts join sums on id = account order by id for update of accounts)
    update accounts set total = total + n from locked where accounts.id = locked.id";

pub(crate) fn add_to(app: App) -> App {
    app.table(Table::new(IDS).transactional())
        .table(Table::new(ACCOUNTS).transactional())
        .async_function(WORK.function, json_async(count_events))
}

/// Draws events, and counts the new ones. Without `is_counted`, this only writes their ids.
async fn count_events(
    ctx: &mut AsyncCtx,
    (seed, events, is_counted): (u64, u64, bool),
) -> Result<()> {
    let ids =
        Vec::from_iter((0..events).map(|it| random_from(random_from(seed) ^ it).to_be_bytes()));
    ctx.transaction(async |txn| {
        let seen = if is_counted { txn.read_many(IDS, &ids).await? } else { Vec::new() };
        let mut sums = BTreeMap::<[u8; 8], u64>::new();
        for (index, id) in ids.iter().enumerate() {
            if seen.get(index).is_none_or(Option::is_none) {
                let account = (u64::from_be_bytes(*id) % ACCOUNT_COUNT).to_be_bytes();
                txn.write(IDS, id, &account[4..]).await?;
                *sums.entry(account).or_default() += 1;
            }
        }

        let accounts = Vec::from_iter(sums.keys().filter(|_| is_counted));
        for ((account, sum), old) in sums.iter().zip(txn.read_many(ACCOUNTS, &accounts).await?) {
            let old = old.and_then(|old| Some(u64::from_le_bytes(*old.first_chunk()?)));
            txn.write(ACCOUNTS, account, (old.unwrap_or(0) + sum).to_le_bytes()).await?;
        }
        Ok(())
    })
    .await
}

/// The loads of Halfmoon and of another system. Halfmoon also gets the most clients.
pub(super) fn loads(other: Option<&'static str>, clients_max: u32) -> Vec<Kind> {
    let mut loads = Vec::new();
    let own = |events, clients| Kind {
        work: Request::Events { events },
        clients,
        offered_per_s: None,
        system: HALFMOON,
    };
    for (events, all_clients) in LOADS {
        for own in all_clients.iter().map(|clients| own(events, *clients)) {
            loads.push(own);
            loads.extend(other.map(|system| Kind { system, ..own }));
        }
    }
    loads.extend((clients_max > 4).then(|| own(1000, clients_max)));
    loads
}

/// Writes so many ids into Halfmoon.
pub(super) async fn fill(deployed: &Deployed, ids: u64) -> anyhow::Result<()> {
    for first in (0..ids).step_by(EVENTS_MAX as usize) {
        early_end::check_interrupted()?;
        let input = json!([first ^ fresh_seed(), (ids - first).min(EVENTS_MAX.into()), false]);
        deployed.call(Protocol::HalfmoonRead, WORK.function, &input).await?;
    }
    Ok(())
}

/// Starts `PostgreSQL` with so many ids.
pub(super) async fn start(directory: &Path, ids: u64) -> anyhow::Result<Vec<Server>> {
    let servers = by_hand::start(directory, &[]).await?;
    let client = by_hand::connect(&servers[0]).await?;
    let create = format!(
        "create table events (id bigint not null, account int);
         insert into events select distinct (random() * 9e18)::bigint, 0 from generate_series(1, {ids});
         alter table events add primary key (id) with (fillfactor = 70);
         create table accounts (id int primary key, total bigint) with (fillfactor = 50);
         insert into accounts select n, 0 from generate_series(0, {ACCOUNT_COUNT} - 1) n"
    );
    client.batch_execute(&create).await?;
    client.batch_execute("vacuum analyze").await?;
    client.batch_execute("checkpoint").await?;
    Ok(servers)
}

/// Runs clients that each send one batch after the other.
pub(super) async fn load(
    primary: &Server,
    events: u32,
    clients: u32,
    lasting: Duration,
) -> anyhow::Result<Calls> {
    let mut connections = Vec::new();
    for number in 0..clients {
        let client = by_hand::kept_client(primary, number as usize).await?;
        connections.push((client.prepare(COUNT).await?, client));
    }

    let connections = Arc::new(connections);
    let request = move |client: u32, _| {
        let connections = Arc::clone(&connections);
        async move {
            let (count, client) = &connections[client as usize];
            let changed = client.execute(count, &[&events.cast_signed()]).await?;
            anyhow::ensure!(changed > 0, "no account was changed");
            Ok(())
        }
    };
    Ok(closed_loop(clients, lasting, request).await)
}
