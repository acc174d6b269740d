"""Bounds the requests that a client has under way, and so its connections. Further requests wait in line."""

import asyncio
import contextlib
import os
import sys
import threading
from collections import OrderedDict
from collections.abc import AsyncIterator
from concurrent.futures import Future

# The most requests at once. An engine takes 4096 connections from the clients of one function.
SLOTS_MAX = 1024
# The requests of a client take at most one in so many of the files that its process may open.
SHARE_OF_FILES = 4


def usual_count() -> int:
    if sys.platform == "win32":
        return SLOTS_MAX
    import resource

    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return SLOTS_MAX if files < 0 else max(2, min(files // SHARE_OF_FILES, SLOTS_MAX))


class Slots:
    """The slots of one process. Tasks of several event loops may share them."""

    def __init__(self, count: int) -> None:
        self.count, self.process = count, os.getpid()
        # The garbage collector may end a task, and so free its slot, while its thread has the lock.
        self._lock = threading.RLock()
        self._free, self._patient = count, 0
        self._line: OrderedDict[Future[None], None] = OrderedDict()

    @contextlib.asynccontextmanager
    async def take(self) -> AsyncIterator[bool]:
        """Tells whether the request may wait for the end of its call.

        Only half of the requests may. So the line moves, even if all calls wait for a request that is in it.
        """
        await self._wait()
        with self._lock:
            is_patient = self._patient < self.count // 2
            self._patient += is_patient
        try:
            yield is_patient
        finally:
            with self._lock:
                self._patient -= is_patient
                self._give_back()

    async def _wait(self) -> None:
        with self._lock:
            if self._free:
                self._free -= 1
                return
            turn: Future[None] = Future()
            self._line[turn] = None
        try:
            await asyncio.wrap_future(turn)
        except BaseException:
            with self._lock:
                self._line.pop(turn, None)
                if not turn.cancel():
                    self._give_back()
            raise

    def _give_back(self) -> None:
        while self._line:
            turn, _ = self._line.popitem(last=False)
            if turn.set_running_or_notify_cancel():
                turn.set_result(None)
                return
        self._free += 1
