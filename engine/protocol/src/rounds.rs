//! Rounds: the function of a root begins anew with another input, so that a loop has a short journal.
//!
//! - K1. A round ends with a Suspend without journals, at the place of the root's next step. Every attempt
//!   has to make that step, as at a wait. The next round begins like a delayed start that is due at once. So
//!   it runs the version that is deployed then.
//! - K2. Each round has other names and other random numbers, which follow from those of the round before
//!   (N1). Otherwise, its SQL step would find the row of an earlier round, and do nothing.
//! - K3. The root keeps its id, its seed, its parent, the fingerprint of its first input, and a request to
//!   cancel it that was not told.
//! - K4. The objects of a round's children are deleted before its Suspend, on the condition that the place
//!   of that is still free. Otherwise, a slow attempt would delete those of the next round.
//! - K5. A function that has yet to be told of a cancel is told in place of that Suspend, by the step of a
//!   wait. Otherwise, no cancel would end a loop that never waits.
//! - K6. A root without a line enters one with the Wake of its next round, as a delayed start does (L1).

use halfmoon_wire::wait::{Cancellation, Rest};
use halfmoon_wire::{Condition, InstanceId, tag};

use crate::payload::{Body, Lineage, Waited};
use crate::root::Identity;
use crate::suspend::Suspension;
use crate::{Attempt, Ops, ProtocolResult, Stop, ids};

/// The step that tells a function of a cancel.
const TOLD: Body = Body::Waited(Waited::Cancelled);

impl Identity {
    /// The name from which the instance's random numbers follow (K2).
    #[must_use]
    pub const fn name_in_round(&self) -> InstanceId {
        ids::in_round(self.known_as, self.lineage.round)
    }
}

impl<O: Ops> Attempt<O> {
    /// Whether the function is told of a cancel at the end of its round (K5).
    pub async fn is_told_at_end_of_round(&mut self) -> ProtocolResult<bool, O> {
        self.prepare_end_of_round().await?;
        let is_due = self.cancellation().await? == Cancellation::Asked;
        if !is_due && self.peek().await?.is_none() {
            return Ok(false);
        }

        let step = self.step(async |_, _| Ok(TOLD)).await?;
        if step.body != TOLD {
            return self.nondeterministic(&step.body, "the end of a round");
        }
        self.note_told();
        Ok(true)
    }

    async fn prepare_end_of_round(&mut self) -> ProtocolResult<(), O> {
        self.end_batch().await?;
        self.check_may_wait()?;
        if self.is_before_checkpoint() && self.peek().await?.is_none() {
            self.pass_checkpoint()?;
        }
        self.ensure_init().await.map(drop)
    }

    /// Comes to the place at which this round ends. Returns the condition that it has not ended yet (K4).
    pub async fn reach_end_of_round(&mut self) -> ProtocolResult<Condition, O> {
        self.prepare_end_of_round().await?;
        self.check_round_is_over().await?;
        Ok(Condition::Length { tag: tag::step(self.identity.root), length: self.log.next })
    }

    /// Ends this round, after [`Self::reach_end_of_round`]. It stops with [`Stop::Asleep`] if that succeeds.
    /// `now_ns` is the time of the log, as far as the engine knows.
    pub async fn next_round(
        &mut self,
        input: O::Value,
        now_ns: u64,
        suspension: Suspension,
    ) -> ProtocolResult<std::convert::Infallible, O> {
        let Identity { lineage, run, horizon, .. } = self.identity;
        self.identity.lineage = Lineage {
            first_run: Some(ids::next_round(lineage.first_run.unwrap_or(run))),
            declared_at: None,
            spawns_at: None,
            caused_at: Some(self.positions().caused_at),
            round: lineage.round + 1,
            ..lineage
        };
        self.input.value = input;
        if broken!(RoundsAlike) {
            (self.identity.lineage.first_run, self.identity.lineage.round) = (lineage.first_run, 0);
        }
        self.input.fingerprint ^= u128::from(broken!(RoundHasOwnFingerprint));

        // A request that was told belongs to this round, and so do those that have repeated it.
        let was_told = self.carried.cancellation == Cancellation::Told;
        loop {
            let at = self.ops.applied();
            self.read_inbox().await?;
            if was_told || halfmoon_wire::broken!(RoundForgetsCancel) {
                self.carried.cancellation = Cancellation::None;
            }
            // The next round must not wait for a wrong time that this one has seen.
            let seen_ns = self.ops.timestamp(horizon, at).await.map_err(Stop::Ops)?;
            let waits = halfmoon_wire::broken!(RoundWaitsForWrongTime);
            let at_ns = if waits { seen_ns } else { seen_ns.min(now_ns) };
            self.suspend(Rest::Delayed { at_ns }, suspension.clone(), at, Vec::new()).await?;
            self.check_round_is_over().await?;
        }
    }

    /// Stops the attempt if another one has made a further step.
    async fn check_round_is_over(&mut self) -> ProtocolResult<(), O> {
        match self.replay().await? {
            // A rival was told. The next attempt replays that.
            Some(step) if step.body == TOLD => Err(Stop::RunLost),
            Some(step) => self.nondeterministic(&step.body, "the end of a round"),
            None => Ok(()),
        }
    }
}
