//! The host of an engine: what runs its functions.
//!
//! A real engine runs functions in worker processes. The simulator runs them as small programs in its own
//! thread. Both implement [`Host`], so all other code about roots is the same for both.
//!
//! The modules have what an engine and its host both use.

#![forbid(unsafe_code)]

pub mod budget;
pub mod counts;
pub mod ids;
pub mod metrics;
pub mod offers;
pub mod operation;
pub mod recent;
pub mod shares;
pub mod stages;
pub mod sync;
pub mod value;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use halfmoon_channel::{AllocError, Buffer, Data, Outcome, Refusal, RunsAs};
use halfmoon_registry::manifest::Version;
use halfmoon_transport::{Memory, RegionId};
pub use halfmoon_wire::limits::DEPTH_MAX;
use halfmoon_wire::{FunctionName, InstanceId};

use crate::offers::{Heard, Offers};
use crate::operation::Message;
use crate::value::Value;

/// Runs functions.
pub trait Host {
    /// Waits for a worker. Dropping the future withdraws the request.
    fn acquire(self: Rc<Self>, request: WorkerRequest) -> Acquiring;

    /// Tells the host which binaries the deployed functions have now. The host may delete its copies of other
    /// binaries. As long as a root needs one of those, the host can fetch it again.
    fn deployed(&self, _binaries: &BTreeSet<Version>) {}

    /// Starts workers of a version that is about to be deployed. Ask again and again, until that has ended.
    fn start_ahead(&self, _next: &NextVersion) -> Readiness {
        Readiness::Ready { pid: None }
    }

    /// Begins a check whether this machine can store binaries. Returns the error of the last check.
    fn check(&self) -> Result<(), String> {
        Ok(())
    }

    /// What the host lacks for single programs. Each text follows the engine's name in a sentence.
    fn problems(&self) -> Vec<String> {
        Vec::new()
    }

    /// Passes offers on to the other engines. Returns what they have last told.
    fn exchange(&self, _offers: Offers) -> Heard {
        Heard::default()
    }
}

/// A version that is about to be deployed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NextVersion {
    /// The namespace of its functions.
    pub namespace: String,
    /// The hash of its binary.
    pub version: Version,
    /// The versions that these functions have now.
    pub replaces: BTreeSet<Version>,
}

/// How far an engine is with the workers of a [`NextVersion`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Readiness {
    /// Further workers have yet to start.
    Starting {
        /// The number of those that are ready.
        ready: usize,
    },
    /// The workers are ready.
    Ready {
        /// The process of one of them.
        pid: Option<u32>,
    },
    /// No worker has started.
    Failed(AcquireError),
}

/// The wait for a worker.
pub type Acquiring = Pin<Box<dyn Future<Output = Result<Rc<dyn Worker>, AcquireError>>>>;

/// A request for a worker, for one invocation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkerRequest {
    /// The version of the binary that the worker runs.
    pub version: Version,
    /// The function to run.
    pub function: FunctionName,
    /// How many invocations of the function may run at once; 0 means any number.
    pub concurrency: u32,
    /// The depth in the tree of calls; a root is at 0.
    pub depth: usize,
    /// The function of the tree's root. For a root, this is the function itself.
    pub root: FunctionName,
    /// Whether a caller above runs the same function. If so, `concurrency` does not apply, because the two
    /// would wait for each other.
    pub recursive: bool,
    /// How the function's invocations share processes.
    pub runs_as: RunsAs,
    /// Whether the function is in a bundle, so that its process uses one processor.
    pub interpreted: bool,
    /// The most invocations that the process may run, this one included; `None` means any number.
    pub invocations_max: Option<usize>,
    /// Whether the invocation lets others go first, because no client waits for it.
    pub is_deferred: bool,
}

/// How long a value waits for room in a worker that other functions use, in ns. Usually, room is free again
/// within a moment.
pub const ROOM_WITHIN_NS: u64 = 2_000_000_000;

/// When a process dies, any of its invocations may be to blame. Each of them is attempted again in a process
/// that runs fewer invocations, by this factor. In the end, the one to blame is alone in its process, and all
/// others have ended.
const FEWER_BY: usize = 8;

/// The most invocations in the next process of an invocation. Its last process died while it ran
/// `died_together` invocations.
#[must_use]
pub const fn fewer_invocations(died_together: usize) -> usize {
    let fewer = died_together / FEWER_BY;
    if fewer == 0 { 1 } else { fewer }
}

/// Why an invocation got no worker.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AcquireError {
    /// The invocation is not admitted to the queue for workers.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// The processes of the function's binary end before they are ready.
    #[error("its binary does not start: {0}")]
    DoesNotStart(String),
    /// The function's binary cannot be fetched now, or it is not known yet why it does not start.
    #[error("{0}")]
    NoBinary(String),
    /// The binary does not start here, but on another engine. The text names the program and the engines.
    #[error("the host cannot start {0}")]
    Declined(String),
    /// This engine's machine lacks something that the binary needs. No other engine is known to start it.
    #[error("{0}")]
    Lacks(String),
    /// The program of this function has an SDK that engines of this release do not run.
    #[error("{why}")]
    Outdated {
        /// The function. `None` until a call needs the program.
        function: Option<FunctionName>,
        /// What a person has to do.
        why: String,
    },
    /// This engine's machine starts no worker, whatever its binary. Another machine may.
    #[error("{0}")]
    Machine(String),
    /// This engine begins no more attempts.
    #[error("the engine is stopping")]
    Stopping,
}

/// Why an invocation is not admitted to the queue for workers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// The queue for workers is full.
    #[error("{waiting} invocations wait for a worker already")]
    QueueFull {
        /// The number of invocations that wait.
        waiting: usize,
    },
    /// The calls are nested too deeply.
    #[error("calls are nested more than {DEPTH_MAX} deep")]
    TooDeep,
}

/// A worker, for one invocation. Dropping it in the middle of the invocation ends the worker, so that nothing
/// that the function still does gets through.
pub trait Worker {
    /// Starts the invocation.
    fn invoke(&self, invocation: &Invocation<'_>) -> Result<(), WorkerLost>;

    /// The next message of the function.
    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Result<Message, WorkerLost>>;

    /// Answers an operation.
    fn reply(&self, id: u64, answer: &Outcome<'_>) -> Result<(), WorkerLost>;

    /// Answers an operation with a value. A value that lies in this worker's arena is not copied, and neither
    /// is a stored one that has a view. If there is no room for the value, the function is told so, and this
    /// returns false.
    fn reply_value(&self, id: u64, value: &Value, kind: ValueAnswer) -> Result<bool, WorkerLost>;

    /// Notes that the function is about to get this secret. The host masks it in errors and lines.
    fn note_secret(&self, _value: &[u8]) {}

    /// Notes that the function has come to where it was when its root was suspended. What it logs or prints
    /// from now on is new.
    fn end_replay(&self) {}

    /// Makes room for another invocation of the same function, if the last one has ended. Returns whether
    /// there is room.
    fn vacate(&self) -> bool {
        false
    }

    /// Marks a worker whose function has panicked, so that it runs nothing else.
    fn mark_panicked(&self);

    /// The memory that the worker shares with the engine. Large values that the function reads *land* there:
    /// storage nodes write them directly into it. Without an arena, they land in the engine's own memory.
    fn arena(&self) -> Option<Rc<dyn Arena>>;
}

/// One attempt of an instance, as a worker gets it.
#[derive(Clone, Copy)]
pub struct Invocation<'a> {
    /// The function to run.
    pub function: &'a FunctionName,
    /// The instance that is executed, however often it is attempted.
    pub instance: InstanceId,
    /// The root of the instance's tree.
    pub root: InstanceId,
    /// A number that all attempts of the instance have, on every engine, and that no other instance has.
    /// Clients must not learn it.
    pub voice: u128,
    /// Whether the function first repeats what it did before its root was suspended. [`Worker::end_replay`]
    /// says when that is over.
    pub is_replaying: bool,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The time that the attempt has, in ms.
    pub time_limit_ms: u64,
    /// The input.
    pub input: &'a Value,
    /// The notes of the invocation's tree.
    pub tree: &'a Rc<TreeNotes>,
}

/// What a tree and the host of its functions tell each other. The host keeps this for as long as a function
/// of the tree may run, which can be longer than its attempt.
#[derive(Default, Debug)]
pub struct TreeNotes {
    /// For how long invocations of other trees have held up this tree.
    held_up: Cell<Duration>,
    /// The end of the last such time, by the host's clock.
    held_up_until: Cell<Duration>,
    /// The number of invocations in the worker where that happened.
    held_up_among: Cell<usize>,
    is_cancelled: Cell<bool>,
    /// Each try of a side effect that runs on without its attempt has a clone of this.
    abandoned_tries: Rc<()>,
}

impl TreeNotes {
    /// Notes that a try of a side effect runs on without its attempt, until the result is dropped.
    #[must_use]
    pub fn abandon_try(&self) -> Rc<()> {
        Rc::clone(&self.abandoned_tries)
    }

    /// Whether there is such a try.
    pub fn has_abandoned_try(&self) -> bool {
        Rc::strong_count(&self.abandoned_tries) > 1
    }

    /// Notes that a function of the tree may have lost this time to others, in a worker with this many
    /// invocations. Times that overlap count once.
    pub fn note_held_up(&self, time: Range<Duration>, invocations: usize) {
        let counted_until = self.held_up_until.replace(time.end);
        self.held_up.update(|sum| sum + time.end.saturating_sub(time.start.max(counted_until)));
        self.held_up_among.set(invocations);
    }

    /// For how long the tree was held up in all, and among how many invocations the last time.
    pub const fn held_up(&self) -> (Duration, usize) {
        (self.held_up.get(), self.held_up_among.get())
    }

    /// Whether the root has ended as cancelled. Then the host stops all that its functions still do.
    #[must_use]
    pub const fn is_cancelled(&self) -> bool {
        self.is_cancelled.get()
    }

    /// Notes that the root has ended as cancelled.
    pub fn note_cancelled(&self) {
        self.is_cancelled.set(true);
    }
}

/// The worker is lost, and the attempt with it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WorkerLost {
    /// The function has not begun, because the host has refused its worker a thread.
    #[error("the host refuses a further thread; raise its limit of tasks")]
    NoThread,
    /// The kernel has killed the worker, and the engine's host is to blame. Another one may have more memory.
    #[error("the worker died: {0}")]
    NoMemory(String),
    /// The worker's process is gone.
    #[error("the worker died: {0}")]
    Died(String),
    /// The worker's process ran several invocations. It is gone, or had no memory left for this one. Another
    /// invocation may be to blame.
    #[error("the worker, with {invocations} invocations, died: {why}")]
    Shared {
        /// Why the worker is lost.
        why: String,
        /// The number of invocations that the process ran, this one included.
        invocations: usize,
    },
    /// The worker has broken a rule of its channel to the engine.
    #[error("{0}")]
    Broke(String),
}

/// What a value means to the function that gets it as an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueAnswer {
    /// The value is what was asked for.
    Value,
    /// The value is the error that a callee has returned.
    CalleeFailed,
}

impl ValueAnswer {
    /// The whole answer, with this value.
    #[must_use]
    pub const fn with(self, data: Data<'_>) -> Outcome<'_> {
        match self {
            Self::Value => Outcome::Value(data),
            Self::CalleeFailed => Outcome::CalleeFailed(data),
        }
    }
}

/// The memory that a worker shares with its engine.
pub trait Arena {
    /// A buffer for a value to land in. `None` if the worker is gone.
    fn lend(&self, len: usize) -> Option<Result<LentBuffer, AllocError>>;

    /// Asks whether values may land in this arena. If not, they land in the engine's memory, and are copied.
    fn admit_landing(&self) -> bool {
        true
    }

    /// Counts that a value of `len` bytes is copied out of this arena.
    fn count_copy(&self, len: usize);

    /// Takes back a lent buffer that was not sent to the worker.
    fn free(&self, buffer: Buffer);

    /// Gives back a buffer that belongs to the worker, and in which the worker has written a value.
    fn release(&self, buffer: Buffer);

    /// Kills the worker, because it has broken a rule.
    fn kill_broken(&self, error: &dyn fmt::Display);
}

/// A buffer of an arena, for a value to land in.
pub struct LentBuffer {
    /// The buffer's offset and length in the arena.
    pub buffer: Buffer,
    /// The region under which peers can write into the arena.
    pub region: RegionId,
    /// The memory of the arena.
    pub memory: Arc<dyn Memory>,
}

/// The answer to a function whose worker has no room for a value.
#[must_use]
pub const fn arena_full() -> Outcome<'static> {
    Outcome::Refused {
        code: Refusal::ArenaFull,
        text: "no state buffer is free for the value: the function holds on to too many",
    }
}
