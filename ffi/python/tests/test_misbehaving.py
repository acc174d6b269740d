"""Both clients and the command against servers that misbehave. The client for Rust runs the same cases."""

import asyncio
import contextlib
import inspect
import json
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import pytest

import conftest
import halfmoon as hm
from conftest import ROOT, TIMEOUT_S, halfmoon
from halfmoon._answers import CODES
from halfmoon._exchanges import Running
from halfmoon._types import function_of
from misbehaving import AT_ONCE, CASES, PROBE, Gateway, Server

AnyClient: TypeAlias = hm.Client | hm.AsyncClient
CLIENTS: list[type[AnyClient]] = [hm.Client, hm.AsyncClient]
CALL, KEY = CASES["call"], "order-17"
PAID = hm.App().table("paid", int, watched=True)
# A client that has not recovered by then waits for the timeout of a call, which is longer.
GIVE_UP_AFTER_S = 30

each_answer = pytest.mark.parametrize("case", CASES["answers"], ids=lambda case: case["about"])
each_client = pytest.mark.parametrize("kind", CLIENTS)


def ended(result: Any) -> Any:
    """Each coroutine gets an event loop of its own."""
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def beside(work: Callable[[], Any]) -> Future[Any]:
    """The thread does not hold up the end of the tests."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(ended(work()))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def handle(client: AnyClient) -> Any:
    running, function = Running(CALL, KEY), function_of("f")
    if isinstance(client, hm.Client):
        return hm.Call(running, function, client)
    return hm.AsyncCall(running, function, client)


REQUESTS: list[tuple[str, Callable[[AnyClient], Any]]] = [
    ("invoke", lambda client: client.call("f", 2, key=KEY, timeout=0)),
    ("start", lambda client: client.start("f", 2, key=KEY)),
    ("find", lambda client: client.find("f", key=KEY)),
    ("show", lambda client: client.find("f", id=CALL[:8].upper())),
    ("show", lambda client: handle(client).state()),
    ("cancel", lambda client: handle(client).cancel()),
    ("resolve", lambda client: client.resolve(PAID, "k", 1)),
    ("result", lambda client: handle(client).result(timeout=0)),
]


@each_client
@each_answer
def test_only_the_answer_of_an_engine_to_this_request_counts(kind: type[AnyClient], case: Any) -> None:
    with Server(answer=case) as server, contextlib.closing(kind(server.address, retry_for=0)) as client:
        for name, request in REQUESTS:
            if name.replace("result", "show") not in case.get("to", [name.replace("result", "show")]):
                continue
            try:
                ended(request(client))
                outcome = "success"
            except hm.Unknown as error:
                outcome = "unknown" if case.get("says", "") in str(error) else str(error)
            except (hm.ApiError, hm.Fail, hm.Unavailable):
                outcome = "error"
            # A call that has begun goes on, even if no engine can tell its result now.
            is_open = name == "result" and case["head"][0].startswith("503")
            assert outcome == ("unknown" if is_open else case["is"]), name


@each_client
def test_an_unnamed_answer_about_a_call_with_another_key_does_not_count(kind: type[AnyClient]) -> None:
    with Server() as server, contextlib.closing(kind(server.address, retry_for=0)) as client:
        for answered in (case["id"] for case in CASES["ids"]):
            head = ["200 OK", f"halfmoon-instance: {answered}", "halfmoon-cursor: 9"]
            server.answer = {"head": head, "body": json.dumps({"id": answered, "status": "running"})}
            for case in CASES["ids"]:
                for request in (partial(client.call, input=None), partial(client.find)):
                    with contextlib.nullcontext() if case["id"] == answered else pytest.raises(hm.Unknown):
                        ended(request(case["function"], key=case["key"]))


def test_the_client_knows_the_errors_that_the_page_lists() -> None:
    rows = re.findall(r"^\| (\d{3}) \| (.+?) \|", (ROOT / "docs/operating/http.md").read_text(), re.MULTILINE)
    listed = {(int(status), code) for status, codes in rows for code in re.findall(r"`(\w+)`", codes)}
    assert listed == {(status, code) for status, codes in CODES.items() for code in codes}


# Each command that changes something is named by the request in the cases, or else by nothing.
CHANGES = [
    ("invoke", f"invoke f 2 --key {KEY}"),
    ("start", f"invoke f 2 --key {KEY} --async"),
    ("cancel", f"invocations cancel {CALL}"),
    ("resolve", "table resolve t k 1"),
    *(("", f"invocations {verb} {CALL}") for verb in ("resume", "retry", "dismiss")),
    *(("", it) for it in ("invocations resume --function f", "deploy FILE", "rollback abcdef", "undeploy f")),
    *(("", f"table {it}") for it in ("put t k 1", "delete t k", "adopt t", "set t --protocol auto")),
    ("", "secret remove s"),
]
READS = [
    ("find", f"invocations show --function f --key {KEY}"),
    ("show", f"invocations show {CALL}"),
    *(
        ("", it)
        for it in ("status", "functions", "versions", "schedules", "queues", "logs", "invocations list")
    ),
    *(("", it) for it in ("secret list", "table list", "table get t k", "table scan t", "node list")),
]


@each_answer
def test_the_command_takes_only_the_answer_of_an_engine_to_this_request(case: Any, tmp_path: Path) -> None:
    (tmp_path / "program").write_text("a program")
    # All commands share one client, so two cases are enough for most.
    options = {"a page": [], "an empty object": ["--json"]}.get(case["about"])
    with Server(answer=case) as server:
        for name, words in CHANGES + READS:
            if name not in case.get("to", [name]) or (not name and options is None):
                continue
            arguments = words.replace("FILE", str(tmp_path / "program")).split()
            done = halfmoon(*arguments, *(options or []), "--server", server.address)
            assert done.returncode == (0 if case["is"] == "success" else 1), (words, done)
            if (name, words) in CHANGES:
                assert ("the outcome is unknown" in done.stderr) == (case["is"] == "unknown"), (words, done)


def make_calls(client: AnyClient, round: str) -> None:
    """Makes one call, and then several at once. Each has to get its own input back."""
    for inputs in ([f"{round} alone"], [f"{round} together {number}" for number in range(AT_ONCE)]):
        calls = [beside(partial(client.call, "f", input)) for input in inputs]
        assert [call.result(GIVE_UP_AFTER_S) for call in calls] == inputs


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, list[Server]]:
    """The servers behind each name. Only addresses are resolved as usual."""
    names: dict[str, list[Server]] = {}
    usual = socket.getaddrinfo

    def resolve(host: str, port: int, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0) -> Any:
        if host not in names or flags & socket.AI_NUMERICHOST:
            return usual(host, port, family, type, proto, socket.AI_NUMERICHOST)
        return [usual("127.0.0.1", server.port, family, type)[0] for server in names[host]]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return names


@contextlib.contextmanager
def servers_of(*kinds: str) -> Iterator[list[Server]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Server(kind)) for kind in kinds]


def run_in(case: Any, kind: type[AnyClient], name: str, names: dict[str, list[Server]]) -> None:
    with servers_of(*case["addresses"], "engine") as servers:
        *names[name], spare = servers
        addresses = name if case.get("is_one_name") else [server.address for server in names[name]]
        with contextlib.closing(kind(addresses)) as client:
            make_calls(client, "first")
            trouble = case.get("then", "")
            servers[0].begin(trouble)
            if trouble.startswith("moves"):
                names[name] = [spare]
            time.sleep(case.get("idle_ms", 0) / 1000)
            make_calls(client, "second")

        lost = [path for server in servers for path in server.lost]
        assert len(lost) <= 1
        assert trouble.endswith(("page", "refuses")) or set(lost) <= {PROBE}
        assert sum(len(server.calls) for server in servers) == 2 * (1 + AT_ONCE)


def test_a_client_recovers_after_one_short_timeout(names: dict[str, list[Server]]) -> None:
    """The cases mostly wait, so all run at once."""
    runs = {
        (case["about"], kind.__name__): beside(
            partial(run_in, case, kind, f"{kind.__name__.lower()}{i}.test", names)
        )
        for i, case in enumerate(CASES["networks"])
        for kind in CLIENTS
    }
    assert {about: repr(error) for about, run in runs.items() if (error := run.exception(TIMEOUT_S))} == {}


@pytest.mark.parametrize(
    "case",
    # A command ends before anything else can happen to it.
    [case for case in CASES["networks"] if case.keys() == {"about", "addresses"}],
    ids=lambda case: case["about"],
)
def test_a_command_tries_a_dead_address_once(case: Any) -> None:
    with servers_of(*case["addresses"]) as servers:
        addresses = ",".join(server.address for server in servers)
        command = partial(halfmoon, "invocations", "cancel", CALL, CALL, CALL, "--server", addresses)
        done = beside(command).result(GIVE_UP_AFTER_S)
        assert (done.returncode, sum(len(server.calls) for server in servers)) == (0, 3), done
        assert servers[0].lost in ([], [PROBE])


@each_client
@pytest.mark.parametrize("case", CASES["routes"], ids=lambda case: case["about"])
def test_a_client_never_multiplies_a_call(kind: type[AnyClient], case: Any) -> None:
    effects: set[str] = set()
    with contextlib.ExitStack() as stack:
        strips = [case.get("strips", []), *([case["second"]] if "second" in case else [])]
        servers = [stack.enter_context(Gateway(it, case["first"], effects)).address for it in strips]
        client = stack.enter_context(contextlib.closing(kind(servers)))
        call = beside(partial(client.call, "f", 2, key=KEY))
        error = call.exception(GIVE_UP_AFTER_S)

    assert len(effects) == case.get("effects", 1)
    if case["is"] == "success":
        assert call.result() == 4
    else:
        assert isinstance(error, hm.Unknown)
        assert case["says"] in str(error)
        assert "send it again" in str(error)


@each_client
@pytest.mark.parametrize(
    "case",
    # These clients speak HTTP/1.1. There, a proxy has no limit on streams, and hangs up to disown a request.
    [case for case in CASES["streams"] if case["streams"]],
    ids=lambda case: case["about"],
)
def test_a_request_that_has_left_was_sent_and_calls_that_wait_block_no_other(
    kind: type[AnyClient], case: Any
) -> None:
    effects: set[str] = set()
    server = Gateway([], "hangs up", effects) if "then" in case else Server()
    with server, contextlib.closing(kind(server.address, retry_for=0)) as client:
        waiting = [beside(partial(client.call, "f", "held")) for _ in range(case.get("waiting", 0))]
        conftest.until(lambda: len(server.calls) == len(waiting))
        error = beside(partial(client.call, "f", 2, key=KEY)).exception(GIVE_UP_AFTER_S)
        assert {hm.Unknown: "unknown", type(None): "success"}.get(type(error)) == case["is"], error
        assert len(effects) + len(server.calls) == len(waiting) + 1

        server.lets_go.set()
        assert all(call.result(GIVE_UP_AFTER_S) == "held" for call in waiting)


async def first_of(events: Any) -> object:
    return await anext(events) if hasattr(events, "__anext__") else next(events)


@each_client
@pytest.mark.parametrize("case", CASES["sizes"], ids=lambda case: "{do} {part} {count}".format(**case))
def test_a_client_refuses_what_an_engine_would_refuse_by_its_size(kind: type[AnyClient], case: Any) -> None:
    long = case.get("within", "{}").format(case.get("of", "k") * case["count"])
    name, key, input, header = (
        long if it == case["part"] else "f" for it in ("name", "key", "input", "header")
    )
    function, table = hm.Function(name, bytes, bytes), hm.Table(name, bytes)
    operations: dict[str, Callable[[AnyClient], Any]] = {
        "call": lambda client: client.call(function, input.encode(), key=key),
        "start": lambda client: client.start(function, input.encode(), key=key, headers={"note": header}),
        "find": lambda client: client.find(function, key=key),
        "resolve": lambda client: client.resolve(table, key, input.encode()),
        "changes": lambda client: first_of(client.changes(table, key=key)),
    }
    head = ["403 No", "halfmoon-in-reply-to: {id}; status=403; length={length}"]
    refusal = {"head": head, "body": json.dumps({"error": {"code": "forbidden", "message": "no"}})}
    with Server(answer=refusal) as server, contextlib.closing(kind(server.address)) as client:
        with pytest.raises(hm.ApiError, match=case.get("says")) as error:
            ended(operations[case["do"]](client))
        assert error.value.code == case.get("code", "forbidden")
        assert error.value.code in CODES[error.value.status]
        assert len(server.answered) == ("code" not in case)


def test_a_reader_that_begins_now_has_its_cursor_before_its_client_sends_a_change() -> None:
    event = {"cursor": "c", "kind": "heartbeat", "position": 1, "changes": []}
    feed = {"head": ["200 OK", "content-type: text/event-stream"], "body": f"data: {json.dumps(event)}\n"}
    gone = {"head": ["410 Gone"], "body": json.dumps({"error": {"code": "cursor_gone", "message": "no"}})}
    table, changes, resolve = (
        hm.Table("t", int),
        "/v1/tables/t/changes?exact=true",
        "/v1/tables/t/resolve?key=k",
    )

    async def read(client: hm.AsyncClient, server: Server) -> None:
        _with_snapshot, events = client.changes(table, snapshot=True), client.changes(table)
        client.changes(table, key="dropped")
        await asyncio.gather(*(client.resolve(table, "k", 1) for _ in range(2)), return_exceptions=True)
        assert (await anext(events)).cursor == "c"
        server.answer = gone
        with pytest.raises(hm.ApiError, match="cursor_gone"):
            await anext(events)

        # If the reader cannot begin, the change is sent, and the reader gets the error.
        events = client.changes(table)
        for request in (client.resolve(table, "k", 1), anext(events)):
            with pytest.raises(hm.ApiError, match="cursor_gone"):
                await request

    with Server(answer=feed) as server:
        asyncio.run(read(hm.AsyncClient(server.address), server))
        paths = [request.path for request in server.answered]
        assert paths == [changes, resolve, resolve, f"{changes}&after=c", changes, resolve]

    with Server(answer=feed) as server, hm.Client(server.address) as client:
        _with_snapshot, events = client.changes(table, snapshot=True), client.changes(table)
        assert [request.path for request in server.answered] == [changes]
        assert next(events).cursor == "c"
        events.close()


def test_a_change_without_a_key_is_not_repeated_after_a_page() -> None:
    with Server() as server, hm.Client(server.address, retry_for=5) as client:
        server.begin("moves and shows a page")
        with pytest.raises(hm.Unknown):
            client.resolve(PAID, "k", 1)
        assert len(server.lost) == 1


@each_client
def test_probes_are_rare(kind: type[AnyClient]) -> None:
    with Server() as server, contextlib.closing(kind([server.address] * 2)) as client:
        for pause_s in (0, 0, 1.1, 1.1):
            time.sleep(pause_s)
            ended(client.call("f", 1))
        # One goes to the new server, and one follows the first pause.
        assert server.probes == 2


@each_client
def test_a_forked_process_uses_no_connection_and_no_lock_of_its_parent(kind: type[AnyClient]) -> None:
    program = f"""
import asyncio, inspect, os, signal, sys
import halfmoon as hm
hm._http.FRESH_FOR_S = {TIMEOUT_S}
client = hm.{kind.__name__}(sys.argv[1], spread=True)
def call(input):
    result = client.call("f", input)
    assert (asyncio.run(result) if inspect.iscoroutine(result) else result) == input

call("parent")
with client._cluster._spread._lock:
    if not (child := os.fork()):
        signal.alarm({GIVE_UP_AFTER_S})
        call("child")
        client.close()
        os._exit(0)
assert os.waitpid(child, 0)[1] == 0
call("parent")
"""
    with Server() as server:
        subprocess.run([sys.executable, "-c", program, server.address], check=True, timeout=TIMEOUT_S)
        calls = [(json.loads(input), connection) for input, connection in server.calls]
        assert calls == [("parent", 0), ("child", 1), ("parent", 0)]


def test_the_answer_to_a_cancelled_task_does_not_meet_the_next_call() -> None:
    async def calls(server: Server) -> None:
        async with hm.AsyncClient(server.address) as client:
            waiting = asyncio.create_task(client.call("f", "held"))
            await asyncio.to_thread(conftest.until, lambda: server.calls)
            waiting.cancel()
            await asyncio.wait([waiting])
            server.lets_go.set()
            assert await client.call("f", "next") == "next"

    with Server() as server:
        asyncio.run(calls(server))
        assert [connection for _, connection in server.calls] == [0, 1]


def test_clients_use_no_proxy_of_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with Server("hanging") as proxy, Server() as engine:
        for name in ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "http_proxy", "https_proxy", "all_proxy"):
            monkeypatch.setenv(name, f"http://{proxy.address}")
            monkeypatch.setitem(conftest.ENVIRONMENT, name, f"http://{proxy.address}")
        for kind in CLIENTS:
            with contextlib.closing(kind(engine.address)) as client:
                assert ended(client.call("f", 2)) == 2
        assert halfmoon("invoke", "f", "2", "--server", engine.address).stdout == "2\n"
        assert proxy.lost == []
