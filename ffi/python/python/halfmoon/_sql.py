"""SQL steps on psycopg, with the statements that `ffi/postgres/schema.sql` lists. That file has the rules.

Blocking and async functions share this code. For the first kind, nothing here suspends.
"""

import asyncio
import contextlib
import inspect
import os
import random
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from halfmoon import _native
from halfmoon._effects import Effect
from halfmoon._errors import Fail, Invalid, Retry
from halfmoon._http import has_ended
from halfmoon._types import Postgres

# The classes of SQLSTATE that are about the data. All other errors are about the server, its rights or the
# program, which a person can mend.
CLASSES_OF_DATA = ("21", "22", "23", "27", "44", "P0")
CLASS_OF_CONFLICTS = "40"
# How often one attempt begins a transaction that meets conflicts. Then the engine makes further attempts.
RUNS_MAX = 8
# How long a host may take to accept a connection, unless the address says otherwise.
CONNECT_TIMEOUT_S = 5
# An older connection that was not used is closed, because a firewall may have forgotten it.
IDLE_MAX_S = 60.0
# How often a worker deletes old steps, and for how long at most.
PRUNE_PAUSE_S = 60.0
PRUNE_TIME_MAX_S = 30.0

# The setting ends with the transaction. So it tells whether the body has ended that.
BEGIN = "select halfmoon.begin_step(%s, %s, %s), set_config('halfmoon.step', %s, true)"
END = "select halfmoon.end_step(%s, %s, %s) where current_setting('halfmoon.step', true) = %s"
BEGIN_READ = (
    "select set_config('transaction_read_only', 'on', true), set_config('statement_timeout', %(ms)s, true), "
    "set_config('idle_in_transaction_session_timeout', %(ms)s, true)"
)

Connection = psycopg.Connection[Any] | psycopg.AsyncConnection[Any]


async def _done(result: Any) -> Any:
    """The result of a method, whether its class is blocking or async."""
    return await result if inspect.isawaitable(result) else result


class Pool:
    """The connections of this worker to one database: those of all threads, or those of one event loop."""

    def __init__(self, database: Postgres, address: str, loop: asyncio.AbstractEventLoop | None) -> None:
        try:
            self._options: dict[str, Any] = {
                "connect_timeout": CONNECT_TIMEOUT_S,
                **conninfo_to_dict(address),
            }
        except psycopg.Error:
            # The error would quote the password.
            raise Retry(f"the secret {database.secret} is no address of PostgreSQL") from None
        self.address = address
        self.loop = loop
        self._database = database
        count = database.connections
        self._room = asyncio.Semaphore(count) if loop else threading.Semaphore(count)
        self._idle: list[tuple[Connection, float]] = []
        self._prune_at = 0.0

    @contextlib.asynccontextmanager
    async def lease(self, deadline: float) -> AsyncIterator[Connection]:
        """Lends a connection. One whose transaction has not ended is closed, and the server rolls back.

        `deadline` is a time of `time.monotonic`. From then on, the connection fails.
        """
        await self._wait_for_room(deadline)
        try:
            connection = await self._take()
            try:
                with self._cut_at(deadline, connection):
                    yield connection
            finally:
                if connection.info.transaction_status == TransactionStatus.IDLE:
                    self._idle.append((connection, time.monotonic()))
                else:
                    connection.pgconn.finish()
        finally:
            self._room.release()

    async def _wait_for_room(self, deadline: float) -> None:
        left_s = max(deadline - time.monotonic(), 0)
        if isinstance(self._room, asyncio.Semaphore):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await self._room.acquire()
                return
        elif self._room.acquire(timeout=left_s):
            return
        raise psycopg.OperationalError("all connections are in use")

    @contextlib.contextmanager
    def _cut_at(self, deadline: float, connection: Connection) -> Iterator[None]:
        """A timeout would not do, because psycopg answers it by waiting for the server."""
        with socket.socket(fileno=os.dup(connection.fileno())) as own:

            def cut() -> None:
                with contextlib.suppress(OSError):
                    own.shutdown(socket.SHUT_RDWR)

            left_s = deadline - time.monotonic()
            timer = self.loop.call_later(left_s, cut) if self.loop else threading.Timer(left_s, cut)
            if isinstance(timer, threading.Timer):
                timer.start()
            try:
                yield
            finally:
                timer.cancel()
                if isinstance(timer, threading.Timer):
                    timer.join()

    async def _take(self) -> Connection:
        with contextlib.suppress(IndexError):
            while True:
                idle, since = self._idle.pop()
                if time.monotonic() - since < IDLE_MAX_S and not has_ended(idle.fileno()):
                    return idle
                idle.pgconn.finish()

        kind = psycopg.AsyncConnection if self.loop else psycopg.Connection
        # A pooler may hand the next transaction to another session, which lacks prepared statements.
        connection: Connection = await _done(kind.connect(prepare_threshold=None, **self._options))
        if self._database.serializable:
            await _done(connection.set_isolation_level(psycopg.IsolationLevel.SERIALIZABLE))
        return connection

    def prune_now_and_then(self, now_s: int) -> None:
        if time.monotonic() >= self._prune_at:
            self._prune_at = time.monotonic() + PRUNE_PAUSE_S
            threading.Thread(name="prune", target=self._prune, args=[now_s], daemon=True).start()

    def _prune(self, now_s: int) -> None:
        end = time.monotonic() + PRUNE_TIME_MAX_S
        try:
            with psycopg.connect(prepare_threshold=None, **self._options) as connection:
                connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
                while connection.execute("select halfmoon.prune(%s)", [now_s]).fetchone() == (True,):
                    connection.commit()
                    if time.monotonic() > end:
                        break
        except psycopg.Error as error:
            print(
                f"PostgreSQL {self._database.secret}: cannot delete old steps: {_text(error)}",
                file=sys.stderr,
            )


# The databases are constants of the program, and a worker has one event loop. So these are few.
_pools: dict[tuple[Postgres, bool], Pool] = {}
_pools_lock = threading.Lock()


def pool_of(database: Postgres, address: str, *, is_async: bool) -> Pool:
    loop = asyncio.get_running_loop() if is_async else None
    with _pools_lock:
        pool = _pools.get((database, is_async))
        if pool is None or pool.address != address or pool.loop is not loop:
            pool = _pools[database, is_async] = Pool(database, address, loop)
        return pool


@dataclass(frozen=True)
class Step:
    """What names a step in the database. It is the same in every attempt."""

    id: UUID
    at_s: int


@dataclass
class Job:
    """A transaction that an attempt has to make."""

    database: Postgres
    pool: Pool
    # `None`: the transaction only reads.
    step: Step | None
    time_limit: timedelta | None
    effect: Effect
    body: Callable[[Any], object | Awaitable[object]]
    # The record of the body's failure, which is stored in a transaction of its own.
    _refusal: bytes | None = None

    async def run(self) -> bytes:
        """Returns the record of the outcome once it is final. An exception ends the attempt."""
        deadline = time.monotonic() + self._limit_ms() / 1000
        for run in range(1, RUNS_MAX + 1):
            try:
                async with self.pool.lease(deadline) as connection:
                    record = await self._transact(connection)
            except (Fail, psycopg.Error) as error:
                trouble = _text(error) if isinstance(error, psycopg.Error) else str(error)
                if _is_about_data(error) and self._refusal is None:
                    # Q3. A rival may have succeeded since the rollback. Then the next run finds its outcome.
                    self._refusal = self.effect.encode_failure(Fail(trouble))
                    if self.step is None:
                        return self._refusal
                elif _is_of_class(error, CLASS_OF_CONFLICTS):
                    pause_s = random.uniform(0, 2**run / 1000)
                    await _done((asyncio.sleep if self.pool.loop else time.sleep)(pause_s))
                else:
                    break
            else:
                if self.step:
                    self.pool.prune_now_and_then(self.step.at_s)
                return record

        late = "the time for the step is over: " if time.monotonic() >= deadline else ""
        raise Retry(f"PostgreSQL {self.database.secret}: {late}{trouble}")

    def _limit_ms(self) -> int:
        """A little less than the attempt may take, so that the error usually names the database."""
        limit = self.time_limit or timedelta(milliseconds=_native.TIMEOUT_MAX_MS)
        return max(int(limit.total_seconds() * 900), 1)

    async def _transact(self, connection: Connection) -> bytes:
        try:
            return await self._transact_once(connection)
        except SchemaMissing:
            async with _transaction(connection):
                await _done(connection.execute("set transaction isolation level read committed"))
                await _done(connection.execute(_native.SQL_SCHEMA.encode()))
            return await self._transact_once(connection)

    async def _transact_once(self, connection: Connection) -> bytes:
        step = self.step
        async with _transaction(connection):
            # Q7. A result that is found counts only after the commit, too.
            record = await self._begin(connection)
            if record is not None:
                return record

            record = self._refusal or await self._run_body(connection)
            # Q1
            if step and not await _first_row(connection, END, [step.id, step.at_s, record, str(step.id)]):
                raise Retry("the body of a SQL step has ended its transaction")
            return record

    async def _begin(self, connection: Connection) -> bytes | None:
        """Returns the record that an earlier attempt has stored."""
        limit_ms = self._limit_ms()
        if self.step is None:
            await _first_row(connection, BEGIN_READ, {"ms": str(limit_ms)})
            return None

        try:
            row = await _first_row(
                connection, BEGIN, [self.step.id, self.step.at_s, limit_ms, str(self.step.id)]
            )
        except (psycopg.errors.InvalidSchemaName, psycopg.errors.UndefinedFunction) as error:
            raise SchemaMissing(_text(error)) from None
        return None if row[0] is None else bytes(row[0])

    async def _run_body(self, connection: Connection) -> bytes:
        try:
            result = await _done(self.body(connection))
        except psycopg.Rollback:
            raise Fail("the transaction was rolled back") from None

        # After the commit, it would be too late to fail.
        record = self.effect.encode(result)
        if len(record) > _native.VALUE_MAX_BYTES:
            raise Invalid(f"the result of a SQL step has more than {_native.VALUE_MAX_BYTES} bytes")
        self.effect.decode(record)
        return record


class SchemaMissing(Exception):
    """The database lacks the schema `halfmoon`, which `halfmoon sql schema` prints."""


@contextlib.asynccontextmanager
async def _transaction(connection: Connection) -> AsyncIterator[None]:
    """Within this block, psycopg refuses `commit()` and `rollback()`."""
    if isinstance(connection, psycopg.AsyncConnection):
        async with connection.transaction():
            yield
    else:
        with connection.transaction():
            yield


async def _first_row(connection: Connection, query: str, parameters: Any) -> Any:
    # A body may have given the connection another kind of rows.
    cursor = await _done(connection.cursor(row_factory=tuple_row).execute(query.encode(), parameters))
    return await _done(cursor.fetchone())


def _is_of_class(error: Exception, classes: str | tuple[str, ...]) -> bool:
    return isinstance(error, psycopg.Error) and (error.sqlstate or "").startswith(classes)


def _is_about_data(error: Exception) -> bool:
    """psycopg refuses some data by itself, such as a text with a zero byte."""
    return isinstance(error, Fail | psycopg.DataError) or _is_of_class(error, CLASSES_OF_DATA)


def _text(error: psycopg.Error) -> str:
    """An error without the details of the database, because they quote users' rows."""
    return f"{error.diag.message_primary} (SQLSTATE {error.sqlstate})" if error.sqlstate else str(error)
