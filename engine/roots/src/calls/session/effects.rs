//! The side effects of a function: whether one is sent, given up, or taken over from an earlier attempt. The
//! rules are A1 to A4 in the protocols.

use halfmoon_channel::limits::STEP_TIMEOUT_MAX_MS;
use halfmoon_channel::tries::{self, StepLimits, Tries};
use halfmoon_channel::{EndReason, ErrorKind, Outcome as Answer, Refusal};
use halfmoon_host::operation::Message;
use halfmoon_host::sync::{Either, first_of};
use halfmoon_host::value::Value;
use halfmoon_host::{ValueAnswer, WorkerLost};
use halfmoon_protocol::payload::GivenUp;
use halfmoon_protocol::side_effect::SideEffect;
use halfmoon_protocol::{HOLD_MAX_NS, Mode, Stop};
use halfmoon_wire::{broken, tag};

use super::cancels::{Cancel, cancelled};
use super::watch::{CancelSign, Doing, Time};
use super::{AttemptLost, Session, Unanswered, next_message_of, place_in_tree, unwind};
use crate::base::flights::{Flight, InFlight};
use crate::base::hold::{Activity, Advice};
use crate::base::journal::{Pin, Recorded, Recorder};

/// The time between two looks at a try that has lost its attempt, in ns.
const LOOK_AT_TRY_NS: u64 = 50_000_000;

/// A side effect that the function makes now.
pub(super) struct BegunEffect {
    /// The name that the function has given to the effect.
    pub(super) name: Option<Vec<u8>>,
}

/// What becomes of a side effect that has no result.
enum Decision {
    Send,
    /// It may be sent once a Try with this time is in the log.
    Try(u64),
    GiveUp(GivenUp),
}

impl Session {
    /// Answers a function that is about to make a side effect.
    pub(super) async fn begin_side_effect(
        &mut self,
        id: u64,
        name: Option<Vec<u8>>,
    ) -> Result<(), Unanswered> {
        let limits = self.next_limits.or(self.plan.step_limits);
        if limits.can_give_up() && self.attempt.identity().mode == Mode::Unlogged {
            let text =
                "the tries of a side effect cannot be counted in a namespace that logs nothing";
            return Ok(self.refuse(id, Refusal::NotAllowed, text)?);
        }

        let mut tries = self.worker.journal(|recorder| *recorder.tries()).unwrap_or_default();
        let (mut has_try, effect) = (false, name.as_deref());
        let mut found = self.attempt.begin_side_effect(effect).await?;
        let flight = loop {
            found = match found {
                SideEffect::Recorded(value) => return Ok(self.reply_outcome(id, Ok(value))?),
                SideEffect::GivenUp(why) => return Ok(self.reply_outcome(id, Err(why))?),
                SideEffect::Tried { at_ns, is_own } => {
                    has_try = is_own || broken!(SentWithoutOwnTry);
                    tries.note(at_ns);
                    self.worker.journal(|recorder| *recorder.tries() = tries);
                    self.attempt.begin_side_effect(effect).await?
                }
                SideEffect::Run => {
                    self.check_is_owner()?;
                    let flight = self.take_flight();
                    if has_try || flight.is_some() {
                        break flight;
                    }
                    if self.tree.notes.has_abandoned_try() && limits.end_ns(tries) > 0 {
                        Box::pin(self.wait_for_abandoned_try()).await?;
                    }
                    let decision = self.decide(effect, limits, tries).await?;
                    if self.plan.debt.is_some() && !matches!(decision, Decision::GiveUp(_)) {
                        Box::pin(self.keep_to_rate(limits.end_ns(tries))).await?;
                    }
                    match decision {
                        Decision::Send => break None,
                        Decision::Try(at_ns) => {
                            Box::pin(self.attempt.try_side_effect(effect, at_ns)).await?
                        }
                        Decision::GiveUp(why) => Box::pin(self.give_up(effect, why)).await?,
                    }
                }
            };
        };

        self.note_effect_runs(name, limits, tries);
        match flight {
            Some(flight) => {
                self.worker.shared().reply(id, &Answer::Ended(EndReason::Superseded)).ok();
                self.go_on_with(flight);
            }
            None => {
                self.worker.reply(id, &Answer::Go)?;
                self.note_flight();
            }
        }
        Ok(())
    }

    /// Stops an attempt that may not send side effects (A3). Its callers wait for the root's own engine.
    fn check_is_owner(&self) -> Result<(), Unanswered> {
        let (base, identity) = (&self.calls.base, self.attempt.identity());
        match base.intents.borrow().find(identity.root) {
            _ if identity.mode == Mode::Unlogged || broken!(RivalSendsEffect) => Ok(()),
            Some(root) if root.owner != base.me => Err(Unanswered::Attempt(AttemptLost::Elsewhere)),
            Some(root) if root.horizon <= identity.horizon => Ok(()),
            Some(_) | None => Err(Stop::RunLost.into()),
        }
    }

    /// Waits until no earlier try runs any more, or the root is cancelled. The worker of such a try is not
    /// killed while other calls make side effects there.
    async fn wait_for_abandoned_try(&mut self) -> Result<(), Unanswered> {
        // This time does not count towards the limits of functions.
        let _wait = self.tree.begin_reservation_wait(&self.calls.base.executor);
        while self.tree.notes.has_abandoned_try()
            && !broken!(TriesOverlap)
            && !self.is_to_be_told().await?
        {
            self.calls.base.executor.sleep(LOOK_AT_TRY_NS).await;
        }
        Ok(())
    }

    /// Waits for the rate that the root's attempt owes, unless this side effect is part of an undo call. It
    /// is given up at `end_ns`, by the sequencer's clock.
    async fn keep_to_rate(&mut self, end_ns: u64) -> Result<(), Unanswered> {
        let Some(debt) = self.plan.debt.take_if(|_| !self.plan.watch.is_undoing.get()) else {
            return Ok(());
        };
        // This time does not count towards the limits of functions.
        let _wait = self.tree.begin_reservation_wait(&self.calls.base.executor);
        let too_early = debt.pay(&self.calls, &self.tree).await?;
        self.tree
            .stopwatch
            .note_idle(self.tree.present_reservation_wait_ns(self.calls.base.now_ns()));
        let Some(at_ns) = too_early else { return Ok(()) };
        self.worker.journal(|recorder| recorder.pin(Pin::Effect));
        Err(Unanswered::Attempt(AttemptLost::TooEarly(at_ns.min(end_ns))))
    }

    async fn decide(
        &mut self,
        name: Option<&[u8]>,
        limits: StepLimits,
        tries: Tries,
    ) -> Result<Decision, Unanswered> {
        if self.may_be_ended_here() {
            Box::pin(self.end_if_cancelled()).await?;
        }
        let is_unsure = self.plan.is_repeat && !self.plan.watch.has_progressed();
        let may_be_sent = if limits.can_give_up() { tries.count > 0 } else { is_unsure };
        let can_be_told = limits != StepLimits::NONE
            || !self.tree.may_wait.get()
            || may_be_sent && !broken!(CancelSendsAgain)
            || broken!(CancelAtAnyEffect);
        if can_be_told && self.is_to_be_told().await? {
            return Ok(Decision::GiveUp(cancelled(may_be_sent)));
        }
        // The side effect has reached the limits of its function, and the cancel is not for it.
        if let Some(error) = self.plan.parked_for.as_deref().filter(|_| is_unsure) {
            return Err(Unanswered::Attempt(AttemptLost::Failed(error.to_owned())));
        }
        if !limits.can_give_up() {
            return Ok(Decision::Send);
        }

        let now_ns = self.sequencer_time_ns()?;
        let error =
            self.plan.slot.and_then(|slot| self.tree.journals.borrow_mut().take_try_error(slot));
        Ok(if now_ns >= limits.end_ns(tries) {
            let mut error = tries::given_up(name, error.as_deref());
            if broken!(GivenUpIsFailure) {
                error.truncate(ErrorKind::split_text(&error).0.len());
            }
            Decision::GiveUp(GivenUp { is_cancelled: false, error })
        } else if limits.counts_next(tries) {
            Decision::Try(now_ns)
        } else {
            Decision::Send
        })
    }

    async fn give_up(
        &mut self,
        name: Option<&[u8]>,
        why: GivenUp,
    ) -> Result<SideEffect<Value>, Unanswered> {
        self.worker.journal(Recorder::begin_effect);
        let found = self.attempt.give_up_side_effect(name, why).await?;
        if let SideEffect::Tried { .. } = found {
            self.worker.journal(Recorder::forget_effect);
        } else {
            self.plan.watch.note_progress();
        }
        Ok(found)
    }

    fn note_effect_runs(&mut self, name: Option<Vec<u8>>, limits: StepLimits, tries: Tries) {
        self.tree.note_effect();
        self.begun_effect = Some(BegunEffect { name });
        self.worker.steps.note_effect_runs();
        self.worker.journal(|recorder| recorder.pin(Pin::Effect));

        // Tries have the time of the sequencer's clock, and pauses that of the engine's.
        let now_ns = self.calls.base.now_ns();
        let end_ns = limits.can_give_up().then(|| {
            let there_ns = self.calls.base.log.sequencer_time_ns().unwrap_or(0);
            now_ns.saturating_add(limits.end_ns(tries).saturating_sub(there_ns))
        });
        let timeout_ms = limits.timeout_ms.min(STEP_TIMEOUT_MAX_MS);
        let inbox = || tag::inbox(self.attempt.identity().root);
        let cancelled_by = match self.cancel_of_callee() {
            Cancel::Possible => Some(CancelSign::Letter(inbox(), self.attempt.began())),
            Cancel::Asked => Some(CancelSign::Known),
            Cancel::Ignored | Cancel::Shielded => None,
        };
        let time = if timeout_ms > 0 { Time::Own(timeout_ms) } else { Time::OfFunction };
        self.plan.watch.restart(now_ns, Doing::Effect { time, end_ns, cancelled_by });
    }

    /// Records the result that the function has sent.
    pub(super) async fn record_side_effect(
        &mut self,
        id: u64,
        result: &Value,
    ) -> Result<(), Unanswered> {
        self.plan.watch.restart(self.calls.base.now_ns(), Doing::Computing);

        let Some(begun) = self.begun_effect.take() else {
            return Ok(self.refuse(id, Refusal::NotAllowed, "no side effect is under way")?);
        };

        // If a rival attempt was faster, its result counts.
        let own = result.bytes();
        let name = begun.name.as_deref();
        let recorded = self.attempt.record_side_effect(name, Value::Bytes(own.clone())).await?;

        if !recorded.as_ref().is_ok_and(|recorded| recorded.bytes() == own) {
            return Ok(self.reply_outcome(id, recorded)?);
        }
        self.worker.journal(|recorder| self.worker.record(recorder, Some(Recorded::Value(&own))));
        Ok(self.worker.reply(id, &Answer::Done)?)
    }

    fn reply_outcome(&self, id: u64, outcome: Result<Value, GivenUp>) -> Result<(), WorkerLost> {
        match outcome {
            Ok(value) => self.worker.reply_value(id, &value, ValueAnswer::Value).map(drop),
            Err(GivenUp { is_cancelled: true, error }) => {
                self.refuse(id, Refusal::Cancelled, &error)
            }
            Err(GivenUp { error, .. }) => self.refuse(id, Refusal::NotAllowed, &error),
        }
    }

    /// Waits for the next message of a root without callees, while its side effect runs. Meanwhile, it makes
    /// the checkpoints that are due (A4).
    pub(super) async fn next_message_in_effect(&mut self) -> Result<Message, Unanswered> {
        loop {
            let due = self.tree.checkpoint_due.notified();
            if let Either::Left(next) = first_of(next_message_of(&*self.worker), due).await {
                return Ok(next?);
            }

            let sending = Activity::Sending { max_ns: HOLD_MAX_NS };
            if self.tree.hold().advice(sending, self.calls.base.now_ns()) == Advice::Checkpoint {
                self.attempt.checkpoint_in_side_effect().await?;
                self.note_reached();
            }
        }
    }

    /// The place of this instance in its tree, and the number of entries in its journal.
    fn position(&self) -> (u64, u32) {
        let entries = self.worker.journal(|recorder| recorder.entries()).unwrap_or(0);
        (place_in_tree(&self.plan, self.attempt.identity().known_as), entries)
    }

    /// Lets the tree know that the worker runs a side effect from now on.
    fn note_flight(&mut self) {
        self.worker.journal(Recorder::note_sending);
        let (instance, entries) = self.position();
        let (worker, calls) = (self.worker.shared(), self.callees.keys().copied().collect());
        let flight = Flight { worker, entries, calls, deadline_ns: self.plan.watch.deadline_ns() };
        self.flight = Some(InFlight::new(&self.tree, instance, flight));
    }

    fn take_flight(&self) -> Option<Flight> {
        let (instance, entries) = self.position();
        self.tree.flights.take(instance, entries)
    }

    /// Exchanges this session's worker for that of a flight.
    fn go_on_with(&mut self, Flight { worker, calls, deadline_ns, .. }: Flight) {
        unwind(&self.calls.base, self.worker.exchange(worker), EndReason::Superseded);
        self.attempt.ops().land_values_in(self.worker.arena());
        self.callees =
            calls.into_iter().zip(std::mem::take(&mut self.callees).into_values()).collect();
        self.is_replaying = false;
        self.plan.watch.set_deadline(deadline_ns);
        self.note_flight();
    }
}
