//! Calls that wait for one object must not take all workers of their function. Otherwise, a best seller would
//! shut out all other items.
//!
//! - B1. An object is *busy* if calls wait for it on their workers while other calls of their function find
//!   none.
//! - B2. A call that would wait for a busy object ends its attempt, and waits without a worker. That is no
//!   failure. It happens once for each call.
//! - B3. These calls go on in their order, a few at a time: as many as keep the object in use.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::Executor;
use halfmoon_host::stages::Stage;
use halfmoon_protocol::Object;
use halfmoon_protocol::following::Predecessors;
use halfmoon_protocol::reservations::Place;
use halfmoon_wire::{Tag, broken};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::tree::{ReservationWait, Tree};

/// The calls that go on at once take this many permits (B3). A call takes one for each ms of its body.
const PERMITS: u32 = 32;
/// Two calls go on in any case. So the next one is ready when a commit is sent.
const CALLS_MIN: u32 = 2;

/// The busy objects. Each has calls that wait for it, so their number is bounded.
#[derive(Default)]
pub(crate) struct BusyObjects(RefCell<BTreeMap<Tag, Arc<Semaphore>>>);

/// What a tree has to do with other transactions.
#[derive(Default)]
pub(crate) struct Contention {
    /// The object for which it waits.
    awaited: RefCell<Option<Rc<Object>>>,
    pub(crate) standing: RefCell<Standing>,
    /// Whether its last append was a commit that has left together with others.
    pub(crate) was_grouped: Cell<bool>,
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
        all.retain(|object, permits| busy.contains(object) || permits.available_permits() == 0);
        for object in busy.iter().filter(|_| !broken!(BusyObjectTakesWorkers)) {
            all.entry(*object).or_insert_with(|| Arc::new(Semaphore::new(PERMITS as usize)));
        }
    }

    /// Whether a call has to give up its worker for this wait (B2). Its body takes `run_ns`.
    pub(crate) fn must_leave(
        &self,
        ObjectWait { tree, object, .. }: &ObjectWait,
        run_ns: u64,
    ) -> bool {
        let (all, mut standing) = (self.0.borrow(), tree.contention.standing.borrow_mut());
        let is_new = matches!(*standing, Standing::Unconcerned) && tree.has_root;
        let Some(free) = all.get(&object.tag()).filter(|_| is_new) else { return false };

        let permits =
            u32::try_from(run_ns / 1_000_000).unwrap_or(u32::MAX).clamp(1, PERMITS / CALLS_MIN);
        *standing = match Arc::clone(free).try_acquire_many_owned(permits) {
            Ok(permits) => Standing::Admitted { object: object.tag(), permits: Some(permits) },
            Err(_) => Standing::Outside { object: Rc::clone(object), permits },
        };
        matches!(*standing, Standing::Outside { .. })
    }

    /// Waits until a call that has left its worker may go on (B3).
    pub(crate) async fn acquire(&self, object: Tag, permits: u32) -> Option<OwnedSemaphorePermit> {
        let free = self.0.borrow().get(&object).cloned()?;
        free.acquire_many_owned(permits).await.ok()
    }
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
