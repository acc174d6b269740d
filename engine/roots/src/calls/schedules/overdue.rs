//! The schedules whose planned time has passed without a run, for people and for metrics.

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_wire::{FunctionName, InstanceId};

/// It is a problem if a schedule is this late, in ns.
const PROBLEM_FROM_NS: u64 = 60_000_000_000;

/// The overdue schedules, by their functions.
#[derive(Default)]
pub(crate) struct Overdue(RefCell<BTreeMap<FunctionName, Cause>>);

/// Why a time has no run yet.
#[derive(Clone)]
pub(super) enum Cause {
    /// It has come this many ns ago, and gets its run now.
    Behind(u64),
    /// The same, but it has waited for the end of the run `by` from `since_ns` until `now_ns`.
    Blocked { by: InstanceId, late_ns: u64, since_ns: u64, now_ns: u64 },
    /// The cluster's time has just stepped forward, and may be wrong.
    Step,
    /// This engine cannot tell the times, for this reason.
    Unknown(String),
}

impl Overdue {
    /// Notes why a function's schedule has no run, or that it is on time.
    pub(super) fn note(&self, function: &FunctionName, cause: Option<Cause>) {
        match cause {
            Some(cause) => self.0.borrow_mut().insert(function.clone(), cause),
            None => self.0.borrow_mut().remove(function),
        };
    }

    /// Notes that the time `due_ns` waits for the end of a run. Returns for how long it has done so, in ns.
    pub(super) fn note_blocked(
        &self,
        function: &FunctionName,
        by: InstanceId,
        due_ns: u64,
        now_ns: u64,
    ) -> u64 {
        let since_ns = match self.0.borrow().get(function) {
            Some(Cause::Blocked { by: known, since_ns, .. }) if *known == by => *since_ns,
            Some(_) => now_ns,
            None => due_ns,
        };
        let (since_ns, late_ns) = (since_ns.min(now_ns), now_ns - due_ns);
        self.note(function, Some(Cause::Blocked { by, late_ns, since_ns, now_ns }));
        now_ns - since_ns
    }

    /// The problems, in words. All engines use the same words, so that a status has each problem once.
    pub(crate) fn problems(&self) -> Vec<String> {
        let describe = |(function, cause): (&FunctionName, &Cause)| {
            let what = match cause {
                Cause::Blocked { by, since_ns, now_ns, .. }
                    if now_ns - since_ns >= PROBLEM_FROM_NS =>
                {
                    format!("is blocked: its last run, call {by}, has not ended")
                }
                Cause::Behind(late_ns) | Cause::Blocked { late_ns, .. } => {
                    let what = "is behind: the times that it has missed run one after the other";
                    (*late_ns >= PROBLEM_FROM_NS).then_some(what)?.to_owned()
                }
                Cause::Step => {
                    "is behind: the cluster's time has stepped forward. The times in between run \
                                in ten minutes, unless the clocks are set back"
                        .to_owned()
                }
                Cause::Unknown(why) => format!("is not followed: {why}"),
            };
            Some(format!("the schedule of {function} {what}"))
        };
        self.0.borrow().iter().filter_map(describe).collect()
    }
}
