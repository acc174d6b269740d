//! The lines that functions have logged or printed.

use serde::{Deserialize, Serialize};

use crate::history::SilentEngine;
use crate::words::words;

words! {
    /// How a function has written a line.
    LineLevel {
        /// The function has logged an error.
        Error = "error",
        /// The function has logged a warning.
        Warn = "warn",
        /// The function has logged information.
        Info = "info",
        /// The function has logged a detail.
        Debug = "debug",
        /// The function has printed to standard output.
        Stdout = "stdout",
        /// The function has printed to standard error.
        Stderr = "stderr",
    }
}

/// The query of a request for lines. Without an invocation or a function, it asks for all lines.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct LogsQuery {
    /// Only lines of the invocation with this id, and of the functions that it calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invocation: Option<String>,
    /// Only lines of this function.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub function: Option<String>,
    /// Only lines that follow the answer with this `next`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// Lines from all engines.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Logs {
    /// The lines, the oldest first. A line that several attempts have written is here once.
    pub lines: Vec<Line>,
    /// The value of `after` that asks for the following lines.
    pub next: String,
    /// Whether further lines are there already.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// The engines whose lines are missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<SilentEngine>,
}

/// A line of a function.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Line {
    /// When the engine got the line, in ms since 1970.
    pub at_ms: u64,
    /// The invocation's id. A line has none if a process has printed it while it ran several invocations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invocation: Option<String>,
    /// The function that has written the line.
    pub function: String,
    /// How the function has written the line.
    pub level: LineLevel,
    /// The text.
    pub text: String,
}
