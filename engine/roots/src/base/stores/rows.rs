//! Reads and writes the rows of an external table, in the forms that the protocols know.

use std::ops::Range;

use halfmoon_client::RangePage;
use halfmoon_host::value::Value;
use halfmoon_protocol::ops::{Base, Cell, Written};
use halfmoon_wire::{SeqNum, WriteRank, broken};

use super::External;
use super::contract::{Action, Answer, KEYS_MAX, Rank, Row, StoreError, Ticket};
use crate::base::ops::OpsError;

impl External<'_> {
    /// Reads the row that is the cell of an object.
    pub(crate) async fn get_cell(&self, key: &[u8]) -> Result<Option<Cell<Value>>, OpsError> {
        let Answer { row, .. } = self.request(Action::Get(key.to_vec())).await?;
        Ok(row.map(|row| Cell { rank: row.rank.write, value: row.value.map(Value::Bytes) }))
    }

    /// Writes the row that is the cell of an object.
    pub(crate) async fn put_cell(
        &self,
        key: &[u8],
        write: WriteRank,
        value: Option<&Value>,
        ticket: Ticket,
    ) -> Result<(), StoreError> {
        let rank = Rank { era: self.claim.owner.era, write };
        let rows = vec![Row { key: key.to_vec(), rank, value: value.map(Value::bytes) }];
        // An unlogged write has the time in place of a cursor. The floor of its table stays at 0.
        self.ask(Action::Put { rows, as_of: write.cursor, export: None }, ticket).await?; // E8
        self.note_put();
        Ok(())
    }

    /// Reads the exported value of an object that the cluster does not have at `cursor`. An object without a
    /// row counts as deleted at the floor.
    pub(crate) async fn exported(
        &self,
        key: &[u8],
        cursor: SeqNum,
    ) -> Result<Base<Value>, OpsError> {
        let Answer { header, row, .. } = self.request(Action::Get(key.to_vec())).await?;
        let written = row.map(|Row { rank, value, .. }| {
            let seq = if rank.era == header.owner.era { rank.write.cursor } else { SeqNum::ZERO };
            Written { seq, value: value.map(Value::Bytes) }
        });

        let written = written.unwrap_or(Written { seq: header.floor, value: None });
        let is_too_old = written.seq > cursor && !broken!(RowNewerThanCursor); // E6
        Ok(if is_too_old { Base::TooOld } else { Base::Value(Some(written)) })
    }

    /// Lists the first keys in a range whose rows have a value.
    pub(crate) async fn keys(&self, range: Range<&[u8]>) -> Result<RangePage, OpsError> {
        let asked = range.start.to_vec()..range.end.to_vec();
        let Answer { keys, .. } = self.request(Action::Keys(asked)).await?;
        let end = match keys.last() {
            Some(last) if keys.len() >= KEYS_MAX => [last, &[0][..]].concat(),
            Some(_) | None => range.end.to_vec(),
        };
        Ok(RangePage { keys, end })
    }

    /// Like [`Self::ask`], with an error that names the table.
    pub(crate) async fn request(&self, action: Action) -> Result<Answer, OpsError> {
        self.ask(action, Ticket::default()).await.map_err(|error| self.error(&error))
    }
}
