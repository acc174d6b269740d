//! The benchmark `stores`: what it costs that a transaction in PostgreSQL commits exactly once. Its second
//! part, on external tables, is in `overhead/stored.rs`. The third one compares their stores.
//!
//! The functions are a program of their own, `ffi/postgres/examples/accounts.rs`.

mod exports;
#[cfg(feature = "mongodb")]
mod mongo;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::functions::DeployQuery;
use halfmoon_cluster::options::Common;
use halfmoon_cluster::{Gateways, paths, returned};
use serde::Serialize;
use tokio::sync::Mutex;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, NoTls};

use self::exports::Exports;
use crate::benchmark::{Benchmark, Figures, Name};
use crate::calls::{FunctionBenchmark, measure};
use crate::demo::fresh_seed;
use crate::early_end::{in_parts, in_rounds};
use crate::load::{Calls, closed_loop};
use crate::overhead::stored::Sweep;
use crate::overhead::{self, Layout};
use crate::peers::Peer;
use crate::peers::connection::{Address, Socket};
use crate::peers::server::{Server, find_program};
use crate::report::page::{Table, digits};
use crate::report::plot::{Bar, Bars};
use crate::report::{publish, say};
use crate::rounds::{self, COLUMNS, Interval, Load, Repeats, Rounds, remarks};

const NAMESPACE: &str = "bench-stores";
const BUILD_COMMAND: &str = "cargo build --release -p halfmoon-postgres --example accounts";
/// The statement of the functions, up to its parameter.
const DEPOSIT: &str = "update accounts set cents = cents + 1 where id =";
const WORK: [Work; 4] = [Work::Floor, Work::Transaction, Work::EmptyCall, Work::Step];
/// Each load first runs this long without being measured. Workers and connections start only when they are
/// needed. And storage nodes fold the log once a second, so a load would pay for the one before it.
const WARM_UP: Duration = Duration::from_secs(1);
const CALL_WITHIN: Duration = Duration::from_secs(30);

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Measure only one of the parts.
    #[arg(long, value_enum)]
    only: Option<Part>,

    /// Percentage of operations on an external table that are reads; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [10, 30, 50, 70, 90],
        value_parser = clap::value_parser!(u32).range(0..=100))]
    reads: Vec<u32>,

    /// Calls on an external table that are started per second. Each has ten operations [default: 100, or
    /// fewer on a slow machine].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: Option<u32>,

    /// Objects of 200 bytes that are exported to each store.
    #[arg(long, default_value_t = 120_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    objects: u32,

    /// Delay in milliseconds that PostgreSQL adds to each commit of these exports.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=5000))]
    commit_ms: u32,

    /// Number of concurrent clients of SQL steps, and of exported objects; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64],
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    clients: Vec<u32>,

    #[command(flatten)]
    repeats: Repeats,

    /// The program with the functions [default: examples/accounts beside this command].
    #[arg(long, value_parser = paths::path())]
    program: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Part {
    /// SQL steps.
    Steps,
    /// External tables.
    Tables,
    /// Exports to PostgreSQL and to MongoDB, and reads from there.
    Exports,
}

/// The results: one for each number of clients and each kind of work.
pub type Measured = rounds::Measured<Kind>;

/// The parameters of one measured load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Kind {
    work: Work,
    clients: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Work {
    /// A client changes a row by itself, as cheaply as it can: over a bare socket, and without a parameter.
    Floor,
    /// A client changes the row by itself, with the driver and the statement of the function.
    Transaction,
    /// A function does nothing.
    EmptyCall,
    /// A function changes the row.
    Step,
}

impl Work {
    const fn name(self) -> &'static str {
        match self {
            Self::Floor => "floor: no driver, no parameter",
            Self::Transaction => "plain transaction",
            Self::EmptyCall => "empty keyed call",
            Self::Step => "keyed call with a SQL step",
        }
    }
}

/// Says what is missing before a cluster is started.
pub(crate) fn run(
    benchmark: &FunctionBenchmark<Options>,
    common: &Common,
) -> anyhow::Result<ExitCode> {
    let install = Peer::Postgres.install_command();
    find_program("initdb").with_context(|| format!("PostgreSQL is not installed: {install}"))?;

    let options = &benchmark.options;
    let [mut has_steps, has_tables, has_exports] = [Part::Steps, Part::Tables, Part::Exports]
        .map(|part| options.only.is_none_or(|only| only == part));
    if has_steps && let Err(missing) = options.program() {
        // An installed command has no such program. Its user still gets the other part.
        if !has_tables || options.program.is_some() || benchmark.running.cluster.is_some() {
            return Err(missing);
        }
        say(format!("SQL steps are left out: {missing}"));
        has_steps = false;
    }
    anyhow::ensure!(
        !(has_tables || has_exports) || benchmark.running.cluster.is_none(),
        "with --cluster, add `--only steps`: external tables would stay, and their database would not"
    );

    let (results, provenance) = benchmark.on_cluster(common, |cluster| {
        let parts =
            [(has_steps, Part::Steps), (has_tables, Part::Tables), (has_exports, Part::Exports)];
        in_parts(parts.into_iter().filter(|(is_wanted, _)| *is_wanted), |(_, part)| match part {
            Part::Steps => measure(options, Arc::clone(&cluster)),
            Part::Tables => measure(&options.sweep(), Arc::clone(&cluster)),
            Part::Exports => measure(&Exports(options.clone()), Arc::clone(&cluster)),
        })
    })?;
    publish("PostgreSQL", &results, &provenance, &benchmark.report)
}

impl Benchmark for Options {
    type Figures = Measured;

    const NAME: Name = Name { command: "stores", title: "SQL steps" };

    async fn run(
        &self,
        gateways: Arc<Gateways>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let database = Database::start().await?;
        let most_clients = self.clients.iter().copied().max().unwrap_or(1);
        let bank = Bank::open(gateways, &database, &self.program()?, most_clients).await?;
        self.measure(&bank, say).await
    }
}

impl Options {
    /// The calls are those of the paper.
    fn sweep(&self) -> Sweep {
        let (reads, rate, repeats) = (self.reads.clone(), self.rate, self.repeats);
        let (layout, store_us) = (Layout::Own, vec![0]);
        Sweep(overhead::Options { layout, reads, store_us, rate, operations: 10, repeats })
    }

    fn program(&self) -> anyhow::Result<PathBuf> {
        let beside = std::env::current_exe()?.with_file_name("examples/accounts");
        let program = self.program.clone().unwrap_or(beside);
        anyhow::ensure!(
            program.is_file(),
            "there is no program {}; build it in a clone of Halfmoon with `{BUILD_COMMAND}`, and name \
             it with --program if it is elsewhere",
            program.display()
        );
        Ok(program)
    }

    async fn measure(
        &self,
        bank: &Arc<Bank>,
        say: &(dyn Fn(String) + Send + Sync),
    ) -> anyhow::Result<Measured> {
        let mut loads = Vec::new();
        for clients in self.clients.iter().copied() {
            let name = |work: Work| format!("{}, {clients} at once", work.name());
            loads.extend(WORK.map(|work| Rounds::new(Kind { work, clients }, name(work))));
        }

        in_rounds(self.repeats.rounds, async |round| {
            for rounds in &mut loads {
                bank.load(rounds.kind, WARM_UP).await?;
                rounds.add(bank.load(rounds.kind, self.repeats.lasting()).await?);
            }
            say(format!("round {round} of {}", self.repeats.rounds));
            Ok(())
        })
        .await?;
        Ok(Measured::new(&loads))
    }
}

/// A PostgreSQL of this machine. It ends with this value.
pub(crate) struct Database {
    server: Server,
    _directory: Temporary,
}

impl Database {
    pub(crate) async fn start() -> anyhow::Result<Self> {
        // On many machines, /tmp is in memory, where a flush costs nothing.
        let name = format!("halfmoon-postgres-{}", std::process::id());
        let directory = Temporary(std::env::current_dir()?.join(name));
        let server = Server::start(Peer::Postgres, &directory.0)
            .await
            .with_context(|| format!("cannot start PostgreSQL in {}", directory.0.display()))?;
        Ok(Self { server, _directory: directory })
    }

    pub(crate) fn address(&self) -> String {
        let Address::Tcp(address) = self.server.address else {
            unreachable!("PostgreSQL has a port")
        };
        format!("postgres://postgres@{address}/postgres")
    }
}

/// A directory that is removed with this value.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).ok();
    }
}

/// A database in which each client has an account, and a cluster with functions for it.
struct Bank {
    gateways: Arc<Gateways>,
    /// For each client, a bare connection to the database, and one with a driver.
    sockets: Vec<Mutex<Socket>>,
    drivers: Vec<Client>,
}

impl Bank {
    async fn open(
        gateways: Arc<Gateways>,
        database: &Database,
        program: &Path,
        clients: u32,
    ) -> anyhow::Result<Arc<Self>> {
        let (mut sockets, mut drivers) = (Vec::new(), Vec::new());
        for _ in 0..clients {
            let mut socket = Socket::connect(&database.server.address).await?;
            socket.log_in().await?;
            sockets.push(Mutex::new(socket));

            let (driver, connection) = tokio_postgres::connect(&database.address(), NoTls).await?;
            tokio::spawn(connection);
            drivers.push(driver);
        }
        let create = format!(
            "create table accounts (id int primary key, cents bigint default 0); \
             insert into accounts select generate_series(0, {clients})"
        );
        sockets[0].get_mut().query(&create).await?;

        let query = DeployQuery { namespace: Some(NAMESPACE.to_owned()), ..DeployQuery::default() };
        gateways.deploy(&query, std::fs::read(program)?.into()).await?;
        let address = database.address();
        gateways.ask(&Request::set_secret(&format!("{NAMESPACE}.bank"), address)).await?;
        Ok(Arc::new(Self { gateways, sockets, drivers }))
    }

    /// Runs a load. Fails unless each of its deposits has happened once.
    async fn load(self: &Arc<Self>, kind: Kind, lasting: Duration) -> anyhow::Result<Calls> {
        self.sockets[0].lock().await.query("update accounts set cents = 0").await?;
        let (bank, load_id) = (Arc::clone(self), fresh_seed());
        let call = move |client: u32, number: u64| {
            let (bank, key) = (Arc::clone(&bank), format!("{load_id:x}-{client}-{number}"));
            async move { bank.request(kind.work, client, &key).await }
        };
        let calls = closed_loop(kind.clients, lasting, call).await;

        // A request that has failed may have happened, or may still happen.
        if calls.failed == 0 && kind.work != Work::EmptyCall {
            let audit = format!(
                "do $$ begin assert (select sum(cents) from accounts) = {}; end $$",
                calls.succeeded()
            );
            let audited = self.sockets[0].lock().await.query(&audit).await;
            audited.context("deposits were lost or doubled")?;
        }
        Ok(calls)
    }

    async fn request(&self, work: Work, client: u32, key: &str) -> anyhow::Result<()> {
        let function = match work {
            Work::Floor => {
                let mut socket = self.sockets[client as usize].lock().await;
                socket.query("begin").await?;
                socket.query(&format!("{DEPOSIT} {client} returning cents")).await?;
                return socket.query("commit").await;
            }
            Work::Transaction => {
                let (driver, account) = (&self.drivers[client as usize], client.cast_signed());
                driver.batch_execute("begin").await?;
                let deposit = format!("{DEPOSIT} $1 returning cents");
                driver.query_typed_one(&deposit, &[(&account, Type::INT4)]).await?;
                return Ok(driver.batch_execute("commit").await?);
            }
            Work::EmptyCall => format!("{NAMESPACE}.nothing"),
            Work::Step => format!("{NAMESPACE}.deposit"),
        };

        // A client keeps its engine, as it keeps its connection to the database.
        let engine = client as usize % self.gateways.cluster().engines();
        let gateway = self.gateways.client(engine).context("an engine is down")?;
        let call = Request::invoke(&function, client.to_string()).key(key).timeout(CALL_WITHIN);
        returned(gateway.ask(&call).await?).map(drop)
    }
}

impl Measured {
    /// The loads of each number of clients, in the order of [`WORK`].
    fn by_clients(&self) -> &[[Load<Kind>; WORK.len()]] {
        self.loads.as_chunks().0
    }
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |load: &Load<Kind>| {
            let keys = [load.kind.work.name().to_owned(), load.kind.clients.to_string()];
            keys.into_iter().chain(load.overall.cells()).collect()
        };
        Table::new(&["request", "clients"], &COLUMNS, self.loads.iter().map(row).collect())
            .with_rounds(self.loads.iter().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        let bar = |Load { kind, overall }: &Load<Kind>| Bar {
            name: kind.work.name().to_owned(),
            value: overall.p50_ms,
            range: overall.p50_range_ms,
            is_highlighted: kind.work == Work::Step,
        };
        let plot = |loads: &[Load<Kind>; WORK.len()]| {
            let title = format!("Median latency, {} at once, in ms", loads[0].kind.clients);
            Bars { title: &title, bars: loads.iter().map(bar).collect(), extends_to: 0.0 }.svg()
        };
        self.by_clients().iter().map(plot).collect()
    }

    fn summary(&self) -> Vec<String> {
        let compare = |[floor, transaction, empty_call, step]: &[Load<Kind>; WORK.len()]| {
            let [least_ms, parts_ms] =
                [floor, transaction].map(|load| load.overall.p50_ms + empty_call.overall.p50_ms);
            format!(
                "With {} at once, a call with a SQL step takes {} ms. That is {} times a plain \
                 transaction plus an empty keyed call, {} ms, and {} times the floor plus such a call.",
                step.kind.clients,
                digits(step.overall.p50_ms),
                digits(step.overall.p50_ms / parts_ms),
                digits(parts_ms),
                digits(step.overall.p50_ms / least_ms)
            )
        };
        let remarks = remarks(self.loads.iter().map(|load| &load.overall));
        self.by_clients().iter().map(compare).chain(remarks).collect()
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.loads.iter().map(|load| load.overall.failed).sum()
    }
}
