//! Fresh reads without a question. A root has to see all that was acknowledged before its request came. The
//! driver may ask for the end of the log first. It may also begin at a cursor that is *unconfirmed*, and let
//! the root's first record show that nothing was missed.
//!
//! - FR1. The Init of such a root has the conditions that neither the registry nor any object that the root
//!   has read was written since. The cursor then moves to a record of the root before it reads again.
//! - FR2. A callee reads at its caller's cursor, also after the Init, and a scan reads more than objects. So
//!   these need a confirmed cursor.
//! - FR3. If the root ends without an Init, the driver applies the log to its end, and has the reads
//!   compared.
//!
//! In each case, an attempt that may have missed something ends with [`Stop::RunLost`]. It has had no effect,
//! and the driver begins anew at the end of the log.

use halfmoon_wire::limits::{CONDITIONS_MAX, narrow};
use halfmoon_wire::{Condition, SeqNum, Tag, tag};

use crate::payload::{Body, PLAIN_WRITE, WRITE_BEFORE_FENCE};
use crate::{Attempt, Ops, ProtocolResult, Stop};

/// The conditions that an append has besides its own and those of FR1, at most.
const OTHER_CONDITIONS_MAX: usize = 8;
/// A root with more reads than this asks for the end of the log. That costs less than their conditions.
const READS_MAX: usize = 256;

/// What is known of the cursor at which a root has begun.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Start {
    /// The log has nothing after it that was acknowledged before the request came, or that does not matter.
    #[default]
    Confirmed,
    /// The same, and the root has needed that before its first record (FR2).
    Needed,
    Unconfirmed,
}

impl<O: Ops> Attempt<O> {
    /// Says that this root may have begun before something that was acknowledged before its request came.
    pub const fn begin_unconfirmed(&mut self) {
        self.start = Start::Unconfirmed;
    }

    /// Whether the root may have missed something, and has no record yet.
    #[must_use]
    pub const fn is_unconfirmed(&self) -> bool {
        matches!(self.start, Start::Unconfirmed) && self.known_init().is_none()
    }

    /// Whether a root that ends now would have done without a question for the end of the log.
    #[must_use]
    pub fn confirms_itself(&self) -> bool {
        self.start != Start::Needed
            && (self.keyed || self.known_init().is_some() || self.batched_writes() > 0)
    }

    /// Prepares for an operation that needs a confirmed cursor (FR2).
    pub fn need_confirmed(&mut self) -> ProtocolResult<(), O> {
        if self.is_unconfirmed() && !broken!(UnconfirmedCalls) {
            return Err(Stop::RunLost);
        }
        if self.known_init().is_none() && self.start == Start::Confirmed {
            self.start = Start::Needed;
        }
        Ok(())
    }

    /// Compares the reads of a root that is [unconfirmed](Self::is_unconfirmed) with the local index (FR3).
    /// That has to show all that was acknowledged before the request came.
    pub fn confirm_reads(&mut self) -> ProtocolResult<(), O> {
        let is_unchanged = |(tag, at): (Tag, SeqNum)| self.ops.tag_end(tag).1 <= at;
        let is_fresh = self.reads_to_confirm(false)?.all(is_unchanged);
        if !is_fresh && !broken!(AnswerUnconfirmed) {
            return Err(Stop::RunLost);
        }
        self.start = Start::Needed;
        Ok(())
    }

    /// The conditions of FR1, for the first record of a root. That has this body, and `own` conditions.
    pub(crate) fn conditions_of_start(
        &self,
        body: &Body,
        own: &[Condition],
    ) -> ProtocolResult<Vec<Condition>, O> {
        if !self.is_unconfirmed() || broken!(InitUnconfirmed) {
            return Ok(Vec::new());
        }
        let is_commit = matches!(body, Body::Commit { transaction, .. }
            if ![PLAIN_WRITE, WRITE_BEFORE_FENCE].contains(transaction));
        let reads = self.reads_to_confirm(is_commit && !own.is_empty())?;
        let reads =
            reads.take(READS_MAX + 1).map(|(tag, after)| Condition::NothingAfter { tag, after });
        let mut conditions = Vec::from_iter(reads);
        let are_all = conditions.len() <= READS_MAX;
        conditions.retain(|it| !own.contains(it));

        let max = if self.is_wide() { CONDITIONS_MAX } else { narrow::CONDITIONS_MAX };
        let fits = conditions.len() + own.len() + OTHER_CONDITIONS_MAX <= max;
        if are_all && fits { Ok(conditions) } else { Err(Stop::RunLost) }
    }

    /// The tag of all that the root has read, and where. `is_body_checked` leaves out the reads of the
    /// transaction that is about to commit.
    fn reads_to_confirm(
        &self,
        is_body_checked: bool,
    ) -> ProtocolResult<impl Iterator<Item = (Tag, SeqNum)>, O> {
        let reads = self.answers.reads(self.identity.horizon).ok_or(Stop::RunLost)?;
        let reads = reads.filter(move |(at, ..)| !is_body_checked || *at != self.cursor_moves);
        let registry = (tag::registry(), self.identity.horizon);
        Ok(reads.map(|(_, object, cursor)| (object.tag(), cursor)).chain([registry]))
    }
}
