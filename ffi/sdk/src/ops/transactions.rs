//! Transactions.

use halfmoon_channel::limits::TXN_WRITES_MAX;
use halfmoon_channel::{Answer, Draft, ErrorKind, Operation, broken};

use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::ready;
use crate::refusals::Refusals;
use crate::{Ctx, Error, Result, Value};

/// The handle for the body of a transaction, see [`Ctx::transaction`].
pub struct Txn<'a> {
    pub(crate) ops: &'a mut Ops,
    pub(crate) writes: Writes,
}

/// The handle for the body of a transaction, see [`AsyncCtx::transaction`].
#[cfg(feature = "async")]
pub struct AsyncTxn<'a> {
    pub(crate) ops: &'a mut Ops,
    pub(crate) writes: Writes,
}

/// The writes of one run of a transaction's body.
#[derive(Default)]
pub(crate) struct Writes {
    /// The number of writes so far.
    count: usize,
    /// The request ids of writes whose answers were not read yet.
    unanswered: Vec<u64>,
}

impl Writes {
    /// Notes that a write was sent. As long as there cannot be too many objects, this does not wait for the
    /// answer. After that, it does, so that a body with too many writes ends at the first one that is
    /// refused.
    pub(crate) async fn add(&mut self, ops: &mut Ops, write: u64) -> Result<()> {
        self.count += 1;
        self.unanswered.push(write);
        if self.count > TXN_WRITES_MAX { self.settle(ops).await } else { Ok(()) }
    }

    /// Waits for the answers to all writes. Fails if any operation of the body was refused.
    async fn settle(&mut self, ops: &mut Ops) -> Result<()> {
        let mut written = Ok(());
        for write in self.unanswered.drain(..) {
            written = written.and(ops.wait_until_done(write).await);
        }
        ops.link.refusals.first().map_or(written, Err)
    }
}

impl Ops {
    pub(crate) async fn begin_transaction(&mut self) -> Result<()> {
        let begin = self.link.send(&Operation::TxnBegin).await?;
        self.take_begin(begin).await
    }

    /// Waits for the answer to the begin of a transaction.
    async fn take_begin(&mut self, request: u64) -> Result<()> {
        match self.link.answer(request).await? {
            // So this function is in no transaction of a caller, and its earlier refusals count for none.
            Answer::Done => self.link.refusals = Refusals::NONE,
            other => return Err(unexpected("a transaction's begin", &other)),
        }
        Ok(())
    }

    /// Ends a run of a transaction's body. Returns `None` if the body has to run again.
    pub(crate) async fn end_transaction<T>(
        &mut self,
        mut writes: Writes,
        result: Result<T>,
    ) -> Result<Option<T>> {
        // If an operation was refused, the body has failed, whatever it has returned.
        let written = writes.settle(self).await;
        self.link.refusals = Refusals::NONE;
        let result = result.and_then(|value| written.map(|()| value));
        let result = result.map_err(|error| self.unless_flaw(error));

        if self.link.end_reason().is_some() {
            return result.map(Some);
        }
        // The transaction is dropped without a record in the log, because this attempt ends. The next attempt
        // begins it anew. It may not get the error, and would take the record of an abort for its commit.
        let result = match result {
            Err(error @ Error::Channel(_)) => return Err(error),
            Err(retry @ Error::Retry { .. }) => return Err(self.link.end_with(retry)),
            Err(error) if error.is_of_attempt() && !broken!(LackOfRoomAborts) => {
                return Err(self.link.end_with(error));
            }
            result => result,
        };

        let end = if result.is_ok() { Operation::TxnCommit } else { Operation::TxnAbort };
        match self.link.request(&end).await? {
            Answer::Committed => result.map(Some),
            Answer::Conflict => Ok(None),
            other => Err(unexpected("a commit", &other)),
        }
    }

    /// Notes it as a refusal if a callee has failed because of one, within a transaction.
    pub(super) fn note_refusal_in_callee(&mut self, function: &str, marked: &[u8]) {
        if let (error, ErrorKind::Refused) = ErrorKind::split(marked) {
            let error = Error::Callee { function: function.to_owned(), error: error.to_vec() };
            drop(self.link.refusals.note(error));
        }
    }

    /// The end of a function that has got this refusal. If it takes part in its caller's transaction, it
    /// fails, and the kind of its error keeps that transaction from committing.
    pub(crate) async fn end_after_refusal(
        &mut self,
        refusal: Error,
        returned: Result<Vec<u8>>,
    ) -> Result<Vec<u8>> {
        let is_over =
            self.link.check().is_err() || returned.as_ref().is_err_and(Error::is_of_attempt);
        if is_over || broken!(CalleeKeepsRefusal) {
            return returned;
        }
        if !matches!(self.link.request(&Operation::IsInTransaction).await?, Answer::Done) {
            return returned;
        }

        let error = match returned {
            Err(Error::App(marked)) if !refusal.is_of_attempt() => {
                ErrorKind::split(&marked).0.to_vec()
            }
            Ok(_) | Err(_) => match self.unless_flaw(refusal) {
                error if error.is_of_attempt() => return Err(error),
                error => error.into_bytes(),
            },
        };
        Err(Error::App(ErrorKind::Refused.mark(error)))
    }

    /// Replaces an object in a transaction of its own. `change` returns a result, and the bytes to write.
    ///
    /// This waits for the engine only twice: the read travels with the begin, and the write with the commit.
    /// If the write is refused, the commit has nothing to write, and so does what an abort would.
    pub(crate) async fn update<T>(
        &mut self,
        table: &str,
        key: &[u8],
        mut change: impl AsyncFnMut(&mut Self, Option<Value>) -> Result<(T, Vec<u8>)>,
    ) -> Result<(T, Vec<u8>)> {
        loop {
            let begin = self.link.send(&Operation::TxnBegin).await?;
            let old = self.read(table, key).await;
            self.take_begin(begin).await?;

            let changed = match old {
                Ok(old) => change(self, old).await,
                Err(error) => Err(error),
            };
            let sent = match changed {
                Ok(new) => self.begin_write(table, key, &new.1).await.map(|write| (new, write)),
                Err(error) => Err(error),
            };
            let write = sent.as_ref().ok().map(|(_, write)| *write);
            let ended = self.end_transaction(Writes::default(), sent).await;
            let written = match write {
                Some(write) => self.wait_until_done(write).await,
                None => Ok(()),
            };

            if let Some((new, _)) = ended? {
                return written.map(|()| new);
            }
        }
    }
}

/// Transactions.
impl Ctx {
    /// Replaces an object by the result of `change`, as one step: no other write comes in between. `change`
    /// may run more than once. Returns the new value. The table must be transactional.
    pub fn update(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> Vec<u8>,
    ) -> Result<Vec<u8>> {
        let change = async |_: &mut Ops, old: Option<Value>| Ok(((), change(old.as_deref())));
        Ok(ready(self.ops.update(table, key.as_ref(), change))?.1)
    }

    /// Runs `body` so that all its reads and writes happen at one moment, or not at all.
    ///
    /// The body runs again if others have changed what it has read. So the body should have no other effects.
    /// It runs until it commits, however many transactions change the same objects. Such transactions take
    /// turns, the oldest first. The wait for a turn does not count towards the function's time limit. Keep
    /// the body short, because others wait for it.
    ///
    /// Others see the writes once this call has returned `Ok`, and so do reads of this function outside the
    /// transaction. If the body returns `Err`, its writes are dropped.
    ///
    /// They are also dropped if an operation of the body or of its callees was refused, whatever the body
    /// does with that error. If the body returns `Ok` then, this returns the first refusal.
    pub fn transaction<T>(&mut self, mut body: impl FnMut(&mut Txn<'_>) -> Result<T>) -> Result<T> {
        loop {
            ready(self.ops.begin_transaction())?;
            let mut txn = Txn { ops: &mut self.ops, writes: Writes::default() };
            let result = body(&mut txn);
            let writes = txn.writes;
            if let Some(done) = ready(self.ops.end_transaction(writes, result))? {
                return Ok(done);
            }
        }
    }
}

impl Txn<'_> {
    /// Reads an object: what this body has written, or otherwise the value in the transaction's snapshot.
    pub fn read(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        ready(self.ops.read(table, key.as_ref()))
    }

    /// Reads objects of one table at once, as [`Ctx::read_many`] does.
    pub fn read_many(
        &mut self,
        table: &str,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        ready(self.ops.read_many(table, keys))
    }

    /// Writes an object when the transaction commits. If the write fails, the error may not be reported
    /// before the body has ended.
    pub fn write(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        let write = ready(self.ops.begin_write(table, key.as_ref(), value.as_ref()))?;
        ready(self.writes.add(self.ops, write))
    }

    /// Writes a range of an object when the transaction commits. Only the change travels and is flushed,
    /// however large the value is. This counts as a read of the object.
    ///
    /// The value grows if the range ends after it. An object that does not exist counts as empty. A range
    /// that begins after the value's end is refused, as [`Txn::write`] reports it, and nothing commits.
    ///
    /// ```no_run
    /// # fn add(ctx: &mut halfmoon::Ctx, index: usize) -> halfmoon::Result<()> {
    /// ctx.transaction(|txn| {
    ///     let counters = txn.read("counters", "all")?.ok_or("there are no counters")?;
    ///     let count = counters.views::<u64>()?[index] + 1;
    ///     txn.write_at("counters", "all", index * size_of::<u64>(), count.to_ne_bytes())
    /// })
    /// # }
    /// ```
    pub fn write_at(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        offset: usize,
        bytes: impl AsRef<[u8]>,
    ) -> Result<()> {
        let write = ready(self.ops.begin_write_at(table, key.as_ref(), offset, bytes.as_ref()))?;
        ready(self.writes.add(self.ops, write))
    }

    /// Allocates memory in which to build a long value, as [`Ctx::draft`] does.
    pub fn draft(&mut self, len: usize) -> Result<Draft> {
        ready(self.ops.link.draft(len))
    }

    /// Writes an object from a draft when the transaction commits.
    pub fn write_draft(&mut self, table: &str, key: impl AsRef<[u8]>, value: Draft) -> Result<()> {
        let write = ready(self.ops.begin_write_draft(table, key.as_ref(), value))?;
        ready(self.writes.add(self.ops, write))
    }

    /// Deletes an object when the transaction commits.
    pub fn delete(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<()> {
        let write = ready(self.ops.begin_delete(table, key.as_ref()))?;
        ready(self.writes.add(self.ops, write))
    }

    /// Calls a function that takes part in the transaction.
    pub fn call(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<Value> {
        ready(self.ops.call(function, input.as_ref()))
    }

    /// The time of the transaction's snapshot, in ns since 1970.
    pub fn now_ns(&mut self) -> Result<u64> {
        ready(self.ops.now_ns())
    }
}

/// Transactions.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// Replaces an object by the result of `change`, as one step. `change` may run more than once.
    pub async fn update(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> Vec<u8>,
    ) -> Result<Vec<u8>> {
        let change = async |_: &mut Ops, old: Option<Value>| Ok(((), change(old.as_deref())));
        Ok(self.ops.update(table, key.as_ref(), change).await?.1)
    }

    /// Runs `body` so that all its reads and writes happen at one moment, or not at all. It may run more than
    /// once.
    pub async fn transaction<T>(
        &mut self,
        mut body: impl AsyncFnMut(&mut AsyncTxn<'_>) -> Result<T>,
    ) -> Result<T> {
        loop {
            self.ops.begin_transaction().await?;
            let mut txn = AsyncTxn { ops: &mut self.ops, writes: Writes::default() };
            let result = body(&mut txn).await;
            let writes = txn.writes;
            if let Some(done) = self.ops.end_transaction(writes, result).await? {
                return Ok(done);
            }
        }
    }
}

#[cfg(feature = "async")]
impl AsyncTxn<'_> {
    /// Reads an object: what this body has written, or otherwise the value in the transaction's snapshot.
    pub async fn read(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.ops.read(table, key.as_ref()).await
    }

    /// Reads objects of one table at once, as [`Ctx::read_many`] does.
    pub async fn read_many(
        &mut self,
        table: &str,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        self.ops.read_many(table, keys).await
    }

    /// Writes an object when the transaction commits. If the write fails, the error may not be reported
    /// before the body has ended.
    pub async fn write(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        let write = self.ops.begin_write(table, key.as_ref(), value.as_ref()).await?;
        self.writes.add(self.ops, write).await
    }

    /// Writes a range of an object when the transaction commits, as [`Txn::write_at`] does.
    pub async fn write_at(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        offset: usize,
        bytes: impl AsRef<[u8]>,
    ) -> Result<()> {
        let write = self.ops.begin_write_at(table, key.as_ref(), offset, bytes.as_ref()).await?;
        self.writes.add(self.ops, write).await
    }

    /// Allocates memory in which to build a long value, as [`Ctx::draft`] does.
    pub async fn draft(&mut self, len: usize) -> Result<Draft> {
        self.ops.link.draft(len).await
    }

    /// Writes an object from a draft when the transaction commits.
    pub async fn write_draft(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: Draft,
    ) -> Result<()> {
        let write = self.ops.begin_write_draft(table, key.as_ref(), value).await?;
        self.writes.add(self.ops, write).await
    }

    /// Deletes an object when the transaction commits.
    pub async fn delete(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<()> {
        let write = self.ops.begin_delete(table, key.as_ref()).await?;
        self.writes.add(self.ops, write).await
    }

    /// Calls a function that takes part in the transaction.
    pub async fn call(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<Value> {
        self.ops.call(function, input.as_ref()).await
    }

    /// The time of the transaction's snapshot, in ns since 1970.
    pub async fn now_ns(&mut self) -> Result<u64> {
        self.ops.now_ns().await
    }
}
