//! How the cluster knows that a store has not gone back (E12). Each export has a number, which the store
//! keeps, and the log notes. A database keeps its commits in order, so a copy that has an export has all
//! earlier writes, too.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use halfmoon_protocol::{Stop, external};
use halfmoon_registry::Owner;
use halfmoon_wire::{SeqNum, broken};

use super::External;
use super::contract::{Action, Header, Request, Row, StoreError, Ticket};
use crate::base::Fullness;
use crate::base::ops::{Halt, batch_ops, describe};

/// What an engine knows of how far the stores have come. The number of external tables bounds it.
#[derive(Default)]
pub(super) struct Progress {
    /// For each table, a position of the log, and the number of the export that is noted there.
    noted: RefCell<BTreeMap<String, (SeqNum, u64)>>,
    /// The tables whose cells this engine has written since its last noted export.
    uncounted: RefCell<BTreeSet<String>>,
}

impl External<'_> {
    /// The number of the export that the log has noted. Unless that has changed, only the index is asked.
    pub(crate) async fn noted_exports(&self) -> Result<u64, Halt> {
        let (base, table) = (self.base, &self.claim.table);
        let (log, noted) = (&base.log, &base.stores.progress.noted);
        let held = base.hold(log.applied());
        let last = log.read_prev(external::last_noted(table).tag(), held.get()).await;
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

    /// A request that the store refuses if it lacks the noted export.
    pub(crate) async fn checked_request(
        &self,
        owner: Owner,
        action: Action,
    ) -> Result<Request, StoreError> {
        let noted = self.noted_exports().await;
        let noted = noted.map_err(|stop| StoreError::Unavailable(describe(&stop)))?;
        let exports_min = if broken!(GoneBackUnnoticed) { 0 } else { noted };
        Ok(Request { exports_min, ..Request::new(&self.claim.table, owner, action) })
    }

    /// Makes an export, and notes it. From then on, a store that lacks these rows is refused. `seen` is a
    /// header that the store has told, and `send` carries out the put.
    pub(crate) async fn export_rows<T>(
        &self,
        rows: Vec<Row>,
        as_of: SeqNum,
        seen: Header,
        send: impl AsyncFnOnce(Action) -> Result<T, StoreError>,
    ) -> Result<(), Halt> {
        let number = self.begin_export(seen, None).await?;
        let put = send(Action::Put { rows, as_of, export: Some(number) }).await;
        put.map_err(|error| Stop::Ops(self.error(&error)))?;
        self.note_export(number).await
    }

    /// The number of the export that has begun last.
    pub(crate) async fn begun_exports(&self) -> Result<u64, Halt> {
        let held = self.base.hold(self.base.log.applied());
        external::begun(&batch_ops(self.base, 0), &self.claim.table, held.get()).await
    }

    /// Takes the number for an export. With `after`, this fails unless that export has begun last (X3).
    pub(crate) async fn begin_export(&self, seen: Header, after: Option<u64>) -> Result<u64, Halt> {
        let (table, ops) = (&self.claim.table, batch_ops(self.base, 0));
        let held = self.base.hold(self.base.log.applied());
        if let Some(after) = after
            && external::begun(&ops, table, held.get()).await? != after
        {
            return Err(self.overtaken());
        }
        let number = external::begin_export(&ops, table, seen.exports, held.get()).await?;
        number.ok_or_else(|| self.overtaken())
    }

    /// Notes an export that the store has taken.
    pub(crate) async fn note_export(&self, number: u64) -> Result<(), Halt> {
        let (table, ops) = (&self.claim.table, batch_ops(self.base, 0));
        let held = self.base.hold(self.base.log.applied());
        let is_noted = external::note_export(&ops, table, number, held.get()).await?;
        is_noted.then_some(()).ok_or_else(|| self.overtaken())
    }

    fn overtaken(&self) -> Halt {
        Stop::Ops(self.error(&StoreError::Unavailable("another export has begun".to_owned())))
    }

    /// Notes that the store has taken the put of a cell.
    pub(super) fn note_put(&self) {
        let mut uncounted = self.base.stores.progress.uncounted.borrow_mut();
        if !uncounted.contains(&self.claim.table) && !broken!(CellsUncounted) {
            uncounted.insert(self.claim.table.clone());
        }
    }

    /// Makes an export without rows, if this engine has put cells since its last one. Those puts have no
    /// numbers, because they would all wait for one row.
    pub(crate) async fn note_cells(&self, seen: Header) -> Result<(), Halt> {
        let uncounted = &self.base.stores.progress.uncounted;
        let has_room = self.base.fullness() < Fullness::Crowded;
        if !has_room || !uncounted.borrow_mut().remove(&self.claim.table) {
            return Ok(());
        }

        let send = async |put| self.ask(put, Ticket::default()).await;
        self.export_rows(Vec::new(), SeqNum::MAX, seen, send).await.inspect_err(|_| self.note_put())
    }
}
