//! Waits: for a time, or until an object changes. A call that waits takes no thread and no memory. When it
//! goes on, its function runs from the first line again, and gets the answers that it got before.

use std::time::{Duration, SystemTime};

use halfmoon_channel::limits::{KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES};
use halfmoon_channel::wait::{self, CONDITIONS_MAX, child, digest};
use halfmoon_channel::{Answer, Operation, Refusal, TooLong};

use super::errors::Call;
use super::transactions::Writes;
use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::ready;
use crate::{Ctx, Error, Pending, Result, Value};

/// Python keeps a time only this precisely, in ns.
const PRECISION_NS: u64 = 1000;

/// A deadline that a function has made from a length of time, in ns.
#[derive(Clone, Copy, Debug)]
pub(super) struct After {
    at_ns: u64,
    length_ns: u64,
}

/// A condition of [`Ctx::wait`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Until<'a>(wait::Until<'a>);

/// What has ended a wait before its deadline: the index of the condition, and the new value of its object.
/// The value is `None` if the object was deleted, or if a call has ended.
pub type Changed = (usize, Option<Value>);

impl<'a> Until<'a> {
    /// The object has another value than `seen`. `None` stands for an object that does not exist. The table
    /// must be [watched](crate::Table::watched). A change that is undone at once may go unnoticed.
    pub fn changed(
        table: &'a str,
        key: &'a (impl AsRef<[u8]> + ?Sized),
        seen: Option<&[u8]>,
    ) -> Self {
        Self(wait::Until { table, key: key.as_ref(), seen: digest(seen) })
    }

    /// The object exists. This is the condition that a promise is resolved.
    pub fn exists(table: &'a str, key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        Self::changed(table, key, None)
    }

    /// A call has ended. Its function must be declared to wait, or be in a queue. [`Ctx::join`] then has its
    /// result at once.
    pub fn ended(call: &'a Pending) -> Self {
        Self::child_ended(call.child.as_ref().map_or(&[], |child| child))
    }

    pub(super) fn child_ended(child: &'a [u8]) -> Self {
        Self::changed(child::TABLE, child, Some(child::RUNNING))
    }
}

/// A time in ns since 1970. An earlier time counts as 1970, and one after the year 2554 as that year.
pub(super) fn time_ns(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

fn encode_request(
    conditions: &[Until<'_>],
    deadline: Option<SystemTime>,
    after: Option<After>,
) -> Result<Vec<u8>> {
    if conditions.len() > CONDITIONS_MAX {
        let text = format!(
            "a wait has {} conditions; at most {CONDITIONS_MAX} are allowed",
            conditions.len()
        );
        return Err(Error::Refused { code: Refusal::TooLong, text });
    }
    for Until(wait::Until { table, key, .. }) in conditions {
        let names = [
            ("the table's name", table.len(), TABLE_NAME_MAX_BYTES),
            ("the key", key.len(), KEY_MAX_BYTES),
        ];
        if let Some((what, len, limit)) = names.into_iter().find(|(_, len, limit)| len > limit) {
            return Err(TooLong { what, len, limit }.into());
        }
    }

    let conditions = conditions.iter().map(|until| until.0).collect();
    let deadline_ns = deadline.map(time_ns);
    let is_meant = |it: &After| deadline_ns.is_some_and(|ns| ns.abs_diff(it.at_ns) < PRECISION_NS);
    let length_ns = after.filter(is_meant).map(|after| after.length_ns);
    Ok(wait::Request { conditions, deadline_ns, length_ns }.encode())
}

impl Ops {
    async fn after(&mut self, duration: Duration) -> Result<SystemTime> {
        // Without the fence, the time would be that of the last step, which may be long ago.
        self.fence().await?;
        let duration_ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let at_ns = self.now_ns().await?.saturating_add(duration_ns);
        self.last_after = Some(After { at_ns, length_ns: duration_ns });
        Ok(SystemTime::UNIX_EPOCH + Duration::from_nanos(at_ns))
    }

    pub(crate) async fn wait(
        &mut self,
        conditions: &[Until<'_>],
        deadline: Option<SystemTime>,
    ) -> Result<Option<Changed>> {
        self.unjoined.repeat_cancel()?;
        let changed = self.wait_for_change(conditions, deadline).await?;
        let is_object = |index: usize| conditions[index].0.table != child::TABLE;
        Ok(changed.map(|(index, value)| (index, value.filter(|_| is_object(index)))))
    }

    /// Waits, and reads the object that has changed.
    pub(super) async fn wait_for_change(
        &mut self,
        conditions: &[Until<'_>],
        deadline: Option<SystemTime>,
    ) -> Result<Option<Changed>> {
        let request = encode_request(conditions, deadline, self.last_after)
            .map_err(|error| self.link.refusals.note(error))?;
        loop {
            let Some(index) = self.ask_wait(&request).await? else { return Ok(None) };
            let Some(Until(until)) = conditions.get(index) else {
                return Err(unexpected("a wait", &Answer::Done));
            };

            // The change may have been undone since.
            let value = self.read(until.table, until.key).await?;
            if digest(value.as_deref()) != until.seen {
                return Ok(Some((index, value)));
            }
        }
    }

    /// Returns the index of the condition that holds, or `None` at the deadline.
    async fn ask_wait(&mut self, request: &[u8]) -> Result<Option<usize>> {
        let payload = self.link.payload(request).await?;
        let id = self.link.send_payload(payload, |request| Operation::Wait { request }).await?;
        match self.link.answer(id).await {
            Ok(Answer::Value(index)) if index.len() == 1 => Ok(Some(index[0].into())),
            Ok(Answer::Absent) => Ok(None),
            Ok(other) => Err(unexpected("a wait", &other)),
            Err(Error::Refused { code: Refusal::Cancelled, .. }) => Err(self.met.tell_at_wait()),
            Err(error) => Err(error),
        }
    }

    /// The value that has replaced a wrong one of a promise. If the wrong one is still there, the attempt
    /// fails with `why`. Returns `None` if the engine cannot do that.
    #[cfg(feature = "json")]
    pub(crate) async fn correction(
        &mut self,
        table: &str,
        key: &[u8],
        wrong: &[u8],
        why: &str,
    ) -> Result<Option<Value>> {
        let why = format!("{why}; `halfmoon table put` can correct it");
        let notice =
            Operation::FailNextWait { why: &why.as_bytes()[..why.len().min(KEY_MAX_BYTES)] };
        if !matches!(self.link.request(&notice).await?, Answer::Done) {
            return Ok(None);
        }
        match self.wait(&[Until::changed(table, key, Some(wrong))], None).await? {
            Some((_, Some(value))) => Ok(Some(value)),
            // The value was deleted. An answer has come in time, so there is no deadline any more.
            _ => self.promise(table, key, None).await,
        }
    }

    async fn sleep(&mut self, duration: Duration) -> Result<()> {
        let until = self.after(duration).await?;
        self.wait(&[], Some(until)).await.map(drop)
    }

    pub(crate) async fn promise(
        &mut self,
        table: &str,
        key: &[u8],
        deadline: Option<SystemTime>,
    ) -> Result<Option<Value>> {
        let changed = self.wait(&[Until::exists(table, key)], deadline).await?;
        Ok(changed.and_then(|(_, value)| value))
    }

    pub(crate) async fn resolve(
        &mut self,
        table: &str,
        key: &[u8],
        value: &[u8],
    ) -> Result<Vec<u8>> {
        loop {
            self.begin_transaction().await?;
            let mut writes = Writes::default();
            let body = async {
                if let Some(first) = self.read(table, key).await? {
                    return Ok(first.to_vec());
                }
                let write = self.begin_write(table, key, value).await?;
                writes.add(self, write).await.map(|()| value.to_vec())
            };
            let result = body.await;
            if let Some(first) = self.end_transaction(writes, result).await? {
                return Ok(first);
            }
        }
    }

    pub(crate) fn undo(&mut self, function: &str, input: &[u8]) {
        // A function that waits is told of a cancel in any case.
        if self.undos.is_empty() && !self.waits {
            self.link.tell_of_undo();
        }
        self.undos.push(Call { function: function.to_owned(), input: input.to_vec() });
    }
}

/// Waits. Only a function that is declared with [`Function::waits`](crate::Function::waits) may wait, and not
/// in a transaction, or while calls are not joined. Each wait may return [`Error::Cancelled`].
impl Ctx {
    /// The time that is `duration` from now, for a deadline. It is the same in every attempt. This costs one
    /// record of the log.
    pub fn after(&mut self, duration: Duration) -> Result<SystemTime> {
        ready(self.ops.after(duration))
    }

    /// Waits for this long, or a little longer.
    pub fn sleep(&mut self, duration: Duration) -> Result<()> {
        ready(self.ops.sleep(duration))
    }

    /// Waits until one of up to 16 conditions holds. If several do, the first one counts. Returns `None` if
    /// the deadline comes first. Without conditions, this sleeps until the deadline.
    pub fn wait(
        &mut self,
        conditions: &[Until<'_>],
        deadline: impl Into<Option<SystemTime>>,
    ) -> Result<Option<Changed>> {
        ready(self.ops.wait(conditions, deadline.into()))
    }

    /// Waits for a *promise*, an object of a [watched](crate::Table::watched) table that is written once.
    /// Returns its value, or `None` if the deadline comes first. The promise stays until it is deleted.
    pub fn promise(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        deadline: impl Into<Option<SystemTime>>,
    ) -> Result<Option<Value>> {
        ready(self.ops.promise(table, key.as_ref(), deadline.into()))
    }

    /// Gives a promise a value, unless it has one. Returns the value that it has now. Any function may do
    /// this.
    pub fn resolve(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Vec<u8>> {
        ready(self.ops.resolve(table, key.as_ref(), value.as_ref()))
    }

    /// Notes a call that makes up for something that this function does. If this function returns an error,
    /// such as [`Error::Cancelled`], these calls are made first, the last one first. No cancel reaches them,
    /// and one that fails is listed as a failed call. Any function may do this.
    pub fn undo(&mut self, function: &str, input: impl AsRef<[u8]>) {
        self.ops.undo(function, input.as_ref());
    }
}

/// Waits.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// The time that is `duration` from now, for a deadline.
    pub async fn after(&mut self, duration: Duration) -> Result<SystemTime> {
        self.ops.after(duration).await
    }

    /// Waits for this long, or a little longer.
    pub async fn sleep(&mut self, duration: Duration) -> Result<()> {
        self.ops.sleep(duration).await
    }

    /// Waits until one of up to 16 conditions holds. Returns `None` if the deadline comes first.
    pub async fn wait(
        &mut self,
        conditions: &[Until<'_>],
        deadline: impl Into<Option<SystemTime>>,
    ) -> Result<Option<Changed>> {
        self.ops.wait(conditions, deadline.into()).await
    }

    /// Waits for a promise. Returns its value, or `None` if the deadline comes first.
    pub async fn promise(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        deadline: impl Into<Option<SystemTime>>,
    ) -> Result<Option<Value>> {
        self.ops.promise(table, key.as_ref(), deadline.into()).await
    }

    /// Gives a promise a value, unless it has one. Returns the value that it has now.
    pub async fn resolve(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Vec<u8>> {
        self.ops.resolve(table, key.as_ref(), value.as_ref()).await
    }

    /// Notes a call that is made if this function returns an error.
    pub fn undo(&mut self, function: &str, input: impl AsRef<[u8]>) {
        self.ops.undo(function, input.as_ref());
    }
}
