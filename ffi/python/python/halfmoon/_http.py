"""Sends one HTTP request, blocking or with asyncio. Connections are kept for further requests.

A call may take minutes, so the time of its answer says nothing. These things take no time, and do:

P1. A server accepts a connection. The system of a process that hangs does that, too. So the server also has
    to begin TLS, or else to answer a *probe*. It goes to a new server if there are others, and rarely to one
    after a pause. A busy proxy may queue a probe. So if no other server can be reached, the first one whose
    probe was silent gets the request after all.
P2. A connection that has been idle is not used again. A NAT may have forgotten it.
P3. The server's system acknowledges what the client's system sends, which includes keep-alives.
P4. If one connection has failed, or its engine cannot serve, the idle ones to its server are closed. A
    balancer may lead a new one elsewhere.

Rust has the same rules and times.
"""

import math
import os
import ssl
import time
from collections import defaultdict, deque
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import urlencode, urlsplit

from halfmoon._answers import REQUEST_ID, Answer, Form, Judge
from halfmoon._connection import Address, AsyncSockets, BlockingSockets, Connection, Sockets, T
from halfmoon._sizes import check_head
from halfmoon._slots import Slots, usual_count

# The seconds for each step of a new connection if another server could get the request. They allow for one
# lost packet.
SHORT_S = 2.0
# The seconds for each step at the last server. They allow for two lost packets.
LONG_S = 4.0
# An answer shows for this many seconds that its connection and its server work.
FRESH_FOR_S = 1.0
# The least seconds between two probes after pauses.
PROBE_EVERY_S = 60.0
# How long a request waits for the end of its call if many others do, in seconds.
BRIEF_S = 1.0
# The most idle connections to one engine. An engine takes 4096 from all its clients.
IDLE_MAX = 256
# The name of the client. Without one, an engine may take the request of a proxy for that of a browser.
AGENT = "halfmoon"
# The reasons with which OpenSSL says that a server does not speak TLS.
NO_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


@dataclass(frozen=True)
class Server:
    host: str
    port: int
    is_secure: bool
    # What a proxy wants before each path.
    prefix: str

    @staticmethod
    def parse(address: str, *, has_authority: bool = False) -> "Server":
        """Whoever names an authority expects TLS, and the token must not go out without it."""
        address = address.strip()
        url = urlsplit(address if "://" in address else f"{'https' if has_authority else 'http'}://{address}")
        if url.scheme not in ("http", "https") or not url.hostname or url.query or url.fragment:
            raise ValueError(f"{address!r} is no address of an engine, such as http://localhost:8080")
        is_secure = url.scheme == "https"
        return Server(url.hostname, url.port or (443 if is_secure else 80), is_secure, url.path.rstrip("/"))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def encode(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> bytes:
        """The bytes of a request to this server. Raises `ApiError` if its head is too long."""
        host = str(self).removesuffix(":443" if self.is_secure else ":80")
        if not host.isascii():
            host = host.replace(self.host, self.host.encode("idna").decode())
        lines = [f"{method} {path if path == '*' else self.prefix + path} HTTP/1.1"]
        # Some proxies refuse a POST without a length, and others a GET with one.
        length = {"content-length": len(body)} if method == "POST" else {}
        lines += [f"{k}: {v}" for k, v in {"host": host, "user-agent": AGENT, **headers, **length}.items()]
        head = [line.encode() for line in lines]
        check_head(head)
        return b"\r\n".join([*head, b"", body])


KEY = "idempotency-key"
# A proxy may strip these headers of a call, so the query repeats them.
_ALSO_IN_QUERY = ("halfmoon-start-at", "halfmoon-consistency", "halfmoon-cursor")


@dataclass(frozen=True)
class Request:
    server: Server
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    # For an answer that the engine gives at once. A wait for the call comes on top.
    timeout_s: float
    form: Form
    # Whether all other servers have just been tried.
    is_last: bool
    # Whether there are no others.
    is_sole: bool
    # How long the engine is to wait for the end of the call, if at all, and until when at most.
    wait_s: float | None = None
    end: float = math.inf
    has_key_in_path: bool = False
    # Whether all servers have been tried, and this one has only been slow with its probe.
    is_unprobed: bool = False

    def encode(self, id: str) -> tuple[bytes, float]:
        """The bytes of the request if it is sent now, and the seconds for its answer."""
        path, headers, wait_s = self.path, self.headers | {REQUEST_ID: id}, 0.0
        query = {name: headers[name] for name in _ALSO_IN_QUERY if name in headers}
        if self.has_key_in_path:
            function, _, verb = path.rpartition("/")
            path = f"{function}/keys/{headers[KEY].encode().hex()}/{verb}"
        elif KEY in headers:
            query["idempotency_key"] = headers[KEY]
        if self.wait_s is not None:
            wait_s = max(min(self.wait_s, self.end - time.monotonic()), 0.0)
            if self.method == "GET":
                query["wait_ms"] = str(math.ceil(wait_s * 1000))
            else:
                headers["halfmoon-deadline-ms"] = str(max(math.ceil(wait_s * 1000), 1))
        if query:
            path += ("&" if "?" in path else "?") + urlencode(query)
        return self.server.encode(self.method, path, headers, self.body), self.timeout_s + wait_s


class SilentProbeError(TimeoutError):
    """A server has accepted a connection, but has not answered its probe in time."""


@dataclass(frozen=True)
class NoAnswer:
    why: str
    # Whether the engine may have received the request.
    was_sent: bool
    is_distrusted: bool = False
    # The pause that an overloaded server has asked for, in seconds.
    asked_s: int = 0
    # The status of an answer that does not count.
    status: int | None = None
    # Whether such an answer will not count later either.
    is_distorted: bool = False
    is_silent_probe: bool = False

    @staticmethod
    def of(request: Request, error: Exception, *, was_sent: bool) -> "NoAnswer":
        advice = ""
        if isinstance(error, ssl.SSLCertVerificationError):
            advice = "; name the cluster's authority with ca= or HALFMOON_CA"
        elif not was_sent and getattr(error, "reason", None) in NO_TLS:
            advice = "; if the server speaks only HTTP, begin its address with http://"
        why = f"{request.server}: {str(error) or type(error).__name__}{advice}"
        return NoAnswer(why, was_sent, bool(advice), is_silent_probe=isinstance(error, SilentProbeError))


class Connections:
    """Threads, event loops and forked processes may share this. It has no lock, which a fork could keep."""

    def __init__(self, tls: ssl.SSLContext | None, sockets: Sockets, idle_max: float = math.inf) -> None:
        """`idle_max` bounds the idle connections to all servers together."""
        self._tls, self._sockets, self._idle_max = tls, sockets, idle_max
        self._idle: defaultdict[Server, deque[Connection]] = defaultdict(deque)
        self._judges: defaultdict[Server, Judge] = defaultdict(Judge)
        # For each server, when its present addresses have last failed.
        self._failed_at: defaultdict[Server, dict[Address, float]] = defaultdict(dict)
        # For each server, until when those get no probe that have answered, and have not failed since.
        self._trusted_until: defaultdict[Server, dict[Address, float]] = defaultdict(dict)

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

        if answer.status is None:
            self._trusted_until[server].pop(connection.address, None)
        else:
            self._trust(server, connection.address, PROBE_EVERY_S if request.is_unprobed else FRESH_FOR_S)
        if isinstance(answer, NoAnswer) or answer.status == 503:
            # The name may lead elsewhere by now, and a late answer must not meet the next request.
            self._failed_at[server][connection.address] = time.monotonic()
            self._close_idle(server)
            connection.close()
        elif connection.is_usable() and self._has_room(server):
            self._idle[server].append(connection)
        else:
            connection.close()
        return answer

    def close(self) -> None:
        for server in list(self._idle):
            self._close_idle(server)

    def _has_room(self, server: Server) -> bool:
        all_idle = sum(map(len, list(self._idle.values())))
        return len(self._idle[server]) < IDLE_MAX and all_idle < self._idle_max

    def _trust(self, server: Server, address: Address, for_s: float) -> None:
        trusted_until = self._trusted_until[server]
        trusted_until[address] = max(trusted_until.get(address, -math.inf), time.monotonic() + for_s)

    async def _connection(self, request: Request) -> Connection:
        server = request.server
        while (idle := self._take_idle(server)) and not idle.is_usable():
            idle.close()
        if idle:
            if time.monotonic() - idle.answered_at < FRESH_FOR_S:
                return idle
            idle.close()
            self._close_idle(server)
        return await self.connect(request, has_paused=idle is not None)

    async def connect(self, request: Request, *, has_paused: bool = False) -> Connection:
        """Resolves the name anew, and begins with the address whose last failure is longest ago."""
        server = request.server
        addresses = await self._sockets.resolve(server.host, server.port)
        known, trusted = self._failed_at[server], self._trusted_until[server].copy()
        failed_at = {it: known.get(it, -math.inf) for it in addresses}
        ordered = sorted(failed_at, key=failed_at.__getitem__)
        self._failed_at[server] = failed_at
        for gone in trusted.keys() - failed_at.keys():
            self._trusted_until[server].pop(gone, None)
        may_probe = not server.is_secure and (has_paused or not request.is_sole or len(ordered) > 1)

        reason: Exception = OSError("the name has no address")
        for number, address in enumerate(ordered, 1):
            try:
                step_s = LONG_S if request.is_last and number == len(ordered) else SHORT_S
                connection = await self._open(server, address, step_s)
                if not may_probe or request.is_unprobed or time.monotonic() < trusted.get(address, -math.inf):
                    return connection
                stays_open = await _probe(connection, server, step_s)
                self._trust(server, address, PROBE_EVERY_S if address in trusted else FRESH_FOR_S)
                return connection if stays_open else await self._open(server, address, step_s)
            except (OSError, ValueError) as error:
                self._failed_at[server][address] = time.monotonic()
                # A server that is not trusted or slow runs, so this says more than one that is down.
                if not isinstance(reason, ssl.SSLCertVerificationError | SilentProbeError):
                    reason = error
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
        self.all = Connections(tls, BlockingSockets())

    def send(self, request: Request) -> Answer | NoAnswer:
        return run_blocking(self.all.send(request))

    def close(self) -> None:
        self.all.close()


class AsyncConnections:
    """Tasks are cheap and files are not, so requests wait here for their turn."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._slots = Slots(usual_count())
        self.all = Connections(tls, AsyncSockets(), self._slots.count // 2)

    async def send(self, request: Request) -> Answer | NoAnswer:
        # After a fork, no task would give the taken slots back.
        if self._slots.process != os.getpid():
            self._slots = Slots(self._slots.count)
        async with self._slots.take() as is_patient:
            if request.wait_s is not None and not is_patient:
                request = replace(request, wait_s=min(request.wait_s, BRIEF_S))
            return await self.all.send(request)

    def close(self) -> None:
        self.all.close()


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that waits only for blocking sockets."""
    try:
        work.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    raise AssertionError("blocking sockets never suspend")


async def _exchange(connection: Connection, request: Request, judge: Judge) -> Answer | NoAnswer:
    id, key = os.urandom(8).hex(), request.headers.get(KEY)
    try:
        answer = await connection.exchange(*request.encode(id))
    except (OSError, ValueError) as error:
        return NoAnswer.of(request, error, was_sent=True)

    fault = judge.find_fault(answer, id=id, key=key, path=request.path, form=request.form)
    if fault is None:
        return answer
    return NoAnswer(
        f"{request.server}: the answer is not that of an engine to this request: {fault}. "
        f"It is: {answer.quote()}",
        was_sent=True,
        asked_s=answer.asked_pause_s(),
        status=answer.status,
        is_distorted=not answer.may_pass(),
    )


async def _probe(connection: Connection, server: Server, timeout_s: float) -> bool:
    """Sends the ping of HTTP, and returns whether the connection is still open.

    Only silence is an error, because a proxy may refuse the request, or hang up.
    """
    stays_open = False
    try:
        await connection.exchange(server.encode("OPTIONS", "*", {"max-forwards": "0"}, b""), timeout_s)
        stays_open = connection.is_usable()
    except (OSError, ValueError) as error:
        if isinstance(error, TimeoutError):
            raise SilentProbeError("timed out") from None
    finally:
        if not stays_open:
            connection.close()
    return stays_open
