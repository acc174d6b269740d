//! Functions that wait, and the virtual clock. No time passes unless a test says so.

use std::collections::BTreeSet;
use std::time::Duration;

use halfmoon_wire::payload::Status;
use halfmoon_wire::wait::{Request, Until, child, digest};

use super::{
    Attempt, Caller, Ended, FakeEngine, FakeError, Instance, Journal, Object, OwnedOutcome, Run,
    TIME_AT_START_NS,
};
use crate::message::{EndReason, Refusal};

/// An instance that waits.
#[derive(Clone)]
pub(super) struct Sleeper {
    pub(super) instance: Instance,
    pub(super) journal: Journal,
    /// The encoded [`Request`] of its wait.
    pub(super) request: Vec<u8>,
}

/// The functions that may wait, and the tables on which they may.
pub(super) struct MayWait {
    functions: BTreeSet<String>,
    tables: BTreeSet<String>,
}

impl FakeEngine {
    /// Declares which functions wait, and which tables are watched. Until then, all are.
    pub fn declare_waits(&mut self, functions: BTreeSet<String>, tables: BTreeSet<String>) {
        self.may_wait = Some(MayWait { functions, tables });
    }

    /// Runs a function, and everything that it starts, until each of them has ended or waits. Returns the id
    /// for [`FakeEngine::result`] and [`FakeEngine::cancel`].
    pub fn start(&mut self, function: &str, input: &[u8]) -> Result<u128, FakeError> {
        let id = self.next_instance();
        self.spawned.push(Instance { id, function: function.to_owned(), input: input.to_vec() });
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

            match self.run(&instance, &mut journal, Caller::Outside)? {
                Run::Ended(ended) => self.end(instance.id, ended),
                Run::Waits(request) => self.sleepers.push(Sleeper { instance, journal, request }),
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
        self.results.insert(id, ended);
    }

    pub(super) fn spawn_at(
        &mut self,
        function: String,
        input: Vec<u8>,
        at_ns: u64,
    ) -> OwnedOutcome {
        let id = self.next_instance();
        self.delayed.push((at_ns, Instance { id, function, input }));
        OwnedOutcome::Instance(id)
    }

    pub(super) fn is_declared_to_wait(&self, function: &str) -> bool {
        self.may_wait.as_ref().is_some_and(|may_wait| may_wait.functions.contains(function))
    }

    /// Answers the call of a function that waits.
    pub(super) fn start_child(
        &mut self,
        attempt: &Attempt<'_>,
        function: String,
        input: Vec<u8>,
    ) -> OwnedOutcome {
        if let Err(why) = self.check_wait(attempt, &Request::default().encode()) {
            return OwnedOutcome::Refused(
                Refusal::NotAllowed,
                format!("{function} waits, and {why}"),
            );
        }
        let id = self.next_instance();
        self.objects.insert(child_object(id), child::RUNNING.to_vec());
        self.spawned.push(Instance { id, function, input });
        OwnedOutcome::Instance(id)
    }

    /// Carries out a wait. If it has no outcome yet, the attempt ends.
    pub(super) fn wait_for(&mut self, attempt: &mut Attempt<'_>, request: Vec<u8>) -> OwnedOutcome {
        if let Err(why) = self.check_wait(attempt, &request) {
            return OwnedOutcome::Refused(Refusal::NotAllowed, why);
        }

        let Some(outcome) = self.outcome_of(attempt.instance.id, &request) else {
            (attempt.is_over, attempt.waits_for) = (true, Some(request));
            return OwnedOutcome::Ended(EndReason::Superseded);
        };
        if let Some(was_told) = self.cancelled.get_mut(&attempt.instance.id) {
            *was_told = true;
        }
        outcome
    }

    /// Refuses the waits that a cluster refuses.
    fn check_wait(&self, attempt: &Attempt<'_>, request: &[u8]) -> Result<(), String> {
        if !attempt.is_root || attempt.transaction.is_some() {
            return Err("only a root can wait, and not in a transaction".to_owned());
        }

        let request = Request::decode(request).map_err(|error| error.to_string())?;
        let Some(MayWait { functions, tables }) = &self.may_wait else { return Ok(()) };
        if !functions.contains(&attempt.instance.function) {
            return Err("this function is not declared to wait".to_owned());
        }
        match request
            .conditions
            .iter()
            .find(|until| !tables.contains(until.table) && until.table != child::TABLE)
        {
            Some(until) => Err(format!("table {:?} is not watched", until.table)),
            None => Ok(()),
        }
    }

    /// The outcome that the wait of an instance has now, if it has one.
    fn outcome_of(&self, id: u128, request: &[u8]) -> Option<OwnedOutcome> {
        if self.cancelled.get(&id) == Some(&false) {
            return Some(OwnedOutcome::Refused(
                Refusal::Cancelled,
                "the call is cancelled".to_owned(),
            ));
        }

        let Request { conditions, deadline_ns } = Request::decode(request).ok()?;
        let holds = |until: &Until<'_>| digest(self.object(until.table, until.key)) != until.seen;
        match (0..).zip(&conditions).find(|(_, until)| holds(until)) {
            Some((index, _)) => Some(OwnedOutcome::Value(vec![index])),
            None => (deadline_ns? <= self.now_ns()).then_some(OwnedOutcome::Absent),
        }
    }
}

fn child_object(id: u128) -> Object {
    (child::TABLE.to_owned(), id.to_be_bytes().to_vec())
}
