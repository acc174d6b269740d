//! The benchmark `peers`: compares Halfmoon's durable appends and calls of functions with those of other
//! systems that are installed on this machine. A *peer* is such a system. All systems get the same loads in
//! turn.

pub(crate) mod batches;
mod by_hand;
mod command;
pub(crate) mod connection;
mod figures;
mod quiet;
mod ranges;
mod restate;
pub(crate) mod server;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_cluster::settings::NodeSettings;
use halfmoon_cluster::{Gateways, wait_until_up};
use serde::{Serialize, Serializer};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::sync::Mutex;

use crate::apps::work::{BOOK_BYTES, Deployed, Values};
use crate::benchmark::Name;
use crate::cluster::UP_WITHIN;
use crate::demo::{Protocol, fresh_seed};
use crate::early_end::{self, in_parts};
use crate::floors::{floors, flushes};
use crate::functions::{Caller, Keys, Work};
use crate::load::{Arrivals, Calls, Schedule, closed_loop};
use crate::log_client::LogClient;
use crate::random::random_from;
use crate::rounds::{self, Repeats, Rounds};
pub use command::Arguments;
pub(crate) use command::{results, run};
use connection::Connection;
pub use figures::Measured;
use server::Server;

/// The names of the benchmark.
pub const NAME: Name = Name { command: "peers", title: "Compared with other systems" };
/// The name of this system in the figures.
const HALFMOON: &str = "Halfmoon";
/// An extra load of many small records. Only Halfmoon gets it.
const SMALL_RECORDS: Kind = Kind {
    work: Request::Append { bytes: 256 },
    clients: 128,
    offered_per_s: None,
    system: HALFMOON,
};

/// The kinds of calls. Each call has an idempotency key, so both systems keep its result durably.
const WORK: [Work; 5] = [
    Work { appends: 1, ..Work::NOTHING },
    Work { name: "1 update", function: "update", appends: 1, input: |seed, _| json!(seed) },
    Work::STEPS,
    Work { name: "10 writes", function: "ten_writes", appends: 1, input: |seed, _| json!(seed) },
    Work {
        name: "10 reads, 10 writes",
        function: "ten_reads_and_writes",
        appends: 1,
        input: |seed, _| json!(seed),
    },
];

/// The update of a value of some size. The size takes the place of the number of objects.
const SIZED_UPDATE: Work = Work {
    name: "update",
    function: "update_sized",
    appends: 1,
    input: |seed, bytes| json!([seed, bytes]),
};

/// The same for one object that all clients want.
const ONE_OBJECT: Work = Work { function: "update_one", ..SIZED_UPDATE };
/// Another system gets these numbers of clients for that, too. It may be faster with fewer.
const FEWER_CLIENTS: [u32; 4] = [1, 2, 4, 16];

/// The change of a word in a value of some size.
const RANGE: Work = Work { name: "range", function: "write_range", ..SIZED_UPDATE };
/// The sizes of the values in which only Halfmoon changes a word, too: a small one, and the largest one.
const OTHER_RANGE_BYTES: [u64; 2] = [128, 16 << 20];

/// How long each load lasts in the warm-up round, whose results are discarded.
const WARM_UP: Duration = Duration::from_millis(500);
/// The most calls that are under way at once on a schedule. `PostgreSQL` has a process for each.
const SCHEDULED_CLIENTS: u32 = 64;
/// The number of bare flushes in each round.
const BARE_FLUSHES: usize = 2000;

/// Options of the benchmark.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Systems to compare with; may be given several times [default: all that this machine has].
    #[arg(long, value_enum, value_delimiter = ',')]
    pub peer: Vec<Peer>,

    /// Compare only this kind of work [default: all].
    #[arg(long, value_enum)]
    pub only: Option<Subject>,

    /// Number of concurrent clients; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64],
        value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub clients: Vec<u32>,

    /// Size of a record in bytes.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub size: u32,

    /// Size of the value of a keyed update in bytes; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [100, 2200, 16_384],
        value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub value_bytes: Vec<u32>,

    /// Also start this many keyed updates a second, at random times; may be given several times.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rate: Vec<u32>,

    /// The ids that each system has before it gets batches of events.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(0..=1_000_000_000))]
    pub ids: u64,

    /// How often and for how long loads are measured.
    #[command(flatten)]
    pub repeats: Repeats,
}

/// Another system. Each one flushes its data before it acknowledges anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Peer {
    /// Streams and strings in an append-only file, flushed for each batch of commands.
    Redis,
    /// Rows that are inserted by prepared statements; keyed updates and large objects with two standbys.
    Postgres,
    /// Keys that are put through the JSON interface.
    Etcd,
    /// Messages of a `JetStream` stream in a file.
    Nats,
    /// Handlers in Rust, or else in Node.js.
    Restate,
}

/// The kind of a system, which decides what is compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Subject {
    /// The system keeps records. Appends are compared.
    Records,
    /// The system runs functions. Calls are compared.
    Functions,
    /// The system keeps values and idempotency keys on three disks. Updates of several sizes are compared.
    Updates,
    /// The system keeps large values. Changes of eight bytes are compared.
    Ranges,
    /// The system has transactions of thousands of objects. Batches of events are compared.
    Batches,
}

/// How a load differs from the others.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Kind {
    /// What each request does.
    work: Request,
    /// The number of clients at once.
    clients: u32,
    /// The requests that start in a second. `None`: each client sends its next request when it has the answer
    /// to the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    offered_per_s: Option<u32>,
    /// The name of the system.
    system: &'static str,
}

/// What a request does.
#[derive(Clone, Copy, Debug)]
enum Request {
    /// The request appends a record of this size.
    Append { bytes: u32 },
    /// The request calls the function that does this work.
    Call(Work),
    /// The request has an idempotency key, and replaces a value of this size.
    Update { bytes: u32 },
    /// The same, and all requests replace the same value.
    OneObject { bytes: u32 },
    /// The request changes eight bytes in a value of this size.
    Range { bytes: u64 },
    /// The request counts so many events in one transaction.
    Events { events: u32 },
}

/// A round of all loads.
#[derive(Clone, Copy)]
struct Round {
    /// The number of the round. Round 0 is the warm-up.
    number: u32,
    /// How long each load lasts.
    lasting: Duration,
}

impl Peer {
    const ALL: [Self; 5] = [Self::Redis, Self::Postgres, Self::Etcd, Self::Nats, Self::Restate];

    /// The name of the system in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Redis => "Redis",
            Self::Postgres => "PostgreSQL",
            Self::Etcd => "etcd",
            Self::Nats => "NATS JetStream",
            Self::Restate => "Restate",
        }
    }

    /// The command that installs the system.
    pub(crate) const fn install_command(self) -> &'static str {
        match self {
            Self::Redis => "apt install redis-server",
            Self::Postgres => "apt install postgresql",
            Self::Etcd => "apt install etcd-server",
            Self::Nats => "go install github.com/nats-io/nats-server/v2@latest",
            Self::Restate => {
                "npm install --ignore-scripts @restatedev/restate-server && cargo install --path \
                 bench/restate"
            }
        }
    }

    const fn subjects(self) -> &'static [Subject] {
        match self {
            Self::Restate => &[Subject::Functions],
            Self::Postgres => {
                &[Subject::Records, Subject::Updates, Subject::Ranges, Subject::Batches]
            }
            Self::Redis => &[Subject::Records, Subject::Ranges],
            Self::Etcd | Self::Nats => &[Subject::Records],
        }
    }
}

impl Options {
    /// Whether any system of this subject is to be measured.
    #[must_use]
    pub fn wants(&self, subject: Subject) -> bool {
        let has_peer = self.peer.iter().any(|peer| peer.subjects().contains(&subject));
        (has_peer || self.peer.is_empty()) && self.only.is_none_or(|only| only == subject)
    }

    /// Lists the loads: one for each request, each number of clients or rate, and each system. Halfmoon
    /// comes before the other systems.
    fn loads(&self, requests: &[Request], servers: &Servers) -> Vec<Kind> {
        let mut loads = Vec::new();
        for work in requests.iter().copied() {
            let rates = self.rate.iter().filter(|_| matches!(work, Request::Update { .. }));
            let in_turn = self.clients.iter().map(|clients| (*clients, None));
            let scheduled = rates.map(|rate| (SCHEDULED_CLIENTS, Some(*rate)));
            for (clients, offered_per_s) in in_turn.chain(scheduled) {
                let own = Kind { work, clients, offered_per_s, system: HALFMOON };
                loads.push(own);
                for servers in servers.running.chunk_by(|one, next| one.peer == next.peer) {
                    loads.push(Kind { system: servers[0].peer.name(), ..own });
                }
            }
        }
        loads
    }

    /// The loads on one object: the most clients for Halfmoon, and up to that many for the other system.
    fn loads_on_one_object(&self, servers: &Servers) -> Vec<Kind> {
        let clients = self.clients.iter().copied().max().filter(|clients| *clients > 1);
        let Some((clients, &bytes)) = clients.zip(self.value_bytes.iter().min()) else {
            return Vec::new();
        };
        let own = Kind {
            work: Request::OneObject { bytes },
            clients,
            offered_per_s: None,
            system: HALFMOON,
        };
        let counts = FEWER_CLIENTS.into_iter().filter(|fewer| *fewer < clients).chain([clients]);
        let system = servers.running.first().map(|server| server.peer.name());
        let others = counts.filter_map(|clients| Some(Kind { clients, system: system?, ..own }));
        [own].into_iter().chain(others).collect()
    }
}

impl Kind {
    /// The schedule of one round, if the load has one.
    fn schedule(self, lasting: Duration) -> Option<Schedule> {
        let even = Schedule::round(lasting, self.offered_per_s?.into());
        Some(Schedule { arrivals: Arrivals::Poisson, in_flight_max: self.clients as usize, ..even })
    }

    /// How many requests there are, in words.
    fn amount(self) -> String {
        match self.offered_per_s {
            Some(rate) => format!("{rate} a second"),
            None => format!("{} at once", self.clients),
        }
    }
}

impl Request {
    fn name(self) -> String {
        match self {
            Self::Append { bytes } => format!("append {bytes} bytes"),
            Self::Call(work) => format!("call: {}", work.name),
            Self::Update { bytes } => format!("keyed update of {bytes} bytes"),
            Self::OneObject { .. } => "keyed update of one object".to_owned(),
            Self::Events { events } => format!("batch of {events} events"),
            Self::Range { bytes } if bytes < 1 << 20 => format!("change 8 of {bytes} bytes"),
            Self::Range { bytes } => format!("change 8 bytes of {} MiB", bytes >> 20),
        }
    }
}

impl Serialize for Request {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.name())
    }
}

/// Measures durable appends. `settings` are the settings of the cluster's nodes. The data of the other
/// systems goes into `directory`. `say` gets a line of progress now and then.
pub fn appends(
    options: &Options,
    settings: &NodeSettings,
    log: &mut LogClient,
    directory: &Path,
    say: &dyn Fn(String),
) -> anyhow::Result<Measured> {
    let runtime = runtime()?;
    std::fs::create_dir_all(directory)?;
    let servers = Servers::start(options, Subject::Records, &runtime, directory, say)?;

    let mut loads = options.loads(&[Request::Append { bytes: options.size }], &servers);
    loads.push(SMALL_RECORDS);
    measure(options, (settings, directory), loads, servers, &runtime, say, |load, round| {
        let Request::Append { bytes } = load.work else {
            anyhow::bail!("the benchmark of appends cannot call functions")
        };
        log.peak(load.clients as usize, bytes as usize, round.lasting)
    })
}

/// Measures calls of functions. The other arguments mean the same as for [`appends`].
pub fn calls(
    options: &Options,
    subject: Subject,
    settings: &NodeSettings,
    gateways: Arc<Gateways>,
    directory: &Path,
    say: &(dyn Fn(String) + Send + Sync),
) -> anyhow::Result<Measured> {
    let runtime = runtime()?;
    let deployed = runtime.block_on(async {
        wait_until_up(&gateways, UP_WITHIN).await?;
        Deployed::new(gateways, &[Protocol::HalfmoonRead], Values::USUAL, say).await
    })?;

    let servers = Servers::start(options, subject, &runtime, directory, say)?;
    let requests = match subject {
        Subject::Updates => {
            options.value_bytes.iter().map(|&bytes| Request::Update { bytes }).collect()
        }
        Subject::Ranges => vec![Request::Range { bytes: BOOK_BYTES }],
        Subject::Batches => Vec::new(),
        Subject::Functions | Subject::Records => WORK.map(Request::Call).to_vec(),
    };
    let mut loads = options.loads(&requests, &servers);
    if subject == Subject::Updates {
        loads.extend(options.loads_on_one_object(&servers));
    }
    if subject == Subject::Batches {
        runtime.block_on(batches::fill(&deployed, options.ids))?;
        let other = servers.running.first().map(|server| server.peer.name());
        loads = batches::loads(other, options.clients.iter().copied().max().unwrap_or(0));
    }
    if subject == Subject::Ranges {
        let alone = |work| Kind { work, clients: 1, offered_per_s: None, system: HALFMOON };
        loads.extend(OTHER_RANGE_BYTES.map(|bytes| alone(Request::Range { bytes })));
    }

    measure(options, (settings, directory), loads, servers, &runtime, say, |load, round| {
        let (work, bytes) = match load.work {
            Request::Call(work) => (work, 0),
            Request::Update { bytes } => (SIZED_UPDATE, bytes.into()),
            Request::OneObject { bytes } => (ONE_OBJECT, bytes.into()),
            Request::Range { bytes } => (RANGE, bytes),
            Request::Events { events } => (batches::WORK, events.into()),
            Request::Append { .. } => anyhow::bail!("the benchmark of calls cannot append records"),
        };
        // The ids of events take the place of keys.
        let keys = if subject == Subject::Batches { Keys::Without } else { Keys::With };
        let caller = Caller::new(&deployed, work, keys, bytes);
        Ok(match load.schedule(round.lasting) {
            Some(schedule) => runtime.block_on(caller.load_on(schedule, round.number)),
            None => runtime.block_on(caller.load(load.clients, round.lasting, round.number)),
        })
    })
}

fn runtime() -> anyhow::Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// The other systems.
struct Servers {
    /// A primary comes before its standbys.
    running: Vec<Server>,
    /// For each system that could not be started, the reason.
    missing: Vec<String>,
}

impl Servers {
    /// Starts the systems of this subject that the options select, if they are installed.
    fn start(
        options: &Options,
        subject: Subject,
        runtime: &Runtime,
        directory: &Path,
        say: &dyn Fn(String),
    ) -> anyhow::Result<Self> {
        let directory = std::path::absolute(directory)?;
        let is_wanted = |peer: &Peer| {
            let is_named = options.peer.is_empty() || options.peer.contains(peer);
            is_named && peer.subjects().contains(&subject)
        };

        let (mut running, mut missing) = (Vec::new(), Vec::new());
        for peer in Peer::ALL.into_iter().filter(is_wanted) {
            let name = peer.name();
            let started = runtime.block_on(async {
                match subject {
                    Subject::Updates => by_hand::start(&directory, &options.value_bytes).await,
                    Subject::Ranges => ranges::start(peer, &directory).await,
                    Subject::Batches => batches::start(&directory, options.ids).await,
                    Subject::Records | Subject::Functions => {
                        Ok(vec![Server::start(peer, &directory.join(name)).await?])
                    }
                }
            });
            match started {
                Ok(servers) => running.extend(servers),
                Err(why) => {
                    let command = peer.install_command();
                    let line = format!("{name} is not measured: {why:#}. To install it: {command}");
                    say(line.clone());
                    missing.push(line);
                }
            }
        }
        Ok(Self { running, missing })
    }
}

/// Measures all loads in turn, in several rounds, and the floors of the disk that has `directory`.
/// `load_halfmoon` runs a load on Halfmoon.
fn measure(
    options: &Options,
    (settings, directory): (&NodeSettings, &Path),
    loads: Vec<Kind>,
    servers: Servers,
    runtime: &Runtime,
    say: &dyn Fn(String),
    mut load_halfmoon: impl FnMut(Kind, Round) -> anyhow::Result<Calls>,
) -> anyhow::Result<Measured> {
    let Servers { running, missing } = servers;
    let mut all = Vec::new();
    for kind in loads {
        let name = format!("{}, {}, {}", kind.system, kind.work.name(), kind.amount());
        all.push(Rounds::new(kind, name));
    }
    let floors_before = floors(directory, Duration::ZERO, settings)?;
    let mut bare_flushes = Rounds::new((), "bare flush".to_owned());

    let (keep, mut was_busy) = (Duration::from_secs(settings.keep_results_s.into()), false);
    let mut run_round = |number| {
        let lasting = if number == 0 { WARM_UP } else { options.repeats.lasting() };
        let round = Round { number, lasting };
        let mut wait_for_quiet = || {
            was_busy = was_busy || number > 0 && !running.is_empty() && !quiet::wait();
        };
        for rounds in &mut all {
            early_end::check_interrupted()?;
            wait_for_quiet();
            let load = rounds.kind;
            let calls = match running.iter().find(|server| server.peer.name() == load.system) {
                None => load_halfmoon(load, round)?,
                Some(server) => runtime
                    .block_on(load_other(server, load, lasting, keep))
                    .context(load.system)?,
            };
            // The signal has also reached the servers.
            early_end::check_interrupted()?;
            if number > 0 {
                rounds.add(calls);
            }
        }
        if number > 0 {
            wait_for_quiet();
            bare_flushes.add(flush_in_turn(directory, settings)?);
            say(format!("round {number} of {}", options.repeats.rounds));
        }
        Ok(())
    };
    run_round(0)?;
    in_parts(1..=options.repeats.rounds, run_round)?;

    let rounds::Measured { loads, latencies } = rounds::Measured::new(&all);
    let has_restate = running.iter().any(|server| server.peer == Peer::Restate);
    let restate_handlers = has_restate.then(restate::language);
    let floors = floors_before.between(floors(directory, Duration::ZERO, settings)?);
    let (floor_ms, bare_flush) = (Some(floors.append_us() / 1e3), Some(bare_flushes.overall()));
    Ok(Measured { loads, floor_ms, bare_flush, missing, restate_handlers, was_busy, latencies })
}

/// Makes one bare flush after the other, as a load.
fn flush_in_turn(directory: &Path, settings: &NodeSettings) -> anyhow::Result<Calls> {
    let mut calls = Calls::new();
    for time in flushes(directory, BARE_FLUSHES, Duration::ZERO, settings)? {
        calls.note(time, Ok(()));
        calls.elapsed += time;
    }
    Ok(calls)
}

/// Runs a load on another system. Each client has a connection of its own.
async fn load_other(
    server: &Server,
    load: Kind,
    lasting: Duration,
    keep: Duration,
) -> anyhow::Result<Calls> {
    match load.work {
        Request::Update { bytes } | Request::OneObject { bytes } => {
            return by_hand::load(server, bytes, (load, lasting), keep).await;
        }
        Request::Range { .. } => return ranges::load(server, load, lasting, keep).await,
        Request::Events { events } => {
            return batches::load(server, events, load.clients, lasting).await;
        }
        Request::Append { .. } | Request::Call(_) => {}
    }

    let mut connections = Vec::new();
    for _ in 0..load.clients {
        connections.push(Mutex::new(Connection::open(server.peer, &server.address).await?));
    }
    let connections: Arc<[_]> = connections.into();

    let record_bytes = if let Request::Append { bytes } = load.work { bytes } else { 0 };
    let record: Arc<[u8]> = vec![b'7'; record_bytes as usize].into();
    let seed = fresh_seed();

    let request = move |client: u32, number: u64| {
        let (connections, record) = (Arc::clone(&connections), Arc::clone(&record));
        async move {
            let mut connection = connections[client as usize].lock().await;
            let Request::Call(work) = load.work else { return connection.append(&record).await };
            connection
                .call(work.function, random_from(seed ^ u64::from(client) << 32 ^ number))
                .await
        }
    };
    Ok(closed_loop(load.clients, lasting, request).await)
}
