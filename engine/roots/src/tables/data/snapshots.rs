//! Snapshots: all pages of a scan show a transactional table at one position of the log.
//!
//! - D4. A key that was written after that position is read, even if it is deleted by now.
//! - D5. A page counts only if the safe point has not passed the position when all of the page is read. So no
//!   storage node has folded a later write. The hold of an engine does not ensure that: it ends when the
//!   engine is evicted, when the log fills up, or when the client stays away.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_wire::{SeqNum, broken};

use crate::base::horizons::Horizon;
use crate::base::{Base, Fullness, NotDone, tail_lease};

/// How long a snapshot holds the log after a request for a page, in ns.
const HELD_FOR_NS: u64 = 60_000_000_000;
/// The most snapshots that one engine holds the log for. Each takes a few bytes.
const SNAPSHOTS_MAX: usize = 1024;

/// The moment that all pages of a scan show. Any engine can go on with it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Snapshot {
    /// The position in the log.
    pub at: SeqNum,
    /// A random number. It tells apart scans that have the same position.
    pub id: u64,
}

/// The holds of snapshots on the log, each with the time at which it ends, in ns.
#[derive(Default)]
pub(crate) struct Snapshots(RefCell<BTreeMap<Snapshot, (Horizon, u64)>>);

impl Snapshots {
    /// Holds the log for the next page of a snapshot.
    pub(super) fn hold(&self, base: &Base, snapshot: Snapshot) -> Result<(), NotDone> {
        let mut all = self.0.borrow_mut();
        if all.len() >= SNAPSHOTS_MAX && !all.contains_key(&snapshot) {
            return Err(NotDone::Busy("too many exports are under way here".to_owned()));
        }
        if base.fullness() < Fullness::Crowded {
            let until_ns = base.now_ns() + HELD_FOR_NS;
            all.insert(snapshot, (base.hold(snapshot.at), until_ns));
        }
        Ok(())
    }

    pub(super) fn release(&self, snapshot: Snapshot) {
        self.0.borrow_mut().remove(&snapshot);
    }

    /// Ends the holds whose clients stay away, and all holds if the log fills up. Call this now and then.
    pub(crate) fn tidy(&self, base: &Base) {
        let now_ns = base.now_ns();
        self.0
            .borrow_mut()
            .retain(|_, (_, until_ns)| now_ns < *until_ns && base.fullness() < Fullness::Crowded);
    }
}

impl Snapshot {
    /// Checks that the log has had this snapshot until now (D5).
    pub(crate) async fn check(self, base: &Rc<Base>) -> Result<(), NotDone> {
        tail_lease::renew(base).await?;
        let is_kept = base.log.safe_point() <= self.at || broken!(SnapshotUnchecked);
        if is_kept { Ok(()) } else { Err(NotDone::SnapshotGone) }
    }
}
