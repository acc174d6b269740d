//! Calls that wait for one object must not take all workers of their function. Otherwise, a best seller would
//! shut out all other items.
//!
//! - B1. An object is *busy* if calls wait long for it on their workers while other calls of their function
//!   find none.
//! - B2. A call that would wait for a busy object ends its attempt, and waits without a worker. That is no
//!   failure. It happens once for each call. One that would have to repeat long work first waits for as
//!   long as that has taken.
//! - B3. These calls go on in their order, a few at a time: as many as keep the object in use. The
//!   longer they work before their transactions, the more of them are needed for that.
//! - B4. A call is refused when it comes to an object whose line it could not pass before its deadline.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::Executor;
use halfmoon_host::stages::Stage;
use halfmoon_protocol::Object;
use halfmoon_protocol::following::Predecessors;
use halfmoon_protocol::reservations::{Line, Place};
use halfmoon_wire::{Tag, broken};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::tree::{ReservationWait, Tree};

/// The calls that go on at once share this many permits (B3).
const PERMITS: u32 = 1 << 16;
/// The bodies of those that have come to the object take about this long together, in ns.
const LINE_NS: u64 = 32_000_000;
/// A body counts as at least this long, in ns.
const BODY_MIN_NS: u64 = 1_000_000;
/// Two calls go on in any case. So the next one is ready when a commit is sent.
const CALLS_MIN: u32 = 2;

/// The busy objects. Each has calls that wait for it, so their number is bounded.
#[derive(Default)]
pub(crate) struct BusyObjects(RefCell<BTreeMap<Tag, Busy>>);

struct Busy {
    permits: Arc<Semaphore>,
    /// Each call that waits without a worker has a clone.
    outside: Rc<()>,
}

/// What a tree has to do with other transactions.
#[derive(Default)]
pub(crate) struct Contention {
    /// The object for which it waits.
    awaited: RefCell<Option<Rc<Object>>>,
    pub(crate) standing: RefCell<Standing>,
    /// Whether its last append was a commit that has left together with others.
    pub(crate) was_grouped: Cell<bool>,
    /// When its client stops waiting, in ns. `None` also once the root cannot be refused any more.
    pub(crate) deadline_ns: Cell<Option<u64>>,
    /// The number of runs that it has lost since its last commit.
    pub(crate) losses: Cell<u32>,
    /// The place of a transaction whose attempt has broken off.
    pub(crate) place: Cell<Option<Place>>,
    /// The pending commits that its open transactions follow, by the place of their instance in the tree.
    pub(crate) followed: RefCell<Vec<(u64, Predecessors)>>,
}

/// How a root stands with busy objects.
#[derive(Default)]
pub(crate) enum Standing {
    /// It has met none.
    #[default]
    Unconcerned,
    /// It leaves its worker, or has left it, and needs so many permits.
    Outside { object: Rc<Object>, permits: u32 },
    /// It leaves its worker to be refused (B4).
    TooLate { object: Tag },
    /// It has waited. It has its permits until its next transaction is over.
    Admitted { object: Tag, permits: Option<OwnedSemaphorePermit> },
}

/// A wait for an object. It ends when this is dropped.
pub(crate) struct ObjectWait {
    tree: Rc<Tree>,
    executor: Executor,
    object: Rc<Object>,
    _uncounted: ReservationWait,
}

impl BusyObjects {
    /// Sets which objects are busy (B1). One stays so while calls wait outside, so that none overtakes them.
    pub(crate) fn set(&self, busy: &BTreeSet<Tag>) {
        let mut all = self.0.borrow_mut();
        all.retain(|object, it| busy.contains(object) || it.permits.available_permits() == 0);
        for object in busy.iter().filter(|_| !broken!(BusyObjectTakesWorkers)) {
            let permits = || Arc::new(Semaphore::new(PERMITS as usize));
            all.entry(*object)
                .or_insert_with(|| Busy { permits: permits(), outside: Rc::default() });
        }
    }

    /// Applies B4 to a call that has come to the end of a line.
    pub(crate) fn check_deadline(&self, tree: &Tree, object: &Object, line: Line, now_ns: u64) {
        let Contention { deadline_ns, standing, .. } = &tree.contention;
        let outside =
            self.0.borrow().get(&object.tag()).map_or(0, |it| Rc::strong_count(&it.outside) - 1);
        // The one that has the object is not in the line.
        let end_ns = now_ns + (line.waiting + outside + 1) as u64 * line.each_ns;
        let is_late = deadline_ns.get().is_some_and(|deadline_ns| deadline_ns < end_ns);
        let has_effects = tree.appends.get().total() > 0 || tree.has_unlogged_effects();
        let is_new = matches!(*standing.borrow(), Standing::Unconcerned);
        if is_late && is_new && !has_effects && !broken!(LateCallWaits) {
            standing.replace(Standing::TooLate { object: object.tag() });
        }
    }

    /// Whether a call has to give up its worker for this wait (B2). Its body takes `run_ns`.
    pub(crate) fn must_leave(
        &self,
        ObjectWait { tree, object, executor, .. }: &ObjectWait,
        run_ns: u64,
    ) -> bool {
        let (all, mut standing) = (self.0.borrow(), tree.contention.standing.borrow_mut());
        let is_new = matches!(*standing, Standing::Unconcerned) && tree.has_root;
        let Some(Busy { permits: free, .. }) = all.get(&object.tag()).filter(|_| is_new) else {
            return matches!(*standing, Standing::TooLate { .. });
        };

        let function_ns = tree.stopwatch.function_ns();
        let waited_ns = tree.present_reservation_wait_ns(executor.now_ns());
        if is_worth_staying(function_ns.saturating_sub(run_ns), waited_ns) {
            return false;
        }

        let permits = permits_for(run_ns, function_ns);
        *standing = match Arc::clone(free).try_acquire_many_owned(permits) {
            Ok(permits) => Standing::Admitted { object: object.tag(), permits: Some(permits) },
            Err(_) => Standing::Outside { object: Rc::clone(object), permits },
        };
        matches!(*standing, Standing::Outside { .. })
    }

    /// Waits until a call that has left its worker may go on (B3).
    pub(crate) async fn acquire(&self, object: Tag, permits: u32) -> Option<OwnedSemaphorePermit> {
        let (free, _counted) = self
            .0
            .borrow()
            .get(&object)
            .map(|it| (Arc::clone(&it.permits), Rc::clone(&it.outside)))?;
        free.acquire_many_owned(permits).await.ok()
    }
}

/// Whether a call keeps its worker, since it would have to repeat the work of `before_ns` (B2).
fn is_worth_staying(before_ns: u64, waited_ns: u64) -> bool {
    before_ns > waited_ns + LINE_NS && !broken!(LongWorkRepeated)
}

/// The permits of a call that has run for `function_ns` so far, and whose body takes `run_ns` (B3).
fn permits_for(run_ns: u64, function_ns: u64) -> u32 {
    let before_ns =
        if broken!(PreparationHoldsPlace) { 0 } else { function_ns.saturating_sub(run_ns) };
    let run_ns = run_ns.max(BODY_MIN_NS);
    let calls = before_ns / run_ns + (LINE_NS / run_ns).max(CALLS_MIN.into());
    (PERMITS / u32::try_from(calls).unwrap_or(u32::MAX)).max(1)
}

impl Contention {
    pub(crate) fn awaited(&self) -> Option<Rc<Object>> {
        self.awaited.borrow().clone()
    }

    /// Whether the root waits for an object without a worker.
    pub(crate) fn is_outside(&self) -> bool {
        matches!(*self.standing.borrow(), Standing::Outside { .. })
    }

    /// Lets the next call go on.
    pub(crate) fn release(&self) {
        self.losses.set(0);
        if let Standing::Admitted { permits, .. } = &mut *self.standing.borrow_mut() {
            *permits = None;
        }
    }

    /// Notes what the open transaction of an instance follows from now on.
    pub(crate) fn note_followed(&self, instance: u64, commits: Option<&Predecessors>) {
        let mut followed = self.followed.borrow_mut();
        followed.retain(|(other, _)| *other != instance);
        followed.extend(commits.map(|commits| (instance, commits.clone())));
    }
}

impl ObjectWait {
    pub(crate) fn begin(executor: &Executor, tree: &Rc<Tree>, object: Rc<Object>) -> Self {
        tree.stopwatch.count_lap(executor.now_ns(), Stage::Contention, 1);
        tree.contention.awaited.replace(Some(Rc::clone(&object)));
        let _uncounted = tree.begin_reservation_wait(executor);
        Self { tree: Rc::clone(tree), executor: executor.clone(), object, _uncounted }
    }
}

impl Drop for ObjectWait {
    fn drop(&mut self) {
        self.tree.stopwatch.count_lap(self.executor.now_ns(), Stage::Contention, -1);
        self.tree.contention.awaited.borrow_mut().take_if(|it| Rc::ptr_eq(it, &self.object));
    }
}

/// Adds the name of an object to a text about calls that wait for it.
pub(crate) fn with_busy_object(text: &str, object: &Object) -> String {
    let key = std::str::from_utf8(&object.key).map_or_else(
        |_| object.key.escape_ascii().to_string(),
        |key| key.escape_debug().to_string(),
    );
    format!("{text}; the busy object is \"{key}\" in the table {}", object.table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_calls_go_on_as_keep_the_object_in_use() {
        let at_once = |body_ms: u64, before_ms: u64| {
            PERMITS / permits_for(body_ms * 1_000_000, (body_ms + before_ms) * 1_000_000)
        };
        assert_eq!(
            [at_once(0, 0), at_once(20, 0), at_once(20, 400), at_once(1000, 400)],
            [32, 2, 22, 2]
        );
    }

    #[test]
    fn a_call_waits_on_its_worker_for_as_long_as_it_has_worked() {
        let stays = |before_ms: u64, waited_ms: u64| {
            is_worth_staying(before_ms * 1_000_000, waited_ms * 1_000_000)
        };
        assert_eq!([stays(5, 0), stays(400, 100), stays(400, 400)], [false, true, false]);
    }

    #[test]
    fn each_planted_bug_is_found() {
        broken::assert_found(&[
            ("PreparationHoldsPlace", as_many_calls_go_on_as_keep_the_object_in_use),
            ("LongWorkRepeated", a_call_waits_on_its_worker_for_as_long_as_it_has_worked),
        ]);
    }
}
