//! The options of `halfmoon run`, and those of every command.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use halfmoon_api::{Credentials, Token};
use halfmoon_sequencer::SUSPECT_MS_DEFAULT;

use crate::node::processor::Processor;
use crate::node::settings::NodeSettings;
use crate::paths;
use crate::telemetry::logging;

/// Options of every command. The processes that a command starts get them too.
#[derive(Debug, Clone, Args)]
pub struct Common {
    /// More log lines; twice for even more.
    #[arg(short, long, action = clap::ArgAction::Count, global = true)]
    pub verbose: u8,

    /// Which log lines to show, instead of --verbose: a level, or levels by module, such as
    /// `warn,halfmoon_storage=debug`.
    #[arg(long, env = "HALFMOON_LOG", global = true, value_name = "FILTER",
        value_parser = logging::parse_filter)]
    pub log: Option<String>,

    /// A TOML file with settings. `halfmoon config` shows their names. Flags and environment variables
    /// override the file [default: $XDG_CONFIG_HOME/halfmoon/config.toml, if it exists].
    #[arg(long, env = "HALFMOON_CONFIG", global = true, value_name = "FILE",
        value_parser = paths::path())]
    pub config: Option<PathBuf>,

    /// A directory with ca.pem, cert.pem and key.pem, as `halfmoon cert` makes it. With it, connections to
    /// nodes are encrypted, and both sides show a certificate. Changed files are used from the next
    /// connection on.
    #[arg(long, env = "HALFMOON_TLS_DIR", global = true, value_name = "DIR",
        value_parser = paths::path())]
    pub tls_dir: Option<PathBuf>,
}

impl Common {
    /// The options as command-line arguments.
    pub fn arguments(&self) -> Vec<OsString> {
        let verbose = (0..self.verbose).map(|_| OsString::from("--verbose"));
        let log = self.log.iter().flat_map(|log| ["--log".into(), log.into()]);
        let config = self.config.iter().flat_map(|config| ["--config".into(), config.into()]);
        let tls = self.tls_dir.iter().flat_map(|tls| ["--tls-dir".into(), tls.into()]);
        verbose.chain(log).chain(config).chain(tls).collect()
    }
}

/// How many standby sequencers a cluster on one machine may have.
pub const STANDBYS: std::ops::RangeInclusive<i64> = 0..=4;

/// The token that a command sends, and the authorities that it trusts.
#[derive(Debug, Clone, Args)]
pub struct Trust {
    /// The token for requests, or `@FILE` to read it from a file.
    #[arg(long, env = "HALFMOON_TOKEN", hide_env_values = true, hide_default_value = true)]
    pub token: Option<Token>,

    /// The authority that signs the certificates of servers, as a file in PEM format [default:
    /// `ca.pem` in --tls-dir; without that, the public authorities].
    #[arg(long, env = "HALFMOON_CA", value_name = "FILE", value_parser = paths::path())]
    pub ca: Option<PathBuf>,
}

impl Trust {
    /// The credentials that requests need.
    pub fn credentials(&self) -> anyhow::Result<Credentials> {
        Ok(Credentials::new(self.token.as_ref(), self.ca.as_deref())?)
    }
}

/// When effects are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Durability {
    /// On the disks of a majority of the storage nodes.
    Flush,
    /// In the memory of a majority of the storage nodes.
    MemoryQuorum,
}

impl Durability {
    /// The name in flags, files and reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Flush => "flush",
            Self::MemoryQuorum => "memory-quorum",
        }
    }
}

impl From<Durability> for halfmoon_meta::Durability {
    fn from(durability: Durability) -> Self {
        match durability {
            Durability::Flush => Self::Flush,
            Durability::MemoryQuorum => Self::MemoryQuorum,
        }
    }
}

/// The role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// Orders appends.
    Sequencer,
    /// Persists the log and holds state.
    Storage,
    /// Runs functions and serves HTTP.
    Engine,
}

/// The options of `halfmoon run`.
#[derive(Debug, Args)]
pub struct Run {
    /// The role of the node.
    #[arg(long, value_enum, ignore_case = true, env = "HALFMOON_ROLE")]
    pub role: RoleName,

    /// The number of the node. No other node of the cluster may have it.
    #[arg(long, env = "HALFMOON_NODE")]
    pub node: u32,

    /// The node's directory.
    #[arg(long, env = "HALFMOON_DATA_DIR", value_parser = paths::path())]
    pub data_dir: PathBuf,

    /// The metadata store that all nodes share: a directory, or
    /// `etcd://HOST:PORT[,HOST:PORT…][/PREFIX]`.
    #[arg(long, env = "HALFMOON_META", hide_env_values = true, value_parser = paths::meta())]
    pub meta: String,

    /// The address at which a sequencer or storage node takes connections from other nodes: an address of
    /// this machine that they can reach, and a port (0: any) [default: 127.0.0.1:0, for clusters on one
    /// machine; with `rdma`, the address of an adapter].
    #[arg(long, env = "HALFMOON_LISTEN", value_name = "ADDRESS:PORT")]
    pub listen: Option<std::net::SocketAddr>,

    /// The address that other nodes are told, if it is not the one that this node listens on. This is for
    /// machines behind address translation, and for nodes that listen on all addresses (0.0.0.0). For an
    /// engine, it is the address for HTTP requests. For other roles, it is the address for connections from
    /// nodes.
    #[arg(long, env = "HALFMOON_ADVERTISE", value_name = "ADDRESS:PORT")]
    pub advertise: Option<std::net::SocketAddr>,

    /// Declare that all nodes of the cluster run on this machine, even if etcd runs elsewhere. The node may
    /// then publish addresses that other machines cannot reach.
    #[arg(long)]
    pub one_machine: bool,

    /// The address at which an engine takes requests. Other nodes are told this address [default:
    /// 127.0.0.1:0]. A sequencer or storage node serves only /metrics, /healthz and /readyz there [default:
    /// none].
    #[arg(long, env = "HALFMOON_HTTP", value_name = "ADDRESS:PORT")]
    pub http: Option<std::net::SocketAddr>,

    /// The address at which an engine takes requests that show or change the cluster, such as deployments.
    /// `--http` then takes calls only, and can be open to more people [default: the address of `--http`].
    #[arg(long, env = "HALFMOON_ADMIN", value_name = "ADDRESS:PORT")]
    pub admin: Option<std::net::SocketAddr>,

    /// The address at which an engine takes connections from other engines, to pass the log on to them: an
    /// address of this machine that they can reach, and a port (0: any). With more than 4 engines, this
    /// relieves the sequencer [default: none].
    #[arg(long, env = "HALFMOON_FORWARD", value_name = "ADDRESS:PORT")]
    pub forward: Option<std::net::SocketAddr>,

    /// The processor to which the node's main thread is pinned. Other threads and workers are not pinned.
    /// `auto`: a core that no other node has, near the RDMA adapter [default: none].
    #[arg(long, env = "HALFMOON_PROCESSOR", value_name = "auto|NUMBER")]
    pub processor: Option<Processor>,

    /// Give other sequencers time to become active before this one takes over. If another one is active
    /// already, this one is a standby in any case.
    #[arg(long)]
    pub standby: bool,

    /// How long the active sequencer may be silent before this one takes over, in ms.
    #[arg(long, default_value_t = SUSPECT_MS_DEFAULT, env = "HALFMOON_SUSPECT_MS",
        value_parser = clap::value_parser!(u32).range(50..=60_000))]
    pub suspect_ms: u32,

    /// End when standard input ends, so that a child process does not outlive its supervisor.
    #[arg(long, hide = true)]
    pub until_stdin_ends: bool,

    /// Log nothing before the node serves, because its supervisor has logged why the last starts failed.
    #[arg(long, hide = true)]
    pub quiet_start: bool,

    /// The node's settings.
    #[command(flatten)]
    pub settings: NodeSettings,
}

impl Run {
    /// Whether `dev`, `demo` or `bench` has started the node.
    pub(crate) const fn is_of_dev(&self) -> bool {
        self.one_machine && self.until_stdin_ends
    }
}
