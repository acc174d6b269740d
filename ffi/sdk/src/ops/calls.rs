//! Calls of other functions.

use std::time::SystemTime;

use halfmoon_channel::limits::{IDEMPOTENCY_KEY_MAX_BYTES, INPUT_MAX_BYTES};
use halfmoon_channel::{Answer, Operation, Refusal, TooLong, broken};

use super::children::Child;
use super::unjoined::Handle;
use super::waits::time_ns;
use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::ready;
use crate::{Ctx, Error, Result, Value};

/// A call that was begun with [`Ctx::begin_call`]. Give it to [`Ctx::join`] to get its result. If you do not
/// join the call, your function still waits for it before it ends, and the call's result is dropped. If it
/// ends in doubt, it is listed as failed, or your function ends in doubt.
#[must_use = "join it to get its result"]
#[derive(Debug)]
pub struct Pending {
    pub(crate) id: u64,
    pub(crate) function: String,
    /// Set if the callee is declared to wait, or is in a queue.
    pub(crate) child: Option<Child>,
}

/// How a function is called.
#[derive(Clone, Copy)]
pub(crate) enum CallKind {
    /// The caller waits for the result.
    Wait,
    /// The caller goes on, and joins the call later.
    Begin,
    /// The caller goes on, and never takes the result.
    Spawn,
    /// As `Spawn`, but the callee does not begin before this time, in ns since 1970.
    SpawnAt(u64),
}

impl Ops {
    async fn send_call(&mut self, kind: CallKind, function: &str, input: &[u8]) -> Result<u64> {
        let key =
            self.spawn_key.take_if(|_| matches!(kind, CallKind::Spawn | CallKind::SpawnAt(_)));
        if input.len() > INPUT_MAX_BYTES {
            let (what, len) = ("the input", input.len());
            return Err(self.link.refusals.note(TooLong { what, len, limit: INPUT_MAX_BYTES }));
        }

        let payload = self.link.payload(input).await?;
        match kind {
            CallKind::Wait | CallKind::Begin => self.send_limits().await?,
            CallKind::Spawn | CallKind::SpawnAt(_) => self.send_key(key).await?,
        }
        let call = |input| match kind {
            CallKind::Wait => Operation::Call { function, input },
            CallKind::Begin => Operation::CallBegin { function, input },
            CallKind::Spawn => Operation::Spawn { function, input },
            CallKind::SpawnAt(at_ns) => Operation::SpawnAt { function, input, at_ns },
        };
        self.link.send_payload(payload, call).await
    }

    /// Sends the key of the spawn that follows, if the function has set one.
    async fn send_key(&mut self, key: Option<Vec<u8>>) -> Result<()> {
        let Some(key) = key else { return Ok(()) };
        if key.is_empty() || key.len() > IDEMPOTENCY_KEY_MAX_BYTES {
            let code = if key.is_empty() { Refusal::NotAllowed } else { Refusal::TooLong };
            let text = format!(
                "the key of a spawn has {} bytes; 1 to {IDEMPOTENCY_KEY_MAX_BYTES} are allowed",
                key.len()
            );
            return Err(self.link.refusals.note(Error::Refused { code, text }));
        }

        let id = self.link.send(&Operation::KeyNextSpawn { key: &key }).await?;
        self.link.forget(id);
        Ok(())
    }

    pub(crate) async fn call(&mut self, function: &str, input: &[u8]) -> Result<Value> {
        let id = self.send_call(CallKind::Wait, function, input).await?;
        self.callee_result(function, id).await
    }

    pub(crate) async fn begin_call(&mut self, function: &str, input: &[u8]) -> Result<Pending> {
        self.unjoined.repeat_cancel()?;
        let id = self.send_call(CallKind::Begin, function, input).await?;
        let mut pending = Pending { id, function: function.to_owned(), child: None };

        // Only the answer says whether the callee is a child. Other functions take it when they join the
        // call.
        if self.waits
            && let Answer::Instance(child) = self.link.answer(id).await?
        {
            pending.child = Some(child.to_be_bytes());
        }
        self.unjoined.begin(
            pending.child.map_or(Handle::Callee(id), Handle::Child),
            function,
            input,
        );
        Ok(pending)
    }

    pub(crate) async fn join(&mut self, pending: Pending) -> Result<Value> {
        let id = self.send_join(&pending).await?;
        self.finish_join(&pending, id).await
    }

    pub(crate) async fn join_all(
        &mut self,
        pending: impl IntoIterator<Item = Pending>,
    ) -> Result<Vec<Result<Value>>> {
        // All joins are sent before the first answer is awaited.
        let mut joins = Vec::new();
        for pending in pending {
            let id = self.send_join(&pending).await?;
            joins.push((pending, id));
        }

        if joins.is_empty() {
            self.unjoined.repeat_cancel()?;
        }

        let (mut results, mut is_cancelled) = (Vec::with_capacity(joins.len()), false);
        for (index, (pending, id)) in joins.iter().enumerate() {
            let result = match pending.child.filter(|_| is_cancelled) {
                Some(child) => Box::pin(self.join_cancelled_child(&pending.function, child)).await,
                None => self.finish_join(pending, *id).await,
            };
            if !is_cancelled && matches!(result, Err(Error::Cancelled)) {
                is_cancelled = true;
                let others = joins[index + 1..].iter().filter_map(|(other, _)| other.child);
                Box::pin(self.cancel_each(others.collect())).await?;
            }
            results.push(result);
        }

        if is_cancelled && (results.iter().all(Result::is_err) || broken!(CancelDropsSiblings)) {
            return Err(Error::Cancelled);
        }
        self.unjoined.must_repeat_cancel |= is_cancelled && !broken!(CancelAmongResultsLost);
        Ok(results)
    }

    /// Sends the join of a call, unless it is a child. [`Self::finish_join`] waits for its answer.
    async fn send_join(&mut self, pending: &Pending) -> Result<u64> {
        if pending.child.is_some() {
            return Ok(pending.id);
        }
        self.unjoined.join(Handle::Callee(pending.id));
        self.link.send(&Operation::Join { call: pending.id }).await
    }

    async fn finish_join(&mut self, pending: &Pending, join: u64) -> Result<Value> {
        if let Some(child) = pending.child {
            return Box::pin(self.join_child(&pending.function, child)).await;
        }
        let begun = if self.waits { Ok(()) } else { self.wait_until_done(pending.id).await };
        let result = self.callee_result(&pending.function, join).await;
        // If the call could not begin, that error says more than the one of the join.
        begun.and(result)
    }

    /// Waits for the result of a callee: the answer to the request `id`.
    async fn callee_result(&mut self, function: &str, id: u64) -> Result<Value> {
        match self.link.answer(id).await? {
            Answer::Value(value) => Ok(Value::new(value).into_result(&mut self.link.flaws)),
            Answer::CalleeFailed(error) => {
                self.note_refusal_in_callee(function, &error);
                Err(self.met.of_callee(function, &error, false))
            }
            Answer::Instance(child) => {
                Box::pin(self.join_child(function, child.to_be_bytes())).await
            }
            other => Err(unexpected("a call", &other)),
        }
    }

    pub(crate) async fn spawn_at(
        &mut self,
        time: SystemTime,
        function: &str,
        input: &[u8],
    ) -> Result<u128> {
        self.spawn(CallKind::SpawnAt(time_ns(time)), function, input).await
    }

    pub(crate) async fn spawn(
        &mut self,
        kind: CallKind,
        function: &str,
        input: &[u8],
    ) -> Result<u128> {
        let id = self.send_call(kind, function, input).await?;
        match self.link.answer(id).await? {
            Answer::Instance(instance) => Ok(instance),
            other => Err(unexpected("a spawn", &other)),
        }
    }
}

/// Calls.
impl Ctx {
    /// Calls a function and waits for its result. A function that waits or is in a [queue](crate::Queue)
    /// becomes a child, so only a function that waits can call it.
    pub fn call(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<Value> {
        ready(self.ops.call(function, input.as_ref()))
    }

    /// Begins to call a function, and does not wait for its end. So several functions can run at once.
    pub fn begin_call(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<Pending> {
        ready(self.ops.begin_call(function, input.as_ref()))
    }

    /// Waits for the result of a call. From then on, this function sees what the callee wrote.
    pub fn join(&mut self, pending: Pending) -> Result<Value> {
        ready(self.ops.join(pending))
    }

    /// Waits for the results of several calls. They are in the order of `pending`.
    ///
    /// After a cancel, the whole returns [`Error::Cancelled`] if none has succeeded. Otherwise, that is the
    /// result of each call that the cancel has ended. Your function may overlook it there, so it gets it
    /// again: from its next `begin_call`, wait or empty `join_all`, or in place of its result.
    pub fn join_all(
        &mut self,
        pending: impl IntoIterator<Item = Pending>,
    ) -> Result<Vec<Result<Value>>> {
        ready(self.ops.join_all(pending))
    }

    /// Starts a function exactly once, without waiting for its end. Returns the id of its instance.
    pub fn spawn(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<u128> {
        ready(self.ops.spawn(CallKind::Spawn, function, input.as_ref()))
    }

    /// Gives the next spawn an idempotency key of 1 to 256 bytes, as a client gives one to its request. A
    /// client finds the call by that key. If a call of the function has the key already, the spawn starts
    /// nothing, and returns the id of that call. It is refused if that call has another input.
    pub fn key_next_spawn(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.ops.spawn_key = Some(key.as_ref().to_vec());
        self
    }

    /// Starts a function as [`Ctx::spawn`] does, but not before `time`. It runs the version that is deployed
    /// then. Any function may do this.
    pub fn spawn_at(
        &mut self,
        time: SystemTime,
        function: &str,
        input: impl AsRef<[u8]>,
    ) -> Result<u128> {
        ready(self.ops.spawn_at(time, function, input.as_ref()))
    }
}

/// Calls.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// Calls a function and waits for its result. A function that waits or is in a [queue](crate::Queue)
    /// becomes a child, so only a function that waits can call it.
    pub async fn call(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<Value> {
        self.ops.call(function, input.as_ref()).await
    }

    /// Begins to call a function, and does not wait for its end. So several functions can run at once.
    pub async fn begin_call(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<Pending> {
        self.ops.begin_call(function, input.as_ref()).await
    }

    /// Waits for the result of a call. From then on, this function sees what the callee wrote.
    pub async fn join(&mut self, pending: Pending) -> Result<Value> {
        self.ops.join(pending).await
    }

    /// Waits for the results of several calls. They are as those of [`Ctx::join_all`].
    pub async fn join_all(
        &mut self,
        pending: impl IntoIterator<Item = Pending>,
    ) -> Result<Vec<Result<Value>>> {
        self.ops.join_all(pending).await
    }

    /// Starts a function exactly once, without waiting for its end. Returns the id of its instance.
    pub async fn spawn(&mut self, function: &str, input: impl AsRef<[u8]>) -> Result<u128> {
        self.ops.spawn(CallKind::Spawn, function, input.as_ref()).await
    }

    /// Gives the next spawn an idempotency key, like [`Ctx::key_next_spawn`].
    pub fn key_next_spawn(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.ops.spawn_key = Some(key.as_ref().to_vec());
        self
    }

    /// Starts a function exactly once, but not before `time`.
    pub async fn spawn_at(
        &mut self,
        time: SystemTime,
        function: &str,
        input: impl AsRef<[u8]>,
    ) -> Result<u128> {
        self.ops.spawn_at(time, function, input.as_ref()).await
    }
}
