//! For how long tables have waited for a complete export (X6). Only such an export raises the floor, so each
//! engine knows that, whichever one exports.

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_wire::SeqNum;

/// A longer wait is a problem. The alert `HalfmoonExportsLate` has the same limit.
const WAIT_MAX_MINUTES: u64 = 5;

/// The tables that wait, each with its floor, and the time since which it has waited there, in ns. The number
/// of external tables bounds it.
#[derive(Default)]
pub(crate) struct Backlog(RefCell<BTreeMap<String, (SeqNum, u64)>>);

impl Backlog {
    /// Notes the floor at which a table waits. `None`: it does not wait.
    pub(crate) fn note(&self, table: &str, waits_at: Option<SeqNum>, now_ns: u64) {
        let mut tables = self.0.borrow_mut();
        match waits_at {
            Some(floor) if tables.get(table).is_some_and(|(known, _)| *known == floor) => {}
            Some(floor) => drop(tables.insert(table.to_owned(), (floor, now_ns))),
            None => drop(tables.remove(table)),
        }
    }

    /// The longest wait of any table, in seconds.
    pub(crate) fn longest_s(&self, now_ns: u64) -> u64 {
        let since_ns = self.0.borrow().values().map(|(_, since_ns)| *since_ns).min();
        since_ns.map_or(0, |since_ns| now_ns.saturating_sub(since_ns) / 1_000_000_000)
    }

    /// A sentence for people, if a table has waited for too long.
    pub(super) fn problem(&self, table: &str, now_ns: u64) -> Option<String> {
        let (_, since_ns) = *self.0.borrow().get(table)?;
        (now_ns.saturating_sub(since_ns) >= WAIT_MAX_MINUTES * 60_000_000_000).then(|| {
            format!(
                "no export has been completed for {WAIT_MAX_MINUTES} minutes, so writes pile up in \
                 the cluster"
            )
        })
    }
}
