"""Sends one HTTP request, blocking or with asyncio. Connections are kept for further requests."""

import asyncio
import http.client
import select
import ssl
from collections import defaultdict, deque
from dataclasses import dataclass
from urllib.parse import urlsplit

# How long a connection may take to open, in seconds. Then the next engine is tried.
CONNECT_TIMEOUT_S = 5.0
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


@dataclass(frozen=True)
class Request:
    server: Server
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    timeout_s: float


@dataclass(frozen=True)
class Answer:
    status: int
    # The names are in lower case.
    headers: dict[str, str]
    body: bytes


@dataclass(frozen=True)
class NoAnswer:
    why: str
    # Whether the engine may have received the request.
    was_sent: bool
    is_distrusted: bool = False

    @staticmethod
    def of(request: Request, error: Exception, *, was_sent: bool) -> "NoAnswer":
        is_distrusted = isinstance(error, ssl.SSLCertVerificationError)
        advice = "; name the cluster's authority with ca= or HALFMOON_CA" if is_distrusted else ""
        return NoAnswer(
            f"{request.server}: {str(error) or type(error).__name__}{advice}", was_sent, is_distrusted
        )


class Connections:
    """Threads may share this."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._idle: defaultdict[Server, deque[http.client.HTTPConnection]] = defaultdict(deque)

    def send(self, request: Request) -> Answer | NoAnswer:
        try:
            connection = self._connection(request.server)
        except OSError as error:
            return NoAnswer.of(request, error, was_sent=False)

        try:
            connection.sock.settimeout(request.timeout_s)
            headers = {name: value.encode() for name, value in request.headers.items()}
            connection.request(request.method, request.server.prefix + request.path, request.body, headers)
            response = connection.getresponse()
            answer = Answer(
                response.status, {k.lower(): v for k, v in response.getheaders()}, response.read()
            )
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            return NoAnswer.of(request, error, was_sent=True)

        idle = self._idle[request.server]
        if response.will_close or len(idle) >= IDLE_MAX:
            connection.close()
        else:
            idle.append(connection)
        return answer

    def _connection(self, server: Server) -> http.client.HTTPConnection:
        while connection := self._take_idle(server):
            if not has_ended(connection.sock.fileno()):
                return connection
            connection.close()

        if server.is_secure:
            connection = http.client.HTTPSConnection(
                server.host, server.port, timeout=CONNECT_TIMEOUT_S, context=self._tls
            )
        else:
            connection = http.client.HTTPConnection(server.host, server.port, timeout=CONNECT_TIMEOUT_S)
        connection.connect()
        return connection

    def _take_idle(self, server: Server) -> http.client.HTTPConnection | None:
        try:
            return self._idle[server].pop()
        except IndexError:
            return None

    def close(self) -> None:
        for server in list(self._idle):
            while connection := self._take_idle(server):
                connection.close()


def has_ended(socket: int) -> bool:
    """Whether the other side has closed an idle connection. Nothing else makes it readable."""
    if not hasattr(select, "poll"):
        return bool(select.select([socket], [], [], 0)[0])
    poll = select.poll()
    poll.register(socket, select.POLLIN)
    return bool(poll.poll(0))


Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class AsyncConnections:
    """The tasks of one event loop may share this."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls = tls
        self._idle: defaultdict[Server, list[Stream]] = defaultdict(list)

    async def send(self, request: Request) -> Answer | NoAnswer:
        try:
            reader, writer = await self._connection(request.server)
        except OSError as error:
            return NoAnswer.of(request, error, was_sent=False)

        is_kept = False
        try:
            async with asyncio.timeout(request.timeout_s):
                writer.write(_encode(request))
                answer = await _read_answer(reader)
            idle = self._idle[request.server]
            is_kept = answer.headers.get("connection", "").lower() != "close" and len(idle) < IDLE_MAX
        except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
            return NoAnswer.of(request, error, was_sent=True)
        finally:
            if is_kept:
                idle.append((reader, writer))
            else:
                writer.close()
        return answer

    async def _connection(self, server: Server) -> Stream:
        idle = self._idle[server]
        while idle:
            reader, writer = idle.pop()
            if not reader.at_eof() and not writer.is_closing():
                return reader, writer
            writer.close()

        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            return await asyncio.open_connection(
                server.host, server.port, ssl=self._tls if server.is_secure else None
            )

    def close(self) -> None:
        for idle in self._idle.values():
            while idle:
                idle.pop()[1].close()


def _encode(request: Request) -> bytes:
    headers = {"host": request.server, "content-length": len(request.body), **request.headers}
    lines = [f"{request.method} {request.server.prefix}{request.path} HTTP/1.1"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode() + request.body


async def _read_answer(reader: asyncio.StreamReader) -> Answer:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").rstrip().split("\r\n")
    status = int(first.partition(" ")[2][:3])
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}

    if headers.get("transfer-encoding", "").lower() == "chunked":
        chunks = []
        while size := int((await reader.readuntil(b"\r\n")).partition(b";")[0], 16):
            chunks.append((await reader.readexactly(size + 2))[:-2])
        while await reader.readuntil(b"\r\n") != b"\r\n":
            pass
        return Answer(status, headers, b"".join(chunks))

    length = headers.get("content-length")
    return Answer(status, headers, await (reader.readexactly(int(length)) if length else reader.read()))
