//! What one invocation was asked, and what it has done.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::words::words;

words! {
    /// What a function has done in a step.
    StepKind {
        /// The function has read an object.
        Read = "read",
        /// The function has written an object.
        Write = "write",
        /// The function has deleted an object.
        Delete = "delete",
        /// The function has listed keys of a table.
        Scan = "scan",
        /// A transaction has ended. Its reads and writes are not steps of their own.
        Transaction = "transaction",
        /// The function has called another one. The detail of an undo call ends with ` (undo)`.
        Call = "call",
        /// The function has started another invocation.
        Spawn = "spawn",
        /// The function has begun a side effect.
        SideEffect = "side_effect",
        /// The function has begun to wait.
        Wait = "wait",
        /// An attempt has failed.
        Failure = "failure",
        /// The function has ended.
        End = "end",
    }
}

words! {
    /// Something that a person can do with an invocation.
    Act {
        /// Make its next attempt now.
        Resume = "resume",
        /// Cancel it.
        Cancel = "cancel",
        /// Cancel it with force. A cancel without force only tells its function.
        ForceCancel = "force_cancel",
        /// Run it again.
        Retry = "retry",
        /// Take it off the list of calls that have failed unnoticed.
        Dismiss = "dismiss",
    }
}

/// The request of an invocation, and its steps.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct History {
    /// The invocation's id. If the invocation was retried, this is the id of the latest one.
    pub id: String,
    /// The invocation's function, where known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub function: Option<String>,
    /// The version that the invocation has run last, where known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The idempotency key, if the request had one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The input, if it is JSON.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "even_null")]
    pub input: Option<Value>,
    /// The input, if it is other text in UTF-8, or JSON with a number whose digits would change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_text: Option<String>,
    /// The input, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_bytes: Option<Vec<u8>>,
    /// The bytes of the whole input, if only its beginning is shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_len: Option<u64>,
    /// When the invocation was requested, in ms since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at_ms: Option<u64>,
    /// Who has started the invocation: `client`, `token NAME`, `schedule`, `call ID of FUNCTION`,
    /// `undo in call ID of FUNCTION`, or `retry of ID`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<String>,
    /// The steps, the oldest first. A step that several attempts have made is here once.
    pub steps: Vec<Step>,
    /// Why steps are missing, if some are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steps_missing: Option<String>,
    /// The engines that may have further steps.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<SilentEngine>,
    /// What can be done with the invocation now.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub acts: Vec<Act>,
    /// The objects that the invocation waits for. Those whose keys are not UTF-8 are left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waits_for: Vec<Awaited>,
}

/// An object that an invocation waits for, such as a promise.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Awaited {
    /// The object's table, as NAMESPACE/NAME.
    pub table: String,
    /// The object's key.
    pub key: String,
}

/// Something that a function has done.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Step {
    /// The kind of the step.
    pub kind: StepKind,
    /// What the step is about, for people: an object, a function or an error. It may be empty.
    pub detail: String,
    /// When the step was first made, in ms since 1970.
    pub at_ms: u64,
    /// The same in µs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at_us: Option<u64>,
    /// 0 for the invocation's own function, 1 for one that this calls, and so on.
    pub depth: u32,
    /// The time from the step's beginning to its answer, in ms, with all failed tries. The end of a function
    /// that was called has the time of its last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// The same in µs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub took_us: Option<u64>,
    /// The beginning of the step's result, for people, if that was noted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
    /// The beginning of its error, if it has ended with one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The namespaces that the step tells of, apart from the invocation's own. Its detail, result and error
    /// need a token that is valid there.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub namespaces: Vec<String>,
}

/// An engine that has not answered.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SilentEngine {
    /// The engine's number.
    pub engine: u32,
    /// Why there is no answer.
    pub why: String,
}

/// Parses a key that is there. `null` is a value like any other.
fn even_null<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(from).map(Some)
}
