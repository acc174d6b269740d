"""SQL steps in a real PostgreSQL. `ffi/postgres` has the tests of the rules in the schema."""

import asyncio
import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

import halfmoon as hm
from conftest import APPS, TIMEOUT_S, Cluster, until
from halfmoon._sql import pool_of

Sql = psycopg.Connection[Any]
TILL = hm.Postgres("till_db", serializable=True)


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        pytest.skip("PostgreSQL is not installed")
    programs = Path(found).resolve().parent

    with tempfile.TemporaryDirectory() as directory, socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
        free.close()

        # PostgreSQL does not run as root.
        os.chmod(directory, 0o777)
        unprivileged: dict[str, Any] = {"cwd": directory, "user": "nobody" if os.geteuid() == 0 else None}
        initdb = [f"{programs}/initdb", "--no-sync", "--no-locale", "-EUTF8", "-Upostgres", "-Atrust", "data"]
        subprocess.run(initdb, check=True, capture_output=True, **unprivileged)
        postgres = [f"{programs}/postgres", "-Ddata", "-F", "-h127.0.0.1", f"-p{port}", "-k", ""]
        with subprocess.Popen(postgres, stderr=subprocess.DEVNULL, **unprivileged) as process:
            address = f"postgres://postgres@127.0.0.1:{port}"
            try:
                until(lambda: psycopg.pq.PGconn.ping(address.encode()) == psycopg.pq.Ping.OK)
                yield address
            finally:
                process.send_signal(signal.SIGQUIT)


@pytest.fixture
def address(server: str) -> str:
    """Each engine in memory draws the same ids, so each test has a database of its own."""
    name = f"test_{uuid.uuid4().hex}"
    query(server, f"create database {name}")
    query(
        f"{server}/{name}",
        "create table payments (id serial, cents int unique deferrable initially deferred)",
    )
    return f"{server}/{name}"


def query(address: str, statement: str) -> list[Any]:
    with psycopg.connect(address, autocommit=True) as connection:
        cursor = connection.execute(statement.encode())
        return [row[0] for row in cursor] if cursor.description else []


def engine_of(
    address: str, body: Callable[[Sql], object]
) -> tuple[hm.testing.Engine, hm.Function[None, object]]:
    app = hm.App()

    @app.function
    def step(ctx: hm.Ctx) -> object:
        return ctx.sql(TILL, body)

    engine = hm.testing.Engine(app)
    engine.set_secret("till_db", address)
    return engine, step


def insert(sql: Sql) -> object:
    return sql.execute("insert into payments (cents) values (5) returning id").fetchall()


def test_a_step_commits_once_wherever_its_function_crashes(address: str) -> None:
    engine, step = engine_of(address, insert)
    assert engine.call_with_crashes(step, None) == [[1]]
    assert query(address, "select cents from payments") == [5]
    assert query(address, "select last_value from payments_id_seq") == [1]
    until(lambda: query(address, "select last_value > 0 from halfmoon.floor") == [True])


def test_an_error_of_the_data_is_stored_and_stays_when_the_data_changes(address: str) -> None:
    query(address, "insert into payments (cents) values (5)")
    engine, step = engine_of(address, insert)
    with pytest.raises(hm.Fail, match=r"^duplicate key .* \(SQLSTATE 23505\)$"):
        engine.call(step, None)

    # This engine is a late rival: it draws the same id.
    query(address, "delete from payments")
    engine, step = engine_of(address, insert)
    with pytest.raises(hm.Fail, match="duplicate key"):
        engine.call(step, None)
    assert query(address, "select cents from payments") == []


def test_a_conflict_runs_the_body_again_in_the_same_attempt(address: str) -> None:
    query(address, "insert into payments (cents) values (1)")

    def double(sql: Sql) -> object:
        [(cents,)] = sql.execute("select cents from payments")
        if cents == 1:
            query(address, "update payments set cents = 10")
        return sql.execute("update payments set cents = %s returning cents", [cents * 2]).fetchone()

    engine, step = engine_of(address, double)
    assert (engine.call(step, None), engine.attempts) == ([20], 1)


def swallows(sql: Sql) -> None:
    insert(sql)
    with contextlib.suppress(psycopg.Error):
        sql.execute("select 1 / 0")


@pytest.mark.parametrize(
    ("body", "why", "payments"),
    [
        (lambda sql: (insert(sql), sql.execute("select * from nothing")), "42P01", []),
        (lambda sql: (insert(sql), sql.commit()), "Explicit commit", []),
        (lambda sql: (sql.execute("rollback"), insert(sql))[1], "has ended its transaction", []),
        (lambda sql: (insert(sql), sql.execute("commit"))[0], "outcome of SQL step .* is unknown", [5]),
        (swallows, "25P02", []),
    ],
)
def test_a_mistake_is_no_result_and_doubles_nothing(
    address: str, body: Callable[[Sql], object], why: str, payments: list[int]
) -> None:
    engine, step = engine_of(address, body)
    with pytest.raises(hm.Parked, match=why):
        engine.call(step, None)
    assert query(address, "select cents from payments") == payments


def test_a_wrong_address_does_not_show_its_password() -> None:
    engine, step = engine_of("postgres://shop:ses%ame@127.0.0.1/shop", insert)
    with pytest.raises(hm.Parked, match="till_db is no address") as parked:
        engine.call(step, None)
    assert "ses" not in str(parked.value)


def test_a_read_writes_nothing(address: str) -> None:
    app = hm.App()

    @app.function
    def read(ctx: hm.Ctx, statement: str) -> object:
        return ctx.sql_read(TILL, lambda sql: sql.execute(statement.encode()).fetchall())

    engine = hm.testing.Engine(app)
    engine.set_secret("till_db", address)
    assert engine.call_with_crashes(read, "select count(*) from payments") == [[0]]
    with pytest.raises(hm.Parked, match="read-only transaction"):
        engine.call(read, "delete from payments returning id")
    assert query(address, "select to_regnamespace('halfmoon')") == [None]


def engine_of_backends(address: str, before: Callable[[int], object]) -> hm.testing.Engine:
    """Its functions call `before` with the id of their server process, ask it, and return the id."""
    app = hm.App()

    @app.function
    def blocking(ctx: hm.Ctx) -> int:
        def body(sql: Sql) -> int:
            before(sql.info.backend_pid)
            return sql.execute("select").connection.info.backend_pid

        return ctx.sql_read(TILL, body)

    @app.function
    async def with_asyncio(ctx: hm.AsyncCtx) -> int:
        async def body(sql: psycopg.AsyncConnection[Any]) -> int:
            before(sql.info.backend_pid)
            return (await sql.execute("select")).connection.info.backend_pid

        return await ctx.sql_read(TILL, body)

    engine = hm.testing.Engine(app)
    engine.set_secret("till_db", address)
    return engine


@pytest.mark.parametrize("name", ["blocking", "with_asyncio"])
def test_an_idle_connection_that_the_server_has_closed_costs_no_attempt(address: str, name: str) -> None:
    engine, function = engine_of_backends(address, int), hm.Function(name, None, int)
    first = engine.call(function, None)
    assert engine.call(function, None) == first
    assert query(address, f"select pg_terminate_backend({first}, {TIMEOUT_S * 1000})") == [True]
    assert engine.call(function, None) != first
    assert engine.attempts == 3


@pytest.mark.parametrize("name", ["blocking", "with_asyncio"])
def test_a_server_that_hangs_ends_the_attempt(
    address: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped: list[int] = []

    def stop_the_first(backend: int) -> None:
        if not stopped:
            stopped.append(backend)
            os.kill(backend, signal.SIGSTOP)
            monkeypatch.undo()

    monkeypatch.setattr("halfmoon._native.TIMEOUT_MAX_MS", 500)
    try:
        backend = engine_of_backends(address, stop_the_first).call(hm.Function(name, None, int), None)
        assert backend != stopped[0]
    finally:
        for backend in stopped:
            os.kill(backend, signal.SIGCONT)


@pytest.mark.parametrize("is_async", [False, True])
def test_the_wait_for_a_connection_ends_at_the_deadline(address: str, is_async: bool) -> None:
    async def lease_twice() -> None:
        pool = pool_of(hm.Postgres("till_db", connections=1), address, is_async=is_async)
        async with pool.lease(time.monotonic() + TIMEOUT_S) as connection:
            with pytest.raises(psycopg.OperationalError, match="all connections are in use"):
                await pool.lease(time.monotonic()).__aenter__()
            connection.pgconn.finish()

    asyncio.run(lease_twice())


def test_a_worker_that_dies_after_its_commit_pays_once(
    cluster: Cluster, address: str, tmp_path: Path
) -> None:
    metadata = f'# /// script\n# dependencies = ["psycopg[binary]=={psycopg.__version__}"]\n# ///\n'
    (tmp_path / "till.py").write_text(metadata + (APPS / "till.py").read_text())
    client = cluster.deploy(tmp_path / "till.py", "till")
    assert cluster.run("secret", "set", "till_db", "--namespace=till", input=address).returncode == 0

    assert [client.call("pay", cents) for cents in (5, 6)] == [1, 2]
    assert query(address, "select cents from payments order by id") == [5, 6]
