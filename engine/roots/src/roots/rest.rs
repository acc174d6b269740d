//! The time between the attempts of a root. A root that has failed *rests*: it waits for its next attempt,
//! longer after each failure. If it fails too often, it is parked: it rests until a person resumes or cancels
//! it.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_protocol::root;
use halfmoon_wire::{SeqNum, tag};
use tokio::sync::oneshot;

use super::Root;
use super::attempts::{Tally, has_effects, settle};
use super::limits::{Limits, Verdict};
use crate::command::{Choice, Invoked, Resumed, Wait};
use crate::engine::Engine;
use crate::names::{DEFAULT_NAMESPACE, FunctionName};
use crate::ops::EngineOps;
use crate::sync::first_of;
use crate::tail_lease;
use crate::tree::Tree;

/// How long a caller waits for a root whose attempts keep failing, in ns. After that, the caller is told of
/// the failures. Replacing a dead worker or restarting a node takes less time, and a person can still wait
/// that long.
pub(super) const CALLER_TIMEOUT_NS: u64 = 5_000_000_000;
/// A root whose next attempt is farther off than this, in ns, frees its seat.
const LONG_REST_NS: u64 = 1_000_000_000;
/// How often a resting root checks whether the log has a request to cancel it, in ns. Another engine may have
/// logged the request, and then failed to tell this one.
const CHECK_EVERY_NS: u64 = 10_000_000_000;
/// How long a resting root may *hold* the log at one position, in ns: the log cannot be trimmed beyond the
/// root's horizon. After that, the root's last checkpoint is moved to the end of the log. This time is longer
/// than for running roots, because an engine may have very many resting ones.
const HOLD_RESTING_MAX_NS: u64 = 600_000_000_000;
/// How long an attempt under way may take to notice that its root is cancelled, in ns. After that, its worker
/// is killed.
const CANCEL_WITHIN_NS: u64 = 5_000_000_000;

/// Why an attempt failed.
pub(super) struct Failure {
    pub(super) error: String,
    /// The pause that the function asks for, in ns.
    pub(super) after_ns: Option<u64>,
}

impl From<String> for Failure {
    fn from(error: String) -> Self {
        Self { error, after_ns: None }
    }
}

/// How a root that has failed is tried again. If it fails until a limit is reached, it is parked.
#[derive(Clone, Debug)]
pub(super) struct RetryPlan {
    /// Why the last attempt failed.
    pub(super) error: String,
    /// When the next attempt comes, in ns; `None` if it is under way.
    pub(super) next_ns: Option<u64>,
    /// When the time limit for retries is reached, in ns; `None` if only the number of attempts is limited.
    pub(super) end_ns: Option<u64>,
    /// Whether the root is parked if the next attempt fails.
    pub(super) is_last: bool,
}

/// Waits after a failed attempt until the next one is due. Returns false if there is to be none.
pub(super) async fn wait_after_failure(
    engine: &Rc<Engine>,
    root: &Root,
    tally: &mut Tally,
    failure: Failure,
) -> bool {
    let Failure { error, after_ns } = failure;
    let (now_ns, limits) = (engine.executor.now_ns(), limits_of(engine, root));
    let verdict = tally.failures.note(now_ns, after_ns, limits, engine.random.draw());
    tracing::info!(root = %root.id, failures = tally.failures.count(), error, "an attempt failed");
    root.last_trouble.replace(Some(error.clone()));

    let failures = &tally.failures;
    let plan_for = |next_ns| RetryPlan {
        error: error.clone(),
        next_ns: Some(next_ns),
        end_ns: failures.end_ns(limits),
        is_last: failures.is_last(next_ns, limits),
    };

    // The next attempt comes soon, so the callers get no answer yet.
    if let Verdict::Again(at_ns) = verdict
        && failures.duration_until(at_ns) <= CALLER_TIMEOUT_NS
    {
        root.retry_plan.replace(Some(plan_for(at_ns)));
        pause(engine, root, tally, at_ns).await;
        return true;
    }

    settle(engine, root).await;
    // Another engine has ended the root meanwhile. The next attempt finds its result.
    if root.has_finish.get() {
        *tally = Tally::default();
        return true;
    }

    // If the root has no effects, the client can safely send its request again. So such a root is given up
    // now. If its function declares a number of attempts, it is given up only when a limit is reached.
    let has_effects = has_effects(engine, root);
    let goes_on = has_effects || limits.counts_attempts();
    match verdict {
        Verdict::Again(at_ns) if goes_on => {
            root.retry_plan.replace(Some(plan_for(at_ns)));
            if let Some(retry) = root.retry(engine.executor.now_ns()) {
                root.answer(&Invoked::Retrying(retry));
                // This answer is not final, so callers that come later must not get it.
                root.answered.replace(None);
            }
            pause(engine, root, tally, at_ns).await;
            true
        }
        Verdict::Over if has_effects => {
            park(engine, root, &error).await;
            *tally = Tally::default();
            true
        }
        Verdict::Again(_) | Verdict::Over => {
            root.answer(&Invoked::GaveUp { error });
            false
        }
    }
}

/// Waits until the next attempt is due at `at_ns`, or the root is resumed.
async fn pause(engine: &Rc<Engine>, root: &Root, tally: &mut Tally, at_ns: u64) {
    let is_long = at_ns > engine.executor.now_ns() + LONG_REST_NS;
    if is_long {
        engine.free_seat(root);
    }
    rest(engine, root, Some(at_ns)).await;
    if is_long {
        engine.take_seat(root);
    }

    if let Some(plan) = &mut *root.retry_plan.borrow_mut() {
        plan.next_ns = None;
    }
    if root.was_resumed.take() {
        *tally = Tally::default();
    }
}

/// Parks a root. Returns when it is resumed or cancelled.
pub(super) async fn park(engine: &Rc<Engine>, root: &Root, error: &str) {
    tracing::error!(root = %root.id, error, "parked; `halfmoon invocations resume {}`", root.id);
    root.retry_plan.take();
    root.parked.replace(Some(error.to_owned()));
    engine.note_parked(root);
    root.answer(&Invoked::Parked { error: error.to_owned() });
    root.answered.replace(None);

    rest(engine, root, None).await;

    engine.metrics.parked.fetch_sub(1, Ordering::Relaxed);
    root.parked.take();
    root.was_resumed.take();
    engine.take_seat(root);
}

/// Waits until the given time, if there is one. The wait also ends if the root is resumed or cancelled,
/// or if another engine has ended it.
async fn rest(engine: &Rc<Engine>, root: &Root, until_ns: Option<u64>) {
    root.is_resting.set(true);
    let mut last_try_ns = 0;

    while root.is_resting.get() && !is_cancelled(engine, root) {
        let now_ns = engine.executor.now_ns();
        if until_ns.is_some_and(|until| until <= now_ns) {
            break;
        }

        // `raise_horizon` may fail to move the horizon. `last_try_ns` keeps it from being tried again at
        // once.
        let since_ns = root.tree.held_since_ns().max(last_try_ns);
        if now_ns.saturating_sub(since_ns) >= HOLD_RESTING_MAX_NS {
            last_try_ns = now_ns;
            raise_horizon(engine, root).await;
            continue;
        }

        let check_ns = now_ns + CHECK_EVERY_NS;
        let wake_ns = until_ns.map_or(check_ns, |until| until.min(check_ns));
        first_of(root.wake.notified(), engine.executor.sleep_until(wake_ns)).await;
    }

    root.is_resting.set(false);
}

/// Tries to move a resting root to the end of the log, so that more of the log can be trimmed. A root without
/// effects starts over there. Any other root gets a copy of its last checkpoint there.
async fn raise_horizon(engine: &Rc<Engine>, root: &Root) {
    root.tree.prune();
    if root.tree.is_settled() && !has_effects(engine, root) {
        root.horizon.set(engine.log.applied());
        root.tree.note_new_horizon(engine.executor.now_ns());
        return;
    }

    let ops = EngineOps::new(Rc::clone(engine), Rc::clone(&root.tree));
    match root::renew(ops, root.id).await {
        Ok(true) => {}
        Ok(false) => tracing::info!(root = %root.id, "a resting invocation holds the log back"),
        Err(error) => {
            tracing::info!(root = %root.id, %error, "a resting invocation holds the log back")
        }
    }
}

/// Whether the log has a request to cancel the root.
pub(super) fn is_cancelled(engine: &Engine, root: &Root) -> bool {
    engine.log.tag_len(tag::cancel(root.id)) > 0
}

/// Returns once the root is cancelled and an attempt under way has had time to notice that.
pub(super) async fn wait_for_forced_cancel(engine: &Engine, root: &Root) {
    root.cancel.notified().await;
    engine.executor.sleep(CANCEL_WITHIN_NS).await;
}

/// The limits that the root's function declares now.
fn limits_of(engine: &Engine, root: &Root) -> Limits {
    let function = root.function.borrow();
    let name = function.as_ref().and_then(|name| FunctionName::parse(name, DEFAULT_NAMESPACE).ok());
    let registry = engine.registry.borrow();
    let function = name.and_then(|name| registry.function(&name, SeqNum::MAX));
    Limits::of(function.map(|function| &function.spec))
}

impl Root {
    /// Notes that the log has a request to cancel the root. The receiver gets the answer with the root's end.
    pub(crate) fn note_cancel(&self) -> oneshot::Receiver<Invoked> {
        let (reply, end) = oneshot::channel();
        self.wait(Wait::Result, reply);
        self.cancel.notify();
        self.end_rest();
        end
    }
}

/// Makes the next attempt of a root start now. `choice` is the version that the attempt runs. The default is
/// the version that is deployed now.
pub(crate) async fn resume(engine: &Rc<Engine>, root: &Root, choice: Option<Choice>) -> Resumed {
    if root.parked.borrow().is_none() && root.retry_plan.borrow().is_none() {
        return Resumed::Runs;
    }
    // Deployments that went through another engine a moment ago count, too.
    if let Err(error) = tail_lease::renew(engine).await {
        return Resumed::Unavailable(error.to_string());
    }

    // The last attempt failed with the deployments that it saw. A later deployment may have fixed the cause.
    let choice = choice.unwrap_or(Choice::Current);
    let changes_version = match choice {
        Choice::Current => engine.last_deployment.get() > root.declared_at.get(),
        Choice::Recorded => root.is_version_chosen.get(),
    };
    if changes_version {
        // The choice goes into the log, so that an engine that takes the root over runs the same version.
        let ops = EngineOps::new(Rc::clone(engine), Rc::new(Tree::default()));
        let is_current = choice == Choice::Current;
        if let Err(stop) = root::choose_version(&ops, root.id, is_current).await {
            return Resumed::Unavailable(stop.to_string());
        }
    }

    root.was_resumed.set(true);
    root.end_rest();
    Resumed::Yes
}
