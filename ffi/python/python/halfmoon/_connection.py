"""One connection with HTTP/1.1, with or without TLS.

The code is written once, as coroutines. With `BlockingSockets`, they never suspend. An idle connection is a
plain socket that no event loop knows. So any thread or loop can use it, and a forked process can close it
without a word to the server.
"""

import asyncio
import contextlib
import os
import select
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeAlias, TypeVar

import h11

from halfmoon._answers import Answer

T = TypeVar("T")
# An entry in the result of `getaddrinfo`.
Address: TypeAlias = tuple[Any, ...]

# The longest head of an answer, and the longest body. The longest result takes half of that in JSON.
HEAD_MAX_BYTES = 256 * 1024
BODY_MAX_BYTES = 128 * 1024 * 1024
# The longest line of a feed. The longest record takes less, however it is escaped.
LINE_MAX_BYTES = 16 * 1024 * 1024
# The most bytes that are read at a time.
PIECE_BYTES = 64 * 1024
# An answer gets one more second for this many bytes that arrive. So a long one can cross a slow network.
BYTES_PER_S_MIN = 16 * 1024
# TCP keep-alive: the silence before the first one (macOS has another name for that), the pause between two,
# and how many may go unanswered. The times are in seconds.
KEEPALIVE = {"TCP_KEEPIDLE": 4, "TCP_KEEPALIVE": 4, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 4}
# How long data may go without an acknowledgement: as long as all keep-alives take.
UNACKNOWLEDGED_MAX_MS = 8000
# The server's system takes a request of this length even while the server does not read.
BUFFERED_MAX_BYTES = 32 * 1024
# The parser expects an answer once it has seen a request. Ours are all answered like this one.
_ANY_REQUEST = h11.Request(method="GET", target="/", headers=[("host", "")])


class Sockets(Protocol):
    """A way to wait for sockets."""

    async def resolve(self, host: str, port: int) -> Sequence[Address]: ...
    async def connect(self, sock: socket.socket, address: Address, timeout_s: float) -> None: ...
    async def send(self, sock: socket.socket, data: bytes, timeout_s: float) -> None: ...
    async def receive(self, sock: socket.socket, timeout_s: float) -> bytes: ...


class BlockingSockets:
    async def resolve(self, host: str, port: int) -> Sequence[Address]:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)

    async def connect(self, sock: socket.socket, address: Address, timeout_s: float) -> None:
        sock.settimeout(timeout_s)
        sock.connect(address[4])

    async def send(self, sock: socket.socket, data: bytes, timeout_s: float) -> None:
        sock.settimeout(timeout_s)
        sock.sendall(data)

    async def receive(self, sock: socket.socket, timeout_s: float) -> bytes:
        sock.settimeout(timeout_s)
        return sock.recv(PIECE_BYTES)


class AsyncSockets:
    async def resolve(self, host: str, port: int) -> Sequence[Address]:
        # Only a name needs a thread of the loop, and those may all be busy.
        with contextlib.suppress(socket.gaierror):
            return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)

    async def connect(self, sock: socket.socket, address: Address, timeout_s: float) -> None:
        sock.setblocking(False)
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(sock, address[4])

    async def send(self, sock: socket.socket, data: bytes, timeout_s: float) -> None:
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_sendall(sock, data)

    async def receive(self, sock: socket.socket, timeout_s: float) -> bytes:
        async with asyncio.timeout(timeout_s):
            return await asyncio.get_running_loop().sock_recv(sock, PIECE_BYTES)


class Connection:
    """Its coroutines raise `OSError` if it breaks or the time is over, and `ValueError` if it has no HTTP."""

    def __init__(self, sockets: Sockets, address: Address) -> None:
        self.address = address
        self.answered_at = 0.0
        self._sockets, self._socket = sockets, socket.socket(*address[:3])
        self._process = os.getpid()
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._is_between_requests = False
        self._parser: h11.Connection
        # What has arrived of a stream, and was not read yet.
        self._lines = bytearray()
        # When the time for the present step is over.
        self._end = 0.0

    async def open(self, tls: ssl.SSLContext | None, host: str, step_s: float) -> None:
        await self._sockets.connect(self._socket, self.address, step_s)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in {"TCP_NODELAY": 1, **KEEPALIVE}.items():
            self._set_option(name, value)
        if tls:
            self._tls = tls.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
            self._end = time.monotonic() + step_s
            await self._with_tls(self._tls.do_handshake)

    async def exchange(self, request: bytes, timeout_s: float) -> Answer:
        return await self._read_body(*await self._begin(request, timeout_s))

    async def open_stream(self, request: bytes, timeout_s: float) -> Answer | None:
        """Returns the whole answer, unless it is a stream of events. `read_line` reads those."""
        status, headers = await self._begin(request, timeout_s)
        is_stream = status == 200 and headers.get("content-type", "").startswith("text/event-stream")
        return None if is_stream else await self._read_body(status, headers)

    async def read_line(self, timeout_s: float) -> bytes:
        self._end, searched = time.monotonic() + timeout_s, 0
        while (end := self._lines.find(b"\n", searched)) < 0:
            if (searched := len(self._lines)) > LINE_MAX_BYTES:
                raise ValueError(f"a line of the feed has more than {LINE_MAX_BYTES} bytes")
            if not isinstance(piece := await self._next_event(self._parser), h11.Data):
                raise ConnectionError("the feed has ended")
            self._lines += piece.data
        line = bytes(self._lines[:end])
        del self._lines[: end + 1]
        return line

    async def _begin(self, request: bytes, timeout_s: float) -> tuple[int, dict[str, str]]:
        """Sends a request, and returns the status and the headers of its answer."""
        self._end, self._is_between_requests = time.monotonic() + timeout_s, False
        # Linux would take a server that reads slowly for a dead one, so a long request has no such limit.
        is_short = len(request) <= BUFFERED_MAX_BYTES
        self._set_option("TCP_USER_TIMEOUT", UNACKNOWLEDGED_MAX_MS if is_short else 0)
        await self._send(request)

        parser = self._parser = h11.Connection(h11.CLIENT, HEAD_MAX_BYTES)
        parser.send(_ANY_REQUEST)
        parser.send(h11.EndOfMessage())
        while not isinstance(head := await self._next_event(parser), h11.Response):
            pass
        headers = {name.decode(): it.decode(errors="replace") for name, it in reversed(head.headers)}
        return head.status_code, headers

    async def _read_body(self, status: int, headers: dict[str, str]) -> Answer:
        parser, body = self._parser, bytearray()
        announced = int(headers.get("content-length", 0))
        while announced <= BODY_MAX_BYTES and isinstance(piece := await self._next_event(parser), h11.Data):
            body += piece.data
            announced = max(announced, len(body))
        if announced > BODY_MAX_BYTES:
            raise ValueError(f"the answer is too long: it has {announced} bytes or more")

        self.answered_at = time.monotonic()
        self._is_between_requests = parser.their_state is h11.DONE and parser.trailing_data == (b"", False)
        return Answer(status, headers, bytes(body))

    def is_usable(self) -> bool:
        """Whether the next bytes that arrive will be the answer to this process's next request."""
        if self._process != os.getpid() or not self._is_between_requests:
            return False
        has_surplus = self._incoming.pending or (self._tls and self._tls.pending())
        return not has_surplus and not has_ended(self._socket.fileno())

    def close(self) -> None:
        self._socket.close()

    def _set_option(self, name: str, value: int) -> None:
        # Not every system has every option.
        with contextlib.suppress(AttributeError, OSError):
            self._socket.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    async def _next_event(self, parser: h11.Connection) -> object:
        is_open = True
        try:
            while (event := parser.next_event()) is h11.NEED_DATA:
                piece = await self._receive()
                is_open = bool(piece)
                parser.receive_data(piece)
        except h11.RemoteProtocolError as error:
            if is_open:
                raise ValueError(f"the answer is not HTTP: {str(error)[:200]}") from None
            raise ConnectionError("the connection was closed before the whole answer") from None
        return event

    async def _receive(self) -> bytes:
        """Returns nothing at the end of the connection."""
        if tls := self._tls:
            try:
                piece = await self._with_tls(lambda: tls.read(PIECE_BYTES))
            except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
                return b""
        else:
            piece = await self._sockets.receive(self._socket, self._left_s())
        self._end += len(piece) / BYTES_PER_S_MIN
        return piece

    async def _send(self, data: bytes) -> None:
        if self._tls:
            rest = memoryview(data)
            while rest:
                rest = rest[self._tls.write(rest) :]
            data = self._outgoing.read()
        await self._sockets.send(self._socket, data, self._left_s())

    async def _with_tls(self, operation: Callable[[], T]) -> T:
        """Repeats an operation until enough has arrived for it. Its last output is sent later."""
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                return operation()
            if self._outgoing.pending:
                await self._sockets.send(self._socket, self._outgoing.read(), self._left_s())
            if piece := await self._sockets.receive(self._socket, self._left_s()):
                self._incoming.write(piece)
            else:
                self._incoming.write_eof()

    def _left_s(self) -> float:
        if (left_s := self._end - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        return left_s


def has_ended(socket: int) -> bool:
    """Whether the other side has closed an idle connection, or has sent something that nobody asked for."""
    if not hasattr(select, "poll"):
        return bool(select.select([socket], [], [], 0)[0])
    poll = select.poll()
    poll.register(socket, select.POLLIN)
    return bool(poll.poll(0))
