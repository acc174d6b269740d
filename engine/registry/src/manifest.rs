//! The manifest of a function binary, and the record that deploys it.

use halfmoon_channel::RunsAs;
pub use halfmoon_channel::limits::{FUNCTIONS_MAX, TABLES_MAX, TIMEOUT_MAX_MS};
use halfmoon_wire::payload::KeptFor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::names::{self, BadName};
use crate::queue::QueueSpec;
use crate::variables::Variables;
use crate::walls::Reach;
use crate::webhook::WebhookSpec;

/// The most bytes of a manifest, and of a deployment's record.
pub const DEPLOY_MAX_BYTES: usize = 128 * 1024;
/// The time limit of a function that declares none, in ms.
pub const TIMEOUT_DEFAULT_MS: u64 = 30_000;
/// How long a failing root is retried, in ms, unless its function declares a limit. Outages of what the
/// function needs are usually shorter. And if the function has a bug, an operator learns of it within the
/// hour.
pub const RETRY_FOR_DEFAULT_MS: u64 = 60 * 60 * 1000;
/// The longest time for retries that a function may declare, in ms: 30 days.
pub const RETRY_FOR_MAX_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// The longest time for which a function may keep its keys, or a feed its commits, in seconds: a year. Each
/// takes room on the disks.
const KEEP_MAX_S: u64 = 366 * 24 * 60 * 60;
/// How long a webhook keeps its keys unless it says so, in seconds. Senders deliver again for days.
const WEBHOOK_KEYS_S: u32 = 7 * 24 * 60 * 60;
/// Older releases wrote this number of attempts into the records of functions that declare no limit.
const OLD_ATTEMPTS_DEFAULT: u32 = 10;

/// How the operations on a table are logged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// The system chooses.
    #[default]
    Auto,
    /// Reads append nothing.
    HalfmoonRead,
    /// Writes append nothing.
    HalfmoonWrite,
    /// Reads and writes append.
    Boki,
    /// Nothing is logged, so an effect may happen more than once.
    Unlogged,
}

/// The order in which others see the log-free operations of one instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    /// All operations are in the order in which the instance made them.
    #[default]
    Sequential,
    /// Only the operations on each single object are in order.
    Relaxed,
}

/// What the system minimizes when it chooses the protocol of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Prefer {
    /// The time that operations take.
    #[default]
    Time,
    /// The bytes that operations leave in the log.
    Space,
}

/// A function, as its binary declares it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FunctionSpec {
    /// The function's name within the namespace.
    pub name: String,
    /// Whether the function neither writes nor has other effects.
    #[serde(default)]
    pub read_only: bool,
    /// Whether the function may wait. It then runs only as a root.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
    /// Whether the function's writes may return before the log has them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub batched: bool,
    /// Whether the history of each call is kept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub history: bool,
    /// Whether only other functions and its schedule may start the function.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// Whether the function is in a bundle. The engine sets this, whatever a program says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interpreted: bool,
    /// When the function runs by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// Whether only the latest of the times that its schedule has missed gets a run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub latest_only: bool,
    /// How long the key and the result of a call are kept, in seconds, if the function says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_keys_s: Option<u64>,
    /// What makes the function a webhook.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook: Option<Box<WebhookSpec>>,
    /// The queue in which the function's calls wait for their turn. It then runs only as a root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<Box<QueueSpec>>,
    /// The longest time of one attempt, in ms.
    #[serde(default = "timeout_default", deserialize_with = "null_is_default_timeout")]
    pub timeout_ms: u64,
    /// The most attempts before an unfinished root is parked; 0 means any number.
    #[serde(default, deserialize_with = "null_is_zero")]
    pub max_attempts: u32,
    /// How long an unfinished root is attempted again before it is parked, in ms. 0 means
    /// [`RETRY_FOR_DEFAULT_MS`], or no time limit if `max_attempts` is declared.
    #[serde(default, deserialize_with = "null_is_zero_u64")]
    pub retry_for_ms: u64,
    /// The most invocations at once on one engine; 0 means as many as there are workers.
    #[serde(default, deserialize_with = "null_is_zero")]
    pub concurrency: u32,
    /// How the function's invocations share worker processes. If the program does not say, each has a process
    /// of its own.
    #[serde(
        default,
        serialize_with = "runs_as_name",
        deserialize_with = "runs_as",
        skip_serializing_if = "is_process"
    )]
    pub runs_as: RunsAs,
}

/// The times at which a function runs by itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schedule {
    /// A cron expression.
    pub cron: String,
    /// The name of the time zone in which the expression counts.
    pub zone: String,
}

/// A table, as a binary declares it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableDecl {
    /// The table's name within the namespace.
    pub name: String,
    /// How the table is logged. If this is left out or `auto`, the namespace's protocol applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// The order that the table promises.
    #[serde(default)]
    pub order: Order,
    /// Whether transactions use the table.
    #[serde(default)]
    pub transactional: bool,
    /// Whether functions can wait on the table's objects. Such a table is transactional.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub watched: bool,
    /// The kinds of values that the program may be able to read from a watched table, such as `integer`.
    /// Without any, it reads all. No engine's state depends on them, so older ones may skip them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reads: Vec<String>,
    /// What the system minimizes if it chooses the protocol.
    #[serde(default)]
    pub prefer: Prefer,
    /// Whether the system chooses the protocol, if neither the table nor its namespace has another one. It
    /// also does so if the table prefers space.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto: bool,
    /// The name of the secret with the address of the table's store, if the table is external.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
    /// How long the table's feed keeps commits, in seconds. Such a table is transactional. 0 ends the feed.
    /// Without a time, the feed stays as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feed_s: Option<u64>,
}

impl TableDecl {
    /// Whether the declaration asks for a feed.
    #[must_use]
    pub fn has_feed(&self) -> bool {
        self.feed_s.is_some_and(|keep_s| keep_s > 0)
    }
}

/// The description that a binary prints when it is asked for it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The binary's functions.
    pub functions: Vec<FunctionSpec>,
    /// The binary's tables.
    #[serde(default)]
    pub tables: Vec<TableDecl>,
    /// The name of the program, such as that of its file. The engine sets this, whatever a program says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
    /// The SDK of the program, such as `rust 0.9.0`. Deployments before 0.9.0 have not recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sdk: Option<String>,
}

/// The payload of a registry record: a binary has become the current version of its functions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Deploy {
    /// The namespace of the binary's functions and tables.
    pub namespace: String,
    /// BLAKE3 of the binary.
    pub version: Version,
    /// The length of the binary in bytes.
    pub bytes: u64,
    /// The protocol of the namespace's tables, unless they declare one of their own.
    pub protocol: Protocol,
    /// Whether that protocol is `auto` because a person has chosen it. Otherwise, `auto` stands for none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto: bool,
    /// What the functions may call in other namespaces; `None` means everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<Reach>,
    /// When the deployment was made, in seconds since 1970. Older releases do not record that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_s: Option<u64>,
    /// The functions of the namespace that the deployment removes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removes: Vec<String>,
    /// Whether only the functions and tables that exist after the deployment count towards the limits of the
    /// cluster. Records before lane version 10 lack it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exact_limits: bool,
    /// The [variables](crate::variables) that are stored with the binary.
    #[serde(default, skip_serializing_if = "Variables::is_empty")]
    pub env: Variables,
    /// The manifest of the binary.
    #[serde(flatten)]
    pub manifest: Manifest,
}

/// The JSON in the record of a deployment.
#[derive(Serialize, Deserialize)]
struct DeployRecord<D> {
    #[serde(flatten)]
    deploy: D,
    /// Whether `max_attempts` is what each function declares. Older records lack this field. In them,
    /// [`OLD_ATTEMPTS_DEFAULT`] may also mean that nothing was declared.
    #[serde(default)]
    attempts_as_declared: bool,
}

/// BLAKE3 of a binary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub [u8; 32]);

/// Why a manifest was refused.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The text is not the JSON that was expected.
    #[error("the manifest does not parse: {0}")]
    Json(#[from] serde_json::Error),
    /// A name breaks the rules.
    #[error(transparent)]
    Name(#[from] BadName),
    /// Two functions or two tables have the same name.
    #[error("{0:?} is declared twice")]
    Twice(String),
    /// The binary has no function.
    #[error("the binary declares no function")]
    Empty,
    /// Something is over its limit.
    #[error("{what}: {value} is over the limit of {limit}")]
    Limit {
        /// The name of the limit.
        what: &'static str,
        /// The declared value.
        value: u64,
        /// The highest value that is allowed.
        limit: u64,
    },
    /// Transactions need `halfmoon-read`.
    #[error(
        "table {0:?} is transactional, so its protocol can only be halfmoon-read; leave the \
         protocol out, or make the table not transactional"
    )]
    Transactional(String),
    /// A write of a watched table is a commit.
    #[error("table {0:?} is watched, so it has to be transactional")]
    Watched(String),
    /// A wait would take an eviction for a write.
    #[error("table {0:?} is watched, so it cannot be in a store")]
    WatchedInStore(String),
    /// A feed shows the records of the log.
    #[error("table {0:?} has a feed, so it has to be transactional, and cannot be in a store")]
    Feed(String),
    /// A function of this name is declared as a webhook that cannot work.
    #[error("the webhook {0:?}: {1}")]
    Webhook(String, String),
    /// A function of this name says something about a schedule that it lacks.
    #[error("function {0:?} is `latest_only`, but has no schedule")]
    NoSchedule(String),
    /// A function of this name is in a queue that cannot work.
    #[error("the queue of {0:?}: {1}")]
    Queue(String, String),
}

impl FunctionSpec {
    /// How long the function's keys and results are kept. `None`: as the cluster is set.
    #[must_use]
    pub fn kept_for(&self) -> Option<KeptFor> {
        let declared =
            self.keep_keys_s.map(|time_s| (u32::try_from(time_s).unwrap_or(u32::MAX), false));
        let (time_s, is_minimum) =
            declared.or(self.webhook.as_ref().map(|_| (WEBHOOK_KEYS_S, true)))?;
        Some(KeptFor { time_s, is_minimum })
    }

    /// How long a root of this function is attempted again, in ms; `None` if only the number of attempts is
    /// limited.
    #[must_use]
    pub const fn retried_for_ms(&self) -> Option<u64> {
        if self.retry_for_ms > 0 {
            Some(self.retry_for_ms)
        } else if self.max_attempts > 0 {
            None
        } else {
            Some(RETRY_FOR_DEFAULT_MS)
        }
    }
}

impl Manifest {
    /// Parses and checks what a binary printed.
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        check_limit("manifest bytes", bytes.len() as u64, DEPLOY_MAX_BYTES as u64)?;
        let manifest: Self = serde_json::from_slice(bytes)?;
        manifest.check()?;
        Ok(manifest)
    }

    /// Whether the binary has a function of this name.
    #[must_use]
    pub fn declares(&self, function: &str) -> bool {
        self.functions.iter().any(|spec| spec.name == function)
    }

    /// Whether both binaries have a function of the same name.
    pub(crate) fn shares_function_with(&self, other: &Self) -> bool {
        self.functions.iter().any(|function| other.declares(&function.name))
    }

    /// Whether a function waits, has a schedule or is in a queue, or a table is watched.
    #[must_use]
    pub fn has_waits(&self) -> bool {
        self.functions.iter().any(|function| function.waits || function.schedule.is_some())
            || self.has_queues()
            || self.tables.iter().any(|table| table.watched)
    }

    fn has_queues(&self) -> bool {
        self.functions.iter().any(|function| function.queue.is_some())
    }

    /// The name of a webhook that anybody may call, if there is one.
    #[must_use]
    pub fn public_webhook(&self) -> Option<&str> {
        let is_public = |spec: &&FunctionSpec| {
            spec.webhook.as_ref().is_some_and(|webhook| webhook.public_per_s.is_some())
        };
        self.functions.iter().find(is_public).map(|spec| spec.name.as_str())
    }

    /// Checks names and limits.
    pub fn check(&self) -> Result<(), ManifestError> {
        check_limit("functions", self.functions.len() as u64, FUNCTIONS_MAX as u64)?;
        check_limit("tables", self.tables.len() as u64, TABLES_MAX as u64)?;
        if self.functions.is_empty() {
            return Err(ManifestError::Empty);
        }

        check_names(self.functions.iter().map(|function| function.name.as_str()))?;
        check_names(self.tables.iter().map(|table| table.name.as_str()))?;
        for function in &self.functions {
            check_limit("timeout_ms", function.timeout_ms, TIMEOUT_MAX_MS)?;
            check_limit("retry_for_ms", function.retry_for_ms, RETRY_FOR_MAX_MS)?;
            check_limit("keep_keys_s", function.keep_keys_s.unwrap_or(0), KEEP_MAX_S)?;
            if function.latest_only && function.schedule.is_none() {
                return Err(ManifestError::NoSchedule(function.name.clone()));
            }
            if function.private && function.webhook.is_some() {
                let why = "it is private, so no request could reach it".to_owned();
                return Err(ManifestError::Webhook(function.name.clone(), why));
            }
            if let Some(Err(why)) = function.webhook.as_ref().map(|webhook| webhook.check()) {
                return Err(ManifestError::Webhook(function.name.clone(), why));
            }
            if let Some(Err(why)) =
                function.queue.as_ref().map(|it| it.check(function, &self.functions))
            {
                return Err(ManifestError::Queue(function.name.clone(), why));
            }
        }
        for table in &self.tables {
            let may_be_halfmoon_read =
                matches!(table.protocol, None | Some(Protocol::Auto | Protocol::HalfmoonRead));
            if table.transactional && !may_be_halfmoon_read {
                return Err(ManifestError::Transactional(table.name.clone()));
            }
            if table.watched && !table.transactional {
                return Err(ManifestError::Watched(table.name.clone()));
            }
            if table.watched && table.store.is_some() {
                return Err(ManifestError::WatchedInStore(table.name.clone()));
            }
            check_limit("feed_s", table.feed_s.unwrap_or(0), KEEP_MAX_S)?;
            if table.has_feed() && (!table.transactional || table.store.is_some()) {
                return Err(ManifestError::Feed(table.name.clone()));
            }
            table.store.as_deref().map(names::check).transpose()?;
        }
        Ok(())
    }
}

impl Deploy {
    /// The record's payload.
    pub fn to_bytes(&self) -> Result<Vec<u8>, ManifestError> {
        let bytes = serde_json::to_vec(&DeployRecord { deploy: self, attempts_as_declared: true })?;
        check_limit("deployment bytes", bytes.len() as u64, DEPLOY_MAX_BYTES as u64)?;
        Ok(bytes)
    }

    /// Parses a record's payload.
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        check_limit("deployment bytes", bytes.len() as u64, DEPLOY_MAX_BYTES as u64)?;
        let record: DeployRecord<Self> = serde_json::from_slice(bytes)?;
        let DeployRecord { mut deploy, attempts_as_declared } = record;
        for function in &mut deploy.manifest.functions {
            if !attempts_as_declared && function.max_attempts == OLD_ATTEMPTS_DEFAULT {
                function.max_attempts = 0;
            }
        }
        names::check(&deploy.namespace)?;
        deploy.manifest.check()?;
        Ok(deploy)
    }
}

impl Protocol {
    /// All protocols, by name.
    pub const ALL: [(&'static str, Self); 5] = [
        ("auto", Self::Auto),
        ("halfmoon-read", Self::HalfmoonRead),
        ("halfmoon-write", Self::HalfmoonWrite),
        ("boki", Self::Boki),
        ("unlogged", Self::Unlogged),
    ];

    /// The protocol's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, protocol)| *protocol == self).map_or("auto", |(name, _)| name)
    }

    /// The protocol of this name.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(known, _)| *known == name).map(|(_, protocol)| *protocol)
    }
}

/// Checks a value against its limit.
fn check_limit(what: &'static str, value: u64, limit: u64) -> Result<(), ManifestError> {
    if value <= limit { Ok(()) } else { Err(ManifestError::Limit { what, value, limit }) }
}

/// Checks that each name keeps to the rules, and that no two are the same.
fn check_names<'a>(all: impl Iterator<Item = &'a str>) -> Result<(), ManifestError> {
    let mut seen: Vec<&str> = Vec::new();
    for name in all {
        names::check(name)?;
        if seen.contains(&name) {
            return Err(ManifestError::Twice(name.to_owned()));
        }
        seen.push(name);
    }
    Ok(())
}

fn null_is_default_timeout<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(TIMEOUT_DEFAULT_MS))
}

fn null_is_zero<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(0))
}

fn null_is_zero_u64<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(0))
}

fn runs_as_name<S: Serializer>(runs_as: &RunsAs, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(runs_as.name())
}

/// Parses how a function shares worker processes. A later release may know other ways to share them. Then the
/// function gets a process of its own, which suits every function.
fn runs_as<'de, D: Deserializer<'de>>(from: D) -> Result<RunsAs, D::Error> {
    let name = String::deserialize(from)?;
    Ok(RunsAs::ALL.into_iter().find(|runs_as| runs_as.name() == name).unwrap_or_default())
}

fn is_process(runs_as: &RunsAs) -> bool {
    *runs_as == RunsAs::Process
}

const fn timeout_default() -> u64 {
    TIMEOUT_DEFAULT_MS
}

mod version {
    use std::fmt;
    use std::str::FromStr;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    use super::Version;

    impl Version {
        /// The first bytes, which tell the versions of one call apart.
        #[must_use]
        pub fn short(self) -> u64 {
            self.0.first_chunk().copied().map_or(0, u64::from_le_bytes)
        }

        /// The version of no binary.
        pub const NONE: Self = Self([0; 32]);

        /// The version of a binary with these bytes.
        #[must_use]
        pub fn of(binary: &[u8]) -> Self {
            Self(*blake3::hash(binary).as_bytes())
        }
    }

    impl fmt::Display for Version {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
        }
    }

    impl fmt::Debug for Version {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "Version({self})")
        }
    }

    /// The text of a version is not 64 hexadecimal digits.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
    #[error("a version is 64 hexadecimal digits")]
    pub struct BadVersion;

    impl FromStr for Version {
        type Err = BadVersion;

        fn from_str(text: &str) -> Result<Self, BadVersion> {
            blake3::Hash::from_hex(text).map(|hash| Self(*hash.as_bytes())).map_err(|_| BadVersion)
        }
    }

    impl Serialize for Version {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_str(self)
        }
    }

    impl<'de> Deserialize<'de> for Version {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
            String::deserialize(from)?.parse().map_err(de::Error::custom)
        }
    }
}

pub use version::BadVersion;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Manifest, ManifestError> {
        Manifest::parse(text.as_bytes())
    }

    #[test]
    fn a_short_manifest_gets_defaults() {
        let manifest = parse(r#"{"functions":[{"name":"hello"}]}"#).unwrap();
        let hello = &manifest.functions[0];
        assert_eq!(
            (hello.read_only, hello.timeout_ms, hello.max_attempts, hello.concurrency),
            (false, TIMEOUT_DEFAULT_MS, 0, 0)
        );
        assert_eq!(hello.runs_as, RunsAs::Process);
    }

    #[test]
    fn the_manifest_that_the_sdk_prints_is_parsed() {
        let manifest = parse(
            r#"{"sdk":"rust 0.1.0","layout":1,"functions":[{"name":"f","read_only":false,
                "timeout_ms":null,"max_attempts":3,"concurrency":null}],"tables":[{"name":"t",
                "protocol":"auto","order":"sequential","transactional":true}]}"#,
        )
        .unwrap();
        let function = &manifest.functions[0];
        assert_eq!(function.timeout_ms, TIMEOUT_DEFAULT_MS);
        assert_eq!((function.max_attempts, function.concurrency), (3, 0));
        assert!(manifest.tables[0].transactional);
    }

    #[test]
    fn a_manifest_that_breaks_a_rule_is_refused() {
        for bad in [
            "",
            "{}",
            r#"{"functions":[]}"#,
            r#"{"functions":[{"name":"a.b"}]}"#,
            r#"{"functions":[{"name":"a"},{"name":"a"}]}"#,
            r#"{"functions":[{"name":"a","timeout_ms":999999999}]}"#,
            r#"{"functions":[{"name":"a","retry_for_ms":9999999999}]}"#,
            r#"{"functions":[{"name":"a","keep_keys_s":99999999}]}"#,
            r#"{"functions":[{"name":"a","latest_only":true}]}"#,
            r#"{"functions":[{"name":"a","webhook":{"key_header":"id","without_key":true}}]}"#,
            r#"{"functions":[{"name":"a","queue":{"name":"q.r"}}]}"#,
            r#"{"functions":[{"name":"a","private":true,"webhook":{}}]}"#,
            r#"{"functions":[{"name":"a","queue":{"name":"q","at_once":0}}]}"#,
            r#"{"functions":[{"name":"a","queue":{"name":"q"},"read_only":true}]}"#,
            r#"{"functions":[{"name":"a","queue":{"name":"q"},"webhook":{}}]}"#,
            r#"{"functions":[{"name":"a","queue":{"name":"q"}},
                {"name":"b","queue":{"name":"q","by":"/id"}}]}"#,
            r#"{"functions":[{"name":"a"}],"tables":[{"name":"t"},{"name":"t"}]}"#,
            r#"{"functions":[{"name":"a"}],"tables":[{"name":"t","protocol":"raft"}]}"#,
            r#"{"functions":[{"name":"a"}],
                "tables":[{"name":"t","protocol":"boki","transactional":true}]}"#,
            r#"{"functions":[{"name":"a"}],"tables":[{"name":"t","store":"postgres://db"}]}"#,
            r#"{"functions":[{"name":"a"}],
                "tables":[{"name":"t","store":"db","transactional":true,"watched":true}]}"#,
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_deployment_is_the_same_after_it_was_written_and_parsed() {
        let manifest = parse(
            r#"{"functions":[{"name":"a","read_only":true},{"name":"b","runs_as":"task"},
                    {"name":"c","runs_as":"fibre"}],
                "tables":[{"name":"t","protocol":"halfmoon-write","order":"relaxed"},
                    {"name":"u","prefer":"space"}]}"#,
        )
        .unwrap();

        let deploy = Deploy {
            env: Default::default(),
            namespace: "travel".into(),
            version: Version::of(b"binary"),
            bytes: 6,
            protocol: Protocol::Boki,
            reach: Some(Reach(vec!["travel".into(), "bank.pay".into()])),
            time_s: Some(1_800_000_000),
            removes: vec!["d".into()],
            auto: false,
            exact_limits: true,
            manifest,
        };

        let parsed = Deploy::parse(&deploy.to_bytes().unwrap()).unwrap();
        assert_eq!(parsed, deploy);
        let functions = parsed.manifest.functions.iter();
        let runs_as: Vec<_> = functions.map(|function| function.runs_as).collect();
        assert_eq!(
            runs_as,
            [RunsAs::Process, RunsAs::Task, RunsAs::Process],
            "an unknown way to run means a process"
        );
        assert_eq!(deploy.version.to_string().parse(), Ok(deploy.version));
        for (name, protocol) in Protocol::ALL {
            assert_eq!(serde_json::to_value(protocol).unwrap(), name);
        }
    }

    #[test]
    fn ten_attempts_are_a_limit_only_where_they_were_declared() {
        let functions = r#"[{"name":"a","max_attempts":10},{"name":"b","max_attempts":3}]"#;
        let manifest = parse(&format!(r#"{{"functions":{functions}}}"#)).unwrap();
        let (version, protocol) = (Version::of(b"binary"), Protocol::Auto);
        let deploy = Deploy {
            env: Default::default(),
            namespace: "n".into(),
            version,
            bytes: 6,
            protocol,
            reach: None,
            time_s: None,
            removes: Vec::new(),
            auto: false,
            exact_limits: false,
            manifest,
        };
        let limits = |bytes: &[u8]| {
            let functions = Deploy::parse(bytes).unwrap().manifest.functions;
            functions.iter().map(|function| function.max_attempts).collect::<Vec<_>>()
        };
        assert_eq!(limits(&deploy.to_bytes().unwrap()), [10, 3]);

        // A record of an older release lacks `attempts_as_declared`.
        let older = format!(
            r#"{{"namespace":"n","version":"{version}","bytes":6,"protocol":"auto",
                "functions":{functions},"tables":[]}}"#
        );
        assert_eq!(limits(older.as_bytes()), [0, 3]);
    }
}
