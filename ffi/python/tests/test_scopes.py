"""Y14 and Y15: requests outside of side effects, and what is never awaited."""

import asyncio
import contextlib
import gc
import http.client
import logging
import logging.handlers
import os
import ssl
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest

import halfmoon as hm
from test_rules import engine_of, numbers

OUTSIDE = r"outside of a side effect, at line \d+ of test_scopes.py.*ctx.side_effect"


class Provider(ThreadingHTTPServer):
    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.requests = 0
        self.port = self.server_port
        self.url = f"http://127.0.0.1:{self.port}"
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    server: Provider
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.server.requests += 1
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")


@pytest.fixture
def provider() -> Iterator[Provider]:
    with Provider() as provider:
        yield provider


@pytest.fixture
def with_tls(tmp_path: Path) -> Iterator[tuple[Provider, ssl.SSLContext]]:
    key, certificate = tmp_path / "key", tmp_path / "certificate"
    make = "openssl req -x509 -nodes -newkey ed25519 -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*make.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    with Provider(tls) as provider:
        yield provider, ssl.create_default_context(cafile=certificate)


def assert_parks(body: Callable[[Any], object], why: str) -> None:
    engine, function = engine_of(body)
    with pytest.raises(hm.Parked, match=why):
        engine.call(function, None)
    assert engine.read(numbers, "k") is None


def assert_passes(body: Callable[[Any], object]) -> None:
    engine, function = engine_of(body)
    engine.call(function, None)
    assert engine.attempts == 1


def assert_needs_side_effect(provider: Provider, send: Callable[[], object]) -> None:
    def careless(ctx: hm.Ctx) -> None:
        with contextlib.suppress(Exception):
            send()
        ctx.write(numbers, "k", 1)

    def in_transaction(txn: hm.Txn) -> None:
        txn.write(numbers, "k", 1)
        with contextlib.suppress(Exception):
            send()

    before = provider.requests
    for body in (lambda ctx: send(), careless, lambda ctx: ctx.transaction(in_transaction)):
        assert_parks(body, OUTSIDE)
    assert provider.requests == before
    assert_passes(lambda ctx: ctx.side_effect(lambda: bool(send())))
    assert provider.requests == before + 1


def test_y14_a_request_needs_a_side_effect(provider: Provider) -> None:
    fetch = [sys.executable, "-c", f"import urllib.request as it; it.urlopen('{provider.url}')"]
    assert_needs_side_effect(provider, lambda: urllib.request.urlopen(provider.url).close())
    assert_needs_side_effect(provider, lambda: subprocess.run(fetch, check=True))
    assert_needs_side_effect(provider, lambda: os.system(subprocess.list2cmdline(fetch)))


def test_y14_so_does_one_on_an_open_connection(
    provider: Provider, with_tls: tuple[Provider, ssl.SSLContext]
) -> None:
    def send_on(connection: http.client.HTTPConnection) -> Callable[[], object]:
        connection.connect()
        return lambda: (connection.sock.sendall(b"GET / HTTP/1.1\r\n\r\n"), connection.sock.recv(100))

    secure, tls = with_tls
    assert_needs_side_effect(provider, send_on(http.client.HTTPConnection("127.0.0.1", provider.port)))
    connection = http.client.HTTPSConnection("127.0.0.1", secure.port, context=tls)
    assert_needs_side_effect(secure, send_on(connection))
    with httpx.Client(trust_env=False) as client:
        client.get(provider.url)
        assert_needs_side_effect(provider, lambda: client.get(provider.url))


def test_y14_holds_for_psycopg_whenever_it_is_imported(provider: Provider) -> None:
    assert_parks(lambda ctx: psycopg.connect(f"host=127.0.0.1 port={provider.port}"), OUTSIDE)
    program = f"""
import halfmoon as hm
app = hm.App()
@app.function
def f(ctx):
    import psycopg
    psycopg.connect("host=127.0.0.1 port={provider.port} connect_timeout=1")
hm.testing.Engine(app).call(f, None)
"""
    errors = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr
    assert "outside of a side effect" in errors


def test_y14_holds_for_tasks_and_their_threads(provider: Provider) -> None:
    async def fetch() -> None:
        async with httpx.AsyncClient(trust_env=False) as client:
            await client.get(provider.url)

    async def in_task() -> None:
        await asyncio.create_task(fetch())

    async def in_thread() -> None:
        await asyncio.to_thread(lambda: urllib.request.urlopen(provider.url).close())

    def check(send: Callable[[], Awaitable[None]]) -> None:
        async def careless(ctx: hm.AsyncCtx) -> None:
            await send()

        async def mended(ctx: hm.AsyncCtx) -> None:
            await ctx.side_effect(send)

        assert_parks(careless, "outside of a side effect")
        assert_passes(mended)

    for send in (fetch, in_task, in_thread):
        check(send)
    assert provider.requests == 3


def test_y14_a_connection_may_be_closed_anywhere(with_tls: tuple[Provider, ssl.SSLContext]) -> None:
    async def closes(ctx: hm.AsyncCtx) -> None:
        writers = []

        async def connect() -> None:
            writers.append((await asyncio.open_connection("127.0.0.1", with_tls[0].port, ssl=with_tls[1]))[1])

        await ctx.side_effect(connect)
        writers[0].close()

    assert_passes(closes)


def test_y14_imports_logs_and_other_threads_are_free(
    provider: Provider, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "fetches.py").write_text(f"import urllib.request as it\nit.urlopen('{provider.url}').close()")
    monkeypatch.syspath_prepend(tmp_path)
    logger = logging.Logger("remote")
    logger.addHandler(logging.handlers.HTTPHandler(f"127.0.0.1:{provider.port}", "/"))

    async def free(ctx: hm.AsyncCtx) -> None:
        __import__("fetches")
        logger.error("a line")
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: urllib.request.urlopen(provider.url).close()).result()
        loop = asyncio.get_running_loop()
        await asyncio.to_thread(lambda: loop.call_soon_threadsafe(int))

    assert_passes(free)
    assert provider.requests == 3


async def save(ctx: hm.AsyncCtx | hm.AsyncTxn) -> None:
    await ctx.write(numbers, "other", 1)


def test_y15_a_coroutine_that_is_dropped_fails_the_attempt_before_its_next_operation() -> None:
    def check(forget: Callable[[Any], object], name: str) -> None:
        async def last(ctx: hm.AsyncCtx) -> None:
            forget(ctx)

        async def before_write(ctx: hm.AsyncCtx) -> None:
            forget(ctx)
            await ctx.write(numbers, "k", 1)

        async def before_failure(ctx: hm.AsyncCtx) -> None:
            _kept = forget(ctx)
            raise hm.Fail("declined")

        async def in_transaction(ctx: hm.AsyncCtx) -> None:
            async def body(txn: hm.AsyncTxn) -> None:
                await txn.write(numbers, "k", 1)
                _kept = forget(txn)

            await ctx.transaction(body)

        async def in_side_effect(ctx: hm.AsyncCtx) -> None:
            async def effect() -> None:
                forget(ctx)

            await ctx.side_effect(effect)

        for body in (last, before_write, before_failure, in_transaction, in_side_effect):
            assert_parks(body, rf"Misuse: {name}\(\) was never awaited")
        assert_parks(last, r"at line \d+ of test_scopes.py; put `await` before it")

    check(lambda ctx: ctx.write(numbers, "other", 1), "write")
    check(save, "save")


def test_y15_a_body_must_not_return_a_coroutine() -> None:
    async def returns(ctx: hm.AsyncCtx) -> object:
        async def body(txn: hm.AsyncTxn) -> object:
            await txn.write(numbers, "k", 1)
            return save(txn)

        return await ctx.transaction(body)

    for body in (returns, lambda ctx: ctx.transaction(save), save_later):
        assert_parks(body, r"save\(\), which was never awaited")


async def save_later(ctx: hm.AsyncCtx) -> object:
    return save(ctx)


def test_y15_a_task_has_to_end_with_its_function() -> None:
    async def leaves(ctx: hm.AsyncCtx) -> None:
        asyncio.gather(save(ctx))

    async def awaits(ctx: hm.AsyncCtx) -> None:
        for later in [asyncio.create_task(save(ctx)), save(ctx), save(ctx)]:
            await later
        asyncio.create_task(asyncio.Event().wait()).cancel()
        await ctx.side_effect(lambda: bool(asyncio.create_task(asyncio.Event().wait())))

    assert_parks(leaves, r"the task of save\(\) was never awaited")
    assert_passes(awaits)


def test_y15_the_garbage_of_other_calls_fails_no_attempt() -> None:
    cycles: list[list[object]] = [[asyncio.sleep(0)]]
    cycles[0].append(cycles[0])

    def collects(ctx: hm.Ctx) -> None:
        cycles.clear()
        gc.collect()

    with pytest.warns(RuntimeWarning, match="never awaited"):
        assert_passes(collects)
