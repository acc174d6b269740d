//! The small programs that are explored: functions, the roots that run them, and what else happens meanwhile.

use halfmoon_wire::InstanceId;

use super::stage::When;
use super::switching::Switcher;
use crate::batch::Batching;
use crate::{Mode, TableSpec};

/// One operation of a function. Objects and functions have numbers. What an operation writes depends on what
/// was read last, so that a wrong read changes the outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Op {
    /// Reads an object.
    Read(u8),
    /// Reads an object together with one that does not exist.
    ReadMany(u8),
    /// Writes an object. The number is part of the value.
    Write(u8, u32),
    /// Deletes an object.
    Delete(u8),
    /// Calls a function.
    Call(u8),
    /// Calls a function that is declared `read_only`.
    CallReadOnly(u8),
    /// Calls two functions at the same time.
    CallBoth(u8, u8),
    /// Calls two functions at the same time, and notes which one has ended first.
    CallFirstOf(u8, u8),
    /// Calls a function, and writes an object meanwhile.
    CallAndWrite(u8, u8),
    /// Starts a function as a root of its own, and does not wait for it.
    Detach(u8),
    /// Spawns a function with the idempotency key of the root with this index.
    SpawnWithKey(u8, usize),
    /// Suspends the root with journals that need a piece. After its wake, it goes on with this function.
    Suspend(u8),
    /// Ends the round of the root. The next one runs this function.
    NextRound(u8),
    /// Runs a transaction.
    Transaction(TransactionBody),
    /// Makes a side effect, whose result is never the same twice.
    SideEffect,
    /// Makes a side effect that has one try. It is given up if another attempt has made that try.
    LimitedEffect,
    /// Draws a random number.
    Random,
    /// Makes a fence.
    Fence,
    /// Asks for the time.
    Now,
}

/// The body of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TransactionBody {
    /// Adds one to an object.
    Increment(u8),
    /// Like `Increment`, but reads the object together with one that does not exist.
    IncrementAmongMany(u8),
    /// Writes an object if it is 0, as one takes a free seat.
    TakeSeat(u8),
    /// Reads the first two objects. If both are 0, writes the third, which is one of the two. If two
    /// transactions do this with different third objects, at most one of them may write.
    WriteSkew(u8, u8, u8),
    /// Reads two objects.
    ReadBoth(u8, u8),
    /// Copies the first object to the second one.
    CopyTo(u8, u8),
    /// Writes an object, calls a function that takes part in the transaction, and reads the object again.
    ThroughCallee(u8, u8),
    /// Reads an object, and writes a random number to it.
    WriteRandom(u8),
    /// Writes a range of a book without reading it first: the mark with this index, which it does not have.
    Mark(u8, u32),
    /// The same, without reading the book afterwards. The function has seen its number of marks last.
    MarkUnread(u8, u32),
    /// Writes an object without reading it.
    Overwrite(u8, u32),
    /// Writes a book with one mark. The place of the mark differs between attempts.
    Scatter(u8),
    /// Adds one to both transactional objects. Other strands may go on between its reads.
    Transfer,
    /// Writes the time to the first of them. That must not be earlier than the time which it finds there.
    Stamp,
}

/// A value that an operation has read or written.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Observed {
    /// The function.
    pub(crate) function: u8,
    /// The index of the operation in the function.
    pub(crate) op: u8,
    /// The object. [`NO_OBJECT`]: the value belongs to no object, as with a random number. It must still be
    /// the same in all attempts.
    pub(crate) object: u8,
    /// Whether the value was written. Otherwise, it was read.
    pub(crate) is_write: bool,
    pub(crate) value: u32,
}

/// The number in [`Observed`] for a value that belongs to no object.
pub(crate) const NO_OBJECT: u8 = 255;

/// The value in [`Observed`] for a write that was refused, because its object had changed.
pub(crate) const REFUSED: u32 = u32::MAX;

/// A root and its attempts.
#[derive(Clone, Debug)]
pub(crate) struct RootSpec {
    /// The function that the root runs.
    pub(crate) function: u8,
    /// Whether the request has an idempotency key.
    pub(crate) keyed: bool,
    /// When each attempt may start.
    pub(crate) attempts: Vec<When>,
    /// Whether the input is too long for a record, and so is a stored value.
    pub(crate) large_input: bool,
    /// The input that the client sends for each attempt. Further attempts get 0.
    pub(crate) inputs: Vec<u32>,
}

/// A program, and what else happens while it runs.
#[derive(Clone, Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// The table of each object.
    pub(crate) tables: Vec<TableSpec>,
    pub(crate) functions: Vec<Vec<Op>>,
    pub(crate) roots: Vec<RootSpec>,
    pub(crate) mode: Mode,
    /// Whether all values are too long for records.
    pub(crate) large: bool,
    /// Whether the values of objects are [books](super::books).
    pub(crate) has_books: bool,
    /// The first so many attempts run before the cluster has patches.
    pub(crate) old_attempts: usize,
    /// Whether the tables whose objects are in the log check writes.
    pub(crate) checks_writes: bool,
    /// Whether the first attempt of each root begins without a question for the end of the log.
    pub(crate) begins_unconfirmed: bool,
    /// Whether attempts append their Finish.
    pub(crate) finish: bool,
    /// Whether only the weaker promise of [`crate::Order::Relaxed`] has to be kept.
    pub(crate) relaxed: bool,
    /// The index of a root for which a request to cancel comes, at any time.
    pub(crate) cancel: Option<usize>,
    /// Whether garbage is collected, at any time.
    pub(crate) collects: bool,
    /// Whether garbage collection leaves tombstones and the bases of deleted objects.
    pub(crate) keeps_deletions: bool,
    /// Whether transactions wait for a reservation before they commit.
    pub(crate) has_reservations: bool,
    /// The object that nobody seems to have reserved all the same.
    pub(crate) uncontended: Option<u8>,
    /// Whether each run that reads is wide, and waits at its reads (T11).
    pub(crate) is_wide: bool,
    /// The attempts that run on [the engine](super::following).
    pub(crate) on_engine: &'static [usize],
    /// The checkpoints that the first root wants.
    pub(crate) checkpoints: WantedCheckpoints,
    /// Whether a checkpoint of the first root is replaced by a later one, at any time.
    pub(crate) renews: bool,
    /// Whether so much time passes between two records that a marker is due.
    pub(crate) is_slow: bool,
    /// Whether other strands may go on before each step that an attempt reads. Its index then catches up.
    pub(crate) has_slow_replays: bool,
    /// Whether the first attempt has too many answers for a checkpoint.
    pub(crate) is_full: bool,
    /// Whether no reply reaches its client, so that the results are kept.
    pub(crate) are_replies_lost: bool,
    /// What the attempts of each root put into batches, by their numbers. Later ones do as the last.
    pub(crate) batching: &'static [Batching],
    /// The object whose table changes its protocol, if there are `switchers`.
    pub(crate) switched_object: u8,
    /// The engines that change the protocol of that table.
    pub(crate) switchers: Vec<Switcher>,
    /// The most preemptions on a path: moves that interrupt a strand which could go on. `None`: any number.
    pub(crate) interruptions_max: Option<u8>,
}

/// How many checkpoints a root wants, and where.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WantedCheckpoints {
    pub(crate) count: usize,
    /// The root wants them from the operation with this index on.
    pub(crate) from: u8,
}

/// The id of root number `root`.
pub(crate) fn root_id(root: usize) -> InstanceId {
    // The first id is in the middle of the range, so that some of its callees have lower ids and some have
    // higher ones. Ids break ties between ranks.
    InstanceId(if root == 0 { 1 << 127 } else { u128::MAX - root as u128 })
}
