//! Lets a call see all that was acknowledged before its request came, at any engine.
//!
//! The engine asks for the end of the log before it begins the root. That costs a round trip. Most functions
//! that write need none, because their first record shows that they have missed nothing (FR1 in the
//! protocols). So the roots of a function whose last calls were like that begin *unconfirmed*.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_client::LogError;
use halfmoon_protocol::{Mode, Stop};
use halfmoon_wire::{FunctionName, broken};

use super::Root;
use super::attempts::{has_init, settle};
use crate::base::hold::HoldEvent;
use crate::base::{Base, tail_lease};
use crate::calls::Calls;
use crate::calls::messages::{Consistency, Invoke, Wait};
use crate::calls::session::AttemptLost;

/// A function gains 1 with each call that needs no question, and loses this much with any other. A wrong
/// guess runs the function twice, and a right one only saves a round trip.
const LOSS: u8 = 8;
/// From this credit on, the roots of a function begin unconfirmed.
const CREDIT_MIN: u8 = 8;
/// So much credit outlasts one call that needs a question.
const CREDIT_MAX: u8 = CREDIT_MIN + LOSS;
/// A call that takes longer than this gains nothing from a round trip less, in ns.
const QUICK_NS: u64 = 1_000_000_000;

/// What is known of the position at which a root begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    /// The root has missed nothing, or it may.
    Confirmed,
    /// The same, and its first attempt shows whether it has needed the question.
    Asked,
    /// Its first attempt runs without one.
    Unconfirmed,
    /// That attempt is over, and has left no record.
    ToAsk,
}

/// The credit of each function that has any. Only a deployed function gets an entry.
#[derive(Default)]
pub(crate) struct Credits(RefCell<BTreeMap<FunctionName, u8>>);

impl Credits {
    fn note(&self, function: &FunctionName, has_needed_question: bool) {
        let mut all = self.0.borrow_mut();
        match (all.get_mut(function), has_needed_question) {
            (Some(credit), false) => *credit = (*credit + 1).min(CREDIT_MAX),
            (Some(credit), true) if *credit > LOSS => *credit -= LOSS,
            (Some(_), true) => drop(all.remove(function)),
            (None, false) => drop(all.insert(function.clone(), 1)),
            (None, true) => {}
        }
    }

    fn are_enough(&self, function: &FunctionName) -> bool {
        self.0.borrow().get(function).is_some_and(|credit| *credit >= CREDIT_MIN)
    }
}

/// Decides how the root of a request begins, and whether the end of the log is asked for first.
pub(super) fn choose(calls: &Calls, invoke: &Invoke) -> (Freshness, bool) {
    let (base, name) = (&calls.base, &invoke.function);
    if invoke.consistency == Consistency::Sequential || broken!(CallsReadOldData) {
        return (Freshness::Confirmed, false);
    }

    // All others may get an Init or a refusal before their function runs.
    let registry = base.registry.borrow();
    let function = registry.function(name, base.log.applied());
    let is_plain = function.is_some_and(|it| !it.spec.private && it.spec.queue.is_none())
        && registry.mode(name.namespace()) == Mode::Halfmoon
        && invoke.wait == Wait::Result
        && invoke.start_at_ns.is_none()
        && invoke.webhook.is_none();
    match is_plain {
        true if calls.credits.are_enough(name) => (Freshness::Unconfirmed, false),
        true => (Freshness::Asked, true),
        false => (Freshness::Confirmed, true),
    }
}

/// Notes how an attempt has ended. `lost` is `None` if it has reached the root's end.
pub(super) fn note_end(calls: &Calls, root: &Root, lost: Option<&AttemptLost>) {
    let (base, before) = (&calls.base, root.freshness.get());
    if !matches!(before, Freshness::Asked | Freshness::Unconfirmed) {
        return;
    }
    let must_ask = before == Freshness::Unconfirmed && lost.is_some() && !has_init(base, root);
    root.freshness.set(if must_ask { Freshness::ToAsk } else { Freshness::Confirmed });

    let has_needed_question = match lost {
        None => !root.tree.confirms_itself.get() || base.now_ns() - root.began_ns > QUICK_NS,
        Some(AttemptLost::Stop(Stop::RunLost)) if must_ask => true,
        Some(_) => return,
    };
    if let Some(function) = &*root.function.borrow() {
        calls.credits.note(function, has_needed_question);
    }
}

/// Notes that an attempt has not started.
pub(super) fn note_no_attempt(root: &Root) {
    root.freshness.update(|it| if it == Freshness::Unconfirmed { Freshness::ToAsk } else { it });
}

/// Moves a root to the end of the log, if it may have missed something and no attempt runs.
pub(super) async fn confirm(base: &Rc<Base>, root: &Root) -> Result<(), LogError> {
    root.tree.prune();
    if !root.tree.is_settled() {
        settle(base, root).await;
    }
    tail_lease::renew(base).await?;

    if root.freshness.replace(Freshness::Confirmed) == Freshness::ToAsk && !has_init(base, root) {
        root.horizon.set(base.log.applied());
        root.tree.note_hold(HoldEvent::NewHorizon(base.now_ns()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 1,000 calls run twice, if each `nth` needs a question.
    fn wrong_guesses(nth: usize) -> usize {
        let (credits, function) = (Credits::default(), FunctionName::unknown());
        let is_wrong = |call: &usize| {
            let (has_guessed, needs_question) =
                (credits.are_enough(&function), call.is_multiple_of(nth));
            credits.note(&function, needs_question);
            has_guessed && needs_question
        };
        (1..=1000).filter(is_wrong).count()
    }

    #[test]
    fn a_function_does_without_the_question_only_if_it_seldom_needs_one() {
        assert_eq!([1, 2, 8].map(wrong_guesses), [0; 3]);
        assert_eq!(wrong_guesses(100), 10);
    }
}
