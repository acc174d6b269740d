//! Checks suspended roots and their waits, record by record.
//!
//! - A root is suspended and woken in turn, and has no steps in between.
//! - A function is told the outcomes of its waits as the log has them.
//! - No wait times out before its deadline, or after its promise was resolved.
//! - A promise keeps its first value.
//! - A root that somebody has asked to cancel does not begin to wait, unless it has children. It is told
//!   only once.
//! - No root fails unless that is planned. One that fails unnoticed is listed.
//!
//! The run does not end before the wait table is empty. So a wake that is lost shows as a run without an end.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::payload::{Body, Entry, Launch, Object, Role, Status, Stored, Waited};
use halfmoon_wire::wait::{self, Due, State};
use halfmoon_wire::{InstanceId, RecordRef};

/// The watched table of promises. The key of a root's promise is the root's id.
pub(crate) const PROMISES: &str = "promises";

/// The function that may be told of a cancel at a side effect, and may move.
pub(crate) const SAGA: &str = "saga";
/// The function with rounds. A request that comes at the end of one is told in the next.
pub(crate) const LOOP: &str = "loop";
/// The error of a saga's callee, if the payment is given up.
pub(crate) const NOT_PAID: &str = "it is not paid";
/// The error of the only roots that are meant to fail.
pub(crate) const AS_PLANNED: &str = "it fails as planned";

// The rules, in the words in which a violation is reported.
const IN_TURN: &str = "a root is suspended and woken in turn";
const AS_LOGGED: &str = "a function is told the outcomes that the log has";
const NOT_EARLY: &str = "no timer fires early";
const PROMISE_WINS: &str = "no wait times out after its promise was resolved";
const FIRST_VALUE: &str = "a promise keeps its first value";
const FAILS_AS_PLANNED: &str = "only roots fail that are meant to, and those are listed";
const CANCEL_TOLD: &str = "a request to cancel is told once, at the next wait";

/// A broken rule, and what was found.
pub(crate) type Finding = (&'static str, String);

/// A wait, as its function has seen it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Told {
    pub(crate) outcome: Waited,
    pub(crate) deadline_ns: Option<u64>,
    /// The length of time that the deadline stands for, if it does.
    pub(crate) length_ns: Option<u64>,
    /// Whether the wait was for the root's promise.
    pub(crate) is_for_promise: bool,
}

/// What the log says about waits.
#[derive(Default)]
pub(crate) struct WaitLedger {
    /// The roots that have waited, or were suspended, and have not ended.
    roots: BTreeMap<InstanceId, Root>,
    /// The children that a parent has started after its cancel. They end with an error, and never run.
    cancelled_children: BTreeSet<InstanceId>,
    /// The values of the promises, by their roots.
    promises: BTreeMap<InstanceId, Stored>,
    /// The keys of the wait table, without the plans of schedules. These stay for ever.
    keys: BTreeSet<Vec<u8>>,
    /// The number of suspensions, by their reasons.
    suspensions: BTreeMap<State, u64>,
}

#[derive(Default)]
struct Root {
    /// Why the root is suspended, if it is.
    rest: Option<State>,
    /// Whether the log has a request to cancel the root at a wait.
    is_asked: bool,
    /// Whether the root may be told at a side effect, by a child, or in its next round.
    is_told_elsewhere: bool,
    /// Whether a version was chosen since the root was suspended. Such a choice has no effect.
    has_late_choice: bool,
    /// The true time at which the root was first suspended after its last wait, in ns.
    asleep_since_ns: Option<u64>,
    waits: Vec<Logged>,
}

/// A wait, as the log has it.
struct Logged {
    outcome: Waited,
    time_ns: u64,
    /// How much true time has passed since the root was first suspended at the wait, in ns.
    slept_ns: u64,
    was_resolved: bool,
}

impl Told {
    /// Appends waits to a reply, and then their number.
    pub(crate) fn append_all(all: &[Self], reply: &mut Vec<i64>) {
        for told in all {
            let deadline_ns = told.deadline_ns.unwrap_or(u64::MAX).cast_signed();
            let length_ns = told.length_ns.unwrap_or(u64::MAX).cast_signed();
            reply.extend([code(told.outcome), deadline_ns, length_ns, told.is_for_promise.into()]);
        }
        reply.push(all.len() as i64);
    }
}

const fn code(outcome: Waited) -> i64 {
    match outcome {
        Waited::Changed(_) => 0,
        Waited::TimedOut => 1,
        Waited::Cancelled => 2,
        Waited::TooLong => 3,
    }
}

impl Root {
    fn was_told(&self) -> bool {
        self.waits.iter().any(|logged| logged.outcome == Waited::Cancelled)
    }
}

impl WaitLedger {
    /// The number of keys in the wait table, without plans.
    pub(crate) fn keys(&self) -> usize {
        self.keys.len()
    }

    /// Whether a root is suspended at a wait.
    pub(crate) fn is_waiting(&self, root: InstanceId) -> bool {
        self.roots.get(&root).is_some_and(|root| root.rest == Some(State::Waiting))
    }

    /// Whether a root is suspended until a person resumes or cancels it.
    pub(crate) fn is_parked(&self, root: InstanceId) -> bool {
        self.roots.get(&root).is_some_and(|root| root.rest == Some(State::Parked))
    }

    pub(crate) fn has_late_choice(&self, root: InstanceId) -> bool {
        self.roots.get(&root).is_some_and(|root| root.has_late_choice)
    }

    /// Whether the promise of a root has a marker: it is resolved, and no engine has told the root yet.
    pub(crate) fn has_marker(&self, root: InstanceId) -> bool {
        let (table, key) = (format!("default/{PROMISES}"), root.0.to_le_bytes().to_vec());
        self.keys.contains(&*wait::marker(&Object { table: table.into(), key: key.into() }).key)
    }

    /// The roots that are listed as failed.
    pub(crate) fn failed(&self) -> impl Iterator<Item = InstanceId> {
        let all = self.keys.iter().filter_map(|key| Due::parse(key));
        all.filter(|due| due.queue.state == State::Failed).map(|due| due.root)
    }

    /// How often roots were suspended at waits, and how often after failed attempts.
    pub(crate) fn suspensions(&self) -> (u64, u64) {
        let of = |state| self.suspensions.get(&state).copied().unwrap_or(0);
        (of(State::Waiting), of(State::Retrying) + of(State::Parked))
    }

    /// The number that a root's promise has, if it is resolved.
    pub(crate) fn promise(&self, root: InstanceId) -> Option<i64> {
        let Stored::Inline(bytes) = self.promises.get(&root)? else { return None };
        super::functions::decode(bytes).first().copied()
    }

    /// Judges the next record of the log, which was ordered at the true time `true_ns`.
    pub(crate) fn judge(
        &mut self,
        record: &RecordRef<'_>,
        entry: &Entry,
        true_ns: u64,
    ) -> Result<(), Finding> {
        let id = entry.instance;
        let rest = self.note_writes(entry)?;
        let is_parent =
            entry.body.detached().is_some_and(|init| init.launch == Launch::ChildOf(id));
        if is_parent
            || entry.init.as_ref().is_some_and(|init| [SAGA, LOOP].contains(&init.function.name()))
        {
            self.roots.entry(id).or_default().is_told_elsewhere = true;
        }
        let cancelled = entry.body.detached().filter(|it| it.lineage.terms.role == Role::Cancelled);
        self.cancelled_children.extend(cancelled.map(|init| init.root));

        let is_suspended = self.roots.get(&id).is_some_and(|root| root.rest.is_some());
        if let Body::Resume { .. } = entry.body {
            self.roots.entry(id).or_default().has_late_choice = is_suspended;
            return Ok(());
        }
        // An engine that has yet to learn of the Suspend may announce itself as a rival, in vain.
        if is_suspended != entry.body.is_wake() && entry.body != Body::Rival {
            let what = entry.body.description();
            return Err((IN_TURN, format!("{id} has {what}; suspended: {is_suspended}")));
        }

        if let Body::Waited(outcome) = entry.body {
            let (root, was_resolved) =
                (self.roots.entry(id).or_default(), self.promises.contains_key(&id));
            if outcome == Waited::Cancelled && root.was_told() {
                return Err((CANCEL_TOLD, format!("{id} is told again")));
            }
            let slept_ns = true_ns - root.asleep_since_ns.take().unwrap_or(true_ns);
            root.waits.push(Logged { outcome, time_ns: record.time_ns(), slept_ns, was_resolved });
        } else if let Body::Finish { status: Status::Failed, result, .. } = &entry.body {
            let error = if let Stored::Inline(error) = result {
                String::from_utf8_lossy(error)
            } else {
                "".into()
            };
            let is_expected = self.cancelled_children.remove(&id) || error.starts_with(NOT_PAID);
            if !is_expected && (error != AS_PLANNED || rest != Some(State::Failed)) {
                return Err((FAILS_AS_PLANNED, format!("{id} fails, and is {rest:?}: {error}")));
            }
        } else if let Body::Finish { status: Status::Cancelled, .. } = entry.body {
            // The function has no reply in which it could list its waits.
            self.roots.remove(&id);
        } else if let Some(state) = rest {
            *self.suspensions.entry(state).or_default() += 1;
            let root = self.roots.entry(id).or_default();
            root.rest = rest;
            root.asleep_since_ns.get_or_insert(true_ns);
            if state == State::Waiting
                && root.is_asked
                && !root.was_told()
                && !root.is_told_elsewhere
            {
                return Err((CANCEL_TOLD, format!("{id} waits, and was not told")));
            }
        } else if entry.body.is_wake() {
            let root = self.roots.entry(id).or_default();
            (root.rest, root.has_late_choice) = (None, false);
        } else if entry.body == Body::Ask {
            self.roots.entry(id).or_default().is_asked = true;
        }
        Ok(())
    }

    /// Notes the writes to the wait table and to promises. Returns why the record suspends a root, if it
    /// does.
    fn note_writes(&mut self, entry: &Entry) -> Result<Option<State>, Finding> {
        let mut rest = None;
        for (object, value) in entry.writes() {
            if *object.table == *wait::TABLE && value.is_some() && object.key[0] != wait::SCHEDULE {
                rest = Due::parse(&object.key).map(|due| due.queue.state).or(rest);
                self.keys.insert(object.key.to_vec());
            } else if *object.table == *wait::TABLE {
                self.keys.remove(&*object.key);
            } else if object.table.ends_with(PROMISES)
                && let (Ok(key), Some(value)) = (object.key[..].try_into(), value)
            {
                let root = InstanceId(u128::from_le_bytes(key));
                if let Some(first) = self.promises.insert(root, value.clone()) {
                    return Err((FIRST_VALUE, format!("{root} has {first:?}, and gets {value:?}")));
                }
            }
        }
        Ok(rest)
    }

    /// Forgets what was asked of an earlier call with the same key.
    pub(crate) fn begin_run(&mut self, id: InstanceId) {
        self.roots.remove(&id);
    }

    /// Compares the waits at the end of a root's reply with the log.
    pub(crate) fn end_run(&mut self, id: InstanceId, reply: &[i64]) -> Result<(), Finding> {
        let logged = self.roots.remove(&id).unwrap_or_default().waits;
        if logged.is_empty() {
            return Ok(());
        }

        let differs =
            || (AS_LOGGED, format!("{id} has {} waits, and says {reply:?}", logged.len()));
        let (count, rest) = reply.split_last().ok_or_else(differs)?;
        let first = rest.len().checked_sub(4 * logged.len()).ok_or_else(differs)?;
        if *count != logged.len() as i64 {
            return Err(differs());
        }

        let (told, _) = rest[first..].as_chunks();
        for (&[outcome, deadline_ns, length_ns, is_for_promise], logged) in told.iter().zip(&logged)
        {
            let is_early = logged.time_ns < deadline_ns.cast_unsigned()
                && logged.slept_ns < length_ns.cast_unsigned();
            let has_timed_out = logged.outcome == Waited::TimedOut;
            if outcome != code(logged.outcome) {
                return Err(differs());
            } else if has_timed_out && is_early {
                let what = format!("{id} times out at {}, before {deadline_ns}", logged.time_ns);
                return Err((NOT_EARLY, what));
            } else if has_timed_out && logged.was_resolved && is_for_promise == 1 {
                return Err((PROMISE_WINS, format!("{id} times out")));
            }
        }
        Ok(())
    }
}
