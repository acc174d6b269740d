//! Reading anew. If the object of a [checked write](crate::checked) has changed, and the instance has had no
//! effect since it has read that object, its function runs again and reads at a later position.
//!
//! A *stretch* is what an instance does between two effects. It reads, asks for the time, and calls functions
//! that do no more. All of that is at one cursor.
//!
//! - RR1. Every attempt that makes the stretch at its old cursor comes to the same write, and needs a step
//!   for it. So the record at that place decides where the stretch reads. An attempt that finds such a record
//!   only at the write starts over.
//! - RR2. The record names the stretch by [`Attempt::cursor_moves`] at its beginning. A replay takes it
//!   there.
//! - RR3. A stretch of plain reads is made anew as a transaction, which the write commits. So it takes its
//!   grant, and follows pending commits. If the function does something else this time, the transaction
//!   commits first, without a write.
//! - RR4. For any other stretch, the instance reserves the object, and appends an empty step that moves the
//!   cursor. It keeps the reservation until the write. Several such steps may follow each other.

use halfmoon_wire::{RunId, SeqNum, tag};

use crate::batch::Batch;
use crate::call::Point;
use crate::payload::{Body, REREAD_TRANSACTIONS};
use crate::read_set::LastRead;
use crate::reservations::{Access, Reservation, Wanted};
use crate::step_log::Logged;
use crate::transaction::{self, Commit, Open, Run, Writes};
use crate::{Attempt, Object, Ops, ProtocolResult, Stop, narrow};

/// The stretch that an attempt is in, or was in last.
#[derive(Clone, Copy, Default)]
pub(crate) struct Stretch {
    /// Counts the stretches of the attempt from 1.
    number: u32,
    /// The stretch is over once the instance has another point.
    point: Point,
    /// [`Attempt::cursor_moves`] and [`Attempt::calls`] at its beginning.
    cursor_moves: u32,
    calls: u32,
    kind: Kind,
    /// The place of a step that is known to read nothing anew. It need not be parsed again.
    plain_step: Option<u64>,
    /// The position of the last step of RR4 that the attempt has taken.
    moved_at: SeqNum,
}

/// What a stretch has had so far.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Kind {
    /// It has had an effect that leaves the point as it is.
    #[default]
    Ended,
    /// No more than this many reads, which a transaction could make (RR3).
    Reads(usize),
    /// It has had calls or transactions, too (RR4).
    Mixed,
}

/// An operation that may have no effect.
#[derive(Clone, Copy)]
pub(crate) enum Look {
    /// So many reads. The time counts as none.
    Reads(usize),
    /// A call or a transaction.
    Other,
}

/// What an attempt that ends with [`Stop::Reread`] leaves for the next one of its instance.
pub struct Reread<O: Ops> {
    run: RunId,
    /// The name of the stretch (RR2).
    cursor_moves: u32,
    reservation: O::Reservation,
    /// Set if the stretch becomes a transaction: its next run, and the objects that this has to reserve.
    transaction: Option<(Run, Option<Wanted>)>,
}

/// How far an attempt has come in reading anew.
#[derive(Default)]
pub(crate) enum Rereading<O: Ops> {
    #[default]
    No,
    /// The function has yet to come to the stretch, in this attempt or in the next one.
    Due(Box<Reread<O>>),
    /// The stretch is a transaction (RR3). Only operations that can be part of it see that.
    Open { open: Box<Open<O::Value>>, is_recorded: bool },
    /// The stretch has its step, and the object is reserved (RR4).
    Reserved(Box<O::Reservation>),
}

impl<O: Ops> Attempt<O> {
    /// Takes what the next attempt needs after [`Stop::Reread`]. The driver hands it to [`Self::set_reread`].
    pub fn take_reread(&mut self) -> Option<Box<Reread<O>>> {
        if let Rereading::Due(due) = std::mem::take(&mut self.rereading) { Some(due) } else { None }
    }

    /// Lets a new attempt go on with what [`Self::take_reread`] has taken from the one before.
    pub fn set_reread(&mut self, due: Box<Reread<O>>) {
        if due.run == self.identity.run {
            self.rereading = Rereading::Due(due);
        }
    }

    /// The number of the present stretch. If an operation changes it, a stretch has begun with that
    /// operation.
    #[must_use]
    pub const fn stretch(&self) -> u32 {
        self.stretch.number
    }

    /// The position of the last step of RR4 that the attempt has taken. An attempt that has not taken it has
    /// other answers from that stretch on.
    #[must_use]
    pub const fn reread_at(&self) -> SeqNum {
        self.stretch.moved_at
    }

    /// Whether the present stretch reads at a position that the log does not have yet. If the attempt ends
    /// now, its answers in the stretch do not count.
    #[must_use]
    pub const fn is_stretch_tentative(&self) -> bool {
        matches!(self.rereading, Rereading::Open { is_recorded: false, .. })
    }

    /// Whether the instance and its callees have had no effect since the present stretch began, and none of
    /// them is under way.
    #[must_use]
    pub fn has_only_looked(&self) -> bool {
        let is_at_rest = self.outstanding.is_empty()
            && self.transaction.is_none()
            && matches!(self.batch, Batch::None);
        is_at_rest && self.open_stretch().is_some()
    }

    /// Prepares for an effect that the driver has by itself, without a step.
    pub async fn before_own_effect(&mut self) -> ProtocolResult<(), O> {
        self.end_batch().await?;
        (self.stretch.point, self.stretch.kind) = (self.point, Kind::Ended);
        Ok(())
    }

    /// The number of the stretch, if the instance has had no effect since that began.
    fn open_stretch(&self) -> Option<u32> {
        let Stretch { number, point, kind, .. } = self.stretch;
        let is_over = point != self.point && !broken!(RereadOverEffect);
        (!is_over && kind != Kind::Ended && self.point.counter == 0).then_some(number)
    }

    /// The stretch in which a read at this position counts; 0 if there is none.
    pub(crate) fn stretch_of_read(&self, at: SeqNum) -> u32 {
        self.open_stretch().filter(|_| at == self.point.cursor).unwrap_or(0)
    }

    /// The stretch in which the reads of a callee count that was just joined.
    pub(crate) fn stretch_of_call(&self, call: u32) -> u32 {
        self.open_stretch().filter(|_| call >= self.stretch.calls).unwrap_or(0)
    }

    /// Whether the instance can make this read anew. A callee that runs may have effects at any moment.
    pub(crate) fn can_reread(&self, read: LastRead) -> bool {
        let is_alone = self.outstanding.is_empty() || broken!(RereadBesideCallee);
        self.open_stretch() == Some(read.stretch) && is_alone
    }

    /// Why an attempt ends that has met a rival, and finds a record that makes a stretch anew (RR1).
    pub(crate) fn after_rivals_reread(&self) -> Stop<O::Value, O::Error> {
        // The driver forgets the present stretch, so that must have had no effect.
        if self.open_stretch().is_some() { Stop::Reread } else { Stop::RunLost }
    }

    pub(crate) const fn has_reserved_to_reread(&self) -> bool {
        matches!(self.rereading, Rereading::Reserved(_))
    }

    /// Ends the reservation of RR4, because the stretch is over.
    pub(crate) fn end_rereading(&mut self) {
        self.take_reserved().into_iter().for_each(O::Reservation::finish);
    }

    /// Takes the reservation of RR4, if there is one. A transaction that is to make the write goes on with
    /// it.
    pub(crate) fn take_reserved(&mut self) -> Option<O::Reservation> {
        match std::mem::take(&mut self.rereading) {
            Rereading::Reserved(reservation) => return Some(*reservation),
            other @ (Rereading::No | Rereading::Due(_) | Rereading::Open { .. }) => {
                self.rereading = other;
            }
        }
        None
    }

    /// Prepares for an operation that may have no effect. If a stretch is made anew from here, that begins.
    /// `calls` is the number of calls before this operation.
    pub(crate) async fn before_look(&mut self, look: Look, calls: u32) -> ProtocolResult<(), O> {
        if self.transaction.is_some() || matches!(self.rereading, Rereading::Open { .. }) {
            return Ok(());
        }
        let may_be_recorded = self.log.has_next() && self.stretch.plain_step != Some(self.log.next);
        let is_due =
            matches!(&self.rereading, Rereading::Due(it) if it.cursor_moves == self.cursor_moves);
        let is_anew = (may_be_recorded || is_due) && Box::pin(self.begin_anew()).await?;
        if self.is_before_checkpoint() {
            return Ok(());
        }

        let Self { stretch, point, cursor_moves, outstanding, .. } = self;
        if is_anew || stretch.number == 0 || stretch.point != *point {
            let kind = if outstanding.is_empty() { Kind::Reads(0) } else { Kind::Mixed };
            let number = stretch.number + 1;
            *stretch = Stretch {
                number,
                point: *point,
                cursor_moves: *cursor_moves,
                calls,
                kind,
                ..*stretch
            };
        }
        stretch.kind = match (stretch.kind, look) {
            (Kind::Ended, _) => Kind::Ended,
            (Kind::Reads(count), Look::Reads(more)) if count + more <= narrow::READS_MAX => {
                Kind::Reads(count + more)
            }
            (Kind::Reads(_) | Kind::Mixed, _) => Kind::Mixed,
        };
        Ok(())
    }

    /// Takes the records that say where the stretch from here on reads (RR2), or else what an earlier attempt
    /// has left. Returns whether there is any of that.
    async fn begin_anew(&mut self) -> ProtocolResult<bool, O> {
        let (cursor_moves, mut is_anew) = (self.cursor_moves, false);
        let due = match std::mem::take(&mut self.rereading) {
            Rereading::Due(due) if due.cursor_moves == cursor_moves => Some(due),
            other @ (Rereading::No
            | Rereading::Due(_)
            | Rereading::Open { .. }
            | Rereading::Reserved(_)) => {
                self.rereading = other;
                None
            }
        };

        while let Some((seq, entry)) = self.peek().await? {
            match entry.body.reread() {
                None => self.stretch.plain_step = Some(self.log.next),
                Some(_) if self.log.has_met_rival() => return Err(self.after_rivals_reread()),
                Some(other) if other != cursor_moves && !broken!(RereadAnywhere) => {}
                Some(_) if matches!(entry.body, Body::Reread { .. }) => {
                    self.advance_past(seq);
                    (self.cursor_moves, self.stretch.moved_at, is_anew) = (cursor_moves, seq, true);
                    continue;
                }
                Some(other) => return self.open_reread(Run::anew(self, other), true).await,
            }
            return Ok(is_anew);
        }

        let Some(due) = due else { return Ok(is_anew) };
        let Some((run, to_reserve)) = due.transaction else {
            self.rereading = Rereading::Reserved(Box::new(due.reservation));
            return Ok(is_anew);
        };
        (self.reservation, self.to_reserve) = (Some(due.reservation), to_reserve);
        self.open_reread(run.here(self), false).await
    }

    async fn open_reread(&mut self, run: Run, is_recorded: bool) -> ProtocolResult<bool, O> {
        transaction::begin_run(self, run).await?;
        if let Some(open) = self.transaction.take() {
            self.rereading = Rereading::Open { open: Box::new(open), is_recorded };
        }
        Ok(true)
    }

    /// The transaction of RR3, if it is open.
    pub(crate) fn reread_transaction(&self) -> Option<&Open<O::Value>> {
        if let Rereading::Open { open, .. } = &self.rereading { Some(open) } else { None }
    }

    /// Whether the transaction of RR3 is open, and has room for so many further reads.
    pub(crate) fn fits_reread(&self, reads: usize) -> bool {
        self.reread_transaction()
            .is_some_and(|open| open.frame.reads() + reads <= narrow::READS_MAX)
    }

    /// Carries out an operation that can be part of the transaction of RR3: within that, if it is open.
    pub(crate) async fn within_reread<T>(
        &mut self,
        operation: impl AsyncFnOnce(&mut Self) -> ProtocolResult<T, O>,
    ) -> ProtocolResult<T, O> {
        let mut was_recorded = None;
        match std::mem::take(&mut self.rereading) {
            Rereading::Open { open, is_recorded } => {
                (self.transaction, was_recorded) = (Some(*open), Some(is_recorded));
            }
            other @ (Rereading::No | Rereading::Due(_) | Rereading::Reserved(_)) => {
                self.rereading = other;
            }
        }
        let result = operation(self).await;
        if let Some(is_recorded) = was_recorded
            && let Some(open) = self.transaction.take()
        {
            self.rereading = Rereading::Open { open: Box::new(open), is_recorded };
        }
        result
    }

    /// Commits the transaction of RR3, if it is open.
    pub(crate) async fn commit_reread(&mut self) -> ProtocolResult<(), O> {
        let Some(cursor_moves) = self.reread_transaction().and_then(Open::stretch) else {
            return Ok(());
        };
        let end = self.within_reread(async |attempt| transaction::end(attempt, Writes::Kept).await);
        if Box::pin(end).await? != Commit::Again {
            return Ok(());
        }
        if let (Some(run), Some(reservation)) = (self.rerun.take(), self.reservation.take()) {
            let (transaction, run) = (Some((run, self.to_reserve.take())), self.identity.run);
            self.rereading =
                Rereading::Due(Box::new(Reread { run, cursor_moves, reservation, transaction }));
        }
        Err(Stop::Reread)
    }

    /// Has the stretch made anew, because this object has changed. Returns only if another attempt has taken
    /// the place of the next step.
    pub(crate) async fn reread(&mut self, object: &Object) -> ProtocolResult<Logged, O> {
        let Stretch { cursor_moves, kind, .. } = self.stretch;
        let earlier = self.take_reserved().or(self.reservation.take());
        let has_reserved = earlier.is_some();
        let mut reservation = earlier.unwrap_or_else(|| {
            let mut new = self.ops.reservation(tag::step(self.identity.instance));
            new.begin_run();
            new
        });
        reservation.lose();

        let is_plain = matches!(kind, Kind::Reads(_)) && cursor_moves < REREAD_TRANSACTIONS;
        let transaction = (is_plain && !has_reserved && !self.is_checkpoint_due())
            .then(|| (Run::anew(self, cursor_moves), Some(vec![(object.clone(), Access::Change)])));
        if transaction.is_none() {
            reservation
                .reserve(std::iter::once((object, Access::Change)))
                .await
                .map_err(Stop::Ops)?;
            reservation.begin_run();
            self.argument_hash = None;
            let logged = self.append_step(Body::Reread { cursor_moves }, &[]).await?;
            if !matches!(logged, Logged::Step(_)) {
                return Ok(logged);
            }
        }

        let run = self.identity.run;
        self.rereading =
            Rereading::Due(Box::new(Reread { run, cursor_moves, reservation, transaction }));
        Err(Stop::Reread)
    }
}
