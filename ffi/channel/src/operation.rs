//! The operations of a function, their outcomes, and how both are encoded.
//!
//! Engines and workers share one enum of operations, but store names, keys and values in different ways. So
//! the enum is generic over these types.

use halfmoon_wire::DecodeError;

use crate::codec::{Decoder, EncodeResult, Encoder};
use crate::message::{Cause, Data, EndReason, Refusal};
use crate::tries::StepLimits;

/// An operation, which borrows from a message.
pub type Operation<'a> = OperationOf<&'a str, &'a [u8], Data<'a>>;

/// The outcome of an operation, which borrows from a message.
pub type Outcome<'a> = OutcomeOf<Data<'a>, &'a str>;

/// An operation of a function. The comment of each variant lists its possible outcomes after an arrow. Each
/// operation may also be refused, or find that the attempt has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationOf<Name, Key, Value> {
    /// Reads an object. → `Value` or `Absent`.
    Read {
        /// The table.
        table: Name,
        /// The key.
        key: Key,
    },
    /// Reads several objects of a table at once. → `Value`, with their
    /// [values](halfmoon_wire::many::encode_values).
    ReadMany {
        /// The table.
        table: Name,
        /// The encoded [keys](halfmoon_wire::many::encode_keys).
        keys: Value,
    },
    /// Writes an object. → `Done`. If the value is in a buffer, the engine releases the buffer, perhaps long
    /// after the answer.
    Write {
        /// The table.
        table: Name,
        /// The key.
        key: Key,
        /// The value; `None` deletes.
        value: Option<Value>,
    },
    /// Begins a transaction: operations until its end are part of it. → `Done`.
    TxnBegin,
    /// Commits the transaction. → `Committed` or `Conflict`.
    TxnCommit,
    /// Drops the transaction's writes. → `Committed`, if what the body has read was valid, or `Conflict`.
    TxnAbort,
    /// Calls a function and waits. → `Value` or `CalleeFailed`. A function that is declared to wait, or is
    /// in a queue, becomes a [child](halfmoon_wire::wait::child) instead. → `Instance`.
    Call {
        /// The function's name.
        function: Name,
        /// The function's input.
        input: Value,
    },
    /// Begins a call. The id of this request identifies the call in a later `Join`. → `Done`, once the engine
    /// has the input, or `Instance` for a child.
    CallBegin {
        /// The function's name.
        function: Name,
        /// The function's input.
        input: Value,
    },
    /// Waits for a call that was begun. → `Value` or `CalleeFailed`.
    Join {
        /// The id of the `CallBegin`.
        call: u64,
    },
    /// Starts a function as a root of its own, for which no caller waits. → `Instance`.
    Spawn {
        /// The function's name.
        function: Name,
        /// The function's input.
        input: Value,
    },
    /// Begins a side effect. → `Value`, if an earlier attempt has recorded its result, or `Go`. If the side
    /// effect is given up, it is refused, and the text has an [`ErrorKind`](crate::ErrorKind).
    SideEffectBegin,
    /// Begins a side effect, as `SideEffectBegin` does. If an earlier attempt has recorded a side effect with
    /// another name at this place, the attempt ends.
    NamedEffectBegin {
        /// The name of the side effect. It has the limit of a key.
        name: Key,
    },
    /// Sends the result of the side effect that was begun last. → `Done`, if this result is recorded now, or
    /// `Value`, if another attempt has recorded its result first.
    SideEffectDone {
        /// The result.
        result: Value,
    },
    /// An empty step. Others see earlier writes before anything that comes after it. → `Done`.
    Fence,
    /// Asks for the time, which is the same in every attempt. → `Time`.
    Now,
    /// Asks for random bytes, which are the same in every attempt, and new for each request. → `Draw`.
    Random,
    /// Waits until an object changes, or until a deadline. → `Value`, with the index of the condition that
    /// holds as one byte, or `Absent` at the deadline. If the engine suspends the call, the attempt ends.
    Wait {
        /// An encoded [`Request`](halfmoon_wire::wait::Request).
        request: Value,
    },
    /// Starts a function as `Spawn` does, but not before a time. → `Instance`.
    SpawnAt {
        /// The function's name.
        function: Name,
        /// The function's input.
        input: Value,
        /// The time, in ns since 1970.
        at_ns: u64,
    },
    /// Cancels a child at its next wait. → `Done`.
    CancelChild {
        /// The child's id.
        child: u128,
    },
    /// Lists keys. → `Value`, with an encoded [`Page`](halfmoon_wire::scan::Page).
    Scan {
        /// The table.
        table: Name,
        /// The bytes with which the keys begin.
        prefix: Key,
        /// The key after which the page begins.
        after: Option<Value>,
    },
    /// Asks for a secret of the function's namespace. The answer is not recorded. → `Value`. After a refusal,
    /// the function has to ask for another attempt.
    Secret {
        /// The secret's name.
        name: Name,
    },
    /// Sets the limits of the side effect that follows. Before a call, they are for each side effect below it
    /// that has none. This is not recorded. → `Done`.
    LimitNext(StepLimits),
    /// Says that undo calls follow, so that a cancel reaches neither the function nor its callees any more.
    /// This is not recorded. → `Done`.
    Shield,
    /// Lists an undo call as failed, and then is a `Fence`. → `Done`.
    NotUndone {
        /// The function's name.
        function: Name,
        /// The function's input.
        input: Value,
        /// The beginning of its error. It has the limit of a key.
        error: Key,
    },
    /// Ends this round of a root's function, which then begins anew. The attempt ends.
    NextRound {
        /// The input of the next round.
        input: Value,
    },
    /// Gives the spawn that follows an idempotency key. This is not recorded. → `Done`.
    KeyNextSpawn {
        /// The key.
        key: Key,
    },
    /// Says that the function has ended outside of a side effect. A worker sends this if the attempt has
    /// failed or is not the first one, and after `Ended(Cancelled)`. → `Done`, or `Value` with a number of 32
    /// bits, little-endian. That value says that the call is cancelled: the function's end does not count,
    /// and that many of its undo calls are to be made.
    Ending {
        /// The number of undo calls that the function has noted.
        undos: u32,
        /// Whether the attempt has failed.
        has_failed: bool,
        /// Whether it has done so by a panic.
        has_panicked: bool,
    },
    /// Says what the side effect that follows is about. Another version gets its result only if it says the
    /// same. → `Done`.
    AboutNext {
        /// A hash of the arguments.
        digest: u64,
    },
    /// Asks whether a release has replaced this version, as of the data that the function sees. This is not
    /// recorded. → `Done` if so, otherwise `Absent`.
    IsReplaced,
    /// Lets the attempt fail where the wait that follows would suspend the call. So the call is listed until
    /// somebody corrects an object. → `Done`, or `Absent` if no correction can come.
    FailNextWait {
        /// The error, at most as long as a key.
        why: Key,
    },
    /// Says why the function has failed, before `Ending` and the end of the attempt. This is not recorded.
    /// → `Done`.
    Failing(Cause),
    /// Asks whether the function takes part in a transaction of its caller. This is not recorded. → `Done` if
    /// so, otherwise `Absent`.
    IsInTransaction,
    /// Writes a range of an object in a transaction, and counts as a read of it. → `Done`.
    WriteAt {
        /// The table.
        table: Name,
        /// The key.
        key: Key,
        /// Where the range begins in the value.
        offset: u64,
        /// The bytes of the range.
        bytes: Value,
    },
    /// Says that the function has noted its first undo call. This is not recorded. → `Done`.
    NoteUndo,
    /// Asks for the last SQL step that the cluster knows of in a database. This is not recorded. → `Value`,
    /// or `Absent`.
    LastSqlStep {
        /// The name of the secret with the database's address.
        secret: Name,
    },
    /// Says that a SQL step has committed. This is not recorded. → `Done`.
    NoteSqlStep {
        /// The name of the secret with the database's address.
        secret: Name,
        /// What names the step there.
        step: Key,
    },
}

/// The outcome of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum OutcomeOf<Value, Text> {
    /// The operation is done and has no result.
    Done,
    /// A value: what was read, a callee's result, a recorded side effect.
    Value(Value),
    /// The object does not exist.
    Absent,
    /// The transaction is committed.
    Committed,
    /// The transaction met a conflict and is over. Begin it again, and run its body again.
    Conflict,
    /// No result of this side effect is recorded. Run it, and send its result.
    Go,
    /// A time, in ns since 1970.
    Time(u64),
    /// The id of an instance.
    Instance(u128),
    /// Random bytes, the same in every attempt.
    Draw([u8; 32]),
    /// The callee has returned this error as its result.
    CalleeFailed(Value),
    /// The operation was refused. The attempt may go on.
    Refused {
        /// The reason.
        code: Refusal,
        /// The reason in words, for people.
        text: Text,
    },
    /// This attempt is over. Every further request of it gets the same answer, except perhaps `Ending`.
    /// The worker unwinds the function, and sends `Finish::Unwound`.
    Ended(EndReason),
}

impl<Name, Key, Value> OperationOf<Name, Key, Value> {
    /// The operation's value, input or result, if it has one.
    pub fn value_mut(&mut self) -> Option<&mut Value> {
        match self {
            Self::Write { value, .. } | Self::Scan { after: value, .. } => value.as_mut(),
            Self::Call { input, .. }
            | Self::CallBegin { input, .. }
            | Self::Spawn { input, .. }
            | Self::SpawnAt { input, .. }
            | Self::NotUndone { input, .. }
            | Self::NextRound { input } => Some(input),
            Self::SideEffectDone { result } => Some(result),
            Self::Wait { request } => Some(request),
            Self::ReadMany { keys, .. } => Some(keys),
            Self::WriteAt { bytes, .. } => Some(bytes),
            Self::Read { .. }
            | Self::TxnBegin
            | Self::TxnCommit
            | Self::TxnAbort
            | Self::Join { .. }
            | Self::CancelChild { .. }
            | Self::SideEffectBegin
            | Self::NamedEffectBegin { .. }
            | Self::Fence
            | Self::Now
            | Self::Random
            | Self::Secret { .. }
            | Self::LimitNext(_)
            | Self::KeyNextSpawn { .. }
            | Self::FailNextWait { .. }
            | Self::Ending { .. }
            | Self::AboutNext { .. }
            | Self::IsReplaced
            | Self::Failing(_)
            | Self::IsInTransaction
            | Self::NoteUndo
            | Self::LastSqlStep { .. }
            | Self::NoteSqlStep { .. }
            | Self::Shield => None,
        }
    }

    /// Converts the name, the key and the value of an operation.
    #[expect(clippy::too_many_lines, reason = "it has one short arm for each operation")]
    pub fn map<N, K, V>(
        self,
        to_name: impl FnOnce(Name) -> N,
        to_key: impl FnOnce(Key) -> K,
        to_value: impl FnOnce(Value) -> V,
    ) -> OperationOf<N, K, V> {
        match self {
            Self::Read { table, key } => {
                OperationOf::Read { table: to_name(table), key: to_key(key) }
            }
            Self::ReadMany { table, keys } => {
                OperationOf::ReadMany { table: to_name(table), keys: to_value(keys) }
            }
            Self::Write { table, key, value } => OperationOf::Write {
                table: to_name(table),
                key: to_key(key),
                value: value.map(to_value),
            },
            Self::WriteAt { table, key, offset, bytes } => OperationOf::WriteAt {
                table: to_name(table),
                key: to_key(key),
                offset,
                bytes: to_value(bytes),
            },
            Self::TxnBegin => OperationOf::TxnBegin,
            Self::TxnCommit => OperationOf::TxnCommit,
            Self::TxnAbort => OperationOf::TxnAbort,
            Self::Call { function, input } => {
                OperationOf::Call { function: to_name(function), input: to_value(input) }
            }
            Self::CallBegin { function, input } => {
                OperationOf::CallBegin { function: to_name(function), input: to_value(input) }
            }
            Self::Join { call } => OperationOf::Join { call },
            Self::Spawn { function, input } => {
                OperationOf::Spawn { function: to_name(function), input: to_value(input) }
            }
            Self::SideEffectBegin => OperationOf::SideEffectBegin,
            Self::NamedEffectBegin { name } => OperationOf::NamedEffectBegin { name: to_key(name) },
            Self::SideEffectDone { result } => {
                OperationOf::SideEffectDone { result: to_value(result) }
            }
            Self::Fence => OperationOf::Fence,
            Self::Now => OperationOf::Now,
            Self::Random => OperationOf::Random,
            Self::Secret { name } => OperationOf::Secret { name: to_name(name) },
            Self::Wait { request } => OperationOf::Wait { request: to_value(request) },
            Self::SpawnAt { function, input, at_ns } => {
                OperationOf::SpawnAt { function: to_name(function), input: to_value(input), at_ns }
            }
            Self::CancelChild { child } => OperationOf::CancelChild { child },
            Self::Scan { table, prefix, after } => OperationOf::Scan {
                table: to_name(table),
                prefix: to_key(prefix),
                after: after.map(to_value),
            },
            Self::LimitNext(limits) => OperationOf::LimitNext(limits),
            Self::Shield => OperationOf::Shield,
            Self::NoteUndo => OperationOf::NoteUndo,
            Self::LastSqlStep { secret } => OperationOf::LastSqlStep { secret: to_name(secret) },
            Self::NoteSqlStep { secret, step } => {
                OperationOf::NoteSqlStep { secret: to_name(secret), step: to_key(step) }
            }
            Self::AboutNext { digest } => OperationOf::AboutNext { digest },
            Self::IsReplaced => OperationOf::IsReplaced,
            Self::Failing(cause) => OperationOf::Failing(cause),
            Self::IsInTransaction => OperationOf::IsInTransaction,
            Self::FailNextWait { why } => OperationOf::FailNextWait { why: to_key(why) },
            Self::KeyNextSpawn { key } => OperationOf::KeyNextSpawn { key: to_key(key) },
            Self::Ending { undos, has_failed, has_panicked } => {
                OperationOf::Ending { undos, has_failed, has_panicked }
            }
            Self::NotUndone { function, input, error } => OperationOf::NotUndone {
                function: to_name(function),
                input: to_value(input),
                error: to_key(error),
            },
            Self::NextRound { input } => OperationOf::NextRound { input: to_value(input) },
        }
    }
}

impl<'a> Operation<'a> {
    pub(crate) fn encode(&self, to: &mut Encoder<'_>) -> EncodeResult {
        match *self {
            Self::Read { table, key } => {
                to.0.u8(1);
                to.table(table)?;
                return to.key(key);
            }
            Self::Write { table, key, value } => return encode_object(to, 2, table, key, value),
            Self::TxnBegin => to.0.u8(3),
            Self::TxnCommit => to.0.u8(4),
            Self::TxnAbort => to.0.u8(5),
            Self::Call { function, input } => return to.call(6, function, input),
            Self::CallBegin { function, input } => return to.call(7, function, input),
            Self::Join { call } => to.0.u8(8).u64(call),
            Self::Spawn { function, input } => return to.call(9, function, input),
            Self::SideEffectBegin => to.0.u8(10),
            Self::SideEffectDone { result } => return to.kind(11).data(result),
            Self::Fence => to.0.u8(12),
            Self::Now => to.0.u8(13),
            Self::Random => to.0.u8(14),
            Self::NamedEffectBegin { name } => return to.kind(15).key(name),
            Self::Wait { request } => return to.kind(16).data(request),
            Self::SpawnAt { function, input, at_ns } => {
                to.call(17, function, input)?;
                to.0.u64(at_ns)
            }
            Self::CancelChild { child } => to.0.u8(18).u128(child),
            Self::Scan { table, prefix, after } => {
                return encode_object(to, 19, table, prefix, after);
            }
            Self::Secret { name } => return to.kind(20).table(name),
            Self::ReadMany { table, keys } => {
                to.kind(21).table(table)?;
                return to.data(keys);
            }
            Self::LimitNext(StepLimits { max_attempts, retry_for_ms, timeout_ms }) => {
                to.0.u8(22).u32(max_attempts).u64(retry_for_ms).u64(timeout_ms)
            }
            Self::Shield => to.0.u8(23),
            Self::NotUndone { function, input, error } => {
                to.call(24, function, input)?;
                return to.key(error);
            }
            Self::NextRound { input } => return to.kind(25).data(input),
            Self::KeyNextSpawn { key } => return to.kind(26).key(key),
            Self::Ending { undos, has_failed, has_panicked } => {
                to.0.u8(27).u32(undos).u8(has_failed.into()).u8(has_panicked.into())
            }
            Self::AboutNext { digest } => to.0.u8(28).u64(digest),
            Self::IsReplaced => to.0.u8(29),
            Self::FailNextWait { why } => return to.kind(30).key(why),
            Self::Failing(cause) => to.0.u8(31).u8(cause.code()),
            Self::IsInTransaction => to.0.u8(32),
            Self::NoteUndo => to.0.u8(34),
            Self::LastSqlStep { secret } => return to.kind(35).table(secret),
            Self::NoteSqlStep { secret, step } => {
                to.kind(36).table(secret)?;
                return to.key(step);
            }
            Self::WriteAt { table, key, offset, bytes } => {
                to.kind(33).table(table)?;
                to.key(key)?;
                to.data(bytes)?;
                to.0.u64(offset)
            }
        };
        Ok(())
    }

    pub(crate) fn decode(from: &mut Decoder<'a>) -> Result<Self, DecodeError> {
        Ok(match from.0.u8()? {
            1 => Self::Read { table: from.table()?, key: from.key()? },
            2 => {
                let (table, key) = (from.table()?, from.key()?);
                let value = if from.0.flag()? { Some(from.data()?) } else { None };
                Self::Write { table, key, value }
            }
            3 => Self::TxnBegin,
            4 => Self::TxnCommit,
            5 => Self::TxnAbort,
            6 => Self::Call { function: from.function()?, input: from.data()? },
            7 => Self::CallBegin { function: from.function()?, input: from.data()? },
            8 => Self::Join { call: from.0.u64()? },
            9 => Self::Spawn { function: from.function()?, input: from.data()? },
            10 => Self::SideEffectBegin,
            11 => Self::SideEffectDone { result: from.data()? },
            12 => Self::Fence,
            13 => Self::Now,
            14 => Self::Random,
            15 => Self::NamedEffectBegin { name: from.key()? },
            16 => Self::Wait { request: from.data()? },
            17 => Self::SpawnAt {
                function: from.function()?,
                input: from.data()?,
                at_ns: from.0.u64()?,
            },
            18 => Self::CancelChild { child: from.0.u128()? },
            19 => {
                let (table, prefix) = (from.table()?, from.key()?);
                let after = if from.0.flag()? { Some(from.data()?) } else { None };
                Self::Scan { table, prefix, after }
            }
            20 => Self::Secret { name: from.table()? },
            21 => Self::ReadMany { table: from.table()?, keys: from.data()? },
            22 => Self::LimitNext(StepLimits {
                max_attempts: from.0.u32()?,
                retry_for_ms: from.0.u64()?,
                timeout_ms: from.0.u64()?,
            }),
            23 => Self::Shield,
            24 => Self::NotUndone {
                function: from.function()?,
                input: from.data()?,
                error: from.key()?,
            },
            25 => Self::NextRound { input: from.data()? },
            26 => Self::KeyNextSpawn { key: from.key()? },
            27 => Self::Ending {
                undos: from.0.u32()?,
                has_failed: from.0.flag()?,
                has_panicked: from.0.flag()?,
            },
            28 => Self::AboutNext { digest: from.0.u64()? },
            29 => Self::IsReplaced,
            30 => Self::FailNextWait { why: from.key()? },
            31 => Self::Failing(from.code(Cause::from_code)?),
            32 => Self::IsInTransaction,
            34 => Self::NoteUndo,
            35 => Self::LastSqlStep { secret: from.table()? },
            36 => Self::NoteSqlStep { secret: from.table()?, step: from.key()? },
            33 => Self::WriteAt {
                table: from.table()?,
                key: from.key()?,
                bytes: from.data()?,
                offset: from.0.u64()?,
            },
            other => return from.invalid_value(other),
        })
    }
}

/// Encodes an operation of this kind that has a table, a key, and perhaps a value.
fn encode_object(
    to: &mut Encoder<'_>,
    kind: u8,
    table: &str,
    key: &[u8],
    value: Option<Data<'_>>,
) -> EncodeResult {
    to.0.u8(kind);
    to.table(table)?;
    to.key(key)?;
    to.0.u8(u8::from(value.is_some()));
    value.map_or(Ok(()), |value| to.data(value))
}

impl<Value, Text> OutcomeOf<Value, Text> {
    /// Converts the value and the text of an outcome.
    pub fn try_map<V, T, Error>(
        self,
        to_value: impl FnOnce(Value) -> Result<V, Error>,
        to_text: impl FnOnce(Text) -> T,
    ) -> Result<OutcomeOf<V, T>, Error> {
        Ok(match self {
            Self::Done => OutcomeOf::Done,
            Self::Value(value) => OutcomeOf::Value(to_value(value)?),
            Self::Absent => OutcomeOf::Absent,
            Self::Committed => OutcomeOf::Committed,
            Self::Conflict => OutcomeOf::Conflict,
            Self::Go => OutcomeOf::Go,
            Self::Time(ns) => OutcomeOf::Time(ns),
            Self::Instance(id) => OutcomeOf::Instance(id),
            Self::Draw(bytes) => OutcomeOf::Draw(bytes),
            Self::CalleeFailed(error) => OutcomeOf::CalleeFailed(to_value(error)?),
            Self::Refused { code, text } => OutcomeOf::Refused { code, text: to_text(text) },
            Self::Ended(reason) => OutcomeOf::Ended(reason),
        })
    }
}

impl<'a> Outcome<'a> {
    pub(crate) fn encode(&self, to: &mut Encoder<'_>) -> EncodeResult {
        match *self {
            Self::Done => to.0.u8(1),
            Self::Value(data) => {
                to.0.u8(2);
                return to.data(data);
            }
            Self::Absent => to.0.u8(3),
            Self::Committed => to.0.u8(4),
            Self::Conflict => to.0.u8(5),
            Self::Go => to.0.u8(6),
            Self::Time(ns) => to.0.u8(7).u64(ns),
            Self::Instance(id) => to.0.u8(8).u128(id),
            Self::Draw(bytes) => to.0.u8(9).raw(&bytes),
            Self::CalleeFailed(data) => {
                to.0.u8(10);
                return to.data(data);
            }
            Self::Refused { code, text } => {
                to.0.u8(11).u8(code.code());
                return to.text(text);
            }
            Self::Ended(reason) => to.0.u8(12).u8(reason.code()),
        };
        Ok(())
    }

    pub(crate) fn decode(from: &mut Decoder<'a>) -> Result<Self, DecodeError> {
        Ok(match from.0.u8()? {
            1 => Self::Done,
            2 => Self::Value(from.data()?),
            3 => Self::Absent,
            4 => Self::Committed,
            5 => Self::Conflict,
            6 => Self::Go,
            7 => Self::Time(from.0.u64()?),
            8 => Self::Instance(from.0.u128()?),
            9 => Self::Draw(from.random_bytes()?),
            10 => Self::CalleeFailed(from.data()?),
            11 => Self::Refused { code: from.code(Refusal::from_code)?, text: from.text()? },
            12 => Self::Ended(from.code(EndReason::from_code)?),
            other => return from.invalid_value(other),
        })
    }
}
