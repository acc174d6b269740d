//! The *retry budget* of each function. While a service is away, many roots may be due all the time, only to
//! fail again. They must not take the engine from other functions. So each wake of such a root costs a token.
//! Tokens come slowly by themselves, and quickly once the woken roots get further. Nothing here waits, or
//! knows the engine.

use std::collections::BTreeMap;

use halfmoon_wire::wait::{Due, Queue, State};
use halfmoon_wire::{InstanceId, broken};

/// The time in which a budget gets one token by itself, in ns.
const TOKEN_EVERY_NS: u64 = 62_500_000;
/// The most tokens that a budget gets by itself.
const IDLE_TOKENS: usize = 64;
/// The most tokens of a budget.
const TOKENS_MAX: usize = 1024;
/// The tokens for a woken root that gets further. With more than one, the rate of wakes grows.
const REWARD: usize = 2;

/// The budgets of all functions, by their queues of retrying roots.
#[derive(Default)]
pub(crate) struct Budgets {
    all: BTreeMap<Queue, Budget>,
    /// The roots for which a token was spent, until their next run has ended.
    tried: BTreeMap<InstanceId, Queue>,
}

struct Budget {
    tokens: usize,
    /// The time up to which the tokens have come, in ns.
    filled_ns: u64,
}

impl Budgets {
    /// How many roots of a queue may be woken now.
    pub(crate) fn allowance(&mut self, queue: Queue, now_ns: u64) -> usize {
        if queue.state != State::Retrying {
            return usize::MAX;
        }

        let full = Budget { tokens: IDLE_TOKENS, filled_ns: now_ns };
        let budget = self.all.entry(queue).or_insert(full);
        let new = now_ns.saturating_sub(budget.filled_ns) / TOKEN_EVERY_NS;
        budget.filled_ns += new * TOKEN_EVERY_NS;
        let refilled = budget.tokens.saturating_add(new as usize).min(IDLE_TOKENS);
        budget.tokens = budget.tokens.max(refilled);
        budget.tokens
    }

    /// Whether the roots of a queue are late on purpose.
    pub(crate) fn holds_back(&self, queue: Queue) -> bool {
        self.all.get(&queue).is_some_and(|budget| budget.tokens < IDLE_TOKENS / 2)
    }

    /// Notes that the engine begins to wake a root.
    pub(crate) fn spend(&mut self, due: Due) {
        if let Some(budget) = self.all.get_mut(&due.queue) {
            budget.tokens = budget.tokens.saturating_sub(1);
            self.tried.insert(due.root, due.queue);
        }
    }

    /// Notes that a root has finished, or was suspended in the state `asleep`.
    pub(crate) fn note_end_of_run(&mut self, root: InstanceId, asleep: Option<State>) {
        if let Some(queue) = self.tried.remove(&root)
            && (asleep != Some(State::Retrying) || broken!(FailureRewarded))
            && let Some(budget) = self.all.get_mut(&queue)
        {
            budget.tokens = (budget.tokens + REWARD).min(TOKENS_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::NodeId;
    use halfmoon_wire::broken::assert_found;

    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    /// Wakes as many roots as the budget allows. Their runs end in this state. Returns their number.
    fn round(budgets: &mut Budgets, queue: Queue, now_ns: u64, asleep: Option<State>) -> usize {
        let allowed = budgets.allowance(queue, now_ns);
        let roots = (0..allowed as u128).map(InstanceId);
        for root in roots.clone() {
            budgets.spend(Due { queue, at_ns: 0, root, engine: NodeId(1) });
        }
        roots.for_each(|root| budgets.note_end_of_run(root, asleep));
        allowed
    }

    #[test]
    fn roots_that_keep_failing_are_woken_slowly_and_ever_faster_once_they_get_further() {
        let (mut budgets, queue) = (Budgets::default(), Queue::of(State::Retrying, "f"));
        let failing =
            [0, 1, 2].map(|s| round(&mut budgets, queue, s * SECOND_NS, Some(queue.state)));
        assert_eq!(failing, [IDLE_TOKENS, 16, 16]);
        assert!(budgets.holds_back(queue));
        assert_eq!(budgets.allowance(Queue::of(State::Retrying, "other"), 0), IDLE_TOKENS);
        assert_eq!(budgets.allowance(Queue::of(State::Waiting, "f"), 0), usize::MAX);

        let ends = [None, Some(State::Waiting), None, None, None, None, None, None];
        let recovering = ends.map(|asleep| round(&mut budgets, queue, 3 * SECOND_NS, asleep));
        assert_eq!(recovering, [16, 32, 64, 128, 256, 512, TOKENS_MAX, TOKENS_MAX]);
        assert!(!budgets.holds_back(queue) && budgets.tried.is_empty());
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test = roots_that_keep_failing_are_woken_slowly_and_ever_faster_once_they_get_further;
        assert_found(&[("FailureRewarded", test)]);
    }
}
