//! The end of an instance: its outcome, and the Finish that records it.
//!
//! - F1. The Finish of a root marks the root's end. The Finish of a callee only saves running the callee
//!   again.
//! - F2. A Finish is appended once storage nodes have acknowledged every write of the instance and of its
//!   callees. It does not count as a step.
//! - F3. A root with an Init is unfinished until its Finish is committed. A root without an Init is
//!   unfinished until it has replied.
//! - F4. If no client has got the reply, the result is kept, so that a client can ask for it later. A root
//!   without an Init gets one for this purpose.
//! - F5. A root that has had no effect may free its idempotency key. Its Finish then repeats the Init, and
//!   says that the result is not kept. Requests get the result until the Finish is trimmed.

use halfmoon_wire::wait::{self, Cancellation};
use halfmoon_wire::{Condition, SeqNum, tag};

use crate::call::{Ended, Outcome, Status};
use crate::change::{self, Writes};
use crate::failure::Failure;
use crate::init::InitState;
use crate::ops::{Append, AppendOutcome, Value as _};
use crate::payload::{Body, Launch};
use crate::step_log::tags_of;
use crate::{
    Attempt, Fault, Mode, Object, Ops, ProtocolResult, ReadSet, Refused, Stop, checked, detached,
};

/// The most objects of children that a Finish deletes. It needs tags for other writes, too.
const CHILDREN_MAX: usize = 16;

/// An instance that has ended. The driver replies with the outcome, and then appends the Finish in the
/// background.
pub struct Ending<O: Ops> {
    /// The outcome for the caller or the client.
    pub outcome: Outcome<O::Value>,
    /// The Finish, if there has to be one and it is not in the log yet.
    pub finish: Option<Finish<O>>,
}

/// A Finish that is still to be appended. Before that, the sessions of all callees must have ended.
pub struct Finish<O: Ops> {
    attempt: Box<Attempt<O>>,
    ended: Ended<O::Value>,
    /// Whether the record repeats the root's Init.
    repeats_init: bool,
    /// Whether the caller gets the outcome only once the Finish is in the log.
    is_awaited: bool,
    /// Set if the root is to be listed as failed.
    failure: Option<Box<Failure>>,
    /// What a root has done, for people, or the read set of a callee. Usually, it is empty.
    trail: Vec<u8>,
    /// The objects of children that the record deletes.
    children: Vec<Object>,
}

/// Ends an instance.
pub(crate) async fn finish<O: Ops>(
    mut attempt: Box<Attempt<O>>,
    status: Status,
    result: O::Value,
) -> ProtocolResult<Ending<O>, O> {
    let is_cancelled = status == Status::Cancelled;
    if !attempt.outstanding.is_empty() && !is_cancelled {
        return Err(Refused::CallsOutstanding.into());
    }

    if attempt.has_open_transaction() && !is_cancelled {
        return Err(Refused::InTransaction.into());
    }

    let is_logged = attempt.identity.mode != Mode::Unlogged;
    let is_in_line = attempt.ticket().is_some() && !broken!(ReplyBeforeEntry);
    if (attempt.keyed || is_in_line) && is_logged && !is_cancelled && !broken!(ReplyBeforeInit) {
        attempt.ensure_init().await?;
    }

    if is_cancelled {
        attempt.go_on_after_checkpoint();
    } else if attempt.is_before_checkpoint() && attempt.peek().await?.is_none() {
        attempt.pass_checkpoint()?;
    }

    let transaction = attempt.transaction.take().map(|open| open.frame);
    attempt.reservation = None;
    attempt.end_rereading();
    let ended = match attempt.replay().await {
        // A rival attempt has ended the instance first. The two may have run different versions of the
        // function.
        Err(Stop::Ended(ended)) => *ended,
        Ok(Some(step)) => return attempt.nondeterministic(&step.body, "the end of the instance"),
        Ok(None) => Ended { status, result, point: attempt.point },
        Err(stop) => return Err(stop),
    };

    let needs_init = attempt.keyed && is_logged && !is_cancelled;
    let has_init = attempt.known_init().is_some();
    assert_rule!(has_init || !needs_init, "I2: the reply to a request with a key follows the Init");

    attempt.reads.release_callers();
    let reads = if attempt.is_root() { ReadSet::default() } else { attempt.reads.own() };
    let outcome = Outcome { call: attempt.call, ended: ended.clone(), transaction, reads };
    let needs_finish = match attempt.identity.mode {
        Mode::Unlogged => false,
        Mode::Halfmoon | Mode::Boki if outcome.transaction.is_some() => false,
        Mode::Halfmoon | Mode::Boki => attempt.is_root() || attempt.has_effects,
    };

    let (is_awaited, repeats_init) = (attempt.identity.mode == Mode::Boki, attempt.frees_key);
    attempt.keeps_result &= !attempt.frees_key;
    let (failure, children) = (None, Vec::new());
    let trail = match needs_finish {
        true => checked::for_finish(&outcome.reads),
        false => Vec::new(),
    };
    let mut finish = needs_finish.then_some(Finish {
        attempt,
        ended,
        repeats_init,
        is_awaited,
        failure,
        trail,
        children,
    });
    if is_awaited && let Some(mut finish) = finish.take() {
        Box::pin(finish.append()).await?;
    }

    Ok(Ending { outcome, finish })
}

impl<O: Ops> Finish<O> {
    /// Makes storage nodes keep the result of this root, because its client did not get it (F4). An Init says
    /// whether a result is kept. If the root's Init does not ask for that, the Finish carries a copy of the
    /// Init that does. The Finish is sent at once, because a parent or a client may wait for it.
    pub fn keep_result(&mut self) {
        self.is_awaited = true;
        if self.attempt.is_root() && !self.attempt.keeps_result && !self.attempt.frees_key {
            self.attempt.keeps_result = true;
            self.repeats_init = true;
        }
    }

    /// Has the Finish sent at once, because another root waits for this one's place in its line.
    pub const fn hurry(&mut self) {
        self.is_awaited = true;
    }

    /// Has what this root has done kept for as long as its result. A root that has left no trace in the log
    /// gets none for this, unless [`Self::keep_result`] is called, too.
    ///
    /// A root that is listed as failed keeps `for_list` until a person takes it off the list.
    pub fn keep_trail(&mut self, trail: Vec<u8>, for_list: impl FnOnce() -> Vec<u8>) {
        self.trail = trail;
        if let Some(failure) = &mut self.failure {
            failure.trail = for_list();
        }
        if self.attempt.known_init().is_some() {
            self.keep_result();
        }
    }

    /// Has this root listed as failed, because no client has got its error. Returns false if somebody knows
    /// of it anyway: a parent, or the person who has cancelled it. That person does not know of a side effect
    /// that is in doubt. A child is still listed if its parent turns out to have ended.
    pub fn list_as(&mut self, failure: Failure) -> bool {
        let Attempt { identity, carried, .. } = &*self.attempt;
        let is_known = carried.cancellation == Cancellation::Told && !failure.is_in_doubt;
        self.failure = (!is_known).then(|| Box::new(failure));
        !is_known && !matches!(identity.launch, Launch::ChildOf(_))
    }

    /// Whether the Finish lists the root as failed, whatever has become of other roots.
    #[must_use]
    pub const fn is_listed(&self) -> bool {
        self.failure.is_some() && !matches!(self.attempt.identity.launch, Launch::ChildOf(_))
    }

    /// The initial cursor of the root.
    #[must_use]
    pub const fn horizon(&self) -> SeqNum {
        self.attempt.identity.horizon
    }

    /// The position after which the root has started all of its children. `None`: that is not known.
    #[must_use]
    pub fn children_after(&self) -> Option<SeqNum> {
        let is_known = self.attempt.first_began.is_none() && self.ended.status != Status::Cancelled;
        is_known.then_some(self.attempt.began)
    }

    /// Has the Finish delete the objects of children, by their keys in the wait table (H3). Returns false if
    /// it cannot.
    pub async fn forget_children(&mut self, keys: &[Vec<u8>]) -> ProtocolResult<bool, O> {
        let ops = &self.attempt.ops;
        if keys.len() > CHILDREN_MAX {
            return Ok(false);
        }

        self.children = keys.iter().cloned().map(wait::object).collect();
        for object in &self.children {
            // The failure of a child is listed only once its object is gone.
            let state = detached::state_of_child(ops, object, ops.applied()).await?;
            self.is_awaited |= state.is_some_and(|state| state.len_bytes() == 0);
        }
        Ok(true)
    }

    /// Appends the Finish. If the log has the Finish of another attempt already, this succeeds.
    ///
    /// After a failure of the log or the store, call this again. The caller or the client has the result by
    /// then, and no other attempt may end with a different result.
    ///
    /// # Errors
    /// [`Stop::RunLost`]: another run has the Init, so this root has nothing to finish. The other errors are
    /// those of an operation.
    pub async fn append(&mut self) -> ProtocolResult<(), O> {
        let Self { attempt, ended, repeats_init, is_awaited, failure, trail, children } = self;
        attempt.take_init_answer().await?;
        if attempt.is_root() && matches!(attempt.init, InitState::Unknown) {
            // The root has left no trace in the log.
            if !*repeats_init {
                return Ok(());
            }
            Box::pin(attempt.ensure_init()).await?;
        }

        loop {
            match attempt.peek().await? {
                Some((_, entry)) if matches!(entry.body, Body::Finish { .. }) => return Ok(()),
                Some((_, entry)) => {
                    return attempt.nondeterministic(&entry.body, "the end of the instance");
                }
                None => {}
            }

            let (append, marks_line) = attempt
                .finish_append(ended, *repeats_init, failure.as_deref(), trail, children)
                .await?;
            let appended = match *is_awaited || marks_line {
                true => attempt.ops.append(append).await,
                false => attempt.ops.append_later(append).await,
            };

            match appended.map_err(Stop::Ops)? {
                AppendOutcome::Appended(_) => return Ok(()),
                AppendOutcome::Conflict { condition: 0, winner: Some(winner) } => {
                    attempt.log.learn(winner);
                }
                AppendOutcome::Gap { condition: 0 } => {
                    return Err(Fault::Gap { place: attempt.log.next }.into());
                }
                // An object of the wait table has changed.
                AppendOutcome::Conflict { condition: 2.., .. } => {}
                // The log has no Init of this run. The run has lost, or was finished and trimmed.
                AppendOutcome::Conflict { .. } | AppendOutcome::Gap { .. } => {
                    return Err(Stop::RunLost);
                }
                AppendOutcome::RootGone => return Err(Stop::RootGone),
            }
        }
    }
}

impl<O: Ops> Attempt<O> {
    /// The append of this instance's Finish, and whether others in its line may wait for that. A large result
    /// is durable when this returns.
    async fn finish_append(
        &self,
        ended: &Ended<O::Value>,
        repeats_init: bool,
        mut failure: Option<&Failure>,
        trail: &[u8],
        children: &[Object],
    ) -> ProtocolResult<(Append, bool), O> {
        let is_alone = self.outstanding.is_empty() || ended.status == Status::Cancelled;
        assert_rule!(is_alone, "F2: a Finish follows the ends of all callees");
        let has_init = self.known_init().is_some();
        assert_rule!(has_init || !self.is_root(), "F3: only a root with an Init gets a Finish");
        let decides = self.keeps_result || self.frees_key;
        assert_rule!(decides || !repeats_init, "F4, F5: a repeated Init decides on the result");

        let identity = &self.identity;
        let result = self.store_result(&ended.result).await?;
        let mut point = ended.point;
        if broken!(FinishWithoutCounter) {
            point.counter = 0;
        }

        let mut tags = vec![tag::step(identity.instance), tag::intent()];
        if !self.is_root() {
            tags.pop();
        }

        // A root that is cancelled has to end even if a fault has given its run a second Init.
        let of_init =
            match self.known_init().filter(|_| self.is_root() && ended.status == Status::Cancelled)
            {
                Some(after) => Condition::NothingAfter { tag: tag::init(identity.run), after },
                None => Condition::Length { tag: tag::init(identity.run), length: 1 },
            };
        let mut conditions = vec![
            Condition::Length { tag: tag::step(identity.instance), length: self.log.next },
            of_init,
        ];

        let at = self.ops.applied();
        let mut writes = Writes::new();
        if let Launch::ChildOf(parent) = identity.launch {
            writes = Box::pin(self.writes_for_parent(parent, ended, at, &mut conditions)).await?;
            failure.take_if(|_| !writes.is_empty() || halfmoon_wire::broken!(OrphanUnlisted));
        }
        if let Some(failure) = failure {
            writes = Box::pin(self.writes_of_failure(failure, at)).await?;
        }
        conditions.extend(writes.first().map(|(object, _)| change::unchanged(object, at)));
        let marks_line = match self.ticket() {
            Some(ticket) => {
                Box::pin(self.leave_line(ticket, at, &mut writes, &mut conditions)).await?
            }
            None => false,
        };
        if !self.carried.pieces.is_empty() && !broken!(PiecesLeft) {
            writes.extend(self.pieces().map(|object| (object, None)));
        }
        writes.extend(children.iter().map(|object| (object.clone(), None)));
        if !writes.is_empty() {
            tags.extend(tags_of(&writes));
        }

        let trail = match trail {
            [] => None,
            _ => Some(Box::pin(self.store_result(&self.ops.inline(trail))).await?),
        };
        let mut entry =
            self.entry(Body::Finish { status: ended.status, result, point, writes, trail });
        entry.argument_hash = self.argument_hash.map(|asked| asked.0);
        if repeats_init {
            entry.init = Some(Box::pin(self.init_for_run(identity.run, identity.horizon)).await?);
        }
        Ok((Append::of(&entry, tags, conditions, identity.horizon), marks_line))
    }
}
