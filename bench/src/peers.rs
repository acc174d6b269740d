//! The benchmark `peers`: compares Halfmoon's durable appends and calls of functions with those of other
//! systems that are installed on this machine. A *peer* is such a system. All systems get the same loads in
//! turn.

mod by_hand;
mod command;
pub(crate) mod connection;
mod quiet;
mod ranges;
mod restate;
pub(crate) mod server;

use std::collections::BTreeSet;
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
use crate::benchmark::{Figures, Name};
use crate::cluster::UP_WITHIN;
use crate::demo::{Protocol, fresh_seed};
use crate::floors::floors;
use crate::functions::{Caller, Keys, Work};
use crate::load::{Calls, closed_loop};
use crate::log_client::LogClient;
use crate::random::random_from;
use crate::report::page::{Table, digits};
use crate::report::plot::{Axis, Bar, Bars, Line, Plot, Point, Width};
use crate::rounds::{self, COLUMNS, Interval, Repeats, Rounds, remarks};
pub use command::Arguments;
pub(crate) use command::{results, run};
use connection::Connection;
use server::Server;

/// The names of the benchmark.
pub const NAME: Name = Name { command: "peers", title: "Compared with other systems" };
/// The name of this system in the figures.
const HALFMOON: &str = "Halfmoon";
/// An extra load of many small records. Only Halfmoon gets it.
const SMALL_RECORDS: Kind =
    Kind { work: Request::Append { bytes: 256 }, clients: 128, system: HALFMOON };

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

/// The change of a word of a large value.
const RANGE: Work =
    Work { name: "range", function: "write_range", appends: 1, input: |seed, _| json!(seed) };

/// How long each load lasts in the warm-up round, whose results are discarded.
const WARM_UP: Duration = Duration::from_millis(500);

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
}

/// The results: one for each kind of work, each number of clients and each system.
#[derive(Debug, Default, Serialize)]
pub struct Measured {
    /// All loads.
    pub loads: Vec<Load>,
    /// The least time that an append can take on this machine, in ms. See [`crate::floors`].
    pub floor_ms: Option<f64>,
    /// Systems that were not measured, and why.
    pub missing: Vec<String>,
    /// The language of Restate's handlers, if it was measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restate_handlers: Option<&'static str>,
    /// Whether a load may have begun while another system was still at work.
    #[serde(skip)]
    was_busy: bool,
    #[serde(skip)]
    latencies: Vec<Interval>,
}

/// The results for one load.
type Load = rounds::Load<Kind>;

/// How a load differs from the others. Each client sends its next request when it has the answer to the last
/// one.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Kind {
    /// What each request does.
    work: Request,
    /// The number of clients at once.
    clients: u32,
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
    /// The request changes eight bytes of a large value.
    Range,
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
            Self::Postgres => &[Subject::Records, Subject::Updates, Subject::Ranges],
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

    /// Lists the loads: one for each request, each number of clients and each system. Halfmoon comes before
    /// the other systems.
    fn loads(&self, requests: &[Request], servers: &Servers) -> Vec<Kind> {
        let mut loads = Vec::new();
        for work in requests.iter().copied() {
            for clients in self.clients.iter().copied() {
                loads.push(Kind { work, clients, system: HALFMOON });
                for servers in servers.running.chunk_by(|one, next| one.peer == next.peer) {
                    loads.push(Kind { work, clients, system: servers[0].peer.name() });
                }
            }
        }
        loads
    }
}

impl Request {
    fn name(self) -> String {
        match self {
            Self::Append { bytes } => format!("append {bytes} bytes"),
            Self::Call(work) => format!("call: {}", work.name),
            Self::Update { bytes } => format!("keyed update of {bytes} bytes"),
            Self::Range => format!("change 8 bytes of {} MiB", BOOK_BYTES >> 20),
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
    let floors_before = floors(directory, Duration::ZERO, settings)?;
    let servers = Servers::start(options, Subject::Records, &runtime, directory, say)?;

    let mut loads = options.loads(&[Request::Append { bytes: options.size }], &servers);
    loads.push(SMALL_RECORDS);
    let mut measured = measure(options, settings, loads, servers, &runtime, say, |load, round| {
        let Request::Append { bytes } = load.work else {
            anyhow::bail!("the benchmark of appends cannot call functions")
        };
        log.peak(load.clients as usize, bytes as usize, round.lasting)
    })?;

    let floors = floors_before.between(floors(directory, Duration::ZERO, settings)?);
    measured.floor_ms = Some(floors.append_us() / 1e3);
    Ok(measured)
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
        Subject::Ranges => vec![Request::Range],
        Subject::Functions | Subject::Records => WORK.map(Request::Call).to_vec(),
    };
    let loads = options.loads(&requests, &servers);

    let floors_before = floors(directory, Duration::ZERO, settings)?;
    let mut measured = measure(options, settings, loads, servers, &runtime, say, |load, round| {
        let (work, bytes) = match load.work {
            Request::Call(work) => (work, 0),
            Request::Update { bytes } => (SIZED_UPDATE, bytes),
            Request::Range => (RANGE, 0),
            Request::Append { .. } => anyhow::bail!("the benchmark of calls cannot append records"),
        };
        let calls = Caller::new(&deployed, work, Keys::With, bytes.into()).load(
            load.clients,
            round.lasting,
            round.number,
        );
        Ok(runtime.block_on(calls))
    })?;

    let floors = floors_before.between(floors(directory, Duration::ZERO, settings)?);
    measured.floor_ms = Some(floors.append_us() / 1e3);
    Ok(measured)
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

/// Measures all loads in turn, in several rounds. `load_halfmoon` runs a load on Halfmoon.
fn measure(
    options: &Options,
    settings: &NodeSettings,
    loads: Vec<Kind>,
    servers: Servers,
    runtime: &Runtime,
    say: &dyn Fn(String),
    mut load_halfmoon: impl FnMut(Kind, Round) -> anyhow::Result<Calls>,
) -> anyhow::Result<Measured> {
    let Servers { running, missing } = servers;
    let mut all = Vec::new();
    for kind in loads {
        let Kind { work, clients, system } = kind;
        all.push(Rounds::new(kind, format!("{system}, {}, {clients} at once", work.name())));
    }

    let (keep, mut was_busy) = (Duration::from_secs(settings.keep_results_s.into()), false);
    for number in 0..=options.repeats.rounds {
        let lasting = if number == 0 { WARM_UP } else { options.repeats.lasting() };
        let round = Round { number, lasting };
        for rounds in &mut all {
            if number > 0 && !running.is_empty() && !was_busy {
                was_busy = !quiet::wait();
            }
            let load = rounds.kind;
            let calls = match running.iter().find(|server| server.peer.name() == load.system) {
                None => load_halfmoon(load, round)?,
                Some(server) => runtime
                    .block_on(load_other(server, load, lasting, keep))
                    .context(load.system)?,
            };
            if number > 0 {
                rounds.add(calls);
            }
        }
        if number > 0 {
            say(format!("round {number} of {}", options.repeats.rounds));
        }
    }

    let rounds::Measured { loads, latencies } = rounds::Measured::new(&all);
    let has_restate = running.iter().any(|server| server.peer == Peer::Restate);
    let restate_handlers = has_restate.then(restate::language);
    Ok(Measured { loads, floor_ms: None, missing, restate_handlers, was_busy, latencies })
}

/// Runs a load on another system. Each client has a connection of its own.
async fn load_other(
    server: &Server,
    load: Kind,
    lasting: Duration,
    keep: Duration,
) -> anyhow::Result<Calls> {
    match load.work {
        Request::Update { bytes } => {
            return by_hand::load(server, bytes, load.clients, lasting, keep).await;
        }
        Request::Range => return ranges::load(server, load.clients, lasting, keep).await,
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

impl Measured {
    /// Adds the results for another subject.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.loads.extend(other.loads);
        self.floor_ms = self.floor_ms.or(other.floor_ms);
        self.missing.retain(|line| !other.missing.contains(line));
        self.missing.extend(other.missing);
        self.restate_handlers = self.restate_handlers.or(other.restate_handlers);
        self.was_busy |= other.was_busy;
        self.latencies.extend(other.latencies);
        self
    }

    /// The floor of a load with one client: the least time in ms that the appends of a request can take on
    /// this machine.
    fn floor_of(&self, load: Kind) -> Option<f64> {
        let appends = match load.work {
            Request::Append { .. } | Request::Update { .. } | Request::Range => 1,
            Request::Call(work) => work.appends,
        };
        self.floor_ms.filter(|_| load.clients == 1).map(|append_ms| f64::from(appends) * append_ms)
    }

    /// Groups the loads that are compared with each other. The loads in a group differ only in the system.
    fn compared(&self) -> impl Iterator<Item = &[Load]> {
        self.loads.chunk_by(|one, next| {
            one.kind.clients == next.kind.clients && one.kind.work.name() == next.kind.work.name()
        })
    }

    /// Plots one load on all systems: latencies if there is one client, and rates otherwise.
    fn plot(&self, loads: &[Load]) -> String {
        let Kind { work, clients, .. } = loads[0].kind;
        let mut bars = Vec::new();
        for load @ Load { kind, .. } in loads {
            let (value, range) = figure_of(load);
            let is_highlighted = kind.system == HALFMOON;
            bars.push(Bar { name: kind.system.to_owned(), value, range, is_highlighted });
        }
        if let Some(floor_ms) = self.floor_of(loads[0].kind) {
            let range = [floor_ms; 2];
            bars.push(Bar {
                name: "floor".to_owned(),
                value: floor_ms,
                range,
                is_highlighted: false,
            });
        }

        let title = match clients {
            1 => format!("{}, one at a time, in ms", work.name()),
            _ => format!("{}, {clients} at once, per second", work.name()),
        };
        Bars { title: &title, bars, extends_to: 0.0 }.svg()
    }

    /// Plots the keyed updates of this many clients over their size.
    fn plot_sizes(&self, clients: u32) -> String {
        let mut lines = Vec::new();
        for system in [HALFMOON, Peer::Postgres.name()] {
            let point = |load: &Load| {
                let Request::Update { bytes } = load.kind.work else { return None };
                let (y, range) = figure_of(load);
                let is_wanted = (load.kind.system, load.kind.clients) == (system, clients);
                is_wanted.then_some(Point { x: bytes.into(), y, range })
            };
            let points: Vec<_> = self.loads.iter().filter_map(point).collect();
            lines.extend((!points.is_empty()).then(|| Line::new(system, points)));
        }

        let title = &format!("Keyed updates, {clients} at once");
        let y = Axis {
            name: if clients == 1 { "median, ms" } else { "per second" },
            ..Axis::default()
        };
        Plot { title, x: Axis::logarithmic("bytes of the value"), y, lines, width: Width::Half }
            .svg()
    }

    fn updates(&self) -> impl Iterator<Item = Kind> {
        self.loads
            .iter()
            .map(|load| load.kind)
            .filter(|kind| matches!(kind.work, Request::Update { .. }))
    }
}

/// The latency of a load with one client, or else its rate, each with its range.
const fn figure_of(Load { kind, overall }: &Load) -> (f64, [f64; 2]) {
    match kind.clients {
        1 => (overall.p50_ms, overall.p50_range_ms),
        _ => (overall.rate_per_s, overall.rate_range_per_s),
    }
}

/// Compares Halfmoon with the best other system: by latency if there is one client, and by rate otherwise.
fn compare_with_best(loads: &[Load]) -> Option<String> {
    let (own, others) = loads.split_first()?;
    let (work, clients) = (own.kind.work.name(), own.kind.clients);
    let own = &own.overall;

    let by_rate =
        |one: &&Load, other: &&Load| one.overall.rate_per_s.total_cmp(&other.overall.rate_per_s);
    let Some(best) = others.iter().max_by(by_rate) else {
        return Some(format!("{work}, {clients} at once: {} a second.", digits(own.rate_per_s)));
    };
    let (system, best) = (best.kind.system, &best.overall);

    let (figures, times_as_fast) = if clients == 1 {
        let (own_ms, best_ms) = (digits(own.p50_ms), digits(best.p50_ms));
        let figures = format!("one at a time: Halfmoon {own_ms} ms, {system} {best_ms} ms");
        (figures, best.p50_ms / own.p50_ms)
    } else {
        let (own_rate, best_rate) = (digits(own.rate_per_s), digits(best.rate_per_s));
        let figures =
            format!("{clients} at once, per second: Halfmoon {own_rate}, {system} {best_rate}");
        (figures, own.rate_per_s / best.rate_per_s)
    };

    let verdict = if times_as_fast < 1.0 {
        format!("{system} is {} times as fast", digits(1.0 / times_as_fast))
    } else {
        format!("Halfmoon is {} times as fast", digits(times_as_fast))
    };
    Some(format!("{work}, {figures}. {verdict}."))
}

impl Figures for Measured {
    fn table(&self) -> Table {
        let row = |load: &Load| {
            let Kind { work, clients, system } = load.kind;
            let keys = [work.name(), clients.to_string(), system.to_owned()];
            keys.into_iter().chain(load.overall.cells()).collect()
        };
        let rows = self.loads.iter().map(row).collect();
        Table::new(&["work", "clients", "system"], &COLUMNS, rows)
            .with_rounds(self.loads.iter().map(|load| &load.overall))
    }

    fn plots(&self) -> String {
        let mut plots = String::new();
        for loads in self.compared() {
            // There is nothing to compare if only Halfmoon got the load.
            if loads.len() > 1 && !matches!(loads[0].kind.work, Request::Update { .. }) {
                plots += &self.plot(loads);
            }
        }
        for clients in self.updates().map(|kind| kind.clients).collect::<BTreeSet<_>>() {
            plots += &self.plot_sizes(clients);
        }
        plots
    }

    fn summary(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.compared().filter_map(compare_with_best).collect();
        if let Some(floor_ms) = self.floor_ms {
            lines.push(format!(
                "Halfmoon keeps three copies of each record, and a system without standbys one. The floor \
                 is the least that an append with three copies can take here: three delays and one flush, \
                 {} ms.",
                digits(floor_ms)
            ));
        }

        for Load { kind, overall } in &self.loads {
            if kind.system == HALFMOON
                && matches!(kind.work, Request::Call(_))
                && let Some(floor_ms) = self.floor_of(*kind)
            {
                lines.push(format!(
                    "{}, one at a time, takes {} times the floor of its appends, {} ms.",
                    kind.work.name(),
                    digits(overall.p50_ms / floor_ms),
                    digits(floor_ms)
                ));
            }
        }

        lines.extend(self.restate_handlers.map(|language| {
            format!(
                "Each call has an idempotency key. Halfmoon's functions are async Rust, and Restate's \
                 handlers run in {language}."
            )
        }));
        let has_standbys = self.updates().any(|kind| kind.system != HALFMOON);
        lines.extend(has_standbys.then(|| by_hand::METHOD.to_owned()));
        let has_ranges = self.loads.iter().any(|load| matches!(load.kind.work, Request::Range));
        lines.extend(has_ranges.then(|| ranges::METHOD.to_owned()));
        lines.extend(self.was_busy.then(|| quiet::NOT_QUIET.to_owned()));
        lines.extend(self.missing.iter().cloned());
        lines.extend(remarks(self.loads.iter().map(|load| &load.overall)));
        lines
    }

    fn latencies(&self) -> &[Interval] {
        &self.latencies
    }

    fn failed(&self) -> u64 {
        self.loads.iter().map(|load| load.overall.failed).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rounds::Overall;

    fn load(work: Request, clients: u32, p50_ms: f64) -> Load {
        let overall = Overall {
            rate_per_s: 1.0,
            rate_range_per_s: [1.0; 2],
            p50_ms,
            p50_range_ms: [p50_ms; 2],
            p99_ms: p50_ms,
            calls: 1,
            ..Overall::default()
        };
        Load { kind: Kind { work, clients, system: HALFMOON }, overall }
    }

    #[test]
    fn the_floor_of_a_call_is_that_of_its_appends() {
        let [_, update, ten_steps, ..] = WORK.map(Request::Call);
        let loads = vec![
            load(Request::Append { bytes: 1024 }, 1, 0.4),
            load(update, 1, 0.7),
            load(ten_steps, 1, 5.0),
            load(ten_steps, 64, 9.0),
        ];
        let measured = Measured { loads, floor_ms: Some(0.25), ..Measured::default() };
        let floors: Vec<_> =
            measured.loads.iter().map(|load| measured.floor_of(load.kind)).collect();
        assert_eq!(floors, [Some(0.25), Some(0.25), Some(2.75), None]);
    }
}
