"""The operations of a function. `Ctx` declares each once more, and describes it."""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, NoReturn, ParamSpec, Self, cast, overload
from uuid import UUID

from halfmoon import _scopes
from halfmoon._attempt import Attempt, Turn, printable
from halfmoon._codec import is_structure
from halfmoon._effects import Effect
from halfmoon._errors import Fail, Misuse, NextRound, Retry, Unreadable
from halfmoon._subjects import subject_of
from halfmoon._types import (
    EPOCH,
    Changed,
    Duration,
    Function,
    In,
    Key,
    Out,
    Page,
    Pending,
    Postgres,
    Secret,
    T,
    Table,
    Until,
    function_of,
    key_bytes,
    to_ns,
    to_timedelta,
)

if TYPE_CHECKING:
    from psycopg import AsyncConnection
    from typing_extensions import Buffer

    from halfmoon import _native

P = ParamSpec("P")
Level = Literal["debug", "info", "warning", "error"]


class Handle:
    """What a context and a transaction have in common."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._operations = attempt.operations
        self._turn = Turn(attempt)
        self._refusals = attempt.refusals

    async def _do(self, begin: Callable[P, _native.Step[T]], *args: P.args, **kwargs: P.kwargs) -> T:
        with self._turn:
            return await self._attempt.do(begin(*args, **kwargs))

    def _decode(self, table: Table[T], key: Key, data: bytes | None) -> T | None:
        try:
            value = table._decode(key, data)
        except Retry as error:
            self._operations.note_unreadable(printable(str(error)))
            raise
        if table._codec.decode is not bytes:
            place, data = (table.name, key_bytes(key)), data or b""
            self._operations.note_read(*place, data, table._rewrite, table.removed)
            self._attempt.origins.note(*place, value if table._has_fields else None, len(data))
        return value

    def _encode(self, table: Table[T], key: Key, value: T) -> bytes:
        """Keeps the fields of the object that its type does not know."""
        (encode, decode), origins = table._codec, self._attempt.origins
        data = encode(value)
        if decode is bytes or (b"{" not in data and not origins):
            return data
        keep = self._operations.with_unknown_fields
        with self._turn:
            return keep(table.name, key_bytes(key), data, lambda: origins.of(value))

    def _callee(self, function: Function[Any, Any] | str) -> Function[Any, Any]:
        if isinstance(function, str):
            with self._turn:
                self._operations.note_call_by_name()
        with self._refusals:
            return function_of(function)

    def _result(self, function: Function[Any, Out], data: bytes) -> Out:
        try:
            return function._result(data)
        except Unreadable as error:
            self._operations.note_unread_result(printable(str(error)))
            raise

    async def read(self, table: Table[T], key: Key) -> T | None:
        """Reads an object."""
        with self._refusals:
            data = await self._do(self._operations.read, table.name, key_bytes(key))
        return self._decode(table, key, data)

    async def view(self, table: Table[Any], key: Key) -> AbstractContextManager[memoryview | None]:
        """Reads the bytes of an object without a copy: `with await ctx.view(table, key) as data:`."""
        with self._refusals:
            return _lend(await self._do(self._operations.view, table.name, key_bytes(key)))

    async def draft(self, length: int) -> memoryview:
        """Allocates memory in which to build a long value."""
        return memoryview(await self._do(self._operations.draft, length))

    async def read_many(self, table: Table[T], keys: Iterable[Key]) -> list[T | None]:
        """Reads objects of one table at once. Returns their values in the order of the keys."""
        with self._refusals:
            if isinstance(keys, str | bytes):
                raise TypeError("read_many takes several keys, such as a list; read takes one")
            listed = list(keys)
            values = await self._do(
                self._operations.read_many, table.name, [key_bytes(key) for key in listed]
            )
        return [self._decode(table, key, data) for key, data in zip(listed, values, strict=True)]

    @overload
    async def call(self, function: Function[In, Out], input: In) -> Out: ...
    @overload
    async def call(self, function: str, input: object) -> Any: ...
    async def call(self, function: Function[Any, Any] | str, input: object) -> Any:
        """Calls a function, and waits for its result.

        A function that waits or is in a queue becomes a child, so only a function that waits can call it.
        """
        callee = self._callee(function)
        with self._refusals:
            result = await self._do(self._operations.call, callee.name, callee._input.encode(input))
        return self._result(callee, result)

    async def now_ns(self) -> int:
        """The time of the call's last step, in ns since 1970."""
        return await self._do(self._operations.now_ns)

    async def now(self) -> datetime:
        """`now_ns` as a time in UTC."""
        return EPOCH + timedelta(microseconds=await self.now_ns() // 1000)


class AsyncTxn(Handle):
    """The handle for the body of a transaction. The operations are those of `Txn`."""

    async def write(self, table: Table[T], key: Key, value: T) -> None:
        """Writes an object when the transaction commits."""
        with self._refusals:
            data = self._encode(table, key, value)
            await self._do(self._operations.write_in_transaction, table.name, key_bytes(key), data)

    async def write_at(self, table: Table[bytes], key: Key, offset: int, data: Buffer) -> None:
        """Writes a range of an object when the transaction commits."""
        with self._refusals:
            if table._codec.decode is not bytes:
                raise TypeError(f"write_at needs a table of bytes, and {table.name} has another type")
            if offset < 0:
                raise ValueError(f"the offset of a range is {offset}; it counts from the value's start")
            write, copy = self._operations.write_at, memoryview(data).tobytes()
            await self._do(write, table.name, key_bytes(key), offset, copy)

    async def write_draft(self, table: Table[Any], key: Key, draft: memoryview) -> None:
        """Writes an object from a draft when the transaction commits, and releases `draft`."""
        with self._refusals:
            write = self._operations.write_draft_in_transaction
            await self._do(write, table.name, key_bytes(key), _release(draft))

    async def delete(self, table: Table[Any], key: Key) -> None:
        """Deletes an object when the transaction commits."""
        with self._refusals:
            await self._do(self._operations.write_in_transaction, table.name, key_bytes(key), None)


class AsyncCtx(Handle):
    """The handle for everything that an async function can do. `Ctx` describes the operations.

    Await each operation to its end before the next one begins, and put no timeout around it.
    """

    _effect_name: Key | None = None
    # While a side effect runs, its requests for secrets take this in turn.
    _effect_turn: AbstractAsyncContextManager[object] | None = None

    def __init__(self, attempt: Attempt, function: Function[Any, Any]) -> None:
        super().__init__(attempt)
        self._function = function

    @property
    def instance(self) -> int:
        """The id of this execution of the function. It is the same in every attempt."""
        return self._attempt.native.instance

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1. Use it only for logging."""
        return self._attempt.native.number

    @property
    def time_limit(self) -> timedelta | None:
        """The time that the function may take, anew after each side effect, wait or call."""
        return self._attempt.native.time_limit

    def log(self, text: str, level: Level = "info") -> None:
        """Writes a line for `halfmoon logs`."""
        self._operations.log(level, text)

    # Objects

    async def read_latest(self, table: Table[T], key: Key) -> T | None:
        """Reads an object as it is now."""
        with self._refusals:
            data = await self._do(self._operations.read_latest, table.name, key_bytes(key))
        return self._decode(table, key, data)

    async def write(self, table: Table[T], key: Key, value: T) -> None:
        """Writes an object."""
        with self._refusals:
            data = self._encode(table, key, value)
            await self._do(self._operations.write, table.name, key_bytes(key), data)

    async def write_draft(self, table: Table[Any], key: Key, draft: memoryview) -> None:
        """Writes an object from memory that came from `draft`, and releases `draft`."""
        with self._refusals:
            await self._do(self._operations.write_draft, table.name, key_bytes(key), _release(draft))

    async def delete(self, table: Table[Any], key: Key) -> None:
        """Deletes an object."""
        with self._refusals:
            await self._do(self._operations.delete, table.name, key_bytes(key))

    async def fence(self) -> None:
        """Makes earlier writes visible to others before anything that follows."""
        await self._do(self._operations.fence)

    async def scan(self, table: Table[Any], prefix: Key = b"", after: Key | None = None) -> Page:
        """Lists one page of the keys that begin with `prefix`."""
        start = None if after is None else key_bytes(after)
        return Page(*await self._do(self._operations.scan, table.name, key_bytes(prefix), start))

    # Transactions

    async def update(self, table: Table[T], key: Key, change: Callable[[T | None], T]) -> T:
        """Replaces an object by the result of `change`, as one step."""

        async def body(txn: AsyncTxn) -> T:
            new = change(await txn.read(table, key))
            await txn.write(table, key, new)
            return new

        return await self.transaction(body)

    async def transaction(self, body: Callable[[AsyncTxn], Awaitable[T]]) -> T:
        """Runs `body` so that all its reads and writes happen at one moment, or not at all."""
        attempt = self._attempt
        with self._turn:
            while True:
                await attempt.do(self._operations.begin_transaction())
                txn, self._refusals.first = AsyncTxn(attempt), attempt.misuse
                try:
                    result = await body(txn)
                    _scopes.check(result)
                    attempt.pass_refusal_on()
                except Fail:
                    if await attempt.do(self._operations.end_transaction(True)):
                        raise
                except BaseException as error:
                    raise attempt.end_with(error) from error
                else:
                    if await attempt.do(self._operations.end_transaction(False)):
                        return result
                finally:
                    txn._turn.close()

    # Calls

    @overload
    async def begin_call(self, function: Function[In, Out], input: In) -> Pending[Out]: ...
    @overload
    async def begin_call(self, function: str, input: object) -> Pending[Any]: ...
    async def begin_call(self, function: Function[Any, Any] | str, input: object) -> Pending[Any]:
        """Begins to call a function, and does not wait for its end."""
        callee = self._callee(function)
        with self._refusals:
            data = callee._input.encode(input)
            return Pending(callee, await self._do(self._operations.begin_call, callee.name, data))

    async def join(self, call: Pending[Out]) -> Out:
        """Waits for the result of a call."""
        [result] = await self.join_all([call])
        if isinstance(result, Fail):
            raise result
        return result

    async def join_all(self, calls: Iterable[Pending[Out]]) -> list[Out | Fail]:
        """Waits for several calls. Returns the result or the error of each."""
        calls = list(calls)
        for call in calls:
            if call._is_joined:
                raise Misuse("a call can be joined only once")
            call._is_joined = True

        results = await self._do(self._operations.join_all, [call._call for call in calls])
        return [
            result if isinstance(result, Fail) else self._result(call._function, result)
            for call, result in zip(calls, results, strict=True)
        ]

    @overload
    async def call_all(self, function: Function[In, Out], inputs: Iterable[In]) -> list[Out]: ...
    @overload
    async def call_all(self, function: str, inputs: Iterable[object]) -> list[Any]: ...
    async def call_all(self, function: Function[Any, Any] | str, inputs: Iterable[object]) -> list[Any]:
        """Calls a function with each input at once. When all have ended, the first error is raised."""
        callee = self._callee(function)
        results = await self.join_all([await self.begin_call(callee, input) for input in inputs])
        # This raises a cancel that is among the results.
        await self.join_all([])
        for result in results:
            if isinstance(result, Fail):
                raise result
        return results

    @overload
    async def spawn(self, function: Function[In, Any], input: In, *, key: str | None = None) -> int: ...
    @overload
    async def spawn(self, function: str, input: object, *, key: str | None = None) -> int: ...
    async def spawn(
        self, function: Function[Any, Any] | str, input: object, *, key: str | None = None
    ) -> int:
        """Starts a function exactly once, without waiting for its end."""
        return await self._spawn(self._callee(function), input, key, None)

    @overload
    async def spawn_at(
        self, time: datetime, function: Function[In, Any], input: In, *, key: str | None = None
    ) -> int: ...
    @overload
    async def spawn_at(
        self, time: datetime, function: str, input: object, *, key: str | None = None
    ) -> int: ...
    async def spawn_at(
        self, time: datetime, function: Function[Any, Any] | str, input: object, *, key: str | None = None
    ) -> int:
        """Starts a function exactly once, but not before `time`."""
        return await self._spawn(self._callee(function), input, key, to_ns(time))

    async def _spawn(
        self, callee: Function[Any, Any], input: object, key: str | None, at_ns: int | None
    ) -> int:
        with self._refusals:
            if not isinstance(key, str | None):
                raise TypeError(f"the key of a spawn is a str, not {type(key).__name__}")
            encoded = None if key is None else key.encode()
            return await self._do(
                self._operations.spawn, callee.name, callee._input.encode(input), encoded, at_ns
            )

    @overload
    def undo(self, function: Function[In, Any], input: In) -> None: ...
    @overload
    def undo(self, function: str, input: object) -> None: ...
    def undo(self, function: Function[Any, Any] | str, input: object) -> None:
        """Notes a call that is made if this function fails."""
        callee = self._callee(function)
        with self._refusals, self._turn:
            self._operations.undo(callee.name, callee._input.encode(input))

    # The world outside

    async def random_bytes(self) -> bytes:
        """32 random bytes, the same in every attempt."""
        return await self._do(self._operations.random_bytes)

    async def random(self) -> int:
        """A random number of 64 bits, the same in every attempt."""
        return await self._do(self._operations.random)

    async def uuid(self) -> UUID:
        """A random UUID, the same in every attempt."""
        return UUID(int=await self._do(self._operations.uuid))

    async def secret(self, name: str) -> Secret:
        """The value of a secret of this function's namespace."""
        if self._effect_turn is None:
            value = await self._do(self._operations.secret, name)
            self._attempt.secrets.update((value, value.strip()))
            return Secret(value)
        # A secret is no step, so the tasks or threads of a side effect may ask for it in any order.
        async with self._effect_turn:
            return Secret(await self._attempt.do(self._operations.secret(name)))

    def name_next_effect(self, name: Key) -> Self:
        """Gives the next side effect another name than that of its function."""
        self._effect_name = name
        return self

    def limit_next(
        self,
        *,
        max_attempts: int | None = None,
        retry_for: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Self:
        """Sets the limits of the next side effect, SQL step or call."""
        times = [None if it is None else to_timedelta(it) for it in (retry_for, timeout)]
        if (max_attempts is not None and max_attempts < 1) or timedelta(0) in times:
            raise ValueError("a limit is above zero; leave it out to have none")
        with self._turn:
            self._operations.limit_next(max_attempts or 0, *times)
        return self

    @overload
    async def side_effect(
        self, effect: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def side_effect(self, effect: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def side_effect(self, effect: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Calls `effect`, unless its result is recorded. If it is not `async`, it must not block."""
        named = Effect(effect, *args, **kwargs)

        async def run() -> bytes:
            result = effect(*args, **kwargs)
            result = await result if inspect.isawaitable(result) else result
            _scopes.check(result)
            return named.encode_anyhow(result)

        return await self._side_effect(named, run)

    async def _side_effect(self, effect: Effect, run: Callable[[], Awaitable[bytes]]) -> Any:
        """`run` makes the effect, and returns its record."""
        return self._outcome(effect, await self._record(effect, run))

    async def _record(self, effect: Effect, run: Callable[[], Awaitable[bytes]]) -> bytes:
        attempt = self._attempt
        with self._turn:
            # Y2. With its name, a side effect cannot get the result of another one.
            subject = subject_of(*effect.call, attempt.secrets)
            if subject is None and self._effect_name:
                subject = b""
            name, self._effect_name = self._effect_name or effect.name, None
            record = await attempt.do(self._operations.begin_side_effect(key_bytes(name), subject))
            if record is None:
                self._effect_turn = attempt.new_lock()
                outer = _scopes.current.set(_scopes.Scope(_scopes.Code.SIDE_EFFECT))
                try:
                    record = await run()
                except Fail as failure:
                    record = effect.encode_failure(failure)
                except Unreadable as error:
                    # Y13. The effect has made a call with a client, and that has succeeded.
                    record = effect.encode_loss(str(error))
                except BaseException as error:
                    raise attempt.end_with(error) from error
                finally:
                    self._effect_turn = None
                    _scopes.current.reset(outer)
                record = await attempt.do(self._operations.end_side_effect(record))
        return record

    def _outcome(self, effect: Effect, record: bytes) -> Any:
        """Y5. The first attempt gets what a later one would."""
        try:
            return effect.decode(record)
        except Unreadable as error:
            # The effect has happened, so the function must not go on as if it had failed.
            raise self._attempt.end_with(error) from None

    async def sql(self, database: Postgres, body: Callable[[AsyncConnection[Any]], Awaitable[T]]) -> T:
        """Runs `body` in a transaction of PostgreSQL that commits exactly once."""
        return await self._sql(database, body, only_reads=False, is_async=True)

    async def sql_read(self, database: Postgres, body: Callable[[AsyncConnection[Any]], Awaitable[T]]) -> T:
        """Runs `body` in a transaction of PostgreSQL that only reads, and records its result."""
        return await self._sql(database, body, only_reads=True, is_async=True)

    async def _sql(
        self, database: Postgres, body: Callable[[Any], T | Awaitable[T]], *, only_reads: bool, is_async: bool
    ) -> T:
        from halfmoon import _sql, _sql_pool

        # Q2
        step = None if only_reads else _sql.Step(await self.uuid(), await self.now_ns() // 10**9)
        address, effect = await self.secret(database.secret), Effect(body)
        earlier = await self._do(self._operations.earlier_sql_steps, database.secret)
        limit, has_run = self._operations.time_limit_of_next(), False

        async def run() -> bytes:
            nonlocal has_run
            pool, has_run = _sql_pool.pool_of(database, address.text(), is_async=is_async), True
            return await _sql.Job(database, pool, step, earlier, limit, effect, body).run()

        record = await self._record(effect, run)
        if step:
            await self._do(self._operations.note_sql_step, database.secret, step.id.int, step.at_s, has_run)
        result: T = self._outcome(effect, record)
        return result

    # Waits

    async def after(self, duration: Duration) -> datetime:
        """The time that is `duration` from now, for a deadline."""
        return await self._do(self._operations.after, to_timedelta(duration))

    async def sleep(self, duration: Duration) -> None:
        """Waits for this long, or a little longer."""
        await self._do(self._operations.sleep, to_timedelta(duration))

    async def wait(self, conditions: Sequence[Until], deadline: datetime | None = None) -> Changed | None:
        """Waits until one of up to 16 conditions holds. Returns `None` if the deadline comes first."""
        given = [until._condition for until in conditions]
        wanted = [it._call if isinstance(it, Pending) else (it[0].name, it[1], it[2]) for it in given]
        deadline_ns = None if deadline is None else to_ns(deadline)

        while changed := await self._do(self._operations.wait, wanted, deadline_ns):
            index, data = changed
            condition = given[index]
            if isinstance(condition, Pending) or (data is None and condition[2] is not None):
                return Changed(index, None)

            table, key, seen = condition
            wanted[index] = (table.name, key, data)
            try:
                value = self._decode(table, key, data)
            except Retry as error:
                # An object or an array may be from another version, with which the call can be resumed.
                if data and is_structure(data):
                    raise
                # Each attempt would get the same bytes here. The answer has come, so the deadline is met.
                self.log(f"{error}; the call waits until `halfmoon table put` corrects it", "error")
                deadline_ns = None
                continue

            # Another program may have written the value that was seen with other bytes.
            if data is not None and (seen is None or value != table._decode(key, seen)):
                return Changed(index, value)
            deadline_ns = None if deadline is None else to_ns(deadline)
        return None

    def next_round(self, input: object = None) -> NoReturn:
        """Ends this round of a loop. The function then begins anew with `input`."""
        raise NextRound(self._function._input.encode(input))

    async def promise(self, table: Table[T], key: Key, deadline: datetime | None = None) -> T | None:
        """Waits for a promise. Returns its value, or `None` if the deadline comes first."""
        changed = await self.wait([Until.exists(table, key)], deadline)
        if changed and changed.value is None and deadline and table._values not in (None, type(None)):
            raise Retry(
                f"key {key!r} of table {table.name} is None, which also stands for the deadline; resume the "
                "call with a version that uses ctx.wait([hm.Until.exists(table, key)], deadline)"
            )
        return None if changed is None else changed.value

    async def resolve(self, table: Table[T], key: Key, value: T) -> T:
        """Gives a promise a value, unless it has one. Returns the value that it has now."""

        async def body(txn: AsyncTxn) -> T:
            first = await txn._do(self._operations.read, table.name, key_bytes(key))
            if first is not None:
                return cast("T", self._decode(table, key, first))
            await txn.write(table, key, value)
            return value

        return await self.transaction(body)


@contextlib.contextmanager
def _lend(value: _native.View | None) -> Iterator[memoryview | None]:
    if value is None:
        yield None
        return

    view = memoryview(value)
    try:
        yield view
    finally:
        # Y6. If an array still uses the view, the memory is given back when that array is deleted.
        with contextlib.suppress(BufferError):
            view.release()


def _release(draft: memoryview) -> Any:
    """Releases a draft, and returns the object that owns its memory."""
    owner = draft.obj
    draft.release()
    return owner
