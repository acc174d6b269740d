"""One attempt of a call: drives its operations, one at a time, and decides how it ends."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import sys
import threading
import traceback
from collections.abc import Coroutine
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any

from halfmoon._errors import (
    CalleeFailed,
    Cancelled,
    Ended,
    Fail,
    InDoubt,
    Misuse,
    NextRound,
    Retry,
    Unreadable,
)
from halfmoon._origins import Origins
from halfmoon._scopes import Code, Scope
from halfmoon._types import T, to_timedelta

if TYPE_CHECKING:
    from halfmoon import _native

# The files whose frames a traceback leaves out.
OWN_FILES = (os.path.dirname(__file__) + os.sep, importlib.__file__, "<frozen importlib")

# The beginnings of paths that a traceback leaves out.
_hidden_prefixes: list[str] = []


class Turn:
    """Y4. A context does one operation at a time. Otherwise, timing would decide the order of its steps."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._lock = threading.Lock()

    def __enter__(self) -> None:
        # The function may have caught its fault. What it does then must leave no trace.
        if fault := self._attempt.scope.fault:
            raise self._attempt.end_with(fault)
        if not self._lock.acquire(blocking=False):
            self._attempt.misuse = Misuse(
                "a context does one operation at a time, and none inside a side effect. In a transaction, "
                "use the handle that its body gets. To run functions at once, use call_all or begin_call"
            )
            self._attempt.refusals.first = self._attempt.misuse
            raise self._attempt.misuse

    def __exit__(self, *exception: object) -> None:
        self._lock.release()

    def close(self) -> None:
        """Refuses all further operations."""
        self._lock.acquire(blocking=False)


class Refusals:
    """Remembers an exception that has kept an operation from being made, such as one of an encoder.

    No transaction commits without that operation, even if the function catches the exception.
    """

    def __init__(self) -> None:
        self.first: BaseException | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self.first is None and not isinstance(error, CalleeFailed | Cancelled | InDoubt | Ended):
            self.first = error


class ThreadLock:
    """Blocks its thread, and so never suspends."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *exception: object) -> None:
        self._lock.release()


class Attempt:
    def __init__(self, native: _native.Attempt, *, has_loop: bool) -> None:
        from halfmoon import _native

        self.native = native
        self.operations = _native.Operations(native)
        # Two operations have overlapped. That may depend on timing, so the attempt has no result.
        self.misuse: Misuse | None = None
        self.scope = Scope(Code.FUNCTION)
        self.refusals = Refusals()
        self.origins = Origins()
        # The values of the secrets that the function has read.
        self.secrets: set[bytes] = set()
        self._has_loop = has_loop
        self._waiters: list[asyncio.Future[None]] = []

    async def do(self, step: _native.Step[T]) -> T:
        """Drives an operation to its end."""
        if not self._has_loop:
            return step.wait()
        from halfmoon import _native

        try:
            if self.native.blocks:
                # Other tasks get their turn, as they would in a worker that many functions share.
                await asyncio.sleep(0)
            while not step.poll():
                await (asyncio.sleep(_native.ROOM_PAUSE_S) if step.wants_pause() else self._message())
        except asyncio.CancelledError:
            self.native.retry("an operation was cancelled; put no timeout around an operation", None)
            raise
        return step.result()

    def _message(self) -> asyncio.Future[None]:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        return waiter

    def new_lock(self) -> AbstractAsyncContextManager[object]:
        """A lock for the tasks of an async function, or for the threads of a plain one."""
        return asyncio.Lock() if self._has_loop else ThreadLock()

    def wake(self) -> None:
        """Lets the operation go on, because a message has come."""
        while self._waiters:
            waiter = self._waiters.pop()
            if not waiter.done():
                waiter.set_result(None)

    def pass_refusal_on(self) -> None:
        """Tells the Rust SDK of a refusal, before a transaction or the function ends."""
        refusal, self.refusals.first = self.refusals.first, None
        if refusal is not None:
            self.operations.note_refusal(shorten(describe(refusal)))

    def end_with(self, error: BaseException) -> Ended:
        """Y3. Ends the attempt because of an exception that is no result, so that another one is made."""
        if isinstance(error, Retry):
            after = None if error.after is None else to_timedelta(error.after)
            self.native.retry(printable(str(error)), after, isinstance(error, Unreadable))
        elif isinstance(error, Ended | asyncio.CancelledError):
            self.native.retry(repr(error), None)
        else:
            text = describe(error)
            print(text, file=sys.stderr)
            self.native.retry(shorten(text), None)
        return Ended("this attempt is over")

    async def finish(self, outcome: bytes | BaseException) -> None:
        """Tells the engine what the function has returned or raised."""
        if self.scope.tasks and isinstance(outcome, bytes | Fail | InDoubt | NextRound):
            self.scope.note_left_tasks()
        if self.misuse is not None:
            outcome = self.misuse
        elif self.scope.fault is not None and not isinstance(outcome, Ended):
            outcome = self.scope.fault
        # An operation that is still under way ends the attempt anyway.
        with contextlib.suppress(Misuse):
            self.pass_refusal_on()
        if isinstance(outcome, bytes):
            step = self.native.finish("returned", outcome)
        elif isinstance(outcome, Fail):
            how = "expected" if outcome._is_expected else "failed"
            step = self.native.finish(how, printable(str(outcome)).encode())
        elif isinstance(outcome, InDoubt):
            step = self.native.finish("in doubt", printable(str(outcome)).encode())
        elif isinstance(outcome, NextRound):
            step = self.native.finish("next round", outcome.input)
        else:
            self.end_with(outcome)
            step = self.native.finish("returned", b"")

        # A task that the function has left behind may still wait for its operation.
        self.wake()
        await self.do(step)


def ready(operation: Coroutine[Any, Any, T]) -> T:
    """Runs an operation of a function that has a thread of its own. It blocks, and so never suspends."""
    try:
        operation.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    raise AssertionError("a thread blocks while it waits")


def hide_in_tracebacks(bundle: str) -> None:
    """Lets tracebacks name the files of a bundle as its author knows them."""
    _hidden_prefixes.extend(os.path.join(bundle, folder, "") for folder in ("app", "lib"))


def describe(error: BaseException) -> str:
    """The traceback of an exception, without the frames of this package."""
    report = traceback.TracebackException.from_exception(error)
    part: traceback.TracebackException | None = report
    while part:
        part.stack[:] = [frame for frame in part.stack if not frame.filename.startswith(OWN_FILES)]
        part = part.__cause__ or part.__context__

    text = "".join(report.format()).rstrip()
    for prefix in _hidden_prefixes:
        text = text.replace(prefix, "")
    return printable(text)


def shorten(text: str) -> str:
    """As much of the end of a traceback as an engine takes. A long line keeps its beginning."""
    from halfmoon import _native

    line_max_bytes = _native.TEXT_MAX_BYTES // 3
    lines = [line.encode()[:line_max_bytes] for line in text.splitlines() if line.strip(" ^~")]
    whole = b"\n".join(lines)
    if len(whole) > _native.TEXT_MAX_BYTES:
        whole = b"...\n" + whole[4 - _native.TEXT_MAX_BYTES :].partition(b"\n")[2]
    return whole.decode(errors="ignore")


def printable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
