"""Clients that call functions and read feeds over HTTP. They are pure Python, and need no other package."""

from __future__ import annotations

import asyncio
import os
import ssl
import time
import weakref
from collections.abc import AsyncGenerator, Generator, Mapping, Sequence
from typing import Any, Generic, Self, overload

from halfmoon import _settings
from halfmoon._exchanges import CallState, Cluster, Exchange, Running
from halfmoon._feeds import BEGIN_WITHIN_S, AsyncReader, Event, Reader, query_of, read_blocking
from halfmoon._http import AsyncConnections, BlockingConnections, Request
from halfmoon._types import Duration, Function, In, Key, Out, T, Table, function_of, key_bytes

Headers = Mapping[str, str] | None


class Settings:
    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        namespace: str | None = None,
        retry_for: Duration = 60,
        spread: bool | None = None,
    ) -> None:
        """
        Args:
            servers: The addresses of engines, in a list or separated by commas. The default is the setting
                `server`, or else `localhost:8080`. As for the command, a setting is a variable such as
                `HALFMOON_SERVER`, or else a key in the file of settings. An address without a scheme means
                HTTPS if the client has a `ca`.
            token: The token, or `@` and its file. The default is the setting `token`.
            ca: A file with the certificate of the cluster's authority. The default is the setting `ca`, or
                `ca.pem` in `tls_dir`, or else the authorities of the system.
            namespace: The namespace of functions and tables whose names have none.
            retry_for: For how long (seconds) a request is repeated while no engine takes it.
            spread: Whether calls go to all engines, and not to the first one until it fails. The default
                is the setting `spread`, or else `False`.
        """
        settings = _settings.Settings()
        servers, spread = servers or settings.server(), settings.spread() if spread is None else spread
        token, ca = settings.token(token), ca or settings.ca()
        self._cluster = Cluster(servers, token, namespace, retry_for, spread=spread, has_authority=bool(ca))
        is_secure = any(server.is_secure for server in self._cluster.servers)
        self._open(ssl.create_default_context(cafile=ca) if is_secure else None)

    def _open(self, tls: ssl.SSLContext | None) -> None:
        raise NotImplementedError


class Handle(Generic[Out]):
    def __init__(self, running: Running, function: Function[Any, Out]) -> None:
        self.id = running.id
        """The id of the call, for `halfmoon invocations show`."""
        self.key = running.key
        """The idempotency key of the call, unless it was found by its id."""
        self._running = running
        self._function = function

    def __repr__(self) -> str:
        return f"<call {self.id} of {self._function.name}>"


class Client(Settings):
    """Calls functions. Threads and forked processes may share a client.

    Each call has an idempotency key: yours, or a random one. The client repeats requests with that key, also
    at other engines, so a call has its effects once. It raises `Fail` if the function does. If no engine
    answers for `retry_for`, it raises `Unknown` if the call may run, and `Unavailable` if it does not.
    """

    def _open(self, tls: ssl.SSLContext | None) -> None:
        self._connections = BlockingConnections(tls)

    @overload
    def call(
        self, function: Function[In, Out], input: In, *, key: str | None = None, headers: Headers = None
    ) -> Out: ...
    @overload
    def call(
        self,
        function: Function[In, Out],
        input: In,
        *,
        key: str | None = None,
        headers: Headers = None,
        timeout: Duration,
    ) -> Out | Call[Out]: ...
    @overload
    def call(
        self,
        function: str,
        input: object,
        *,
        key: str | None = None,
        headers: Headers = None,
        timeout: Duration | None = None,
    ) -> Any: ...
    def call(
        self,
        function: Function[Any, Any] | str,
        input: object,
        *,
        key: str | None = None,
        headers: Headers = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Calls a function, and waits for its result. After `timeout`, returns its handle instead."""
        callee = function_of(function)
        exchange = self._cluster.call(callee.name, callee._input.encode(input), key, headers, timeout)
        result = self._run(exchange)
        return Call(result, callee, self) if isinstance(result, Running) else callee._result(result)

    @overload
    def start(
        self, function: Function[In, Out], input: In, *, key: str | None = None, headers: Headers = None
    ) -> Call[Out]: ...
    @overload
    def start(
        self, function: str, input: object, *, key: str | None = None, headers: Headers = None
    ) -> Call[Any]: ...
    def start(
        self,
        function: Function[Any, Any] | str,
        input: object,
        *,
        key: str | None = None,
        headers: Headers = None,
    ) -> Call[Any]:
        """Starts a function. Once this returns, the call runs even if every process is killed."""
        callee = function_of(function)
        exchange = self._cluster.start(callee.name, callee._input.encode(input), key, headers)
        return Call(self._run(exchange), callee, self)

    @overload
    def find(
        self, function: Function[Any, Out], *, key: str | None = None, id: str | None = None
    ) -> Call[Out]: ...
    @overload
    def find(self, function: str, *, key: str | None = None, id: str | None = None) -> Call[Any]: ...
    def find(
        self, function: Function[Any, Any] | str, *, key: str | None = None, id: str | None = None
    ) -> Call[Any]:
        """Finds a call by its idempotency key or its id. Raises `ApiError` if there is none."""
        callee = function_of(function)
        return Call(self._run(self._cluster.find(callee.name, key, id)), callee, self)

    def resolve(self, table: Table[T], key: Key, value: T) -> None:
        """Gives a promise its value. Raises `ApiError` if it has another one."""
        self._run(self._cluster.resolve(table.name, key_bytes(key), table._codec.encode(value)))

    def changes(
        self,
        table: Table[T],
        *,
        key: Key | None = None,
        prefix: Key | None = None,
        after: str | None = None,
        snapshot: bool = False,
    ) -> Generator[Event[T], None, None]:
        """Reads the feed of a table: after a cursor, or else after a snapshot, or else from now on.

        From now on means that this waits for an engine, and that the feed has each later commit.

        If an engine fails, this goes on at another one. It raises `Unavailable` if none answers for
        `retry_for`, and `ApiError` with the code `cursor_gone` if the feed lacks commits after the cursor.
        """
        query = query_of(key, prefix, after, snapshot=snapshot)
        return read_blocking(Reader(self._cluster, self._connections.all, table, query))

    def close(self) -> None:
        """Closes the idle connections."""
        self._connections.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _run(self, exchange: Exchange[T]) -> T:
        try:
            step = next(exchange)
            while True:
                if isinstance(step, Request):
                    step = exchange.send(self._connections.send(step))
                else:
                    time.sleep(step)
                    step = next(exchange)
        except StopIteration as done:
            result: T = done.value
            return result


class Call(Handle[Out]):
    """A call that was started, or has not ended in time."""

    def __init__(self, running: Running, function: Function[Any, Out], client: Client) -> None:
        super().__init__(running, function)
        self._client = client

    @overload
    def result(self) -> Out: ...
    @overload
    def result(self, timeout: Duration) -> Out | Self: ...
    def result(self, timeout: Duration | None = None) -> Out | Self:
        """Waits for the result. If the call still runs after `timeout`, returns this handle."""
        result = self._client._run(self._client._cluster.result(self._running, timeout))
        return self if result is None else self._function._result(result)

    def state(self) -> CallState:
        """What the call does now, and why."""
        return self._client._run(self._client._cluster.state(self._running))

    def cancel(self) -> None:
        """Asks for the call to be cancelled. A function that waits is told, and makes its undo calls."""
        self._client._run(self._client._cluster.cancel(self._running))


class AsyncClient(Settings):
    """A `Client` for asyncio. Tasks may share it, also those of different event loops.

    It has at most 1024 requests under way, or a quarter of the limit on open files. Further ones wait, also
    beyond their `timeout`.
    """

    def _open(self, tls: ssl.SSLContext | None) -> None:
        self._connections = AsyncConnections(tls)
        # The readers that begin now, and may not have been asked. Only the program keeps them alive.
        self._unbegun: set[weakref.ref[AsyncReader[Any]]] = set()

    @overload
    async def call(
        self, function: Function[In, Out], input: In, *, key: str | None = None, headers: Headers = None
    ) -> Out: ...
    @overload
    async def call(
        self,
        function: Function[In, Out],
        input: In,
        *,
        key: str | None = None,
        headers: Headers = None,
        timeout: Duration,
    ) -> Out | AsyncCall[Out]: ...
    @overload
    async def call(
        self,
        function: str,
        input: object,
        *,
        key: str | None = None,
        headers: Headers = None,
        timeout: Duration | None = None,
    ) -> Any: ...
    async def call(
        self,
        function: Function[Any, Any] | str,
        input: object,
        *,
        key: str | None = None,
        headers: Headers = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Calls a function, and waits for its result. After `timeout`, returns its handle instead."""
        callee = function_of(function)
        exchange = self._cluster.call(callee.name, callee._input.encode(input), key, headers, timeout)
        result = await self._run(exchange)
        return AsyncCall(result, callee, self) if isinstance(result, Running) else callee._result(result)

    @overload
    async def start(
        self, function: Function[In, Out], input: In, *, key: str | None = None, headers: Headers = None
    ) -> AsyncCall[Out]: ...
    @overload
    async def start(
        self, function: str, input: object, *, key: str | None = None, headers: Headers = None
    ) -> AsyncCall[Any]: ...
    async def start(
        self,
        function: Function[Any, Any] | str,
        input: object,
        *,
        key: str | None = None,
        headers: Headers = None,
    ) -> AsyncCall[Any]:
        """Starts a function. Once this returns, the call runs even if every process is killed."""
        callee = function_of(function)
        exchange = self._cluster.start(callee.name, callee._input.encode(input), key, headers)
        return AsyncCall(await self._run(exchange), callee, self)

    @overload
    async def find(
        self, function: Function[Any, Out], *, key: str | None = None, id: str | None = None
    ) -> AsyncCall[Out]: ...
    @overload
    async def find(
        self, function: str, *, key: str | None = None, id: str | None = None
    ) -> AsyncCall[Any]: ...
    async def find(
        self, function: Function[Any, Any] | str, *, key: str | None = None, id: str | None = None
    ) -> AsyncCall[Any]:
        """Finds a call by its idempotency key or its id. Raises `ApiError` if there is none."""
        callee = function_of(function)
        return AsyncCall(await self._run(self._cluster.find(callee.name, key, id)), callee, self)

    async def resolve(self, table: Table[T], key: Key, value: T) -> None:
        """Gives a promise its value. Raises `ApiError` if it has another one."""
        await self._run(self._cluster.resolve(table.name, key_bytes(key), table._codec.encode(value)))

    def changes(
        self,
        table: Table[T],
        *,
        key: Key | None = None,
        prefix: Key | None = None,
        after: str | None = None,
        snapshot: bool = False,
    ) -> AsyncGenerator[Event[T], None]:
        """Reads the feed of a table: after a cursor, or else after a snapshot, or else from now on.

        From now on means each change that this client sends later. For the changes of others, the feed begins
        with its first event, which comes at once.

        If an engine fails, this goes on at another one. It raises `Unavailable` if none answers for
        `retry_for`, and `ApiError` with the code `cursor_gone` if the feed lacks commits after the cursor.
        """
        query = query_of(key, prefix, after, snapshot=snapshot)
        reader = Reader(self._cluster, self._connections.all, table, query)
        shared = AsyncReader(reader)
        if reader.begins_now:
            self._unbegun.add(weakref.ref(shared, self._unbegun.discard))
        return shared.events()

    def close(self) -> None:
        """Closes the idle connections."""
        self._connections.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    async def _begin_readers(self) -> None:
        end = time.monotonic() + BEGIN_WITHIN_S
        for known in list(self._unbegun):
            # After a fork, no task would give the reader's lock back.
            if (reader := known()) and reader.process == os.getpid():
                await reader.begin(end)
            self._unbegun.discard(known)

    async def _run(self, exchange: Exchange[T]) -> T:
        try:
            step = next(exchange)
            while True:
                if isinstance(step, Request):
                    if self._unbegun and step.method != "GET":
                        await self._begin_readers()
                    step = exchange.send(await self._connections.send(step))
                else:
                    await asyncio.sleep(step)
                    step = next(exchange)
        except StopIteration as done:
            result: T = done.value
            return result


class AsyncCall(Handle[Out]):
    """A call that was started, or has not ended in time."""

    def __init__(self, running: Running, function: Function[Any, Out], client: AsyncClient) -> None:
        super().__init__(running, function)
        self._client = client

    @overload
    async def result(self) -> Out: ...
    @overload
    async def result(self, timeout: Duration) -> Out | Self: ...
    async def result(self, timeout: Duration | None = None) -> Out | Self:
        """Waits for the result. If the call still runs after `timeout`, returns this handle."""
        result = await self._client._run(self._client._cluster.result(self._running, timeout))
        return self if result is None else self._function._result(result)

    async def state(self) -> CallState:
        """What the call does now, and why."""
        return await self._client._run(self._client._cluster.state(self._running))

    async def cancel(self) -> None:
        """Asks for the call to be cancelled. A function that waits is told, and makes its undo calls."""
        await self._client._run(self._client._cluster.cancel(self._running))
