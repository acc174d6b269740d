"""SQL steps on psycopg, with the statements that `ffi/postgres/schema.sql` lists. That file has the rules.

Blocking and async functions share this code. For the first kind, nothing here suspends.
"""

import asyncio
import contextlib
import inspect
import random
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from halfmoon import _native, _scopes
from halfmoon._codec import Unfit
from halfmoon._effects import Effect
from halfmoon._errors import Fail, Retry
from halfmoon._sql_pool import AsyncSession, Connection, Pool, done
from halfmoon._sql_rivals import Rejections
from halfmoon._types import Postgres

# The classes of SQLSTATE that are about the data. All other errors are about the server, its rights or the
# program, which a person can mend.
CLASSES_OF_DATA = ("21", "22", "23", "27", "44", "P0")
CLASS_OF_CONFLICTS = "40"
# An earlier body has prepared a statement with the same name. A new connection does not have it.
DUPLICATE_STATEMENT = "42P05"
SCHEMA_IS_MISSING = (
    psycopg.errors.InvalidSchemaName,
    psycopg.errors.UndefinedFunction,
    psycopg.errors.UndefinedTable,
)
# How often one attempt begins a transaction that meets conflicts. Of the steps that change one row at the
# same time, only one commits. Then the engine makes further attempts.
RUNS_MAX = 100
# The longest pause before such a run doubles this often, from 1 ms on. So all runs take about 6 s.
DOUBLINGS_MAX = 7
# How often a worker deletes old steps, and for how long at most.
PRUNE_PAUSE_S = 60.0
PRUNE_TIME_MAX_S = 30.0

# The setting ends with the transaction. So it tells whether the body has ended that.
BEGIN = """
    begin isolation level {level};
    select halfmoon.begin_step('{id}', {at_s}, {ms}), txid_current_snapshot()::text,
        set_config('halfmoon.step', '{id}', true)
"""
END = """
    do $$ begin
        if current_setting('halfmoon.step', true) is distinct from '{id}' then
            raise 'the body of a SQL step has ended its transaction' using errcode = 'HM002';
        end if;
    end $$;
    select halfmoon.end_step('{id}', {at_s}, decode('{record}', 'hex'));
"""
# Stricter limits of the server stay.
BEGIN_READ = """
    begin isolation level {level} read only;
    select set_config(name, '{ms}', true)
    from unnest(array['statement_timeout', 'idle_in_transaction_session_timeout']) name
    where current_setting(name) = '0' or current_setting(name)::interval > {ms} * interval '1 ms'
"""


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
    # The id and the time of steps that have committed.
    earlier: list[tuple[int, int]]
    time_limit: timedelta | None
    effect: Effect
    body: Callable[[Any], object | Awaitable[object]]
    # The record of the body's failure, which is stored in a transaction of its own.
    _refusal: bytes | None = None
    _rejections: Rejections = field(init=False)
    # The snapshot of the current run, if it writes.
    _snapshot: str | None = None
    # Whether the error of the last run is about the data, and no rival has caused it.
    _is_refused: bool = False

    def __post_init__(self) -> None:
        self._rejections = Rejections(self._limit_ms() / 1000)

    async def run(self) -> bytes:
        """Returns the record of the outcome once it is final. An exception ends the attempt."""
        deadline = time.monotonic() + self._limit_ms() / 1000
        for run in range(1, RUNS_MAX + 1):
            self._snapshot, self._is_refused = None, False
            try:
                async with self.pool.lease(deadline) as connection:
                    record = await self._transact(connection)
            except (Fail, psycopg.Error) as error:
                trouble = _text(error) if isinstance(error, psycopg.Error) else str(error)
                if self._is_refused and self._refusal is None:
                    # Q3. A rival may have succeeded since the rollback. Then the next run finds its outcome.
                    failure = error if isinstance(error, Fail) else Fail(trouble)
                    self._refusal = self.effect.encode_failure(failure)
                    if self.step is None:
                        return self._refusal
                elif _is_of_class(error, (CLASS_OF_CONFLICTS, DUPLICATE_STATEMENT)) or (
                    _is_about_data(error) and not self._is_refused
                ):
                    pause_s = random.uniform(0, 2 ** min(run, DOUBLINGS_MAX) / 1000)
                    await done((asyncio.sleep if self.pool.loop else time.sleep)(pause_s))
                else:
                    break
            else:
                self._prune_now_and_then()
                return record

        late = "the time for the step is over: " if time.monotonic() >= deadline else ""
        raise Retry(f"PostgreSQL {self.database.secret}: {late}{trouble}")

    def _limit_ms(self) -> int:
        """A little less than the attempt may take, so that the error usually names the database."""
        limit = self.time_limit or timedelta(milliseconds=_native.TIMEOUT_MAX_MS)
        return max(int(limit.total_seconds() * 900), 1)

    async def _transact(self, connection: Connection) -> bytes:
        try:
            record, store = await self._begin(connection), ""
            # Q7. A result that is found counts only after the commit, too.
            if record is None:
                record = self._refusal or await self._run_body(connection)
                if step := self.step:
                    store = END.format(id=step.id, at_s=step.at_s, record=record.hex())  # Q1
            await _commit(connection, store)
            return record
        except (Fail, psycopg.Error) as error:
            # After any other error, the server may be the wrong one by now. So the connection is closed.
            if _is_about_data(error):
                self._is_refused = await self._is_outcome(connection, error)
            elif _is_of_class(error, CLASS_OF_CONFLICTS):
                await _roll_back(connection)
            raise

    async def _is_outcome(self, connection: Connection, error: Exception) -> bool:
        """Q10. Rolls back after an error about the data. Returns false if a rival may have caused it."""
        cause = error if isinstance(error, psycopg.Error) else _failure_of(connection)
        if cause is None or cause.sqlstate is None:
            await _roll_back(connection)
            return True

        query = _native.SQL_RIVALS.replace("SNAPSHOT", self._snapshot) if self._snapshot else "select true"
        may_have_rival = await _roll_back(connection, then=query) is not False
        return self._rejections.add(cause, may_have_rival=may_have_rival)

    async def _begin(self, connection: Connection) -> bytes | None:
        """Returns the record that an earlier attempt has stored."""
        begin = self._begin_at(self.database.isolation)
        try:
            cursor = await _execute(connection, begin)
        except SCHEMA_IS_MISSING:
            await _create_schema(connection)
            cursor = await _execute(connection, begin)
        except psycopg.errors.FeatureNotSupported:
            if self.step:
                raise
            # A standby has no stricter level than this.
            cursor = await _execute(connection, self._begin_at("repeatable read"))

        while cursor.nextset():
            is_check = cursor.description and cursor.description[0].name == "gone_back"
            if is_check and (loss := await done(cursor.fetchone())):  # Q9
                raise psycopg.OperationalError(loss[0])
        if self.step is None:
            return None
        stored, self._snapshot, _ = await done(cursor.fetchone())
        return None if stored is None else bytes(stored)

    def _begin_at(self, level: str) -> str:
        """psycopg begins a transaction of its own before these statements."""
        rows = ", ".join(f"('{UUID(int=id)}'::uuid, {at_s})" for id, at_s in self.earlier)
        check = _native.SQL_GONE_BACK.replace("EARLIER", rows) if rows else ""
        if step := self.step:
            begin = BEGIN.format(level=level, id=step.id, at_s=step.at_s, ms=self._limit_ms())
        else:
            begin = BEGIN_READ.format(level=level, ms=self._limit_ms())
        return f"rollback; {check} {begin}"

    async def _run_body(self, connection: Connection) -> bytes:
        """The failure of a statement counts even if the body has ignored it. The body may only put a refusal
        of its data into its own words."""
        outer = _scopes.current.set(_scopes.Scope(_scopes.Code.SQL_BODY))
        try:
            result = await self._call_body(connection)
            _scopes.check(result)
        except psycopg.Rollback:
            raise Fail("the transaction was rolled back") from None
        except Fail:
            _scopes.check(None)
            if (failure := _failure_of(connection)) and not _is_about_data(failure):
                raise failure from None
            raise
        except psycopg.Error as error:
            raise _failure_of(connection) or error from None
        finally:
            _scopes.current.reset(outer)
        if failure := _failure_of(connection):
            raise failure

        # After the commit, it would be too late to fail.
        try:
            return self.effect.encode(result)
        except Unfit as error:
            raise Fail(str(error)) from None

    async def _call_body(self, connection: Connection) -> object:
        result = self.body(connection)
        if not isinstance(connection, AsyncSession):
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError(f"{self.effect.name} is async, but a plain function needs a plain body")
            return result

        is_async = inspect.isawaitable(result)
        result = await done(result)
        forgotten = connection.not_awaited()
        for statement in forgotten:
            statement.close()
        if forgotten or not is_async:
            raise TypeError(
                f"{self.effect.name} must be async, and await each statement, in an async function"
            )
        return result

    def _prune_now_and_then(self) -> None:
        if self.step and time.monotonic() >= self.pool.prune_at:
            self.pool.prune_at = time.monotonic() + PRUNE_PAUSE_S
            threading.Thread(name="prune", target=self._prune, args=[self.step.at_s], daemon=True).start()

    def _prune(self, now_s: int) -> None:
        end = time.monotonic() + PRUNE_TIME_MAX_S
        # A deletion that a standby lacks does no harm. A commit that waits for it would keep its connection.
        limits = f"set local synchronous_commit = local; set local statement_timeout = '{PRUNE_TIME_MAX_S}s'"
        try:
            with psycopg.connect(prepare_threshold=None, **self.pool.address.options) as connection:
                connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
                while time.monotonic() < end:
                    connection.execute(limits.encode())
                    if connection.execute("select halfmoon.prune(%s)", [now_s]).fetchone() != (True,):
                        break
                    connection.commit()
        except psycopg.Error as error:
            why = self.pool.address.safe(_text(error))
            print(f"PostgreSQL {self.database.secret}: cannot delete old steps: {why}", file=sys.stderr)


async def _execute(connection: Connection, statements: str) -> Any:
    # A body may have given the connection other kinds of cursors and rows.
    kind: Any = psycopg.AsyncCursor if isinstance(connection, AsyncSession) else psycopg.Cursor
    return await done(kind(connection, row_factory=tuple_row).execute(statements.encode()))


async def _roll_back(connection: Connection, then: str = "") -> Any:
    """Returns the value of the query `then`, or `None` if the connection has failed."""
    with contextlib.suppress(psycopg.Error):
        cursor = await _execute(connection, f"rollback; {_native.SQL_AFTER_END}; {then}")
        connection.is_clean = True
        while cursor.nextset():
            pass
        return (await done(cursor.fetchone()))[0]
    return None


async def _commit(connection: Connection, store: str) -> None:
    """Commits after the statement that stores the outcome, if any. Deferred constraints fail here."""
    unknown = "it is unknown whether the transaction has committed"
    try:
        await _execute(connection, f"{_native.SQL_BEFORE_END}; {store} commit; {_native.SQL_AFTER_END}")
    except psycopg.OperationalError as error:
        raise error if error.sqlstate else psycopg.OperationalError(f"{unknown}: {error}") from None
    if connection.has_skipped_standbys:  # Q8
        raise psycopg.OperationalError(f"{unknown}: the wait for the synchronous standby was cancelled")
    connection.is_clean = True


async def _create_schema(connection: Connection) -> None:
    try:
        await _execute(
            connection, f"rollback; begin isolation level read committed; {_native.SQL_SCHEMA} commit"
        )
    except psycopg.Error as error:
        raise psycopg.OperationalError(
            f"cannot create the schema halfmoon: {_text(error)}; `halfmoon sql schema` prints it for an "
            "administrator"
        ) from None


def _failure_of(connection: Connection) -> psycopg.Error | None:
    """Why the transaction has failed. It has not if the body has gone back to a savepoint."""
    is_good = connection.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.IDLE)
    return None if is_good else connection.failure


def _is_of_class(error: Exception, classes: str | tuple[str, ...]) -> bool:
    return isinstance(error, psycopg.Error) and (error.sqlstate or "").startswith(classes)


def _is_about_data(error: Exception) -> bool:
    """psycopg refuses some data by itself, such as a text with a zero byte."""
    if isinstance(error, psycopg.errors.ProgramLimitExceeded):
        # A value is too long for an index. Other limits of the server name no constraint.
        return error.diag.constraint_name is not None or error.diag.source_file == "indextuple.c"
    return isinstance(error, Fail | psycopg.DataError) or _is_of_class(error, CLASSES_OF_DATA)


def _text(error: psycopg.Error) -> str:
    """An error without the details of the database, because they quote users' rows."""
    return f"{error.diag.message_primary} (SQLSTATE {error.sqlstate})" if error.sqlstate else str(error)
