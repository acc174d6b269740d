//! The errors with which engines answer.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::words::words;

words! {
    /// The kind of an error.
    ErrorCode {
        /// The request is malformed.
        BadRequest = "bad_request",
        /// The port speaks HTTPS, and the request came without it.
        NeedsTls = "needs_tls",
        /// The request has no token, or one that is not valid.
        Unauthorized = "unauthorized",
        /// The token does not allow the request.
        Forbidden = "forbidden",
        /// The function does not exist.
        UnknownFunction = "unknown_function",
        /// The invocation was not found.
        UnknownInvocation = "unknown_invocation",
        /// The table does not exist.
        UnknownTable = "unknown_table",
        /// The table has no object with this key.
        UnknownObject = "unknown_object",
        /// The path does not exist at this address.
        NoSuchPath = "no_such_path",
        /// The path takes another method.
        WrongMethod = "wrong_method",
        /// The body did not arrive in time.
        BodyTimeout = "body_timeout",
        /// The call was cancelled.
        Cancelled = "cancelled",
        /// The invocation is not parked, and none of its attempts has failed.
        NotParked = "not_parked",
        /// The invocation has not ended with an error.
        NotFailed = "not_failed",
        /// A retry would repeat effects of the invocation.
        HadEffects = "had_effects",
        /// The deployment does not fit what is deployed.
        DeployRefused = "deploy_refused",
        /// The engine has no key for secrets, or the cluster cannot take another secret.
        SecretRefused = "secret_refused",
        /// The table cannot have this protocol, is not watched, or has no feed.
        TableRefused = "table_refused",
        /// The promise has another value, and keeps it.
        ResolvedOtherwise = "resolved_otherwise",
        /// The log has not kept the input of the call, or the call was retried too often.
        InputGone = "input_gone",
        /// The moment of the first page of a scan is not kept any more.
        SnapshotGone = "snapshot_gone",
        /// The feed does not have all commits after the cursor.
        CursorGone = "cursor_gone",
        /// The body is over its limit.
        TooLarge = "too_large",
        /// The body has a `Content-Encoding`.
        UnsupportedEncoding = "unsupported_encoding",
        /// The function has returned this error. It is the answer of the call.
        FunctionFailed = "function_failed",
        /// The same, but one of its side effects was given up, and may have happened.
        InDoubt = "in_doubt",
        /// The idempotency key belongs to a call with another input.
        KeyReused = "key_reused",
        /// The engine or the log is full. This request has had no effect.
        Overloaded = "overloaded",
        /// The call has reached its limit of failures, and waits to be resumed or cancelled.
        Parked = "parked",
        /// The engine cannot serve now. This request has had no effect.
        Unavailable = "unavailable",
        /// Every attempt has failed, and the call has had no effect.
        GaveUp = "gave_up",
        /// The call may or may not run.
        Unknown = "unknown",
    }
}

impl ErrorCode {
    /// The HTTP status of an answer with this code. It is 500 for a code that is not known.
    #[must_use]
    pub const fn status(&self) -> u16 {
        match self {
            Self::BadRequest | Self::NeedsTls => 400,
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::UnknownFunction
            | Self::UnknownInvocation
            | Self::UnknownTable
            | Self::UnknownObject
            | Self::NoSuchPath => 404,
            Self::WrongMethod => 405,
            Self::BodyTimeout => 408,
            Self::Cancelled
            | Self::NotParked
            | Self::NotFailed
            | Self::HadEffects
            | Self::DeployRefused
            | Self::SecretRefused
            | Self::ResolvedOtherwise
            | Self::TableRefused => 409,
            Self::InputGone | Self::SnapshotGone | Self::CursorGone => 410,
            Self::TooLarge => 413,
            Self::UnsupportedEncoding => 415,
            Self::FunctionFailed | Self::InDoubt | Self::KeyReused => 422,
            Self::Overloaded => 429,
            Self::Parked | Self::Other(_) => 500,
            Self::Unavailable | Self::GaveUp | Self::Unknown => 503,
        }
    }

    /// Whether the error says what has become of the call with the request's key.
    #[cfg(feature = "client")]
    pub(crate) const fn is_verdict(&self) -> bool {
        matches!(
            self,
            Self::FunctionFailed | Self::InDoubt | Self::Cancelled | Self::Parked | Self::KeyReused
        )
    }
}

/// An error of a request, or of an invocation.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, into = "WrittenProblem")]
pub struct Problem {
    /// The kind of the error, for programs.
    pub code: ErrorCode,
    /// What has happened, for people.
    pub message: String,
    /// What a person can do about it.
    pub hint: Option<String>,
}

/// An error of a request, or of an invocation.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
struct WrittenProblem {
    /// The kind of the error, for programs.
    code: ErrorCode,
    /// What has happened, for people.
    message: String,
    /// What a person can do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
    /// With the code `function_failed`: whether the function has ended because it was told of a cancel.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cancelled: bool,
}

/// The hint of an error that a cancel has caused. Programs build a [`Problem`] from its three fields, so it
/// cannot get another one. This text stands for the key `cancelled` instead, and must never change.
const AFTER_CANCEL: &str = "the function was told of a cancel";

impl Problem {
    /// The error that a function has returned because it was told of a cancel.
    #[must_use]
    pub fn after_cancel(message: String) -> Self {
        Self { code: ErrorCode::FunctionFailed, message, hint: Some(AFTER_CANCEL.to_owned()) }
    }

    /// Whether a cancel has ended the call, and has left nothing in doubt.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.code == ErrorCode::Cancelled || self.hint.as_deref() == Some(AFTER_CANCEL)
    }
}

impl From<Problem> for WrittenProblem {
    fn from(Problem { code, message, hint }: Problem) -> Self {
        Self { cancelled: hint.as_deref() == Some(AFTER_CANCEL), code, message, hint }
    }
}

#[cfg(test)]
impl schemars::JsonSchema for Problem {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Problem".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        WrittenProblem::json_schema(generator)
    }
}

/// The message, and the hint in parentheses.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hint {
            Some(hint) => write!(f, "{} ({hint})", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// The body of every answer with a status of 400 or more.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErrorAnswer {
    /// The error.
    pub error: Problem,
}
