//! Walls between namespaces: which functions of other namespaces a function may call or spawn.
//!
//! - W1. A deployment records the [`Reach`] of the token that has made it. A deployment without one reaches
//!   everything: it was made by an older release, without a token, or with a token for all namespaces.
//! - W2. The reach of a function is that of the deployment which has brought its version, as of the position
//!   at which its root sees functions. A callee has its own reach, and not that of its caller.
//! - W3. Engines of older releases ignore a reach. So it counts only for roots that begin after the record
//!   [`Walls`](crate::Record::Walls), which is appended once no such engine is left.
//!
//! All of this is in the log. So the decision is the same in every attempt, on every engine, and after a
//! restore.

use halfmoon_wire::FunctionName;
use serde::{Deserialize, Serialize};

/// What the functions of a deployment may call and spawn, besides their own namespace. Each entry is a whole
/// namespace (`bank`), or one function (`bank.balance`).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reach(pub Vec<String>);

impl Reach {
    /// Whether an entry names this function, or its namespace.
    #[must_use]
    pub fn includes(&self, function: &FunctionName) -> bool {
        self.0.iter().any(|entry| match entry.split_once('.') {
            Some(parts) => parts == (function.namespace(), function.name()),
            None => entry == function.namespace(),
        })
    }
}
