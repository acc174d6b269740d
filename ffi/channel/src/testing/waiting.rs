//! Functions that wait, and the virtual clock. No time passes unless a test says so.

use std::time::Duration;

use halfmoon_wire::limits::SHORT_SLEEP_NS;
use halfmoon_wire::payload::Status;
use halfmoon_wire::wait::{Request, Until, child, digest};

use super::refusals::{Reason, own_name};
use super::{
    Attempt, AttemptEnd, Caller, Ended, FakeEngine, FakeError, Instance, Journal, Object,
    OwnedOutcome, Run, TIME_AT_START_NS,
};
use crate::message::{EndReason, Refusal};
use crate::{ErrorKind, tries};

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
        let id = self.next_instance();
        let (function, input) = (function.to_owned(), input.to_vec());
        self.spawned.push(Instance { id, function, input, round: 0 });
        self.run_all().map(|()| id)
    }

    /// How an instance has ended that was started or spawned. `None` while it waits.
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

    /// Cancels an instance that waits. Its function is told so, and goes on. A delayed start never begins.
    pub fn cancel(&mut self, id: u128) -> Result<(), FakeError> {
        if self.delayed.extract_if(.., |(_, instance)| instance.id == id).count() > 0 {
            self.end(id, Ended::Failed(b"the call was cancelled".to_vec()));
        }
        self.cancelled.entry(id).or_insert(false);
        self.run_all()
    }

    /// The time of the virtual clock, in ns since 1970.
    pub(super) const fn now_ns(&self) -> u64 {
        TIME_AT_START_NS.saturating_add(self.steps).saturating_add(self.passed_ns)
    }

    pub(super) fn first_deadline_ns(&self) -> Option<u64> {
        let requests =
            self.sleepers.iter().filter_map(|sleeper| Request::decode(&sleeper.request).ok());
        let starts = self.delayed.iter().map(|(at_ns, _)| *at_ns);
        requests.filter_map(|request| request.deadline_ns).chain(starts).min()
    }

    /// Moves the clock on to a time, and runs what can go on then.
    pub(super) fn move_clock(&mut self, to_ns: u64) -> Result<(), FakeError> {
        self.passed_ns += to_ns.saturating_sub(self.now_ns());
        self.run_all()
    }

    /// Runs the instances that were spawned, and those whose waits are over, until there are none.
    fn run_all(&mut self) -> Result<(), FakeError> {
        loop {
            let now_ns = self.now_ns();
            let begun = self.delayed.extract_if(.., |(at_ns, _)| *at_ns <= now_ns);
            self.spawned.extend(begun.map(|(_, instance)| instance));

            let is_due = |sleeper: &Sleeper| {
                self.outcome_of(sleeper.instance.id, &sleeper.request).is_some()
            };
            let due = self.sleepers.iter().position(is_due);
            let (instance, mut journal) = match (self.spawned.pop(), due) {
                (Some(instance), _) => (instance, Journal::default()),
                (None, Some(index)) => {
                    let Sleeper { instance, journal, .. } = self.sleepers.remove(index);
                    (instance, journal)
                }
                (None, None) => return Ok(()),
            };

            let waits = self.declared.waits(&instance.function) != Some(false);
            let caller =
                Caller { cancelled_with: waits.then_some(instance.id), ..Caller::default() };
            match self.run(&instance, &mut journal, caller)? {
                Run::Ended(ended) => self.end(instance.id, ended),
                Run::Waits(request) => self.sleepers.push(Sleeper { instance, journal, request }),
                Run::NextRound(input) => {
                    self.cancelled.retain(|id, was_told| *id != instance.id || !*was_told);
                    self.spawned.push(Instance { input, round: instance.round + 1, ..instance });
                }
            }
        }
    }

    /// Notes how a root has ended, also for its parent if it is a child.
    fn end(&mut self, id: u128, ended: Ended) {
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
        attempt.cancelled_with = None;
        self.cancelled.insert(attempt.instance.id, true);
        OwnedOutcome::Done
    }

    /// Whether a call of this function starts a child.
    pub(super) fn becomes_child(&self, function: &str) -> bool {
        self.declared.waits(own_name(function)) == Some(true)
    }

    /// Answers the call of a function that waits.
    pub(super) fn start_child(&mut self, function: &str, input: Vec<u8>) -> OwnedOutcome {
        let instance = self.new_callee(function, input);
        let id = instance.id;
        self.objects.insert(child_object(id), child::RUNNING.to_vec());
        self.spawned.push(instance);
        OwnedOutcome::Instance(id)
    }

    /// Carries out a wait. If it has no outcome yet, the attempt ends.
    pub(super) fn wait_for(&mut self, attempt: &mut Attempt<'_>, request: Vec<u8>) -> OwnedOutcome {
        let Some(outcome) = self.outcome_of(attempt.instance.id, &request) else {
            if !self.is_short_sleep(&request) {
                if attempt.journal.is_too_long() {
                    return Reason::journal_too_long().into();
                }
                attempt.journal.note_suspension();
            }
            return attempt.end_early(AttemptEnd::Waits(request));
        };
        if let Some(was_told) = self.cancelled.get_mut(&attempt.instance.id) {
            *was_told = true;
        }
        outcome
    }

    /// Whether a cluster would leave the function in its worker for this wait, and so need no journal.
    fn is_short_sleep(&self, request: &[u8]) -> bool {
        let Ok(Request { conditions, deadline_ns: Some(until_ns) }) = Request::decode(request)
        else {
            return false;
        };
        conditions.is_empty() && until_ns.saturating_sub(self.now_ns()) < SHORT_SLEEP_NS
    }

    /// The outcome that the wait of an instance has now, if it has one.
    fn outcome_of(&self, id: u128, request: &[u8]) -> Option<OwnedOutcome> {
        if self.cancelled.get(&id) == Some(&false) {
            return Some(OwnedOutcome::Refused(Refusal::Cancelled, tries::cancelled(false)));
        }

        let Request { conditions, deadline_ns } = Request::decode(request).ok()?;
        let holds = |until: &Until<'_>| digest(self.object(until.table, until.key)) != until.seen;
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

fn child_object(id: u128) -> Object {
    (child::TABLE.to_owned(), id.to_be_bytes().to_vec())
}
