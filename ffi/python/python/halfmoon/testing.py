"""Runs functions without a cluster, with an engine in memory.

engine = hm.testing.Engine(app)
assert engine.call_with_crashes(count, "home") == 1
assert engine.read(visits, "home") == 1
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic

from halfmoon._app import App
from halfmoon._errors import Cancelled, Ended, Fail, InDoubt, NotDeterministic
from halfmoon._types import Duration, Function, In, Key, Out, T, Table, key_bytes, to_timedelta

if TYPE_CHECKING:
    from halfmoon import _native

__all__ = ["Engine", "NotDeterministic", "Started"]


class Engine:
    """An engine in memory, with a virtual clock. It runs functions on threads of this process.

    A call raises `Fail` if its function does, and `Parked` with the traceback after four failed attempts.
    If its input lacks the key for a queue, it raises `ApiError`, as that of a client does.
    """

    def __init__(self, app: App) -> None:
        from halfmoon import _native
        from halfmoon._worker import Worker

        worker = Worker(app)

        def serve(channel: _native.Thread) -> None:
            # The engine stops a worker in the middle of an attempt if it has found a fault.
            with contextlib.suppress(Ended, ConnectionError):
                worker.serve_thread(channel)

        self._native = _native.Engine(app._bind(), serve)

    def call(self, function: Function[In, Out], input: In) -> Out:
        """Runs a function to its end. If it waits, the clock moves on from deadline to deadline."""
        return _decode(function, self._native.invoke(function.name, function._input.encode(input)))

    def call_with_crashes(self, function: Function[In, Out], input: In) -> Out:
        """Runs a function as `call` does, and raises `NotDeterministic` if a crash changes anything.

        After a first run, the call is made again from the same state for each of its operations, with a
        crash before that one. Side effects are made in each run, but the function gets the results of the
        first. Afterwards, the engine is as the first run has left it.
        """
        return _decode(function, self._native.call_with_crashes(function.name, function._input.encode(input)))

    def start(self, function: Function[In, Out], input: In) -> Started[Out]:
        """Runs a function, and everything that it starts, until each of them has ended or waits."""
        return Started(self._native.start(function.name, function._input.encode(input)), function, self)

    def advance(self, duration: Duration) -> None:
        """Lets time pass. Each function goes on at its deadline, the earliest first."""
        self._native.advance(to_timedelta(duration))

    def resolve(self, table: Table[T], key: Key, value: T) -> None:
        """Gives a promise a value, unless it has one. The functions that wait for it go on."""
        self._native.resolve(table.name, key_bytes(key), table._codec.encode(value))

    def read(self, table: Table[T], key: Key) -> T | None:
        """The value of an object."""
        data = self._native.read(table.name, key_bytes(key))
        return None if data is None else table._codec.decode(data)

    def write(self, table: Table[T], key: Key, value: T) -> None:
        """Sets the value of an object. Functions that wait for it go on at the next `advance`."""
        self._native.write(table.name, key_bytes(key), table._codec.encode(value))

    def set_secret(self, name: str, value: str | bytes) -> None:
        """Sets the value of a secret."""
        self._native.set_secret(name, key_bytes(value))

    def interrupt_at(self, index: int) -> None:
        """Interrupts the next attempt that reaches its operation with this number, counted from 0."""
        self._native.interrupt_at(index)

    def conflict_next(self, count: int) -> None:
        """Makes the next `count` commits meet a conflict."""
        self._native.conflict_next(count)

    @property
    def attempts(self) -> int:
        """The number of attempts so far, of all calls."""
        return self._native.attempts()

    @property
    def lines(self) -> list[tuple[str, str]]:
        """The lines that functions have logged, each with its level."""
        return self._native.lines()


@dataclass(frozen=True)
class Started(Generic[Out]):
    """A call from `Engine.start`."""

    id: int
    _function: Function[Any, Out]
    _engine: Engine = field(repr=False)

    def has_ended(self) -> bool:
        """Whether the call has a result or an error."""
        return self._engine._native.result(self.id) is not None

    def result(self) -> Out:
        """The result of the call, which must have ended."""
        outcome = self._engine._native.result(self.id)
        if outcome is None:
            raise RuntimeError(f"{self._function.name} still waits")
        return _decode(self._function, outcome)

    def cancel(self) -> None:
        """Cancels the call. Its wait raises `Cancelled`. If it waits for its turn, it never begins."""
        self._engine._native.cancel(self.id)


def _decode(function: Function[Any, Out], outcome: tuple[bytes, str]) -> Out:
    data, how = outcome
    if how != "returned":
        failure = Cancelled if data == b"the call was cancelled" else Fail
        raise (InDoubt if how == "in doubt" else failure)(data.decode(errors="replace"))
    return function._result(data)
