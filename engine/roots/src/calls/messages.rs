//! What clients ask about calls, and the answers.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

pub use halfmoon_api::invocations::{ListedInvocation as ListedRoot, State};
use halfmoon_host::stages::Stages;
use halfmoon_registry::WebhookSpec;
use halfmoon_wire::payload::Provenance;
use halfmoon_wire::{FunctionName, InstanceId, NodeId, SeqNum};
use tokio::sync::oneshot;

use crate::base::trace::Caller;
use crate::base::tree::Appends;
use crate::base::{Ended, NotDone};

/// How fresh a root's reads are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Consistency {
    /// Reads see what this engine has applied. The tail lease limits how far that may lag behind the log.
    Sequential,
    /// Reads see everything that was written before the request came.
    #[default]
    Linearizable,
}

/// When the caller is to be answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// When the root has ended.
    Result,
    /// When the root is sure to run, even if nodes are killed.
    Accepted,
}

/// A request to run a function.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Invoke {
    /// The root's id: derived from the client's key, or drawn at random.
    pub id: InstanceId,
    /// Whether the id comes from an idempotency key.
    pub keyed: bool,
    /// The ids under which the log may already have the call with this key. The first of these that the log
    /// has is used. If it has none, `id` is used.
    pub known_ids: Vec<InstanceId>,
    /// The function to run.
    pub function: FunctionName,
    /// The function's input.
    pub input: Vec<u8>,
    /// How fresh the function's reads are.
    pub consistency: Consistency,
    /// The root sees the log at least up to this position.
    pub cursor: SeqNum,
    /// The function does not begin before this time, in ns since 1970.
    pub start_at_ns: Option<u64>,
    /// The key and the sender of the request, for people.
    pub provenance: Provenance,
    /// When to answer.
    pub wait: Wait,
    /// How long the client waits for the result, in ns, if it says so.
    pub within_ns: Option<u64>,
    /// What the request says of its caller's trace.
    pub caller: Caller,
    /// The webhook for which the input was made, if it is the request to one.
    pub webhook: Option<Box<WebhookSpec>>,
    /// Whether an operator repeats a call that has failed. Only such a request may name a private function.
    pub is_retry: bool,
}

/// The answer to [`Invoke`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Invoked {
    /// The root has ended.
    Ended {
        /// How the root has ended.
        ended: Ended,
        /// The root's cursor at its end. A request that passes this cursor sees what the root wrote.
        cursor: SeqNum,
        /// Appends before this answer, by all attempts on this engine.
        appends: Appends,
        /// False only if the root is known to have changed nothing.
        may_have_effects: bool,
        /// Whether the function has returned an error that is a normal end.
        is_expected_error: bool,
        /// Where the time has gone. `None` if the root was suspended, or has had several callers.
        stages: Option<Stages>,
    },
    /// The root is sure to run.
    Accepted,
    /// The root goes on: on another engine, or for longer than the caller waits.
    Running,
    /// The root's attempts have failed for a while. It is tried again, whether the caller waits or not.
    Retrying(Retry),
    /// The engine does not know whether the root runs. The text says why.
    Unsure(String),
    /// Too many attempts have failed. The root waits to be resumed or cancelled.
    Parked {
        /// The last attempt's error.
        error: String,
    },
    /// The root was given up, and has left no trace. So the client can safely send the request again.
    GaveUp {
        /// The last attempt's error.
        error: String,
    },
    /// The key was used before with another input.
    KeyReused,
    /// The log has the call with this key under another id. The field is the same request with that id. The
    /// gateway has to send it instead.
    KnownAs(Box<Invoke>),
    /// The request's cursor lies beyond the end of the log.
    BeyondTail {
        /// The position that the request asks for.
        cursor: SeqNum,
        /// Where the log ends.
        tail: SeqNum,
    },
    /// The start cannot be delayed, because of the namespace's protocol, or because some node is too old.
    CannotDelay,
    /// The function is private.
    Private,
    /// The function is in a queue, and the input has no key. The text says why.
    WithoutKey(String),
    /// There is no such function. The field has the names of similar ones.
    Unknown(Vec<String>),
    /// The engine has no room. The text says why.
    Overloaded(String),
    /// The engine cannot serve now. The text says why.
    Unavailable(String),
}

impl Invoked {
    /// The answer with an end that was looked up.
    #[must_use]
    pub fn found(ended: Ended, cursor: SeqNum) -> Self {
        Self::Ended {
            ended,
            cursor,
            appends: Appends::default(),
            may_have_effects: true,
            is_expected_error: false,
            stages: None,
        }
    }

    /// The answer if a caller cannot wait any longer, and the root's Init is not known to be durable.
    #[must_use]
    pub fn not_taken() -> Self {
        Self::Unsure("the log has not taken the invocation yet; it may still run".to_owned())
    }
}

/// The state of a root that has failed, and is attempted again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Retry {
    /// The function that the root runs, where known.
    pub function: Option<String>,
    /// Attempts so far, on this engine.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub error: String,
    /// Time until the next attempt, in ms; `None` if one is under way.
    pub next_in_ms: Option<u64>,
    /// Time until the root is parked if its attempts keep failing, in ms; `None` if the number of attempts is
    /// the limit.
    pub ends_in_ms: Option<u64>,
}

/// Why a root that is under way has not ended yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trouble {
    /// The reason, without anything that a function has read or written.
    pub in_short: String,
    /// The reason with a key or an error, if there is one. It has its [sources](crate::sources).
    pub in_full: Option<String>,
}

impl From<String> for Trouble {
    fn from(in_short: String) -> Self {
        Self { in_short, in_full: None }
    }
}

impl From<Trouble> for String {
    fn from(trouble: Trouble) -> Self {
        trouble.in_full.unwrap_or(trouble.in_short)
    }
}

/// The state of a root, as far as it is known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RootStatus {
    /// Neither this engine nor the log knows the root. Its records may be trimmed, or it may have left no
    /// trace. It may also run on another engine, which has logged nothing of it yet.
    Unknown,
    /// The root is under way.
    Running {
        /// The function that the root runs, where known.
        function: Option<String>,
        /// Attempts so far, on this engine.
        attempts: u32,
        /// Whether this engine runs the root.
        here: bool,
        /// Why the root's last attempt did not end, or what the present one waits for, where known.
        trouble: Option<Trouble>,
    },
    /// The root's attempts fail, and this engine tries it again.
    Retrying(Retry),
    /// The root is suspended, because its function waits.
    Waiting {
        /// The function that the root runs.
        function: String,
        /// What the function waits for, in words.
        what: String,
        /// Time until the deadline, in ms, if there is one.
        next_in_ms: Option<u64>,
    },
    /// Another engine has the root.
    Elsewhere {
        /// The engine that has the root.
        engine: NodeId,
        /// The function that the root runs, where known.
        function: Option<String>,
    },
    /// The root has ended.
    Ended {
        /// How the root has ended.
        ended: Ended,
        /// The root's cursor at its end.
        cursor: SeqNum,
    },
    /// Too many attempts have failed on this engine. The root can be resumed.
    Parked {
        /// The function that the root runs.
        function: String,
        /// Attempts so far.
        attempts: u32,
        /// The last attempt's error.
        error: String,
    },
    /// The engine cannot tell now. The text says why.
    Unavailable(String),
}

/// The version that further attempts of a root run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Choice {
    /// The version that is deployed now.
    Current,
    /// The version that the root began with.
    Recorded,
    /// Like `Current`, and that version may give other inputs to the calls and spawns that it replays.
    CurrentWithOtherInputs,
}

/// The answer to [`Command::Resume`](crate::command::Command::Resume).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resumed {
    /// The next attempt is made now.
    Yes,
    /// Likewise, but another version gets results of side effects whose arguments cannot be compared.
    Uncompared,
    /// None of the root's attempts here has failed, so there is nothing to resume.
    Runs,
    /// The root's function waits, and the request names no version.
    Waits,
    /// The root is set aside, so it can only be cancelled.
    SetAside,
    /// The engine does not have the root.
    NotHere,
    /// The log has not taken the request, or it is unknown whether it has.
    NotDone(NotDone),
}

/// The answer to [`Command::Cancel`](crate::command::Command::Cancel).
#[derive(Debug)]
pub enum Cancelled {
    /// The log has the request. If the root is on this engine, the channel delivers how it ends.
    Asked(Option<oneshot::Receiver<Invoked>>),
    /// The root had ended already.
    Ended(RootStatus),
    /// Neither this engine nor the log knows the root.
    Unknown,
    /// The log has not taken the request, or it is unknown whether it has.
    NotDone(NotDone),
}

/// The answer to [`Command::Restart`](crate::command::Command::Restart).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Restarted {
    /// The root was started once more. This is the answer to the new invocation.
    Started(Invoked),
    /// The root did not fail and was not cancelled, so it is not started again.
    NotFailed(RootStatus),
    /// The root cannot be started again. The log no longer has its function and input, or it was started
    /// again too often.
    Gone,
}

/// A request to give a promise a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Resolve {
    /// The full name of the promise's table.
    pub table: String,
    /// The promise's key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
}

/// The answer to [`Command::Resolve`](crate::command::Command::Resolve).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resolved {
    /// The promise has this value, by this request or by an earlier one.
    Yes {
        /// A request that passes this cursor sees the value.
        cursor: SeqNum,
    },
    /// The promise has another value, and keeps it.
    Otherwise,
    /// There is no such table.
    UnknownTable,
    /// The table is not watched.
    NotWatched,
    /// No version of the programs that declare the table reads the value, for this reason.
    Unreadable(String),
    /// The log cannot take the value now.
    Unavailable(String),
    /// The value may be in the log, or may still get there.
    Unsure(String),
}

/// The roots to list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Filter {
    /// Only roots in these states.
    pub states: Vec<State>,
    /// Only roots of this function.
    pub function: Option<FunctionName>,
    /// Only roots of functions in these namespaces.
    pub namespaces: Option<Vec<String>>,
    /// Only roots with these ids.
    pub ids: Option<RangeInclusive<u128>>,
    /// The most roots to list. The oldest come first.
    pub limit: usize,
    /// Whether the suspended roots of the cluster are listed, too, and not only this engine's own roots.
    pub with_suspended: bool,
}

impl Filter {
    /// Whether the root with this id is listed.
    pub(crate) fn includes_id(&self, id: InstanceId) -> bool {
        self.ids.as_ref().is_none_or(|ids| ids.contains(&id.0))
    }

    /// Whether roots of this function are listed.
    pub(crate) fn includes(&self, function: &FunctionName) -> bool {
        let has_namespace =
            |names: &Vec<String>| names.iter().any(|name| name == function.namespace());
        self.function.as_ref().is_none_or(|wanted| wanted == function)
            && self.namespaces.as_ref().is_none_or(has_namespace)
    }
}

/// The answer to [`Command::List`](crate::command::Command::List): the roots that one engine knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The engine's own roots.
    pub listed: Vec<ListedRoot>,
    /// Whether there are more roots than the limit.
    pub more: bool,
    /// Whether a search has not looked at all suspended roots that may belong in the list.
    pub partial: bool,
    /// The number of unfinished roots in the log, by the engine that has them.
    pub unfinished: BTreeMap<u32, u64>,
    /// Why the suspended roots are missing, if they are.
    pub trouble: Option<String>,
}

/// The answer to [`Command::ChooseToCancel`](crate::command::Command::ChooseToCancel). If it has more roots
/// than the limit, only the first ones are sure to be in their order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Waves {
    /// The roots to cancel. Each wave has to be done before the next one begins. Roots that are awake and not
    /// named here belong to the last one.
    pub unfinished: [Vec<InstanceId>; 3],
    /// The roots to take off the list of failed ones.
    pub failed: Vec<InstanceId>,
    /// Whether there are too many suspended roots to look at all of them.
    pub more: bool,
}
