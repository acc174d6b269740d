//! Deployments, and the functions that they bring.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::tables::{Prefer, Protocol};

/// The query of a deployment.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DeployQuery {
    /// The namespace of the binary's functions and tables. Without one, it is `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The protocol of the tables that declare none. Without one, a namespace keeps its protocol, and a new
    /// one gets `auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// Whether to deploy all tables as not transactional. The protocols `boki` and `unlogged` need this, as
    /// they have no transactions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_transactions: bool,
    /// Whether to remove the functions that the binary leaves behind.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prune: bool,
    /// Whether those functions stay, with their old code. A binary that leaves some behind needs this or
    /// `prune`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep: bool,
    /// Whether the binary may replace or remove functions of what looks like another program.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// Whether the deployment may lack variables that the replaced version has.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub forget_env: bool,
}

/// The part of a deployment's query that names the program.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ProgramQuery {
    /// The name of the program, such as that of its file: 255 bytes at most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
}

/// The query of a rollback.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RollbackQuery {
    /// The namespace. Without one, it is `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The version to go back to, or its first digits.
    pub version: String,
}

/// A deployment that was made.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Deployment {
    /// The namespace of the binary's functions and tables.
    pub namespace: String,
    /// The BLAKE3 hash of the binary, in hexadecimal digits.
    pub version: String,
    /// The protocol of the namespace's tables, unless they declare one of their own.
    pub protocol: Protocol,
    /// The binary's functions.
    pub functions: Vec<DeclaredFunction>,
    /// The binary's tables.
    pub tables: Vec<DeclaredTable>,
    /// The position of the deployment in the log. A call with this cursor finds the functions at any engine.
    pub cursor: u64,
    /// The binary's functions that did not exist before.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub new: Vec<String>,
    /// The binary's functions that had another version before.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed: Vec<String>,
    /// The functions of earlier versions of the program that the binary lacks. They can still be called.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_behind: Vec<String>,
    /// The functions that the deployment has removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// The environment variables of the deployment's workers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// A sentence for each engine that has not started the program, and for each library that is no part of
    /// the version.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The query with which one engine lets another start the workers of a version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StartQuery {
    /// The namespace. Without one, it is `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The version, with all of its digits.
    pub version: String,
    /// The versions that it replaces, separated by commas.
    pub replaces: String,
}

/// How far an engine is with the workers of a version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "status", rename_all = "snake_case")]
pub enum Start {
    /// Further workers start, if the request is sent again.
    Starting {
        /// The number of workers that are ready.
        ready: u64,
    },
    /// The workers are ready.
    Ready {
        /// The shared libraries that they have loaded, apart from those of the host's packages.
        libraries: Vec<String>,
    },
    /// The program has ended, or has not got ready in time.
    Failed {
        /// The reason, with the program's last lines.
        why: String,
    },
    /// The engine or its host cannot start the program now.
    Unable {
        /// The reason.
        why: String,
    },
}

/// What a program would make of the unfinished calls of its functions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DeployCheck {
    /// The BLAKE3 hash of the binary, in hexadecimal digits.
    pub version: String,
    /// The number of calls that wait, or are parked.
    pub suspended: u64,
    /// The number of calls that are on an engine. None of them is in the sample.
    pub running: u64,
    /// Whether there are more calls than the engine has counted.
    pub more: bool,
    /// The sample: up to 1000 of the suspended calls.
    pub calls: Vec<CheckedCall>,
}

/// A call that was replayed on a program.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CheckedCall {
    /// The call's id.
    pub id: String,
    /// The call's function.
    pub function: String,
    /// Where the program differs. Without this, the call could move to it.
    pub differs: Option<String>,
    /// Whether the call has recorded results whose arguments cannot be compared.
    pub uncompared: bool,
}

/// A function is removed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Undeployed {
    /// A call with this cursor does not find the function at any engine.
    pub cursor: u64,
}

/// The interpreters with which an engine runs bundles.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Runtimes {
    /// Their names, such as `python3.12`.
    pub runtimes: Vec<String>,
}

/// The query of a list of versions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct VersionsQuery {
    /// Counts the calls of each version, which may take some seconds. The list then also has the versions
    /// that are kept only for their calls, with no more than their namespace and hash.
    pub calls: bool,
}

/// The versions that the caller may see. The latest deployment comes first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Versions {
    /// The versions.
    pub versions: Vec<KeptVersion>,
}

/// A binary that the cluster keeps, and its latest deployment into a namespace.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct KeptVersion {
    /// The namespace.
    pub namespace: String,
    /// The BLAKE3 hash of the binary, in hexadecimal digits.
    pub version: String,
    /// The length of the binary.
    pub bytes: u64,
    /// The time of the deployment, by RFC 3339. Releases before 0.3.0 have not recorded it.
    pub deployed: Option<String>,
    /// The position of the deployment in the log.
    pub cursor: u64,
    /// The version that the program had before.
    pub replaces: Option<String>,
    /// The functions that have this version now, by their names within the namespace.
    pub current_for: Vec<String>,
    /// The name of the program, if its deployment has given one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
    /// All functions of the binary, by their names within the namespace.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub functions: Vec<String>,
    /// Whether the binary has a public webhook. A rollback to it then needs the right `publish`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_public_webhook: bool,
    /// The number of its calls that have not ended, if the request asks for that, and all could be counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub calls: Option<u64>,
}

/// A function, as its binary declares it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DeclaredFunction {
    /// The function's name within the namespace.
    pub name: String,
    /// Whether the function neither writes nor has other effects.
    pub read_only: bool,
    /// The longest time of one attempt, in ms.
    pub timeout_ms: u64,
    /// The most attempts before a call is parked; 0 means any number.
    pub max_attempts: u32,
    /// How long a call is attempted again before it is parked, in ms; 0 if the function does not say.
    pub retry_for_ms: u64,
    /// The most invocations at once on one engine; 0 means as many as there are workers.
    pub concurrency: u32,
    /// How the function's invocations share worker processes, unless each has a process of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runs_as: Option<String>,
}

/// A table, as a binary declares it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DeclaredTable {
    /// The table's name within the namespace.
    pub name: String,
    /// How the table is logged. Without a protocol, or with `auto`, that of the namespace applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// The order that the table promises: `sequential` or `relaxed`.
    pub order: String,
    /// Whether transactions use the table.
    pub transactional: bool,
    /// What the system saves if it chooses the protocol.
    pub prefer: Prefer,
}

/// The deployed functions that the caller may see.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Functions {
    /// The functions.
    pub functions: Vec<Function>,
    /// With `calls`: the upper bounds of the functions' `buckets`, in µs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bounds_us: Vec<u64>,
    /// With `calls`: the engines whose counts are missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<crate::history::SilentEngine>,
}

/// The query of a request for the functions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct FunctionsQuery {
    /// Adds what has become of the calls of each function, on all engines.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub calls: bool,
}

/// What has become of the calls of a function. Each engine counts the ends since its start. A call that a
/// function makes and waits for in its own attempt counts as a part of that function.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct FunctionCalls {
    /// The calls that have ended, or were given up.
    pub ended: u64,
    /// Those of them that have had an error that is not expected, or were given up.
    pub errors: u64,
    /// How many of them have taken up to each of `bounds_us`, and longer than the one before. The last number
    /// is for all longer calls.
    pub buckets: Vec<u64>,
    /// Whether ends are missing, because an engine has too many functions to count each.
    pub partial: bool,
    /// The suspended calls that wait.
    pub waiting: u64,
    /// The suspended calls that wait for their next attempt.
    pub retrying: u64,
    /// The suspended calls that are parked.
    pub parked: u64,
    /// The calls that have failed unnoticed.
    pub unnoticed: u64,
    /// The problems of the status that are about this function's failures.
    pub problems: Vec<String>,
}

impl FunctionCalls {
    /// Adds what another engine has counted. Each engine knows all suspended calls, so those are not added.
    pub fn add(&mut self, other: &Self) {
        let buckets = self.buckets.iter_mut().zip(&other.buckets);
        let sums = [(&mut self.ended, &other.ended), (&mut self.errors, &other.errors)];
        buckets.chain(sums).for_each(|(own, other)| *own = own.saturating_add(*other));
        self.partial |= other.partial;
        self.problems.extend_from_slice(&other.problems);
        self.problems.sort();
        self.problems.dedup();
    }
}

/// A function in its current version.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Function {
    /// The function's name: NAMESPACE.NAME, or only NAME in the namespace `default`.
    pub name: String,
    /// The BLAKE3 hash of the function's binary, in hexadecimal digits.
    pub version: String,
    /// Whether the function neither writes nor has other effects.
    pub read_only: bool,
    /// The longest time of one attempt, in ms.
    pub timeout_ms: u64,
    /// The most attempts before a call is parked; 0 means any number.
    pub max_attempts: u32,
    /// How long a call is attempted again before it is parked, in ms, if time is the limit.
    pub retry_for_ms: Option<u64>,
    /// The most invocations at once on one engine; 0 means as many as there are workers.
    pub concurrency: u32,
    /// How the function's invocations share worker processes.
    pub runs_as: String,
    /// The namespaces and functions that the function may call, unless it may call all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reach: Option<Vec<String>>,
    /// Whether the function is a webhook, whose input is an HTTP request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_webhook: bool,
    /// Whether only other functions and its schedule can start the function.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_private: bool,
    /// What has become of the function's calls, if the request asks for that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub calls: Option<FunctionCalls>,
}

/// The schedules that the caller may see.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Schedules {
    /// The schedules.
    pub schedules: Vec<Schedule>,
}

/// A function that runs by itself.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Schedule {
    /// The function's name.
    pub function: String,
    /// The cron expression.
    pub cron: String,
    /// The time zone.
    pub zone: String,
    /// The time of the next run, by RFC 3339, once an engine has planned it. It is in the past if the run is
    /// late.
    pub next: Option<String>,
    /// The id of the last run.
    pub last: Option<String>,
    /// Whether the last run has not ended. The next one waits for that.
    pub is_running: bool,
}
