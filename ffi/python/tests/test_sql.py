"""SQL steps in a real PostgreSQL. `ffi/postgres` has the tests of the rules in the schema."""

import asyncio
import contextlib
import dataclasses
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import tomllib
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest

import halfmoon as hm
from conftest import APPS, ROOT, TIMEOUT_S, Cluster, until
from halfmoon import _native
from halfmoon._sql_pool import done, pool_of

Sql = psycopg.Connection[Any]
TILL = hm.Postgres("till_db")
BLOCKING: hm.Function[Any, Any] = hm.Function("blocking", Any, Any)
CASES = tomllib.loads((ROOT / "ffi/postgres/cases.toml").read_text())


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with run_server() as address:
        yield address


@contextlib.contextmanager
def run_server(*, is_standby: bool = False) -> Iterator[str]:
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
        if is_standby:
            Path(directory, "data/standby.signal").touch()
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


async def with_asyncio(sql: Sql) -> None:
    insert(sql)


@pytest.mark.parametrize(
    ("body", "why", "payments"),
    [
        (lambda sql: (insert(sql), sql.execute("select * from nothing")), "42P01", []),
        (lambda sql: (insert(sql), sql.commit()), "must not end its transaction", []),
        (lambda sql: (sql.execute("rollback"), insert(sql))[1], "has ended its transaction", []),
        (lambda sql: (insert(sql), sql.execute("commit"))[0], "outcome of SQL step .* is unknown", [5]),
        (with_asyncio, "a plain function needs a plain body", []),
        (lambda sql: (insert(sql), os.system("true"))[1], "starts a program in the body of a SQL step", []),
        (lambda sql: (insert(sql), bool(asyncio.sleep(0)))[1], r"sleep\(\) was never awaited", []),
    ],
)
def test_a_mistake_is_no_result_and_doubles_nothing(
    address: str, body: Callable[[Sql], object], why: str, payments: list[int]
) -> None:
    engine, step = engine_of(address, body)
    with pytest.raises(hm.Parked, match=why):
        engine.call(step, None)
    assert query(address, "select cents from payments") == payments


def engine_of_cases(address: str, database: hm.Postgres) -> hm.testing.Engine:
    app = hm.App()

    def database_of(call: dict[str, Any]) -> hm.Postgres:
        return dataclasses.replace(database, isolation=call["isolation"]) if "isolation" in call else database

    def own_statements(call: dict[str, Any]) -> Iterator[Any]:
        """Lets a rival run the others, each when its turn has come."""
        for statement in call["statements"]:
            if statement.startswith("rival: "):
                query(address, statement.removeprefix("rival: "))
            else:
                yield statement

    @app.function
    def blocking(ctx: hm.Ctx, call: dict[str, Any]) -> object:
        def body(sql: Sql) -> object:
            for statement in own_statements(call):
                with contextlib.suppress(*[psycopg.Error] * call.get("ignores_errors", 0)):
                    cursor = sql.execute(statement)
            return cursor.fetchall()[0][0] if cursor.description else None

        for first in call.get("first", []):
            ctx.sql(database, lambda sql, it=first: sql.execute(it).rowcount)  # type: ignore[misc]
        return (ctx.sql_read if call.get("is_read") else ctx.sql)(database_of(call), body)

    @app.function
    async def with_asyncio(ctx: hm.AsyncCtx, call: dict[str, Any]) -> object:
        async def body(sql: psycopg.AsyncConnection[Any]) -> object:
            for statement in own_statements(call):
                with contextlib.suppress(*[psycopg.Error] * call.get("ignores_errors", 0)):
                    cursor = await sql.execute(statement)
            return (await cursor.fetchall())[0][0] if cursor.description else None

        for first in call.get("first", []):

            async def make_first(sql: psycopg.AsyncConnection[Any], statement: Any = first) -> None:
                await sql.execute(statement)

            await ctx.sql(database, make_first)
        return await (ctx.sql_read if call.get("is_read") else ctx.sql)(database_of(call), body)

    engine = hm.testing.Engine(app)
    engine.set_secret("db", address)
    return engine


def administer(address: str, statements: list[str]) -> None:
    for given in statements:
        statement = given.replace("DATABASE", address.rpartition("/")[2]).replace(
            "SCHEMA", _native.SQL_SCHEMA
        )
        until(lambda it=statement: query(address, it) == [True] or not it.startswith("select"))  # type: ignore[misc]


@pytest.mark.parametrize("name", ["blocking", "with_asyncio"])
@pytest.mark.parametrize("case", CASES["case"], ids=lambda case: case["name"])
def test_steps_do_what_each_case_says(address: str, case: dict[str, Any], name: str) -> None:
    query(address, "create table notes (text text unique)")
    engine, step = engine_of_cases(address, hm.Postgres("db", connections=1)), hm.Function(name, Any, Any)
    for call in case["call"]:
        administer(address, call.get("before", []))
        before = engine.attempts
        with ThreadPoolExecutor() as threads:
            meanwhile = threads.submit(administer, address, call.get("meanwhile", []))
            if "returns" in call:
                assert engine.call(step, call) == call["returns"]
            else:
                with pytest.raises(
                    hm.Fail if "fails" in call else hm.Parked, match=call.get("fails") or call["parks"]
                ):
                    engine.call(step, call)
            meanwhile.result()
        assert call.get("attempts") in (None, engine.attempts - before)

    # Roles belong to the whole server.
    for role in query(
        address, "select rolname from pg_roles where rolname in ('guest', 'tenant', 'visitor')"
    ):
        query(address, f"drop owned by {role}; drop role {role}")


def test_each_address_works_or_is_refused_without_its_password(server: str) -> None:
    def read_at(address: str) -> object:
        address = address.replace("PORT", server.rpartition(":")[2]).replace(
            "SILENT", str(silent.getsockname()[1])
        )
        call = {"is_read": True, "statements": ["select '€'"]}
        return engine_of_cases(address, hm.Postgres("db")).call(BLOCKING, call)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        for address in CASES["addresses"]:
            assert read_at(address) == "€"
        for address, words in CASES["wrong_addresses"]:
            with pytest.raises(hm.Parked, match=words) as parked:
                read_at(address)
            assert "sesame" not in str(parked.value)


def test_verify_full_trusts_the_authorities_of_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "all.pem").touch()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "all.pem"))
    for options in ("sslmode=verify-full", "sslrootcert=system"):
        used = pool_of(TILL, f"postgres://db/shop?{options}", is_async=False).address.options
        assert (used["sslmode"], used["sslrootcert"]) == ("verify-full", str(tmp_path / "all.pem"))


def test_a_serializable_read_works_on_a_standby() -> None:
    with run_server(is_standby=True) as address:
        engine = engine_of_cases(address, hm.Postgres("db"))
        call = {"is_read": True, "statements": ["show transaction_isolation"]}
        assert engine.call(BLOCKING, call) == "repeatable read"


def test_what_a_body_sets_on_its_connection_ends_with_it(address: str) -> None:
    def body(sql: Sql) -> object:
        row = sql.execute("select 1 as one, pg_backend_pid()").fetchone()
        sql.row_factory = psycopg.rows.dict_row
        return row

    engine, step = engine_of(address, body)
    assert engine.call(step, None) == engine.call(step, None)


def test_a_body_goes_on_after_a_savepoint_and_its_failure_keeps_its_class(address: str) -> None:
    class SoldOut(hm.Fail):
        pass

    def body(sql: Sql) -> None:
        with contextlib.suppress(psycopg.errors.UndefinedTable), sql.transaction():
            sql.execute("select * from nowhere")
        raise SoldOut("sold out")

    app = hm.App()

    @app.function
    def buy(ctx: hm.Ctx) -> bool:
        with contextlib.suppress(SoldOut):
            ctx.sql(TILL, body)
        return True

    engine = hm.testing.Engine(app)
    engine.set_secret("till_db", address)
    assert engine.call_with_crashes(buy, None)


@pytest.mark.parametrize("is_async", [False, True])
def test_an_async_function_commits_no_body_that_does_not_await(address: str, is_async: bool) -> None:
    def plain(sql: Any) -> Any:
        sql.execute("insert into payments (cents) values (5)")

    async def forgetful(sql: Any) -> None:
        plain(sql)

    app = hm.App()

    @app.function
    async def book(ctx: hm.AsyncCtx) -> None:
        await ctx.sql(TILL, forgetful if is_async else plain)

    engine = hm.testing.Engine(app)
    engine.set_secret("till_db", address)
    with pytest.raises(hm.Parked, match="await each statement"):
        engine.call(book, None)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_statement_that_is_given_up_is_cancelled_on_the_server(address: str, is_async: bool) -> None:
    async def give_up() -> None:
        pool = pool_of(hm.Postgres("till_db", connections=1), address, is_async=is_async)
        with pytest.raises(psycopg.OperationalError):
            async with pool.lease(time.monotonic() + 1) as connection:
                await done(connection.execute("select pg_sleep(3600)"))
        async with pool.lease(time.monotonic() + TIMEOUT_S):
            pass

    asyncio.run(give_up())
    until(lambda: query(address, "select count(*) from pg_stat_activity where wait_event = 'PgSleep'") == [0])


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


def test_an_open_connection_is_no_way_around_a_step(address: str) -> None:
    app = hm.App()
    with psycopg.connect(address, autocommit=True) as connection:
        function = app.function(name="f")(lambda ctx: insert(connection))
        with pytest.raises(hm.Parked, match="sends a request outside of a side effect"):
            hm.testing.Engine(app).call(function, None)
    assert query(address, "select cents from payments") == []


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
