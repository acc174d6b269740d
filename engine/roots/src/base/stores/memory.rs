//! A store in memory, for tests and the simulator.

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_wire::{SeqNum, broken};

use super::contract::{
    Action, Answer, Answering, Header, KEYS_MAX, Request, Row, Store, StoreError,
};

/// The most tombstones that one prune deletes. It is low, so that tests need several prunes.
const PRUNED_MAX: usize = 8;

/// One database, whatever the address is.
#[derive(Clone, Default, Debug)]
pub struct Memory(RefCell<BTreeMap<String, Table>>);

#[derive(Clone, Debug)]
struct Table {
    header: Header,
    rows: BTreeMap<Vec<u8>, Row>,
    lacks_rows: bool,
}

impl Store for Memory {
    fn send(&self, _address: &[u8], request: Request) -> Answering {
        Box::pin(std::future::ready(request.ticket.punch().and_then(|()| self.carry_out(request))))
    }
}

impl Memory {
    /// The database while it is being restored: the headers are back, and the rows are not.
    #[must_use]
    pub fn without_rows(self) -> Self {
        for table in self.0.borrow_mut().values_mut() {
            (table.rows, table.lacks_rows) = (BTreeMap::new(), true);
        }
        self
    }

    /// Carries out a request at once.
    pub fn carry_out(&self, request: Request) -> Result<Answer, StoreError> {
        let Request { table, owner, action, exports_min, .. } = request;
        let mut tables = self.0.borrow_mut();
        if matches!(action, Action::Create | Action::Salvage) {
            let header = Header { owner, floor: SeqNum::ZERO, exports: 0 };
            let empty = Table { header, rows: BTreeMap::new(), lacks_rows: false };
            tables.entry(table.clone()).or_insert(empty);
        }

        let table = tables.get_mut(&table).ok_or(StoreError::Missing)?;
        if action == Action::Salvage && std::mem::take(&mut table.lacks_rows) {
            (table.header.floor, table.header.exports) = (SeqNum::ZERO, 0);
        }
        let is_open = action.is_open() || broken!(OwnerUnchecked);
        if table.header.owner != owner && !is_open {
            return Err(StoreError::Foreign);
        }
        if table.header.exports < exports_min || table.lacks_rows && !broken!(HeaderVouchesAlone) {
            return Err(StoreError::GoneBack);
        }
        table.carry_out(action)
    }
}

impl Table {
    fn carry_out(&mut self, action: Action) -> Result<Answer, StoreError> {
        let (Self { header, rows, .. }, mut row, mut keys) = (self, None, Vec::new());
        match action {
            Action::Look | Action::Create | Action::Salvage => {}
            Action::Transfer(owner) if owner.era == header.owner.era => header.owner = owner,
            Action::Transfer(owner) => (header.owner, header.floor) = (owner, SeqNum::ZERO),
            Action::Get(key) => row = rows.get(&key).cloned(),
            Action::Keys(range) => {
                let found = rows.range(range).filter(|(_, row)| row.value.is_some());
                keys.extend(found.take(KEYS_MAX).map(|(key, _)| key.clone()));
            }
            Action::Put { as_of, .. } if as_of < header.floor && !broken!(RowBelowFloor) => {
                return Err(StoreError::Late);
            }
            Action::Put { rows: new, export, .. } => {
                header.exports = match export {
                    // With a count, two copies of a store could have the same number and different rows.
                    Some(_) if broken!(ExportsCounted) => header.exports + 1,
                    number => header.exports.max(number.unwrap_or(0)),
                };
                for new in new {
                    let is_higher = rows.get(&new.key).is_none_or(|old| old.rank < new.rank);
                    if is_higher || broken!(RowRankIgnored) {
                        rows.insert(new.key.clone(), new);
                    }
                }
            }
            Action::Prune { floor, below } => {
                header.floor = header.floor.max(floor);
                let mut found = 0;
                rows.retain(|_, row| {
                    let is_due = row.value.is_none() && row.rank < below;
                    found += usize::from(is_due);
                    !is_due || found > PRUNED_MAX
                });
                return Ok(Answer { has_more: found > PRUNED_MAX, ..Answer::of(*header) });
            }
        }
        Ok(Answer { row, keys, ..Answer::of(*header) })
    }
}
