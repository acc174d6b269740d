//! Functions that wait, and the virtual clock. No time passes unless a test says so.

use std::time::Duration;

use halfmoon_wire::limits::SHORT_SLEEP_NS;
use halfmoon_wire::payload::Status;
use halfmoon_wire::wait::{Request, Until, child, digest};

use super::queues::Holder;
use super::refusals::{Reason, own_name};
use super::{
    Attempt, AttemptEnd, Caller, Ended, FakeEngine, FakeError, Instance, Journal, OPERATIONS_MAX,
    Object, OwnedOutcome, Ready, Run, TIME_AT_START_NS,
};
use crate::ErrorKind;
use crate::message::{EndReason, Refusal};
use crate::tries::{self, StepLimits};

/// The error of a call that a cancel ends without telling its function.
const CANCELLED: &[u8] = child::CANCELLED.as_bytes();

/// An instance that waits.
#[derive(Clone)]
pub(super) struct Sleeper {
    pub(super) instance: Instance,
    pub(super) journal: Journal,
    /// The encoded [`Request`] of its wait.
    pub(super) request: Vec<u8>,
}

impl FakeEngine {
    /// Runs a function, and everything that it starts, until each of them has ended or waits. Returns the id
    /// for [`FakeEngine::result`] and [`FakeEngine::cancel`].
    pub fn start(&mut self, function: &str, input: &[u8]) -> Result<u128, FakeError> {
        let line = self.line_of(function, input).map_err(FakeError::BadRequest)?;
        let instance = self.new_instance(function, input.to_vec(), line);
        let id = instance.id;
        self.enter(instance);
        self.run_all().map(|()| id)
    }

    /// How an instance has ended that was started or spawned. `None` while it waits, also for its turn in a
    /// queue.
    #[must_use]
    pub fn result(&self, id: u128) -> Option<&Ended> {
        self.results.get(&id)
    }

    /// Lets time pass. Each function goes on at its deadline, the earliest first. Those whose objects were
    /// changed by [`FakeEngine::set_object`] go on at once.
    pub fn advance(&mut self, duration: Duration) -> Result<(), FakeError> {
        let duration_ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let end_ns = self.now_ns().saturating_add(duration_ns);

        self.run_all()?;
        while let Some(deadline_ns) = self.first_deadline_ns().filter(|first| *first <= end_ns) {
            self.move_clock(deadline_ns)?;
        }
        self.move_clock(end_ns)
    }

    /// Gives a promise a value, unless it has one. The functions that wait for it go on.
    pub fn resolve(&mut self, table: &str, key: &[u8], value: &[u8]) -> Result<(), FakeError> {
        self.objects.entry((table.to_owned(), key.to_vec())).or_insert_with(|| value.to_vec());
        self.run_all()
    }

    /// Cancels an instance that waits or is parked. If its function is declared to wait, or has noted an
    /// undo call, it is told so, and goes on. A delayed start never begins, and nor does a call that waits
    /// for its turn in a queue.
    pub fn cancel(&mut self, id: u128) -> Result<(), FakeError> {
        if self.delayed.extract_if(.., |(_, instance)| instance.id == id).count() > 0 {
            self.end(id, Ended::Failed(CANCELLED.to_vec()));
        }
        self.ask_to_cancel(id);
        self.run_all()
    }

    /// Notes that a root is cancelled, and runs nothing.
    pub(super) fn ask_to_cancel(&mut self, id: u128) {
        let is_repeated = self.cancelled.contains_key(&id);
        self.cancelled.entry(id).or_insert(false);
        let ends_now = match self.parked.get(&id) {
            Some(parked) if !parked.instance.hears_cancel(&parked.journal, &self.declared) => true,
            Some(parked) if is_repeated || parked.journal.is_parked_in_undo() => false,
            Some(_) => {
                self.hold(id, Holder::Busy);
                self.spawned.extend(self.parked.remove(&id));
                false
            }
            None => self.cancel_in_queue(id),
        };
        if ends_now {
            self.end(id, Ended::Failed(CANCELLED.to_vec()));
        } else if let Some(sleeper) = self.sleepers.iter().find(|it| it.instance.id == id) {
            self.pass_cancel_on(id, &sleeper.request.clone());
        }
    }

    /// Whether the function of a root has yet to be told of a cancel.
    fn is_to_be_told(&self, id: u128) -> bool {
        self.cancelled.get(&id) == Some(&false)
    }

    /// Passes the cancel of a root on to its children, the newest first, if it waits for one of them.
    fn pass_cancel_on(&mut self, id: u128, request: &[u8]) {
        if self.is_to_be_told(id)
            && Request::decode(request).is_ok_and(|it| is_join(&it.conditions))
        {
            let children = self.parents.iter().rev().filter(|(_, parent)| **parent == id);
            for child in children.map(|(child, _)| *child).collect::<Vec<_>>() {
                self.ask_to_cancel(child);
            }
        }
    }

    /// Ends a round, unless the function is told of a cancel there.
    pub(super) fn end_round(&mut self, attempt: &mut Attempt<'_>, input: Vec<u8>) -> OwnedOutcome {
        if !self.is_to_be_told(attempt.instance.id) {
            return attempt.end_early(AttemptEnd::NextRound(input));
        }
        self.cancelled.insert(attempt.instance.id, true);
        OwnedOutcome::Refused(Refusal::Cancelled, child::CANCELLED.to_owned())
    }

    /// The time of the virtual clock, in ns since 1970.
    pub(super) const fn now_ns(&self) -> u64 {
        TIME_AT_START_NS.saturating_add(self.steps).saturating_add(self.passed_ns)
    }

    pub(super) fn first_deadline_ns(&self) -> Option<u64> {
        let requests =
            self.sleepers.iter().filter_map(|sleeper| Request::decode(&sleeper.request).ok());
        let starts = self.delayed.iter().map(|(at_ns, _)| *at_ns);
        let deadlines = requests.filter_map(|request| request.deadline_ns);
        deadlines.chain(starts).chain(self.first_turn_ns()).min()
    }

    /// Moves the clock on to a time, and runs what can go on then.
    pub(super) fn move_clock(&mut self, to_ns: u64) -> Result<(), FakeError> {
        self.passed_ns += to_ns.saturating_sub(self.now_ns());
        self.run_all()
    }

    /// Runs the roots that can go on, until there are none.
    fn run_all(&mut self) -> Result<(), FakeError> {
        let before = self.operations;
        while let Some(Ready { instance, mut journal, attempts }) = self.next_to_run() {
            if self.operations - before > OPERATIONS_MAX {
                let given_up = std::mem::take(&mut self.spawned);
                for ready in given_up.into_iter().chain([Ready { instance, journal, attempts }]) {
                    self.hold(ready.instance.id, Holder::Parked);
                    self.parked.insert(ready.instance.id, ready);
                }
                return Err(FakeError::Endless);
            }
            let id = instance.id;
            let cancelled_with = Some(id);
            let caller = Caller { cancelled_with, limits: instance.limits, ..Caller::default() };
            let run = self.run(&instance, &mut journal, caller, attempts);
            if let Err(FakeError::Parked { .. }) = run {
                self.parked
                    .insert(id, Ready { journal: journal.clone(), ..instance.clone().into() });
            }
            match run.inspect_err(|_| self.hold(id, Holder::Parked))? {
                Run::Ended(ended) => self.end(id, ended),
                Run::Waits(request) => self.sleepers.push(Sleeper { instance, journal, request }),
                Run::NextRound(input) => {
                    self.cancelled.retain(|other, was_told| *other != id || !*was_told);
                    self.spawned
                        .push(Instance { input, round: instance.round + 1, ..instance }.into());
                }
                Run::Retries(attempts) => {
                    self.hold(id, Holder::Retries(Box::new(Ready { instance, journal, attempts })));
                }
            }
        }
        Ok(())
    }

    /// The root that runs next: one that was spawned, one whose turn has come, or one whose wait is over.
    fn next_to_run(&mut self) -> Option<Ready> {
        let now_ns = self.now_ns();
        let begun = self.delayed.extract_if(.., |(at_ns, _)| *at_ns <= now_ns);
        let (mut queued, free): (Vec<_>, Vec<_>) = begun.partition(|(_, it)| it.line.is_some());
        queued.sort_by_key(|(at_ns, _)| *at_ns);
        queued.into_iter().chain(free).for_each(|(_, instance)| self.enter(instance));

        self.spawned.pop().or_else(|| self.take_turn()).or_else(|| {
            let is_due = |sleeper: &Sleeper| {
                self.outcome_of(sleeper.instance.id, &sleeper.request).is_some()
            };
            let due = self.sleepers.iter().position(is_due)?;
            let Sleeper { instance, journal, .. } = self.sleepers.remove(due);
            Some(Ready { journal, ..instance.into() })
        })
    }

    /// Notes how a root has ended, also for its parent if it is a child.
    fn end(&mut self, id: u128, ended: Ended) {
        self.leave(id);
        self.parked.remove(&id);
        self.parents.remove(&id);
        if let Some(object) = self.objects.get_mut(&child_object(id)) {
            *object = match &ended {
                Ended::Returned(result) => child::encode_end(Status::Returned, result),
                Ended::Failed(error) => child::encode_end(Status::Failed, error),
            };
        }

        let ended = match ended {
            Ended::Failed(error) => Ended::Failed(match ErrorKind::split(&error) {
                (error, kind) if kind.is_in_doubt() => ErrorKind::InDoubt.mark(error.to_vec()),
                (error, _) => error.to_vec(),
            }),
            returned @ Ended::Returned(_) => returned,
        };
        self.results.insert(id, ended);
    }

    /// Lets no cancel reach an instance or its callees any more.
    pub(super) fn shield(&mut self, attempt: &mut Attempt<'_>) -> OwnedOutcome {
        (attempt.cancelled_with, attempt.inherited_limits) = (None, StepLimits::NONE);
        attempt.journal.is_undoing = true;
        self.cancelled.insert(attempt.instance.id, true);
        OwnedOutcome::Done
    }

    /// Whether a call of this function starts a child.
    pub(super) fn becomes_child(&self, function: &str) -> bool {
        let function = own_name(function);
        self.declared.waits(function) == Some(true) || self.declared.queue(function).is_some()
    }

    /// Answers the call of a function that waits, or is in a queue.
    pub(super) fn start_child(
        &mut self,
        attempt: &Attempt<'_>,
        function: &str,
        input: Vec<u8>,
    ) -> OwnedOutcome {
        let instance = self.new_root(function, input);
        let id = instance.id;
        self.objects.insert(child_object(id), child::RUNNING.to_vec());
        let (parent, limits) = (attempt.instance, attempt.next_limits.or(attempt.inherited_limits));
        if self.is_to_be_told(parent.id) {
            self.end(id, Ended::Failed(CANCELLED.to_vec()));
        } else {
            self.parents.insert(id, parent.id);
            self.enter(Instance {
                is_child: true,
                limits,
                above: parent.above_child(),
                ..instance
            });
        }
        OwnedOutcome::Instance(id)
    }

    /// Carries out a wait. If it has no outcome yet, the attempt ends.
    pub(super) fn wait_for(&mut self, attempt: &mut Attempt<'_>, request: Vec<u8>) -> OwnedOutcome {
        self.pass_cancel_on(attempt.instance.id, &request);
        let Some(outcome) = self.outcome_of(attempt.instance.id, &request) else {
            if !self.is_short_sleep(&request) {
                if attempt.journal.is_too_long() {
                    return Reason::journal_too_long().into();
                }
                attempt.journal.note_suspension();
            }
            return attempt.end_early(AttemptEnd::Waits(request));
        };
        if let OwnedOutcome::Refused(..) = outcome {
            self.cancelled.insert(attempt.instance.id, true);
        }
        outcome
    }

    /// Whether a cluster would leave the function in its worker for this wait, and so need no journal.
    fn is_short_sleep(&self, request: &[u8]) -> bool {
        let Ok(Request { conditions, deadline_ns: Some(until_ns), .. }) = Request::decode(request)
        else {
            return false;
        };
        conditions.is_empty() && until_ns.saturating_sub(self.now_ns()) < SHORT_SLEEP_NS
    }

    /// The outcome that the wait of an instance has now, if it has one.
    fn outcome_of(&self, id: u128, request: &[u8]) -> Option<OwnedOutcome> {
        let Request { conditions, deadline_ns, .. } = Request::decode(request).ok()?;
        let holds = |until: &Until<'_>| digest(self.object(until.table, until.key)) != until.seen;
        if self.is_to_be_told(id) {
            let ended = conditions.iter().find(|until| until.table == child::TABLE && holds(until));
            let kind = ended.and_then(|it| ErrorKind::of_child(self.object(it.table, it.key)?));
            if !is_join(&conditions) || kind.is_some_and(ErrorKind::is_cancelled) {
                return Some(OwnedOutcome::Refused(Refusal::Cancelled, tries::cancelled(false)));
            }
        }

        match (0..).zip(&conditions).find(|(_, until)| holds(until)) {
            Some((index, _)) => Some(OwnedOutcome::Value(vec![index])),
            None => (deadline_ns? <= self.now_ns()).then_some(OwnedOutcome::Absent),
        }
    }
}

impl Attempt<'_> {
    /// Ends the attempt before its function has ended. Returns the answer to the function.
    pub(super) fn end_early(&mut self, end: AttemptEnd) -> OwnedOutcome {
        (self.is_over, self.early_end) = (true, Some(end));
        OwnedOutcome::Ended(EndReason::Superseded)
    }
}

/// Whether a wait is for the end of a child.
fn is_join(conditions: &[Until<'_>]) -> bool {
    conditions.iter().any(|until| until.table == child::TABLE)
}

fn child_object(id: u128) -> Object {
    (child::TABLE.to_owned(), id.to_be_bytes().to_vec())
}
