//! Reads of many objects at once. All look-ups are under way at the same time.
//!
//! - G1. Log-free reads are all at one cursor. So they find what single reads would, and are remembered like
//!   those, for the commit of a transaction and for a checkpoint.
//! - G2. Logged reads are one step, with all values. Each cell is read at a moment of its own, so the result
//!   is that of single reads in some order.

use halfmoon_wire::many::{self, VALUES_MAX_BYTES};
use halfmoon_wire::wait::digest;

use crate::ops::Value as _;
use crate::reread::Look;
use crate::transaction::Frame;
use crate::{
    Attempt, Object, Ops, Protocol, ProtocolResult, Refused, Stop, Switching, TableSpec, external,
    fence, halfmoon_read, switching, transaction,
};

impl<O: Ops> Attempt<O> {
    /// Reads objects of one table. Returns their [encoded](many::encode_values) values, or
    /// [`Refused::ValueTooLong`] if those are too long together.
    pub async fn read_many(
        &mut self,
        table: &TableSpec,
        keys: &[&[u8]],
    ) -> ProtocolResult<O::Value, O> {
        // The longest key stands for all in the checks.
        let longest = keys.iter().max_by_key(|key| key.len());
        let name = longest.map(|key| self.object(table, key)).transpose()?.map(|it| it.table);
        let object =
            |key: &&[u8]| Object { table: name.clone().unwrap_or_default(), key: (*key).into() };
        let objects = Vec::from_iter(keys.iter().map(object));
        let is_log_free = self.transaction.is_some() || table.is_in_log();
        if !is_log_free || !self.fits_reread(keys.len()) {
            self.end_batch().await?;
        }
        if table.switching.is_some() {
            self.need_confirmed()?;
        }

        let values = if is_log_free {
            if self.transaction.is_none() && !broken!(NoFenceBeforeReadMany) {
                fence::before_read(self, table.order).await?;
            }
            self.before_look(Look::Reads(keys.len()), self.calls).await?;
            let read = async |attempt: &mut Self| attempt.read_many_log_free(table, objects).await;
            let values = self.within_reread(read).await?;
            encoded(&self.ops, &values)
        } else if table.effective() == Protocol::Unlogged {
            read_cells(&self.ops, table, &objects).await?
        } else {
            let names = many::encode_keys(&[&[table.name.as_bytes()], keys].concat());
            let look = async |ops: &O| read_cells(ops, table, &objects).await;
            self.page(digest(Some(&names)) as u64, "a read of many objects", look).await? // G2
        };

        if values.len_bytes() == 0 { Err(Refused::ValueTooLong.into()) } else { Ok(values) }
    }

    async fn read_many_log_free(
        &mut self,
        table: &TableSpec,
        objects: Vec<Object>,
    ) -> ProtocolResult<Vec<Option<O::Value>>, O> {
        transaction::before_reads(self, &objects).await?;
        let frame = self.transaction.as_ref().map(|open| &open.frame);
        let cursor = frame.map_or(self.point.cursor, Frame::reads_log_at);

        // The history of a checkpoint, or the transaction itself, may have the answer to a read.
        let is_known = |object: &Object| {
            self.is_before_checkpoint()
                || frame.is_some_and(|it| {
                    it.write_of(object).is_some() || it.pending_write(object).is_some()
                })
        };
        let are_known = Vec::from_iter(objects.iter().map(is_known));
        let wanted =
            Vec::from_iter(objects.iter().zip(&are_known).filter(|it| !it.1).map(|it| it.0));
        let short = self.ops.short_values(&wanted, cursor).await.map_err(Stop::Ops)?;
        let others = wanted.iter().zip(&short).filter(|(_, short)| short.is_none());
        let others = self
            .ops
            .all(others.map(|(object, _)| halfmoon_read::read_at(self, object, cursor)))
            .await?;
        let mut others = others.into_iter();
        let mut found = short.into_iter().map(|short| short.or_else(|| others.next()));

        let mut values = Vec::with_capacity(objects.len());
        for (object, is_known) in objects.into_iter().zip(are_known) {
            let value = match if is_known { None } else { found.next().flatten() } {
                Some(value) if broken!(ReadManyForgotten) => value,
                Some(value) => {
                    let exists = external::exists(table, value.as_ref());
                    transaction::note_read(self, &object, Some(exists))?; // G1
                    values.push(match self.transaction {
                        Some(_) => external::from_log(table, value),
                        None => self.seen(table, &object, cursor, value),
                    });
                    self.note_read(object, cursor);
                    continue;
                }
                None if self.transaction.is_some() => transaction::read(self, &object).await?,
                None => halfmoon_read::read(self, object.clone(), cursor).await?,
            };
            values.push(self.seen(table, &object, cursor, value));
        }
        Ok(values)
    }
}

/// Reads the present values of objects that are in cells, or whose table is being switched.
async fn read_cells<O: Ops>(
    ops: &O,
    table: &TableSpec,
    objects: &[Object],
) -> ProtocolResult<O::Value, O> {
    let (protocol, switching) = match table.switching {
        Some(switching) => (table.effective(), switching),
        None => (Protocol::HalfmoonWrite, Switching::Over),
    };
    let looks = objects.iter().map(async |object| {
        let cell = switching::newest(ops, object, protocol, switching).await;
        cell.map(|cell| cell.and_then(|cell| cell.value))
    });
    Ok(encoded(ops, &ops.all(looks).await?))
}

/// Encodes values. If they are too long, the result is empty. So a step can record that, too.
fn encoded<O: Ops>(ops: &O, values: &[Option<O::Value>]) -> O::Value {
    if values.iter().flatten().map(O::Value::len_bytes).sum::<usize>() > VALUES_MAX_BYTES {
        return ops.inline(&[]);
    }
    let values = values.iter().map(|value| value.as_ref().map(O::Value::to_vec));
    ops.inline(&many::encode_values(values))
}
