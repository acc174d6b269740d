//! Roots whose transactions compete for objects. A hot key delays and refuses only its own calls.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;

use halfmoon_host::sync::{Either, first_of};
use halfmoon_protocol::Object;
use halfmoon_wire::{FunctionName, Tag, broken};

use super::attempts::has_effects;
use super::life::Setback;
use super::overload::has_client;
use super::{Root, rest};
use crate::base::busy_objects::{ObjectWait, Standing, with_busy_object};
use crate::base::tree::Precedence;
use crate::calls::Calls;

/// A wait for a worker or a busy object that is this long, in ns, is more than a moment's rush.
const LONG_WAIT_NS: u64 = 50_000_000;
/// An object is busy in any case if so many calls wait for it. Async functions never lack a worker.
const WAITING_MAX: usize = 1024;
/// `status` names an object for which a call has waited this long, in ns, but no more than so many.
const SHOWN_AFTER_NS: u64 = 1_000_000_000;
const SHOWN_MAX: usize = 5;
/// It names a function of which a call has lost so many runs in a row. Grants end that after three or four.
const LOSSES_SHOWN: u32 = 10;

/// Waits for the commits that the open transactions of a lost attempt have followed. Returns whether one of
/// them has failed. The attempt has then seen what has never happened (PC7 in the protocols).
pub(super) async fn has_followed_in_vain(root: &Root) -> bool {
    for (_, commits) in root.tree.contention.followed.take() {
        if !broken!(FailureOfFollowerCounts) && !commits.settled().await {
            return true;
        }
    }
    false
}

/// Lets a root wait for a busy object, without a worker. Returns what follows.
pub(super) async fn wait_outside(calls: &Calls, root: &Root) -> Setback {
    let (base, tree) = (&calls.base, &root.tree);
    let may_be_refused = root.is_from_client && has_client(root, false) && !has_effects(base, root);
    let refusal = || {
        let function = root.function_name();
        Setback::QueueFull(format!(
            "more calls of {function} want one object than it can serve in time"
        ))
    };
    let (object, permits) = match &mut *tree.contention.standing.borrow_mut() {
        Standing::Outside { object, permits } => (Rc::clone(object), *permits),
        standing @ Standing::TooLate { .. } => {
            *standing = Standing::Unconcerned;
            tree.contention.deadline_ns.take();
            return if may_be_refused { refusal() } else { Setback::Waited };
        }
        Standing::Unconcerned | Standing::Admitted { .. } => return Setback::Waited,
    };
    let mut is_refused = may_be_refused
        && !calls.admission.borrow_mut().busy_crowds.admit(&object.tag(), base.now_ns());

    let (_wait, mut granted) = (ObjectWait::begin(&base.executor, tree, Rc::clone(&object)), None);
    let mut acquiring = pin!(base.busy_objects.acquire(object.tag(), permits));
    while !is_refused && !rest::is_cancelled(base, root) {
        if let Either::Left(permits) = first_of(acquiring.as_mut(), tree.requeue.notified()).await {
            granted = permits;
            super::check_is_wanted(calls, root.id);
            is_refused = tree.precedence.get() == Precedence::Refused;
            break;
        }
        is_refused = tree.precedence.get() == Precedence::Refused;
        rest::start_over_at_end(base, root);
    }

    let permits = granted.filter(|_| !is_refused);
    tree.contention.standing.replace(Standing::Admitted { object: object.tag(), permits });
    tree.precedence.take();
    if is_refused {
        return refusal();
    }
    rest::start_over_at_end(base, root);
    Setback::Waited
}

/// Finds the busy objects (B1), among the roots of a survey.
#[derive(Default)]
pub(super) struct Survey {
    /// The functions of which a call has waited long for a worker.
    without_worker: BTreeSet<FunctionName>,
    /// The number of calls that wait for each object on their workers, by their functions, and whether one of
    /// them has waited long.
    waiting: BTreeMap<(Tag, FunctionName), (usize, bool)>,
    busy: BTreeSet<Tag>,
}

impl Survey {
    pub(super) fn note(&mut self, root: &Root, now_ns: u64) {
        let tree = &root.tree;
        if tree
            .waits_for_worker_since_ns()
            .is_some_and(|since_ns| now_ns - since_ns >= LONG_WAIT_NS)
        {
            self.without_worker.insert(root.function_name());
        }
        let Some(object) = tree.contention.awaited() else { return };
        let is_long = tree.present_reservation_wait_ns(now_ns) >= LONG_WAIT_NS;
        if !tree.contention.is_outside() {
            let (calls, has_long) =
                self.waiting.entry((object.tag(), root.function_name())).or_default();
            (*calls, *has_long) = (*calls + 1, *has_long || is_long);
        } else if is_long {
            self.busy.insert(object.tag());
        }
    }

    pub(super) fn busy_objects(mut self) -> BTreeSet<Tag> {
        for ((object, function), (calls, has_long)) in self.waiting {
            if calls >= WAITING_MAX
                || calls > 1 && has_long && self.without_worker.contains(&function)
            {
                self.busy.insert(object);
            }
        }
        self.busy
    }
}

/// A problem for each function of which a call keeps losing.
pub(crate) fn losing_problems(calls: &Calls) -> Vec<String> {
    let (roots, me) = (calls.roots.borrow(), calls.base.me.engine);
    let losing = roots.values().filter(|root| root.tree.contention.losses.get() >= LOSSES_SHOWN);
    let functions = BTreeSet::from_iter(losing.map(|root| root.function_name()));
    let describe = |function| {
        format!(
            "engine {me} has calls of {function} whose transactions keep losing to other writers"
        )
    };
    functions.into_iter().take(SHOWN_MAX).map(describe).collect()
}

/// A problem for each object for which calls wait long. Those with the most calls come first.
pub(crate) fn busy_object_problems(calls: &Calls) -> Vec<String> {
    let (now_ns, mut all) = (calls.base.now_ns(), BTreeMap::<Rc<Object>, (usize, u64)>::new());
    for tree in calls.roots.borrow().values().map(|root| &root.tree) {
        if let Some(object) = tree.contention.awaited() {
            let (waiting, longest_ns) = all.entry(object).or_default();
            (*waiting, *longest_ns) =
                (*waiting + 1, tree.present_reservation_wait_ns(now_ns).max(*longest_ns));
        }
    }

    let mut long: Vec<_> = all.into_iter().filter(|(_, (_, ns))| *ns >= SHOWN_AFTER_NS).collect();
    long.sort_by_key(|(_, (waiting, _))| std::cmp::Reverse(*waiting));
    let describe = |(object, (waiting, longest_ns)): (Rc<Object>, (usize, u64))| {
        let (me, longest_s) = (calls.base.me.engine, longest_ns / 1_000_000_000);
        with_busy_object(
            &format!(
                "engine {me} has calls that wait for one object ({waiting}), for up to {longest_s} s"
            ),
            &object,
        )
    };
    long.into_iter().take(SHOWN_MAX).map(describe).collect()
}
