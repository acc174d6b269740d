//! The life of a root on an engine: when it is attempted, when it rests, and when the engine gives it up.
//! Events and the time go in, and actions come out. Nothing here waits, or knows the engine.
//!
//! ```text
//!            ┌────────────── its time has come, or it is resumed ──────────────┐
//!            ▼                                                                 │
//!           due ──▶ attempting ──── a short pause will do ───────────────▶ resting
//!                      │    └────▶ settling ──── the root has effects ─────────┘
//!                      ▼               └──────── it has none ──▶ given up
//!                    ended
//! ```
//!
//! - L1. Only a root that has left no trace is given up. That is known once all of its appends are answered.
//! - L2. Only failures of the function count towards its limits. An outage never parks a root. They count
//!   anew once the function has come further.
//! - L3. A root whose Finish is in the log is neither parked nor given up. Its next attempt finds the result.
//! - L4. Only time ends the pause after an outage. A cancelled root would otherwise try without a pause.
//! - L5. An attempt that waits for a rate does not count, and is no trouble. Neither is a move.
//! - L6. A request to cancel ends a rest once. It gives a parked root one attempt, and no new limits.
//! - L7. A trouble of the engine's machine is no failure either. But the root rests as after one, so that it
//!   is suspended, and another engine can wake it.
//! - L8. A wait for room on the disks never parks a root. However long it takes, it counts as one failure:
//!   a suspended root can show an error only with a failure.

#[cfg(test)]
pub(crate) mod tests;

use std::rc::Rc;

use halfmoon_wire::{SeqNum, broken};

use crate::base::backoff::backoff_ns;
use crate::base::blame::Blame;
use crate::base::limits::{Failures, Limits, Pause, Verdict};

/// How long a caller waits for a root whose attempts keep failing, in ns. After that, the caller is told of
/// the failures. Replacing a dead worker or restarting a node takes less time, and a person can still wait
/// that long.
pub(crate) const CALLER_TIMEOUT_NS: u64 = 5_000_000_000;
/// How often a root may start over in a row before this counts as a failure. A root starts over when an
/// attempt on another engine was faster. If that happens so many times in a row, there is a bug somewhere.
const FRESH_STARTS_MAX: u32 = 64;
/// The least rest after a trouble of the engine's machine, in ns. It is long enough for a suspension.
const MACHINE_REST_NS: u64 = 2_000_000_000;
/// The time between two looks for room on the disks, in ns. So callers are told at once.
const ROOM_REST_NS: u64 = 2 * CALLER_TIMEOUT_NS;

/// The life of one root.
#[derive(Clone, Default, Debug)]
pub(crate) struct Life {
    stage: Stage,
    tally: Tally,
    /// The number of attempts that are over, with those before the root was last woken.
    attempts: u32,
    /// What the last failed attempt has counted against. `None`: the limits of the root's function.
    blame: Option<Box<Blame>>,
    /// See [`Self::undo_ns`].
    undo_ns: u64,
    /// Set while the root can be told of a request to cancel it, and its attempts know of none: the number of
    /// records that its inbox had when the last attempt began.
    letters_seen: Option<u64>,
    /// Why the last attempt broke off; `None` if no attempt has.
    trouble: Option<String>,
    /// The most invocations in the worker of the next attempt; `None` means any number. The root gets a limit
    /// if its worker dies while that worker runs several invocations.
    invocations_max: Option<usize>,
}

/// Where a root is in its life. `has_finish` says whether the log has got the root's Finish since the last
/// attempt began.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
enum Stage {
    /// An attempt is to begin as soon as it can.
    #[default]
    Due,
    /// An attempt is under way. One that only ends a cancelled root does not count.
    Attempting { has_finish: bool, counts: bool },
    /// An attempt has broken off. What follows depends on which of its appends are in the log.
    Settling { has_finish: bool, after: Doubt },
    /// The root waits for the end of trouble that is not the function's fault.
    Paused { until_ns: u64 },
    /// The rate of the root's queue allows no attempt yet. If the root cannot be suspended, it asks again.
    Paced { until_ns: u64 },
    /// The function or the machine has failed, and the root waits for its next attempt.
    Retrying { at_ns: u64 },
    /// The root waits until a person resumes or cancels it.
    Parked { error: String },
    /// The engine has no more to do for the root.
    Left,
}

/// Trouble for which a root is given up, unless it has effects.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Doubt {
    QueueFull { why: String },
    Machine { why: String },
    Failed { error: String, verdict: Verdict },
}

/// What a root's attempts have met since it began, or was last resumed. Each kind of trouble has its own
/// limit or pause.
#[derive(Clone, Default, Debug)]
struct Tally {
    failures: Failures,
    /// `None` before the first failure.
    retry: Option<RetryPlan>,
    /// How often the root has started over since its last Init.
    fresh_starts: u32,
    /// The position of the Init from which `fresh_starts` counts.
    init: Option<SeqNum>,
    /// Attempts in a row that were cut short by an outage.
    outages: u32,
    /// How often the root has had to wait for its rate since its last failure.
    paces: u32,
    /// Set if only a request to cancel has ended the root's parking: the error for which it was parked.
    parked_for: Option<Rc<str>>,
}

/// How a root that has failed is tried again. If it fails until a limit is reached, it is parked.
#[derive(Clone, Debug)]
pub(super) struct RetryPlan {
    /// Why the last attempt failed.
    pub(super) error: String,
    /// When the time limit for retries is reached, in ns; `None` if only the number of attempts is limited.
    pub(super) end_ns: Option<u64>,
    /// Whether the root is parked if the next attempt fails.
    pub(super) is_last: bool,
}

/// The attempts of a root before it was woken.
pub(super) struct Past {
    pub(super) attempts: u32,
    pub(super) failures: Failures,
    /// Why the last one has failed.
    pub(super) error: String,
    /// See [`Life::undo_ns`].
    pub(super) undo_ns: u64,
}

/// Something that happens to a root.
#[derive(Clone, Debug)]
pub(super) enum Event {
    /// The attempt has looked for a request to cancel. If it may yet be told of one, this is the number of
    /// records in the root's inbox.
    Listening(Option<u64>),
    /// The attempt has come further than earlier ones, whose failures no longer count.
    Progressed,
    /// The attempt is over, and this has failed in it.
    Blamed(Option<Box<Blame>>),
    /// The attempt has not reached the root's end.
    BrokeOff(Setback, Circumstances),
    /// All appends of the root are answered, so it is known whether the root has left a trace.
    Settled { has_effects: bool, circumstances: Circumstances },
    /// The engine has no more to do for the root.
    Left,
    /// It is this time now, in ns.
    Time(u64),
    /// A person has resumed the root.
    Resumed,
    /// The root's inbox has this many records. Each asks to tell the function of a cancel.
    Letters(u64),
    /// The log has a request to cancel the root at once.
    Cancelled,
    /// The log has the root's Finish, or a Suspend.
    Finished,
}

/// Why an attempt has not reached the root's end.
#[derive(Clone, Debug)]
pub(super) enum Setback {
    /// The root starts over at once, with another attempt. None of its attempts has failed.
    StartOver,
    /// The attempt was ended to [move](super::moves) the root. The next one finds out what has come of that.
    Moved,
    /// The root has left its worker to wait for a busy object, and may go on now. That counts as no attempt.
    Waited,
    /// The rate of the root's queue allows no attempt before this time of the sequencer's clock, in ns.
    TooEarly(u64),
    /// The function or its worker failed. After too many failures, or too long a time, the root is given up
    /// or parked. `after_ns` is the pause that the function asks for.
    Failed { error: String, after_ns: Option<u64> },
    /// The log, the state store or the pool of workers cannot serve now. This is not the function's fault, so
    /// it does not count as a failure.
    Outage(String),
    /// The attempt's worker failed while it ran this many invocations. Another invocation may be to blame, so
    /// this does not count as a failure either.
    SharedWorker { why: String, invocations: usize },
    /// The queue for workers is full, or the root has waited there for too long.
    QueueFull(String),
    /// The engine's machine cannot start a worker.
    Machine(String),
    /// The disks have no room for the next operation.
    NoRoom(String),
    /// The engine is stopping, and begins no more attempts.
    Stopping,
    /// Every attempt would fail like this one, so the root is parked, and a person has to look at it.
    Fault(String),
}

impl Setback {
    /// A failure after which the function asks for no particular pause.
    pub(super) fn failed(error: impl ToString) -> Self {
        Self::Failed { error: error.to_string(), after_ns: None }
    }

    /// The error of the attempt, if it has one.
    pub(super) const fn error_mut(&mut self) -> Option<&mut String> {
        match self {
            Self::Failed { error: why, .. }
            | Self::Outage(why)
            | Self::Machine(why)
            | Self::NoRoom(why)
            | Self::SharedWorker { why, .. }
            | Self::Fault(why) => Some(why),
            Self::StartOver
            | Self::Moved
            | Self::Waited
            | Self::TooEarly(_)
            | Self::QueueFull(_)
            | Self::Stopping => None,
        }
    }
}

/// What the decision after a setback depends on, besides the root's life.
#[derive(Clone, Copy, Debug)]
pub(super) struct Circumstances {
    pub(super) now_ns: u64,
    /// The limits that the root's function declares now.
    pub(super) limits: Limits,
    /// Whether that function is [failing](crate::calls::admission::Streaks).
    pub(super) is_failing: bool,
    /// The position of the root's last Init, if the log has one.
    pub(super) init: Option<SeqNum>,
    /// Spreads the next attempts of roots that failed together.
    pub(super) random: u128,
}

/// What the engine has to do after an event, besides what the root's new stage says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Wait until all appends of the root are answered, and then report [`Event::Settled`].
    Settle,
    /// Suspend the root for its rate, until this time of the sequencer's clock, in ns.
    SuspendUntil(u64),
    /// Tell the callers that the root is tried again.
    TellRetrying,
    /// Tell the callers that the root is parked for this error.
    TellParked(String),
    /// Tell the callers that the root is given up for this error.
    GiveUp(String),
    /// Tell the callers that the engine has no room, for this reason.
    Refuse(String),
    /// Tell the callers that the engine cannot start the function, for this reason.
    TurnAway(String),
    /// Tell the callers that the engine stops.
    Stop,
}

impl Life {
    /// Begins an attempt, if one is due. Returns whether it is.
    pub(super) fn begin_attempt(&mut self) -> bool {
        self.begin(true)
    }

    /// Likewise for an attempt that ends a cancelled root, and runs no function.
    pub(super) fn begin_ending(&mut self) -> bool {
        self.begin(false)
    }

    fn begin(&mut self, counts: bool) -> bool {
        let is_due = self.is_due();
        if is_due {
            self.stage = Stage::Attempting { has_finish: false, counts };
        }
        is_due
    }

    /// Takes over what the root was woken with, in its first attempt on this engine.
    pub(super) fn carry_over(
        &mut self,
        Past { attempts, failures, error, undo_ns }: Past,
        now: Circumstances,
    ) {
        if self.attempts > 0 {
            return;
        }
        (self.attempts, self.undo_ns) = (attempts, undo_ns);
        if failures.count() == 0 {
            // A person who resumes a parked root clears its error, and one who cancels it does not.
            self.tally.parked_for = (!error.is_empty()).then(|| error.into());
            return;
        }

        let (end_ns, is_last) =
            (failures.end_ns(now.limits), failures.is_last(now.now_ns, now.limits));
        self.trouble = Some(error.clone());
        (self.tally.failures, self.tally.retry) =
            (failures, Some(RetryPlan { error, end_ns, is_last }));
    }

    /// The number of failures in a row, and for how long they have gone on, in ns.
    pub(super) fn failures(&self, now_ns: u64) -> (u32, u64) {
        (self.tally.failures.count(), self.tally.failures.duration_until(now_ns))
    }

    /// Takes the root to its next stage. An event that means nothing in the present stage changes nothing.
    pub(super) fn next(&mut self, event: Event) -> Option<Action> {
        let is_asked = matches!(event, Event::Letters(letters) if self.is_new_letter(letters));
        match (event, &mut self.stage) {
            (Event::Left, _) => (self.attempts, self.stage) = (self.attempts(), Stage::Left),
            (Event::Listening(letters), Stage::Attempting { .. }) => self.letters_seen = letters,
            (Event::Progressed, Stage::Attempting { .. }) => {
                (self.tally.failures, self.tally.parked_for) = (Failures::default(), None);
            }
            (Event::Blamed(blame), Stage::Attempting { .. }) => self.blame = blame,
            (Event::BrokeOff(setback, circumstances), Stage::Attempting { counts, .. }) => {
                if *counts && !matches!(setback, Setback::TooEarly(_) | Setback::Waited) {
                    self.attempts += 1;
                    self.undo_ns = self.blame.as_ref().map_or(0, |blame| blame.undo_ns());
                }
                return self.after_setback(setback, self.with_blame(circumstances));
            }
            (Event::Settled { has_effects, circumstances }, Stage::Settling { after, .. }) => {
                let after = after.clone();
                return self.after_settling(after, has_effects, self.with_blame(circumstances));
            }
            (
                Event::Letters(_),
                Stage::Paced { .. } | Stage::Retrying { .. } | Stage::Parked { .. },
            ) if is_asked => {
                self.tally.parked_for = self.parked().map(Rc::from);
                (self.stage, self.letters_seen) = (Stage::Due, None);
            }
            (
                Event::Finished,
                Stage::Attempting { has_finish, .. } | Stage::Settling { has_finish, .. },
            ) => *has_finish = !broken!(FinishUnnoticed),
            (
                Event::Time(now_ns),
                Stage::Paused { until_ns: at_ns }
                | Stage::Paced { until_ns: at_ns }
                | Stage::Retrying { at_ns },
            ) if *at_ns <= now_ns => self.stage = Stage::Due,
            (Event::Cancelled, Stage::Paused { .. }) if broken!(CancelEndsPause) => {
                self.stage = Stage::Due;
            }
            (
                Event::Cancelled | Event::Finished,
                Stage::Paced { .. } | Stage::Retrying { .. } | Stage::Parked { .. },
            ) => {
                self.stage = Stage::Due;
            }
            (Event::Resumed, Stage::Retrying { .. } | Stage::Parked { .. }) => {
                (self.stage, self.tally) = (Stage::Due, Tally::default());
            }
            (
                Event::Resumed,
                Stage::Due | Stage::Attempting { .. } | Stage::Paused { .. } | Stage::Paced { .. },
            ) => {
                self.tally = Tally::default();
            }
            // The limit that the last failure has reached does not count any more.
            (Event::Resumed, Stage::Settling { after, .. }) => {
                if let Doubt::Failed { verdict, .. } = after {
                    *verdict = Verdict::Again(0);
                }
                self.tally = Tally::default();
            }
            (_, _) => {}
        }
        None
    }

    /// The circumstances, with the limits that the last failure counts against.
    fn with_blame(&self, now: Circumstances) -> Circumstances {
        let limits = self.blame.as_ref().map_or(now.limits, |blame| blame.limits(now.limits));
        Circumstances { limits, ..now }
    }

    fn after_setback(&mut self, setback: Setback, now: Circumstances) -> Option<Action> {
        match setback {
            Setback::StartOver if self.tally.may_start_over(now.init) => self.stage = Stage::Due,
            Setback::StartOver => {
                return self.after_failure("it was started over too often".to_owned(), None, now);
            }
            Setback::Moved | Setback::Waited => self.stage = Stage::Due,
            Setback::TooEarly(at_ns) => {
                self.tally.paces = self.tally.paces.saturating_add(1);
                let until_ns = now.now_ns + backoff_ns(self.tally.paces, now.random);
                self.stage = Stage::Paced { until_ns };
                return Some(Action::SuspendUntil(at_ns));
            }
            Setback::Failed { error, after_ns } => return self.after_failure(error, after_ns, now),
            Setback::Outage(why) if broken!(OutageIsFailure) => {
                return self.after_failure(why, None, now);
            }
            Setback::Outage(why) => self.pause(why, now),
            Setback::SharedWorker { why, invocations } => {
                self.invocations_max = Some(halfmoon_host::fewer_invocations(invocations));
                self.pause(why, now);
            }
            Setback::QueueFull(why) => return self.settle(Doubt::QueueFull { why }),
            Setback::Machine(why) => return self.settle(Doubt::Machine { why }),
            Setback::NoRoom(why) => {
                self.tally.failures = Failures::default();
                let unlimited = Circumstances { limits: Limits::NONE, ..now };
                return self.after_failure(why, Some(ROOM_REST_NS), unlimited);
            }
            Setback::Stopping => return self.leave(Action::Stop),
            Setback::Fault(_) if self.has_finish() => self.stage = Stage::Due,
            Setback::Fault(error) => return self.park(error),
        }
        None
    }

    fn after_failure(
        &mut self,
        error: String,
        after_ns: Option<u64>,
        now: Circumstances,
    ) -> Option<Action> {
        let failures = &mut self.tally.failures;
        let usual = if now.is_failing { Pause::Long } else { Pause::Growing };
        let pause = after_ns.map_or(usual, Pause::Asked);
        let verdict = failures.note(now.now_ns, pause, now.limits, now.random);
        (self.tally.outages, self.tally.paces) = (0, 0);
        self.trouble = Some(error.clone());

        match verdict {
            // The next attempt comes soon, so the callers get no answer yet.
            Verdict::Again(at_ns) if failures.duration_until(at_ns) <= CALLER_TIMEOUT_NS => {
                self.retry(error, at_ns, now.limits);
                None
            }
            Verdict::Again(_) | Verdict::Over => self.settle(Doubt::Failed { error, verdict }),
        }
    }

    fn after_settling(
        &mut self,
        after: Doubt,
        has_effects: bool,
        now: Circumstances,
    ) -> Option<Action> {
        if self.has_finish() {
            (self.stage, self.tally) = (Stage::Due, Tally::default());
            return None;
        }

        // If the root has no effects, the client can safely send its request again. So such a root is given
        // up now. If its function declares a number of attempts, it is given up only when a limit is reached.
        let has_effects = has_effects && !broken!(GivenUpWithEffects);
        let goes_on = has_effects || now.limits.counts_attempts();
        match after {
            Doubt::QueueFull { why } if has_effects => {
                self.pause(why, now);
                None
            }
            Doubt::QueueFull { why } => self.leave(Action::Refuse(why)),
            Doubt::Machine { why } if has_effects => {
                self.trouble = Some(why);
                let rest_ns = MACHINE_REST_NS + backoff_ns(self.attempts, now.random);
                self.stage = Stage::Retrying { at_ns: now.now_ns + rest_ns };
                None
            }
            Doubt::Machine { why } => self.leave(Action::TurnAway(why)),
            Doubt::Failed { error, verdict: Verdict::Again(at_ns) } if goes_on => {
                self.retry(error, at_ns, now.limits);
                Some(Action::TellRetrying)
            }
            Doubt::Failed { error, verdict: Verdict::Over } if has_effects => self.park(error),
            Doubt::Failed { error, .. } => self.leave(Action::GiveUp(error)),
        }
    }

    fn settle(&mut self, after: Doubt) -> Option<Action> {
        self.stage = Stage::Settling { has_finish: self.has_finish(), after };
        Some(Action::Settle)
    }

    fn pause(&mut self, why: String, now: Circumstances) {
        self.tally.outages = self.tally.outages.saturating_add(1);
        self.trouble = Some(why);
        let until_ns = now.now_ns + backoff_ns(self.tally.outages, now.random);
        self.stage = Stage::Paused { until_ns };
    }

    fn retry(&mut self, error: String, at_ns: u64, limits: Limits) {
        let failures = &self.tally.failures;
        let (end_ns, is_last) = (failures.end_ns(limits), failures.is_last(at_ns, limits));
        self.tally.retry = Some(RetryPlan { error, end_ns, is_last });
        self.stage = if self.has_finish() { Stage::Due } else { Stage::Retrying { at_ns } };
    }

    fn park(&mut self, error: String) -> Option<Action> {
        (self.stage, self.tally) = (Stage::Parked { error: error.clone() }, Tally::default());
        Some(Action::TellParked(error))
    }

    fn leave(&mut self, action: Action) -> Option<Action> {
        self.stage = Stage::Left;
        Some(action)
    }

    /// Whether an attempt is to begin as soon as it can.
    pub(super) fn is_due(&self) -> bool {
        self.stage == Stage::Due
    }

    /// Whether an attempt is under way, or its appends are.
    pub(super) const fn is_attempted(&self) -> bool {
        matches!(self.stage, Stage::Attempting { .. } | Stage::Settling { .. })
    }

    /// Whether the present attempt only ends a cancelled root.
    pub(super) const fn is_ending(&self) -> bool {
        matches!(self.stage, Stage::Attempting { counts: false, .. })
    }

    /// Whether the root waits for the rate of its queue.
    pub(super) const fn is_paced(&self) -> bool {
        matches!(self.stage, Stage::Paced { .. })
    }

    /// The number of attempts, with the present one.
    pub(super) const fn attempts(&self) -> u32 {
        self.attempts + matches!(self.stage, Stage::Attempting { counts: true, .. }) as u32
    }

    /// From when on the next attempt may have only undo calls left to make, in ns. It is 0 if nothing says
    /// how far the last attempt has come, and `u64::MAX` if the next one is sure to repeat other work.
    pub(super) const fn undo_ns(&self) -> u64 {
        self.undo_ns
    }

    /// Whether an inbox with this many records has a request of which no attempt has known.
    pub(super) fn is_new_letter(&self, letters: u64) -> bool {
        self.letters_seen.is_some_and(|seen| ![0, seen].contains(&letters))
    }

    /// The error for which the root is parked again if its function fails before it has come further (L6).
    pub(super) fn parked_for(&self) -> Option<Rc<str>> {
        self.tally.parked_for.clone()
    }

    /// Whether the log has got the root's Finish since the present attempt began.
    pub(super) const fn has_finish(&self) -> bool {
        matches!(
            self.stage,
            Stage::Attempting { has_finish: true, .. } | Stage::Settling { has_finish: true, .. }
        )
    }

    /// Whether the function has failed since it last came further.
    pub(super) fn is_failing(&self) -> bool {
        self.tally.failures.count() > 0 || self.tally.parked_for.is_some()
    }

    /// Whether the root has failed, and waits for its next attempt or is parked.
    pub(super) const fn is_resting(&self) -> bool {
        matches!(self.stage, Stage::Retrying { .. } | Stage::Parked { .. })
    }

    /// When the next attempt is due, in ns, if the root waits for a time.
    pub(super) const fn due_ns(&self) -> Option<u64> {
        match self.stage {
            Stage::Paused { until_ns: at_ns }
            | Stage::Paced { until_ns: at_ns }
            | Stage::Retrying { at_ns } => Some(at_ns),
            Stage::Due
            | Stage::Attempting { .. }
            | Stage::Settling { .. }
            | Stage::Parked { .. }
            | Stage::Left => None,
        }
    }

    /// The error for which the root is parked, if it is.
    pub(super) fn parked(&self) -> Option<&str> {
        let Stage::Parked { error } = &self.stage else { return None };
        Some(error)
    }

    /// How the root is tried again; `None` before its first failure, and once it is parked.
    pub(super) const fn retry_plan(&self) -> Option<&RetryPlan> {
        self.tally.retry.as_ref()
    }

    /// Why the last attempt broke off; `None` if no attempt has.
    pub(super) fn trouble(&self) -> Option<&str> {
        self.trouble.as_deref()
    }

    /// The most invocations in the worker of the next attempt; `None` means any number.
    pub(super) const fn invocations_max(&self) -> Option<usize> {
        self.invocations_max
    }
}

impl Tally {
    /// Counts that a root starts over. `init` is the position of its last Init. Returns false if it has
    /// started over too often.
    ///
    /// Each new Init resets the count. An attempt on another engine makes a checkpoint now and then, and each
    /// checkpoint has an Init. The root then starts over here, which is normal.
    fn may_start_over(&mut self, init: Option<SeqNum>) -> bool {
        if init != self.init {
            self.init = init;
            self.fresh_starts = 0;
        }
        self.fresh_starts += 1;
        self.fresh_starts <= FRESH_STARTS_MAX
    }
}
