//! The world outside the cluster, and the shops whose [orders](halfmoon_programs::orders) reach it: a
//! provider of payments, a PostgreSQL, and a sender of webhooks. The clusters that are restored from backups
//! reach the same world, so they repeat what the first cluster has done there.

mod backlog;
mod bank;
mod calendar;
mod order;
#[expect(dead_code, reason = "the file is shared with other tests")]
#[path = "../../../../../ffi/postgres/src/tests/server.rs"]
mod postgres;
mod provider;
mod sagas;
mod sender;
mod shop;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_programs::orders::{CENTS, Step};

use super::Programs;
use super::draw::Dice;
use crate::chaos::driver::Driver;
use crate::chaos::net;
use crate::chaos::plan::Random;
use crate::chaos::stage::Stage;
use crate::gateways::Gateways;
use crate::run::must_run;
use bank::Bank;
use calendar::Calendar;
use order::{Effect, Order};
use provider::Provider;
use sagas::Sagas;
use shop::Shop;

/// Pause between two releases of the shop in Rust.
const RUST_RELEASE_EVERY: Duration = Duration::from_secs(8);
/// The same for the shop in Python. Its bundle is larger, and each engine has to unpack it.
const PYTHON_RELEASE_EVERY: Duration = Duration::from_secs(25);
/// The number of random orders of each shop that sleep through the last backup and release.
const SLEEPERS: usize = 4;
/// Prints the interpreter behind `python3`, which has packed the bundle.
const PRINT_RUNTIME: &str =
    "import sys; print('%s/bin/python3.%d' % (sys.base_prefix, sys.version_info[1]), end='')";

pub(super) struct Outside {
    provider: Provider,
    database: postgres::Server,
    calendar: Calendar,
    /// The shop in Rust, which also has the schedules, and the one in Python, if there is a bundle.
    shops: Vec<Shop>,
    sagas: Sagas,
    bank: Bank,
}

/// The names of the orders that were paid at some moment.
#[derive(Default)]
pub(super) struct Paid(BTreeSet<String>);

/// Whether this machine has PostgreSQL.
pub(super) fn has_postgres() -> bool {
    postgres::installed("initdb", "postgresql").is_some()
}

/// The flags that the engines of all clusters need. The first cluster is in the directory `data`.
pub(super) fn settings(data: &Path, has_bundle: bool) -> anyhow::Result<Vec<String>> {
    let mut flags = vec![format!("--secrets-key={}", data.join("secrets.key").display())];
    if has_bundle {
        let output = Command::new("python3").args(["-I", "-c", PRINT_RUNTIME]).output()?;
        flags.push(format!("--runtimes={}", String::from_utf8(output.stdout)?));
    }
    Ok(flags)
}

impl Outside {
    /// Starts the provider and the database, which ends with this thread. Faults will happen for `lasting`.
    pub(super) fn start(
        functions: &Path,
        bundle: Option<&Path>,
        lasting: Duration,
    ) -> anyhow::Result<Self> {
        must_run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        let mut database = postgres::Server::start().context("PostgreSQL is not installed")?;
        // No other machine reaches the network of the run.
        fs::write(database.directory.path().join("data/pg_hba.conf"), "host all all all trust")?;
        database.restart(&["listen_addresses=0.0.0.0"]);
        database.sql("create table bookings (name text not null, cents bigint not null)");

        let calendar = Calendar::new(lasting)?;
        let variables = vec![calendar.variable()];
        let mut shops = vec![Shop::new("rust", functions, variables, RUST_RELEASE_EVERY)?];
        if let Some(bundle) = bundle {
            shops.push(Shop::new("python", bundle, Vec::new(), PYTHON_RELEASE_EVERY)?);
        }
        Ok(Self {
            provider: Provider::start()?,
            database,
            calendar,
            shops,
            sagas: Sagas::default(),
            bank: Bank::new(functions)?,
        })
    }

    /// Sets the secrets, and deploys the shops.
    pub(super) fn deploy(&self, stage: &Stage) -> anyhow::Result<()> {
        let database = format!("postgres://postgres@{}:{}/postgres", net::HOST, self.database.port);
        let provider = format!("{}:{}", net::HOST, self.provider.port);
        let secrets =
            [("database", &*database), ("provider", &*provider), ("signature", sender::SIGNATURE)];

        for shop in &self.shops {
            for (name, value) in secrets {
                let name = format!("{}.{name}", shop.namespace);
                let request = Request::set_secret(&name, value.to_owned());
                Stage::insist_in_calm(|| Ok(stage.gateways.ask(&request)?))?;
            }
            Stage::insist_in_calm(|| shop.release(stage))?;
        }
        self.calendar.note_plans(stage)
    }

    /// Places and pays orders, and makes releases, until the faults are over.
    pub(super) fn run(&self, programs: &Programs, stage: &Stage) {
        std::thread::scope(|scope| {
            let dice = Dice(Random(programs.seed.rotate_left(32)));
            scope.spawn(|| stage.note(self.sagas.run(programs, stage, dice)));
            scope.spawn(|| self.bank.shop.keep_releasing(programs, stage));
            let dice = Dice(Random(programs.seed.rotate_left(24)));
            scope.spawn(|| stage.note(self.bank.run(programs, stage, dice)));
            for (index, shop) in (1..).zip(&self.shops) {
                let dice = Dice(Random(programs.seed ^ (index << 40)));
                scope.spawn(move || stage.note(shop.trade(programs, stage, dice)));
                scope.spawn(|| shop.keep_releasing(programs, stage));
            }
        });
    }

    pub(super) fn paid(&self) -> Paid {
        Paid(self.shops.iter().flat_map(Shop::paid).collect())
    }

    /// Lets the orders in a restored cluster go on. Its backup has begun when some were `paid`.
    pub(super) fn go_on_in(
        &self,
        stage: &Stage,
        restored: &Gateways,
        Paid(paid): &Paid,
    ) -> anyhow::Result<()> {
        for shop in &self.shops {
            for order in shop.orders().iter().filter(|order| !paid.contains(&order.name)) {
                sender::deliver(stage, restored, shop.namespace, &order.name)?;
            }
        }
        self.calendar.check_none_twice(stage, restored)
    }

    /// Lets orders sleep while `meanwhile` runs, and through a release. Then they end, and each of their
    /// functions must have run the release that is meant for it.
    pub(super) fn sleep_through<T>(
        &self,
        programs: &Programs,
        stage: &Stage,
        meanwhile: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut dice = Dice(Random(programs.seed.rotate_left(16)));
        let mut asleep = Vec::new();
        for shop in &self.shops {
            let release = stage.insist(|| shop.release(stage))?;
            let random = (0..SLEEPERS).map(|_| order::draw(&mut dice));
            let all = random.chain([order::every_kind()]);
            asleep.push((shop, release, shop.put_to_sleep(stage, all.collect())?));
        }

        let result = meanwhile();
        let mut expected = Vec::new();
        for (shop, old, orders) in asleep {
            let new = stage.insist(|| shop.release(stage))?;
            for order in orders {
                shop.pay(programs, stage, &order)?;
                expected.extend(order.effects(old, new));
            }
        }

        stage.insist(|| stage.gateways.check_all_ended())?;
        let charges = self.provider.charges();
        let wrong = expected.iter().filter_map(|Effect { name, release, .. }| {
            let other = charges.iter().find(|it| it.name == *name && it.release != *release)?;
            Some(format!("{name} by release {}, and not {release}", other.release))
        });
        note_any(stage, "steps were made by a wrong release", wrong);
        stage.print("orders have slept through a release");
        result
    }

    /// Checks what happens only in a cluster without faults. This changes the time of the cluster.
    pub(super) fn judge(
        &self,
        programs: &Programs,
        stage: &Stage,
        driver: &mut Driver<'_>,
    ) -> anyhow::Result<()> {
        self.audit(stage);
        println!("provider: {} requests", self.provider.requests());
        backlog::check(self, programs, stage, driver)?;
        self.calendar.judge(stage, driver, &self.shops[0])
    }

    /// Checks that each step of each order has had its effect once, and that nothing else has.
    pub(super) fn audit(&self, stage: &Stage) {
        let orders: Vec<Order> = self.shops.iter().flat_map(Shop::orders).collect();
        let effects: Vec<Effect> = orders.iter().flat_map(|order| order.effects(0, 0)).collect();
        let names =
            |step: Step| effects.iter().filter(move |it| it.step == step).map(|it| &*it.name);

        // The provider acts once for each key, as long as the requests with that key agree.
        let charges = self.provider.charges();
        let taken: BTreeSet<_> = charges.iter().map(|it| (&it.key, &*it.name, it.cents)).collect();
        let keys = group(taken.iter().map(|(key, name, cents)| (key, (name, cents))));
        let ambiguous = keys.iter().filter(|(_, contents)| contents.len() > 1);
        note_any(stage, "keys have come with several contents", ambiguous);
        let taken = taken.iter().map(|(_, name, cents)| (*name, *cents));
        check_once(stage, "charges", names(Step::Charge), taken);

        let rows = self.database.sql("select name, cents from bookings");
        let rows = rows.lines().filter_map(|row| row.split_once('|'));
        let rows = rows.map(|(name, cents)| (name, cents.parse().unwrap_or(0)));
        check_once(stage, "SQL steps", names(Step::Book), rows);
        stage.print(&format!("{} orders with {} effects are audited", orders.len(), effects.len()));
        self.sagas.audit(stage, &self.provider);
        stage.note(self.bank.audit(stage));
    }
}

/// Compares the names of the steps that were ordered with the effects that were `found`, each with its price.
fn check_once<'a>(
    stage: &Stage,
    what: &str,
    ordered: impl Iterator<Item = &'a str>,
    found: impl Iterator<Item = (&'a str, u64)>,
) {
    let (ordered, found): (BTreeSet<_>, _) = (ordered.collect(), group(found));
    let lost = ordered.iter().filter(|name| !found.contains_key(*name));
    note_any(stage, &format!("{what} are lost"), lost);
    let stray = found.keys().filter(|name| !ordered.contains(*name));
    note_any(stage, &format!("{what} were never ordered"), stray);
    let doubled = found.iter().filter(|(_, prices)| prices.len() > 1);
    note_any(stage, &format!("{what} have taken effect several times"), doubled);
    let mixed = found.iter().filter(|(_, prices)| prices.iter().any(|cents| *cents != CENTS));
    note_any(stage, &format!("{what} have the price of a mix of releases"), mixed);
}

fn group<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}

/// Notes as wrong that there are such cases, if there are any.
fn note_any(stage: &Stage, what: &str, mut cases: impl Iterator<Item = impl Debug>) {
    if let Some(first) = cases.next() {
        stage.note_wrong(format!("{} {what}, such as {first:?}", cases.count() + 1));
    }
}
