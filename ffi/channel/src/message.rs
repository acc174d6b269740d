//! The messages between an engine and a worker.
//!
//! ```text
//! worker                                     engine
//!   Hello ─────────────────────────────────▶
//!         ◀───────────────────────────────── Invoke
//!   Ask{id, operation} ────────────────────▶
//!         ◀───────────────────────────────── Reply{id, outcome}      … one per Ask
//!         ◀───────────────────────────────── Release(buffer)         … one per buffer of a write
//!   Finish ────────────────────────────────▶                         only once every Ask is answered
//! ```
//! The engine handles the operations of an invocation in the order in which they are in the ring. It may
//! answer them in any order. Request ids count up by one, across all invocations of a worker.
//!
//! A worker can run several invocations at once, if it names at least version [`MANY_INVOCATIONS_VERSION`] of
//! the messages. Each invocation then has a [`Slot`], and this conversation goes on in each slot. A message
//! names its slot, unless that is the first one. With version 2, a worker runs one invocation at a time.
//!
//! A value that is too long for a message is in a *state buffer* in the shared memory. The message names the
//! buffer, and the buffer then belongs to the receiver for some time:
//!
//! | sender | message | the receiver has the buffer |
//! |---|---|---|
//! | worker | `Write` | until the engine releases it, perhaps long after the answer |
//! | worker | another operation | until the engine has answered |
//! | worker | `Finish` | until the engine releases it. With version 2: until the next `Invoke` |
//! | engine | any | until the worker releases it |
//!
//! The buffer of a `Write` may be released late, because storage reads the value from there, perhaps even
//! after the `Finish`.
//!
//! [`MANY_INVOCATIONS_VERSION`]: crate::MANY_INVOCATIONS_VERSION

use crate::arena::Buffer;
use crate::limits::{TASKS_MAX, THREADS_MAX};
pub use crate::operation::{Operation, Outcome};

/// The place of one invocation in a worker. The first slots belong to the worker's threads, one to each, and
/// the others to its async functions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(u32);

impl Slot {
    /// The slot of the worker's first thread.
    pub const FIRST: Self = Self(0);
    /// One thread takes the messages of all async functions. Any of their slots can stand for that thread,
    /// and this is the last of them.
    pub(crate) const ANY_TASK: Self = Self(THREADS_MAX + TASKS_MAX - 1);

    /// The slot with this number, if there is one.
    #[must_use]
    pub const fn from_number(number: u32) -> Option<Self> {
        if number < THREADS_MAX + TASKS_MAX { Some(Self(number)) } else { None }
    }

    /// The slot's number.
    #[must_use]
    pub const fn number(self) -> u32 {
        self.0
    }

    /// The number of the thread to which the slot belongs; `None` if it is for an async function.
    #[must_use]
    pub fn thread(self) -> Option<usize> {
        (self.0 < THREADS_MAX).then(|| self.index())
    }

    pub(crate) fn index(self) -> usize {
        usize::try_from(self.0).expect("32 bits fit a size")
    }
}

/// How the invocations of a function share the processes of workers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum RunsAs {
    /// Each invocation has a process of its own.
    #[default]
    Process,
    /// Each invocation has a thread of a process.
    Thread,
    /// The function is `async`. All invocations in a process share a thread.
    Task,
}

impl RunsAs {
    /// All values.
    pub const ALL: [Self; 3] = [Self::Process, Self::Thread, Self::Task];

    /// The name in manifests.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Thread => "thread",
            Self::Task => "task",
        }
    }
}

/// Bytes in the message itself, or in a state buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Data<'a> {
    /// In the message, at most [`crate::limits::INLINE_MAX_BYTES`].
    Inline(&'a [u8]),
    /// In the sender's part of the arena, or in a view.
    Shared(Buffer),
}

impl Data<'_> {
    /// Length in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Shared(buffer) => buffer.len_bytes(),
        }
    }
}

/// A message from the engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ToWorker<'a> {
    /// Run a function.
    Invoke(Invoke<'a>),
    /// The answer to one request.
    Reply {
        /// The id of the request.
        id: u64,
        /// The answer.
        outcome: Outcome<'a>,
    },
    /// The engine gives back the buffer of a `Write` or a `Finish`, and does not read it any more. The engine
    /// may send this at any time, and does not wake the worker.
    Release(Buffer),
    /// Asks the process to exit. The engine sends this while no invocation runs.
    Shutdown,
    /// The engine has given up an async function. The worker drops the function, and sends `Finish::Unwound`.
    GiveUp,
}

/// One attempt of one instance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Invoke<'a> {
    /// The function's name, as registered.
    pub function: &'a str,
    /// The id of the instance. It is the same in every attempt.
    pub instance: u128,
    /// The number of this attempt, from 1.
    pub attempt: u32,
    /// Milliseconds that the attempt may take; 0 means no limit. The engine kills a worker that takes longer.
    pub time_limit_ms: u64,
    /// The input.
    pub input: Data<'a>,
}

/// Defines an enum whose values have codes in messages.
macro_rules! codes {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $code:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[non_exhaustive]
        #[repr(u8)]
        pub enum $name {
            $($(#[$variant_doc])* $variant = $code,)*
        }

        impl $name {
            /// All values.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The byte that stands for this value in messages.
            #[must_use]
            pub const fn code(self) -> u8 {
                self as u8
            }

            /// The value with this code.
            #[must_use]
            pub const fn from_code(code: u8) -> Option<Self> {
                match code {
                    $($code => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

codes! {
    /// Why an operation was refused.
    Refusal {
        /// The table is not declared by the deployed functions.
        UnknownTable = 1,
        /// No such function is deployed.
        UnknownFunction = 2,
        /// A name, key or value exceeds its limit.
        TooLong = 3,
        /// The operation is not allowed here. Either it is an effect in a read-only function or in one of
        /// that function's callees, or it is something that a transaction's body may not do.
        NotAllowed = 4,
        /// The table is not declared transactional.
        NotTransactional = 5,
        /// The call has read an object, has had an effect since, and now wants to write the object. Somebody
        /// else has changed it meanwhile, so nothing is written.
        Conflict = 6,
        /// The transaction touches more objects than the limit.
        TransactionTooLarge = 7,
        /// No such call is outstanding.
        NoSuchCall = 8,
        /// The callee was parked after its last attempt.
        CalleeParked = 9,
        /// No state buffer is free for the value, because the function holds too many.
        ArenaFull = 10,
        /// Somebody has cancelled the call. A wait or a side effect gets this, and only once.
        Cancelled = 11,
    }
}

codes! {
    /// Why an attempt ends before its function does.
    EndReason {
        /// Another attempt or run has taken the instance over or has ended it.
        Superseded = 1,
        /// The root was cancelled.
        Cancelled = 2,
        /// The instance is attempted again from a later place in the log.
        Restart = 3,
        /// The engine is stopping, or has lost its lease.
        Stopping = 4,
        /// The instance is parked with an error.
        Parked = 5,
    }
}

codes! {
    /// Why an attempt has failed.
    Cause {
        /// Anything but the following, such as a retry that the function has asked for.
        Other = 1,
        /// A callee or a side effect has succeeded, and the function cannot read its result.
        UnreadResult = 2,
        /// A value was refused, because its JSON would not be read back as it is.
        InexactJson = 3,
        /// A table or a function was refused, because it is not declared.
        UnknownName = 4,
    }
}

codes! {
    /// How urgent a line of a function's diagnostic log is.
    Level {
        /// A person has to act.
        Error = 1,
        /// Something is wrong.
        Warn = 2,
        /// Something happened.
        Info = 3,
        /// Details for developers.
        Debug = 4,
    }
}

/// A message from the worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request<'a> {
    /// The first message of a worker.
    Hello {
        /// The version of the messages that the worker uses: [`crate::LAYOUT_VERSION`],
        /// [`crate::MANY_INVOCATIONS_VERSION`], or 9 if it takes views.
        version: u32,
        /// Name and version of the worker's SDK.
        sdk: &'a str,
    },
    /// An operation. The engine answers it with a reply that has this id.
    Ask {
        /// Ids begin at 1 and grow by one.
        id: u64,
        /// The operation.
        operation: Operation<'a>,
    },
    /// The worker does not read a buffer of the engine any more. This is not answered.
    Release(Buffer),
    /// A line of the function's diagnostic log. This is not answered.
    Log {
        /// How urgent the line is.
        level: Level,
        /// The line.
        text: &'a str,
    },
    /// The function has ended. This is not answered.
    Finish(Finish<'a>),
}

/// How a function has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finish<'a> {
    /// The function returned this.
    Returned(Data<'a>),
    /// The function returned an error. This is a result like any other, so the function is not attempted
    /// again.
    Failed(Data<'a>),
    /// The engine had ended the attempt, by the outcome `Ended` or by [`ToWorker::GiveUp`]. Now the function
    /// has stopped, too. Its result does not count.
    Unwound,
    /// The attempt has failed because of the function, for example by a panic. The engine attempts it again.
    Crashed {
        /// A description of the cause.
        text: &'a str,
    },
    /// The function cannot go on now. The engine attempts it again later.
    Retry {
        /// The shortest pause before the next attempt, in ms; 0 lets the engine choose.
        after_ms: u64,
        /// Why the function cannot go on.
        text: &'a str,
    },
}
