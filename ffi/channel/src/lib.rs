//! The shared-memory channel between an engine and one function worker, which may run many invocations.
//!
//! The memory has a header, two rings of messages, one in each direction, and an *arena*. The arena has
//! *state buffers*, for values that are too long for a message. The engine allocates buffers in one part of
//! the arena, for values that it brings in. The worker allocates in the other part, for values that it
//! builds.
//!
//! The engine exposes the arena to the network ([`EngineSide::region`]). So a value arrives where the
//! function reads it, and leaves from where the function built it. A message that names a buffer hands it to
//! the other side, and that side gives it back with a *release*. Values that the engine keeps are read
//! as [`View`]s, in memory that is shared by several workers.
//!
//! - [`EngineSide`] never blocks. If the worker runs one invocation at a time, this side also allocates
//!   nothing after its creation. It does not trust the worker: it copies a message before it parses it, and
//!   accesses shared memory only by atomics. If the worker breaks a rule, the engine gets a [`ChannelError`],
//!   and has to kill the worker.
//! - [`WorkerSide`] blocks, and trusts its engine. Each thread of a worker has one of its own. All async
//!   functions together have one [`TaskSide`].
//! - [`message`] has the messages between engine and worker. [`OperationOf`] lists what a function can ask
//!   for.
//!
//! A side is woken by a system call only if it sleeps: each thread of the worker on a futex of its own, and
//! the engine on whatever watches its [`Doorbell`].
//!
//! Unsafe code is in `sys` (mapping, inherited descriptors) and `worker_buffers` (slices of the arena).

mod arena;
mod bell;
mod codec;
mod engine;
mod error_kind;
mod hub;
mod layout;
pub mod limits;
#[cfg(feature = "json")]
pub mod manifest;
pub mod message;
mod operation;
pub mod queues;
mod ring;
mod sys;
#[cfg(feature = "testing")]
pub mod testing;
pub mod tries;
mod views;
mod waiting;
pub mod webhook;
mod worker;
mod worker_buffers;

pub use arena::{AllocError, Arena, BadBuffer, Buffer};
pub use bell::Doorbell;
pub use codec::TooLong;
pub use engine::{ChannelConfig, ChannelError, EngineSide, Inbox, Inheritance, SendError};
pub use error_kind::{EXACT_JSON, ErrorKind, is_unfit_input, without_advice};
#[doc(hidden)]
pub use halfmoon_wire::broken;
pub use halfmoon_wire::{many, names, scan, wait};
pub use layout::{LAYOUT_VERSION, LayoutError, MANY_INVOCATIONS_VERSION};
pub use message::{
    Cause, Data, EndReason, Finish, Invoke, Level, Refusal, Request, RunsAs, Slot, ToWorker,
};
pub use operation::{Operation, OperationOf, Outcome, OutcomeOf};
pub use ring::RingError;
pub use views::{View, ViewMemory};
pub use worker::{
    AlignedBytes, Answer, ConnectError, Incoming, Invocation, Received, Sender, TaskSide,
    WorkerError, WorkerSide, connect_from_env,
};
pub use worker_buffers::{ArenaValue, Draft};

/// The stack size of a thread that runs functions. A process's main thread usually has the same size. Only
/// the used part of a stack takes memory.
pub const STACK_BYTES: usize = 8 * 1024 * 1024;

/// The size to ask for, so that a new thread has [`STACK_BYTES`]. The C library takes the program's
/// thread-local data out of it.
#[must_use]
pub fn thread_bytes() -> usize {
    static THREAD_LOCAL_BYTES: std::sync::LazyLock<usize> =
        std::sync::LazyLock::new(sys::thread_local_bytes);
    STACK_BYTES + *THREAD_LOCAL_BYTES
}

/// If this environment variable is `1`, the program prints its manifest and exits.
pub const DESCRIBE_ENV: &str = "HALFMOON_DESCRIBE";
/// Environment variable with the number of the descriptor of the shared memory.
pub const CHANNEL_FD_ENV: &str = "HALFMOON_CHANNEL_FD";
/// Environment variable with the number of the descriptor of the engine's doorbell.
pub const DOORBELL_FD_ENV: &str = "HALFMOON_DOORBELL_FD";
/// Environment variable with the number of the descriptor of the memory for views, if there is one.
pub const VIEWS_FD_ENV: &str = "HALFMOON_VIEWS_FD";
/// Environment variable that limits how many times a worker checks for a message in a spin loop. After that,
/// the worker *polls*: it yields its core after each check. Then it sleeps. On machines with two cores or
/// fewer, a worker does not spin by default, because spinning would take the engine's core. Setting the
/// variable to 0 turns off both spinning and polling.
pub const SPIN_ENV: &str = "HALFMOON_SPIN";
