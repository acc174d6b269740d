//! Lets an engine work for the clients that still wait. A survey tells [`Crowds`] who waits and who has left,
//! and then decides how each root goes on waiting for its worker.

use std::sync::atomic::Ordering;

use halfmoon_wire::{InstanceId, Tag, broken};

use super::Root;
use super::attempts::has_effects;
use super::contention::Survey;
use super::task::can_be_dropped;
use crate::base::Base;
use crate::base::busy_objects::Standing;
use crate::base::tree::Precedence;
use crate::calls::Calls;
use crate::calls::admission::{Admission, Count};
use crate::calls::messages::{Invoked, Wait};

/// For how long after its last refusal an engine counts as overloaded, in ns.
const SHOWN_FOR_NS: u64 = 10_000_000_000;

/// The latest refusals for want of room, for the status.
#[derive(Default)]
pub(crate) struct Refusals {
    /// Their number at the last survey. The gateway counts them, with those that it makes itself.
    total: u64,
    /// When that number has last grown, in ns.
    last_ns: Option<u64>,
    /// The last one of this thread: its time in ns, and its reason.
    reason: Option<(u64, String)>,
}

impl Refusals {
    /// Notes a refusal, and returns its answer.
    pub(crate) fn note(&mut self, why: String, now_ns: u64) -> Invoked {
        self.reason = Some((now_ns, why.clone()));
        Invoked::Overloaded(why)
    }

    /// The problem, if the engine refuses calls.
    pub(crate) fn problem(&self, base: &Base) -> Option<String> {
        let is_recent = |at_ns: &u64| base.now_ns() - at_ns < SHOWN_FOR_NS;
        let why = match self.reason.as_ref().filter(|(at_ns, _)| is_recent(at_ns)) {
            Some((_, why)) => why,
            None if !self.last_ns.as_ref().is_some_and(is_recent) => return None,
            None if base.memory.taken() > base.memory.max() / 2 => {
                "the memory for calls is used up"
            }
            None => "it gets too many requests at once",
        };
        Some(format!("engine {} is overloaded, and refuses calls: {why}", base.me.engine))
    }
}

/// Looks at the roots here and at their clients. Call this a few times a second.
pub(crate) fn survey_load(calls: &Calls) {
    let (base, now_ns) = (&calls.base, calls.base.now_ns());
    base.metrics.call_memory_bytes.store(base.memory.taken() as u64, Ordering::Relaxed);
    base.metrics.call_memory_max_bytes.store(base.memory.max() as u64, Ordering::Relaxed);
    let (mut refusals, total) =
        (calls.refusals.borrow_mut(), base.metrics.requests_refused_total.load(Ordering::Relaxed));
    if std::mem::replace(&mut refusals.total, total) < total {
        refusals.last_ns = Some(now_ns);
    }

    let (roots, seated, mut waiting) = (calls.roots.borrow(), calls.seats.taken(), Vec::new());
    let (admission, mut objects) = (&mut *calls.admission.borrow_mut(), Survey::default());
    let attempted = roots.values().filter(|root| root.life.borrow().is_attempted());
    for root in attempted.take(seated) {
        objects.note(root, now_ns);
        let waited_ns = match root.tree.contention.is_outside() {
            true => Some(root.tree.present_reservation_wait_ns(now_ns)),
            false => root.tree.waits_for_worker_since_ns().map(|since_ns| now_ns - since_ns),
        };
        waiting.extend(waited_ns.map(|waited_ns| (root, waited_ns)));
        let (is_awaited, is_left) = (has_client(root, false), has_client(root, true));
        if !is_awaited && !is_left {
            continue;
        }

        let count = count_of(admission, root);
        count_if_left(count, root, now_ns, waited_ns.is_none());
        match waited_ns {
            Some(waited_ns) if is_awaited => count.note_waiting(waited_ns),
            Some(_) => {}
            None => count.note_running(),
        }
    }

    base.busy_objects.set(&objects.busy_objects());
    admission.crowds.update(now_ns);
    admission.busy_crowds.update(now_ns);
    // The roots that are deferred together keep their order.
    waiting.sort_by_key(|(_, waited_ns)| std::cmp::Reverse(*waited_ns));
    for (root, waited_ns) in waiting {
        let precedence = precedence(base, admission, root, waited_ns);
        if root.tree.precedence.replace(precedence) != precedence
            || root.tree.contention.is_outside()
        {
            root.tree.requeue.notify();
        }
    }
}

/// The busy object for which a root counts, in place of its function.
fn busy_object(root: &Root) -> Option<Tag> {
    match &*root.tree.contention.standing.borrow() {
        Standing::Unconcerned => None,
        Standing::Outside { object, .. } => Some(object.tag()),
        Standing::TooLate { object } | Standing::Admitted { object, .. } => Some(*object),
    }
}

fn count_of<'a>(admission: &'a mut Admission, root: &Root) -> &'a mut Count {
    match busy_object(root) {
        Some(object) => admission.busy_crowds.count_of(object),
        None => admission.crowds.count_of(root.function_name()),
    }
}

/// Counts the client of a root if that has left, but only once.
fn count_if_left(count: &mut Count, root: &Root, now_ns: u64, is_running: bool) {
    if has_client(root, true) && !root.was_left.replace(true) {
        count.note_left(now_ns - root.began_ns, is_running);
    }
}

/// Whether a client has asked for the result of a root, and has gone or has not.
pub(super) fn has_client(root: &Root, has_gone: bool) -> bool {
    root.waiters
        .borrow()
        .iter()
        .any(|(wait, reply)| *wait == Wait::Result && reply.is_closed() == has_gone)
}

/// How a root goes on that has waited for its worker or a busy object for this long.
fn precedence(base: &Base, admission: &Admission, root: &Root, waited_ns: u64) -> Precedence {
    let wait_max_ns = match busy_object(root) {
        Some(object) => admission.busy_crowds.wait_max_ns(&object),
        None => admission.crowds.wait_max_ns(&root.function_name()),
    };
    if has_client(root, false) {
        let is_late = wait_max_ns.is_some_and(|max_ns| waited_ns > max_ns);
        if is_late && root.is_from_client && !has_effects(base, root) {
            Precedence::Refused
        } else {
            Precedence::InOrder
        }
    } else if is_unwanted(base, root) {
        Precedence::Refused
    } else if wait_max_ns.is_some()
        && !root.tree.flights.are_any_left()
        && !broken!(DesertedCallGoesFirst)
    {
        Precedence::Deferred
    } else {
        root.tree.precedence.get()
    }
}

fn is_unwanted(base: &Base, root: &Root) -> bool {
    can_be_dropped(base, root) && !broken!(AbandonedCallBegins)
}

/// Refuses a root that has just got its worker, if nobody needs it any more.
pub(crate) fn check_is_wanted(calls: &Calls, id: InstanceId) {
    if let Some(root) = calls.roots.borrow().get(&id).filter(|root| is_unwanted(&calls.base, root))
    {
        root.tree.precedence.set(Precedence::Refused);
        // In a mild overload, clients leave just before their turn. So a survey would find hardly any.
        if !broken!(DroppedClientUncounted) {
            let admission = &mut calls.admission.borrow_mut();
            count_if_left(count_of(admission, root), root, calls.base.now_ns(), false);
        }
    }
}

/// Notes that the function of a root has ended.
pub(super) fn note_end(calls: &Calls, root: &Root) {
    let (admission, took_ns) =
        (&mut calls.admission.borrow_mut(), calls.base.now_ns() - root.began_ns);
    if let Some(object) = busy_object(root) {
        admission.busy_crowds.note_end(&object, took_ns);
    } else if let Some(function) = &*root.function.borrow() {
        admission.crowds.note_end(function, took_ns);
    }
}
