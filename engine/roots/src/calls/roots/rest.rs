//! The time between the attempts of a root. A root that has failed *rests*: it waits for its next attempt,
//! longer after each failure. If it fails too often, it is parked: it rests until a person resumes or cancels
//! it.
//!
//! A root that rests for long is usually [suspended](super::suspension). Until then, it has no task between
//! its attempts. It is a row in a table, which is ordered by the time at which
//! the engine has to look at the root. One task serves the table.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use halfmoon_host::sync::{Notify, give_way};
use halfmoon_protocol::root;
use halfmoon_wire::{InstanceId, tag};
use tokio::sync::oneshot;

use super::attempts::{has_effects, is_inherited};
use super::life::Event;
use super::root::Whereabouts;
use super::{Origin, Root};
use crate::base::Base;
use crate::base::hold::{Activity, Advice, HoldEvent};
use crate::base::journal::Undos;
use crate::base::ops::EngineOps;
use crate::calls::admission::Kind;
use crate::calls::messages::{Invoked, Wait};
use crate::calls::{Calls, sleepers};

/// A root whose next attempt is farther off than this, in ns, frees its seat.
const LONG_REST_NS: u64 = 1_000_000_000;
/// How often the engine checks whether the log has a request to cancel a resting root, in ns. Another engine
/// may have logged the request, and then failed to tell this one.
const CHECK_EVERY_NS: u64 = 10_000_000_000;
/// How long an attempt under way may take to notice that its root is cancelled, in ns. After that, its worker
/// is killed.
const CANCEL_WITHIN_NS: u64 = 5_000_000_000;
/// The most rows that are looked at before other tasks get their turn.
const ROWS_AT_ONCE_MAX: usize = 256;

/// The roots that are between attempts.
#[derive(Default)]
pub(crate) struct RestTable {
    /// Each root, after the time at which it is looked at next, in ns.
    rows: RefCell<BTreeSet<(u64, InstanceId)>>,
    /// Tells the table's task that another row is the first.
    has_new_first: Notify,
}

impl RestTable {
    /// Gives a root a row, or moves the row that it has.
    pub(super) fn put(&self, root: &Root, look_ns: u64) {
        let mut rows = self.rows.borrow_mut();
        if let Whereabouts::Table { look_ns } =
            root.whereabouts.replace(Whereabouts::Table { look_ns })
        {
            rows.remove(&(look_ns, root.id));
        }

        if rows.first().is_none_or(|(first_ns, _)| look_ns < *first_ns) {
            self.has_new_first.notify();
        }
        rows.insert((look_ns, root.id));
    }

    /// The time of the first row, in ns.
    fn first_ns(&self) -> Option<u64> {
        self.rows.borrow().first().map(|(look_ns, _)| *look_ns)
    }

    /// Removes the first row, if its time has come.
    fn pop(&self, now_ns: u64) -> Option<InstanceId> {
        self.first_ns().filter(|look_ns| *look_ns <= now_ns)?;
        self.rows.borrow_mut().pop_first().map(|(_, id)| id)
    }
}

/// Serves the table of resting roots, for as long as the engine lives.
pub(crate) async fn serve(calls: Rc<Calls>) {
    let (table, executor) = (&calls.rest_table, &calls.base.executor);
    loop {
        for id in std::iter::from_fn(|| table.pop(executor.now_ns())).take(ROWS_AT_ONCE_MAX) {
            let root = calls.roots.borrow().get(&id).cloned();
            if let Some(root) = root {
                look_at(&calls, &root);
                root.assert_is_served(executor.now_ns());
            }
        }

        let has_new_first = table.has_new_first.notified();
        match table.first_ns() {
            Some(look_ns) if look_ns <= executor.now_ns() => give_way().await,
            Some(look_ns) => executor.timeout_at(look_ns, has_new_first).await.unwrap_or(()),
            None => has_new_first.await,
        }
    }
}

/// Puts a root into the table, when its task has no more to do for now.
pub(super) fn begin(calls: &Calls, root: &Root) {
    let now_ns = calls.base.now_ns();
    if is_long_rest(&calls.base, root) {
        root.seat.replace(Some(calls.beds.take(&root.function_name())));
        forget_logged_request(&calls.base, root);
    }
    look_again(calls, root, now_ns);
    root.assert_is_served(now_ns);
}

/// Whether a root is parked, or waits for an attempt that is far off.
pub(super) fn is_long_rest(base: &Base, root: &Root) -> bool {
    let (life, now_ns) = (root.life.borrow(), base.now_ns());
    life.is_resting() && life.due_ns().is_none_or(|due_ns| due_ns > now_ns + LONG_REST_NS)
}

/// Frees the memory of a root's request, if the log has that very request.
fn forget_logged_request(base: &Base, root: &Root) {
    let logged = base.requested(root.id);
    if logged.is_some() && logged == *root.requested.borrow() {
        root.origin.replace(Origin::Log);
    }
}

fn look_again(calls: &Calls, root: &Root, now_ns: u64) {
    let due_ns = root.life.borrow().due_ns().unwrap_or(u64::MAX);
    calls.rest_table.put(root, due_ns.min(now_ns + CHECK_EVERY_NS));
}

/// Looks at a root whose row was just removed. It gets a task if there is something to do for it.
fn look_at(calls: &Rc<Calls>, root: &Rc<Root>) {
    let now_ns = calls.base.now_ns();
    note_if_cancelled(&calls.base, root);

    // Somebody may wait for a root that was resumed, cancelled or ended. So it waits for no seat.
    if root.life.borrow().is_due() {
        root.seat.replace(Some(calls.seats.take(&root.function_name())));
    }

    root.note(&calls.base, Event::Time(now_ns));
    let must_move = root.tree.hold().advice(Activity::Resting, now_ns) != Advice::GoOn;
    let life = root.life.borrow();
    let needs_task = life.is_due() || life.is_resting() && must_move;
    drop(life);
    if !needs_task {
        return look_again(calls, root, now_ns);
    }

    let has_seat = root.seat.borrow().as_ref().is_some_and(|seat| seat.kind() == Kind::Seat);
    if !has_seat || !super::start_task(calls, root) {
        // The root must not wait for memory that it has itself.
        root.seat.replace(Some(calls.beds.take(&root.function_name())));
        root.whereabouts.set(Whereabouts::Queue);
        calls.take_up_later(root.id, root.function_name());
    }
}

/// Tries to move a resting root to the end of the log, so that more of the log can be trimmed. A root without
/// effects starts over there. Any other root gets a copy of its last checkpoint there.
pub(super) async fn raise_horizon(base: &Rc<Base>, root: &Root) {
    // This may fail to move the horizon. It is then not tried again at once.
    root.tree.note_hold(HoldEvent::Raising(base.now_ns()));

    if start_over_at_end(base, root) {
        return;
    }

    // The copy would let the choice be trimmed that has the root's starts (J9 in the journals).
    if root.tree.journals.borrow().handed_over_at > root.horizon.get() {
        return;
    }
    let ops = EngineOps::new(Rc::clone(base), Rc::clone(&root.tree));
    match root::renew(ops, root.id).await {
        Ok(true) => {}
        Ok(false) => tracing::info!(root = %root.id, "a resting invocation holds the log back"),
        Err(error) => {
            tracing::info!(root = %root.id, %error, "a resting invocation holds the log back")
        }
    }
}

/// Lets the next attempt of a root begin at the end of the log, unless the root has effects. Returns whether
/// it does.
pub(super) fn start_over_at_end(base: &Base, root: &Root) -> bool {
    root.tree.prune();
    let is_free = root.tree.is_settled() && !has_effects(base, root);
    if is_free {
        root.horizon.set(base.log.applied());
        root.tree.note_hold(HoldEvent::NewHorizon(base.now_ns()));
    }
    is_free
}

/// Whether the log has a request to cancel the root.
pub(super) fn is_cancelled(base: &Base, root: &Root) -> bool {
    base.log.tag_len(tag::cancel(root.id)) > 0
}

/// Whether the log has a request to tell a root of a cancel, and no attempt has known of one.
pub(super) fn is_newly_asked(base: &Base, root: &Root) -> bool {
    root.life.borrow().is_new_letter(base.log.tag_len(tag::inbox(root.id)))
}

/// Ends the rest of a root that is cancelled. Its function may be attempted once more, so that it is
/// told. A repeated request changes nothing.
pub(super) fn note_if_cancelled(base: &Base, root: &Root) {
    root.note(base, Event::Letters(base.log.tag_len(tag::inbox(root.id))));
    if is_cancelled(base, root) {
        root.note(base, Event::Cancelled);
    }
}

/// Returns once the root is cancelled at once, or has nothing to undo, and an attempt under way has had time
/// to notice that.
pub(super) async fn wait_for_forced_cancel(base: &Rc<Base>, root: &Root) {
    root.cancel.notified().await;
    loop {
        base.executor.sleep(CANCEL_WITHIN_NS).await;
        // A step that is under way may get its undo call in a moment.
        let may_end = root.has_nothing_to_undo() && !root.tree.waits_for_store();
        if is_cancelled(base, root)
            || may_end && Box::pin(sleepers::end_if_idle(base, root.id)).await.is_ok_and(|it| it)
        {
            return;
        }
    }
}

impl Root {
    /// Whether a cancel may end the root without telling its function.
    pub(super) fn has_nothing_to_undo(&self) -> bool {
        self.tree.journals.borrow().undos == Undos::None
    }

    /// Whether that is so, and the root's function has failed, or has not begun.
    pub(crate) fn is_idle(&self, base: &Base) -> bool {
        let (life, journals) = (self.life.borrow(), self.tree.journals.borrow());
        let has_not_begun = journals.are_untouched() && self.attempts() <= 1;
        let is_known =
            !journals.are_new() && (journals.have_attempt() || !is_inherited(base, self));
        is_known
            && self.has_nothing_to_undo()
            && (life.is_resting() || life.is_paced() || has_not_begun)
    }

    /// Notes that the log has a request to cancel the root. The receiver gets the answer with the root's end.
    pub(crate) fn note_cancel(&self, calls: &Calls) -> oneshot::Receiver<Invoked> {
        let (reply, end) = oneshot::channel();
        self.wait(Wait::Result, reply);
        self.cancel.notify();
        self.wake(calls, Event::Cancelled);
        end
    }

    /// Notes that the log has a request to tell the root's function of a cancel.
    pub(crate) fn note_asked(&self, calls: &Calls) {
        self.cancel.notify();
        note_if_cancelled(&calls.base, self);
        self.start_if_due(calls);
    }

    /// Notes that the root's Finish is in the log. If another engine has written it, the next attempt here
    /// finds the result.
    pub(crate) fn note_finish(&self, calls: &Calls) {
        self.wake(calls, Event::Finished);
    }

    /// Notes an event that may end the root's rest. If it does, the root gets a task at once.
    pub(super) fn wake(&self, calls: &Calls, event: Event) {
        self.note(&calls.base, event);
        self.start_if_due(calls);
    }

    fn start_if_due(&self, calls: &Calls) {
        if self.whereabouts.get() != Whereabouts::Task && self.life.borrow().is_due() {
            calls.rest_table.put(self, 0);
        }
        self.assert_is_served(calls.base.now_ns());
    }
}
