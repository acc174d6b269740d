"""A server that misbehaves as a case says. Rust's `misbehaving.rs` explains the cases."""

import contextlib
import ctypes
import json
import socket
import struct
import threading
import time
from dataclasses import dataclass
from typing import Any, BinaryIO

from conftest import ROOT
from halfmoon._ids import id_of

CASES = json.loads((ROOT / "engine/api/src/tests/misbehaving.json").read_text())
# This many calls wait for each other, so that each has a connection of its own.
AT_ONCE = 4
# This is longer than a client bears any silence of the server's system.
LATE_S = 9
SO_ATTACH_FILTER = 26
# The path of a probe.
PROBE = "*"


@dataclass
class Request:
    method: str
    path: str
    headers: dict[str, str]
    body: str

    @property
    def function(self) -> str:
        return [*self.path.split("/"), "", ""][3] if self.path != PROBE else ""

    def call(self, key: str) -> str:
        return id_of(self.function if "." in self.function else f"default.{self.function}", key.encode())


class Server:
    """The function of an `engine` returns its input. A proxy before it drops the ids of requests."""

    def __init__(self, kind: str = "engine", answer: dict[str, Any] | None = None) -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.bind(("127.0.0.1", 0))
        self.port: int = self._socket.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        # The paths of the requests that no engine has answered.
        self.lost: list[str] = []
        # The input of each call, and the number of its connection.
        self.calls: list[tuple[str, int]] = []
        self.probes = 0
        # The requests that have got the fixed answer.
        self.answered: list[Request] = []
        self.answer, self._kind, self._trouble = answer, kind, ""
        # Whether a path with a key gets the refusal of a proxy in place of that answer.
        self.refuses_key_paths = False
        # Each connection, with its last answer.
        self._connections: dict[socket.socket, bytes] = {}
        # The connections before this one get no answers.
        self._answers_from = float("inf") if kind == "hanging" else 0
        self._together = threading.Barrier(AT_ONCE)
        # A call with the input "held" is answered once this is set.
        self.lets_go = threading.Event()
        if kind == "silent":
            _drop_packets(self._socket)
        if kind != "refusing":
            self._socket.listen(socket.SOMAXCONN)
            threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> "Server":
        return self

    def __exit__(self, *exception: object) -> None:
        self._together.abort()
        self.lets_go.set()
        for each in [self._socket, *self._connections]:
            with each, contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def begin(self, trouble: str) -> None:
        self._trouble = trouble
        if trouble in ("swallows requests", "refuses"):
            self._answers_from = len(self._connections)
        elif trouble == "moves and hangs":
            self._answers_from = float("inf")
        elif trouble == "moves and drops packets":
            _drop_packets(self._socket)
        for connection, last in self._connections.items():
            if trouble == "closes":
                connection.shutdown(socket.SHUT_RDWR)
            elif trouble == "repeats":
                connection.sendall(last)
            elif trouble.endswith("drops packets"):
                _drop_packets(connection)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, number = self._socket.accept()[0], len(self._connections)
                self._connections[connection] = b""
                threading.Thread(target=self._serve, args=[connection, number], daemon=True).start()

    def _serve(self, connection: socket.socket, number: int) -> None:
        with contextlib.suppress(OSError, threading.BrokenBarrierError), connection.makefile("rb") as reader:
            while request := _read_request(reader):
                if number < self._answers_from:
                    self.lost.append(request.path)
                    if self._trouble == "refuses":
                        refusal = '{"error":{"code":"unavailable","message":"","hint":""}}'
                        connection.sendall(_plain("503 No", refusal).encode())
                    continue
                if self._kind == "queuing" and request.path == PROBE:
                    continue
                if self._kind == "strict" and request.path == PROBE:
                    connection.shutdown(socket.SHUT_RDWR)
                    return
                self._connections[connection] = answer = self._answer_to(request, number).encode()
                connection.sendall(answer)
                if not answer or b"connection: close" in answer:
                    connection.shutdown(socket.SHUT_RDWR)

    def _answer_to(self, request: Request, number: int) -> str:
        if request.path == PROBE:
            self.probes += 1
            return _plain("200 OK", '{"status":"ready"}')
        if self.answer:
            self.answered.append(request)
            is_refused = self.refuses_key_paths and "/keys/" in request.path
            return _plain("404 No", "") if is_refused else _fill(self.answer, request)
        if self._trouble == "moves and shows a page":
            self.lost.append(request.path)
            return _plain("200 OK", "<h1>We have moved</h1>")

        key = request.headers.get("idempotency-key")
        call = CASES["call"] if key is None else request.call(key)
        if key and request.function != "f":
            return _plain(f"404 No\r\nhalfmoon-instance: {call}", '{"error":{"code":"unknown_function"}}')

        self.calls.append((request.body, number))
        if "together" in request.body:
            self._together.wait()
        elif "held" in request.body:
            self.lets_go.wait()
        elif self._trouble == "answers late":
            time.sleep(LATE_S)
        head = f"200 OK\r\nhalfmoon-instance: {call}\r\nhalfmoon-cursor: 9"
        return _plain(head, request.body or json.dumps({"id": CASES["call"], "status": "running"}))


class Gateway(Server):
    """An engine that counts the effects of one call, behind a gateway that strips parts of its requests."""

    def __init__(self, strips: list[str], first: str, effects: set[str]) -> None:
        self._strips, self._first, self._effects, self._is_dead = strips, first, effects, False
        super().__init__()

    def _answer_to(self, request: Request, number: int) -> str:
        headers = {} if "headers" in self._strips else request.headers
        in_query = "" if "query" in self._strips else request.path.partition("idempotency_key=")[2]
        key = headers.get("idempotency-key", in_query)
        if in_path := request.path.partition("/keys/")[2]:
            key = bytes.fromhex(in_path.partition("/")[0]).decode()
        id = request.call(key) if key else f"{len(self._effects):032x}"

        def error(code: str) -> object:
            return {"error": {"code": code, "message": "no token"}}

        answer: tuple[int, object] = 200, 4
        if self._is_dead:
            return ""
        if in_path and "key paths" in self._strips:
            return _plain("403 No", "")
        if self._first == "is relayed" and self._effects:
            answer = 401, error("unauthorized")
        elif request.function != "f":
            answer = 404, error("unknown_function")
        elif id not in self._effects:
            self._effects.add(id)
            self._is_dead = self._first == "dies"
            if self._first in ("hangs up", "dies"):
                return ""
            if self._first == "times out":
                return _plain("504 No", "")
            answer = {
                "answers": answer,
                "is unsure": (503, error("unknown")),
                "goes on": (202, {"id": id, "status": "running"}),
                "is relayed": (429, error("overloaded")),
            }[self._first]

        status, body = answer[0], json.dumps(answer[1])
        head = [f"{status} X", "cache-control: no-store"]
        if self._first == "is relayed":
            head.append("via: 1.1 proxy")
        if "answer" not in self._strips:
            head += [f"halfmoon-instance: {id}", "halfmoon-cursor: 9"]
            if named := headers.get("halfmoon-request-id"):
                head.append(f"halfmoon-in-reply-to: {named}; status={status}; length={len(body)}")
        return _plain("\r\n".join(head), body)


def _drop_packets(sock: socket.socket) -> None:
    # The filter has one instruction, which keeps no byte of a packet.
    program = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
    sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


def _read_request(reader: BinaryIO) -> Request | None:
    if not (first := reader.readline().decode()):
        return None
    headers = {}
    while line := reader.readline().decode().strip():
        name, _, value = line.partition(": ")
        headers[name.lower()] = value
    body = reader.read(int(headers.get("content-length", 0)))
    return Request(first.split()[0], first.split()[1], headers, body.decode(errors="replace"))


def _plain(head: str, body: str) -> str:
    return f"HTTP/1.1 {head}\r\ncontent-length: {len(body)}\r\n\r\n{body}"


def _fill(case: dict[str, Any], request: Request) -> str:
    body = case["body"].replace("{call}", CASES["call"])
    head = "\r\n".join([*case["head"], *case.get("framing", ["content-length: {length}"])])
    id, key = (request.headers.get(name) for name in ("halfmoon-request-id", "idempotency-key"))
    head = head.format(id=id, key=key, call=CASES["call"], length=len(body))
    return f"HTTP/1.1 {head}\r\nconnection: close\r\n\r\n{body}"
