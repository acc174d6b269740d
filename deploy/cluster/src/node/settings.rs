//! The settings of nodes. `run` uses them for its node, and `dev`, `demo` and `bench` for all nodes that they
//! start.

mod rdma;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use halfmoon_engine::sandbox;
use halfmoon_gateway::AllowedHosts;
use halfmoon_reactor::Polling;
use halfmoon_sequencer::REPLACE_AFTER_S_DEFAULT;
use halfmoon_storage::Partition;
use halfmoon_tls::Certificates;
use halfmoon_wire::Versions;
use serde_json::{Value, json};

use crate::node::{limits, memory};
use crate::paths::{self, Paths};
pub use rdma::RdmaSettings;

/// Allowed seconds until a storage node that does not answer is replaced.
const REPLACE_AFTER_S: std::ops::RangeInclusive<i64> = 0..=604_800;
/// Allowed sizes of a segment in MiB.
const SEGMENT_MIBS: std::ops::RangeInclusive<i64> = 1..=1024;
/// The default size of a segment in MiB.
const SEGMENT_MIB: u32 = 64;
/// Allowed sizes in MiB of a storage node's caches.
const STATE_CACHE_MIBS: std::ops::RangeInclusive<i64> = 16..=1_048_576;
/// By default, these caches may take the machine's memory divided by this number. The share is small, because
/// several nodes may share a machine, and the operating system caches the files of the state store, too.
const STATE_CACHE_DIVISOR: u32 = 32;
/// The lowest and the highest default size of these caches in MiB.
const STATE_CACHE_DEFAULT_MIBS: (u32, u32) = (64, 4096);
/// Allowed sizes in MiB of the log's tables, in which the sequencer and engines look up records.
const LOG_TABLE_MIBS: std::ops::RangeInclusive<i64> = 1..=1_048_576;
/// By default, the log's tables may take the machine's memory divided by this number.
const LOG_TABLE_DIVISOR: u32 = 16;
/// Allowed seconds that a stopping engine gives its invocations to end.
const DRAIN_S: std::ops::RangeInclusive<i64> = 0..=86_400;
/// By default, a worker may take the machine's memory divided by this number.
const WORKER_MEMORY_DIVISOR: u32 = 8;
/// The lowest default limit for a worker's memory in MiB, unless that is more than half of the machine's.
const WORKER_MEMORY_MIB_LEAST: u32 = 512;
/// Allowed seconds for which results are kept: up to ten years.
const KEEP_RESULTS_S: std::ops::RangeInclusive<i64> = 0..=315_360_000;
/// The versions that can be set as the newest one that a node speaks.
const LANE_VERSIONS: std::ops::RangeInclusive<i64> =
    Versions::OURS.oldest() as i64..=Versions::OURS.newest() as i64;

/// The settings of a node. A new setting needs a field here, two lines in [`Self::named`], a line in the
/// function that sets up its role, such as `set_up_engine`, and a row in `docs/operating/settings.md`.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Settings of nodes")]
pub struct NodeSettings {
    /// The transport between nodes. `auto`: RDMA where both nodes have an adapter and no certificate, Unix
    /// sockets within a machine, and TCP elsewhere. `tcp`: only TCP. `rdma`: RDMA, which is not encrypted,
    /// also on software adapters, and TCP elsewhere; nodes then listen on the address of this machine's
    /// adapter.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Transport::Auto,
        env = "HALFMOON_TRANSPORT")]
    pub transport: Transport,

    /// How a node waits for work. A node that polls answers sooner, but uses more processor time [`sleeping`
    /// under a quota of that time].
    #[arg(long, value_enum, ignore_case = true, default_value_t = default_polling(),
        env = "HALFMOON_POLLING")]
    pub polling: PollingName,

    /// Seconds after which a spare replaces a storage node that does not answer. The replaced node cannot
    /// come back. 0: never.
    #[arg(long, default_value_t = REPLACE_AFTER_S_DEFAULT,
        env = "HALFMOON_REPLACE_AFTER_S", value_name = "SECONDS",
        value_parser = clap::value_parser!(u32).range(REPLACE_AFTER_S))]
    pub replace_after_s: u32,

    /// Size of a segment of a storage node's logs in MiB. Segments are prepared ahead of time, so each node
    /// needs disk space for about twelve segments, plus 0.4 GiB. With smaller segments, a new node starts
    /// sooner.
    #[arg(long, default_value_t = SEGMENT_MIB, env = "HALFMOON_SEGMENT_MIB",
        value_parser = clap::value_parser!(u32).range(SEGMENT_MIBS))]
    pub segment_mib: u32,

    /// Memory in MiB in which each storage node caches its state store. Each engine takes half as much for
    /// the values that it has read [usually a thirty-second of the machine's memory].
    #[arg(long, default_value_t = default_state_cache_mib(), env = "HALFMOON_STATE_CACHE_MIB",
        value_parser = clap::value_parser!(u32).range(STATE_CACHE_MIBS))]
    pub state_cache_mib: u32,

    /// In how many parts a new storage node keeps its state store. Each part has threads of its own. A
    /// directory keeps its number [default: one for four processors; 1 if all nodes are on one machine].
    #[arg(long, env = "HALFMOON_STATE_PARTS", value_name = "COUNT",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(Partition::PARTS_MAX)))]
    pub state_parts: Option<u8>,

    /// Memory in MiB for the tables in which the sequencer and each engine look up the log's records. When
    /// these tables are full, new invocations are refused (429), and those that have begun go on [usually a
    /// sixteenth of the machine's memory].
    #[arg(long, default_value_t = default_log_table_mib(), env = "HALFMOON_LOG_TABLE_MIB",
        value_parser = clap::value_parser!(u32).range(LOG_TABLE_MIBS))]
    pub log_table_mib: u32,

    /// Seconds for which the result of a call is kept after its end. During that time, clients can ask for
    /// the result, and a request with the same idempotency key gets it. After that, the key starts a new
    /// call.
    #[arg(long, default_value_t = default_keep_results_s(), env = "HALFMOON_KEEP_RESULTS_S",
        value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(KEEP_RESULTS_S))]
    pub keep_results_s: u32,

    /// Whether records and values are deleted once nothing needs them. `false` is for investigations: disks
    /// fill up, and new invocations are refused once the log's lookup tables are full.
    #[arg(long, default_value_t = true, env = "HALFMOON_COLLECT", action = clap::ArgAction::Set,
        ignore_case = true, value_name = "true|false",
        value_parser = clap::builder::BoolishValueParser::new())]
    pub collect: bool,

    /// Seconds for which a stopping engine fails /readyz, but still takes calls. A load balancer has to
    /// notice the stop in this time.
    #[arg(long, default_value_t = seconds(halfmoon_engine::STOP_NOTICE_DEFAULT), value_name = "SECONDS",
        env = "HALFMOON_STOP_NOTICE_S", value_parser = clap::value_parser!(u32).range(DRAIN_S))]
    pub stop_notice_s: u32,

    /// Seconds that a stopping engine gives running invocations to end. Another engine finishes those that
    /// take longer, or this one does after a restart.
    #[arg(long, default_value_t = seconds(halfmoon_engine::DRAIN_DEFAULT), env = "HALFMOON_DRAIN_S",
        value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(DRAIN_S))]
    pub drain_s: u32,

    /// How many earlier versions of each function are kept for a rollback.
    #[arg(long, default_value_t = halfmoon_engine::VERSIONS_KEPT_DEFAULT, env = "HALFMOON_KEEP_VERSIONS",
        value_name = "COUNT")]
    pub keep_versions: u8,

    /// Memory limit of a function's worker with its processes, in MiB. A worker that needs more is killed,
    /// and its invocation is attempted again. 0: no limit [usually an eighth of the machine's memory].
    #[arg(long, default_value_t = default_worker_memory_mib(), env = "HALFMOON_WORKER_MEMORY_MIB",
        value_name = "MIB")]
    pub worker_memory_mib: u32,

    /// Whether functions run in a sandbox, where they only see their own files and processes. `auto`: as far
    /// as this machine allows. `required`: yes, and an engine does not start if its functions could read its
    /// files. `off`: no.
    #[arg(long, value_enum, ignore_case = true, default_value_t = SandboxName::Auto,
        env = "HALFMOON_SANDBOX")]
    pub sandbox: SandboxName,

    /// Files and directories that functions may read, besides programs and libraries of this machine. Several
    /// are separated by commas.
    #[arg(
        long,
        default_value_t,
        hide_default_value = true,
        env = "HALFMOON_SANDBOX_READ",
        value_name = "PATHS"
    )]
    pub sandbox_read: Paths,

    /// Files and directories that functions may also change. The user that functions run as needs write
    /// permission there. That user is `nobody` if root runs the engine.
    #[arg(
        long,
        default_value_t,
        hide_default_value = true,
        env = "HALFMOON_SANDBOX_WRITE",
        value_name = "PATHS"
    )]
    pub sandbox_write: Paths,

    /// Interpreters of Python for bundles, besides python3.N in /usr/bin and /usr/local/bin. Several are
    /// separated by commas. `dev` adds the active one.
    #[arg(
        long,
        default_value_t,
        hide_default_value = true,
        env = "HALFMOON_RUNTIMES",
        value_name = "PATHS"
    )]
    pub runtimes: Paths,

    /// A directory that monitoring reads, such as the one for node_exporter's text files. Each node keeps its
    /// figures there in a file that all users can read. The node's own directory is closed to other users.
    #[arg(long, env = "HALFMOON_METRICS_DIR", value_parser = paths::path())]
    pub metrics_dir: Option<PathBuf>,

    /// The file with the tokens that HTTP requests need; `halfmoon token` makes them. Without such a file,
    /// any client that reaches the port may send any request; `dev` then serves only its user and root.
    #[arg(long, env = "HALFMOON_TOKENS", value_name = "FILE", value_parser = paths::path())]
    pub tokens: Option<PathBuf>,

    /// Host names under which browsers may use a node without tokens, and whose pages may send it requests.
    /// Several are separated by commas. Addresses, `localhost` and names without a dot always work.
    #[arg(
        long,
        default_value_t,
        hide_default_value = true,
        env = "HALFMOON_ALLOWED_HOSTS",
        value_name = "NAMES"
    )]
    pub allowed_hosts: AllowedHosts,

    /// The file with the key by which engines encrypt secrets: 64 hexadecimal digits, the same for all
    /// engines [default for `dev`: secrets.key in the data directory, which it makes].
    #[arg(long, env = "HALFMOON_SECRETS_KEY", value_name = "FILE", value_parser = paths::path())]
    pub secrets_key: Option<PathBuf>,

    /// The newest version of the messages between nodes that this node uses. The cluster uses a version once
    /// all nodes can. If one node stays at the earlier version, the cluster can still go back to the earlier
    /// release.
    #[arg(long, default_value_t = Versions::OURS.newest(), env = "HALFMOON_LANE_VERSION",
        value_name = "VERSION", value_parser = clap::value_parser!(u16).range(LANE_VERSIONS))]
    pub lane_version: u16,

    /// How lanes use adapters.
    #[command(flatten)]
    pub rdma: RdmaSettings,
}

impl NodeSettings {
    /// The value of each setting, by its name in the configuration file.
    pub fn named(&self) -> Vec<(&'static str, Value)> {
        let Self {
            transport,
            polling,
            replace_after_s,
            segment_mib,
            state_cache_mib,
            state_parts,
            log_table_mib,
            keep_results_s,
            collect,
            stop_notice_s,
            drain_s,
            keep_versions,
            worker_memory_mib,
            sandbox,
            sandbox_read,
            sandbox_write,
            runtimes,
            metrics_dir,
            tokens,
            allowed_hosts,
            secrets_key,
            lane_version,
            rdma,
        } = self;

        let shown = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let mut named = vec![
            ("transport", json!(transport.name())),
            ("polling", json!(polling.name())),
            ("replace_after_s", json!(replace_after_s)),
            ("segment_mib", json!(segment_mib)),
            ("state_cache_mib", json!(state_cache_mib)),
            ("state_parts", json!(state_parts)),
            ("log_table_mib", json!(log_table_mib)),
            ("keep_results_s", json!(keep_results_s)),
            ("collect", json!(collect)),
            ("stop_notice_s", json!(stop_notice_s)),
            ("drain_s", json!(drain_s)),
            ("keep_versions", json!(keep_versions)),
            ("worker_memory_mib", json!(worker_memory_mib)),
            ("sandbox", json!(sandbox.name())),
            ("sandbox_read", json!(sandbox_read.to_string())),
            ("sandbox_write", json!(sandbox_write.to_string())),
            ("runtimes", json!(runtimes.to_string())),
            ("metrics_dir", json!(shown(metrics_dir))),
            ("tokens", json!(shown(tokens))),
            ("allowed_hosts", json!(allowed_hosts.to_string())),
            ("secrets_key", json!(shown(secrets_key))),
            ("lane_version", json!(lane_version)),
        ];
        named.extend(rdma.named());
        named
    }

    /// The settings as arguments for `halfmoon run`.
    pub fn arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = Vec::new();
        for (name, value) in self.named() {
            let flag = format!("--{}", name.replace('_', "-"));
            // These settings are paths, which need not be UTF-8. So they are taken from their fields, not
            // from JSON.
            let path = match name {
                "metrics_dir" => &self.metrics_dir,
                "tokens" => &self.tokens,
                "secrets_key" => &self.secrets_key,
                _ => {
                    arguments.extend(argument(name, &value).map(OsString::from));
                    continue;
                }
            };
            if let Some(path) = path {
                arguments.push(flag.into());
                arguments.push(path.into());
            }
        }
        arguments
    }

    /// Sets up a sequencer as these settings say.
    pub(crate) fn set_up_sequencer(&self, config: &mut halfmoon_sequencer::Config) {
        config.transport = self.transport.into();
        config.versions = Versions::up_to(self.lane_version);
        config.reactor.polling = self.polling.polling();
        config.replace_after = Duration::from_secs(self.replace_after_s.into());
        config.places_max = (u64::from(self.log_table_mib) << 20) / halfmoon_sequencer::PLACE_BYTES;
        config.collect = self.collect;
    }

    /// Sets up a storage node as these settings say. `is_alone`: its machine has no other one.
    pub(crate) fn set_up_storage(&self, config: &mut halfmoon_storage::Config, is_alone: bool) {
        config.transport = self.transport.into();
        config.versions = Versions::up_to(self.lane_version);
        config.polling = self.polling.polling();
        config.has_other_machines = is_alone;
        config.role.segment_bytes = u64::from(self.segment_mib) << 20;
        config.role.state_segment_bytes = config.role.segment_bytes;
        config.role.caches_bytes = u64::from(self.state_cache_mib) << 20;
        config.role.keep_results = self.keep_results();

        let usual = if is_alone { halfmoon_storage::parts_of_machine() } else { Partition::ONE };
        let chosen = self.state_parts.and_then(|parts| Partition::new(parts.into()));
        config.role.state_parts = Some(chosen.unwrap_or(usual));
    }

    /// Sets up an engine as these settings say.
    pub(crate) fn set_up_engine(&self, config: &mut halfmoon_engine::Config) {
        config.transport = self.transport.into();
        config.versions = Versions::up_to(self.lane_version);
        config.reactor.polling = self.polling.polling();
        config.sandbox = self.sandbox_options(&config.data_dir);
        config.runtimes.0.clone_from(&self.runtimes.0);
        config.allowed_hosts.clone_from(&self.allowed_hosts);
        config.stop_notice = Duration::from_secs(self.stop_notice_s.into());
        config.drain = Duration::from_secs(self.drain_s.into());
        config.versions_kept = self.keep_versions.into();
        config.worker_memory_mib = self.worker_memory_mib;
        config.host_memory_mib = memory::available_mib();
        if let Some(file) = memory::kills_file(&limits::read_file) {
            config.kills_file = file;
        }
        config.workers_poll =
            self.polling != PollingName::Sleeping || !limits::has_processor_quota();
        // A large host has many engines, and one storage node.
        config.cache_bytes = ((self.state_cache_mib as usize) << 20) / 2;
        config.call_memory_bytes = memory::for_calls_bytes();
    }

    /// What functions of the engine in `data_dir` may reach.
    pub fn sandbox_options(&self, data_dir: &Path) -> sandbox::Options {
        let mut hidden = Vec::new();
        // `dev` keeps all nodes of a cluster in one directory, together with the metadata or its address.
        if let Some(above) = data_dir.parent()
            && ["meta", "meta-at"].iter().any(|name| above.join(name).exists())
        {
            hidden.push(above.to_owned());
        }
        if let Some(own) = Certificates::chosen() {
            // The key may be a link that leads out of its directory.
            hidden.extend([own.directory().to_owned(), own.directory().join("key.pem")]);
        }
        hidden.extend(self.tokens.clone());
        hidden.extend(self.secrets_key.clone());

        sandbox::Options {
            mode: self.sandbox.mode(),
            read: self.sandbox_read.0.clone(),
            write: self.sandbox_write.0.clone(),
            hidden,
            temporary_mib: self.worker_memory_mib,
        }
    }

    /// How long the results of calls are kept.
    pub fn keep_results(&self) -> Duration {
        Duration::from_secs(self.keep_results_s.into())
    }

    /// The time that a stopping engine gives its invocations to end, with its notice.
    pub fn drain(&self) -> Duration {
        Duration::from_secs(u64::from(self.stop_notice_s) + u64::from(self.drain_s))
    }
}

/// A setting as an argument of a command. `None` if it has no value.
fn argument(name: &str, value: &Value) -> Option<String> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    (!value.is_null()).then(|| format!("--{}={text}", name.replace('_', "-")))
}

fn default_state_cache_mib() -> u32 {
    let (least, most) = STATE_CACHE_DEFAULT_MIBS;
    (memory::available_mib() / STATE_CACHE_DIVISOR).clamp(least, most)
}

fn default_log_table_mib() -> u32 {
    (memory::available_mib() / LOG_TABLE_DIVISOR).clamp(1, 1_048_576)
}

fn default_worker_memory_mib() -> u32 {
    let memory_mib = memory::available_mib();
    (memory_mib / WORKER_MEMORY_DIVISOR).max(WORKER_MEMORY_MIB_LEAST.min(memory_mib / 2))
}

fn default_keep_results_s() -> u32 {
    u32::try_from(halfmoon_storage::limits::KEEP_RESULTS.as_secs()).unwrap_or(u32::MAX)
}

fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(0)
}

/// Whether functions run in a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SandboxName {
    /// As far as the machine allows.
    Auto,
    /// An engine does not start if its functions could read its files.
    Required,
    /// Functions run without a sandbox.
    Off,
}

impl SandboxName {
    /// The name in flags, files and reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Required => "required",
            Self::Off => "off",
        }
    }

    /// The mode that the name stands for.
    pub const fn mode(self) -> sandbox::Mode {
        match self {
            Self::Auto => sandbox::Mode::Auto,
            Self::Required => sandbox::Mode::Required,
            Self::Off => sandbox::Mode::Off,
        }
    }
}

/// The transport between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Transport {
    /// RDMA where both nodes can use it and have no certificate, Unix sockets within a machine, and TCP
    /// elsewhere.
    Auto,
    /// Only TCP.
    Tcp,
    /// RDMA, also on software adapters. The log warns where a lane has to use TCP.
    Rdma,
}

impl Transport {
    /// The name in flags, files and reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Tcp => "tcp",
            Self::Rdma => "rdma",
        }
    }

    /// What lanes use between the nodes of a benchmark's own cluster. With [`Self::Rdma`], these nodes listen
    /// on an adapter's address, and do not start without one. Otherwise, they listen on the loopback address.
    pub const fn on_one_machine(self) -> &'static str {
        match self {
            Self::Auto => "unix",
            Self::Tcp => "tcp",
            Self::Rdma => "rdma",
        }
    }
}

fn default_polling() -> PollingName {
    if limits::has_processor_quota() { PollingName::Sleeping } else { PollingName::Adaptive }
}

/// How a node waits for work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PollingName {
    /// Polls all the time. The node needs a processor of its own.
    Busy,
    /// Polls while work comes often, and no other program needs the processor.
    Adaptive,
    /// Sleeps as soon as there is no work.
    Sleeping,
}

impl PollingName {
    /// The name in flags, files and reports.
    pub const fn name(self) -> &'static str {
        self.polling().name()
    }

    /// The way to wait that the name stands for.
    pub const fn polling(self) -> Polling {
        match self {
            Self::Busy => Polling::Busy,
            Self::Adaptive => Polling::Adaptive,
            Self::Sleeping => Polling::Sleeping,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Node {
        #[command(flatten)]
        settings: NodeSettings,
    }

    #[test]
    fn settings_stay_the_same_when_they_are_passed_on_as_arguments() {
        let command = "node --transport tcp --polling adaptive --replace-after-s 1 --segment-mib 2 \
                    --log-table-mib 3 --keep-results-s 4 --collect false --drain-s 5 --stop-notice-s 6 \
                    --worker-memory-mib 6 --sandbox off --sandbox-read /a,/b --sandbox-write /c \
                    --metrics-dir /m --tokens /t --lane-version 13 --rdma-service-level 7 \
                    --rdma-traffic-class 8 --keep-versions 9 --secrets-key /k --runtimes /p \
                    --allowed-hosts a.example,b.example --state-cache-mib 17 --state-parts 3 \
                    --rdma-device mlx5_1:2 --rdma-pkey 0x8012";
        let settings = Node::parse_from(command.split_whitespace()).settings;
        let flags = command.matches("--").count();
        assert_eq!(settings.named().len(), flags, "a setting is missing in this test");

        let passed_on = std::iter::once("node".into()).chain(settings.arguments());
        assert_eq!(Node::parse_from(passed_on).settings.named(), settings.named());
    }
}
