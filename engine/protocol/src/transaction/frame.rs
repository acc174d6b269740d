//! What the body of a transaction reads and writes.

use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_wire::limits::TXN_WRITES_MAX_BYTES;
use halfmoon_wire::patch::{Changes, Patch};
use halfmoon_wire::tally::{Counted, WriteTally};
use halfmoon_wire::{SeqNum, Tag, ValueId, wait};

use super::Open;
use super::objects::{Objects, Use};
use crate::following::{Predecessors, Version};
use crate::ops::Value;
use crate::payload::Stored;
use crate::reservations::Access;
use crate::{
    Attempt, INLINE_MAX_BYTES, Object, Ops, ProtocolResult, Refused, SHORT_MAX_BYTES, Stop,
    TXN_HELD_MAX_BYTES, TXN_RANGES_MAX_BYTES, TXN_READS_MAX, TableSpec, halfmoon_read, ids, narrow,
};

/// About the memory that an object takes until its transaction is over, besides its names and its value.
const OBJECT_BYTES: usize = 512;

/// The reads and writes of an open transaction, so far. A caller passes them to its callee, and gets them
/// back.
#[derive(Clone, Debug)]
pub struct Frame<V> {
    /// The position in the log at which the run has begun.
    pub(crate) cursor: SeqNum,
    pub(crate) sight: Sight,
    /// The body is told no earlier time than this, in ns since 1970 (PC5).
    pub(crate) earliest_now_ns: u64,
    /// Whether it was told that time, because the log has only earlier ones.
    pub(crate) is_ahead_of_log: bool,
    /// Whether the body has asked for many objects (T11).
    pub(super) is_wide: bool,
    /// Whether this began as a first run that no record decides on, and has learnt nothing but values (T11).
    pub(crate) may_move: bool,
    objects: Objects<V>,
    sums: Sums,
}

/// What the objects of a frame come to.
#[derive(Clone, Default, Debug)]
struct Sums {
    /// The objects that were read from the log, including those that do not exist.
    reads: usize,
    /// The buffered writes, with those of markers.
    writes: usize,
    tally: WriteTally,
    /// The bytes in memory: of whole values, of ranges, and of all else.
    held_bytes: usize,
    range_bytes: usize,
    other_bytes: usize,
}

/// What a body reads.
#[derive(Clone, Debug)]
pub(crate) enum Sight {
    /// The log at the cursor.
    Log,
    /// The same, and then these commits (PC2).
    Following(Predecessors),
    /// The log just before this position. The commit there has followed others (PC4).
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

impl<V> Frame<V> {
    /// A frame for a callee, which shares the objects of this one.
    pub(crate) fn for_callee(&self) -> Self {
        Self {
            sight: self.sight.clone(),
            objects: self.objects.for_callee(),
            sums: self.sums.clone(),
            ..*self
        }
    }

    /// The number of objects that were read from the log.
    pub(crate) const fn reads(&self) -> usize {
        self.sums.reads
    }

    pub(crate) const fn has_writes(&self) -> bool {
        self.sums.writes > 0
    }

    pub(crate) fn has_read(&self, object: &Object) -> bool {
        self.objects.get(object).is_some_and(|used| used.is_read)
    }

    /// The buffered write of an object. `Some(None)`: the object is deleted.
    pub(crate) fn write_of(&self, object: &Object) -> Option<Option<&Buffered<V>>> {
        self.objects.get(object)?.write.as_ref().map(Option::as_ref)
    }

    /// The objects of the instance that has begun the transaction, in no order.
    pub(super) fn uses(&self) -> impl ExactSizeIterator<Item = (&Object, &Use<V>)> + Clone {
        self.objects.own()
    }

    pub(super) fn writes_in_order(&self) -> Vec<(&Object, Option<&Buffered<V>>)> {
        // The names of the tables are compared once, and the keys mostly by their prefixes.
        let mut tables = BTreeMap::<&str, Vec<_>>::new();
        for (object, used) in self.uses() {
            if let Some(write) = &used.write {
                let of_table = tables.entry(&object.table).or_default();
                of_table.push((object.key_prefix(), object, write.as_ref()));
            }
        }
        let mut all = Vec::with_capacity(self.sums.writes);
        for mut of_table in tables.into_values() {
            of_table.sort_unstable_by_key(|(prefix, object, _)| (*prefix, &object.key));
            all.extend(of_table.into_iter().map(|(_, object, write)| (object, write)));
        }
        all
    }
}

impl<V: Value> Frame<V> {
    pub(super) fn new(cursor: SeqNum, sight: Sight, earliest_now_ns: u64) -> Self {
        let (objects, sums) = Default::default();
        Self {
            cursor,
            sight,
            earliest_now_ns,
            is_ahead_of_log: false,
            is_wide: false,
            may_move: false,
            objects,
            sums,
        }
    }

    /// Goes on with what a callee has read and written.
    pub(crate) fn take_from(&mut self, callee: Self) {
        let mut objects = std::mem::take(&mut self.objects);
        objects.take_from(callee.objects);
        *self = Self { objects, ..callee };
    }

    pub(crate) fn forget_writes(&mut self) {
        self.objects.forget_writes();
        (self.sums.writes, self.sums.held_bytes, self.sums.range_bytes) = (0, 0, 0);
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
        self.predecessors()?.last_write(object.tag(), object).map(|(_, value)| value)
    }

    /// The write that the body has found for each object that it has read.
    pub(super) fn versions(&self) -> Vec<(Tag, Version)> {
        let reads = self.uses().filter(|(_, used)| used.is_read);
        reads.map(|(object, used)| (used.tag, self.version(used.tag, object))).collect()
    }

    /// The write that the body finds for an object with this tag.
    pub(super) fn version(&self, tag: Tag, object: &Object) -> Version {
        match self.predecessors().and_then(|all| all.last_write(tag, object)) {
            Some((commit, _)) => Version::Pending(Rc::clone(commit)),
            None => Version::At(self.cursor),
        }
    }

    fn change<T>(
        &mut self,
        object: &Object,
        change: impl FnOnce(&mut Use<V>, &mut Sums) -> T,
    ) -> T {
        self.objects.change(object, |used, is_new| {
            // The answers of the root, or the commit, have the names again.
            self.sums.other_bytes +=
                usize::from(is_new) * (OBJECT_BYTES + 2 * (object.table.len() + object.key.len()));
            change(used, &mut self.sums)
        })
    }

    /// Replaces the buffered write of an object.
    fn change_write(
        &mut self,
        object: &Object,
        change: impl FnOnce(&mut Option<Option<Buffered<V>>>),
    ) {
        let sizes = |used: &Use<V>| {
            let value = used.write.as_ref().and_then(Option::as_ref);
            let ranges = value.map_or(0, |it| it.changes.len_bytes());
            (usize::from(used.write.is_some()), value.map_or(0, Buffered::held_bytes), ranges)
        };
        self.change(object, |used, sums| {
            let before = sizes(used);
            change(&mut used.write);
            let (writes, held_bytes, range_bytes) = sizes(used);
            sums.writes = sums.writes + writes - before.0;
            sums.held_bytes = sums.held_bytes + held_bytes - before.1;
            sums.range_bytes = sums.range_bytes + range_bytes - before.2;
        });
    }

    fn set_write(&mut self, object: &Object, whole: Option<Whole<V>>) {
        self.change_write(object, |write| *write = Some(whole.map(Buffered::of)));
    }

    /// Notes that the function has got the value of an object.
    pub(crate) fn note_seen(&mut self, object: &Object, exists: bool) {
        self.change(object, |used, _| used.note_seen(exists));
    }

    /// All objects that were written or read, with what a reservation of them needs.
    pub(super) fn objects(&self) -> impl Iterator<Item = (&Object, Access)> + Clone {
        let written = self.uses().filter(|(_, used)| used.write.is_some());
        let only_read = self.uses().filter(|(_, used)| used.is_read && used.write.is_none());
        let written = written.map(|(object, _)| (object, Access::Change));
        written.chain(only_read.map(|(object, _)| (object, Access::Read)))
    }

    /// The same with their tags, in no order.
    pub(super) fn accesses(&self) -> impl Iterator<Item = (Tag, Access)> {
        self.uses().filter_map(|(_, used)| match (&used.write, used.is_read) {
            (Some(_), _) => Some((used.tag, Access::Change)),
            (None, is_read) => is_read.then_some((used.tag, Access::Read)),
        })
    }

    /// The bytes that the frame takes in memory.
    pub(crate) const fn len_bytes(&self) -> usize {
        self.sums.held_bytes + self.sums.range_bytes + self.sums.other_bytes
    }

    pub(super) const fn is_within_limit(&self) -> bool {
        self.sums.held_bytes
            <= TXN_HELD_MAX_BYTES + TXN_WRITES_MAX_BYTES / SHORT_MAX_BYTES * INLINE_MAX_BYTES
    }

    /// Whether a feed shows the value that is written to an object.
    pub(super) fn is_for_feed(&self, object: &Object) -> bool {
        self.objects.get(object).is_some_and(|used| used.is_for_feed)
    }

    /// Whether a value of this object may take this much memory (T8).
    fn may_hold(&self, object: &Object, len: usize) -> bool {
        let replaced = || self.write_of(object).flatten().map_or(0, Buffered::held_bytes);
        len <= INLINE_MAX_BYTES || self.sums.held_bytes - replaced() + len <= TXN_HELD_MAX_BYTES
    }

    /// The object with the most bytes of ranges, if all together have too many (T8).
    fn must_store(&self) -> Option<&Object> {
        let bytes = |used: &Use<V>| {
            used.write.iter().flatten().map(|it| it.changes.len_bytes()).sum::<usize>()
        };
        let all = (self.sums.range_bytes > TXN_RANGES_MAX_BYTES).then(|| self.objects.all())?;
        all.max_by_key(|(object, used)| (bytes(used), *object)).map(|(object, _)| object)
    }
}

fn frame<V>(transaction: &mut Option<Open<V>>) -> Result<&mut Frame<V>, Refused> {
    transaction.as_mut().map(|open| &mut open.frame).ok_or(Refused::NoTransaction)
}

/// Reads within a body: what the transaction has written to the object, or else the log at the body's
/// position.
pub(crate) async fn read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
) -> ProtocolResult<Option<O::Value>, O> {
    let Some(written) = frame(&mut attempt.transaction)?.write_of(object).map(Option::<&_>::cloned)
    else {
        let value = read_unwritten(attempt, object.clone()).await?;
        if !(broken!(UncheckedAbsence) && value.is_none()) {
            note_read(attempt, object, None)?;
        }
        return Ok(value);
    };

    let Some(Buffered { whole, changes }) = written else { return Ok(None) };
    let whole = match whole {
        Whole::Held(value) if changes.patches().is_empty() => return Ok(Some(value)),
        Whole::Held(value) => Some(value),
        Whole::Stored { .. } if broken!(StoredWriteUnseen) => None,
        Whole::Stored { id, .. } => Some(attempt.load(object, &Stored::Large(id)).await?),
        Whole::Read => Box::pin(read_unwritten(attempt, object.clone())).await?,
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
    // The commit corrects the position (PC4).
    attempt.note_read(object, at);
    Ok(value)
}

/// If a transaction is under way, makes its commit depend on this object. If the function gets the value,
/// `exists` can save a call of [`Frame::note_seen`].
pub(crate) fn note_read<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    exists: Option<bool>,
) -> Result<(), Refused> {
    let (max, refused) = match attempt.is_wide() {
        true => (TXN_READS_MAX, Refused::TooManyReads),
        false => (narrow::READS_MAX, Refused::TransactionTooLarge),
    };
    let Some(Open { frame, .. }) = &mut attempt.transaction else { return Ok(()) };
    if frame.reads() == max && !frame.has_read(object) {
        return Err(refused);
    }
    frame.change(object, |used, sums| {
        sums.reads += usize::from(!std::mem::replace(&mut used.is_read, true));
        exists.into_iter().for_each(|exists| used.note_seen(exists));
    });
    Ok(())
}

/// Prepares for the write of a value with this length, unless a limit forbids that. Writes the marker of a
/// watched object (V1 in [`crate::watch`]). `exists` says whether the object exists afterwards.
pub(crate) fn admit_write<O: Ops>(
    attempt: &mut Attempt<O>,
    (table, object): (&TableSpec, &Object),
    value_bytes: usize,
    exists: bool,
) -> Result<(), Refused> {
    let is_wide = attempt.is_wide();
    let frame = frame(&mut attempt.transaction)?;
    let before = frame.objects.get(object).and_then(|used| used.counted);
    if !is_wide
        && before.is_none()
        && frame.sums.writes + 1 + usize::from(table.watched) > narrow::WRITES_MAX
    {
        return Err(Refused::TransactionTooLarge);
    }

    let has_feed = table.has_feed && is_wide;
    let write = Counted {
        has_feed,
        table: &table.name,
        is_watched: table.watched,
        key_bytes: object.key.len(),
        value_bytes,
    };
    let counted = frame.sums.tally.add(write, before)?;
    frame.change(object, |used, _| {
        (used.counted, used.written, used.is_for_feed) = (Some(counted), Some(exists), has_feed);
    });
    if table.watched {
        frame.set_write(&wait::marker(object), Some(Whole::Held(attempt.ops.inline(&[]))));
    }
    Ok(())
}

/// Buffers a write that is [admitted](admit_write).
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    value: Option<O::Value>,
) -> ProtocolResult<(), O> {
    let Some(Open { frame: before, .. }) = &attempt.transaction else {
        return Err(Refused::NoTransaction.into());
    };
    if let Some(large) = value.as_ref().filter(|it| it.len_bytes() > attempt.ops.inline_max_bytes())
        && let Some(patch) = Box::pin(attempt.difference(before, object, large)).await?
    {
        frame(&mut attempt.transaction)?.change_write(object, |write| *write = None);
        return Box::pin(change(attempt, object, patch)).await;
    }

    let whole = match value {
        Some(value) if before.may_hold(object, value.len_bytes()) => Some(Whole::Held(value)),
        Some(value) => Some(Box::pin(store(attempt, object, &value)).await?),
        None => None,
    };
    frame(&mut attempt.transaction)?.set_write(object, whole);
    Ok(())
}

/// Buffers an [admitted](admit_write) change of a large value, which the transaction has read or written.
pub(crate) async fn change<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    patch: Patch,
) -> ProtocolResult<(), O> {
    let open = frame(&mut attempt.transaction)?;
    open.change_write(object, |write| {
        let written =
            write.get_or_insert_default().get_or_insert_with(|| Buffered::of(Whole::Read));
        if let (Whole::Held(value), []) = (&mut written.whole, written.changes.patches()) {
            // From now on, a read of the value copies nothing.
            *value = value.clone().patched(&[]);
        }
        written.changes.push(patch);
    });

    // The history of a checkpoint may have no more than the length of the value.
    let Some(object) = open.must_store().cloned().filter(|_| !attempt.is_before_checkpoint())
    else {
        return Ok(());
    };
    if let Some(value) = Box::pin(read(attempt, &object)).await? {
        let whole = Box::pin(store(attempt, &object, &value)).await?;
        frame(&mut attempt.transaction)?.set_write(&object, Some(whole));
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
