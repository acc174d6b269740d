//! Checked writes. A write of an object that the instance has read counts only if nobody else has written the
//! object since. So a function that reads a balance and writes it back loses no update. A table that names a
//! protocol has no such check.
//!
//! - CW1. The record of a checked write has the condition that its object was not written since the instance
//!   has last seen it. That also holds in a batch, and in a transaction whose body has not read the object.
//! - CW2. If the object has changed, the instance [reads anew](crate::reread) where it can. Otherwise, it
//!   makes a step that says so, and the function gets an error. So all attempts agree, even if their [read
//!   sets](crate::read_set) differ.
//! - CW3. A write of the instance moves its read forward. A write without a read is not checked, and is no
//!   read.
//! - CW4. A callee is like a part of its caller. It begins with the caller's read set, and the caller takes
//!   over what the callee has added. An undo call begins with none, because it has to undo whatever has
//!   happened since.
//! - CW5. A read set outlives the log of its reads. A checkpoint, the Finish of a callee and a journal have
//!   it.
//! - CW6. A checkpoint before a write would keep the instance from reading anew. So the record of the write
//!   says that a fence follows, and the checkpoint goes before that.

use std::cell::RefCell;
use std::rc::Rc;

use halfmoon_wire::{Condition, Reader, SeqNum, Tag, Writer, tag};

use crate::ops::{StreamRecord, Written};
use crate::payload::{Body, PLAIN_WRITE, Stored, WRITE_BEFORE_FENCE};
use crate::read_set::{LastRead, ReadSet};
use crate::reservations::{Access, Reservation as _};
use crate::step_log::{Logged, Step, load, parse};
use crate::{
    Attempt, Fault, Object, Ops, ProtocolResult, Refused, Stop, TableSpec, external, fence,
    halfmoon_read, ids, watch,
};

/// The read sets of an instance and of its callers.
#[derive(Default)]
pub(crate) struct Reads {
    /// What the instance and its joined callees have read. The driver shares it, for the journal.
    own: Rc<RefCell<ReadSet>>,
    /// What each caller had read when it made its call. The root comes first.
    of_callers: Vec<ReadSet>,
}

/// A write outside of a transaction, to a table whose objects are in the log.
pub(crate) struct Write<'a, V> {
    pub(crate) table: &'a TableSpec,
    pub(crate) object: Object,
    /// The value as the log gets it.
    pub(crate) value: Option<&'a V>,
}

impl Reads {
    pub(crate) fn of_callee(of_callers: Vec<ReadSet>) -> Self {
        Self { of_callers, ..Self::default() }
    }

    pub(crate) fn own(&self) -> ReadSet {
        self.own.borrow().clone()
    }

    /// The sets with which a callee begins (CW4).
    pub(crate) fn for_callee(&self) -> Vec<ReadSet> {
        let own = Some(self.own()).filter(|own| !own.is_empty());
        self.of_callers.iter().cloned().chain(own).collect()
    }

    /// Lets the callers change their sets without copying them.
    pub(crate) fn release_callers(&mut self) {
        self.of_callers = Vec::new();
    }

    pub(crate) fn merge(&self, other: &ReadSet, stretch_of: impl Fn(LastRead) -> u32) {
        self.own.borrow_mut().merge(other, stretch_of);
    }

    fn find(&self, object: Tag) -> Option<LastRead> {
        let of_caller = || self.of_callers.iter().rev().find_map(|set| set.find(object));
        let own = self.own.borrow().find(object);
        own.or_else(|| of_caller().map(|read| LastRead { stretch: 0, ..read }))
    }
}

impl<O: Ops> Attempt<O> {
    /// What this instance has read so far, and what it reads from now on. The driver keeps that with the
    /// instance's journal (CW5).
    #[must_use]
    pub fn read_set(&self) -> Rc<RefCell<ReadSet>> {
        Rc::clone(&self.reads.own)
    }

    /// Adds what the instance, or a callee, has read in an earlier run (CW5).
    pub fn recall_reads(&self, reads: &ReadSet) {
        self.reads.own.borrow_mut().extend(reads);
    }

    /// Notes that the instance has seen an object as it is at `at`. A checkpoint has all reads before it.
    pub(crate) fn note_seen(&self, object: Tag, at: SeqNum, exists: bool) {
        if !self.is_before_checkpoint() {
            let stretch = self.stretch_of_read(at);
            self.reads.own.borrow_mut().note(object, LastRead { at, exists, stretch });
        }
    }

    /// Notes that the record at `at` has a write of this instance (CW3).
    pub(crate) fn note_written(&self, object: Tag, at: SeqNum, exists: bool) {
        if self.reads.find(object).is_some() && !broken!(OwnWriteIsChange) {
            self.note_seen(object, at, exists);
        }
    }

    /// The read against which a write of this object is checked, if there is one.
    pub(crate) fn last_read(&self, object: Tag) -> Option<LastRead> {
        self.reads.find(object)
    }

    /// The condition that an object stays as it was read, if the index alone shows that it is so (CW1).
    pub(crate) fn condition_by_index(&self, object: Tag, read: LastRead) -> Option<Condition> {
        let is_unchanged =
            read.at >= self.identity.horizon && self.ops.tag_end(object).1 <= read.at;
        is_unchanged.then_some(Condition::NothingAfter { tag: object, after: read.at })
    }

    /// The condition that an object stays as it was read (CW1). `None`: it has changed.
    pub(crate) async fn condition_of_write(
        &self,
        object: &Object,
        read: LastRead,
    ) -> ProtocolResult<Option<Condition>, O> {
        if let Some(condition) = self.condition_by_index(object.tag(), read) {
            return Ok(Some(condition));
        }

        // The log since the read may be trimmed, and a record may only have moved the object to its store.
        let after = self.ops.applied().max(self.point.cursor);
        let is_unchanged =
            match Box::pin(halfmoon_read::last_written(&self.ops, object, after)).await? {
                Some(Written { seq, .. }) => seq <= read.at,
                None => !read.exists || broken!(ForgottenDeletionIsNoChange),
            };
        Ok(is_unchanged.then(|| Condition::NothingAfter { tag: object.tag(), after }))
    }

    /// Prepares for the step of a write, as [`Self::before_step`] does for others. Returns the read against
    /// which the write is checked.
    pub(crate) async fn before_write(
        &mut self,
        write: &Write<'_, O::Value>,
    ) -> ProtocolResult<Option<LastRead>, O> {
        let read = write.table.checks_writes.then(|| self.last_read(write.object.tag())).flatten();
        let defers = self.defers_checkpoint(read);
        let rereading = std::mem::take(&mut self.rereading);
        self.wants_checkpoint &= !defers;
        self.before_step().await?;
        (self.wants_checkpoint, self.rereading) = (self.wants_checkpoint || defers, rereading);
        Ok(read)
    }

    /// Whether a checkpoint is due, and has to follow a write that is checked against this read (CW6).
    pub(crate) fn defers_checkpoint(&self, read: Option<LastRead>) -> bool {
        self.is_checkpoint_due() && read.is_some_and(|read| self.can_reread(read))
    }
}

/// Makes a write by a record of its own. It takes effect where that stands in the log. `read` is from
/// [`Attempt::before_write`].
pub(crate) async fn write<O: Ops>(
    attempt: &mut Attempt<O>,
    write: &Write<'_, O::Value>,
    read: Option<LastRead>,
) -> ProtocolResult<(), O> {
    let Write { table, object, value } = write;
    // The reservation is held until the record is in the log.
    let _shared = match read.is_some_and(|read| attempt.can_reread(read)) {
        true => None,
        false => halfmoon_read::reserve_to_write(attempt, object).await?,
    };
    let step = step(attempt, write, read).await?;
    attempt.end_rereading();

    // A checkpoint does not carry the writes of a commit over.
    let is_own = |writes: &[(Object, _)]| writes.first().is_none_or(|(it, _)| it == object);
    #[expect(clippy::wildcard_enum_match_arm, reason = "no other step is a write")]
    match &step.body {
        Body::Write { object: written, value: stored } if written == object => {
            if let (true, Some(Stored::Large(id)), Some(value)) =
                (broken!(CommitBeforePut), stored, value)
            {
                attempt.ops.put_value(object, *id, value).await.map_err(Stop::Ops)?;
            }
        }
        Body::Commit { transaction: PLAIN_WRITE | WRITE_BEFORE_FENCE, writes, .. }
            if is_own(writes) => {}
        Body::Batch { writes } => attempt.replay_batch((step.seq, writes), object)?,
        Body::Conflict { object: changed, transaction: None } if changed == object => {
            return Err(Refused::Conflict.into());
        }
        other if other.description() == "a write" => {
            return attempt.nondeterministic(other, "a write of another object");
        }
        other => return attempt.nondeterministic(other, "a write"),
    }

    attempt.note_written(object.tag(), step.seq, external::exists(table, *value));
    if let Body::Commit { transaction: WRITE_BEFORE_FENCE, .. } = step.body {
        Box::pin(fence::fence(attempt)).await?; // CW6
    }
    Ok(())
}

/// Replays or appends the step of a write.
async fn step<O: Ops>(
    attempt: &mut Attempt<O>,
    write: &Write<'_, O::Value>,
    read: Option<LastRead>,
) -> ProtocolResult<Step, O> {
    let object = &write.object;
    loop {
        if let Some(step) = attempt.replay_or_prepare().await? {
            return Ok(step);
        }

        let condition = match read {
            Some(read) if attempt.can_reread(read) && has_rivals(attempt, object) => None,
            Some(read) => attempt.condition_of_write(object, read).await?,
            None => None,
        };
        let logged = match (read, condition) {
            (Some(read), None) => Box::pin(after_change(attempt, object, read, None)).await?,
            (_, condition) => {
                let body = body_of(attempt, write, read).await?;
                let condition = condition.filter(|_| !broken!(WriteUnchecked));
                attempt.append_step(body, condition.as_slice()).await?
            }
        };
        if let Logged::Step(step) = logged {
            return Ok(step);
        }
    }
}

/// Whether others want the object, so that they will hardly leave it as it was read.
fn has_rivals<O: Ops>(attempt: &Attempt<O>, object: &Object) -> bool {
    let reservation = attempt.ops.reservation(tag::step(attempt.identity.instance));
    !attempt.has_reserved_to_reread()
        && (reservation.is_contended(object.tag(), Access::Change)
            || attempt.ops.pending().borrow().is_written(object.tag()))
}

/// The record of a write. A large value is durable when this returns (R2).
async fn body_of<O: Ops>(
    attempt: &Attempt<O>,
    Write { table, object, value }: &Write<'_, O::Value>,
    read: Option<LastRead>,
) -> ProtocolResult<Body, O> {
    let (run, instance) = (attempt.identity.run, attempt.identity.instance);
    let id = || attempt.ops.id_of_write(ids::value_id(run, instance, attempt.log.next));
    let value = match value {
        Some(value) => Some(attempt.store_value(object, id, value).await?),
        None => None,
    };

    let object = object.clone();
    let (transaction, writes) = match (attempt.defers_checkpoint(read), table.watched) {
        (false, false) => return Ok(Body::Write { object, value }),
        (false, true) => (PLAIN_WRITE, watch::with_marker(object, value)), // V1
        (true, false) => (WRITE_BEFORE_FENCE, vec![(object, value)]),
        (true, true) => (WRITE_BEFORE_FENCE, watch::with_marker(object, value)),
    };
    Ok(Body::Commit { transaction, cursor: attempt.point.cursor, followed: None, writes })
}

/// Goes on after an object has changed that the instance wants to write, perhaps in a transaction (CW2).
pub(crate) async fn after_change<O: Ops>(
    attempt: &mut Attempt<O>,
    object: &Object,
    read: LastRead,
    transaction: Option<u32>,
) -> ProtocolResult<Logged, O> {
    // A replay makes those reads at another place, where it may be able to make them anew.
    if attempt.has_read_ahead {
        return Err(Stop::RunLost);
    }
    if attempt.can_reread(read) {
        return attempt.reread(object).await;
    }
    if broken!(ConflictUnlogged) {
        return Err(Refused::Conflict.into());
    }
    attempt.append_step(Body::Conflict { object: object.clone(), transaction }, &[]).await
}

/// The encoding of a callee's read set, for its Finish (CW5). It is empty if there is nothing to keep.
pub(crate) fn for_finish(reads: &ReadSet) -> Vec<u8> {
    let mut bytes = Vec::new();
    if !reads.is_empty() && !broken!(FinishWithoutReads) {
        reads.encode(&mut Writer(&mut bytes));
    }
    bytes
}

/// The read set in the Finish of a callee.
pub(crate) async fn of_finish<O: Ops>(
    ops: &O,
    finish: &StreamRecord,
) -> ProtocolResult<ReadSet, O> {
    let entry = parse(finish)?;
    let Body::Finish { trail: Some(stored), .. } = &entry.body else {
        return Ok(ReadSet::default());
    };
    let bytes = load(ops, &Object::of_instance(entry.instance), stored).await?;
    let reads = ReadSet::decode(&mut Reader::new(&crate::ops::Value::to_vec(&bytes), "read set"));
    Ok(reads.map_err(|source| Fault::Corrupt { seq: finish.seq, source })?)
}
