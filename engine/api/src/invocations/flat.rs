//! An invocation as JSON has it: one object, whose keys depend on the state.

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use super::{Invocation, Output, Progress};
use crate::Problem;
use crate::objects::present;

/// A key that only some states have, and that may be `null` in them.
type Nullable<T> = Option<Option<T>>;

/// One call of a function, however many attempts it takes. The keys depend on its state.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Invocation"))]
#[serde(default)]
pub(crate) struct FlatInvocation {
    /// The invocation's id: 32 hexadecimal digits.
    id: String,
    /// `accepted`, `running`, `parked` or `finished`.
    status: String,
    /// `running`, `waiting`, `retrying`, `parked` or `finished`. Later releases may add states. An answer
    /// with the HTTP status 202 may have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
    /// The invocation's function, where known, unless it has finished.
    #[serde(skip_serializing_if = "Option::is_none")]
    function: Nullable<String>,
    /// The number of attempts on the engine that has the invocation, unless it has finished.
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<u32>,
    /// If running or retrying: whether the engine that has made this answer runs the invocation.
    #[serde(skip_serializing_if = "Option::is_none")]
    here: Option<bool>,
    /// If running or retrying: why the last attempt did not end, or what the present one waits for. If
    /// waiting: what the function waits for.
    #[serde(skip_serializing_if = "Option::is_none")]
    trouble: Nullable<String>,
    /// If retrying: the time until the next attempt, in ms, unless one is under way. If waiting: the time
    /// until the deadline, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_in_ms: Nullable<u64>,
    /// If retrying: the time until the invocation is parked, in ms, if time is the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    ends_in_ms: Nullable<u64>,
    /// If parked: the engine that has the invocation.
    #[serde(skip_serializing_if = "Option::is_none")]
    engine: Option<u32>,
    /// If parked, or finished without a result: the reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Problem>,
    /// If finished: the position in the log at which the invocation has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<u64>,
    /// If finished: the result, if it is JSON. It stands here as the function has written it.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    #[cfg_attr(test, schemars(with = "Option<serde_json::Value>"))]
    result: Option<Box<RawValue>>,
    /// If finished: the result, if it is other text in UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    result_text: Option<String>,
    /// If finished: the result, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    result_bytes: Option<Vec<u8>>,
    /// In the answer to a resume: what the engine cannot check.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

impl From<Invocation> for FlatInvocation {
    fn from(Invocation { id, progress }: Invocation) -> Self {
        let with = |status: &str, state: Option<&str>| Self {
            id,
            status: status.to_owned(),
            state: state.map(str::to_owned),
            ..Self::default()
        };

        match progress {
            Progress::Accepted => with("accepted", None),
            Progress::Unfinished => with("running", None),
            Progress::Running { function, attempts, here, trouble } => Self {
                function: Some(function),
                attempts: Some(attempts),
                here: Some(here),
                trouble: Some(trouble),
                ..with("running", Some("running"))
            },
            // The status is "running", because the invocation goes on by itself.
            Progress::Retrying { function, attempts, trouble, next_in_ms, ends_in_ms } => Self {
                function: Some(function),
                attempts: Some(attempts),
                here: Some(true),
                trouble: Some(Some(trouble)),
                next_in_ms: Some(next_in_ms),
                ends_in_ms: Some(ends_in_ms),
                ..with("running", Some("retrying"))
            },
            Progress::Waiting { function, what, next_in_ms } => Self {
                function: Some(Some(function)),
                trouble: Some(Some(what)),
                next_in_ms: Some(next_in_ms),
                ..with("running", Some("waiting"))
            },
            Progress::Parked { function, attempts, error, engine } => Self {
                function: Some(Some(function)),
                attempts: Some(attempts),
                error: Some(error),
                engine: Some(engine),
                ..with("parked", Some("parked"))
            },
            Progress::Finished { cursor, end } => {
                let finished = Self { cursor: Some(cursor), ..with("finished", Some("finished")) };
                match end {
                    Ok(Output::Json(json)) => Self { result: to_raw_value(&json).ok(), ..finished },
                    Ok(Output::Text(text)) => Self { result_text: Some(text), ..finished },
                    Ok(Output::Bytes(bytes)) => Self { result_bytes: Some(bytes), ..finished },
                    Err(error) => Self { error: Some(error), ..finished },
                }
            }
            Progress::Other { status, state } => with(&status, state.as_deref()),
        }
    }
}

impl From<FlatInvocation> for Invocation {
    fn from(flat: FlatInvocation) -> Self {
        let (function, trouble) = (flat.function.flatten(), flat.trouble.flatten());
        let attempts = flat.attempts.unwrap_or(0);
        let output = (flat.result.map(|json| Output::from(json.get().as_bytes())))
            .or(flat.result_text.map(Output::Text))
            .or(flat.result_bytes.map(Output::Bytes));

        // Short answers have only `status`.
        let progress = match (flat.state.as_deref().unwrap_or(&flat.status), output, flat.error) {
            ("accepted", ..) => Progress::Accepted,
            ("running", ..) if flat.state.is_none() && flat.attempts.is_none() => {
                Progress::Unfinished
            }
            ("running", ..) => {
                Progress::Running { function, attempts, here: flat.here.unwrap_or(false), trouble }
            }
            ("waiting", ..) => Progress::Waiting {
                function: function.unwrap_or_default(),
                what: trouble.unwrap_or_default(),
                next_in_ms: flat.next_in_ms.flatten(),
            },
            ("retrying", ..) => Progress::Retrying {
                function,
                attempts,
                trouble: trouble.unwrap_or_default(),
                next_in_ms: flat.next_in_ms.flatten(),
                ends_in_ms: flat.ends_in_ms.flatten(),
            },
            ("parked", _, error) => Progress::Parked {
                function: function.unwrap_or_default(),
                attempts,
                error: error.unwrap_or_default(),
                engine: flat.engine.unwrap_or(0),
            },
            ("finished", _, Some(error)) => {
                Progress::Finished { cursor: flat.cursor.unwrap_or(0), end: Err(error) }
            }
            ("finished", Some(output), None) => {
                Progress::Finished { cursor: flat.cursor.unwrap_or(0), end: Ok(output) }
            }
            _ => Progress::Other { status: flat.status, state: flat.state },
        };
        Self { id: flat.id, progress }
    }
}
