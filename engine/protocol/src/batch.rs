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

use crate::budget::{WRITES_MAX_BYTES, write_bytes};
use crate::change::Writes;
use crate::ops::Value as _;
use crate::payload::{Body, Stored};
use crate::reservations::Reservation as _;
use crate::step_log::Logged;
use crate::{
    Attempt, Fault, Mode, Object, Ops, ProtocolResult, Stop, TXN_READS_MAX, TXN_WRITES_MAX,
    halfmoon_read,
};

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
    /// What the writes count towards [`WRITES_MAX_BYTES`].
    bytes: usize,
    /// The tag of each read.
    reads: Vec<Tag>,
    /// The position of all reads.
    read_at: Option<SeqNum>,
}

impl Open {
    fn has_written(&self, object: &Object) -> bool {
        self.writes.iter().any(|(written, _)| written == object)
    }

    fn body(&self) -> Body {
        match &self.writes[..] {
            [(object, value)] => Body::Write { object: object.clone(), value: value.clone() },
            writes => Body::Batch { writes: writes.to_vec() },
        }
    }

    fn conditions(&self) -> Vec<Condition> {
        let Some(after) = self.read_at.filter(|_| !broken!(BatchUnchecked)) else {
            return Vec::new();
        };
        self.reads.iter().map(|tag| Condition::NothingAfter { tag: *tag, after }).collect()
    }
}

impl<O: Ops> Attempt<O> {
    /// Lets this attempt make batches. Only a tree with a seed does, because older nodes cannot parse them.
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

        self.batch = Batch::None;
        if !broken!(BatchMovesOnce) {
            self.cursor_moves = cursor_moves; // Q6
        }
        self.after_batch = Some(self.progress());
        Ok(())
    }

    /// Prepares for an operation that cannot be part of a batch (Q1).
    pub(crate) async fn end_batch(&mut self) -> ProtocolResult<(), O> {
        match self.batch {
            Batch::None => Ok(()),
            Batch::Open(_) => self.send_batch().await,
            Batch::Replayed { .. } => Err(self.differs_from_batch("another operation").into()),
        }
    }

    /// Writes an object of a `halfmoon-read` table: into a batch if it can, or else by a record of its own.
    pub(crate) async fn write_to_log(
        &mut self,
        object: Object,
        value: Option<&O::Value>,
    ) -> ProtocolResult<(), O> {
        if matches!(self.batch, Batch::Replayed { .. }) {
            self.cursor_moves += 2; // Q6
            return self.take_from_batch(&object);
        }

        let may_wait = self.may_batch(&object, value);
        let bytes = write_bytes(&object, value.map_or(0, O::Value::len_bytes));
        let stored = || value.map(|value| Stored::Inline(value.to_vec()));
        if let Batch::Open(open) = &mut self.batch
            && may_wait
            && !self.wants_checkpoint
            && open.writes.len() < TXN_WRITES_MAX
            && open.bytes + bytes <= WRITES_MAX_BYTES
            && !open.has_written(&object)
        {
            open.bytes += bytes;
            open.writes.push((object, stored()));
            self.cursor_moves += 2; // Q6
            return Ok(());
        }

        self.send_batch().await?;
        self.before_step().await?;
        if !may_wait || self.is_before_checkpoint() || self.peek().await?.is_some() {
            return halfmoon_read::write(self, &object, value).await;
        }
        self.batch =
            Batch::Open(Open { writes: vec![(object, stored())], bytes, ..Open::default() });
        self.cursor_moves += 1; // Q6
        Ok(())
    }

    /// Whether a write has nothing to wait for but its record: no stored value, and no reservation.
    fn may_batch(&self, object: &Object, value: Option<&O::Value>) -> bool {
        self.batching != Batching::Off
            && value.is_none_or(|value| value.len_bytes() <= self.ops.inline_max_bytes())
            && !self.ops.reservation(tag::step(self.identity.instance)).is_contended(object.tag())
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
            && open.reads.len() < TXN_READS_MAX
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
                open.read_at = Some(at);
                return Ok(Some(at)); // Q2
            }
        }

        self.send_batch().await?;
        Ok(None)
    }
}
