//! A line with one holder has a *door* on each engine. New requests pass it one by one, and each keeps it
//! until its root has left. So the next request usually finds the line free, and need not be suspended.
//!
//! Doors only save records. The log decides who holds a line.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_wire::wait::line::Line;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::Base;
use crate::calls::messages::Wait;

/// How long a request waits at a door, in ns. After that, its root enters the line as a waiter.
const WAIT_MAX_NS: u64 = 500_000_000;

/// The doors at which there are requests. Each of those has a seat, which bounds their number.
#[derive(Default, Clone)]
pub(super) struct Doors(Rc<RefCell<BTreeMap<Line, Requests>>>);

/// The requests at one door.
struct Requests {
    count: usize,
    /// Has one permit, which it gives in the order of the requests.
    semaphore: Arc<Semaphore>,
}

/// A request that has passed a door, or waits there.
pub(super) struct Door {
    doors: Doors,
    line: Line,
    permit: Option<OwnedSemaphorePermit>,
}

impl Doors {
    /// Passes the door of a line, unless that takes too long. A caller that does not wait for the result
    /// does not wait here either.
    pub(super) async fn enter(&self, base: &Base, line: Line, wait: Wait) -> Option<Door> {
        let semaphore = {
            let mut all = self.0.borrow_mut();
            let new = || Requests { count: 0, semaphore: Arc::new(Semaphore::new(1)) };
            let requests = all.entry(line).or_insert_with(new);
            requests.count += 1;
            Arc::clone(&requests.semaphore)
        };

        let permit = Arc::clone(&semaphore).try_acquire_owned().ok();
        let mut door = Door { doors: self.clone(), line, permit };
        if door.permit.is_none() && wait == Wait::Result {
            base.log.hurry();
            let until_ns = base.now_ns() + WAIT_MAX_NS;
            let passed = Box::pin(semaphore.acquire_owned());
            door.permit = base.executor.timeout_at(until_ns, passed).await.ok()?.ok();
        }
        door.permit.is_some().then_some(door)
    }

    /// Whether a request waits at the door of a line.
    pub(super) fn is_awaited(&self, line: Line) -> bool {
        self.0.borrow().get(&line).is_some_and(|requests| requests.count > 1)
    }
}

impl Drop for Door {
    fn drop(&mut self) {
        let mut all = self.doors.0.borrow_mut();
        let Some(requests) = all.get_mut(&self.line) else { return };
        requests.count -= 1;
        if requests.count == 0 {
            all.remove(&self.line);
        }
    }
}
