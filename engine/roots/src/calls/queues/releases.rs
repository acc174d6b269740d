//! Lets new limits of a queue reach its backlog. Engines look at a line only when it has a marker, and its
//! next one may be an hour off. So each engine marks the lines that have room, once it sees wider limits. It
//! does so after its start, too, because the engines that have seen the release may have been killed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_protocol::queue::{self, Limits};
use halfmoon_wire::broken;
use halfmoon_wire::wait::line::Line;

use super::lengths::{Length, Walk};
use crate::base::Look;
use crate::base::ops::Halt;
use crate::calls::{Calls, sleepers};

/// The most markers in one record. Each takes one of its tags.
const MARKERS_AT_ONCE: usize = 32;

/// How far an engine has followed the limits of queues.
#[derive(Default)]
pub(super) struct Releases {
    /// The strictest limits of each queue since this engine has last marked its lines.
    applied: RefCell<BTreeMap<u64, Limits>>,
    is_under_way: Cell<bool>,
}

/// Begins to mark the lines of the queues whose limits have become wider.
pub(super) fn follow(calls: &Rc<Calls>) {
    let releases = &calls.queues.releases;
    if releases.is_under_way.get() || calls.time_to_wake_ns().is_none() || broken!(NewLimitsUnseen)
    {
        return;
    }

    let (mut applied, mut wider) = (releases.applied.borrow_mut(), Vec::new());
    for (hash, queue) in calls.base.registry.borrow().queues() {
        let (new, old) = (queue.limits(), applied.get(&hash));
        let is_faster =
            old.map_or(new.interval_ns.is_some(), |old| new.interval_ns < old.interval_ns);
        if is_faster || old.is_none_or(|old| new.at_once > old.at_once) {
            wider.push((hash, new, is_faster));
        } else {
            applied.insert(hash, new);
        }
    }
    if wider.is_empty() {
        return;
    }

    let own = Rc::clone(calls);
    let task = async move {
        for (hash, limits, is_faster) in wider {
            match apply(&own, hash, limits, is_faster).await {
                Ok(()) => drop(own.queues.releases.applied.borrow_mut().insert(hash, limits)),
                Err(stop) => {
                    tracing::info!(%stop, "the limits of a queue have not reached its backlog yet")
                }
            }
        }
        own.queues.releases.is_under_way.set(false);
    };
    releases.is_under_way.set(calls.base.executor.spawn(task).is_ok());
}

/// Marks the lines of a queue in which a waiter may be admitted. If the rate may have risen, this also wakes
/// the holders that wait for it.
async fn apply(calls: &Calls, queue: u64, limits: Limits, is_faster: bool) -> Result<(), Halt> {
    let has_room = |length: &&Length| {
        let awake =
            calls.admission.borrow().lines.awake_in(length.line).filter(|it| !it.is_waiter).count();
        length.waiters > 0 && length.holders.len() + awake < limits.at_once
    };

    let mut walk = Walk::new(Line { queue, key: 0 });
    while let Some(lengths) = walk.step(calls).await? {
        let lines: Vec<_> = lengths.iter().filter(has_room).map(|length| length.line).collect();
        for some in lines.chunks(MARKERS_AT_ONCE) {
            let look = Look::new(&calls.base);
            queue::marker(&look.ops, some, look.at()).await?;
        }
        for holder in lengths.iter().filter(|_| is_faster).flat_map(|length| &length.holders) {
            match sleepers::wake_if_paced(&calls.base, *holder).await {
                // An image that cannot be read must not hold up the other lines.
                Ok(()) | Err(Halt::Fault(_)) => {}
                Err(stop) => return Err(stop),
            }
        }
    }
    Ok(())
}
