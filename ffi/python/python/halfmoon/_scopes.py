"""Knows whose code runs, a function's or a side effect's, and finds what that code has not awaited.

Y15. A coroutine that never runs fails the attempt. So does a task that its function leaves behind.
"""

import asyncio
import contextvars
import enum
import gc
import inspect
import os
import sys
import warnings
from collections.abc import Coroutine, Iterator
from types import FrameType
from typing import Any

from halfmoon._errors import Misuse


class Code(enum.Enum):
    FUNCTION = enum.auto()
    SIDE_EFFECT = enum.auto()
    SQL_BODY = enum.auto()


class Scope:
    """One run of some code."""

    __slots__ = ("code", "fault", "tasks")

    def __init__(self, code: Code) -> None:
        self.code = code
        # The first mistake of this code. It counts even if the code catches it.
        self.fault: Misuse | None = None
        # The tasks that a function has made, and that are not done.
        self.tasks: set[asyncio.Task[Any]] = set()

    def note(self, text: str) -> Misuse:
        misuse = Misuse(text)
        self.fault = self.fault or misuse
        return misuse

    def note_left_tasks(self) -> None:
        for task in self.tasks:
            if not task.done() and not task.cancelling():
                self.note(
                    f"the task of {_name(task.get_coro())} was never awaited; await it before the function "
                    "ends, or use ctx.spawn for work that goes on afterwards"
                )


# Tasks inherit the scope, and so does `asyncio.to_thread`. Other threads have none.
current: contextvars.ContextVar[Scope | None] = contextvars.ContextVar("halfmoon.scope", default=None)
# The garbage collector finalizes the objects of any call, in the scope of the one that happens to run.
_is_collecting = False


def responsible() -> Scope | None:
    """The scope that has caused what happens now."""
    return None if _is_collecting else current.get()


def check(result: object) -> None:
    """Raises the fault of this scope, before the result of a body is committed or recorded."""
    scope = current.get()
    if scope and inspect.iscoroutine(result):
        result.close()
        scope.note(f"a body has returned {_name(result)}, which was never awaited; {_MEND}")
    if scope and scope.fault:
        raise scope.fault


def frames() -> Iterator[FrameType]:
    """The frames of this thread, from the innermost one."""
    frame: FrameType | None = sys._getframe(1)
    while frame:
        yield frame
        frame = frame.f_back


def place() -> str:
    """Where the program is, for an error. The lines of libraries would not help."""
    for frame in frames():
        file = frame.f_code.co_filename
        if frame.f_globals.get("__package__") != __package__ and "/lib/" not in file and "<" not in file:
            return f", at line {frame.f_lineno} of {os.path.basename(file)}"
    return ""


def make_task(loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
    """The task factory of the loops that run functions."""
    task, scope = asyncio.Task(coroutine, loop=loop, **options), current.get()
    # A side effect may start the tasks of a client that lasts. The loop closes generators by tasks, too.
    if scope and scope.code is Code.FUNCTION and inspect.iscoroutine(coroutine):
        scope.tasks.add(task)
        task.add_done_callback(scope.tasks.discard)
    return task


def install() -> None:
    """Python calls a function of `warnings` for each coroutine that is dropped before it has run. The filters
    of the program apply only after that, and nothing costs time until then."""
    warn = vars(warnings)["_warn_unawaited_coroutine"]

    def note_dropped(coroutine: Coroutine[Any, Any, Any]) -> None:
        if scope := responsible():
            scope.note(f"{_name(coroutine)} was never awaited{place()}; {_MEND}")
        else:
            warn(coroutine)

    def note_collection(phase: str, _: object) -> None:
        global _is_collecting
        _is_collecting = phase == "start"

    vars(warnings)["_warn_unawaited_coroutine"] = note_dropped
    gc.callbacks.append(note_collection)
    # A child process cannot fail the attempt, and may serve any call later.
    os.register_at_fork(after_in_child=lambda: current.set(None))


_MEND = "put `await` before it, in an async function"


def _name(coroutine: object) -> str:
    """The name of an operation is the one that the program uses."""
    name: str = getattr(coroutine, "__qualname__", "a coroutine")
    owner, _, method = name.rpartition(".")
    return f"{method}()" if owner in ("Handle", "AsyncCtx", "AsyncTxn") else f"{name}()"
