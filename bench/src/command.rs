//! `halfmoon bench` on the command line.

use std::process::ExitCode;

use halfmoon_cluster::options::Common;

use crate::calls::FunctionBenchmark;
use crate::report::{self, Report, say};
use crate::{
    all, call, compare, contention, early_end, endless, failover, feeds, fill, functions, log, ops,
    overhead, peers, recovery, scale, steal, stores, switching, transport, travel,
};

/// The benchmarks.
#[derive(Debug, clap::Subcommand)]
pub enum Bench {
    /// Run the benchmarks log, functions, ops, overhead, switching, travel, recovery, failover, peers and
    /// scale, and write one report for all of them.
    ///
    /// With --cluster, only log and those that call functions run.
    All(all::Arguments),
    /// Latency of your own function on your cluster, and where its time goes. The calls have real effects.
    Call(call::Arguments),
    /// Compare the reports of two or more runs.
    Compare(compare::Arguments),
    /// Latency and rate of durable appends, beside the floor: the least time that this disk and network
    /// allow.
    Log(log::Arguments),
    /// How long clients wait when a node dies or hangs under load, and whether anything is lost or doubled.
    ///
    /// For sequencers and storage nodes, the load is appends to the log. For engines, it is reservations: the
    /// command measures how long other engines take to finish them.
    Failover(failover::Arguments),
    /// Calls per second while many clients change the same objects, and whether each call happens once.
    ///
    /// The clients change one counter. Then they place orders of five items, one of which is in all orders;
    /// each order starts a function in the background.
    Contention(contention::Arguments),
    /// Whether disks, memory and latency stay level under a mixed load while nodes are killed.
    ///
    /// The command also checks that each call happens once, and measures how soon the cluster answers after a
    /// restart.
    Endless(endless::Arguments),
    /// One-way delay, small messages per second and bandwidth between two processes, over each transport.
    ///
    /// Plain TCP sockets are measured in the same run, and perftest if it is installed.
    Transport(transport::Arguments),
    /// Calls per second and their latency over HTTP, for functions that do nothing, read, write, or record
    /// ten steps; and the tail of latencies under a light load.
    Functions(FunctionBenchmark<functions::Options>),
    /// How long each operation of a function takes under each protocol, and how many records it appends.
    Ops(FunctionBenchmark<ops::Options>),
    /// Latency of calls under each protocol, from functions that mostly write to functions that mostly read.
    Overhead(FunctionBenchmark<overhead::Options>),
    /// How well the system chooses the protocol of a table, and what a call notices when it switches.
    ///
    /// First the share of reads flips between 90 % and 10 %. Then the system's choice is compared with both
    /// protocols at several shares.
    Switching(FunctionBenchmark<switching::Options>),
    /// Latency of the demo's travel application at rising loads, up to the highest that the cluster can
    /// serve.
    Travel(FunctionBenchmark<travel::Options>),
    /// How long a call takes if its function crashes partway through, under each protocol.
    Recovery(FunctionBenchmark<recovery::Options>),
    /// How soon a reader of a feed hears of a commit, what many readers cost, and how fast one catches up.
    Feeds(FunctionBenchmark<feeds::Options>),
    /// Compare durable appends with Redis, PostgreSQL, etcd and NATS, and function calls with Restate.
    ///
    /// The command starts the systems that are installed on this machine, and says how to install the others.
    /// Each system runs with settings that flush data before it is acknowledged. All of them are measured in
    /// turn.
    Peers(peers::Arguments),
    /// How long a call with a SQL step takes, beside the plain transaction and an empty call; and what
    /// each protocol costs on an external table.
    ///
    /// The command starts PostgreSQL on this machine, or says how to install it. So the engines of --cluster
    /// have to be on this machine, too.
    Stores(FunctionBenchmark<stores::Options>),
    /// How many appends and updates clusters of other sizes could make, and what limits them first.
    ///
    /// The command measures what one append costs each node, and simulates the rest.
    Scale(scale::Arguments),
    /// Add made-up results to a stopped cluster on this machine.
    #[command(hide = true)]
    Fill(fill::Arguments),
}

impl Bench {
    /// Whether the benchmark measures a cluster that runs already.
    #[must_use]
    pub const fn uses_running_cluster(&self) -> bool {
        let running = match self {
            Self::Call(_) => return true,
            Self::All(arguments) => &arguments.running,
            Self::Log(arguments) => &arguments.running,
            Self::Functions(benchmark) => &benchmark.running,
            Self::Ops(benchmark) => &benchmark.running,
            Self::Overhead(benchmark) => &benchmark.running,
            Self::Switching(benchmark) => &benchmark.running,
            Self::Travel(benchmark) => &benchmark.running,
            Self::Recovery(benchmark) => &benchmark.running,
            Self::Feeds(benchmark) => &benchmark.running,
            Self::Stores(benchmark) => &benchmark.running,
            Self::Compare(_)
            | Self::Fill(_)
            | Self::Failover(_)
            | Self::Contention(_)
            | Self::Endless(_)
            | Self::Peers(_)
            | Self::Scale(_)
            | Self::Transport(_) => return false,
        };
        running.cluster.is_some()
    }

    /// The options of the report, if the benchmark can write one.
    const fn report(&self) -> Option<&Report> {
        Some(match self {
            Self::Call(arguments) => &arguments.report,
            Self::All(arguments) => &arguments.report,
            Self::Log(arguments) => &arguments.report,
            Self::Peers(arguments) => &arguments.report,
            Self::Scale(arguments) => &arguments.report,
            Self::Functions(benchmark) => &benchmark.report,
            Self::Ops(benchmark) => &benchmark.report,
            Self::Overhead(benchmark) => &benchmark.report,
            Self::Switching(benchmark) => &benchmark.report,
            Self::Travel(benchmark) => &benchmark.report,
            Self::Recovery(benchmark) => &benchmark.report,
            Self::Feeds(benchmark) => &benchmark.report,
            Self::Stores(benchmark) => &benchmark.report,
            Self::Compare(_)
            | Self::Fill(_)
            | Self::Failover(_)
            | Self::Contention(_)
            | Self::Endless(_)
            | Self::Transport(_) => return None,
        })
    }

    /// Runs the benchmark, and prints its results.
    pub fn run(&self, common: &Common) -> anyhow::Result<ExitCode> {
        self.report().and_then(|it| it.output.as_deref()).map(report::prepare).transpose()?;
        steal::watch();
        let code = match self {
            Self::Compare(arguments) => return compare::run(arguments),
            Self::Fill(arguments) => return fill::run(arguments),
            Self::Call(arguments) => call::run(arguments),
            Self::All(arguments) => all::run(arguments, common),
            Self::Log(arguments) => log::run(arguments, common),
            Self::Failover(arguments) => failover::run(arguments, common),
            Self::Contention(arguments) => contention::run(arguments, common),
            Self::Endless(arguments) => endless::run(arguments, common),
            Self::Peers(arguments) => peers::run(arguments, common),
            Self::Scale(arguments) => scale::run(arguments, common),
            Self::Stores(benchmark) => stores::run(benchmark, common),
            Self::Transport(arguments) => transport::run(arguments),
            Self::Functions(benchmark) => benchmark.run(common),
            Self::Ops(benchmark) => benchmark.run(common),
            Self::Overhead(benchmark) => benchmark.run(common),
            Self::Switching(benchmark) => benchmark.run(common),
            Self::Travel(benchmark) => benchmark.run(common),
            Self::Recovery(benchmark) => benchmark.run(common),
            Self::Feeds(benchmark) => benchmark.run(common),
        }?;

        if let Some(reason) = early_end::reason() {
            anyhow::bail!(reason);
        }
        if let Some(warning) = steal::warning() {
            say(format!("warning: {warning}"));
        }
        Ok(code)
    }
}
