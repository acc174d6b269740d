"""Runs the functions of an app: plain ones on threads, and async ones in one event loop.

Y9. Python starts each thread, and keeps it. So `threading.local` lasts from call to call.
"""

from __future__ import annotations

import asyncio
import functools
import os
import sys
import threading
import traceback
from collections.abc import Callable
from typing import NoReturn

from halfmoon import _native, _requests, _scopes
from halfmoon._app import App, Handler
from halfmoon._async_ctx import AsyncCtx
from halfmoon._attempt import Attempt, describe, ready
from halfmoon._ctx import Ctx
from halfmoon._errors import Fail, NextRound, Retry
from halfmoon._logging import running

# The stack of a thread, as in the Rust SDK. Only the used part takes memory.
STACK_BYTES = 8 * 1024 * 1024


@functools.cache
def watch_functions() -> None:
    """Y14, Y15. This changes nothing for code that no function runs."""
    _scopes.install()
    _requests.install()


def _new_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    loop.set_task_factory(_scopes.make_task)
    return loop


class Worker:
    def __init__(self, app: App) -> None:
        watch_functions()
        self._handlers = {handler.name: handler for handler in app._handlers}

    def serve_process(self, first: _native.Thread, tasks: _native.Tasks | None) -> NoReturn:
        """Serves until the engine asks this process to end."""
        threading.stack_size(STACK_BYTES)
        if tasks is not None:
            serve = EventLoop(self, tasks).serve
            try:
                _start("async functions", lambda: asyncio.Runner(loop_factory=_new_loop).run(serve()))
            except RuntimeError:
                first.lacks_thread()
                raise
        _exit_after(lambda: self.serve_thread(first))

    def serve_thread(self, channel: _native.Thread) -> None:
        """Runs the attempts of one thread, one after another."""
        # An async function gets a thread if it is isolated, or in a test. The loop is made for the first one.
        loop = asyncio.Runner(loop_factory=_new_loop)
        try:
            while begun := channel.next_attempt():
                native, more = begun
                for other in more:
                    self._start_thread(other)

                handler = self._handlers.get(native.function)
                attempt = Attempt(native, has_loop=handler is not None and handler.is_async)
                (loop.run if handler and handler.is_async else ready)(self._run_to_end(attempt))
        finally:
            loop.close()

    def _start_thread(self, channel: _native.Thread) -> None:
        try:
            _start("function", lambda: self.serve_thread(channel))
        except RuntimeError:
            # The host refuses the thread. The engine lets the calls for it wait.
            channel.lacks_thread()

    async def _run_to_end(self, attempt: Attempt) -> None:
        await attempt.finish(await self.run(attempt))

    async def run(self, attempt: Attempt) -> bytes | BaseException:
        """Runs a function. Returns its result, or what it has raised."""
        handler = self._handlers.get(attempt.native.function)
        if handler is None:
            return Retry(f"this program has no function {attempt.native.function!r}")
        before, outer = running.set(attempt), _scopes.current.set(attempt.scope)
        try:
            return await _call(handler, attempt)
        except (Fail, NextRound) as error:
            # Y15. A variable of the function may still have a coroutine.
            traceback.clear_frames(error.__traceback__)
            return error
        except BaseException as error:
            return error
        finally:
            running.reset(before)
            _scopes.current.reset(outer)


async def _call(handler: Handler, attempt: Attempt) -> bytes:
    ctx = AsyncCtx(attempt, handler.function)
    inputs = [handler.function._input.decode(attempt.native.input)] if handler.takes_input else []
    result = await handler.body(ctx, *inputs) if handler.is_async else handler.body(Ctx(ctx), *inputs)
    _scopes.check(result)
    return handler.function._output.encode(result)


class Task:
    """An attempt of an async function."""

    def __init__(self, worker: Worker, attempt: Attempt) -> None:
        self.attempt = attempt
        self._is_given_up = False
        self._is_in_function = False
        self.task = asyncio.create_task(self._run(worker))

    async def _run(self, worker: Worker) -> None:
        self._is_in_function = True
        outcome = b"" if self._is_given_up else await worker.run(self.attempt)
        self._is_in_function = False
        await self.attempt.finish(outcome)

    def give_up(self) -> None:
        """Stops the function. The task goes on, because the engine waits for the end of the attempt."""
        self._is_given_up = True
        self.attempt.native.give_up()
        if self._is_in_function:
            self.task.cancel()


class EventLoop:
    """Runs all async functions of a process."""

    def __init__(self, worker: Worker, events: _native.Tasks) -> None:
        self._worker = worker
        self._events = events
        self._tasks: dict[int, Task] = {}

    async def serve(self) -> None:
        loop = asyncio.get_running_loop()
        self._broken: asyncio.Future[None] = loop.create_future()
        loop.add_reader(self._events.fileno(), self._take_events)
        await self._broken

    def _take_events(self) -> None:
        for slot, event in self._events.take():
            if not isinstance(event, bool):
                self._begin(slot, event)
            elif task := self._tasks.get(slot):
                task.give_up() if event else task.attempt.wake()

    def _begin(self, slot: int, native: _native.Attempt) -> None:
        task = self._tasks[slot] = Task(self._worker, Attempt(native, has_loop=True))

        def forget(done: asyncio.Task[None]) -> None:
            if self._tasks.get(slot) is task:
                del self._tasks[slot]
            # The engine was not told the end of this attempt. It learns of it when the process ends.
            if (done.cancelled() or done.exception()) and not self._broken.done():
                error = None if done.cancelled() else done.exception()
                self._broken.set_exception(error or RuntimeError("the end of an attempt was cancelled"))

        task.task.add_done_callback(forget)


def _start(name: str, serve: Callable[[], None]) -> None:
    threading.Thread(name=name, target=_exit_after, args=[serve], daemon=True).start()


def _exit_after(serve: Callable[[], None]) -> NoReturn:
    """Serves, and then ends the process. It does not wait for the threads that functions have started."""
    status = os.EX_OK
    try:
        serve()
    except BaseException as error:
        print(describe(error), file=sys.stderr)
        status = os.EX_UNAVAILABLE
    finally:
        os._exit(status)
