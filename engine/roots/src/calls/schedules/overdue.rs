//! The schedules whose planned time has passed without a run, for people and for metrics.

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_wire::{FunctionName, InstanceId};

/// It is a problem if a schedule is this late, in seconds.
const PROBLEM_FROM_S: u64 = 60;

/// The overdue schedules, by their functions.
#[derive(Default)]
pub(crate) struct Overdue(RefCell<BTreeMap<FunctionName, Cause>>);

/// Why a schedule has no run.
pub(super) enum Cause {
    /// The last run has not ended, and the next one is late by so many seconds.
    Blocked { by: InstanceId, late_s: u64 },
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

    /// The problems, in words. All engines use the same words, so that a status has each problem once.
    pub(crate) fn problems(&self) -> Vec<String> {
        let describe = |(function, cause): (&FunctionName, &Cause)| match cause {
            Cause::Blocked { by, late_s } => (*late_s >= PROBLEM_FROM_S).then(|| {
                format!(
                    "the schedule of {function} is blocked: its last run, call {by}, has not ended"
                )
            }),
            Cause::Unknown(why) => {
                Some(format!("the schedule of {function} is not followed: {why}"))
            }
        };
        self.0.borrow().iter().filter_map(describe).collect()
    }
}
