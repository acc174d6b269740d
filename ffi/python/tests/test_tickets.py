"""The ticket shop of `examples/tickets`: a sale through its front end, while workers and nodes are killed."""

import contextlib
import importlib
import itertools
import json
import os
import random
import re
import signal
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
import uvicorn

import halfmoon as hm
from conftest import ROOT, TIMEOUT_S, until
from terminal import Terminal

SHOP = ROOT / "examples/tickets"
# What the customers of one seat do. One who neither cancels nor forgets gives this as the token of a card.
CUSTOMERS = ["broken", "cancels", "declined", "forgets", "silent", "good", "good"]
# While the customers of a seat are at it, these are killed.
VICTIMS = {"1A": "worker", "1B": "engine", "2A": "sequencer", "2B": "storage", "3A": "all", "3B": "worker"}


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(SHOP)


@contextlib.contextmanager
def serve(api: Any) -> Iterator[httpx.Client]:
    server = uvicorn.Server(
        uvicorn.Config(api, lifespan="off", log_level="warning", timeout_keep_alive=TIMEOUT_S)
    )
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=server.run, args=[[listener]], daemon=True)
        thread.start()
        try:
            with httpx.Client(base_url=address, timeout=TIMEOUT_S) as client:
                yield client
        finally:
            server.should_exit = server.force_exit = True
            thread.join()


def two_free_ports() -> int:
    """Engines come back at the same ports. The system gives none of these to other sockets by itself."""
    while True:
        port = random.randrange(20_000, 30_000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            for each in (port, port + 1):
                stack.enter_context(socket.create_server(("127.0.0.1", each)))
            return port


def ask(dev: Terminal, command: str) -> Any:
    """Repeats a command until the cluster answers it."""
    answer = until(lambda: (it := dev.run(f"halfmoon {command} --json")).startswith("{") and it)
    return json.loads(str(answer))


def kill(dev: Terminal, victim: str, killed: set[int]) -> None:
    def find() -> list[int]:
        if victim == "worker":
            return [worker["pid"] for worker in ask(dev, "status").get("workers", [])]
        cluster = ask(dev, "node list")
        # A node that was just killed may still be listed as up.
        if any(node["state"] == "down" or node["pid"] in killed for node in cluster["nodes"]):
            return []
        nodes = [node for node in cluster["nodes"] if victim in ("all", node["role"])]
        nodes.sort(key=lambda node: node["node"] != cluster["in_charge"])
        return [node["pid"] for node in nodes[: None if victim == "all" else 1]]

    for process in until(find):
        killed.add(process)
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, signal.SIGKILL)


def visit(shop: httpx.Client, seat: str, number: int) -> dict[str, dict[str, str]]:
    """Returns how each order of one customer has ended. With a good card, a customer does not give up."""
    customer, ends = CUSTOMERS[number], {}
    for round in itertools.count():
        id = f"{seat}-{number}-{round}"
        ends[id] = end = order(shop, id, seat, customer)
        if customer != "good" or end["state"] == "sold" or end["why"].startswith("this seat"):
            break
    return ends


def order(shop: httpx.Client, id: str, seat: str, customer: str) -> dict[str, str]:
    shop.put(f"/orders/{id}", params={"seat": seat, "customer": id}).raise_for_status()
    if customer == "cancels":
        until(lambda: shop.delete(f"/orders/{id}").is_success)
    elif customer != "forgets":
        shop.put(f"/orders/{id}/card", params={"token": customer}).raise_for_status()

    def end() -> dict[str, str] | None:
        # Dozens of customers ask at once.
        time.sleep(0.25)
        shown: dict[str, str] = shop.get(f"/orders/{id}").json()
        return shown if "ticket" in shown or "why" in shown else None

    return until(end)


def objects(dev: Terminal, table: str) -> dict[str, Any]:
    return {it["key"]: it["value"] for it in ask(dev, f"table scan {table} --limit 1000")["objects"]}


def test_the_books_of_a_sale_under_kills_are_right(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    port = two_free_ports()
    monkeypatch.setenv("HALFMOON_SERVER", f"http://127.0.0.1:{port},http://127.0.0.1:{port + 1}")
    monkeypatch.setenv("WEBHOOK", f"http://127.0.0.1:{port}/v1/webhooks/paid")
    provider, web = importlib.import_module("provider"), importlib.import_module("web")

    with contextlib.ExitStack() as stack:
        bank, shop = stack.enter_context(serve(provider.api)), stack.enter_context(serve(web.api))
        command = (
            f"halfmoon dev {SHOP}/tickets.py --port {port} --env HOLD_S=2 --env PROVIDER={bank.base_url}"
        )
        dev = stack.enter_context(Terminal(tmp_path, command))
        dev.wait_for("deployed version")
        dev.run("echo sesame | halfmoon secret set api_key; echo swordfish | halfmoon secret set webhook_key")
        dev.run(f"halfmoon table import seats {SHOP}/seats.csv --key seat --json-columns cents")
        prices = {seat: it["cents"] for seat, it in objects(dev, "seats").items()}
        assert prices.keys() == VICTIMS.keys()
        forged = httpx.post(os.environ["WEBHOOK"], json={"order": "1A-4-0"}, timeout=TIMEOUT_S)
        assert forged.status_code == 401

        with ThreadPoolExecutor(len(prices) * len(CUSTOMERS)) as pool:
            visits = []
            killed: set[int] = set()
            for seat, victim in VICTIMS.items():
                # The first customer's money is taken and not confirmed when the kill comes.
                first, charges = pool.submit(visit, shop, seat, 0), len(provider.charges)
                until(lambda: first.done() or len(provider.charges) > charges)  # noqa: B023
                visits += [first, *(pool.submit(visit, shop, seat, it) for it in range(1, len(CUSTOMERS)))]
                kill(dev, victim, killed)
            ends = {id: end for it in visits for id, end in it.result().items()}

        sold = {id for id, end in ends.items() if end["state"] == "sold"}
        assert sorted(id[:2] for id in sold) == sorted(prices)
        assert {CUSTOMERS[int(id[3])] for id in sold} == {"good"}
        assert objects(dev, "seats") == {
            id[:2]: {"seat": id[:2], "cents": prices[id[:2]], "line": [], "owner": id} for id in sold
        }
        assert all(state == ends[id]["state"] for id, state in objects(dev, "states").items())

        books = bank.get("/books").json()
        assert books["kept"] == {id: prices[id[:2]] for id in sold}
        assert len(books["charged"]) > len(sold)
        # Each of the seven nodes was killed. If that happens twice in a row, only the first time is shown.
        assert len(set(re.findall(r"(\w+ \d+) ended \(signal: 9", dev.shown()))) == 7
        assert len(killed) > 3 + 7
        # No order has needed an operator.
        until(lambda: dev.run("halfmoon status").startswith("all is well"))
        until(lambda: not ask(dev, "invocations")["invocations"])


def test_the_waiting_list_keeps_its_order() -> None:
    tickets = importlib.import_module("tickets")
    engine = hm.testing.Engine(tickets.app)
    engine.write(tickets.seats, "1A", tickets.Seat(9000))
    calls = {id: engine.start(tickets.buy, tickets.Order(id, "1A", id)) for id in "abcd"}

    def states() -> list[str | None]:
        return [engine.read(tickets.states, id) for id in calls]

    calls["b"].cancel()
    assert states() == ["held", "released", "in line", "in line"]
    engine.advance(tickets.HOLD_S + 1)
    assert states() == ["released", "released", "held", "in line"]
    with pytest.raises(hm.Fail, match="this id is taken"):
        engine.call(tickets.buy, tickets.Order("a", "1A", "eve"))
