//! The command line. The doc comments of commands and options are also the text that `--help` shows.

mod backup;
mod cert;
mod doctor;
mod generate;
mod invocations;
mod node;
pub(crate) mod objects;
mod queues;
mod releases;
mod secret;
mod table;
mod tokens;
mod values;

use std::path::PathBuf;

pub(crate) use backup::{Backup, Recover, Restore, Wake};
pub(crate) use cert::{Cert, CertIssue, CertNew, CertRevoke, CertShow};
use clap::{Args, Parser, Subcommand, ValueEnum};
pub(crate) use doctor::Doctor;
pub(crate) use generate::Generate;
use halfmoon_bench::{Bench, demo};
pub(crate) use halfmoon_cluster::options::{Common, Durability, Run, STANDBYS, Trust};
use halfmoon_cluster::paths;
pub(crate) use halfmoon_cluster::settings::NodeSettings;
pub(crate) use invocations::{
    ChosenInvocations, Invocations, InvocationsCommand, InvocationsList, InvocationsShow, Logs,
    VersionName,
};
pub(crate) use node::{MemberChange, MetaTarget, Node, NodeForget};
pub(crate) use queues::Queues;
pub(crate) use releases::{Deploy, New, Rollback, Undeploy};
pub(crate) use secret::{Secret, SecretsOf};
pub(crate) use table::{Table, TableProtocol, TableSet, TableShow};
pub(crate) use tokens::{TokenAdd, TokenList, Tokens};
pub(crate) use values::refuse_empty;

/// Exactly-once stateful functions at the speed of the network and the disk.
///
/// Start with `halfmoon demo`, which kills parts of a cluster and shows that nothing is lost. Or make a
/// project with `halfmoon new`, run it with `halfmoon dev PROJECT`, and call it with `halfmoon invoke`.
#[derive(Debug, Parser)]
#[command(name = "halfmoon", version, long_version = long_version(), max_term_width = 100)]
#[command(mut_subcommands(values::take_negative_numbers))]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,

    #[command(flatten)]
    pub(crate) common: Common,
}

/// What `--version` prints: the release, and the lane versions that its nodes speak. Nodes of two releases
/// can talk with each other if they have a lane version in common.
fn long_version() -> String {
    format!("{}\nlanes {}", env!("CARGO_PKG_VERSION"), halfmoon_wire::Versions::OURS)
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run the travel application under four protocols while parts of the cluster are killed, and
    /// audit every effect.
    Demo(demo::Arguments),
    /// Run a whole cluster on this machine until Ctrl-C: two sequencers, three storage nodes, two engines.
    ///
    /// With a program, the command also builds and deploys it, and does so again at each saved change. It
    /// then shows the lines and errors of functions, and only the warnings of nodes.
    Dev(Dev),
    /// Found a cluster whose nodes will run on several machines. (`dev` founds its own.)
    ///
    /// The command writes the cluster into the metadata store, and starts nothing. After that, run `halfmoon
    /// run` on each machine. If the same cluster exists already, nothing changes, and the exit code is 0.
    Found(Found),
    /// Require certificates and tokens from now on, in a cluster that was founded without them.
    ///
    /// Stop all nodes first, because nodes with certificates do not talk to nodes that have none. Afterwards,
    /// a node that other machines can reach needs --tls-dir to start, and an engine also needs --tokens.
    Protect(Protect),
    /// Make certificates for nodes and users.
    #[command(subcommand)]
    Cert(Cert),
    /// Make a project with a function and a test.
    New(New),
    /// Deploy the functions of a native binary, or of a file, a project or a bundle of Python.
    Deploy(Deploy),
    /// List the versions that functions have, and those that are kept for a rollback.
    Versions(Target),
    /// Go back to an earlier version of a program, and remove the functions that it lacks.
    Rollback(Rollback),
    /// Remove functions. Calls that have begun go on, and tables stay.
    Undeploy(Undeploy),
    /// Set, list and remove the secrets that the functions of a namespace can read.
    #[command(subcommand)]
    Secret(Secret),
    /// Prepare a PostgreSQL database for the SQL steps of functions.
    #[command(subcommand)]
    Sql(Sql),
    /// Call a function and print its result.
    Invoke(Invoke),
    /// List invocations that run, fail or are parked; show, cancel, resume and retry them.
    Invocations(Invocations),
    /// Print what functions have logged or printed, from all engines.
    Logs(Logs),
    /// List the functions that can be called.
    Functions(Target),
    /// List the functions that run by themselves, with their next and their last run.
    Schedules(Target),
    /// List the queues, with the calls that run and wait in them.
    Queues(Queues),
    /// Read, write, export and import the objects of tables, or switch a table to another protocol.
    #[command(subcommand)]
    Table(Table),
    /// Show whether all is well, and what the cluster's nodes are doing. -v adds the lanes.
    Status(Target),
    /// List the cluster's nodes, add, remove or replace a storage node, or forget a node that is gone.
    #[command(subcommand)]
    Node(Node),
    /// Make, list and remove the tokens that requests to engines need.
    #[command(subcommand)]
    Token(Tokens),
    /// Show the settings, and where each comes from: flag, environment, file or default.
    Config(Config),
    /// Copy all data of a running cluster, in case its disks are lost.
    ///
    /// Calls go on meanwhile. The backup holds the cluster as it was at one moment, with everything that was
    /// acknowledged before the command began. Exit code 0: the backup is complete. An interrupted backup is
    /// never used.
    Backup(Backup),
    /// Found a new cluster from a backup.
    ///
    /// On one machine, this fills the data directory of `halfmoon dev`. On several machines, run it once for
    /// each storage node, with --node, --data-dir and --meta, and then start the nodes. If the command is
    /// interrupted, run it again.
    ///
    /// If the backup has unfinished calls or schedules, the cluster is paused: they would repeat their
    /// effects outside, and so wait for `halfmoon wake on`. New calls run.
    Restore(Restore),
    /// Bring a cluster back whose metadata store is lost, or most of whose storage nodes are lost or old.
    ///
    /// Start the storage nodes that are left. They report what they have, and the command says what may be
    /// lost. If that is nothing, it rebuilds the metadata. Otherwise it changes nothing without
    /// --accept-loss.
    Recover(Recover),
    /// Let the calls and schedules of a restored cluster go on.
    #[command(subcommand)]
    Wake(Wake),
    /// Check what a cluster has on its disks: logs, replicas, steps, state.
    ///
    /// Exit code 0: everything is sound. 1: there is a flaw that no crash explains, or something could not be
    /// checked. If a node is running, only its log is checked, not its state.
    Verify(Verify),
    /// Check whether this host is set up for RDMA, io_uring and durable writes, and say what to change.
    ///
    /// The command reads devices, limits and settings, uses an io_uring, and tries the disk. Exit code 0: no
    /// problem. 1: at least one problem. Notes are not problems. Run it as the nodes' user, and in their
    /// service or container, because limits differ.
    Doctor(Doctor),
    /// Run a benchmark.
    #[command(subcommand)]
    Bench(Bench),
    /// Write man pages, and completions for shells, as packages install them.
    Generate(Generate),
    /// Run one node of a cluster in the foreground. `dev` starts its nodes like this.
    Run(Run),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Sql {
    /// Print the statements that create the schema `halfmoon`. A function runs them itself if its user may.
    Schema,
}

impl Command {
    /// Whether the command runs nodes. It then logs information by default, and never waits for its log.
    pub(crate) const fn serves(&self) -> bool {
        matches!(self, Self::Run(_) | Self::Dev(_))
    }

    /// The log filter of the command and its nodes, unless the user chooses one.
    ///
    /// `dev` prints the lines of its program itself, once for all attempts. Engines then log only the lines
    /// that they cannot give to a function, because they do not keep those.
    pub(crate) fn default_log(&self) -> Option<&'static str> {
        let has_program = matches!(self, Self::Dev(dev) if dev.program.is_some());
        has_program.then_some("warn,function=off,worker=info,worker[{running}]=off")
    }

    /// Whether the command may connect to nodes or to the metadata store, and so needs the certificates in
    /// `--tls-dir`.
    pub(crate) const fn connects(&self) -> bool {
        !matches!(
            self,
            Self::Cert(_)
                | Self::Config(_)
                | Self::Doctor(_)
                | Self::Generate(_)
                | Self::New(_)
                | Self::Sql(_)
                | Self::Token(_)
                | Self::Verify(_)
        )
    }

    /// Whether the command puts a load on a cluster that runs already.
    pub(crate) const fn uses_running_cluster(&self) -> bool {
        matches!(self, Self::Demo(demo) if demo.uses_running_cluster())
            || matches!(self, Self::Bench(bench) if bench.uses_running_cluster())
    }

    /// Whether the command runs nodes of a cluster that is on this machine only.
    pub(crate) fn is_on_one_machine(&self) -> bool {
        let is_child = matches!(self, Self::Run(run) if run.one_machine);
        let may_start = matches!(self, Self::Demo(_) | Self::Bench(_) | Self::Dev(_));
        is_child || may_start && !self.uses_running_cluster()
    }

    /// The options that name the cluster, for the commands that work on its metadata store directly.
    pub(crate) fn meta_target_mut(&mut self) -> Option<&mut MetaTarget> {
        if let Self::Node(node) = self {
            return node.meta_target_mut();
        }
        if let Self::Backup(backup) = self {
            return Some(&mut backup.cluster);
        }
        if let Self::Protect(protect) = self {
            return Some(&mut protect.cluster);
        }
        if let Self::Wake(Wake::On(cluster)) = self {
            return Some(cluster);
        }
        None
    }

    /// The name of the node that the command runs, if it runs one.
    pub(crate) fn node(&self) -> Option<String> {
        let Self::Run(run) = self else { return None };
        let role = run.role.to_possible_value()?;
        Some(format!("{}-{}", role.get_name(), run.node))
    }
}

/// A cluster whose nodes are all on this machine.
#[derive(Debug, Clone, Args)]
pub(crate) struct LocalCluster {
    /// The directory for all state [default: $XDG_DATA_HOME/halfmoon/dev].
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    pub(crate) data_dir: Option<PathBuf>,

    /// The address of the cluster's metadata: a directory, or `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]`
    /// [default: DATA_DIR/meta]. It cannot be changed after the first start.
    #[arg(long, env = "HALFMOON_META", hide_env_values = true, value_parser = paths::meta())]
    pub(crate) meta: Option<String>,

    /// Number of engines. Each serves HTTP and runs functions.
    #[arg(long, default_value_t = 2, env = "HALFMOON_ENGINES",
        value_parser = clap::value_parser!(u32).range(ENGINES))]
    pub(crate) engines: u32,

    /// Number of standby sequencers. One of them takes over when the active sequencer dies or hangs.
    #[arg(long, default_value_t = 1, env = "HALFMOON_STANDBYS",
        value_parser = clap::value_parser!(u32).range(STANDBYS))]
    pub(crate) standbys: u32,

    /// Number of spare storage nodes, each of which can replace a lost one.
    #[arg(long, default_value_t = 0, env = "HALFMOON_SPARES",
        value_parser = clap::value_parser!(u32).range(SPARES))]
    pub(crate) spares: u32,

    /// When effects are acknowledged: once a majority of the storage nodes has flushed them, or once a
    /// majority has them in memory (faster, but lost if the power fails). This cannot be changed after the
    /// first start.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Durability::Flush,
        env = "HALFMOON_DURABILITY")]
    pub(crate) durability: Durability,

    #[command(flatten)]
    pub(crate) settings: NodeSettings,
}

/// How many engines a cluster on one machine may have.
pub(crate) const ENGINES: std::ops::RangeInclusive<i64> = 1..=16;
/// How many spare storage nodes a cluster on one machine may have.
pub(crate) const SPARES: std::ops::RangeInclusive<i64> = 0..=4;

/// The default HTTP port of the first engine.
pub(crate) const PORT: u16 = 8080;

#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// Directories of storage nodes [default: those of the cluster in --data-dir].
    pub(crate) nodes: Vec<PathBuf>,

    /// The directory with the state of a cluster on this machine [default: $XDG_DATA_HOME/halfmoon/dev].
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    pub(crate) data_dir: Option<PathBuf>,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// The program to keep deployed: a file of Python, a directory with pyproject.toml, Cargo.toml or
    /// CMakeLists.txt, or an executable or a bundle that you build yourself.
    #[arg(value_name = "FILE_OR_PROJECT", value_parser = paths::path())]
    pub(crate) program: Option<PathBuf>,

    /// An environment variable for the workers of the program; may be repeated.
    #[arg(long, value_name = "NAME=VALUE", requires = "program")]
    pub(crate) env: Vec<String>,

    #[command(flatten)]
    pub(crate) cluster: LocalCluster,

    /// HTTP port of the first engine. The others use the next ones. 0: any free ports.
    #[arg(long, default_value_t = PORT, env = "HALFMOON_PORT")]
    pub(crate) port: u16,

    /// Run all nodes as threads of this process, for debuggers and small machines.
    #[arg(long)]
    pub(crate) in_process: bool,

    #[command(flatten)]
    pub(crate) trust: Trust,
}

#[derive(Debug, Args)]
pub(crate) struct Found {
    /// The address of the cluster's metadata: `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]`, or a directory that
    /// all nodes share.
    #[arg(long, env = "HALFMOON_META", hide_env_values = true, value_parser = paths::meta())]
    pub(crate) meta: String,

    /// The numbers of the storage nodes that hold the log.
    #[arg(long, value_name = "NODE", value_delimiter = ',', default_values_t = [1, 2, 3])]
    pub(crate) members: Vec<u32>,

    /// When effects are acknowledged: once they are flushed on a quorum of disks, or once they are in the
    /// memory of a quorum of nodes (faster, but lost if the power fails). This cannot be changed later.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Durability::Flush,
        env = "HALFMOON_DURABILITY")]
    pub(crate) durability: Durability,

    /// Let nodes and clients take part without certificates and tokens. Anyone who can reach the nodes' ports
    /// can then read and change everything, and run programs on the engines' machines.
    #[arg(long)]
    pub(crate) without_authentication: bool,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Protect {
    #[command(flatten)]
    pub(crate) cluster: MetaTarget,

    /// Print one JSON object.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Config {
    #[command(flatten)]
    pub(crate) cluster: LocalCluster,

    /// HTTP port of the first engine.
    #[arg(long, default_value_t = PORT, env = "HALFMOON_PORT")]
    pub(crate) port: u16,

    /// Address of an engine, as a URL or as host:port [default: found in the data directory].
    #[arg(long, env = "HALFMOON_SERVER")]
    pub(crate) server: Option<String>,

    #[command(flatten)]
    pub(crate) engines: EngineChoice,

    #[command(flatten)]
    pub(crate) trust: Trust,

    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct EngineChoice {
    /// Send a call to any of the engines, and not to the first one that answers.
    #[arg(long, default_value_t = false, env = "HALFMOON_SPREAD", action = clap::ArgAction::Set,
        num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "true|false",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) spread: bool,
}

/// The cluster that a command talks to.
#[derive(Debug, Clone, Args)]
pub(crate) struct Target {
    /// Address of an engine, as a URL or as host:port, which means HTTPS with --ca or --tls-dir. Several are
    /// separated by commas, and tried in turn [default: found in the metadata].
    #[arg(long, env = "HALFMOON_SERVER")]
    pub(crate) server: Option<String>,

    /// The address of the cluster's metadata: a directory, or `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]`
    /// [default: found in the data directory].
    #[arg(long, env = "HALFMOON_META", hide_env_values = true, value_parser = paths::meta())]
    pub(crate) meta: Option<String>,

    /// Data directory of a cluster on this machine [default: $XDG_DATA_HOME/halfmoon/dev].
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    pub(crate) data_dir: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) trust: Trust,

    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Invoke {
    /// Name of the function, as `halfmoon functions` lists it.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) function: String,

    /// The input, as text. With `-`, it is read from standard input: `- < order.json`. If that input is a
    /// single line without control characters, its line ending is removed, so `echo visits | halfmoon invoke
    /// count -` counts `visits`. Anything else is passed on unchanged.
    #[arg(default_value = "{}")]
    pub(crate) input: String,

    #[command(flatten)]
    pub(crate) target: Target,

    #[command(flatten)]
    pub(crate) engines: EngineChoice,

    /// Calls with the same key are one call, however often they are sent. `k1` and `"k1"` are one key.
    #[arg(long)]
    pub(crate) key: Option<String>,

    /// Return at once with an id. `halfmoon invocations show ID` shows the result.
    #[arg(long = "async")]
    pub(crate) asynchronous: bool,

    /// Begin at this time, such as 2027-01-31T09:00:00+01:00, or after this long, such as 90min. This implies
    /// --async.
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,

    /// Seconds to wait for the result, 600 at most. The call goes on after that.
    #[arg(long, default_value_t = 30)]
    pub(crate) timeout: u64,
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use halfmoon_cluster::settings::Transport;

    use super::*;

    #[test]
    fn help_shows_no_value_of_a_variable_that_may_hold_a_secret() {
        let mut commands = vec![<Cli as clap::CommandFactory>::command()];
        while let Some(command) = commands.pop() {
            for argument in command.get_arguments() {
                let variable = argument.get_env().unwrap_or_default();
                if variable == "HALFMOON_META" || variable == "HALFMOON_TOKEN" {
                    assert!(argument.is_hide_env_values_set(), "{variable:?} in `{command}`");
                }
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn dev_passes_its_options_on_to_its_nodes() {
        let line = "halfmoon -v dev --transport tcp --log warn";
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        let Command::Dev(dev) = cli.command else { panic!("{:?}", cli.command) };
        let node_command =
            ["halfmoon", "run", "--role", "storage", "--node", "1", "--data-dir", "d"];
        let arguments = node_command.into_iter().chain(["--meta", "m"]).map(OsString::from);
        let passed_on = cli.common.arguments().into_iter().chain(dev.cluster.settings.arguments());
        let node = Cli::try_parse_from(arguments.chain(passed_on)).unwrap();
        assert_eq!((node.common.verbose, node.common.log.as_deref()), (1, Some("warn")));

        let Command::Run(run) = node.command else { panic!("{:?}", node.command) };
        assert_eq!(run.settings.transport, Transport::Tcp);
    }
}
