//! The commands of the gateway's threads to the engine's thread, and their answers.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use crossbeam_queue::ArrayQueue;
use halfmoon_api::functions::{Functions, Schedules, Versions};
pub use halfmoon_api::invocations::{ListedInvocation as ListedRoot, State};
use halfmoon_api::secrets::{SecretChanged, Secrets};
use halfmoon_api::status::Status;
use halfmoon_api::tables::Tables;
use halfmoon_registry::manifest::{Deploy, Manifest, Protocol, Version};
use halfmoon_registry::walls::Reach;
use halfmoon_registry::{Changes, FunctionName, WebhookSpec};
use halfmoon_wire::payload::Provenance;
use halfmoon_wire::transition::LoggingPolicy;
use halfmoon_wire::{InstanceId, NodeId, SeqNum};
use tokio::sync::oneshot;

use crate::data::DataCommand;
use crate::history::Known;
use crate::switching::SetFailed;
use crate::trace::Caller;
use crate::{secrets, webhooks};

/// The most commands that may wait for the engine's thread. Beyond that, the gateway refuses requests with
/// status 503.
pub const COMMANDS_MAX: usize = 8 * 1024;

/// How fresh a root's reads are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Consistency {
    /// Reads see what this engine has applied. The tail lease limits how far that may lag behind the log.
    #[default]
    Sequential,
    /// Reads see everything that was written before the request came.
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
    /// What the request says of its caller's trace.
    pub caller: Caller,
    /// The webhook for which the input was made, if it is the request to one.
    pub webhook: Option<Box<WebhookSpec>>,
}

/// A request to make a binary's functions available.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeployBinary {
    /// The namespace of the binary's functions and tables.
    pub namespace: String,
    /// The protocol that the client asks for. Without one, an existing namespace keeps its protocol, and a
    /// new one gets `auto`.
    pub protocol: Option<Protocol>,
    /// The reach of the client's token; `None` means everything.
    pub reach: Option<Reach>,
    /// The manifest of the binary.
    pub manifest: Manifest,
    /// The hash of the binary.
    pub version: Version,
    /// The bytes of the binary.
    pub binary: Arc<[u8]>,
    /// Whether the functions that the binary leaves behind are removed.
    pub prune: bool,
}

/// A request to deploy an earlier version again, and to remove the functions that it leaves behind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rollback {
    /// The namespace that has had the version.
    pub namespace: String,
    /// The first hexadecimal digits of the version, in lower case.
    pub version: String,
    /// The reach of the client's token; `None` means everything.
    pub reach: Option<Reach>,
    /// Whether the client's token may deploy public webhooks.
    pub may_publish: bool,
}

/// Appends of one root's tree, by kind.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Appends {
    /// Inits that are records of their own, and not part of a step.
    pub init: u64,
    /// Steps other than fences.
    pub steps: u64,
    /// Empty steps.
    pub fences: u64,
    /// Finish records.
    pub finish: u64,
}

/// How a root ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The function returned this.
    Returned(Bytes),
    /// The function returned an error.
    Failed(String),
    /// The root was cancelled.
    Cancelled,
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
    /// There is no such function. The field has the names of similar ones.
    Unknown(Vec<String>),
    /// The engine has no room. The text says why.
    Overloaded(String),
    /// The engine cannot serve now. The text says why.
    Unavailable(String),
}

impl Invoked {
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
        trouble: Option<String>,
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
}

/// The answer to [`Command::Resume`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Resumed {
    /// The next attempt is made now.
    Yes,
    /// None of the root's attempts here has failed, so there is nothing to resume.
    Runs,
    /// The root is set aside, so it can only be cancelled.
    SetAside,
    /// The engine does not have the root.
    NotHere,
    /// The log cannot take the choice of a version now.
    Unavailable(String),
}

/// The answer to [`Command::Cancel`].
#[derive(Debug)]
pub enum Cancelled {
    /// The log has the request. If the root is on this engine, the channel delivers how it ends.
    Asked(Option<oneshot::Receiver<Invoked>>),
    /// The root had ended already.
    Ended(RootStatus),
    /// Neither this engine nor the log knows the root.
    Unknown,
    /// The log cannot take the request now.
    Unavailable(String),
}

/// The answer to [`Command::Restart`].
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

/// The answer to [`Command::Resolve`].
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

/// The answer to [`Command::List`]: the roots that one engine knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The engine's own roots.
    pub listed: Vec<ListedRoot>,
    /// Whether there are more roots than the limit.
    pub more: bool,
    /// The number of unfinished roots in the log, by the engine that has them.
    pub unfinished: BTreeMap<u32, u64>,
    /// Why the suspended roots are missing, if they are.
    pub trouble: Option<String>,
}

/// The answer to a deployment.
pub type Deployed = Result<Released, DeployFailed>;

/// A deployment that is in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Released {
    /// The position of its record.
    pub cursor: SeqNum,
    /// What the record says.
    pub deploy: Deploy,
    /// How it has changed the functions.
    pub changes: Changes,
}

/// The answer to [`Command::Undeploy`]: a position at which the function is removed. `None` if there has
/// never been such a function.
pub type Undeployed = Result<Option<SeqNum>, DeployFailed>;

/// Why a deployment, or a change of a secret, was not made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeployFailed {
    /// The deployment breaks a rule of the registry.
    Refused(String),
    /// The cluster cannot take the deployment now.
    Unavailable(String),
    /// The deployment may be in the log, or may still get there.
    Unsure(String),
}

/// A command, with the channel for its answer.
#[derive(Debug)]
pub enum Command {
    /// Run a function.
    Invoke(Box<Invoke>, oneshot::Sender<Invoked>),
    /// Make a root sure to run, because its caller stops waiting. The answer is [`Invoked::Accepted`], unless
    /// the root has ended first, or the log does not take it.
    Keep(InstanceId, oneshot::Sender<Invoked>),
    /// Find a webhook for a request. The flag says whether the request has a token that may call it.
    FindWebhook(FunctionName, bool, oneshot::Sender<webhooks::Found>),
    /// Report the state of a root.
    Status(InstanceId, oneshot::Sender<RootStatus>),
    /// Name the function of a root, if this engine or the log knows it.
    Function(InstanceId, oneshot::Sender<Option<String>>),
    /// Tell what an invocation was asked, and what it has done here. The error says why that is not possible
    /// now.
    History(InstanceId, oneshot::Sender<Result<Known, String>>),
    /// Tell what a root has done here.
    Trails(InstanceId, oneshot::Sender<Known>),
    /// Make the next attempt of a root that has failed or is parked. Without a choice, it runs the version
    /// that is deployed now.
    Resume(InstanceId, Option<Choice>, oneshot::Sender<Resumed>),
    /// Ask for a root to be cancelled. A function that waits is told at a wait, and goes on.
    Cancel(InstanceId, oneshot::Sender<Cancelled>),
    /// Cancel a root at once, even if its function waits.
    ForceCancel(InstanceId, oneshot::Sender<Cancelled>),
    /// Give a promise a value, unless it has one.
    Resolve(Box<Resolve>, oneshot::Sender<Resolved>),
    /// Read or write the objects of a table.
    Data(Box<DataCommand>),
    /// Start a failed or cancelled root once more.
    Restart(InstanceId, oneshot::Sender<Restarted>),
    /// List roots.
    List(Box<Filter>, oneshot::Sender<Listing>),
    /// Decide how the table with this full name is logged.
    SetTable(String, LoggingPolicy, oneshot::Sender<Result<(), SetFailed>>),
    /// Make this cluster the owner of the external table with this full name. The answer is its era.
    Adopt(String, halfmoon_api::tables::AdoptQuery, oneshot::Sender<Result<u32, SetFailed>>),
    /// Make a binary's functions available.
    Deploy(Box<DeployBinary>, oneshot::Sender<Deployed>),
    /// Deploy an earlier version again.
    Rollback(Rollback, oneshot::Sender<Deployed>),
    /// Remove a function.
    Undeploy(FunctionName, oneshot::Sender<Undeployed>),
    /// Set or remove a secret.
    ChangeSecret(Box<secrets::Change>, oneshot::Sender<Result<SecretChanged, DeployFailed>>),
    /// List the secrets of a namespace. The error says why that is not possible now.
    ListSecrets(String, oneshot::Sender<Result<Secrets, String>>),
    /// List the versions that are kept.
    ListVersions(oneshot::Sender<Versions>),
    /// List the functions in their current versions.
    ListFunctions(oneshot::Sender<Functions>),
    /// List the schedules. The error says why that is not possible now.
    ListSchedules(oneshot::Sender<Result<Schedules, String>>),
    /// List the declared tables.
    ListTables(oneshot::Sender<Tables>),
    /// Describe the engine: log, roots, workers, lanes.
    Describe(oneshot::Sender<Status>),
}

/// The queue of commands from the gateway's threads to the engine's thread.
pub struct Commands {
    queue: ArrayQueue<Command>,
    /// Wakes the engine's thread.
    wake: Box<dyn Fn() + Send + Sync>,
    /// Whether functions can be run.
    ready: AtomicBool,
    /// Whether the engine has seen the end of the log since it last started.
    caught_up: AtomicBool,
    /// Why the engine's thread takes no more commands.
    closed: OnceLock<&'static str>,
}

impl Commands {
    /// Makes an empty queue. `wake` wakes the engine's thread.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            queue: ArrayQueue::new(COMMANDS_MAX),
            wake: Box::new(wake),
            ready: AtomicBool::new(false),
            caught_up: AtomicBool::new(false),
            closed: OnceLock::new(),
        })
    }

    /// Hands a command over, or gives it back if the queue is full. After [`close`](Self::close), commands
    /// are refused at once.
    pub fn push(&self, command: Command) -> Result<(), Command> {
        self.queue.push(command)?;
        // The queue may be closed at the same moment. The two fences make sure that this call sees that it is
        // closed, or that `close` sees the command.
        fence(Ordering::SeqCst);
        match self.closed.get() {
            Some(why) => self.refuse(why),
            None => (self.wake)(),
        }
        Ok(())
    }

    /// Refuses all waiting commands at once, and every later one. Call this when the engine's thread takes no
    /// more commands.
    pub fn close(&self, why: &'static str) {
        self.closed.set(why).ok();
        fence(Ordering::SeqCst);
        self.refuse(why);
    }

    /// Refuses all commands in the queue.
    fn refuse(&self, why: &str) {
        while let Some(command) = self.queue.pop() {
            // The reply channel of any other command is dropped. This tells the gateway that there is no
            // answer.
            if let Command::Invoke(_, reply) = command {
                let why = format!("{why}, and has not begun the invocation");
                reply.send(Invoked::Unavailable(why)).ok();
            }
        }
    }

    /// Takes the oldest command.
    #[must_use]
    pub fn pop(&self) -> Option<Command> {
        self.queue.pop()
    }

    /// Whether functions can be run. They can once the engine has seen the log up to its tail.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Notes whether functions can be run.
    pub fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Ordering::Release);
    }

    /// Whether the engine has seen the end of the log since it last started. Before that, it does not know
    /// which functions, tables and invocations there are.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.caught_up.load(Ordering::Acquire)
    }

    /// Notes whether the engine has seen the end of the log.
    pub fn set_caught_up(&self, caught_up: bool) {
        self.caught_up.store(caught_up, Ordering::Release);
    }
}

impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Commands").field("waiting", &self.queue.len()).finish_non_exhaustive()
    }
}

impl Appends {
    /// The number of all appends.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.init + self.steps + self.fences + self.finish
    }
}
