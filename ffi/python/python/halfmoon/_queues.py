"""Queues: how many calls of a key run at once, and how often they begin."""

from __future__ import annotations

import copy
from datetime import timedelta

from halfmoon._types import Duration, to_timedelta

# The native module takes counts of 32 bits, and checks their limits.
COUNT_MAX = 2**32 - 1


class Queue:
    """Limits on calls that hold for the whole cluster. `App.queue` declares one."""

    def __init__(self, name: str, *, at_once: int = 1, rate: tuple[int, Duration] | None = None) -> None:
        if not isinstance(name, str):
            raise TypeError(f"the name of a queue is a str, not {name!r}")
        self.name = name
        self._at_once = _count(at_once, f"at_once of queue {name}")
        self._rate = None if rate is None else _rate(rate, f"the rate of queue {name}")
        self._by: str | None = None

    def __repr__(self) -> str:
        return f"<queue {self.name}>" if self._by is None else f"<queue {self.name} by {self._by!r}>"

    def by(self, pointer: str) -> Queue:
        """The same queue, with its limits for each key. A JSON pointer finds the key in a function's input.

        The key is a `str` or an `int`, and an input without it is refused. With `""`, the whole input is the
        key.
        """
        if not isinstance(pointer, str):
            raise TypeError(f'`by` takes a JSON pointer, such as "/account", not {pointer!r}')
        keyed = copy.copy(self)
        keyed._by = pointer
        return keyed


def _count(count: object, what: str) -> int:
    if not isinstance(count, int) or isinstance(count, bool):
        raise TypeError(f"{what} is an int, not {count!r}")
    if not 0 <= count <= COUNT_MAX:
        raise ValueError(f"{what} is {count}, which is too {'low' if count < 0 else 'high'}")
    return count


def _rate(rate: object, what: str) -> tuple[int, timedelta]:
    match rate:
        case (calls, int() | float() | timedelta() as period) if not isinstance(period, bool):
            return _count(calls, f"the number of calls in {what}"), to_timedelta(period)
    raise TypeError(f"{what} is a number of calls and a period, such as (100, 60), not {rate!r}")
