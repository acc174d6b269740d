//! Counts how the calls of each function end, and tells people which functions fail.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_api::functions::FunctionCalls;
use halfmoon_wire::FunctionName;
use halfmoon_wire::wait::State;

use crate::base::trail::Requested;
use crate::calls::Calls;
use crate::calls::roots::Root;

/// A function's bad ends are forgotten after this time without another one, in ns.
const SHOWN_FOR_NS: u64 = 60_000_000_000;
/// A function fails if more than one of so many calls ends badly. The alert has the same limit.
const BAD_ONE_IN: u32 = 10;
/// So many errors make a problem. A single one is its caller's business, unless the call is given up.
const ERRORS_FROM: u32 = 10;
/// The counts of a function are halved at this number of ends, so that the latest ends weigh most.
const ENDS_MAX: u32 = 200;

/// How a call has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// With a result, an expected error or a cancel.
    Well,
    /// With another error of its function.
    Error,
    /// Its function has failed in each attempt.
    GivenUp,
    /// It was given up for a trouble that the status names by itself, such as a full disk.
    Hindered,
}

/// The deployed functions that have had a bad end lately, with their ends since then.
#[derive(Default)]
pub(crate) struct Failing(BTreeMap<FunctionName, Ends>);

#[derive(Default)]
struct Ends {
    all: u32,
    errors: u32,
    given_up: u32,
    /// When these are forgotten, in ns.
    until_ns: u64,
}

impl Failing {
    fn note(&mut self, function: &FunctionName, end: End, now_ns: u64) {
        let is_bad = matches!(end, End::Error | End::GivenUp);
        match self.0.get(function) {
            Some(ends) if now_ns < ends.until_ns => {}
            None if !is_bad => return,
            Some(_) | None => {
                self.0.retain(|_, ends| now_ns < ends.until_ns);
                self.0.extend(is_bad.then(|| (function.clone(), Ends::default())));
            }
        }

        let Some(ends) = self.0.get_mut(function) else { return };
        ends.all += 1;
        ends.errors += u32::from(end == End::Error);
        ends.given_up += u32::from(end == End::GivenUp);
        if is_bad {
            ends.until_ns = now_ns + SHOWN_FOR_NS;
        }
        if ends.all == ENDS_MAX {
            (ends.all, ends.errors, ends.given_up) =
                (ends.all / 2, ends.errors / 2, ends.given_up / 2);
        }
    }

    /// What is wrong with the calls of a function, if something is.
    fn trouble(&self, function: &FunctionName, now_ns: u64) -> Option<&'static str> {
        let ends = self.0.get(function).filter(|ends| now_ns < ends.until_ns)?;
        if (ends.errors + ends.given_up) * BAD_ONE_IN <= ends.all {
            None
        } else if ends.given_up > 0 {
            Some("fail, and are given up")
        } else {
            (ends.errors >= ERRORS_FROM).then_some("end with errors")
        }
    }
}

/// Counts the end of a root.
pub(crate) fn note_end(calls: &Calls, root: &Root, end: End) {
    let (base, function) = (&calls.base, root.function.borrow());
    let Some(function) = &*function else { return };

    // A root that has waited began long before its task here.
    let trail = root.tree.trail.borrow();
    let request = trail.request.as_ref().filter(|_| trail.is_eventful());
    let since_start_ns =
        request.and_then(Requested::started_ns).map(|ns| (base.clock_ns)().saturating_sub(ns));
    let took_ns = since_start_ns.unwrap_or(0).max(base.now_ns().saturating_sub(root.began_ns));

    base.metrics.functions().note_end(function, took_ns / 1000, end != End::Well);
    calls.failing.borrow_mut().note(function, end, base.now_ns());
}

/// The problems of functions that fail. All engines use the same words, so that a status has each once.
pub(crate) fn problems(calls: &Calls) -> BTreeMap<FunctionName, String> {
    let now_ns = calls.base.now_ns();
    let roots = calls.roots.borrow();
    let here = roots.values().filter(|root| root.keeps_failing(now_ns));
    let retried: BTreeSet<_> = here.filter_map(|root| root.function.borrow().clone()).collect();

    let (failing, admission) = (calls.failing.borrow(), calls.admission.borrow());
    let has_sleepers = calls.base.metrics.snapshot().suspended_retrying > 0;
    let problem = |name: &FunctionName| {
        if admission.streaks.is_failing(name, now_ns) {
            return Some(format!("attempts of {name} keep failing"));
        }
        let is_retried = retried.contains(name)
            || has_sleepers && calls.sleepers.count(State::Retrying, name) > 0;
        let trouble =
            failing.trouble(name, now_ns).or(is_retried.then_some("fail, and are tried again"))?;
        Some(format!("calls of {name} {trouble}"))
    };
    let registry = calls.base.registry.borrow();
    registry.functions().filter_map(|it| Some((it.name.clone(), problem(&it.name)?))).collect()
}

/// What this engine knows of the calls of a function. `problem` is from [`problems`].
pub(crate) fn describe(calls: &Calls, function: &str, problem: Option<String>) -> FunctionCalls {
    let counted = calls.base.metrics.functions().ends(function);
    let (ends, count) =
        (counted.unwrap_or_default(), |state| calls.sleepers.count(state, function));
    FunctionCalls {
        ended: ends.buckets.iter().sum(),
        errors: ends.errors,
        buckets: ends.buckets.to_vec(),
        partial: counted.is_none(),
        waiting: count(State::Waiting) + count(State::InLine),
        retrying: count(State::Retrying),
        parked: count(State::Parked),
        unnoticed: count(State::Failed),
        problems: problem.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    fn trouble_after(ends: &[(End, u32)], at_ns: u64) -> Option<&'static str> {
        let mut failing = Failing::default();
        for (end, times) in ends {
            (0..*times).for_each(|_| failing.note(&name("f"), *end, 0));
        }
        failing.trouble(&name("f"), at_ns)
    }

    #[test]
    fn a_function_fails_while_more_than_a_tenth_of_its_latest_calls_end_badly() {
        assert!(
            trouble_after(&[(End::Well, 1000), (End::GivenUp, 1), (End::Well, 8)], 0).is_some()
        );
        assert!(trouble_after(&[(End::GivenUp, 1), (End::Well, 9)], 0).is_none());
        assert!(trouble_after(&[(End::GivenUp, 100_000), (End::Well, 3 * ENDS_MAX)], 0).is_none());
        assert!(trouble_after(&[(End::GivenUp, 5)], SHOWN_FOR_NS).is_none());
        assert!(trouble_after(&[(End::Error, ERRORS_FROM - 1), (End::Hindered, 50)], 0).is_none());
        assert_eq!(trouble_after(&[(End::Error, ERRORS_FROM)], 0), Some("end with errors"));
    }
}
