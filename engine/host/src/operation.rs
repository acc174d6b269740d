//! The messages of a function to its engine.

use halfmoon_channel::OperationOf;

use crate::value::Value;

/// A message of a function.
pub enum Message {
    /// The function asks for an operation. The number is the request's id, and the answer has the same one.
    Ask(u64, Operation),
    /// The function has ended. No message follows.
    Finish(Finished),
}

/// An operation that a function asks for. Its names, keys and values are copied out of the message.
pub type Operation = OperationOf<String, Vec<u8>, Value>;

/// How a function ended.
#[derive(Clone)]
pub enum Finished {
    /// The function returned a result.
    Returned(Value),
    /// The function returned an error.
    Failed(Value),
    /// The function has ended because it was told that its attempt is over.
    Unwound,
    /// The function panicked.
    Crashed(String),
    /// The function wants to be attempted again.
    Retry {
        /// The reason that the function gives.
        why: String,
        /// The shortest pause before the next attempt, in ms; 0 if the engine is to choose it.
        after_ms: u64,
    },
}

impl Message {
    /// The input, value or result that the message carries, if it has one.
    pub fn value_mut(&mut self) -> Option<&mut Value> {
        match self {
            Self::Ask(_, operation) => operation.value_mut(),
            Self::Finish(Finished::Returned(value) | Finished::Failed(value)) => Some(value),
            Self::Finish(_) => None,
        }
    }
}
