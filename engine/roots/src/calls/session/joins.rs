//! A parent waits a moment in its worker for a child, before it is suspended. Many children end at once, and
//! a suspension costs several records and a replay. Nothing depends on this wait but the time of a call.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_host::sync::Notify;
use halfmoon_protocol::wait::Wait;
use halfmoon_wire::limits::SHORT_SLEEP_NS;
use halfmoon_wire::{FunctionName, InstanceId, tag, wait};

use super::Session;
use super::watch::Doing;

/// The longest wait in a worker, in ns.
const STAY_MAX_NS: u64 = SHORT_SLEEP_NS;
/// The time between two looks for a request to cancel the parent, in ns.
const LOOK_EVERY_NS: u64 = 5_000_000;
/// If a wait was in vain, the function's calls are suspended at once for this long, in ns. So parents keep
/// their workers from others, such as their own children, for a fiftieth of the time at most.
const IMPATIENT_FOR_NS: u64 = 50 * STAY_MAX_NS;

/// The parents that wait in their workers.
#[derive(Default)]
pub(crate) struct Joins {
    /// Tells the parent of each child. The workers bound their number.
    by_child: RefCell<BTreeMap<InstanceId, Rc<Notify>>>,
    /// Until when each function does not wait, in ns. Only a deployed function gets an entry.
    impatient: RefCell<BTreeMap<FunctionName, u64>>,
}

/// Has a parent told of its children, until this is dropped.
struct Join<'a> {
    joins: &'a Joins,
    children: &'a [InstanceId],
    changed: Rc<Notify>,
}

impl Joins {
    /// Notes that a root has ended, or was suspended.
    pub(crate) fn note_end_of_run(&self, root: InstanceId) {
        if let Some(changed) = self.by_child.borrow().get(&root) {
            changed.notify();
        }
    }

    fn begin<'a>(&'a self, children: &'a [InstanceId]) -> Join<'a> {
        let changed = Rc::default();
        self.by_child.borrow_mut().extend(children.iter().map(|id| (*id, Rc::clone(&changed))));
        Join { joins: self, children, changed }
    }
}

impl Drop for Join<'_> {
    fn drop(&mut self) {
        for child in self.children {
            self.joins.by_child.borrow_mut().remove(child);
        }
    }
}

impl Session {
    /// If a wait is only for children, this returns when one of them has ended or waits itself, or after a
    /// moment. `deadline_in_ns` is the time that the wait has left.
    pub(super) async fn stay_for_children(&self, wait: &Wait, deadline_in_ns: u64) {
        let (base, joins, function) =
            (&self.calls.base, &self.calls.joins, &self.plan.function.name);
        let is_impatient = joins.impatient.borrow().get(function) > Some(&base.now_ns());
        let Some(children) = children_in(wait).filter(|_| !is_impatient) else { return };

        let root = self.attempt.identity().root;
        let may_end_soon = || {
            // A child in a queue is suspended until its admission, even if its line is free.
            let runs =
                |id: &_| self.children.are_queued() || base.intents.borrow().find(*id).is_some();
            wait.conditions.iter().all(|(object, _)| base.log.tag_len(object.tag()) == 1)
                && children.iter().all(runs)
                && base.log.tag_len(tag::inbox(root)) == 0
                && !base.is_draining()
        };

        let (join, until_ns) =
            (joins.begin(&children), base.now_ns() + STAY_MAX_NS.min(deadline_in_ns));
        self.plan.watch.restart(until_ns, Doing::Computing);
        while may_end_soon() {
            let now_ns = base.now_ns();
            if now_ns >= until_ns {
                joins.impatient.borrow_mut().insert(function.clone(), now_ns + IMPATIENT_FOR_NS);
                return;
            }
            let look_ns = until_ns.min(now_ns + LOOK_EVERY_NS);
            base.executor.timeout_at(look_ns, join.changed.notified()).await.ok();
        }
    }
}

/// The children for which a function waits. `None`: it waits for something else, too.
fn children_in(wait: &Wait) -> Option<Vec<InstanceId>> {
    let children = wait.conditions.iter().map(|(object, _)| {
        let id = object.key.last_chunk().filter(|_| *object.table == *wait::TABLE)?;
        Some(InstanceId(u128::from_be_bytes(*id)))
    });
    children.collect::<Option<Vec<_>>>().filter(|children| !children.is_empty())
}
