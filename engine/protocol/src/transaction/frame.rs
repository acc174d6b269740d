//! What the body of a transaction reads and writes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_wire::patch::{Changes, Patch};
use halfmoon_wire::{SeqNum, Tag, ValueId};

use super::Open;
use crate::following::{Predecessors, Version};
use crate::ops::Value;
use crate::payload::Stored;
use crate::reservations::Access;
use crate::{
    Attempt, INLINE_MAX_BYTES, Object, Ops, ProtocolResult, Refused, Stop, TXN_HELD_MAX_BYTES,
    TXN_RANGES_MAX_BYTES, TXN_READS_MAX, TXN_WRITES_MAX, halfmoon_read, ids,
};

/// The reads and writes of an open transaction, so far. A caller passes them to its callee, and gets them
/// back.
#[derive(Clone, Debug)]
pub struct Frame<V> {
    /// The position in the log at which the run has begun.
    pub(crate) cursor: SeqNum,
    pub(crate) sight: Sight,
    /// The body is told no earlier time than this, in ns since 1970 (J5).
    pub(crate) earliest_now_ns: u64,
    /// Whether it was told that time, because the log has only earlier ones.
    pub(crate) is_ahead_of_log: bool,
    /// The objects that were read from the log, including those that do not exist.
    pub(crate) reads: BTreeSet<Object>,
    /// The buffered writes. `None`: the object is deleted.
    pub(crate) writes: BTreeMap<Object, Option<Buffered<V>>>,
    /// What the function itself has done with each object, for its read set.
    pub(super) uses: BTreeMap<Tag, Use>,
}

/// How a function has used an object in a body. Each field says whether the object existed then.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Use {
    /// Set if it has read the object before any write of it.
    pub(super) read: Option<bool>,
    pub(super) written: Option<bool>,
}

/// What a body reads.
#[derive(Clone, Debug)]
pub(crate) enum Sight {
    /// The log at the cursor.
    Log,
    /// The same, and then these commits (J2).
    Following(Predecessors),
    /// The log just before this position. The commit there has followed others (J4).
    Replay(SeqNum),
}

/// A value that a transaction has written, and not committed yet.
#[derive(Clone, Debug)]
pub(crate) struct Buffered<V> {
    pub(crate) whole: Whole<V>,
    /// The ranges that were written since. Only a large value has any.
    pub(crate) changes: Changes,
}

/// A buffered value without its ranges.
#[derive(Clone, Debug)]
pub(crate) enum Whole<V> {
    /// The value is in memory.
    Held(V),
    /// The value is durable in the state store, under this id (T8).
    Stored { id: ValueId, len: usize },
    /// It is the value that the object has where the body reads.
    Read,
}

impl<V: Value> Buffered<V> {
    fn of(whole: Whole<V>) -> Self {
        Self { whole, changes: Changes::default() }
    }

    /// The length of the value, unless a range is simply written into a copy of it.
    pub(crate) fn len_if_large(&self, ops: &impl Ops) -> Option<usize> {
        let len = match &self.whole {
            Whole::Held(value) => Some(value.len_bytes()).filter(|it| *it > ops.inline_max_bytes()),
            Whole::Stored { len, .. } => Some(*len),
            Whole::Read => None,
        };
        self.changes.patches().last().map(Patch::value_len).or(len)
    }

    fn held_bytes(&self) -> usize {
        if let Whole::Held(value) = &self.whole { value.len_bytes() } else { 0 }
    }
}

impl<V: Value> Frame<V> {
    pub(super) fn new(cursor: SeqNum, sight: Sight, earliest_now_ns: u64) -> Self {
        let (reads, writes, uses) = (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
        Self { cursor, sight, earliest_now_ns, is_ahead_of_log: false, reads, writes, uses }
    }

    /// The position at which the body reads an object without a pending write.
    pub(crate) fn reads_log_at(&self) -> SeqNum {
        match self.sight {
            Sight::Replay(commit) if !broken!(ReplayAtCursor) => commit.prev(),
            Sight::Log | Sight::Following(_) | Sight::Replay(_) => self.cursor,
        }
    }

    /// The commits that the run follows.
    pub(crate) const fn predecessors(&self) -> Option<&Predecessors> {
        if let Sight::Following(commits) = &self.sight { Some(commits) } else { None }
    }

    /// The pending write that the body finds for an object. `Some(None)`: it deletes the object.
    pub(crate) fn pending_write(&self, object: &Object) -> Option<Option<&Stored>> {
        self.predecessors()?.last_write(object).map(|(_, value)| value)
    }

    /// The write that the body has found for each object that it has read.
    pub(super) fn versions(&self) -> Vec<(Tag, Version)> {
        let version = |object| match self.predecessors().and_then(|all| all.last_write(object)) {
            Some((commit, _)) => Version::Pending(Rc::clone(commit)),
            None => Version::At(self.cursor),
        };
        self.reads.iter().map(|object| (object.tag(), version(object))).collect()
    }

    /// Notes that the function has got the value of an object.
    pub(crate) fn note_seen(&mut self, object: Tag, exists: bool) {
        let used = self.uses.entry(object).or_default();
        used.read = used.read.or(used.written.is_none().then_some(exists));
    }

    /// All objects that were written or read, with what a reservation of them needs.
    pub(super) fn objects(&self) -> impl Iterator<Item = (&Object, Access)> + Clone {
        let only_read = self.reads.iter().filter(|object| !self.writes.contains_key(object));
        let written = self.writes.keys().map(|object| (object, Access::Change));
        written.chain(only_read.map(|object| (object, Access::Read)))
    }

    fn sum(&self, bytes: impl Fn(&Buffered<V>) -> usize) -> usize {
        self.writes.values().flatten().map(bytes).sum()
    }

    /// The bytes of the values and ranges that are in memory.
    pub(crate) fn len_bytes(&self) -> usize {
        self.sum(|it| it.held_bytes() + it.changes.len_bytes())
    }

    pub(super) fn is_within_limit(&self) -> bool {
        self.sum(Buffered::held_bytes) <= TXN_HELD_MAX_BYTES + TXN_WRITES_MAX * INLINE_MAX_BYTES
    }

    /// Whether a value of this object may take this much memory (T8).
    fn may_hold(&self, object: &Object, len: usize) -> bool {
        let replaced = || self.writes.get(object).into_iter().flatten().map(Buffered::held_bytes);
        len <= INLINE_MAX_BYTES
            || self.sum(Buffered::held_bytes) - replaced().sum::<usize>() + len
                <= TXN_HELD_MAX_BYTES
    }

    fn check_room(&self, object: &Object) -> Result<(), Refused> {
        let is_full = self.writes.len() == TXN_WRITES_MAX && !self.writes.contains_key(object);
        if is_full { Err(Refused::TransactionTooLarge) } else { Ok(()) }
    }

    /// The object with the most bytes of ranges, if all together have too many (T8).
    fn must_store(&self) -> Option<&Object> {
        let bytes = |written: &Buffered<V>| written.changes.len_bytes();
        let all = (self.sum(bytes) > TXN_RANGES_MAX_BYTES).then_some(&self.writes)?;
        all.iter().max_by_key(|(_, written)| written.as_ref().map(bytes)).map(|(object, _)| object)
    }
}

fn frame<V>(transaction: &mut Option<Open<V>>) -> Result<&mut Frame<V>, Refused> {
    transaction.as_mut().map(|open| &mut open.frame).ok_or(Refused::NoTransaction)
}

/// Reads within a body: what the transaction has written to the object, or else the log at the body's
/// position.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
) -> ProtocolResult<Option<O::Value>, O> {
    let Some(written) = frame(&mut attempt.transaction)?.writes.get(&object).cloned() else {
        let value = read_unwritten(attempt, object.clone()).await?;
        if !(broken!(UncheckedAbsence) && value.is_none()) {
            note_read(attempt, object)?;
        }
        return Ok(value);
    };

    let Some(Buffered { whole, changes }) = written else { return Ok(None) };
    let whole = match whole {
        Whole::Held(value) if changes.patches().is_empty() => return Ok(Some(value)),
        Whole::Held(value) => Some(value),
        Whole::Stored { .. } if broken!(StoredWriteUnseen) => None,
        Whole::Stored { id, .. } => Some(attempt.load(&object, &Stored::Large(id)).await?),
        Whole::Read => Box::pin(read_unwritten(attempt, object)).await?,
    };
    Ok(whole.map(|whole| whole.patched(changes.patches())))
}

/// Reads an object as it is before the transaction, and remembers that for a checkpoint.
async fn read_unwritten<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
) -> ProtocolResult<Option<O::Value>, O> {
    let open = frame(&mut attempt.transaction)?;
    if broken!(LiveView)
        && let Sight::Following(commits) = &mut open.sight
        && let Some(now) = attempt.ops.pending().borrow().predecessors()
    {
        *commits = now;
    }
    let (at, pending) =
        (open.reads_log_at(), open.pending_write(&object).map(Option::<&_>::cloned));
    let value = match pending {
        None => return halfmoon_read::read(attempt, object, at).await,
        Some(None) => None,
        Some(Some(Stored::Inline(bytes))) => Some(attempt.ops.value(bytes)),
        Some(Some(stored)) => Some(Box::pin(attempt.load(&object, &stored)).await?),
    };
    // The commit corrects the position (J4).
    attempt.note_read(object, at);
    Ok(value)
}

/// If a transaction is under way, makes its commit depend on this object.
pub(crate) fn note_read<O: Ops>(attempt: &mut Attempt<O>, object: Object) -> Result<(), Refused> {
    let Some(Open { frame, .. }) = &mut attempt.transaction else { return Ok(()) };
    if frame.reads.len() == TXN_READS_MAX && !frame.reads.contains(&object) {
        return Err(Refused::TransactionTooLarge);
    }
    frame.reads.insert(object);
    Ok(())
}

/// Notes that the function has written an object in the open transaction.
pub(crate) fn note_written<O: Ops>(attempt: &mut Attempt<O>, object: Tag, exists: bool) {
    if let Some(Open { frame, .. }) = &mut attempt.transaction {
        frame.uses.entry(object).or_default().written = Some(exists);
    }
}

/// Buffers a write.
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
    value: Option<O::Value>,
) -> ProtocolResult<(), O> {
    let Some(Open { frame: before, .. }) = &attempt.transaction else {
        return Err(Refused::NoTransaction.into());
    };
    before.check_room(&object)?;
    if let Some(large) = value.as_ref().filter(|it| it.len_bytes() > attempt.ops.inline_max_bytes())
        && let Some(patch) = Box::pin(attempt.difference(before, &object, large)).await?
    {
        frame(&mut attempt.transaction)?.writes.remove(&object);
        return Box::pin(change(attempt, object, patch)).await;
    }

    let whole = match value {
        Some(value) if before.may_hold(&object, value.len_bytes()) => Some(Whole::Held(value)),
        Some(value) => Some(store(attempt, &object, &value).await?),
        None => None,
    };
    frame(&mut attempt.transaction)?.writes.insert(object, whole.map(Buffered::of));
    Ok(())
}

/// Buffers a change of a large value, which the transaction has read or written.
pub(crate) async fn change<O: Ops>(
    attempt: &mut Attempt<O>,
    object: Object,
    patch: Patch,
) -> ProtocolResult<(), O> {
    let open = frame(&mut attempt.transaction)?;
    open.check_room(&object)?;
    let written = open.writes.entry(object).or_default();
    let written = written.get_or_insert_with(|| Buffered::of(Whole::Read));
    if let (Whole::Held(value), []) = (&mut written.whole, written.changes.patches()) {
        // From now on, a read of the value copies nothing.
        *value = value.clone().patched(&[]);
    }
    written.changes.push(patch);

    // The history of a checkpoint may have no more than the length of the value.
    let Some(object) = open.must_store().cloned().filter(|_| !attempt.is_before_checkpoint())
    else {
        return Ok(());
    };
    if let Some(value) = Box::pin(read(attempt, object.clone())).await? {
        let whole = Box::pin(store(attempt, &object, &value)).await?;
        frame(&mut attempt.transaction)?.writes.insert(object, Some(Buffered::of(whole)));
    }
    Ok(())
}

/// Stores a value before the commit (T8).
async fn store<O: Ops>(
    Attempt { ops, identity, log, .. }: &Attempt<O>,
    object: &Object,
    value: &O::Value,
) -> ProtocolResult<Whole<O::Value>, O> {
    let id = ids::unique_value_id(identity.run, identity.instance, log.next, ops.nonce());
    let id = ops.id_of_write(id);
    ops.put_value(object, id, value).await.map_err(Stop::Ops)?;
    Ok(Whole::Stored { id, len: value.len_bytes() })
}
