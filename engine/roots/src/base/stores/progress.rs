//! How the cluster knows that a store has not gone back (E12). The store counts the exports of each table,
//! and the log notes that number. A database keeps its commits in order, so a copy that has a number has all
//! earlier writes, too.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use halfmoon_protocol::{Stop, external};
use halfmoon_wire::{SeqNum, broken};

use super::External;
use super::contract::Action;
use crate::base::Fullness;
use crate::base::ops::{Halt, batch_ops};

/// What an engine knows of how far the stores have come. The number of external tables bounds it.
#[derive(Default)]
pub(super) struct Progress {
    /// For each table, a position of the log, and the number of exports that is noted there.
    noted: RefCell<BTreeMap<String, (SeqNum, u64)>>,
    /// The tables whose cells this engine has written since it has last counted an export.
    uncounted: RefCell<BTreeSet<String>>,
}

impl External<'_> {
    /// The number of exports that the log has noted. Unless that has changed, only the index is asked.
    pub(crate) async fn noted_exports(&self) -> Result<u64, Halt> {
        let (base, table) = (self.base, &self.claim.table);
        let (log, noted) = (&base.log, &base.stores.progress.noted);
        let held = base.hold(log.applied());
        let last = log.read_prev(external::counter(table).tag(), held.get()).await;
        let last = last.map_err(|error| Stop::Ops(error.into()))?;

        let start = log.start().max(log.index_start());
        let known = noted.borrow().get(table).copied();
        let exports = match known.filter(|(at, _)| last <= Some(*at) && start <= *at) {
            Some((_, exports)) => exports,
            None => Box::pin(external::exports(&batch_ops(base, 0), table, held.get())).await?,
        };
        noted.borrow_mut().insert(table.clone(), (held.get(), exports));
        Ok(exports)
    }

    /// Notes in the log that the store has counted this many exports.
    pub(crate) async fn note_exports(&self, exports: u64) -> Result<(), Halt> {
        let (held, ops) = (self.base.hold(self.base.log.applied()), batch_ops(self.base, 0));
        external::note_exports(&ops, &self.claim.table, exports, held.get()).await
    }

    /// Notes that the store has taken the put of a cell.
    pub(super) fn note_put(&self) {
        let mut uncounted = self.base.stores.progress.uncounted.borrow_mut();
        if !uncounted.contains(&self.claim.table) && !broken!(CellsUncounted) {
            uncounted.insert(self.claim.table.clone());
        }
    }

    /// Brings the log up to a store that has counted this many exports. Puts of cells are not counted,
    /// because they would all wait for one row. An export without rows stands for them.
    pub(crate) async fn note_progress(&self, mut exports: u64) -> Result<(), Halt> {
        if self.base.fullness() >= Fullness::Crowded {
            return Ok(());
        }

        if self.base.stores.progress.uncounted.borrow_mut().remove(&self.claim.table) {
            let export = Action::Put { rows: Vec::new(), as_of: SeqNum::MAX, is_export: true };
            let answer = self.request(export).await.inspect_err(|_| self.note_put());
            exports = answer.map_err(Stop::Ops)?.header.exports;
        }
        if exports > self.noted_exports().await? {
            self.note_exports(exports).await?;
        }
        Ok(())
    }
}
