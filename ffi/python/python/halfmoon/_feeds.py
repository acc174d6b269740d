"""Reads the feed of a table, at one engine after the other.

R1. A request names the cursor of the last event that the program has got. So no event is lost or repeated,
    wherever a connection breaks.
R2. A connection that is silent for three heartbeats is broken.
R3. The program gets a heartbeat only if that has a new cursor.
R4. A reader without a cursor or a snapshot begins *now*. A blocking client waits for its first event.
    `AsyncClient.changes` cannot. So before that client sends a change, it gets the first event for each such
    reader that was never asked.

Rust has the same rules. All clients run the cases in its `feeds.json`.
"""

import asyncio
import base64
import contextlib
import json
import os
import random
import threading
import time
from collections.abc import AsyncGenerator, Generator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Generic
from urllib.parse import urlencode

from halfmoon._answers import CODES, Answer
from halfmoon._connection import Connection
from halfmoon._errors import ApiError, Invalid, Unavailable, Unreadable
from halfmoon._exchanges import PAUSE_FIRST_S, PAUSE_MAX_S, Cluster, failure_of
from halfmoon._http import Connections, NoAnswer, Request, run_blocking
from halfmoon._sizes import check_key
from halfmoon._types import EPOCH, Key, T, Table, key_bytes

SILENCE_MAX_S = 15.0
# The seconds that a change waits for the first events of readers (R4). One engine may be down.
BEGIN_WITHIN_S = 5.0


@dataclass(frozen=True)
class Change(Generic[T]):
    """A write of one object."""

    key: Key
    """A `str`, unless the key is not UTF-8."""
    data: bytes | None
    """The bytes of the new value. A deletion has none, and neither has a value of more than 32 KiB."""
    deleted: bool
    _table: Table[T] = field(repr=False, compare=False)

    @property
    def value(self) -> T | None:
        """The new value, or `None` for a deletion. Raises `Unreadable` if it is long, or of another type."""
        if self.deleted:
            return None
        if self.data is None:
            raise Unreadable(
                f"key {self.key!r}: a feed has no value of more than 32 KiB; let a function read it"
            )
        try:
            return self._table._codec.decode(self.data)
        except Invalid as error:
            raise Unreadable(f"key {self.key!r}: {error}", self.data) from None


@dataclass(frozen=True)
class Event(Generic[T]):
    """An event of a feed."""

    cursor: str
    """A reader that passes this as `after` gets exactly the later events."""
    kind: str
    """`commit`, `snapshot` for a part of one, or `heartbeat` for only a new cursor."""
    position: int
    """The position in the log."""
    time: datetime | None
    """The time of a commit."""
    complete: bool
    """Whether a snapshot is whole with this event."""
    changes: list[Change[T]]


class Reader(Generic[T]):
    """The code is written once, as coroutines. With blocking sockets, they never suspend."""

    def __init__(
        self, cluster: Cluster, connections: Connections, table: Table[T], query: dict[str, str]
    ) -> None:
        self._cluster, self._connections, self._table, self._query = cluster, connections, table, query
        self._path = f"/v1/tables/{cluster.name(table.name)}/changes?"
        self._index = cluster.first_for_feed()
        self._connection: Connection | None = None
        self._pause_s = PAUSE_FIRST_S
        self._failing_since: float | None = None
        self.begins_now = not query.keys() & {"after", "snapshot"}

    async def step(self) -> Event[T] | float:
        """Returns the next event, or the seconds until the next step."""
        while isinstance(event := await self._receive(), Event):
            self._pause_s, self._failing_since = PAUSE_FIRST_S, None
            if event.kind != "heartbeat" or event.cursor != self._query.get("after"):
                self._query["after"] = event.cursor
                return event

        self.close()
        self._index += 1
        if self._failing_since is None:
            self._failing_since = time.monotonic()
        is_hopeless = event.is_distrusted and len(self._cluster.servers) == 1
        if is_hopeless or time.monotonic() - self._failing_since >= self._cluster.retry_for_s:
            raise Unavailable(event.why)
        pause_s, self._pause_s = max(self._pause_s, 2 * event.asked_s), min(2 * self._pause_s, PAUSE_MAX_S)
        return pause_s * random.uniform(0.5, 1.0)

    def close(self) -> None:
        if self._connection:
            self._connection.close()
            self._connection = None

    async def _receive(self) -> Event[T] | NoAnswer:
        try:
            if self._connection is None:
                request = self._request()
                self._connection = await self._connections.connect(request)
                if refusal := await self._connection.open_stream(*request.encode(os.urandom(8).hex())):
                    return failure_of(refusal, None, may_have_begun=False)
            while not (line := await self._connection.read_line(SILENCE_MAX_S)).startswith(b"data:"):
                pass
            document = json.loads(line[5:])
            if "error" not in document:
                return _event_of(document, self._table)
            status = next((it for it, codes in CODES.items() if document["error"]["code"] in codes), 500)
        except (OSError, ValueError, KeyError, TypeError) as error:
            return NoAnswer.of(self._request(), error, was_sent=False)
        return failure_of(Answer(status, {}, line[5:]), None, may_have_begun=False)

    def _request(self) -> Request:
        servers, path = self._cluster.servers, self._path + urlencode(self._query)
        server, headers = servers[self._index % len(servers)], self._cluster.headers
        return Request(
            server,
            "GET",
            path,
            headers,
            b"",
            SILENCE_MAX_S,
            bool,
            is_last=True,
            is_sole=True,
            is_unprobed=True,
        )


def read_blocking(reader: Reader[T]) -> Generator[Event[T], None, None]:
    """A reader that begins now has its first event when this returns (R4)."""

    def read() -> Generator[Event[T], None, None]:
        with contextlib.closing(reader):
            while True:
                if isinstance(step := run_blocking(reader.step()), Event):
                    yield step
                else:
                    time.sleep(step)

    def read_from(first: Event[T]) -> Generator[Event[T], None, None]:
        with contextlib.closing(events):
            yield first
            yield from events

    events = read()
    return read_from(next(events)) if reader.begins_now else events


class AsyncReader(Generic[T]):
    """A reader for asyncio. Its client may get its first event for it, in any event loop (R4)."""

    def __init__(self, reader: Reader[T]) -> None:
        self._reader = reader
        # It is locked while the client asks, so that all changes wait for the same event.
        self._asking, self.process = threading.Lock(), os.getpid()
        self._is_asked = False
        self._first: Event[T] | Exception | None = None

    async def begin(self, end: float) -> None:
        """Gets the first event before the time `end`, unless the reader was asked for it."""
        async with self._turn():
            if self._is_asked:
                return
            try:
                async with asyncio.timeout(end - time.monotonic()):
                    self._first = await self._next()
            except TimeoutError:
                self._first = Unavailable("no engine has begun the feed before this client sent a change")
            except (ApiError, Unavailable) as error:
                self._first = error
            finally:
                # The program may never come for the other events.
                self._reader.close()
            self._is_asked = True

    async def events(self) -> AsyncGenerator[Event[T], None]:
        async with self._turn():
            self._is_asked = True
        if isinstance(self._first, Exception):
            raise self._first
        if self._first:
            yield self._first
        with contextlib.closing(self._reader):
            while True:
                yield await self._next()

    async def _next(self) -> Event[T]:
        while True:
            if isinstance(step := await self._reader.step(), Event):
                return step
            await asyncio.sleep(step)

    @contextlib.asynccontextmanager
    async def _turn(self) -> AsyncGenerator[None, None]:
        # A lock of asyncio belongs to one loop. The task that has this one keeps it for `BEGIN_WITHIN_S`.
        while not self._asking.acquire(blocking=False):  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_FIRST_S)
        try:
            yield
        finally:
            self._asking.release()


def query_of(key: Key | None, prefix: Key | None, after: str | None, *, snapshot: bool) -> dict[str, str]:
    if key is not None and prefix is not None:
        raise TypeError("changes takes either key= or prefix=")
    # A value that comes as a text keeps its bytes.
    query = {"exact": "true"} | ({"snapshot": "true"} if snapshot else {})
    for name, given in {"key": key, "prefix": prefix}.items():
        if given is not None:
            check_key("the key or the prefix", key_bytes(given))
            text = _key_of(key_bytes(given))
            query |= (
                {name: text} if isinstance(text, str) else {f"{name}_base64": base64.b64encode(text).decode()}
            )
    return query if after is None else query | {"after": after}


def _event_of(document: dict[str, Any], table: Table[T]) -> Event[T]:
    at = EPOCH + timedelta(milliseconds=document["time_ms"]) if "time_ms" in document else None
    changes = [_change_of(change, table) for change in document["changes"]]
    complete = document.get("complete", False)
    return Event(document["cursor"], document["kind"], document["position"], at, complete, changes)


def _change_of(change: dict[str, Any], table: Table[T]) -> Change[T]:
    key = change["key"] if "key" in change else _key_of(base64.b64decode(change["key_base64"]))
    if change.get("deleted") or change.get("long"):
        return Change(key, None, change.get("deleted", False), table)
    data = change["text"].encode() if "text" in change else base64.b64decode(change["base64"])
    return Change(key, data, deleted=False, _table=table)


def _key_of(key: bytes) -> Key:
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key
