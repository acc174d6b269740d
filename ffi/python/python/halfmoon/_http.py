"""Sends one HTTP request, blocking or with asyncio. Connections are kept for further requests.

A call may take minutes, so the time of its answer says nothing. These things take no time, and do:

P1. A server accepts a connection. If it is one of several, or has just been silent, it also answers a
    *probe*, a request without an effect. The system of a process that hangs still accepts connections.
P2. A connection that has been idle answers a probe. A NAT may have forgotten it.
P3. The server's system acknowledges what the client's system sends, which includes keep-alives.
P4. If one connection has failed, the idle ones to its server are closed.

Rust has the same rules and times.
"""

import math
import os
import ssl
import time
from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

from halfmoon._answers import REQUEST_ID, Answer, Form, Judge
from halfmoon._connection import Address, BlockingSockets, Connection, Sockets

# The seconds for each step of a new connection if another server could get the request, and for the probe of
# an idle one. They allow for one lost packet.
SHORT_S = 2.0
# The seconds for each step at the last server. They allow for two lost packets.
LONG_S = 4.0
# A connection gets a probe if it has been idle for this many seconds. So a busy client sends none.
PROBE_AFTER_S = 1.0
# The most idle connections to one engine. An engine takes 4096 from all its clients.
IDLE_MAX = 256


@dataclass(frozen=True)
class Server:
    host: str
    port: int
    is_secure: bool
    # What a proxy wants before each path.
    prefix: str

    @staticmethod
    def parse(address: str) -> "Server":
        address = address.strip()
        url = urlsplit(address if "://" in address else f"http://{address}")
        if url.scheme not in ("http", "https") or not url.hostname:
            raise ValueError(f"{address!r} is no address of an engine, such as http://localhost:8080")
        is_secure = url.scheme == "https"
        return Server(url.hostname, url.port or (443 if is_secure else 80), is_secure, url.path.rstrip("/"))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def encode(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> bytes:
        """The bytes of a request to this server."""
        host = str(self).removesuffix(":443" if self.is_secure else ":80")
        if not host.isascii():
            host = host.replace(self.host, self.host.encode("idna").decode())
        lines = [f"{method} {self.prefix}{path} HTTP/1.1"]
        lines += [f"{k}: {v}" for k, v in {"host": host, "content-length": len(body), **headers}.items()]
        return "\r\n".join([*lines, "", ""]).encode() + body


@dataclass(frozen=True)
class Request:
    server: Server
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    timeout_s: float
    form: Form
    # Whether all other servers have just been tried.
    is_last: bool
    # Whether there are no others.
    is_sole: bool


@dataclass(frozen=True)
class NoAnswer:
    why: str
    # Whether the engine may have received the request.
    was_sent: bool
    is_distrusted: bool = False
    # The pause that an overloaded server has asked for, in seconds.
    asked_s: int = 0

    @staticmethod
    def of(request: Request, error: Exception, *, was_sent: bool) -> "NoAnswer":
        is_distrusted = isinstance(error, ssl.SSLCertVerificationError)
        advice = "; name the cluster's authority with ca= or HALFMOON_CA" if is_distrusted else ""
        return NoAnswer(
            f"{request.server}: {str(error) or type(error).__name__}{advice}", was_sent, is_distrusted
        )


class Connections:
    """Threads, event loops and forked processes may share this. It has no lock, which a fork could keep."""

    def __init__(self, tls: ssl.SSLContext | None, sockets: Sockets) -> None:
        self._tls, self._sockets = tls, sockets
        self._idle: defaultdict[Server, deque[Connection]] = defaultdict(deque)
        self._judges: defaultdict[Server, Judge] = defaultdict(Judge)
        # For each server, when its present addresses have last failed.
        self._failed_at: defaultdict[Server, dict[Address, float]] = defaultdict(dict)

    async def send(self, request: Request) -> Answer | NoAnswer:
        """An answer that is returned is that of an engine, to this request."""
        server = request.server
        try:
            connection = await self._connection(request)
        except (OSError, ValueError) as error:
            return NoAnswer.of(request, error, was_sent=False)

        try:
            answer = await _exchange(connection, request, self._judges[server])
        except BaseException:
            connection.close()
            raise

        if isinstance(answer, NoAnswer) or answer.status == 503:
            # The name may lead elsewhere by now, and a late answer must not meet the next request.
            self._failed_at[server][connection.address] = time.monotonic()
            self._close_idle(server)
            connection.close()
        elif connection.is_usable() and len(self._idle[server]) < IDLE_MAX:
            self._idle[server].append(connection)
        else:
            connection.close()
        return answer

    def close(self) -> None:
        for server in list(self._idle):
            self._close_idle(server)

    async def _connection(self, request: Request) -> Connection:
        server, needs_probe = request.server, not request.is_sole
        while (idle := self._take_idle(server)) and not idle.is_usable():
            idle.close()
        if idle:
            try:
                if time.monotonic() - idle.answered_at < PROBE_AFTER_S or await _probe(idle, server, SHORT_S):
                    return idle
            except TimeoutError:
                needs_probe = True
                self._failed_at[server][idle.address] = time.monotonic()
            self._close_idle(server)
        return await self._connect(request, needs_probe=needs_probe)

    async def _connect(self, request: Request, *, needs_probe: bool) -> Connection:
        """Resolves the name anew, and begins with the address whose last failure is longest ago."""
        server = request.server
        addresses = await self._sockets.resolve(server.host, server.port)
        known = self._failed_at[server]
        failed_at = {it: known.get(it, -math.inf) for it in addresses}
        ordered = sorted(failed_at, key=failed_at.__getitem__)
        self._failed_at[server] = failed_at

        reason: Exception = OSError("the name has no address")
        for number, address in enumerate(ordered, 1):
            try:
                if not needs_probe and len(ordered) == 1:
                    return await self._open(server, address, LONG_S)
                step_s = LONG_S if request.is_last and number == len(ordered) else SHORT_S
                connection = await self._open(server, address, step_s)
                stays_open = await _probe(connection, server, step_s)
                return connection if stays_open else await self._open(server, address, step_s)
            except (OSError, ValueError) as error:
                self._failed_at[server][address] = time.monotonic()
                # A server that is not trusted runs, so this says more than one that is down.
                reason = reason if isinstance(reason, ssl.SSLCertVerificationError) else error
        raise reason

    async def _open(self, server: Server, address: Address, step_s: float) -> Connection:
        connection = Connection(self._sockets, address)
        try:
            await connection.open(self._tls if server.is_secure else None, server.host, step_s)
        except BaseException:
            connection.close()
            raise
        return connection

    def _take_idle(self, server: Server) -> Connection | None:
        try:
            return self._idle[server].pop()
        except IndexError:
            return None

    def _close_idle(self, server: Server) -> None:
        while connection := self._take_idle(server):
            connection.close()


class BlockingConnections:
    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._connections = Connections(tls, BlockingSockets())

    def send(self, request: Request) -> Answer | NoAnswer:
        try:
            self._connections.send(request).send(None)
        except StopIteration as done:
            answer: Answer | NoAnswer = done.value
            return answer
        raise AssertionError("blocking sockets never suspend")

    def close(self) -> None:
        self._connections.close()


async def _exchange(connection: Connection, request: Request, judge: Judge) -> Answer | NoAnswer:
    id, key = os.urandom(8).hex(), request.headers.get("idempotency-key")
    data = request.server.encode(
        request.method, request.path, request.headers | {REQUEST_ID: id}, request.body
    )
    try:
        answer = await connection.exchange(data, request.timeout_s)
    except (OSError, ValueError) as error:
        return NoAnswer.of(request, error, was_sent=True)

    if judge.fits(answer, id=id, key=key, path=request.path, form=request.form):
        return answer
    why = f"{request.server}: the answer is not that of an engine to this request: {answer.quote()}"
    return NoAnswer(why, was_sent=True, asked_s=answer.asked_pause_s())


async def _probe(connection: Connection, server: Server, timeout_s: float) -> bool:
    """Sends a request without an effect, and returns whether the connection is still open.

    Only silence is an error, because a proxy may refuse the path, or hang up.
    """
    stays_open = False
    try:
        await connection.exchange(server.encode("GET", "/healthz", {}, b""), timeout_s)
        stays_open = connection.is_usable()
    except (OSError, ValueError) as error:
        if isinstance(error, TimeoutError):
            raise
    finally:
        if not stays_open:
            connection.close()
    return stays_open
