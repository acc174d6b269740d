//! Transactions.

use halfmoon_channel::limits::TXN_WRITES_MAX;
use halfmoon_channel::{Answer, Operation, Refusal};

use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::ready;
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
    /// Why the first write was refused, if one was.
    refusal: Option<(Refusal, String)>,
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

    /// Waits for the answers to all writes. Fails if any write of the body has failed. The first failure
    /// counts.
    async fn settle(&mut self, ops: &mut Ops) -> Result<()> {
        let mut other_failure = Ok(());
        for write in self.unanswered.drain(..) {
            match ops.wait_until_done(write).await {
                Err(Error::Refused { code, text }) => {
                    self.refusal.get_or_insert((code, text));
                }
                written => other_failure = other_failure.and(written),
            }
        }

        match self.refusal.clone() {
            Some((code, text)) => Err(Error::Refused { code, text }),
            None => other_failure,
        }
    }
}

impl Ops {
    pub(crate) async fn begin_transaction(&mut self) -> Result<()> {
        match self.link.request(&Operation::TxnBegin).await? {
            Answer::Done => Ok(()),
            other => Err(unexpected("a transaction's begin", &other)),
        }
    }

    /// Ends a run of a transaction's body. Returns `None` if the body has to run again.
    pub(crate) async fn end_transaction<T>(
        &mut self,
        mut writes: Writes,
        result: Result<T>,
    ) -> Result<Option<T>> {
        // If a write has failed, so has the body. The first failure counts.
        let written = writes.settle(self).await;
        let result = result.and_then(|value| written.map(|()| value));
        let result = result.map_err(|error| self.unless_flaw(error));

        if self.link.end_reason().is_some() {
            return result.map(Some);
        }
        // The transaction is dropped without a record in the log, because this attempt ends. The next attempt
        // begins it anew.
        if let Err(retry @ Error::Retry { .. }) = result {
            return Err(self.link.end_with(retry));
        }

        let end = if result.is_ok() { Operation::TxnCommit } else { Operation::TxnAbort };
        match self.link.request(&end).await? {
            Answer::Committed => result.map(Some),
            Answer::Conflict => Ok(None),
            other => Err(unexpected("a commit", &other)),
        }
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
            self.wait_until_done(begin).await?;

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
