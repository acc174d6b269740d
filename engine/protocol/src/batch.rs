//! Batches: writes of `halfmoon-read` tables that do not wait for each other. The attempt keeps them, and
//! appends them as one step once it needs its cursor, or could be seen from outside.
//!
//! - Q1. Nothing leaves the attempt while its batch is open. Every operation but a write, a log-free read and
//!   a random draw first waits until the log has the batch. So does the end of the instance.
//! - Q2. A read after a write would be at that write's position, which is not known yet. So it *reads ahead*:
//!   at one recent position, and the record has the condition that the object was not written since. The
//!   batch is thus as if all of its operations had happened at its record.
//! - Q3. If the log refuses the batch, the function may have read what no replay would. The attempt starts
//!   over.
//! - Q4. Attempts may end their batches at different operations. The record counts: a replay takes one write
//!   after the other from it. Until it has taken the last one, it reads just before the record.
//! - Q5. A batch neither writes nor reads an object that it has written. So no read of a replay needs a value
//!   from the record.
//! - Q6. A write counts twice in `Attempt::cursor_moves`, whether it has a record of its own or not. So all
//!   attempts give the same names to the answers in a checkpoint.

use std::collections::VecDeque;

use halfmoon_wire::{Condition, SeqNum, Tag, tag};
use rustc_hash::FxHashSet;

use crate::budget::{WIDE_WRITES_MAX, WRITES_MAX_BYTES, write_bytes};
use crate::change::Writes;
use crate::checked::{self, Write};
use crate::ops::Value as _;
use crate::payload::{Body, Stored};
use crate::reservations::{Access, Reservation as _};
use crate::step_log::Logged;
use crate::{Attempt, Fault, Mode, Object, Ops, ProtocolResult, Stop, external, narrow};

/// Which operations an attempt puts into batches. Attempts of one instance may differ in this.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Batching {
    /// Each write has its own record.
    #[default]
    Off,
    /// Writes that follow each other share a record. A read ends the batch.
    Writes,
    /// Writes share a record, even if there are log-free reads between them.
    WritesAndReads,
}

/// The batch that an attempt is in.
#[derive(Default)]
pub(crate) enum Batch {
    #[default]
    None,
    /// The log does not have these writes yet.
    Open(Open),
    /// The record at `seq` has these further writes, which the function has yet to make (Q4).
    Replayed { seq: SeqNum, ahead: VecDeque<Object> },
}

/// A batch that is still to be appended.
#[derive(Default)]
pub(crate) struct Open {
    writes: Writes,
    /// The tag of each write. If two objects have one tag, the batch only ends sooner.
    written: FxHashSet<Tag>,
    /// What the writes count towards [`WRITES_MAX_BYTES`].
    bytes: usize,
    /// The tag of each read.
    reads: Vec<Tag>,
    /// The position of all reads.
    read_at: Option<SeqNum>,
    /// The conditions of its checked writes (CW1).
    checks: Vec<Condition>,
    /// The tag of each write to a table that checks writes, and whether its object exists afterwards.
    checked: Vec<(Tag, bool)>,
}

impl Open {
    fn has_written(&self, object: &Object) -> bool {
        self.written.contains(&object.tag())
    }

    fn body(&self) -> Body {
        match &self.writes[..] {
            [(object, value)] => Body::Write { object: object.clone(), value: value.clone() },
            writes => Body::Batch { writes: writes.to_vec() },
        }
    }

    /// Whether the record has room for another condition.
    const fn has_room_to_read(&self) -> bool {
        self.reads.len() + self.checks.len() < narrow::READS_MAX
    }

    fn conditions(&self) -> Vec<Condition> {
        let after = self.read_at.filter(|_| !broken!(BatchUnchecked));
        let reads = after.into_iter().flat_map(|after| {
            self.reads.iter().map(move |tag| Condition::NothingAfter { tag: *tag, after })
        });
        reads.chain(self.checks.iter().copied()).collect()
    }

    fn push<V: crate::ops::Value>(&mut self, write: Write<'_, V>, check: Option<Condition>) {
        let Write { table, object, value } = write;
        self.bytes += write_bytes(&object, value.map_or(0, V::len_bytes));
        self.checks.extend(check.filter(|_| !broken!(BatchedWriteUnchecked)));
        let tag = object.tag();
        self.written.insert(tag);
        if table.checks_writes {
            self.checked.push((tag, external::exists(table, value)));
        }
        self.writes.push((object, value.map(|value| Stored::Inline(value.to_vec()))));
    }
}

impl<O: Ops> Attempt<O> {
    /// Lets this attempt make batches. A tree without a seed makes none: its earlier attempts have not.
    pub fn set_batching(&mut self, batching: Batching) {
        if self.identity.mode == Mode::Halfmoon && self.identity.seed.is_some() {
            self.batching = batching;
        }
    }

    /// The number of writes that have returned, and that the log does not have yet.
    #[must_use]
    pub const fn batched_writes(&self) -> usize {
        if let Batch::Open(open) = &self.batch { open.writes.len() } else { 0 }
    }

    /// Waits until the log has all writes that have returned. The driver may call this between any two
    /// operations. After an error, the batch is still open.
    pub async fn send_batch(&mut self) -> ProtocolResult<(), O> {
        let Batch::Open(open) = &self.batch else { return Ok(()) };
        let (body, conditions) = (open.body(), open.conditions());
        Box::pin(self.append_batch(body, &conditions)).await
    }

    async fn append_batch(
        &mut self,
        body: Body,
        conditions: &[Condition],
    ) -> ProtocolResult<(), O> {
        let cursor_moves = self.cursor_moves;
        self.prepare_init_for_step().await?;

        // A record with only the Init may take the place. It is no step, so the batch then gets the next one.
        let is_appended = self.peek().await?.is_none()
            && match self.append_step(body.clone(), conditions).await? {
                Logged::Step(_) => true,
                Logged::PlaceTaken if self.peek().await?.is_none() => {
                    matches!(self.append_step(body, conditions).await?, Logged::Step(_))
                }
                Logged::PlaceTaken => broken!(LostBatchAdopted) && self.replay().await?.is_some(),
                Logged::ConditionFailed(_) => false,
            };
        if !is_appended {
            return Err(Stop::RunLost); // Q3
        }

        if let Batch::Open(open) = std::mem::take(&mut self.batch) {
            for (object, exists) in open.checked {
                self.note_written(object, self.point.cursor, exists);
            }
        }
        if !broken!(BatchMovesOnce) {
            self.cursor_moves = cursor_moves; // Q6
        }
        self.after_batch = Some(self.progress());
        Ok(())
    }

    /// Prepares for an operation that can be part neither of a batch (Q1), nor of the transaction of RR3.
    pub(crate) async fn end_batch(&mut self) -> ProtocolResult<(), O> {
        match self.batch {
            Batch::None if self.reread_transaction().is_some() => {
                Box::pin(self.commit_reread()).await
            }
            Batch::None => Ok(()),
            Batch::Open(_) => self.send_batch().await,
            Batch::Replayed { .. } => Err(self.differs_from_batch("another operation").into()),
        }
    }

    /// Writes an object of a `halfmoon-read` table: into a batch if it can, or else by a record of its own.
    pub(crate) async fn write_to_log(
        &mut self,
        write: Write<'_, O::Value>,
    ) -> ProtocolResult<(), O> {
        let Write { table, object, value } = &write;
        if let Batch::Replayed { seq, .. } = self.batch {
            self.cursor_moves += 2; // Q6
            self.note_written(object.tag(), seq, external::exists(table, *value));
            return self.take_from_batch(object);
        }

        let bytes = write_bytes(object, value.map_or(0, O::Value::len_bytes));
        let writes_max = if self.is_wide() { WIDE_WRITES_MAX } else { narrow::WRITES_MAX };
        if let (Some(check), Batch::Open(open)) = (self.check_in_batch(&write), &mut self.batch)
            && !self.wants_checkpoint
            && open.writes.len() < writes_max
            && open.bytes + bytes <= WRITES_MAX_BYTES
            && !open.has_written(object)
            && (check.is_none() || open.has_room_to_read())
        {
            open.push(write, check);
            self.cursor_moves += 2; // Q6
            return Ok(());
        }

        self.send_batch().await?;
        let read = self.before_write(&write).await?;
        let may_open = !self.is_before_checkpoint() && !self.defers_checkpoint(read);
        match self.check_in_batch(&write).filter(|_| may_open) {
            Some(check) if self.peek().await?.is_none() => {
                let mut open = Open::default();
                open.push(write, check);
                self.batch = Batch::Open(open);
                self.cursor_moves += 1; // Q6
                Ok(())
            }
            Some(_) | None => checked::write(self, &write, read).await,
        }
    }

    /// The condition that a write has in a batch, if it needs one. The outer `None`: it cannot be in a batch,
    /// because it has more to wait for than its record. That may be a stored value, a reservation or a check.
    fn check_in_batch(&self, write: &Write<'_, O::Value>) -> Option<Option<Condition>> {
        let Write { table, object, value } = write;
        let may_wait = self.batching != Batching::Off
            && !table.watched
            && value.is_none_or(|value| value.len_bytes() <= self.ops.inline_max_bytes())
            && !self
                .ops
                .reservation(tag::step(self.identity.instance))
                .is_contended(object.tag(), Access::Write);
        match (may_wait && table.checks_writes).then(|| self.last_read(object.tag())).flatten() {
            Some(read) => self.condition_by_index(object.tag(), read).map(Some),
            None => may_wait.then_some(None),
        }
    }

    /// Notes that the step at `seq` is a batch, and takes the first of its writes.
    pub(crate) fn replay_batch(
        &mut self,
        (seq, writes): (SeqNum, &Writes),
        object: &Object,
    ) -> ProtocolResult<(), O> {
        let ahead = writes.iter().map(|(object, _)| object.clone()).collect();
        self.batch = Batch::Replayed { seq, ahead };
        self.take_from_batch(object)
    }

    fn take_from_batch(&mut self, object: &Object) -> ProtocolResult<(), O> {
        let Batch::Replayed { ahead, .. } = &mut self.batch else { return Ok(()) };
        if ahead.pop_front().as_ref() != Some(object) {
            return Err(self.differs_from_batch("a write of another object").into());
        }
        if ahead.is_empty() {
            self.batch = Batch::None;
        }
        Ok(())
    }

    fn differs_from_batch(&self, now: &'static str) -> Fault {
        Fault::NotDeterministic {
            place: self.log.next.saturating_sub(1),
            recorded: "a write",
            now: now.into(),
        }
    }

    /// The position for a log-free read within a batch. `None`: there is no batch, or it has ended here.
    pub(crate) async fn place_in_batch(
        &mut self,
        object: &Object,
    ) -> ProtocolResult<Option<SeqNum>, O> {
        let open = match &mut self.batch {
            Batch::None => return Ok(None),
            Batch::Replayed { seq, .. } if broken!(ReplayReadsAtBatch) => return Ok(Some(*seq)),
            Batch::Replayed { seq, .. } => return Ok(Some(seq.prev())), // Q4
            Batch::Open(open) => open,
        };

        let may_read_ahead = self.batching == Batching::WritesAndReads
            && open.has_room_to_read()
            && (!open.has_written(object) || broken!(BatchHidesOwnWrite)); // Q5
        if may_read_ahead {
            let (tag, applied) = (object.tag(), self.ops.applied().max(self.point.cursor));
            let at = open.read_at.unwrap_or(applied);

            // If the object has changed already, the batch would be refused for this read.
            let last = match at < applied {
                true => self.ops.last(tag, applied).await.map_err(Stop::Ops)?,
                false => None,
            };
            if last.is_none_or(|last| last.seq <= at) {
                open.reads.push(tag);
                (open.read_at, self.has_read_ahead) = (Some(at), true);
                return Ok(Some(at)); // Q2
            }
        }

        self.send_batch().await?;
        Ok(None)
    }
}
