"""The readers of feeds. The client for Rust runs the same cases, and its `feeds.rs` explains them."""

import asyncio
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

import halfmoon as hm
from conftest import ROOT, Cluster

CASES = json.loads((ROOT / "engine/api/src/tests/feeds.json").read_text())


def text_of(answer: dict[str, Any]) -> str:
    def event(kind: str, cursor: str) -> str:
        changes = [] if kind == "heartbeat" else [{"key": "k", "text": "1.50"}]
        data = json.dumps({"cursor": cursor, "kind": kind, "position": 1, "changes": changes})
        return f"id: {cursor}\ndata: {data}\n\n"

    error = json.dumps({"error": {"code": answer["code"], "message": "no"}}) if "code" in answer else ""
    if "status" in answer:
        return f"HTTP/1.1 {answer['status']} No\r\n\r\n{error or answer['rest']}"
    body = "".join(event(*line.split()) for line in answer["lines"]) + answer.get("rest", "")
    last = error and f"event: error\ndata: {error}\n\n"
    return f"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n{body}{last}"


def serve(listener: socket.socket, answer: dict[str, Any]) -> str | None:
    """Answers one request, and returns its cursor."""
    with listener.accept()[0] as connection, connection.makefile() as lines:
        path = next(lines).split()[1]
        while next(lines).strip():
            pass
        connection.sendall(text_of(answer).encode())
    return dict(parse_qsl(urlsplit(path).query)).get("after")


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case["about"])
def test_a_reader_goes_on_after_its_last_event(case: Any, is_async: bool) -> None:
    table, events = hm.Table("t", bytes), list[hm.Event[bytes]]()

    async def read(address: str) -> None:
        async for event in hm.AsyncClient(address).changes(table):
            events.append(event)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as server:
        cursors = server.map(lambda answer: serve(listener, answer), case["answers"])
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(hm.ApiError, match=case["ends"]):
            asyncio.run(read(address)) if is_async else events.extend(hm.Client(address).changes(table))
        assert list(cursors) == [answer["after"] for answer in case["answers"]]

    assert [f"{event.kind} {event.cursor}" for event in events] == case["gives"]
    assert {(it.key, it.value) for event in events for it in event.changes} == {("k", b"1.50")}


PROGRAM = """
import halfmoon as hm

app = hm.App()
items = app.table("items", bytes, feed=60)

@app.function
def change(ctx: hm.Ctx) -> None:
    def body(txn: hm.Txn) -> None:
        txn.write(items, b"a\\xff", b"12345678901234567890.10")
        txn.write(items, "along", bytes(40_000))
        txn.write(items, "a text", b"no number")
        txn.delete(items, "agone")
        txn.write(items, "b", b"1")
    ctx.transaction(body)
"""


def test_keys_and_values_come_as_they_were_written(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "fed.py").write_text(PROGRAM)
    client = cluster.deploy(tmp_path / "fed.py", "fed")
    events = client.changes(hm.Table("items", Decimal), prefix="a")
    assert next(events).kind == "heartbeat"
    client.call("change", None)

    commit = next(event for event in events if event.changes)
    changes = {change.key: change for change in commit.changes}
    assert commit.time is not None
    assert changes.keys() == {b"a\xff", "along", "a text", "agone"}
    assert changes[b"a\xff"].data == b"12345678901234567890.10"
    assert (changes["agone"].deleted, changes["agone"].value) == (True, None)
    for key in ("along", "a text"):
        with pytest.raises(hm.Unreadable, match=key):
            _ = changes[key].value

    snapshot = next(client.changes(hm.Table("items", bytes), key=b"a\xff", snapshot=True))
    assert (snapshot.complete, [it.value for it in snapshot.changes]) == (True, [b"12345678901234567890.10"])


RANGES = """
import halfmoon as hm

app = hm.App()
items = app.table("items", bytes, OPTION)

@app.function
def fill(ctx: hm.Ctx) -> None:
    def body(txn: hm.Txn) -> None:
        for key in range(200):
            txn.write(items, str(key), bytes(10_000))
        txn.write(items, "long", bytes(100_000))
    ctx.transaction(body)

@app.function
def change(ctx: hm.Ctx) -> None:
    def body(txn: hm.Txn) -> None:
        txn.write_at(items, "0", 0, b"a")
        txn.write_at(items, "1", 10_000, b"b")
        txn.write_at(items, "2", 0, b"c")
        txn.write_at(items, "2", 1, b"d")
        txn.write(items, "long", (txn.read(items, "long") or b"")[:100])
    ctx.transaction(body)
"""


def test_a_change_has_the_whole_of_a_short_value_that_was_stored_before_the_feed(
    cluster: Cluster, tmp_path: Path
) -> None:
    program = tmp_path / "ranges.py"
    program.write_text(RANGES.replace("OPTION", "transactional=True"))
    cluster.deploy(program, "ranges").call("fill", None)
    program.write_text(RANGES.replace("OPTION", "feed=60"))
    client = cluster.deploy(program, "ranges")
    events = client.changes(hm.Table("items", bytes))
    assert next(events).kind == "heartbeat"
    client.call("change", None)

    commit = next(event for event in events if event.changes)
    assert {change.key: change.data for change in commit.changes} == {
        "0": b"a" + bytes(9_999),
        "1": bytes(10_000) + b"b",
        "2": b"cd" + bytes(9_998),
        "long": bytes(100),
    }
