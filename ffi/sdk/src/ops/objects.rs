//! Reads and writes of objects.

use halfmoon_channel::limits::KEY_MAX_BYTES;
use halfmoon_channel::{Answer, Draft, Operation, TooLong, many};

use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::{Payload, ready};
use crate::refusals::Access;
use crate::{Ctx, Result, Value};

impl Ops {
    pub(crate) async fn read(&mut self, table: &str, key: &[u8]) -> Result<Option<Value>> {
        let was_clear = self.link.refusals.begin(Access::Read(table, key));
        let id = self.link.send(&Operation::Read { table, key }).await?;
        let value = self.value(id).await;
        value.inspect_err(|_| self.link.refusals.end(Access::Read(table, key), was_clear))
    }

    pub(crate) async fn read_many(
        &mut self,
        table: &str,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        let keys: Vec<&[u8]> = keys.iter().map(AsRef::as_ref).collect();
        if let Some(len) = keys.iter().map(|key| key.len()).find(|len| *len > KEY_MAX_BYTES) {
            let too_long = TooLong { what: "the key", len, limit: KEY_MAX_BYTES };
            return Err(self.link.refusals.note(too_long));
        }

        let mut values = Vec::with_capacity(keys.len());
        for part in keys.chunks(many::KEYS_MAX).map(many::encode_keys) {
            let payload = self.link.payload(&part).await?;
            let read = |keys| Operation::ReadMany { table, keys };
            let id = self.link.send_payload(payload, read).await?;

            let answer = self.link.answer(id).await?;
            let found = if let Answer::Value(found) = &answer {
                many::decode_values(found).ok()
            } else {
                None
            };
            let found = found.ok_or_else(|| unexpected("a read of many objects", &answer))?;
            values.extend(found.into_iter().map(|value| value.map(Value::copy_of)));
        }
        Ok(values)
    }

    pub(crate) async fn read_latest(&mut self, table: &str, key: &[u8]) -> Result<Option<Value>> {
        // The engine carries out the two operations one after the other.
        let fence = self.link.send(&Operation::Fence).await?;
        let read = self.link.send(&Operation::Read { table, key }).await?;
        self.wait_until_done(fence).await?;
        self.value(read).await
    }

    /// Waits for the answer to a read.
    async fn value(&mut self, id: u64) -> Result<Option<Value>> {
        match self.link.answer(id).await? {
            Answer::Value(value) => Ok(Some(Value::new(value))),
            Answer::Absent => Ok(None),
            other => Err(unexpected("a read", &other)),
        }
    }

    async fn write(&mut self, table: &str, key: &[u8], value: &[u8]) -> Result<()> {
        let id = self.begin_write(table, key, value).await?;
        self.end_write(table, id).await
    }

    /// Waits for the answer to a write. A batched function waits only at its first write to each table. The
    /// engine would refuse a later one only for its lengths, and those were checked when it was sent.
    pub(crate) async fn end_write(&mut self, table: &str, id: u64) -> Result<()> {
        if self.written_tables.iter().flatten().any(|written| written == table) {
            self.link.forget(id);
            return Ok(());
        }

        self.wait_until_done(id).await?;
        if let Some(tables) = &mut self.written_tables {
            tables.push(table.to_owned());
        }
        Ok(())
    }

    /// Sends a write. [`Self::wait_until_done`] waits for its answer.
    pub(crate) async fn begin_write(
        &mut self,
        table: &str,
        key: &[u8],
        value: &[u8],
    ) -> Result<u64> {
        let was_clear = self.link.refusals.begin(Access::Write(table, key));
        let payload = self.link.payload(value).await;
        let payload = payload
            .inspect_err(|_| self.link.refusals.end(Access::Write(table, key), was_clear))?;
        self.send_write(table, key, payload).await
    }

    /// Sends the write of a range in a transaction. [`Self::wait_until_done`] waits for its answer.
    pub(crate) async fn begin_write_at(
        &mut self,
        table: &str,
        key: &[u8],
        offset: usize,
        bytes: &[u8],
    ) -> Result<u64> {
        let (payload, offset) = (self.link.payload(bytes).await?, offset as u64);
        self.link
            .send_payload(payload, |bytes| Operation::WriteAt { table, key, offset, bytes })
            .await
    }

    /// Sends the write of a draft. [`Self::wait_until_done`] waits for its answer.
    pub(crate) async fn begin_write_draft(
        &mut self,
        table: &str,
        key: &[u8],
        value: Draft,
    ) -> Result<u64> {
        self.send_write(table, key, Payload::Draft(value)).await
    }

    async fn write_draft(&mut self, table: &str, key: &[u8], value: Draft) -> Result<()> {
        let id = self.begin_write_draft(table, key, value).await?;
        self.wait_until_done(id).await
    }

    /// Sends a write of a value that is ready to be sent. [`Self::wait_until_done`] waits for its answer.
    async fn send_write<'a>(
        &mut self,
        table: &'a str,
        key: &'a [u8],
        payload: Payload<'a>,
    ) -> Result<u64> {
        let write = |data| Operation::Write { table, key, value: Some(data) };
        self.link.send_payload(payload, write).await
    }

    /// Sends the deletion of an object. [`Self::wait_until_done`] waits for its answer.
    pub(crate) async fn begin_delete(&mut self, table: &str, key: &[u8]) -> Result<u64> {
        #[cfg(feature = "json")]
        self.before_delete(table, key)?;
        self.link.send(&Operation::Write { table, key, value: None }).await
    }

    async fn delete(&mut self, table: &str, key: &[u8]) -> Result<()> {
        let id = self.begin_delete(table, key).await?;
        self.end_write(table, id).await
    }

    pub(super) async fn fence(&mut self) -> Result<()> {
        let id = self.link.send(&Operation::Fence).await?;
        self.wait_until_done(id).await
    }
}

/// Objects.
impl Ctx {
    /// Reads an object.
    ///
    /// A function sees the data as of its last *step*, an operation that is recorded in the log. So every
    /// attempt reads the same value. A read is not a step, except in a table under `halfmoon-write`. So a
    /// loop that only reads finds the same value for ever, whatever others write.
    ///
    /// The function sees newer data after a write, a transaction or a side effect, and after it gets the
    /// result of a call that wrote something. To wait for what another call writes, use [`Ctx::read_latest`].
    pub fn read(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        ready(self.ops.read(table, key.as_ref()))
    }

    /// Reads objects of one table at once. Returns their values in the order of the keys.
    ///
    /// Up to 256 objects take one round trip to storage, and at most one step. Their values are copied, and
    /// may have 8 MiB together. The reads have no order among each other.
    ///
    /// ```no_run
    /// # fn total(ctx: &mut halfmoon::Ctx) -> halfmoon::Result<usize> {
    /// let stock = ctx.read_many("stock", &["apples", "pears", "plums"])?;
    /// let known = stock.iter().flatten().count();
    /// # Ok(known)
    /// # }
    /// ```
    pub fn read_many(
        &mut self,
        table: &str,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        ready(self.ops.read_many(table, keys))
    }

    /// Reads an object as it is now, with everything that was written before this call.
    ///
    /// This is a [`Ctx::fence`] and a [`Ctx::read`], so it costs one record of the log. A loop that waits for
    /// a value should pause between two reads.
    ///
    /// ```no_run
    /// # fn wait(ctx: &mut halfmoon::Ctx) -> halfmoon::Result<()> {
    /// while ctx.read_latest("payments", "order-17")?.is_none() {
    ///     std::thread::sleep(std::time::Duration::from_millis(200));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn read_latest(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        ready(self.ops.read_latest(table, key.as_ref()))
    }

    /// Writes an object.
    ///
    /// If the call has read the object, and somebody else has written it since, the function runs again and
    /// reads it anew. If the call has had an effect since its read, this fails with [`Refusal::Conflict`]
    /// instead. Tables that name a protocol have no such check.
    ///
    /// [`Refusal::Conflict`]: crate::Refusal::Conflict
    pub fn write(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        ready(self.ops.write(table, key.as_ref(), value.as_ref()))
    }

    /// Allocates memory in which to build a long value. From there, the value goes to storage without another
    /// copy. At first, all its bytes are zero.
    pub fn draft(&mut self, len: usize) -> Result<Draft> {
        ready(self.ops.link.draft(len))
    }

    /// Writes an object from memory that came from [`Ctx::draft`].
    pub fn write_draft(&mut self, table: &str, key: impl AsRef<[u8]>, value: Draft) -> Result<()> {
        ready(self.ops.write_draft(table, key.as_ref(), value))
    }

    /// Deletes an object. It is no error if the object does not exist.
    pub fn delete(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<()> {
        ready(self.ops.delete(table, key.as_ref()))
    }

    /// Makes earlier writes visible to others before anything that comes after this call. Only tables with
    /// [`crate::Order::Relaxed`] need this.
    pub fn fence(&mut self) -> Result<()> {
        ready(self.ops.fence())
    }
}

/// Objects.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// Reads an object.
    pub async fn read(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.ops.read(table, key.as_ref()).await
    }

    /// Reads objects of one table at once. Returns their values in the order of the keys.
    pub async fn read_many(
        &mut self,
        table: &str,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        self.ops.read_many(table, keys).await
    }

    /// Reads an object as it is now, with everything that was written before this call.
    pub async fn read_latest(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Value>> {
        self.ops.read_latest(table, key.as_ref()).await
    }

    /// Writes an object, as [`Ctx::write`] does.
    pub async fn write(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        self.ops.write(table, key.as_ref(), value.as_ref()).await
    }

    /// Allocates memory in which to build a long value. From there, the value goes to storage without another
    /// copy. At first, all its bytes are zero.
    pub async fn draft(&mut self, len: usize) -> Result<Draft> {
        self.ops.link.draft(len).await
    }

    /// Writes an object from memory that came from [`AsyncCtx::draft`].
    pub async fn write_draft(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: Draft,
    ) -> Result<()> {
        self.ops.write_draft(table, key.as_ref(), value).await
    }

    /// Deletes an object. It is no error if the object does not exist.
    pub async fn delete(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<()> {
        self.ops.delete(table, key.as_ref()).await
    }

    /// Makes earlier writes visible to others before anything that comes after this call.
    pub async fn fence(&mut self) -> Result<()> {
        self.ops.fence().await
    }
}
