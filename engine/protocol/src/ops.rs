//! The operations on the log and the state store that the protocols need. The engine implements them, and so
//! does the mock world of the exhaustive tests.
//!
//! The *sub-stream* of a tag is the sequence of all records that have this tag.

use std::cell::RefCell;
use std::future::Future;
use std::sync::Arc;

use halfmoon_wire::patch::Patch;
use halfmoon_wire::payload::{Entry, Kind, Stored};
use halfmoon_wire::{Condition, InstanceId, LocalId, RunId, SeqNum, Tag, ValueId, WriteRank};

use crate::following::{PendingCommits, Predecessors};
use crate::reservations::Reservation;
pub use halfmoon_wire::payload::Object;

/// A value of an object, an input or a result. The protocols never look inside. So a large value can stay
/// where it is, in the memory that the engine shares with a worker.
pub trait Value: Clone {
    /// Bytes of the value.
    fn len_bytes(&self) -> usize;

    /// Appends the bytes to a record that is being built. This is called only for values of at most
    /// [`crate::INLINE_MAX_BYTES`], and for inputs of at most [`crate::INPUT_INLINE_MAX_BYTES`].
    fn copy_to(&self, record: &mut Vec<u8>);

    /// A copy of the bytes. Checkpoints and conversions of tables need one.
    fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.len_bytes());
        self.copy_to(&mut bytes);
        bytes
    }

    /// This value with patches, each of which [fits](Patch::fits) what is below it. An engine does not copy a
    /// long value for that.
    #[must_use]
    fn patched(self, patches: &[Patch]) -> Self;

    /// The patch that makes this value from another one, unless it has more than `max_bytes`. That is quick
    /// if both differ only by their patches.
    fn patch_from(&self, earlier: &Self, max_bytes: usize) -> Option<Patch>;

    /// The [digest](halfmoon_wire::patch::digest) of the bytes.
    fn digest(&self) -> u64;

    /// The value in a form that can be kept as long as the root runs. This form holds no buffer of a worker.
    /// Those buffers are limited, and other functions wait for them.
    #[must_use]
    fn kept(&self) -> Self {
        self.clone()
    }
}

/// A request to append one record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append {
    /// The sub-streams that the record joins.
    pub tags: Vec<Tag>,
    /// The conditions. All of them must hold, and they are judged in this order.
    pub conditions: Vec<Condition>,
    /// The initial cursor of the root. If it is below the safe point, the sequencer refuses the append.
    pub horizon: SeqNum,
    /// The payload (see [`crate::payload`]).
    pub payload: Vec<u8>,
    /// The kind of the payload, if it is an [`Entry`].
    pub kind: Option<Kind>,
}

impl Append {
    /// A request to append an entry.
    pub(crate) fn of(
        entry: &Entry,
        tags: Vec<Tag>,
        conditions: Vec<Condition>,
        horizon: SeqNum,
    ) -> Self {
        Self { tags, conditions, horizon, payload: entry.encode(), kind: Some(entry.body.kind()) }
    }
}

/// A committed record that was found by one of its tags.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct StreamRecord {
    /// The record's position in the log.
    pub seq: SeqNum,
    /// The record's place in the sub-stream of that tag, counted from 0.
    pub place: u64,
    /// The payload (see [`crate::payload`]).
    pub payload: Arc<[u8]>,
}

/// The outcome of an append. If it is unknown whether the record is in the log, [`Ops::append`] returns an
/// error instead.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum AppendOutcome {
    /// The record is committed at this position, and the local index has applied it.
    Appended(SeqNum),
    /// A condition failed, and nothing was appended. The record in `winner` is committed by now, and the
    /// local index has applied it.
    Conflict {
        /// Index of the first condition that failed.
        condition: usize,
        /// The record that made the condition fail, found by the condition's tag. `None`: the tag has fewer
        /// records than expected. For example, an Init is still missing.
        winner: Option<StreamRecord>,
    },
    /// The step would leave a gap after the last step of its instance. This is a bug in the protocols.
    Gap {
        /// Index of the condition that failed.
        condition: usize,
    },
    /// The horizon, or the position of a condition, is below the safe point.
    RootGone,
}

/// A cell of the state store.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Cell<V> {
    /// The rank of the write that wrote the cell.
    pub rank: WriteRank,
    /// The value. `None`: the cell is a tombstone.
    pub value: Option<V>,
}

/// A write of an object, as the log has it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Written<V> {
    /// The position of the record.
    pub seq: SeqNum,
    /// The value. `None`: the object was deleted.
    pub value: Option<V>,
}

/// The base of an object, as the answer to a reader at some cursor.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Base<V> {
    /// The last write up to the cursor. `None`: there was none.
    Value(Option<Written<V>>),
    /// That write is at this position, and names a stored value.
    Stored(SeqNum, Stored),
    /// The object may have had another value at the cursor. The log is folded beyond the cursor, so that
    /// value is gone.
    TooOld,
}

/// The operations that an attempt needs. Each [`crate::Attempt`] has an `Ops` of its own. An implementation
/// keeps these rules:
///
/// - O1. If a future is dropped or returns an error, its operation may have had its effect, or not.
/// - O2. `append` returns when the record is committed *and* applied to the local index.
/// - O3. A read of the log up to a position waits until the local index has applied that position.
/// - O4. A write to the state store returns when it is durable on a quorum. Once a reader has seen the value
///   of a cell, no later reader sees an older one.
/// - O5. The appends of one `Ops` reach the sequencer in the order in which they were begun. The protocols
///   rely on this only for their speed.
pub trait Ops {
    /// A value, or a handle of one.
    type Value: Value;
    /// The reason why an operation failed: the engine stops, the time is over, or there is no quorum.
    type Error;
    /// An append under way in the background. Dropping it does not withdraw the append.
    type Posted: Future<Output = Result<AppendOutcome, Self::Error>> + Unpin;
    /// A question to the storage nodes: what is kept of a root? Dropping it withdraws the question.
    type KeptRoot: Future<Output = Result<Option<Vec<u8>>, Self::Error>> + Unpin;
    /// A reservation of objects that several transactions want to change.
    type Reservation: Reservation<Error = Self::Error>;

    /// Appends a record and waits for its outcome.
    fn append(&self, append: Append) -> impl Future<Output = Result<AppendOutcome, Self::Error>>;

    /// Appends a commit that others may [follow](crate::following), even if the returned future is never
    /// polled. The id is `None` if the append was not taken. If `has_followers`, the commit may wait a moment
    /// for them.
    fn send_commit(
        &self,
        append: Append,
        has_followers: bool,
    ) -> (Option<LocalId>, impl Future<Output = Result<AppendOutcome, Self::Error>>);

    /// The pending commits of this engine. It [applies](PendingCommits::apply) each record to them.
    fn pending(&self) -> &RefCell<PendingCommits>;

    /// Waits until commits of that list are [settled](Predecessors::settled).
    fn until_settled(&self, commits: &Predecessors) -> impl Future<Output = ()>;

    /// Appends a record for which no caller or client waits. It may be sent a moment later, together with
    /// others.
    fn append_later(
        &self,
        append: Append,
    ) -> impl Future<Output = Result<AppendOutcome, Self::Error>> {
        self.append(append)
    }

    /// Sends an append together with the next one, or a moment later, even if the returned future is never
    /// polled. The future has the outcome.
    fn post(&self, append: Append) -> Self::Posted;

    /// Sends what was posted at once, because somebody waits for it.
    fn hurry(&self) {}

    /// The longest value that goes into a record, in bytes. Engines may differ in this.
    fn inline_max_bytes(&self) -> usize {
        crate::INLINE_MAX_BYTES
    }

    /// Lets other attempts go on for a moment.
    fn give_way(&self) -> impl Future<Output = ()> {
        async {}
    }

    /// A run that asks for more objects than this is wide (T11 in [`crate::transaction`]). Tests lower it.
    fn narrow_reads_max(&self) -> usize {
        crate::narrow::READS_MAX
    }

    /// The last record of a sub-stream at or before `max`, among those that the local index shows now. It
    /// shows none of a sub-stream whose records are all trimmed, and none from before it has begun anew.
    fn latest(
        &self,
        tag: Tag,
        max: SeqNum,
    ) -> impl Future<Output = Result<Option<StreamRecord>, Self::Error>>;

    /// The record at this place of a sub-stream, if the local index shows it now.
    fn at_place(
        &self,
        tag: Tag,
        place: u64,
    ) -> impl Future<Output = Result<Option<StreamRecord>, Self::Error>>;

    /// Waits until the local index shows a record of the sub-stream, and returns the first one.
    fn first(&self, tag: Tag) -> impl Future<Output = Result<StreamRecord, Self::Error>>;

    /// The last record of a sub-stream at or before `max` (O3).
    fn last(
        &self,
        tag: Tag,
        max: SeqNum,
    ) -> impl Future<Output = Result<Option<StreamRecord>, Self::Error>>;

    /// Like [`Self::last`], but `look` gets the payload where it is. Returns the position, too.
    fn look_at_last<T>(
        &self,
        tag: Tag,
        max: SeqNum,
        look: impl Fn(&[u8]) -> T,
    ) -> impl Future<Output = Result<Option<(SeqNum, T)>, Self::Error>> {
        async move { Ok(self.last(tag, max).await?.map(|record| (record.seq, look(&record.payload)))) }
    }

    /// The values that objects of one table have at `cursor`, as far as they are quick to find together (O3).
    /// `Some(None)`: the object does not exist. `None`: the caller has to read it by itself.
    #[expect(clippy::type_complexity, reason = "a name would hide what the options are")]
    fn short_values(
        &self,
        objects: &[&Object],
        _cursor: SeqNum,
    ) -> impl Future<Output = Result<Vec<Option<Option<Self::Value>>>, Self::Error>> {
        std::future::ready(Ok(vec![None; objects.len()]))
    }

    /// The length of a sub-stream in the local index, and the position of its last record; 0 if it has none.
    fn tag_end(&self, tag: Tag) -> (u64, SeqNum);

    /// The position up to which the local index has applied the committed log.
    fn applied(&self) -> SeqNum;

    /// The id under which a write stores its value, if each attempt of its step has the id `of_step` for that
    /// (P7 in `patches.rs`).
    fn id_of_write(&self, of_step: ValueId) -> ValueId {
        crate::ids::patchable(of_step, self.nonce())
    }

    /// The safe point, according to the log that the local index has applied.
    fn safe_point(&self) -> SeqNum;

    /// The time at the position `seq`, in ns since 1970, for a root that began at `since` (O3). For one root,
    /// no later position has an earlier time. At position 0, the time is 0.
    fn timestamp(
        &self,
        since: SeqNum,
        seq: SeqNum,
    ) -> impl Future<Output = Result<u64, Self::Error>>;

    /// Asks the session of `root` to append the root's Init. A callee calls this if it needs the Init and its
    /// index shows none. The session then calls [`crate::Attempt::send_init`]. This function does not wait
    /// for that.
    fn need_init(&self, root: InstanceId, run: RunId);

    /// Reads the cell of an object. `None`: there is none.
    fn get_cell(
        &self,
        object: &Object,
    ) -> impl Future<Output = Result<Option<Cell<Self::Value>>, Self::Error>>;

    /// Writes the cell of an object, if `rank` is higher than the cell's. If it is not, this returns success,
    /// too: the write counts as overwritten by a later one. Without a value, this leaves a tombstone.
    fn put_cell(
        &self,
        object: &Object,
        rank: WriteRank,
        value: Option<&Self::Value>,
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// Reads a stored value. `None`: a quorum of storage nodes lacks the value, so it is gone for ever.
    fn get_value(
        &self,
        object: &Object,
        id: ValueId,
    ) -> impl Future<Output = Result<Option<Self::Value>, Self::Error>>;

    /// Writes a stored value.
    fn put_value(
        &self,
        object: &Object,
        id: ValueId,
        value: &Self::Value,
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// Reads a stored value that is a patch.
    fn get_patch(
        &self,
        object: &Object,
        id: ValueId,
    ) -> impl Future<Output = Result<Option<Patch>, Self::Error>> {
        async move { Ok(self.get_value(object, id).await?.map(|patch| patch.to_vec().into())) }
    }

    /// Writes a patch as a stored value.
    fn put_patch(
        &self,
        object: &Object,
        id: ValueId,
        patch: &Patch,
    ) -> impl Future<Output = Result<(), Self::Error>> {
        async move { self.put_value(object, id, &self.inline(patch.as_bytes())).await }
    }

    /// Reads the base of an object, for a reader at `cursor`. The storage node that answers has folded the
    /// log at least up to where the local index begins.
    fn base(
        &self,
        object: &Object,
        cursor: SeqNum,
    ) -> impl Future<Output = Result<Base<Self::Value>, Self::Error>>;

    /// Reads an object from the store of its table, for a reader at `cursor` that has found no value in the
    /// cluster. `None`: the table is not [external](crate::external).
    fn exported(
        &self,
        _object: &Object,
        _cursor: SeqNum,
    ) -> impl Future<Output = Result<Option<Base<Self::Value>>, Self::Error>> {
        std::future::ready(Ok(None))
    }

    /// Asks what is kept of a root whose Init is trimmed. The question is sent at once, even if the returned
    /// future is never polled. The answer is an encoded [`KeptRoot`](crate::payload::KeptRoot). The storage
    /// node that answers has folded the log at least up to where the local index begins now.
    fn kept_root(&self, root: InstanceId) -> Self::KeptRoot;

    /// Makes a reservation for a transaction or a write. It has no objects yet. `steps` is the tag of the
    /// instance's steps.
    fn reservation(&self, steps: Tag) -> Self::Reservation;

    /// Carries out operations that do not depend on each other, and returns their results in their order. An
    /// engine has all of them under way at once.
    fn all<T, E>(
        &self,
        operations: impl Iterator<Item: Future<Output = Result<T, E>>>,
    ) -> impl Future<Output = Result<Vec<T>, E>> {
        async {
            let mut results = Vec::new();
            for operation in operations {
                results.push(operation.await?);
            }
            Ok(results)
        }
    }

    /// Makes a value from bytes that were inside a record.
    fn inline(&self, bytes: &[u8]) -> Self::Value;

    /// Like [`Self::inline`], for bytes that were copied out of the record already.
    fn value(&self, bytes: Vec<u8>) -> Self::Value {
        self.inline(&bytes)
    }

    /// Copies a value to where the function cannot change it any more. Returns the copy, and its 128-bit
    /// hash.
    fn pin(&self, value: &Self::Value) -> (Self::Value, u128);

    /// A number that is never returned again, to this attempt or to any other.
    fn nonce(&self) -> u128;

    /// The time of the machine's clock, in ns since 1970. Only the protocol `unlogged` needs it, because its
    /// writes have no position in the log.
    fn clock_ns(&self) -> u64;
}
