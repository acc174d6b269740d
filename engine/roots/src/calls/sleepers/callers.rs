//! Clients that wait for the result of a root which was suspended. They wait here, so that they do not hold
//! the log. Any engine may end the root, and the log tells of it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_wire::InstanceId;
use tokio::sync::oneshot;

use crate::calls::Calls;
use crate::calls::messages::{Invoked, RootStatus};
use crate::calls::requests::{counted, status_of_root};
use crate::calls::roots::life::CALLER_TIMEOUT_NS;

/// The most clients that wait. Others are told at once that their roots go on.
const CALLERS_MAX: usize = 64 * 1024;

/// The clients that wait.
#[derive(Default)]
pub(crate) struct Callers {
    by_root: BTreeMap<InstanceId, Vec<oneshot::Sender<Invoked>>>,
    count: usize,
    /// The roots whose state has to be looked up.
    to_look_up: BTreeSet<InstanceId>,
    /// Those of them whose run has ended while their clients waited.
    have_run: BTreeSet<InstanceId>,
}

impl Callers {
    /// Notes that a root has ended, or was suspended. Returns whether clients wait for it.
    pub(super) fn note_end_of_run(&mut self, root: InstanceId) -> bool {
        let has_callers = self.by_root.contains_key(&root);
        if has_callers {
            self.to_look_up.insert(root);
            self.have_run.insert(root);
        }
        has_callers
    }

    /// Whether a client waits for the end of a root.
    pub(crate) fn wait_for(&self, root: InstanceId) -> bool {
        self.by_root
            .get(&root)
            .is_some_and(|callers| callers.iter().any(|caller| !caller.is_closed()))
    }

    /// Forgets the clients that do not wait any more.
    pub(super) fn prune(&mut self) {
        self.by_root.retain(|_, callers| {
            callers.retain(|caller| !caller.is_closed());
            !callers.is_empty()
        });
        self.count = self.by_root.values().map(Vec::len).sum();
    }

    fn answer(&mut self, root: InstanceId, answer: &Invoked) {
        for caller in self.by_root.remove(&root).unwrap_or_default() {
            self.count -= 1;
            caller.send(answer.clone()).ok();
        }
    }
}

/// Lets a client wait for the end of a root that is suspended, or was a moment ago.
pub(crate) fn keep_caller(calls: &Calls, root: InstanceId, caller: oneshot::Sender<Invoked>) {
    let mut callers = calls.sleepers.callers.borrow_mut();
    if callers.count >= CALLERS_MAX {
        caller.send(Invoked::Running).ok();
        return;
    }

    callers.count += 1;
    callers.by_root.entry(root).or_default().push(caller);
    callers.to_look_up.insert(root);
    calls.sleepers.changed.notify();
}

/// Starts to answer the clients whose roots may have changed.
pub(super) fn tell(calls: &Rc<Calls>) {
    let callers = &calls.sleepers.callers;
    let roots = std::mem::take(&mut callers.borrow_mut().to_look_up);
    for root in roots {
        let has_run = callers.borrow_mut().have_run.remove(&root);
        if calls.base.executor.spawn(tell_of(Rc::clone(calls), root, has_run)).is_err() {
            callers.borrow_mut().answer(root, &Invoked::Running);
        }
    }
}

async fn tell_of(calls: Rc<Calls>, root: InstanceId, has_run: bool) {
    let is_far = |in_ms: u64| in_ms > CALLER_TIMEOUT_NS / 1_000_000;
    let answer = match counted(&calls.base, status_of_root(&calls, root).await) {
        RootStatus::Ended { ended, cursor } => Invoked::found(ended, cursor),
        RootStatus::Parked { error, .. } => Invoked::Parked { error },
        RootStatus::Retrying(retry) if has_run || retry.next_in_ms.is_some_and(is_far) => {
            Invoked::Retrying(retry)
        }
        RootStatus::Unknown | RootStatus::Unavailable(_) => Invoked::Running,
        RootStatus::Running { .. }
        | RootStatus::Waiting { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Elsewhere { .. } => return,
    };
    calls.sleepers.callers.borrow_mut().answer(root, &answer);
}
