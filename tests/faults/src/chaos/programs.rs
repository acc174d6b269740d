//! The workload in which all features meet. Clients in two namespaces run random programs with every
//! operation, under every protocol, and compare each answer with a model. Their keys expire within seconds,
//! and are used again. Meanwhile, an operator switches tables, deploys, and restores backups, and
//! somebody imports objects. Two shops take orders whose effects are [outside] the cluster, and [readers]
//! follow two tables.

mod audit;
mod client;
mod draw;
mod greed;
mod importer;
mod model;
mod operator;
mod outside;
mod readers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_programs::{WAITS, has_value};

use super::driver::Driver;
use super::plan::Fault;
use super::stage::{Stage, Workload, lock};
use super::{Built, Options};
use client::Client;
use importer::Imports;
use model::Ledger;
use operator::Operator;
use outside::Outside;
use readers::Readers;

/// How long results are kept. A key is used again several times in a run, and yet lasts longer than most
/// faults.
const KEEP_RESULTS: Duration = Duration::from_secs(10);
/// The namespaces. Their clients have the same numbers, so they use the same keys of objects and of requests.
const NAMESPACES: [&str; 2] = ["north", "south"];
/// The number of clients in each namespace. The first one uses one key again and again.
const CLIENTS: u32 = 3;
/// The round trip between all nodes at which each kind of operation has to end.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(200);

/// What a run leaves out on this machine, and why.
pub(super) fn skipped(built: &Built) -> Option<String> {
    if !outside::has_postgres() {
        return Some("chaos, orders: no PostgreSQL here; install postgresql".to_owned());
    }
    let why =
        "chaos, orders in Python: no Python 3.11 or later with venv here; install python3-venv";
    built.bundle.is_none().then(|| why.to_owned())
}

/// A client, as far as other threads know it.
struct Account {
    namespace: &'static str,
    client: u32,
    ledger: Mutex<Ledger>,
}

/// The clients and the operator.
pub(super) struct Programs {
    seed: u64,
    /// `None`: the machine has no PostgreSQL.
    outside: Option<Outside>,
    /// The flags that the engines need for the world outside, also in a restored cluster.
    outside_flags: Vec<String>,
    /// The function binary.
    functions: Vec<u8>,
    /// The offset of the last byte of [`WAITS`] in the binary.
    waits_at: usize,
    accounts: Vec<Account>,
    imports: Imports,
    readers: Readers,
    /// All random numbers and UUIDs that programs have drawn.
    drawn: Mutex<BTreeSet<String>>,
    /// How often each thing has happened.
    counts: Mutex<BTreeMap<&'static str, u64>>,
}

impl Programs {
    /// Prepares the run of a cluster in the directory `data`.
    pub(super) fn new(
        seed: u64,
        options: &Options,
        built: &Built,
        data: &Path,
    ) -> anyhow::Result<Self> {
        let (mut outside, mut outside_flags) = (None, Vec::new());
        if outside::has_postgres() {
            let (orders, bundle) =
                (built.functions.with_file_name("orders"), built.bundle.as_deref());
            let lasting = Duration::from_secs(options.seconds);
            outside = Some(Outside::start(&orders, bundle, lasting)?);
            outside_flags = outside::settings(data, bundle.is_some())?;
        }

        let functions = std::fs::read(&built.functions).context("the functions are not built")?;
        anyhow::ensure!(!has_value(&functions), "a search would take the functions for a value");
        let waits = functions.windows(WAITS.len()).position(|bytes| bytes == WAITS);
        let waits_at = waits.context("these are other functions")? + WAITS.len() - 1;

        let mut accounts = Vec::new();
        for namespace in NAMESPACES {
            let account = |client| Account { namespace, client, ledger: Mutex::default() };
            accounts.extend((0..CLIENTS).map(account));
        }
        Ok(Self {
            seed,
            outside,
            outside_flags,
            functions,
            waits_at,
            accounts,
            imports: Imports::default(),
            readers: Readers::default(),
            drawn: Mutex::default(),
            counts: Mutex::default(),
        })
    }

    /// The flags that all nodes get.
    pub(super) fn settings(&self) -> Vec<String> {
        let keep_results = format!("--keep-results-s={}", KEEP_RESULTS.as_secs());
        [&[keep_results], &self.outside_flags[..]].concat()
    }

    /// Whether the programs of a namespace wait. Those of the other one are as if there were no waits.
    fn has_waits(namespace: &str) -> bool {
        namespace == NAMESPACES[0]
    }

    fn count(&self, what: &'static str) {
        *lock(&self.counts).entry(what).or_default() += 1;
    }

    /// Has all clients do something at once, and notes what they find wrong. `phase` seeds their programs.
    fn all_clients(
        &self,
        stage: &Stage,
        phase: u64,
        work: impl Fn(&mut Client<'_>) -> anyhow::Result<()> + Sync,
    ) {
        std::thread::scope(|scope| {
            for (index, account) in (0..).zip(&self.accounts) {
                let work = &work;
                scope.spawn(move || {
                    let seed = self.seed ^ (index << 48) ^ (phase << 56);
                    let verdict = work(&mut Client::new(self, stage, account, seed));
                    let Account { namespace, client, .. } = account;
                    stage.note(verdict.with_context(|| format!("client {client} of {namespace}")));
                });
            }
        });
    }
}

impl Workload for Programs {
    fn deploy(&self, stage: &Stage) -> anyhow::Result<()> {
        NAMESPACES.iter().try_for_each(|namespace| Operator::new(self, stage).deploy(namespace))?;
        self.readers.begin(self, stage)?;
        self.outside.as_ref().map_or(Ok(()), |outside| outside.deploy(stage))
    }

    fn run(&self, stage: &Stage) {
        std::thread::scope(|scope| {
            scope.spawn(|| Operator::new(self, stage).change_things());
            scope.spawn(|| stage.note(Operator::new(self, stage).make_backups()));
            if let Some(outside) = &self.outside {
                scope.spawn(|| outside.run(self, stage));
            }
            scope.spawn(|| stage.note(self.imports.run(self, stage)));
            scope.spawn(|| stage.note(self.readers.count(stage)));
            scope.spawn(|| stage.note(self.readers.run(self, stage)));
            self.all_clients(stage, 0, |client| client.run());
        });
    }

    /// Faults may keep a switch or a backup from succeeding, and they end too soon to show that a call would
    /// never end. So each of these is done once more here, where it has to succeed.
    fn judge(&self, stage: &Stage, driver: &mut Driver<'_>) -> anyhow::Result<()> {
        if let Some(outside) = &self.outside {
            outside.audit(stage);
        }

        let operator = Operator::new(self, stage);
        driver.during(Fault::far(LONG_ROUND_TRIP), |driver| {
            driver.supervise(|| {
                self.all_clients(stage, 1, |client| client.do_everything());
                Ok(())
            })
        })?;

        driver.supervise(|| {
            stage.note(operator.switch_all());
            stage.note(operator.back_up_and_restore());
            stage.note(audit::audit(self, stage, &stage.gateways, &audit::turns(self)));
            self.all_clients(stage, 2, |client| client.delete_everything());
            Ok(())
        })?;

        driver.during(Fault::KillAll, |_| Ok(()))?;
        driver.wait_until_ready()?;
        driver.supervise(|| {
            stage.note(audit::audit(self, stage, &stage.gateways, &audit::turns(self)));
            stage.note(self.readers.audit(self, stage));
            stage.note(self.imports.audit(stage));
            operator.wait_until_erased()
        })?;
        stage.note(driver.supervise(|| greed::check(self, stage)));

        if let Some(outside) = &self.outside {
            stage.note(outside.judge(self, stage, driver));
        }

        let counts = lock(&self.counts);
        let counts: Vec<String> = counts.iter().map(|(what, n)| format!("{what} {n}")).collect();
        println!("programs: {}", counts.join(", "));
        Ok(())
    }
}
