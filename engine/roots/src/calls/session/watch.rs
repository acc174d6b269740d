//! Watches one attempt of a function: how much time it has left, how far it has come, and which limits its
//! failure counts against.
//!
//! The function's time begins anew when a side effect begins or ends, and after a wait or a callee. It does
//! not run out while the function waits for callees that get on. Each of those has a limit of its own.
//!
//! A side effect that outlasts the function's time is *late*, and goes on. To end it would not stop its
//! request, and the next try would make the effect a second time.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use halfmoon_host::operation::Operation;
use halfmoon_wire::{FunctionName, SeqNum, Tag, broken};

use super::AttemptLost;
use crate::base::Base;
use crate::base::blame::Blame;
use crate::base::journal::Slot;
use crate::base::limits::Limits;
use crate::base::tree::Tree;

/// An attempt that runs out of time is not to blame if the log or the state store did not answer. The timeout
/// counts as such an outage if the attempt has waited this long for an answer, in ns. For a short time limit,
/// half of the limit is enough.
const OUTAGE_AFTER_NS: u64 = 1_000_000_000;
/// Nor is the attempt to blame if other invocations have held it up for this long. For a short time limit, a
/// quarter of the limit is enough.
const HELD_UP_AFTER: Duration = Duration::from_secs(1);
/// The shortest pause between two checks of an attempt's deadline, in ns. The deadline moves on while the
/// attempt waits for reservations.
const CHECK_AGAIN_NS: u64 = 10_000_000;

/// How long a side effect may be late, in ms. Providers and proxies give up long before that, so its
/// connection has been lost without a word.
const LATE_MAX_MS: u64 = 3_600_000;
/// How long a side effect that is late, or has a time limit of its own, may go on once its root is cancelled,
/// in ms.
const AFTER_CANCEL_MS: u64 = 5000;
/// The time between two looks for such a cancel, in ns.
const LOOK_EVERY_NS: u64 = 500_000_000;

/// What a session shares with those that wait for it.
#[derive(Default)]
pub(crate) struct Watch {
    /// The limits of the function, or of its nearest caller that declares some. `None`: those of the root.
    pub(super) limits: Option<Limits>,
    /// The function's namespace, unless it is that of the root.
    source: Option<String>,
    /// The function's time limit, in ms.
    limit_ms: Cell<u64>,
    deadline_ns: Cell<u64>,
    /// Whether the deadline has to be checked earlier than its timer is set for.
    is_earlier: Cell<bool>,
    doing: Cell<Doing>,
    /// Whether the function has come further than any earlier attempt. It has if it, a callee that it has
    /// joined, or a caller before it has made a new step.
    has_progressed: Cell<bool>,
    /// Whether the function makes its undo calls, or is a callee in one.
    pub(super) is_undoing: Cell<bool>,
    /// Set between two runs of a function that reads anew.
    pub(super) rerun: Cell<Option<Box<super::rereads::Rerun>>>,
}

/// What a function does.
#[derive(Clone, Copy, Default)]
pub(super) enum Doing {
    #[default]
    Computing,
    /// It waits for a callee.
    Joining,
    /// It runs a side effect.
    Effect {
        time: Time,
        /// If the side effect can be given up: from when on, in ns.
        end_ns: Option<u64>,
        /// If a cancel reaches the function: how that is noticed.
        cancelled_by: Option<CancelSign>,
    },
}

/// The time that a side effect has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Time {
    /// That of its function. No cancel stops it meanwhile.
    OfFunction,
    /// It has outlasted that, and has got so many ms more.
    Late(u64),
    /// So many ms.
    Own(u64),
}

/// What shows that a root is cancelled.
#[derive(Clone, Copy)]
pub(super) enum CancelSign {
    /// The root is known to be.
    Known,
    /// A record with this tag after this position. An earlier one was for another round, or another call.
    Letter(Tag, SeqNum),
}

/// Whether a new step of this operation is progress. A try of a side effect is none. If reads counted, an
/// endless loop of reads would never be parked.
pub(super) const fn is_progress(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Write { .. }
            | Operation::TxnCommit
            | Operation::Spawn { .. }
            | Operation::SpawnAt { .. }
            | Operation::SideEffectDone { .. }
            | Operation::NotUndone { .. }
            | Operation::Wait { .. }
    )
}

impl Watch {
    /// The watch of a callee that begins now, and declares these limits.
    pub(super) fn of_callee(&self, limits: Option<Limits>, source: Option<&str>) -> Self {
        let (has_progressed, is_undoing) = (self.has_progressed.clone(), self.is_undoing.clone());
        let (limits, source) = (limits.or(self.limits), source.map(str::to_owned));
        Self { limits, source, has_progressed, is_undoing, ..Self::default() }
    }

    /// Notes that the error of the tree's attempt may come from this function.
    pub(super) fn note_loss(&self, tree: &Tree) {
        tree.lost_in.borrow_mut().extend(self.source.clone());
    }

    /// Frees what a function has left for a further run, because there is none.
    pub(crate) fn forget_rerun(&self) {
        self.rerun.take();
    }

    /// Notes that the function has got its worker.
    pub(super) fn begin(&self, now_ns: u64, limit_ms: u64) {
        self.limit_ms.set(limit_ms);
        self.deadline_ns.set(now_ns + limit_ms * 1_000_000);
        self.doing.set(Doing::Computing);
    }

    /// Lets the time begin anew, for what the function does from `now_ns` on.
    pub(super) fn restart(&self, now_ns: u64, doing: Doing) {
        self.doing.set(doing);
        self.set_deadline(now_ns + self.present_limit_ms() * 1_000_000);
        self.is_earlier.update(|is_earlier| is_earlier || self.cancelled_by().is_some());
    }

    pub(super) fn set_deadline(&self, deadline_ns: u64) {
        let before_ns = self.deadline_ns.replace(deadline_ns);
        self.is_earlier.update(|is_earlier| is_earlier || deadline_ns < before_ns);
    }

    pub(super) const fn deadline_ns(&self) -> u64 {
        self.deadline_ns.get()
    }

    pub(crate) const fn has_progressed(&self) -> bool {
        self.has_progressed.get()
    }

    pub(super) fn note_progress(&self) {
        self.has_progressed.set(true);
    }

    /// Notes that the function is attempted again.
    pub(super) fn forget_progress(&self) {
        self.has_progressed.set(false);
    }

    /// What shows a cancel, if that would stop a side effect now.
    fn cancelled_by(&self) -> Option<CancelSign> {
        let Doing::Effect { time, cancelled_by, .. } = self.doing.get() else { return None };
        cancelled_by.filter(|_| time != Time::OfFunction || broken!(CancelStopsEveryEffect))
    }

    /// Gives a side effect the time of its function once more, if it has used that up `overdue_ns` ago.
    /// Returns whether it goes on. It does not if others have kept its thread, so that no answer can reach
    /// it: they have done so for `held_up` since it last got time.
    fn let_be_late(&self, overdue_ns: u64, held_up: Duration) -> bool {
        let Doing::Effect { time, end_ns, cancelled_by } = self.doing.get() else { return false };
        let (late_ms, limit_ms) = match time {
            Time::OfFunction => (0, self.limit_ms.get()),
            Time::Late(late_ms @ ..LATE_MAX_MS) => (late_ms, self.limit_ms.get()),
            Time::Late(_) | Time::Own(_) => return false,
        };
        if held_up >= Duration::from_millis(limit_ms) * 9 / 10 || broken!(LateEffectEnded) {
            return false;
        }
        let more_ms = overdue_ns / 1_000_000 + limit_ms;
        self.doing.set(Doing::Effect { time: Time::Late(late_ms + more_ms), end_ns, cancelled_by });
        self.deadline_ns.update(|deadline_ns| deadline_ns + more_ms * 1_000_000);
        true
    }

    /// Cuts the time of a side effect short if its root is cancelled. Returns when to look again, in ns.
    fn look_for_cancel(&self, base: &Base, now_ns: u64) -> u64 {
        let (Doing::Effect { end_ns, .. }, Some(sign)) = (self.doing.get(), self.cancelled_by())
        else {
            return u64::MAX;
        };
        let is_cancelled = match sign {
            CancelSign::Known => true,
            CancelSign::Letter(tag, began) => {
                let last = base.log.last_tag_positions(tag, SeqNum::MAX, 1).pop();
                last.is_some_and(|last| last > began || broken!(OldCancelCutsEffect))
            }
        };
        if is_cancelled && self.deadline_ns() > now_ns + AFTER_CANCEL_MS * 1_000_000 {
            self.restart(
                now_ns,
                Doing::Effect { time: Time::Own(AFTER_CANCEL_MS), end_ns, cancelled_by: None },
            );
        }
        now_ns + LOOK_EVERY_NS
    }

    fn present_limit_ms(&self) -> u64 {
        match self.doing.get() {
            Doing::Effect { time: Time::Own(timeout_ms), .. } => timeout_ms,
            Doing::Effect { time: Time::Late(late_ms), .. } => self.limit_ms.get() + late_ms,
            Doing::Effect { .. } | Doing::Computing | Doing::Joining => self.limit_ms.get(),
        }
    }

    /// Waits for a session until its deadline. Returns `None` if the deadline passes first. The time in which
    /// its tree waits to reserve objects does not count, so the deadline moves on by that time. Nor does the
    /// time in which the engine stands still.
    pub(super) async fn wait_for<T>(
        &self,
        base: &Base,
        tree: &Tree,
        mut session: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let uncounted_ns = |now_ns| {
            let still_ns = if broken!(OwnPauseCounts) { 0 } else { base.stood_still_ns.get() };
            tree.reservation_waits_ns(now_ns) + still_ns
        };
        let uncounted_before_ns = uncounted_ns(base.now_ns());
        let (mut check_ns, mut held_up_before) = (self.deadline_ns.get(), tree.notes.held_up().0);
        loop {
            let mut check = base.executor.sleep_until(check_ns);
            let done = poll_fn(|context| match self.poll(tree, &mut session, context) {
                Poll::Ready(done) => Poll::Ready(Some(done)),
                Poll::Pending if self.is_earlier.take() => Poll::Ready(None),
                Poll::Pending => Pin::new(&mut check).poll(context).map(|()| None),
            });
            if let Some(done) = done.await {
                return Some(done);
            }

            let now_ns = base.now_ns();
            let is_joining = matches!(self.doing.get(), Doing::Joining);
            if is_joining && self.do_callees_get_on(tree, now_ns, held_up_before) {
                self.restart(now_ns, Doing::Joining);
                held_up_before = tree.notes.held_up().0;
            }
            let look_ns = self.look_for_cancel(base, now_ns);
            let moved_deadline_ns =
                self.deadline_ns.get() + uncounted_ns(now_ns) - uncounted_before_ns;
            if let Some(overdue_ns) = now_ns.checked_sub(moved_deadline_ns) {
                let held_up = tree.notes.held_up().0;
                if !self.let_be_late(overdue_ns, held_up - held_up_before) {
                    return None;
                }
                held_up_before = held_up;
            }
            check_ns = moved_deadline_ns.min(look_ns).max(now_ns + CHECK_AGAIN_NS);
        }
    }

    /// Polls a session. The time in which it has waited for the records of its earlier steps does not count.
    /// Otherwise, a long replay or a checkpoint could use up the time of every attempt.
    fn poll<T>(
        &self,
        tree: &Tree,
        session: &mut (impl Future<Output = T> + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<T> {
        tree.rereading_ns.set(0);
        let polled = Pin::new(session).poll(context);
        self.deadline_ns.update(|deadline_ns| deadline_ns + tree.rereading_ns.get());
        polled
    }

    /// Whether a tree gets on. It does not if it only waits for workers, which its own callers may hold, or
    /// for a thread that others keep. It had been held up for `held_up_before` when its time began.
    fn do_callees_get_on(&self, tree: &Tree, now_ns: u64, held_up_before: Duration) -> bool {
        let limit_ns = self.limit_ms.get() * 1_000_000;
        let held_up = tree.notes.held_up().0 - held_up_before;
        let stood_still = held_up.max(Duration::from_nanos(tree.longest_wait_ns(now_ns)));
        stood_still < Duration::from_nanos(limit_ns / 2)
            || now_ns - tree.callee_ended_ns.get() < limit_ns
            || tree.flights.are_any_live()
    }

    /// Why the function has run out of time. When it began, its tree had been held up for `held_up_before`.
    pub(super) fn why_late(
        &self,
        base: &Base,
        tree: &Tree,
        function: &FunctionName,
        held_up_before: Duration,
        invocations_max: Option<usize>,
    ) -> AttemptLost {
        let limit_ms = self.present_limit_ms();
        let late = match self.doing.get() {
            Doing::Effect { time: Time::Own(_) | Time::Late(_), .. } => {
                format!("a side effect of {function} did not end within {limit_ms} ms")
            }
            Doing::Effect { .. } | Doing::Computing | Doing::Joining => {
                format!("{function} did not end within {limit_ms} ms")
            }
        };
        let timeout_ns = OUTAGE_AFTER_NS.min(limit_ms * 1_000_000 / 2);
        let is_in_effect = matches!(self.doing.get(), Doing::Effect { .. });
        if tree.longest_wait_ns(base.now_ns()) >= timeout_ns && !is_in_effect {
            let why = "as it waited for the log, the state store or a worker";
            return AttemptLost::Outage(format!("{late}, {why}"));
        }

        // The function may be the one that holds up the others. Its attempts get fewer neighbours each time,
        // so it is blamed in the end.
        let (held_up, invocations) = tree.notes.held_up();
        let is_held_up =
            held_up - held_up_before >= HELD_UP_AFTER.min(Duration::from_millis(limit_ms) / 4);
        if is_held_up && invocations_max != Some(1) {
            let why = format!("{late}, and others in the same worker may have held it up");
            let invocations = invocations.min(invocations_max.unwrap_or(usize::MAX));
            return AttemptLost::SharedWorker { why, invocations };
        }
        AttemptLost::Failed(late)
    }

    /// Notes in the tree if the function itself has failed. `slot` is the place of its journal.
    pub(super) fn blame(&self, tree: &Tree, slot: Option<Slot>, lost: AttemptLost) -> AttemptLost {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "no other loss is this function's fault"
        )]
        let (error, after_ns) = match lost {
            AttemptLost::Failed(error) => (error, None),
            AttemptLost::Retry { error, after_ns } => (error, after_ns),
            other => return other,
        };

        let mut limits = self.limits;
        if let Doing::Effect { end_ns: Some(end_ns), .. } = self.doing.get() {
            limits = Some(Limits::of_try(end_ns));
            if let Some(slot) = slot {
                tree.journals.borrow_mut().note_try_error(slot, error.clone());
            }
        }
        let mut blame = Blame::new(error.clone(), after_ns, limits, self.has_progressed());
        blame.is_of_undo = self.is_undoing.get();
        tree.note_blame(blame);
        self.note_loss(tree);
        AttemptLost::Blamed(error)
    }
}
