//! A second store, with which one client does what no other table would outlast. It is away until a certain
//! call has ended, fails over to a standby that lags, and has a table that another cluster takes.

use std::cell::RefCell;
use std::collections::BTreeMap;

use halfmoon_protocol::external::EXPORTS;
use halfmoon_registry::Owner;
use halfmoon_roots::stores::contract::{Action, Answer, Header, Request, StoreError};
use halfmoon_roots::stores::memory::Memory;
use halfmoon_wire::payload::{Body, Entry, Stored};
use halfmoon_wire::{InstanceId, NodeId, RecordKind, RecordRef};

use super::programs::decode_number;
use crate::check::waits::Finding;
use crate::host::CLUSTER;

/// The name of the store, and its address.
pub(super) const NAME: &str = "second";

// The numbers of its tables. Only the first one is under `halfmoon-read`.
pub(super) const EXPORTED: u8 = 0;
pub(super) const CELLS: u8 = 1;
pub(super) const ADOPTED: u8 = 2;

const SETTLED: &str = "a call does not end while a put that it has sent has no answer (E13)";

#[derive(Default)]
pub(super) struct SecondStore {
    primary: Memory,
    /// `None`: the client is between two rounds, or has ended with its engine.
    trouble: RefCell<Option<Trouble>>,
    /// The number of the export that the log has noted, by the full names of tables.
    noted: RefCell<BTreeMap<Vec<u8>, u64>>,
}

/// What is wrong with the store.
pub(super) enum Trouble {
    Nothing,
    /// This copy answers. It forgets each write, so it never catches up.
    Standby(Memory),
    /// The store will be away from the put of this call on.
    AwayAt(Put),
    Away(Put),
}

/// A call that puts a cell. The key of the cell is the id of the root.
#[derive(Clone, Copy, Debug)]
pub(super) struct Put {
    pub(super) root: InstanceId,
    /// The engine that has begun the call. The outage ends if another one attempts it.
    pub(super) engine: NodeId,
    /// Whether connections are lost after they have taken a request. Otherwise they are refused.
    pub(super) is_sent: bool,
}

/// A round of the client. Its trouble ends with it, even if the client's engine crashes.
pub(super) struct Round<'a>(&'a SecondStore);

/// The full name of a table.
pub(super) fn table(number: u8) -> String {
    format!("default/{NAME}-{number}")
}

impl SecondStore {
    pub(super) fn begin_round(&self) -> Round<'_> {
        self.set(Trouble::Nothing);
        Round(self)
    }

    pub(super) fn is_left_alone(&self) -> bool {
        self.trouble.borrow().is_none()
    }

    pub(super) fn set(&self, trouble: Trouble) {
        self.trouble.replace(Some(trouble));
    }

    pub(super) fn is_away(&self) -> bool {
        matches!(*self.trouble.borrow(), Some(Trouble::Away(_)))
    }

    /// A copy of the store as it is now.
    pub(super) fn copy(&self) -> Memory {
        self.primary.clone()
    }

    /// Whether the log has noted an export of a table that this copy lacks.
    pub(super) fn is_ahead_of(&self, copy: &Memory, table: &str) -> bool {
        self.noted.borrow().get(table.as_bytes()) > Some(&header(copy, table).exports)
    }

    /// Lets another cluster take a table.
    pub(super) fn give_away(&self, table: &str) {
        let owner = header(&self.primary, table).owner;
        let transfer = Action::Transfer(Owner { cluster: CLUSTER + 1, era: owner.era + 1 });
        self.primary.carry_out(Request::new(table, owner, transfer)).expect("the owner asks");
    }

    pub(super) fn answer(&self, request: Request) -> Result<Answer, StoreError> {
        let mut trouble = self.trouble.borrow_mut();
        if let (Some(Trouble::AwayAt(put)), Action::Put { rows, .. }) = (&*trouble, &request.action)
            && rows.iter().any(|row| row.key == put.root.0.to_le_bytes())
        {
            *trouble = Some(Trouble::Away(*put));
        }

        if !matches!(*trouble, Some(Trouble::Away(Put { is_sent: false, .. }))) {
            request.ticket.punch()?;
        }
        match &*trouble {
            Some(Trouble::Away(_)) => Err(StoreError::Unavailable("it is away".to_owned())),
            Some(Trouble::Standby(copy)) => copy.clone().carry_out(request),
            Some(Trouble::Nothing | Trouble::AwayAt(_)) | None => self.primary.carry_out(request),
        }
    }

    /// Judges the next record of the log.
    pub(super) fn judge_record(&self, record: &RecordRef<'_>) -> Result<(), Finding> {
        if self.is_left_alone() || record.kind() != RecordKind::Data {
            return Ok(());
        }
        let Ok(entry) = Entry::decode(record.payload()) else { return Ok(()) };
        for (object, value) in entry.writes().filter(|(object, _)| *object.table == *EXPORTS) {
            if let Some(Stored::Inline(exports)) = value {
                let exports = decode_number(Some(exports), 0).cast_unsigned();
                self.noted.borrow_mut().insert(object.key.to_vec(), exports);
            }
        }

        let put = match *self.trouble.borrow() {
            Some(Trouble::AwayAt(put) | Trouble::Away(put)) if put.root == entry.instance => put,
            Some(_) | None => return Ok(()),
        };
        if record.origin().engine != put.engine {
            self.set(Trouble::Nothing);
        } else if matches!(entry.body, Body::Finish { .. }) && put.is_sent && self.is_away() {
            return Err((SETTLED, format!("{} ends", put.root)));
        }
        Ok(())
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        self.0.trouble.take();
    }
}

fn header(store: &Memory, table: &str) -> Header {
    let look = Request::new(table, Owner { cluster: CLUSTER, era: 0 }, Action::Look);
    store.carry_out(look).expect("the table is deployed").header
}
