//! The third part of `bench stores`: how fast each store takes a backlog of objects, and what a read of one
//! costs afterwards. The reads come from outside, so no engine has their values in its cache.

use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_api::Request;
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::objects::{Batch, Object};
use halfmoon_cluster::Gateways;
use serde::Serialize;
use tokio::time::sleep;
use tokio_postgres::{Client, NoTls};

use super::{Database, Options, WARM_UP};
use crate::apps::work::RELAXED;
use crate::apps::{STORE_SECRET, STORED_ENV};
use crate::benchmark::{Benchmark, Figures, Name, own_binary};
use crate::early_end::in_rounds;
use crate::load::{Calls, closed_loop};
use crate::random::random_from;
use crate::report::page::{Table, digits};
use crate::rounds::{self, COLUMNS, Interval, Load, Rounds, remarks};

/// The objects of one request that writes.
const WRITTEN_AT_ONCE: u32 = 2000;
/// Engines read the address of a store again within this time, and storage nodes fold the log.
const SETTLED_AFTER: Duration = Duration::from_secs(2);
const WAIT_MAX: Duration = Duration::from_hours(1);
const LOOK_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Exports(pub(super) Options);

#[derive(Debug, Serialize)]
pub(super) struct Measured {
    exports: Vec<Rate>,
    #[serde(flatten)]
    reads: rounds::Measured<Kind>,
}

#[derive(Debug, Serialize)]
struct Rate {
    store: &'static str,
    rows_per_second: f64,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Kind {
    store: &'static str,
    clients: u32,
}

/// A database with one table. Its name is also the namespace of that table.
enum Store {
    Postgres(Database, Box<Client>),
    #[cfg(feature = "mongodb")]
    Mongo(super::mongo::Mongo),
}

impl Benchmark for Exports {
    type Figures = Measured;

    const NAME: Name = Name { command: "exports", title: "Exports, and reads of exported objects" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let (Self(options), stores) = (self, Store::start_all(say).await?);
        let (mut exports, mut loads) = (Vec::new(), Vec::new());
        for started in &stores {
            let (store, took) = (started.name(), self.export(&gateways, started).await?);
            exports.push(Rate {
                store,
                rows_per_second: f64::from(options.objects) / took.as_secs_f64(),
            });
            say(format!("{store}: {} objects exported", options.objects));
            for clients in options.clients.iter().copied() {
                loads.push(Rounds::new(
                    Kind { store, clients },
                    format!("{store}, {clients} at once"),
                ));
            }
        }

        in_rounds(options.repeats.rounds, async |round| {
            for rounds in &mut loads {
                self.read(&gateways, rounds.kind, WARM_UP).await;
                rounds.add(self.read(&gateways, rounds.kind, options.repeats.lasting()).await);
            }
            say(format!("round {round} of {}", options.repeats.rounds));
            Ok(())
        })
        .await?;
        Ok(Measured { exports, reads: rounds::Measured::new(&loads) })
    }
}

impl Exports {
    /// Writes the objects while the engines lack the address of the store. Returns the time from when they
    /// get it, until the store has all objects.
    async fn export(&self, gateways: &Gateways, store: &Store) -> anyhow::Result<Duration> {
        let (name, objects) = (store.name(), self.0.objects);
        let secret = format!("{name}.{STORE_SECRET}");
        let connect = Request::set_secret(&secret, store.address());
        gateways.ask(&connect).await?;
        let query = DeployQuery { namespace: Some(name.to_owned()), ..DeployQuery::default() };
        let deploy = Request::deploy(own_binary()?, &query).env(&format!("{STORED_ENV}={RELAXED}"));
        gateways.send_deployment(deploy).await?;
        store.delay_commits(self.0.commit_ms).await?;

        gateways.ask(&Request::set_secret(&secret, "nowhere")).await?;
        sleep(SETTLED_AFTER).await;
        let mut written = 0;
        for first in (0..objects).step_by(WRITTEN_AT_ONCE as usize) {
            let objects = (first..objects.min(first + WRITTEN_AT_ONCE)).map(object).collect();
            let write = Request::write(&format!("{name}/{RELAXED}"), &Batch { objects });
            written = gateways.ask(&write).await?.cursor;
        }
        let is_safe =
            || async { Ok(gateways.ask(&Request::status()).await?.safe_point >= written) };
        until("the safe point", is_safe).await?;
        sleep(SETTLED_AFTER).await;

        gateways.ask(&connect).await?;
        let began = Instant::now();
        until("the export", || async { Ok(store.floor().await?.cast_unsigned() >= written) })
            .await?;
        Ok(began.elapsed())
    }

    async fn read(&self, gateways: &Arc<Gateways>, kind: Kind, lasting: Duration) -> Calls {
        let (gateways, objects) = (Arc::clone(gateways), self.0.objects);
        let read = move |client: u32, number: u64| {
            let drawn = random_from(u64::from(client) << 40 | number) as u32 % objects;
            let (gateways, Object { key, value }) = (Arc::clone(&gateways), object(drawn));
            async move {
                let found =
                    gateways.ask(&Request::get(&format!("{}/{RELAXED}", kind.store), &key)).await?;
                anyhow::ensure!(value.is_some_and(|value| value == found), "a value has changed");
                Ok(())
            }
        };
        closed_loop(kind.clients, lasting, read).await
    }
}

fn object(number: u32) -> Object {
    let key = format!("k{number:09}");
    Object { value: Some(key.repeat(20).into()), key: key.into() }
}

/// Waits until a condition holds.
pub(super) async fn until<F: Future<Output = anyhow::Result<bool>>>(
    what: &str,
    holds: impl Fn() -> F,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !holds().await? {
        anyhow::ensure!(began.elapsed() < WAIT_MAX, "waited in vain for {what}");
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}

impl Store {
    async fn start_all(say: &(dyn Fn(String) + Send + Sync)) -> anyhow::Result<Vec<Self>> {
        let database = Database::start().await?;
        let (client, connection) = tokio_postgres::connect(&database.address(), NoTls).await?;
        tokio::spawn(connection);
        let postgres = Self::Postgres(database, Box::new(client));

        #[cfg(feature = "mongodb")]
        if super::find_program("mongod").is_some() {
            return Ok(vec![postgres, Self::Mongo(super::mongo::Mongo::start().await?)]);
        }
        say("MongoDB is left out: it needs `mongod`, and a build with `--features mongodb`"
            .to_owned());
        Ok(vec![postgres])
    }

    const fn name(&self) -> &'static str {
        match self {
            Self::Postgres(..) => "PostgreSQL",
            #[cfg(feature = "mongodb")]
            Self::Mongo(_) => "MongoDB",
        }
    }

    fn address(&self) -> String {
        match self {
            Self::Postgres(database, _) => database.address(),
            #[cfg(feature = "mongodb")]
            Self::Mongo(mongo) => mongo.address.clone(),
        }
    }

    /// The position up to which the store has all writes.
    async fn floor(&self) -> anyhow::Result<i64> {
        match self {
            Self::Postgres(_, client) => Ok(client
                .query_typed_one("select min(floor) from halfmoon.tables", &[])
                .await?
                .try_get(0)?),
            #[cfg(feature = "mongodb")]
            Self::Mongo(mongo) => mongo.floor().await,
        }
    }

    async fn delay_commits(&self, delay_ms: u32) -> anyhow::Result<()> {
        if let (Self::Postgres(_, client), 1..) = (self, delay_ms) {
            let trigger = format!(
                "create function delay() returns trigger language plpgsql as \
                 $$ begin perform pg_sleep({delay_ms} / 1000.0); return null; end $$; \
                 create trigger delay after update of exports on halfmoon.tables \
                 for each row when (new.cluster <> '') execute function delay()"
            );
            client.batch_execute(&trigger).await?;
        }
        Ok(())
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |Load { kind, overall }: &Load<Kind>| {
            [kind.store.to_owned(), kind.clients.to_string()]
                .into_iter()
                .chain(overall.cells())
                .collect()
        };
        Table::new(&["reads from", "clients"], &COLUMNS, self.reads.loads.iter().map(row).collect())
            .with_rounds(self.reads.loads.iter().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        String::new()
    }

    fn summary(&self) -> Vec<String> {
        let rate =
            |it: &Rate| format!("{} gets {} rows a second.", it.store, digits(it.rows_per_second));
        let remarks = remarks(self.reads.loads.iter().map(|load| &load.overall));
        self.exports.iter().map(rate).chain(remarks).collect()
    }

    fn latencies(&self) -> &[Interval] {
        &self.reads.latencies
    }

    fn failed(&self) -> u64 {
        self.reads.loads.iter().map(|load| load.overall.failed).sum()
    }
}
