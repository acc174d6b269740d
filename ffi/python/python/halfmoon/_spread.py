"""Chooses the engine for each call.

Nothing here does I/O. Rust has the same rules, and both run the cases in its `spread.json`.
"""

import math
import os
import threading
from collections.abc import Callable
from typing import NamedTuple

# An engine that has failed a request rests for this many times as long as the request took.
REST_FACTOR = 10
REST_MIN_S = 1.0
REST_MAX_S = 60.0


class Rest(NamedTuple):
    """An engine gets no calls while it rests, unless all do."""

    length_s: float = 0.0
    until: float = -math.inf


class Spread:
    def __init__(self, engines: int, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._locks: dict[int, threading.Lock] = {}
        self._rests = [Rest()] * engines

    @property
    def _lock(self) -> threading.Lock:
        """Each process has its own, because another thread may hold the lock at a fork."""
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def choose(self, hash: int) -> int:
        """The engine for a call whose key has this hash."""
        with self._lock:
            now = self._clock()
            ready_by = max(now, min(rest.until for rest in self._rests))
            ready = [engine for engine, rest in enumerate(self._rests) if rest.until <= ready_by]
            other, usual = divmod(hash, len(self._rests))
            chosen = usual if usual in ready else ready[other % len(ready)]
            # After a rest, only one call tries the engine.
            if length_s := self._rests[chosen].length_s:
                self._rests[chosen] = Rest(length_s, now + length_s)
            return chosen

    def note_answer(self, engine: int) -> None:
        """The engine has served a request."""
        with self._lock:
            self._rests[engine] = Rest()

    def note_failure(self, engine: int, took_s: float) -> None:
        """The engine has not answered, or cannot serve."""
        length_s = min(max(REST_FACTOR * took_s, REST_MIN_S), REST_MAX_S)
        with self._lock:
            self._rests[engine] = Rest(length_s, self._clock() + length_s)
