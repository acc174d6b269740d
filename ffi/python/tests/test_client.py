"""Both clients, against a server that answers as a script says."""

import asyncio
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

import halfmoon as hm
from conftest import ROOT
from halfmoon._answers import Answer
from halfmoon._exchanges import Cluster
from halfmoon._http import NoAnswer
from halfmoon._ids import id_of

DOUBLE = hm.Function("double", int, int)
# The server reads the request, and closes the connection.
HANG_UP = (0, None)


def problem(status: int, code: str) -> tuple[int, object]:
    return status, {"error": {"code": code, "message": f"because of {code}"}}


class Server(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        # The last answer is repeated.
        self.script: list[tuple[int, object]] = []
        self.requests: list[tuple[str, str | None]] = []


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.path == "*":
            self.wfile.write(b"HTTP/1.1 204 -\r\n\r\n")
            return
        script, key, id = self.server.script, self.headers["idempotency-key"], "ab"
        self.server.requests.append((self.path, key))
        status, document = script.pop(0) if len(script) > 1 else script[0]
        self.close_connection = not status
        if status:
            body = json.dumps(document).encode()
            request = f"{self.headers['halfmoon-request-id']}; status={status}; length={len(body)}"
            head = f"HTTP/1.1 {status} -\r\nHalfmoon-In-Reply-To: {request}\r\nHalfmoon-Instance: {id}\r\n"
            head += f"Transfer-Encoding: chunked\r\n\r\n{len(body):x}\r\n"
            self.wfile.write(head.encode() + body + b"\r\n0\r\n\r\n")

    do_GET = do_OPTIONS = do_POST


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.fixture
def closed_port() -> Iterator[str]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture(params=["blocking", "async"])
def call(request: pytest.FixtureRequest) -> Callable[..., Any]:
    def blocking(servers: str, retry_for: float = 60, **options: Any) -> Any:
        with hm.Client(servers, retry_for=retry_for, namespace="shop") as client:
            return client.call(DOUBLE, 2, **options)

    async def with_asyncio(servers: str, retry_for: float = 60, **options: Any) -> Any:
        async with hm.AsyncClient(servers, retry_for=retry_for, namespace="shop") as client:
            return await client.call(DOUBLE, 2, **options)

    return blocking if request.param == "blocking" else lambda *a, **k: asyncio.run(with_asyncio(*a, **k))


def test_a_request_is_repeated_with_one_key(
    server: Server, closed_port: str, call: Callable[..., Any]
) -> None:
    server.script = [HANG_UP, problem(503, "unknown"), (502, "proxy"), problem(429, "overloaded")]
    server.script += [(202, {"id": id_of("shop.double", b"a b")}), (200, 4)]
    assert call(f"{closed_port}, {server.address}", key="a b") == 4

    [(path, key)] = set(server.requests)
    assert (path, len(server.requests)) == ("/v1/functions/shop.double/keys/612062/invoke", 6)
    for _ in range(2):
        call(server.address)
    assert len({key, None, *(drawn for _, drawn in server.requests[-2:])}) == 4


@pytest.mark.parametrize("case", json.loads((ROOT / "engine/api/src/tests/pauses.json").read_text()))
def test_refused_clients_pause_as_asked_and_do_not_come_back_together(case: dict[str, Any]) -> None:
    pauses = set()
    for _ in range(10):
        exchange = Cluster("127.0.0.1:1", None, None, 60).start("f", b"", None, None)
        next(exchange)
        pause = exchange.send(Answer(case["status"], {"retry-after": case["retry_after"]}, b""))
        assert isinstance(pause, float)
        pauses.add(pause)
    assert case["least_s"] <= min(pauses) < max(pauses) <= case["most_s"]


def test_unknown_is_never_reported_as_failed(
    server: Server, closed_port: str, call: Callable[..., Any]
) -> None:
    with pytest.raises(hm.Unavailable):
        call(closed_port, retry_for=0)

    for later in (problem(503, "unavailable"), problem(401, "unauthorized")):
        server.script = [HANG_UP, later]
        with pytest.raises(hm.Unknown, match="with the key 'order-17'"):
            call(f"{server.address},{server.address}", retry_for=0, key="order-17")


def test_a_call_whose_path_a_proxy_has_refused_may_have_run() -> None:
    exchange = Cluster("127.0.0.1:1", None, None, 0).start("f", b"", None, None)
    next(exchange)
    assert isinstance(exchange.send(NoAnswer("a page", was_sent=True, status=403)), float)
    next(exchange)
    with pytest.raises(hm.Unknown):
        exchange.send(NoAnswer("the proxy is gone", was_sent=False))


def test_a_refusal_says_nothing_about_an_earlier_request_without_a_key(server: Server) -> None:
    paid = hm.App().table("paid", int, watched=True)
    with hm.Client(server.address) as client:
        server.script = [HANG_UP, problem(401, "unauthorized")]
        with pytest.raises(hm.Unknown):
            client.resolve(paid, "a", 1)
        server.script = [HANG_UP, problem(409, "resolved_otherwise")]
        with pytest.raises(hm.ApiError):
            client.resolve(paid, "a", 1)


def test_the_result_of_a_call_that_has_ended_is_not_taken_for_its_handle(server: Server) -> None:
    server.script = [(200, {"id": "of an order"})]
    with hm.Client(server.address) as client:
        assert client.start("order", None).id == "ab"


def test_a_final_answer_is_not_asked_for_again(server: Server, call: Callable[..., Any]) -> None:
    for answer, error in [
        (problem(422, "function_failed"), hm.Fail),
        (problem(422, "in_doubt"), hm.InDoubt),
        (problem(500, "parked"), hm.Parked),
        (problem(404, "unknown_function"), hm.ApiError),
    ]:
        server.script = [answer, (200, 4)]
        with pytest.raises(error, match="because of"):
            call(server.address)
    with pytest.raises(ValueError, match="does not allow"):
        call(server.address, key="a\r\nb: c")
    assert len(server.requests) == 4


def test_a_call_that_still_runs_gives_a_handle(server: Server) -> None:
    server.script = [
        (202, {"id": "ab"}),
        (200, {"state": "waiting"}),
        (200, {"state": "finished", "result": 4}),
    ]
    with hm.Client(server.address) as client:
        running = client.call(DOUBLE, 2, timeout=0)
        assert isinstance(running, hm.Call)
        assert running.result(timeout=0) is running
        assert running.result() == 4
    assert server.requests[-1] == ("/v1/invocations/ab?exact=true&wait_ms=30000", None)


def test_a_client_needs_no_native_module(server: Server) -> None:
    server.script = [(200, 4)]
    program = f"""
import sys
sys.modules["halfmoon._native"] = None
import halfmoon as hm
app = hm.App()
@app.function
def double(ctx: hm.Ctx, number: int) -> int: ...
assert hm.Client("{server.address}").call(double, 2) == 4
"""
    subprocess.run([sys.executable, "-c", program], check=True)
