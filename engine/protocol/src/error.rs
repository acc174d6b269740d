//! The errors of operations, and what the driver of the attempt does about each.

use halfmoon_wire::{DecodeError, InstanceId, SeqNum};

use crate::Refused;
use crate::call::Ended;

/// The reason why an operation of an attempt did not succeed. `V` is the type of values, and `E` the error of
/// [`crate::Ops`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum Stop<V, E> {
    /// Another run of this root has the Init, and this attempt had no effect. Or the log has refused a
    /// [batch](crate::batch). The driver of the root calls [`crate::root::start`] again with the same
    /// request, and so finds the winner. A callee ends without an outcome, because its caller's attempt is
    /// lost as well.
    #[error("another run of this root has won")]
    RunLost,
    /// An object has changed that the instance has read and wants to write. The driver makes another attempt
    /// of this instance at once, which reads anew. That is no failure.
    #[error("an object has changed, and the function reads anew")]
    Reread,
    /// Another attempt has ended the instance, with this outcome.
    #[error("another attempt has ended this instance")]
    Ended(Box<Ended<V>>),
    /// The log has a request to cancel the root, so the log accepts no further step of the tree. The driver
    /// calls [`crate::Attempt::finish_cancelled`].
    #[error("the root was cancelled")]
    Cancelled,
    /// The root is suspended, by this attempt or by another one. The driver forgets it.
    #[error("the root is suspended")]
    Asleep,
    /// The root's idempotency key was used before, for another function or with another input. This attempt
    /// had no effect. The driver refuses the request.
    #[error("the idempotency key was used before with another input")]
    KeyReused,
    /// The root's initial cursor is below the safe point. The driver calls [`crate::root::reload`].
    #[error("the root's initial cursor is below the safe point")]
    RootGone,
    /// A value that the attempt has to read was deleted, because the log is folded beyond the attempt's
    /// cursor. The driver calls [`crate::root::reload`].
    #[error("the snapshot that this attempt reads from is gone")]
    SnapshotTooOld,
    /// Another attempt would fail in the same way. The root is parked.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The function may not do this. It gets the error, and the attempt may go on.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// An operation of [`crate::Ops`] failed. It is unknown whether it took effect. The driver makes another
    /// attempt.
    #[error("the operation's outcome is unknown")]
    Ops(E),
}

/// The log or the state store is not as it should be, so another attempt would fail, too.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Fault {
    /// Two instances have the same 64-bit tag for their steps.
    #[error("tag collision: the record at {seq} in the stream of {wanted} belongs to {found}")]
    TagCollision {
        /// The instance whose stream was read.
        wanted: InstanceId,
        /// The instance whose record was found.
        found: InstanceId,
        /// The position of the record.
        seq: SeqNum,
    },
    /// The function did something else in an earlier attempt.
    #[error("step {place} was {recorded} in an earlier attempt and is {now} in this one")]
    NotDeterministic {
        /// The place among the instance's steps.
        place: u64,
        /// The kind of the record.
        recorded: &'static str,
        /// The operation, in words.
        now: Box<str>,
    },
    /// A side effect has another name than the one that an earlier attempt has recorded at its place.
    #[error("step {place} was {recorded} in an earlier attempt and is {now} in this one")]
    OtherSideEffect {
        /// The place among the instance's steps.
        place: u64,
        /// The recorded side effect, in words.
        recorded: Box<str>,
        /// The side effect of this attempt, in words.
        now: Box<str>,
    },
    /// An earlier attempt has made a step with other arguments.
    #[error(
        "step {place} is {what} that an earlier attempt has made with other arguments. If both mean the same \
         work, `resume --accept-inputs` lets the earlier one count for it. After a change of the version, \
         `resume --version recorded` goes on with the one that the call began with"
    )]
    OtherArguments {
        /// The place among the instance's steps.
        place: u64,
        /// The kind of the step.
        what: &'static str,
    },
    /// This version of a function cannot go on with a call that another one has begun. The text says why,
    /// and what a person can do.
    #[error("{0}")]
    OtherCall(Box<str>),
    /// A record does not parse.
    #[error("the record at {seq} does not parse")]
    Corrupt {
        /// The position of the record.
        seq: SeqNum,
        /// The reason.
        #[source]
        source: DecodeError,
    },
    /// A patch does not parse, or was made for another stored value.
    #[error(
        "a value of the table {table} is damaged: its patch does not fit; write the object anew"
    )]
    UnfitPatch {
        /// The full name of the table.
        table: Box<str>,
    },
    /// What is kept of an ended root does not parse.
    #[error("the kept result of root {root} does not parse")]
    CorruptResult {
        /// The root.
        root: InstanceId,
        /// The reason.
        #[source]
        source: DecodeError,
    },
    /// A step would have left a gap after the last step of its instance. This is a bug in Halfmoon.
    #[error("step {place} lies beyond the end of its stream")]
    Gap {
        /// The place among the instance's steps.
        place: u64,
    },
    /// An unfinished root has an Init, but the log that it reads from is gone. This must not happen unless
    /// the root's engine was evicted.
    #[error("root {root} has effects and is unfinished, but its snapshot is gone")]
    SnapshotLost {
        /// The root.
        root: InstanceId,
    },
}

/// The result of an operation of an attempt. `O` is the attempt's implementation of [`crate::Ops`].
pub type ProtocolResult<T, O> = Result<T, Stop<<O as crate::Ops>::Value, <O as crate::Ops>::Error>>;
