//! Waits: a function waits until an object changes, or until a deadline. Meanwhile, its root is
//! [suspended](crate::suspend).
//!
//! - Z1. The outcome of a wait is one step. The attempt looks at the end of the log. A request to cancel
//!   wins, then the first condition in the list, then the deadline. The driver may keep the request for a
//!   later operation, and a Suspend then carries it.
//! - Z2. The step of a timeout has two conditions. The sequencer's clock has reached the deadline, and no
//!   watched object was written since the look. So no timer fires early, and no order expires after its
//!   payment was acknowledged.
//! - Z3. Without an outcome, the root is suspended at the place of that step, on the same condition for the
//!   objects. After a conflict, the attempt looks again.
//! - Z4. A function is told once that it is cancelled: by a wait, a side effect or a callee. Its later waits
//!   are ordinary ones.
//! - Z5. A function that makes its undo calls is not told. It would leave them half done.
//! - Z6. A wait for a length of time has a [`Timer`], which the root carries until the wait has an outcome.
//!   If the time of the log is too far from the deadline to tell, the timer decides in place of Z2's clock.

use halfmoon_wire::wait::{Cancellation, Rest, Timer, digest};
use halfmoon_wire::{Condition, SeqNum, tag};

use crate::ops::Value as _;
use crate::payload::{Body, Waited};
use crate::step_log::{Logged, find_last, parse};
use crate::suspend::Suspension;
use crate::{Attempt, Mode, Object, Ops, ProtocolResult, Refused, Stop, halfmoon_read};

/// What a function waits for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wait {
    /// Objects of watched tables, each with the [`digest`] of the value that the function has seen.
    pub conditions: Vec<(Object, u128)>,
    /// The deadline by the sequencer's clock, in ns since 1970.
    pub deadline_ns: Option<u64>,
    /// The timer, if this wait is for a length of time and begins now (Z6).
    pub timer: Option<Timer>,
}

impl Wait {
    /// The time from which the wait times out, and the time at which its root is woken, if the log has the
    /// time `now_ns` (Z6).
    fn times_ns(&self, timer: Option<Timer>, now_ns: u64) -> (Option<u64>, Option<u64>) {
        let Some(timer) = timer else { return (self.deadline_ns, self.deadline_ns) };
        let runs_out_ns = timer.runs_out_ns(now_ns);
        let is_over =
            runs_out_ns.is_some() && (timer.left_ns == 0 || halfmoon_wire::broken!(TimerEndsEarly));
        (Some(if is_over { 0 } else { timer.until_ns }), runs_out_ns.or(Some(timer.until_ns)))
    }

    /// The conditions that no watched object was written after a position.
    fn nothing_after(&self, after: SeqNum) -> Vec<Condition> {
        let objects = self.conditions.iter().map(|(object, _)| object.tag());
        objects.map(|tag| Condition::NothingAfter { tag, after }).collect()
    }
}

impl<O: Ops> Attempt<O> {
    /// Refuses a wait where there can be none.
    pub fn check_may_wait(&self) -> Result<(), Refused> {
        if self.transaction.is_some() {
            Err(Refused::InTransaction)
        } else if !self.outstanding.is_empty() {
            Err(Refused::CallsOutstanding)
        } else if !self.is_root() || self.identity.mode != Mode::Halfmoon {
            Err(Refused::CannotWait)
        } else {
            Ok(())
        }
    }

    /// Returns the outcome of a wait, or suspends the root ([`Stop::Asleep`]). `now_ns` is the time of the
    /// sequencer's clock, as far as the engine knows. `suspension` is `None` if the journal is too long.
    ///
    /// If there is a request to cancel, `tells` says whether that is the outcome at a position.
    pub async fn wait<E: From<Stop<O::Value, O::Error>>>(
        &mut self,
        wait: &Wait,
        mut now_ns: u64,
        suspension: impl Fn() -> Result<Option<Suspension>, E>,
        mut tells: impl AsyncFnMut(SeqNum) -> Result<bool, E>,
    ) -> Result<Waited, E> {
        self.end_batch().await?;
        self.check_may_wait().map_err(Stop::Refused)?;
        self.before_step().await?;

        let carried = self.carried.timer.filter(|it| Some(it.named_ns) == wait.deadline_ns);
        let timer = carried.or(wait.timer);
        let (deadline_ns, wake_ns) = wait.times_ns(timer, now_ns);

        let step = loop {
            if let Some(step) = self.replay().await? {
                break step;
            }
            if self.is_before_checkpoint() {
                self.pass_checkpoint()?;
                continue;
            }
            self.ensure_init().await?;
            if self.peek().await?.is_some() {
                continue;
            }

            let at = self.ops.applied();
            let is_asked = self.cancellation().await? == Cancellation::Asked && !self.is_shielded;
            let found = match is_asked && tells(at).await? {
                true => Some((Waited::Cancelled, Vec::new())),
                false => self.look(wait, at, deadline_ns.filter(|ns| *ns <= now_ns)).await?,
            };
            let (outcome, conditions) = match found {
                Some(found) => found,
                None => match suspension()? {
                    Some(suspension) => {
                        self.carried.timer = timer;
                        self.suspend_at_wait(wait, wake_ns, at, suspension).await?;
                        continue;
                    }
                    None => (Waited::TooLong, Vec::new()),
                },
            };

            match self.append_step(Body::Waited(outcome), &conditions).await? {
                Logged::Step(step) => break step,
                // This engine's idea of the time was ahead.
                Logged::ConditionFailed(SeqNum::ZERO) => now_ns = 0,
                Logged::ConditionFailed(_) | Logged::PlaceTaken => {}
            }
        };

        let Body::Waited(outcome) = step.body else {
            return Ok(self.nondeterministic(&step.body, "a wait")?);
        };
        self.note_outcome(outcome);
        Ok(outcome)
    }

    /// Notes the step of a wait (Z4, Z6).
    pub(crate) fn note_outcome(&mut self, outcome: Waited) {
        if outcome == Waited::Cancelled {
            self.note_told();
        }
        if !halfmoon_wire::broken!(TimerOutlivesWait) {
            self.carried.timer = None;
        }
    }

    /// Notes that the function has learned of the request to cancel its root (Z4).
    pub fn note_told(&mut self) {
        if !broken!(CancelToldTwice) {
            self.carried.cancellation = Cancellation::Told;
        }
    }

    /// Notes that the function begins its undo calls (Z5).
    pub const fn shield(&mut self) {
        self.is_shielded = true;
    }

    /// How far a request to cancel the root has come, as far as this instance knows.
    pub async fn cancellation(&mut self) -> ProtocolResult<Cancellation, O> {
        self.read_inbox().await.map(|()| self.carried.cancellation)
    }

    /// The outcome of a wait at the position `at`, with the conditions of its step (Z1, Z2).
    /// `passed_ns` is the deadline, if it seems to have come.
    async fn look(
        &self,
        wait: &Wait,
        at: SeqNum,
        passed_ns: Option<u64>,
    ) -> ProtocolResult<Option<(Waited, Vec<Condition>)>, O> {
        for (index, (object, seen)) in (0..).zip(&wait.conditions) {
            let value = halfmoon_read::read_at(self, object, at).await?;
            if digest(value.map(|value| value.to_vec()).as_deref()) != *seen {
                return Ok(Some((Waited::Changed(index), Vec::new())));
            }
        }

        let Some(time_ns) = passed_ns else { return Ok(None) };
        let mut conditions =
            if broken!(TimeoutIgnoresObjects) { Vec::new() } else { wait.nothing_after(at) };
        if !broken!(EngineClockDecides) {
            conditions.push(Condition::NotBefore { time_ns });
        }
        Ok(Some((Waited::TimedOut, conditions)))
    }

    /// Suspends the root, which has found no outcome at the position `at` (Z3). Returns if that has met a
    /// conflict.
    async fn suspend_at_wait(
        &mut self,
        wait: &Wait,
        wake_ns: Option<u64>,
        at: SeqNum,
        suspension: Suspension,
    ) -> ProtocolResult<(), O> {
        let objects = wait.conditions.iter().map(|(object, _)| object.clone()).collect();
        let rest = Rest::Waiting { objects, deadline_ns: wake_ns };
        let conditions =
            if broken!(SuspendIgnoresObjects) { Vec::new() } else { wait.nothing_after(at) };
        self.suspend(rest, suspension, at, conditions).await
    }

    /// Notes a request to cancel the root at a wait, if the index shows one. A request from before the root
    /// began was made for an earlier call with the same key, or is carried already.
    pub(crate) async fn read_inbox(&mut self) -> ProtocolResult<(), O> {
        let root = self.identity.root;
        let own = find_last(&self.ops, tag::inbox(root), self.began, |letter| {
            Ok((parse(letter)?.instance == root).then_some(Cancellation::Asked))
        });
        if let Some(asked) = own.await? {
            self.carried.cancellation = self.carried.cancellation.max(asked);
        }
        Ok(())
    }
}
