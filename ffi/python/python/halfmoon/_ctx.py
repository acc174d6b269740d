"""The operations of a function that has a thread of its own. Each blocks until it is done."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NoReturn, Self, overload
from uuid import UUID

from halfmoon import _scopes
from halfmoon._async_ctx import AsyncCtx, AsyncTxn, Level, P
from halfmoon._attempt import ready
from halfmoon._effects import Effect
from halfmoon._errors import Fail
from halfmoon._types import (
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
)

if TYPE_CHECKING:
    from psycopg import Connection
    from typing_extensions import Buffer


class Txn:
    """The handle for the body of a transaction, see `Ctx.transaction`."""

    def __init__(self, inner: AsyncTxn) -> None:
        self._inner = inner

    def read(self, table: Table[T], key: Key) -> T | None:
        """Reads an object: what this body has written, or otherwise the value in the snapshot."""
        return ready(self._inner.read(table, key))

    def read_many(self, table: Table[T], keys: Iterable[Key]) -> list[T | None]:
        """Reads objects of one table at once, as `Ctx.read_many` does."""
        return ready(self._inner.read_many(table, keys))

    def write(self, table: Table[T], key: Key, value: T) -> None:
        """Writes an object when the transaction commits."""
        ready(self._inner.write(table, key, value))

    def view(self, table: Table[Any], key: Key) -> AbstractContextManager[memoryview | None]:
        """Reads the bytes of an object without a copy, as `Ctx.view` does."""
        return ready(self._inner.view(table, key))

    def write_at(self, table: Table[bytes], key: Key, offset: int, data: Buffer) -> None:
        """Writes a range of an object when the transaction commits. Only the change travels and is flushed.

        The value grows if the range ends after it. An object that does not exist counts as empty. A range
        that begins after the value's end is refused, and nothing commits.
        """
        ready(self._inner.write_at(table, key, offset, data))

    def draft(self, length: int) -> memoryview:
        """Allocates memory in which to build a long value, as `Ctx.draft` does."""
        return ready(self._inner.draft(length))

    def write_draft(self, table: Table[Any], key: Key, draft: memoryview) -> None:
        """Writes an object from a draft when the transaction commits. This releases `draft`."""
        ready(self._inner.write_draft(table, key, draft))

    def delete(self, table: Table[Any], key: Key) -> None:
        """Deletes an object when the transaction commits."""
        ready(self._inner.delete(table, key))

    @overload
    def call(self, function: Function[In, Out], input: In) -> Out: ...
    @overload
    def call(self, function: str, input: object) -> Any: ...
    def call(self, function: Function[Any, Any] | str, input: object) -> Any:
        """Calls a function that takes part in the transaction."""
        return ready(self._inner.call(self._inner._callee(function), input))

    def now_ns(self) -> int:
        """The time of the transaction's snapshot, in ns since 1970."""
        return ready(self._inner.now_ns())

    def now(self) -> datetime:
        """`now_ns` as a time in UTC."""
        return ready(self._inner.now())


class Ctx:
    """The handle for everything that a function can do.

    Every operation may raise `Ended`. Then the attempt is over, so do not catch it.
    """

    def __init__(self, inner: AsyncCtx) -> None:
        self._inner = inner

    @property
    def instance(self) -> int:
        """The id of this execution of the function. It is the same in every attempt.

        A later call with the same idempotency key has the same id. `uuid` gives one that does not repeat.
        """
        return self._inner.instance

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1. It differs between attempts, so use it only for logging."""
        return self._inner.attempt

    @property
    def time_limit(self) -> timedelta | None:
        """The time that the function may take, anew after each side effect, wait or call."""
        return self._inner.time_limit

    def log(self, text: str, level: Level = "info") -> None:
        """Writes a line for `halfmoon logs`. Every attempt writes its own, and the line is shown once."""
        self._inner.log(text, level)

    # Objects

    def read(self, table: Table[T], key: Key) -> T | None:
        """Reads an object as of the function's last step, so every attempt reads the same value.

        A loop that only reads finds the same value for ever. `read_latest` sees what others write.
        """
        return ready(self._inner.read(table, key))

    def read_many(self, table: Table[T], keys: Iterable[Key]) -> list[T | None]:
        """Reads objects of one table at once. Returns their values in the order of the keys.

        Up to 256 objects take one round trip to storage, and may have 8 MiB together.
        """
        return ready(self._inner.read_many(table, keys))

    def read_latest(self, table: Table[T], key: Key) -> T | None:
        """Reads an object as it is now. This costs one record of the log."""
        return ready(self._inner.read_latest(table, key))

    def view(self, table: Table[Any], key: Key) -> AbstractContextManager[memoryview | None]:
        """Reads the bytes of an object without a copy: `with ctx.view(table, key) as data:`.

        The view is read-only, and takes room in the memory that the worker shares with its engine. An array
        that was made of it stays valid after the block, and keeps that room until it is deleted.
        """
        return ready(self._inner.view(table, key))

    def write(self, table: Table[T], key: Key, value: T) -> None:
        """Writes an object.

        Raises `Refused` if the call has read the object before its last effect, and somebody else has written
        it since. Read it again then, or use `update`.
        """
        ready(self._inner.write(table, key, value))

    def draft(self, length: int) -> memoryview:
        """Allocates memory in which to build a long value. At first, all its bytes are zero."""
        return ready(self._inner.draft(length))

    def write_draft(self, table: Table[Any], key: Key, draft: memoryview) -> None:
        """Writes an object from memory that came from `draft`, without a copy. This releases `draft`.

        Raises `BufferError` if an array or a slice of the draft still exists.
        """
        ready(self._inner.write_draft(table, key, draft))

    def delete(self, table: Table[Any], key: Key) -> None:
        """Deletes an object. It is no error if the object does not exist."""
        ready(self._inner.delete(table, key))

    def fence(self) -> None:
        """Makes earlier writes visible to others before anything that follows. Relaxed tables need this."""
        ready(self._inner.fence())

    def scan(self, table: Table[Any], prefix: Key = b"", after: Key | None = None) -> Page:
        """Lists up to 1,000 keys that begin with `prefix`. `after` is `next` of the page before."""
        return ready(self._inner.scan(table, prefix, after))

    # Transactions

    def update(self, table: Table[T], key: Key, change: Callable[[T | None], T]) -> T:
        """Replaces an object by the result of `change`, as one step. Returns the new value.

        `change` may run more than once. The table must be transactional.
        """
        return ready(self._inner.update(table, key, change))

    def transaction(self, body: Callable[[Txn], T]) -> T:
        """Runs `body` so that all its reads and writes happen at one moment, or not at all.

        The body runs again if others have changed what it has read, so it should have no other effects. If
        it raises `Fail`, its writes are dropped. Any other exception ends the attempt. If an operation
        of the body or of its callees is refused, nothing is committed, even if the body catches that.
        """

        async def run(txn: AsyncTxn) -> T:
            return body(Txn(txn))

        return ready(self._inner.transaction(run))

    # Calls

    @overload
    def call(self, function: Function[In, Out], input: In) -> Out: ...
    @overload
    def call(self, function: str, input: object) -> Any: ...
    def call(self, function: Function[Any, Any] | str, input: object) -> Any:
        """Calls a function, and waits for its result. Raises `CalleeFailed` if it fails.

        A function that waits or is in a queue becomes a child, so only a function that waits can call it.
        """
        return ready(self._inner.call(self._inner._callee(function), input))

    @overload
    def begin_call(self, function: Function[In, Out], input: In) -> Pending[Out]: ...
    @overload
    def begin_call(self, function: str, input: object) -> Pending[Any]: ...
    def begin_call(self, function: Function[Any, Any] | str, input: object) -> Pending[Any]:
        """Begins to call a function, and does not wait for its end. So several functions can run at once."""
        return ready(self._inner.begin_call(self._inner._callee(function), input))

    def join(self, call: Pending[Out]) -> Out:
        """Waits for the result of a call. From then on, this function sees what the callee wrote."""
        return ready(self._inner.join(call))

    def join_all(self, calls: Iterable[Pending[Out]]) -> list[Out | Fail]:
        """Waits for several calls. Returns the result or the error of each, in their order.

        `InDoubt` is raised, and so is `Cancelled` if no call has succeeded. Otherwise, that is among the
        results, and is raised by the next `begin_call` or wait, or in place of the function's result.
        """
        return ready(self._inner.join_all(calls))

    @overload
    def call_all(self, function: Function[In, Out], inputs: Iterable[In]) -> list[Out]: ...
    @overload
    def call_all(self, function: str, inputs: Iterable[object]) -> list[Any]: ...
    def call_all(self, function: Function[Any, Any] | str, inputs: Iterable[object]) -> list[Any]:
        """Calls a function with each input at once. When all have ended, the first error is raised."""
        return ready(self._inner.call_all(self._inner._callee(function), inputs))

    @overload
    def spawn(self, function: Function[In, Any], input: In, *, key: str | None = None) -> int: ...
    @overload
    def spawn(self, function: str, input: object, *, key: str | None = None) -> int: ...
    def spawn(self, function: Function[Any, Any] | str, input: object, *, key: str | None = None) -> int:
        """Starts a function exactly once, without waiting for its end. Returns the id of its instance.

        `key` is an idempotency key, by which a client finds the call. If a call of the function has it
        already, nothing is started, and the id is that of this call. If that has another input, `Refused` is
        raised.
        """
        return ready(self._inner.spawn(self._inner._callee(function), input, key=key))

    @overload
    def spawn_at(
        self, time: datetime, function: Function[In, Any], input: In, *, key: str | None = None
    ) -> int: ...
    @overload
    def spawn_at(self, time: datetime, function: str, input: object, *, key: str | None = None) -> int: ...
    def spawn_at(
        self, time: datetime, function: Function[Any, Any] | str, input: object, *, key: str | None = None
    ) -> int:
        """Starts a function as `spawn` does, but not before `time`. It runs the version deployed then."""
        return ready(self._inner.spawn_at(time, self._inner._callee(function), input, key=key))

    @overload
    def undo(self, function: Function[In, Any], input: In) -> None: ...
    @overload
    def undo(self, function: str, input: object) -> None: ...
    def undo(self, function: Function[Any, Any] | str, input: object) -> None:
        """Notes a call that makes up for something that this function does.

        If this function raises `Fail` or `InDoubt`, these calls are made first, the last one first. No cancel
        reaches them, and one that fails is listed as a failed call.
        """
        self._inner.undo(self._inner._callee(function), input)

    # The world outside

    def now_ns(self) -> int:
        """The time of the call's beginning or last step, in ns since 1970. All attempts get the same."""
        return ready(self._inner.now_ns())

    def now(self) -> datetime:
        """`now_ns` as a time in UTC."""
        return ready(self._inner.now())

    def random_bytes(self) -> bytes:
        """32 random bytes, the same in every attempt."""
        return ready(self._inner.random_bytes())

    def random(self) -> int:
        """A random number of 64 bits, the same in every attempt."""
        return ready(self._inner.random())

    def uuid(self) -> UUID:
        """A random UUID, the same in every attempt. No other call gets it, and no client can compute it."""
        return ready(self._inner.uuid())

    def secret(self, name: str) -> Secret:
        """The value that `halfmoon secret set` has given to a secret of this function's namespace.

        The value is not recorded, so do not let it decide which operations follow. A side effect and the body
        of a SQL step may call this. If the secret is not set, this attempt ends, and the call waits for it.
        """
        return ready(self._inner.secret(name))

    def name_next_effect(self, name: Key) -> Self:
        """Gives the next side effect another name than that of its function, of 1024 bytes at most."""
        self._inner.name_next_effect(name)
        return self

    def limit_next(
        self,
        *,
        max_attempts: int | None = None,
        retry_for: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Self:
        """Sets the limits of the next side effect or SQL step.

        If a call comes first, they are for each side effect below it that has none. At `max_attempts` or
        `retry_for`, the side effect raises `InDoubt`. With `timeout` alone, the function's own limits apply.

        Args:
            max_attempts: How often the side effect is sent at most, whatever crashes.
            retry_for: No try begins later than this (seconds) after the first one.
            timeout: How long (seconds) one try may take, in place of the function's timeout. Up to 24 hours.
        """
        self._inner.limit_next(max_attempts=max_attempts, retry_for=retry_for, timeout=timeout)
        return self

    def side_effect(self, effect: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Calls `effect` to do something to the world outside, or to take something from it.

        The result is recorded, and so is a `Fail`. From then on, no attempt calls `effect` again. Until then,
        it may run more than once. Any other exception ends the attempt.

        The result is decoded by the return type of `effect`, or as plain JSON if it has none. The name of
        `effect` is recorded, too. If a later attempt has another name at this place, the call is parked.
        So it is if another version gives other plain arguments. Only a hash of them is recorded.

        If the result cannot be recorded, `effect` is not called again, and each attempt ends here.
        """
        named = Effect(effect, *args, **kwargs)

        async def run() -> bytes:
            result = effect(*args, **kwargs)
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError(f"{named.name} is async, so only an async function can make this side effect")
            _scopes.check(result)
            return named.encode_anyhow(result)

        result: T = ready(self._inner._side_effect(named, run))
        return result

    def sql(self, database: Postgres, body: Callable[[Connection[Any]], T]) -> T:
        """Runs `body` in a transaction of PostgreSQL that commits exactly once. It gets psycopg's connection.

        `body` may run several times, so it should have no effects but its statements. It must not end the
        transaction. Its result is recorded like that of a side effect. `Fail` says that the transaction has
        not happened, and never will: `body` has raised it, or the database has refused the data.
        """
        return ready(self._inner._sql(database, body, only_reads=False, is_async=False))

    def sql_read(self, database: Postgres, body: Callable[[Connection[Any]], T]) -> T:
        """Like `sql`, for a transaction that only reads. That costs less, and works on a standby."""
        return ready(self._inner._sql(database, body, only_reads=True, is_async=False))

    # Waits. Only a function with `waits=True` may wait, and not in a transaction or while calls are not
    # joined. Each wait may raise `Cancelled`.

    def after(self, duration: Duration) -> datetime:
        """The time that is `duration` (seconds) from now, for a deadline. It is the same in every attempt."""
        return ready(self._inner.after(duration))

    def sleep(self, duration: Duration) -> None:
        """Waits for this long (seconds), or a little longer, without a thread or memory."""
        ready(self._inner.sleep(duration))

    def wait(self, conditions: Sequence[Until], deadline: datetime | None = None) -> Changed | None:
        """Waits until one of up to 16 conditions holds. Returns `None` if the deadline comes first."""
        return ready(self._inner.wait(conditions, deadline))

    def next_round(self, input: object = None) -> NoReturn:
        """Ends this round of a loop. The function then begins anew with `input`, under the same id.

        It runs the version that is deployed by then, and has no history that grows. As after a result, its
        children are joined first, and its undo calls are dropped.
        """
        self._inner.next_round(input)

    def promise(self, table: Table[T], key: Key, deadline: datetime | None = None) -> T | None:
        """Waits until an object of a watched table exists. Returns it, or `None` at the deadline."""
        return ready(self._inner.promise(table, key, deadline))

    def resolve(self, table: Table[T], key: Key, value: T) -> T:
        """Gives a promise a value, unless it has one. Returns the value that it has now."""
        return ready(self._inner.resolve(table, key, value))
