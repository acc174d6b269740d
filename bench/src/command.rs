//! `halfmoon bench` on the command line.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use halfmoon_bench::{functions, operations, overhead, peers, recovery, scale, sweep, switching};
use halfmoon_cluster::paths;

use super::{Durability, NodeSettings, PollingName, STANDBYS, Trust};

#[derive(Debug, Subcommand)]
pub(crate) enum Bench {
    /// Run the benchmarks log, functions, ops, overhead, switching, travel, recovery, failover, peers and
    /// scale, and write one report for all of them.
    All(BenchAll),
    /// Compare the reports of two runs.
    Compare(BenchCompare),
    /// Latency and rate of durable appends, beside the floor: the least time that this disk and network
    /// allow.
    Log(BenchLog),
    /// How long clients wait when a node dies or hangs under load, and whether anything is lost or doubled.
    ///
    /// For sequencers and storage nodes, the load is appends to the log. For engines, it is reservations: the
    /// command measures how long other engines take to finish them.
    Failover(BenchFailover),
    /// Calls per second while many clients change the same objects, and whether each call happens once.
    ///
    /// The clients change one counter. Then they place orders of five items, one of which is in all orders;
    /// each order starts a function in the background.
    Contention(BenchContention),
    /// Whether disks, memory and latency stay level under a mixed load while nodes are killed.
    ///
    /// The command also checks that each call happens once, and measures how soon the cluster answers after a
    /// restart.
    Endless(BenchEndless),
    /// One-way delay, small messages per second and bandwidth between two processes, over each transport.
    ///
    /// Plain TCP sockets are measured in the same run, and perftest if it is installed.
    Transport(BenchTransport),
    /// Calls per second and their latency over HTTP, for functions that do nothing, read and write, or record
    /// ten steps.
    Functions(FunctionBenchmark<functions::Options>),
    /// How long each operation of a function takes under each protocol, and how many records it appends.
    Ops(FunctionBenchmark<operations::Options>),
    /// Latency of calls under each protocol, from functions that mostly write to functions that mostly read.
    Overhead(FunctionBenchmark<overhead::Options>),
    /// How well the system chooses the protocol of a table, and what a call notices when it switches.
    ///
    /// First the share of reads flips between 80 % and 20 %. Then the system's choice is compared with both
    /// protocols at several shares.
    Switching(FunctionBenchmark<switching::Options>),
    /// Latency of the demo's travel application at rising loads, up to the highest that the cluster can
    /// serve.
    Travel(FunctionBenchmark<sweep::Options>),
    /// How long a call takes if its function crashes partway through, under each protocol.
    Recovery(FunctionBenchmark<recovery::Options>),
    /// Compare durable appends with Redis, PostgreSQL, etcd and NATS, and function calls with Restate.
    ///
    /// The command starts the systems that are installed on this machine, and says how to install the others.
    /// Each system runs with settings that flush data before it is acknowledged. All of them are measured in
    /// turn.
    Peers(BenchPeers),
    /// How many appends clusters of other sizes could make, and what limits them first.
    ///
    /// The command measures what one append costs each node, and simulates the rest.
    Scale(BenchScale),
}

#[derive(Debug, Args)]
#[command(mut_arg("output", |output| output.default_value("halfmoon-report")))]
pub(crate) struct BenchAll {
    /// Measure in fewer and shorter rounds, in less than ten minutes.
    #[arg(long)]
    pub(crate) quick: bool,

    #[command(flatten)]
    pub(crate) report: Report,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

#[derive(Debug, Args)]
pub(crate) struct BenchCompare {
    /// The directory of the first report, or the JSON file in it.
    pub(crate) before: PathBuf,

    /// The directory of the second report, or the JSON file in it.
    pub(crate) after: PathBuf,

    /// Also show figures that differ by no more than the spread of the rounds.
    #[arg(long)]
    pub(crate) all: bool,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BenchScale {
    #[command(flatten)]
    pub(crate) options: scale::Options,

    #[command(flatten)]
    pub(crate) report: Report,

    /// Directory for the cluster's data [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

/// The output of a benchmark.
#[derive(Debug, Args)]
pub(crate) struct Report {
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// Write a report into this directory: a page with plots, the figures as CSV and JSON, and all latencies
    /// as an HdrHistogram log.
    #[arg(long, value_name = "DIRECTORY", value_parser = paths::path())]
    pub(crate) output: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct BenchPeers {
    #[command(flatten)]
    pub(crate) options: peers::Options,

    #[command(flatten)]
    pub(crate) report: Report,

    /// Directory for the data of all systems [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

/// A benchmark that calls functions, on a new cluster or on one that runs already.
#[derive(Debug, Args)]
pub(crate) struct FunctionBenchmark<Options: Args> {
    #[command(flatten)]
    pub(crate) options: Options,

    #[command(flatten)]
    pub(crate) report: Report,

    /// Use a cluster that runs already, whose metadata is here: a directory, or
    /// `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]` [default: start one on this machine].
    #[arg(long, value_name = "META", value_parser = paths::meta(), conflicts_with = "data_dir")]
    pub(crate) cluster: Option<String>,

    #[command(flatten)]
    pub(crate) trust: Trust,

    /// Directory for the cluster's data [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

#[derive(Debug, Args)]
pub(crate) struct BenchContention {
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// Clients at once; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 8, 64, 256],
        value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(crate) clients: Vec<u32>,

    /// Seconds that each load lasts. There are two loads for each number of clients.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) seconds: u64,

    /// Let each load last one second.
    #[arg(long, conflicts_with = "seconds")]
    pub(crate) quick: bool,

    /// Directory for the cluster's data [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

// Kept results take disk space, and this benchmark waits for disk usage to stop growing. So results are only
// kept for a minute by default.
#[derive(Debug, Args)]
#[command(mut_arg("keep_results_s", |arg| arg.default_value("60")))]
pub(crate) struct BenchEndless {
    /// Print one JSON object, with all samples.
    #[arg(long)]
    pub(crate) json: bool,

    /// Minutes that a load lasts [default: 60; with --compare: 1].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) minutes: Option<u64>,

    /// Only compare the latency with and without garbage collection, on this many pairs of new clusters. No
    /// node is killed.
    #[arg(long, value_name = "PAIRS", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) compare: Option<u32>,

    /// Clients at once. Each sends the next call when it has the answer to the last one.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(crate) clients: u32,

    /// Directory for the cluster's data [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

#[derive(Debug, Args)]
pub(crate) struct BenchTransport {
    /// Transports to measure; may be given several times.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [MeasuredTransport::All])]
    pub(crate) transport: Vec<MeasuredTransport>,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// The number of rounds. Each measures everything once.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,

    /// Round trips for each size in each round.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) pings: u32,

    /// Bytes of a message, up to 1 MiB; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [64, 1024, 16_384, 262_144, 1_048_576],
        value_parser = clap::value_parser!(u32).range(1..=1_048_576))]
    pub(crate) size: Vec<u32>,

    /// Be the other end of a measurement. The command starts itself with this option.
    #[arg(long, hide = true, value_enum)]
    pub(crate) peer: Option<PeerName>,

    /// How the other end waits for messages.
    #[arg(long, hide = true, value_enum, default_value_t = PollingName::Sleeping)]
    pub(crate) polling: PollingName,

    /// The processor that the other end runs on.
    #[arg(long, hide = true)]
    pub(crate) processor: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum MeasuredTransport {
    /// All that this machine has.
    All,
    /// Memory, within one process.
    Local,
    /// TCP.
    Tcp,
    /// RDMA.
    Rdma,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum PeerName {
    /// Plain sockets.
    Raw,
    /// Lanes over TCP.
    Tcp,
    /// Lanes over RDMA.
    Rdma,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct BenchLog {
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// Seconds per measurement.
    #[arg(long, default_value_t = 3)]
    pub(crate) seconds: u64,

    /// Bytes of a record's payload; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [256])]
    pub(crate) size: Vec<usize>,

    /// Appends in flight; may be given several times.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 128])]
    pub(crate) depth: Vec<usize>,

    /// What an acknowledgement means.
    #[arg(long, value_enum, default_value_t = Durability::Flush)]
    pub(crate) durability: Durability,

    /// Standby sequencers, which receive all records as well.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(STANDBYS))]
    pub(crate) standbys: u32,

    /// Directory for the cluster's data [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct BenchFailover {
    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,

    /// Number of nodes to kill, one after the other.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) runs: u32,

    /// Appends started per second, on a schedule [default: 10000]. With `--role engine`: reservations per
    /// second, at most [default: 150].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) rate: Option<u32>,

    /// Bytes of a record's payload. Not used with `--role engine`.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(16..=65_536))]
    pub(crate) size: u32,

    /// The role of the nodes to kill.
    #[arg(long, value_enum, default_value_t = VictimName::Sequencer)]
    pub(crate) role: VictimName,

    /// How to kill them.
    #[arg(long, visible_alias = "death", value_enum, default_value_t = DeathName::Kill)]
    pub(crate) how: DeathName,

    /// With `--role storage`: instead of killing nodes, remove the disk of one, and replace that node with a
    /// spare. This option measures the latency of appends before, during and after each step.
    #[arg(long, requires = "role")]
    pub(crate) replace: bool,

    /// With `--replace`: MiB of state that the new member has to copy.
    #[arg(long, default_value_t = 64, requires = "replace",
        value_parser = clap::value_parser!(u32).range(0..=65_536))]
    pub(crate) state_mib: u32,

    /// Standby sequencers.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(STANDBYS))]
    pub(crate) standbys: u32,

    /// Directory for the cluster's data [default: a temporary one in this directory].
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum VictimName {
    /// The active sequencer.
    Sequencer,
    /// One storage node after the other. Each is down for 1.5 s.
    Storage,
    /// One engine after the other, while functions run on it.
    Engine,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DeathName {
    /// With SIGKILL.
    Kill,
    /// With SIGSTOP. The node goes on once another one has taken over.
    Stop,
}
