//! Queues, and the calls in them.

use serde::{Deserialize, Serialize};

/// The query of a request for queues.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct QueuesQuery {
    /// Only the queue with this full name, with its keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Only this key of that queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// The queues that the caller may see.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Queues {
    /// The queues, in the order of their names.
    pub queues: Vec<Queue>,
}

/// A queue. Its numbers are those of the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Queue {
    /// The queue's full name.
    pub name: String,
    /// The deployed functions that are in it.
    pub functions: Vec<String>,
    /// The most calls of one key that run at once.
    pub at_once: u32,
    /// The most attempts of one key in a period.
    pub rate: Option<Rate>,
    /// The calls that have had their turn, and have not ended.
    pub running: u64,
    /// The calls that wait for their turn.
    pub waiting: u64,
    /// For how long the oldest of those has waited, in ms.
    pub oldest_wait_ms: Option<u64>,
    /// Some of the keys that have calls, if the query names this queue.
    pub keys: Vec<Key>,
    /// Whether there are more such keys.
    pub more_keys: bool,
}

/// A number of attempts in a period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Rate {
    /// The number.
    pub calls: u32,
    /// The period, in ms.
    pub period_ms: u64,
}

/// The calls of a queue that have one key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Key {
    /// The key.
    pub key: String,
    /// The calls that have had their turn, and have not ended.
    pub running: u64,
    /// The calls that wait for their turn. They are counted up to about a thousand.
    pub waiting: u64,
    /// Whether more calls wait than are counted.
    pub more_waiting: bool,
    /// The first of the calls that run, and then the first of those that wait.
    pub calls: Vec<QueuedCall>,
}

/// A call in a queue.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct QueuedCall {
    /// The call's id.
    pub id: String,
    /// The name of its function.
    pub function: String,
    /// Whether the call has had its turn.
    pub has_turn: bool,
    /// Whether it is parked, and so keeps its place until a person resumes or cancels it.
    pub is_parked: bool,
    /// How long ago the call was started, in ms.
    pub age_ms: u64,
}
