//! Tables, and how they are logged.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::words::words;

words! {
    /// How the operations on a table are logged.
    Protocol {
        /// The system chooses.
        Auto = "auto",
        /// Reads append nothing to the log.
        HalfmoonRead = "halfmoon-read",
        /// Writes append nothing to the log.
        HalfmoonWrite = "halfmoon-write",
        /// Reads and writes append. No table can be switched to this.
        Boki = "boki",
        /// Nothing is logged, so an effect may happen more than once. No table can be switched to this.
        Unlogged = "unlogged",
        /// Only to switch a table: the declaration in the application decides again.
        Declared = "declared",
    }
}

words! {
    /// What the system saves when it chooses the protocol of a table.
    Prefer {
        /// The time that operations take.
        Time = "time",
        /// The bytes that operations leave in the log.
        Space = "space",
    }
}

words! {
    /// Who decides how a table is logged.
    DecidedBy {
        /// The application, which declares the table.
        Declaration = "declaration",
        /// A person, who has set the protocol.
        Operator = "operator",
        /// The engines, from what functions do with the table.
        System = "system",
    }
}

words! {
    /// What a switch does with the objects of a table.
    SwitchStep {
        /// The objects are copied to the place of the new protocol.
        Converting = "converting",
        /// The old copies of the objects are removed.
        Emptying = "emptying",
    }
}

/// The query of a request that decides how a table is logged.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SetTableQuery {
    /// How the table is logged from now on.
    pub protocol: Protocol,
    /// What to save, if the protocol is `auto`. The default is `time`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Prefer>,
}

/// A decision about a table that is durable. The switch may still be under way.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TableSet {
    /// The table's name: NAMESPACE/NAME.
    pub name: String,
    /// The protocol that was asked for.
    pub protocol: Protocol,
}

/// The query of a request to adopt an external table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AdoptQuery {
    /// Adopts the table even if its database has gone back. The writes that the database lacks are lost.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_loss: bool,
}

/// An external table that belongs to this cluster now.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Adopted {
    /// The table's name: NAMESPACE/NAME.
    pub name: String,
    /// The table's era. It is 1 at first, and rises whenever the owner changes.
    pub era: u32,
}

/// The declared tables that the caller may see.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Tables {
    /// The tables.
    pub tables: Vec<Table>,
}

/// How a table is logged, and why.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Table {
    /// The table's name: NAMESPACE/NAME.
    pub name: String,
    /// How the table is logged. During a switch, this is the protocol that it had before.
    pub protocol: Protocol,
    /// The order that the table promises: `sequential` or `relaxed`.
    pub order: String,
    /// Whether transactions use the table.
    pub transactional: bool,
    /// Whether transactions keep the table from being switched.
    pub pinned: bool,
    /// Who decides how the table is logged.
    pub decided_by: DecidedBy,
    /// The protocol to which the table is being switched, or waits to be switched.
    pub switching_to: Option<Protocol>,
    /// Why the switch has not begun.
    pub waits_for: Option<String>,
    /// How far the objects are converted or removed, while that goes on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<SwitchProgress>,
    /// What the system saves, if it chooses the protocol.
    pub prefers: Option<Prefer>,
    /// What functions do with the table, if the system chooses the protocol and has measured that.
    pub load: Option<Load>,
    /// What the system expects an operation to cost, by protocol.
    #[cfg_attr(test, schemars(with = "Option<BTreeMap<String, Estimate>>"))]
    pub estimates: Option<BTreeMap<Protocol, Estimate>>,
    /// The name of the secret with the address of the table's store, if the table is external.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<String>,
    /// Why the engine that answers cannot use the table's store now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store_problem: Option<String>,
    /// How long the table's feed keeps commits, in seconds, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feed_s: Option<u64>,
    /// The latest switches, the oldest first.
    pub switches: Vec<Switch>,
}

/// How far a switch has come with the objects of a table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SwitchProgress {
    /// What is done with the objects.
    pub step: SwitchStep,
    /// The number of objects for which that is done.
    pub objects: u64,
    /// Why the step does not go on.
    pub waits_for: Option<String>,
}

/// What functions do with a table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Load {
    /// Reads in a second.
    pub reads_per_s: u32,
    /// Writes in a second.
    pub writes_per_s: u32,
    /// The bytes of a value, on average.
    pub value_bytes: u32,
}

/// What an operation costs with one protocol, on average.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Estimate {
    /// The time that the operation takes, in µs.
    pub us: f64,
    /// The bytes that the operation leaves in the log.
    pub bytes: f64,
}

/// A past switch of a table, or the present one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Switch {
    /// The protocol to which the table was to be switched.
    pub to: Protocol,
    /// The time since the switch began, in ms.
    pub began_ms_ago: u64,
    /// How long the switch took, in ms, unless it is under way.
    pub took_ms: Option<u64>,
    /// Whether the switch was given up.
    pub given_up: bool,
    /// Why the switch was made.
    pub why: String,
}

/// The query of a request to resolve a promise.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ResolveQuery {
    /// The promise's key, of 1024 bytes at most.
    #[cfg_attr(test, schemars(default))]
    pub key: String,
}

/// A promise that has the requested value.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Resolved {
    /// The position in the log from which on the promise has the value.
    pub cursor: u64,
}
