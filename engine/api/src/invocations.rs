//! Invocations: the state of one, and lists of them.

mod flat;
mod numbers;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

pub(crate) use self::flat::FlatInvocation;
use crate::Problem;
use crate::words::words;

words! {
    /// The state of an invocation in a list.
    State {
        /// An attempt is under way, or waits for a worker, the log or the state store.
        Running = "running",
        /// The function waits for a time, or for an object to change.
        Waiting = "waiting",
        /// The attempts fail, and the invocation is tried again.
        Retrying = "retrying",
        /// Too many attempts have failed. The invocation waits to be resumed or cancelled.
        Parked = "parked",
        /// The function has returned an error, or was given up. An engine remembers only the latest.
        Failed = "failed",
        /// The invocation was cancelled. An engine remembers only the latest such invocations.
        Cancelled = "cancelled",
        /// The function has returned a result. An engine remembers only the latest such invocations.
        Succeeded = "succeeded",
    }
}

words! {
    /// The version of its function with which an invocation goes on.
    ResumeVersion {
        /// The version that is deployed now.
        Current = "current",
        /// The version that the invocation began with.
        Recorded = "recorded",
        /// The version that is deployed now, even where it gives other inputs to calls and spawns that an
        /// earlier version has made. Those are not made again.
        CurrentWithOtherInputs = "current-with-other-inputs",
    }
}

/// One call of a function, however many attempts it takes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "FlatInvocation", into = "FlatInvocation")]
pub struct Invocation {
    /// The invocation's id: 32 hexadecimal digits.
    pub id: String,
    /// How far the invocation has come.
    pub progress: Progress,
}

/// How far an invocation has come.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Progress {
    /// The call is durable: it runs even if every process is killed.
    Accepted,
    /// The invocation has not ended, and the answer says no more.
    Unfinished,
    /// An attempt is under way, or waits for a worker, the log or the state store.
    Running {
        /// The invocation's function, where known.
        function: Option<String>,
        /// The number of attempts on the engine that answers.
        attempts: u32,
        /// Whether the engine that answers runs the invocation.
        here: bool,
        /// Why the last attempt did not end, or what the present one waits for.
        trouble: Option<String>,
    },
    /// The function waits for a time, or for an object to change.
    Waiting {
        /// The invocation's function.
        function: String,
        /// What the function waits for, in words.
        what: String,
        /// The time until the deadline, in ms, if there is one.
        next_in_ms: Option<u64>,
    },
    /// The attempts fail, and the invocation is tried again.
    Retrying {
        /// The invocation's function, where known.
        function: Option<String>,
        /// The number of attempts on the engine that has the invocation.
        attempts: u32,
        /// Why the last attempt has failed.
        trouble: String,
        /// The time until the next attempt, in ms, unless one is under way.
        next_in_ms: Option<u64>,
        /// The time until the invocation is parked, in ms, if time is the limit.
        ends_in_ms: Option<u64>,
    },
    /// Too many attempts have failed. The invocation waits to be resumed or cancelled.
    Parked {
        /// The invocation's function.
        function: String,
        /// The number of attempts on the engine that has the invocation.
        attempts: u32,
        /// Why the last attempt has failed.
        error: Problem,
        /// The engine that has the invocation.
        engine: u32,
    },
    /// The invocation has ended.
    Finished {
        /// The position in the log at which the invocation has ended.
        cursor: u64,
        /// The function's result. An error has the code `function_failed`, `in_doubt` or `cancelled`.
        end: Result<Output, Problem>,
    },
    /// A state that this release does not know.
    Other {
        /// The word for clients of older releases, such as `running`.
        status: String,
        /// The word for the state.
        state: Option<String>,
    },
}

/// The result of a function in a JSON document. Each variant has a key of its own there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Output {
    /// The result is JSON.
    #[serde(rename = "result")]
    Json(Value),
    /// The result is other text in UTF-8, or JSON with a number that a [`Value`] would round.
    #[serde(rename = "result_text")]
    Text(String),
    /// The result is not UTF-8.
    #[serde(rename = "result_bytes")]
    Bytes(Vec<u8>),
}

impl Output {
    /// The result with all its bytes, even if it is JSON.
    #[must_use]
    pub fn exact(result: &[u8]) -> Self {
        let text = std::str::from_utf8(result);
        text.map_or_else(|_| Self::Bytes(result.to_vec()), |text| Self::Text(text.to_owned()))
    }

    /// Bytes as JSON only if each of their numbers is written again with the same digits.
    #[must_use]
    pub fn with_same_digits(bytes: &[u8]) -> Self {
        let json = serde_json::from_slice(bytes).ok().filter(|_| numbers::all_stay(bytes));
        json.map_or_else(|| Self::exact(bytes), Self::Json)
    }

    /// The result as the function has written it, if it is JSON.
    #[must_use]
    pub fn as_written(result: &[u8]) -> Option<&RawValue> {
        // A raw value alone may be nested more deeply than its readers allow.
        serde_json::from_slice::<Value>(result).and(serde_json::from_slice(result)).ok()
    }
}

impl From<&[u8]> for Output {
    fn from(result: &[u8]) -> Self {
        let json = serde_json::from_slice(result).ok().filter(|_| numbers::all_fit(result));
        json.map_or_else(|| Self::exact(result), Self::Json)
    }
}

/// The query of a request to show an invocation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ShowQuery {
    /// Gives a result that is JSON as `result_text`, for clients whose parser would round its numbers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub exact: bool,
    /// Waits this long for the invocation to end or to be parked, in ms, and a minute at most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_ms: Option<u64>,
}

/// The query of a request to resume an invocation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ResumeQuery {
    /// The version to go on with. Without one, it is what is deployed now, if anything was deployed since the
    /// failed attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<ResumeVersion>,
}

/// The query of a request to cancel an invocation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CancelQuery {
    /// Ends the invocation at once, even if its function waits. Nothing is undone then.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The query of a request to retry an invocation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RetryQuery {
    /// Retries the invocation even if it has had effects. Its function makes them again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub repeat_effects: bool,
}

/// The query of a request for a list of invocations.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ListQuery {
    /// Only invocations in these states. Without any, all invocations that have not ended.
    #[serde(rename = "state", with = "with_commas", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(with = "Vec<State>"))]
    pub states: Vec<State>,
    /// Only invocations of this function.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub function: Option<String>,
    /// Only invocations whose ids begin with these hexadecimal digits. Without states, they may be in any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The most invocations to list: 1 to 1000. The default is 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(range(min = 1, max = 1000)))]
    pub limit: Option<usize>,
}

/// The part of a list's query that is about time. A search looks at the latest suspended invocations, and at
/// 10,000 others at most. If it may have missed some, the answer says `partial`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TimeQuery {
    /// Only invocations that began at this time or later, in ms since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// Only invocations that began at this time or earlier, in ms since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// Lists the newest invocations, and not the oldest.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub newest_first: bool,
}

/// The query of a request for the invocation with an idempotency key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct KeyQuery {
    /// The idempotency key.
    pub key: String,
}

/// The invocations that one request resumes or cancels. It has to name a function, or states, or both.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Selection {
    /// Only invocations in these states. Without any, all that can be resumed, or that have not ended.
    #[serde(rename = "state", with = "with_commas", skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(test, schemars(with = "Vec<State>"))]
    pub states: Vec<State>,
    /// Only invocations of this function.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub function: Option<String>,
}

/// What a request has done to the invocations that it has selected.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Handled {
    /// The invocations, in the order in which they were handled.
    pub invocations: Vec<HandledInvocation>,
    /// Whether the request has left some out. It handles at most 1000.
    pub more: bool,
    /// The engines whose invocations were left out.
    pub unanswered: Vec<UnansweredEngine>,
}

/// One of the invocations that a request has selected.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct HandledInvocation {
    /// The invocation's id.
    pub id: String,
    /// The error that a request for this invocation alone would have got, if there was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<Problem>,
    /// After a resume: what the engine cannot check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The invocations of all engines.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Invocations {
    /// The invocations, the oldest first, unless the request asks for the newest.
    pub invocations: Vec<ListedInvocation>,
    /// Whether there are more invocations than the limit, or than a search looks at.
    pub more: bool,
    /// Whether a search has not looked at all suspended invocations that may belong in the list.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
    /// The engines whose invocations are missing from the list.
    pub unanswered: Vec<UnansweredEngine>,
}

/// An invocation in a list.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ListedInvocation {
    /// The invocation's id.
    pub id: String,
    /// The invocation's state.
    pub state: State,
    /// The invocation's function, where known.
    pub function: Option<String>,
    /// The time since the invocation began, in ms.
    pub age_ms: u64,
    /// When the invocation was requested, in ms since 1970, where known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at_ms: Option<u64>,
    /// The number of attempts on the engine that has the invocation.
    pub attempts: u32,
    /// Why the last attempt failed, what the present one waits for, or the error of the function.
    pub error: Option<String>,
    /// The time until the next attempt, in ms, if the invocation is tried again by itself, or until the
    /// deadline of its wait.
    pub next_in_ms: Option<u64>,
    /// The time until the invocation is parked, in ms, if time is the limit.
    pub ends_in_ms: Option<u64>,
    /// The engine that has the invocation, or had it last.
    pub engine: u32,
    /// The idempotency key, if the request had one, and where known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Whether the invocation has failed unnoticed. It stays listed until it is retried or dismissed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unnoticed: bool,
    /// Whether the invocation was given up. It is listed as failed, with the error of its last attempt. It
    /// has had no effect, so requests for its id do not find it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub given_up: bool,
}

/// An engine that has not given its list.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct UnansweredEngine {
    /// The engine's number.
    pub engine: u32,
    /// Why the engine has given no list.
    pub why: String,
    /// The number of the engine's unfinished invocations in the log.
    pub unfinished: u64,
}

/// A list of states as one value of a query.
mod with_commas {
    use serde::{Deserialize as _, Deserializer, Serializer};

    use super::State;

    pub(super) fn serialize<S: Serializer>(states: &[State], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&states.iter().map(State::as_str).collect::<Vec<_>>().join(","))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<State>, D::Error> {
        Ok(String::deserialize(from)?.split(',').map(|word| word.trim().into()).collect())
    }
}
