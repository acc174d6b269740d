"""The connections of a worker to its databases.

Blocking and async functions share this code. For the first kind, nothing here suspends.
"""

import asyncio
import contextlib
import inspect
import os
import selectors
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import TYPE_CHECKING, Any, NoReturn

import psycopg
from psycopg.pq import PollingStatus, TransactionStatus

from halfmoon._connection import has_ended
from halfmoon._sql_address import Address
from halfmoon._types import Postgres

if TYPE_CHECKING:
    from psycopg.pq.abc import PGcancelConn, PGconn

# An older connection that was not used is closed, because a firewall may have forgotten it.
IDLE_MAX_S = 60.0
# How long a connection that is closing counts as open. A server that takes longer is probably gone.
CLOSE_TIME_MAX_S = 5.0
# The pause before a statement that still runs is cancelled again.
CANCEL_PAUSE_S = 0.1
# The function of the server that waits for synchronous standbys. Its name is the same in all languages.
WAIT_FOR_STANDBYS = "SyncRepWaitForLSN"
# The error of each statement that follows a failed one.
IN_FAILED_TRANSACTION = "25P02"


async def done(result: Any) -> Any:
    """The result of a method, whether its class is blocking or async."""
    return await result if inspect.isawaitable(result) else result


class Session:
    """One step's use of a connection. Each step gets a new object, so what a body sets on it ends there."""

    # Why the latest statement has failed that had a reason of its own.
    failure: psycopg.Error | None = None
    # Q8
    has_skipped_standbys = False
    # Whether the transaction has ended, and the connection may serve another step.
    is_clean = False

    def commit(self) -> NoReturn:
        raise psycopg.ProgrammingError("the body must not end its transaction; it rolls back by raising Fail")

    rollback = commit

    def note(self, notice: psycopg.errors.Diagnostic) -> None:
        self.has_skipped_standbys |= notice.source_function == WAIT_FOR_STANDBYS

    def note_failure(self, error: psycopg.Error) -> None:
        if error.sqlstate != IN_FAILED_TRANSACTION:
            self.failure = error

    def __del__(self, *_: object) -> None:
        """The pool closes the connection."""


class BlockingSession(Session, psycopg.Connection[Any]):
    def wait(self, *args: Any, **kwargs: Any) -> Any:
        """psycopg drives each statement with this method."""
        try:
            return super().wait(*args, **kwargs)
        except psycopg.Error as error:
            self.note_failure(error)
            raise


class AsyncSession(Session, psycopg.AsyncConnection[Any]):
    # The statements that were made, and are not known to have begun.
    _made: tuple[Coroutine[Any, Any, Any], ...] = ()

    async def wait(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return await super().wait(*args, **kwargs)
        except psycopg.Error as error:
            self.note_failure(error)
            raise

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        self._made = (*self.not_awaited(), super().execute(*args, **kwargs))
        return self._made[-1]

    def not_awaited(self) -> list[Coroutine[Any, Any, Any]]:
        return [it for it in self._made if inspect.getcoroutinestate(it) == inspect.CORO_CREATED]


Connection = BlockingSession | AsyncSession


class Pool:
    """The connections of this worker to one database: those of all threads, or those of one event loop."""

    def __init__(self, database: Postgres, secret: str, loop: asyncio.AbstractEventLoop | None) -> None:
        self.address = Address(database.secret, secret)
        self.secret = secret
        self.loop = loop
        # When old steps are deleted next, as a time of `time.monotonic`.
        self.prune_at = 0.0
        count = database.connections
        self._room = asyncio.Semaphore(count) if loop else threading.Semaphore(count)
        self._idle: list[tuple[PGconn, float]] = []

    @contextlib.asynccontextmanager
    async def lease(self, deadline: float) -> AsyncIterator[Connection]:
        """Lends a connection. Unless it is clean afterwards, it is closed, and the server rolls back.

        `deadline` is a time of `time.monotonic`. From then on, the connection fails.
        """
        await self._wait_for_room(deadline)
        try:
            session = await self._take()
            line = Line(session.pgconn)
        except BaseException:
            self._room.release()
            raise

        # A timeout would not do, because psycopg answers it by waiting for the server.
        left_s = deadline - time.monotonic()
        timer = self.loop.call_later(left_s, line.cut) if self.loop else threading.Timer(left_s, line.cut)
        try:
            if isinstance(timer, threading.Timer):
                timer.start()
            yield session
        finally:
            timer.cancel()
            if isinstance(timer, threading.Timer) and timer.is_alive():
                timer.join()

            if session.is_clean and not line.is_cut:
                self._idle.append((session.pgconn, time.monotonic()))
            else:
                line.cut()
                line.forget_answered()
                session.pgconn.finish()
            line.close(then=self._release_from_any_thread if line.cancel else self._room.release)

    def _release_from_any_thread(self) -> None:
        if self.loop is None:
            self._room.release()
            return
        # A loop that has ended needs no room.
        with contextlib.suppress(RuntimeError):
            self.loop.call_soon_threadsafe(self._room.release)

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

    async def _take(self) -> Connection:
        kind = AsyncSession if self.loop else BlockingSession
        if idle := self._take_idle():
            session: Connection = kind(idle)
        else:
            try:
                session = await done(kind.connect(**self.address.options))
            except psycopg.Error as error:
                raise psycopg.OperationalError(self.address.safe(str(error))) from None

        # A pooler may hand the next transaction to another session, which lacks prepared statements.
        session.prepare_threshold = None
        session.add_notice_handler(session.note)
        return session

    def _take_idle(self) -> "PGconn | None":
        with contextlib.suppress(IndexError):
            while True:
                idle, since = self._idle.pop()
                if time.monotonic() - since < IDLE_MAX_S and not has_ended(idle.socket):
                    return idle
                idle.finish()
        return None


class Line:
    """Gives up a connection. A server that waits for a lock or a standby does not notice a closed socket."""

    def __init__(self, connection: "PGconn") -> None:
        self._connection = connection
        # With this copy, the socket stays open until the statement is cancelled. A pooler needs that.
        self._socket = socket.socket(fileno=os.dup(connection.socket))
        self.is_cut = False
        self.cancel: PGcancelConn | None = None

    def cut(self) -> None:
        """Ends the wait for an answer."""
        if self.is_cut:
            return
        self.is_cut = True
        # Before version 17, libpq can cancel only by blocking the whole process.
        with contextlib.suppress(psycopg.Error):
            self.cancel = self._connection.cancel_conn()
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RD)

    def forget_answered(self) -> None:
        """The answer may have come just before the cut."""
        if self._connection.transaction_status not in (TransactionStatus.ACTIVE, TransactionStatus.UNKNOWN):
            self.cancel = None

    def close(self, then: Callable[[], None]) -> None:
        """Closes the socket, after a thread has cancelled the statement if there may be one."""

        def finish() -> None:
            try:
                if self.cancel:
                    self._cancel_until_answered(self.cancel)
            finally:
                self._socket.close()
                then()

        threading.Thread(name="cancel", target=finish, daemon=True).start() if self.cancel else finish()

    def _cancel_until_answered(self, cancel: "PGcancelConn") -> None:
        """A server ignores a cancellation that comes before it has read the statement."""
        end = time.monotonic() + CLOSE_TIME_MAX_S
        with contextlib.suppress(psycopg.Error, OSError):
            while time.monotonic() < end:
                _send_cancel(cancel, end)
                time.sleep(CANCEL_PAUSE_S)
                # Linux still takes data after `shutdown`, but nothing can wait for it.
                if self._socket.recv(1, socket.MSG_DONTWAIT):
                    break
                cancel.reset()
        cancel.finish()


def _send_cancel(cancel: "PGcancelConn", end: float) -> None:
    cancel.start()
    status: int = PollingStatus.WRITING
    while status in (PollingStatus.READING, PollingStatus.WRITING):
        with selectors.DefaultSelector() as selector:
            is_reading = status == PollingStatus.READING
            selector.register(cancel.socket, selectors.EVENT_READ if is_reading else selectors.EVENT_WRITE)
            if not selector.select(end - time.monotonic()):
                return
        status = cancel.poll()


# The databases are constants of the program, and a worker has one event loop. So these are few.
_pools: dict[tuple[Postgres, bool], Pool] = {}
_pools_lock = threading.Lock()


def pool_of(database: Postgres, secret: str, *, is_async: bool) -> Pool:
    loop = asyncio.get_running_loop() if is_async else None
    with _pools_lock:
        pool = _pools.get((database, is_async))
        if pool is None or pool.secret != secret or pool.loop is not loop:
            pool = _pools[database, is_async] = Pool(database, secret, loop)
        return pool
