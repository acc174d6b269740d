"""Side effects with limits, undo calls and rounds: in the engine in memory, and in a cluster under kills."""

import os
import random
import re
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from uuid import UUID

import pytest

import halfmoon as hm
from conftest import APPS, ROOT, TIMEOUT_S, Cluster, until

SAGAS = int(os.environ.get("HALFMOON_SAGAS", "120"))
# As in the app.
TRIES = 3


def test_the_example_of_the_manual_tries_three_times_and_gives_the_seat_back() -> None:
    app, payments = hm.App(), []
    seats = app.table("seats", str)

    @app.function
    def give_back(ctx: hm.Ctx, seat: str) -> None:
        ctx.delete(seats, seat)

    def charge(seat: str, payment: UUID) -> str:
        payments.append(payment)
        raise hm.Retry("503")

    example = (ROOT / "docs/providers.md").read_text().split("```python\n")[1].split("```")[0]
    names = {"hm": hm, "app": app, "seats": seats, "give_back": give_back, "charge": charge}
    exec(example, names)

    engine = hm.testing.Engine(app)
    with pytest.raises(hm.InDoubt, match=r"is given up, and may have happened: 503$"):
        engine.call(hm.Function("buy", str, str), "12A")
    assert (len(payments), len(set(payments)), engine.read(seats, "12A")) == (3, 1, None)


def test_the_successes_among_several_calls_count_at_a_cancel() -> None:
    app = hm.App()
    books = app.table("books", str)

    @app.function(waits=True)
    def pay(ctx: hm.Ctx, name: str) -> str:
        if name == "slow":
            ctx.sleep(3600)
        return name

    @app.function
    def refund(ctx: hm.Ctx, name: str) -> None:
        ctx.write(books, name, "refunded")

    @app.function(waits=True)
    def pay_each(ctx: hm.Ctx, names: list[str]) -> None:
        for result in ctx.join_all([ctx.begin_call(pay, name) for name in names]):
            if not isinstance(result, hm.Cancelled):
                ctx.undo(refund, str(result))

    @app.function(waits=True)
    def pay_all(ctx: hm.Ctx, names: list[str]) -> None:
        try:
            ctx.call_all(pay, names)
        except hm.Cancelled:
            ctx.call_all(refund, ["all"])

    engine, names = hm.testing.Engine(app), ["ada", "slow", "bob"]
    for function in (pay_each, pay_all):
        engine.start(function, names).cancel()
    assert [it for it in [*names, "all"] if engine.read(books, it)] == ["ada", "bob", "all"]


def test_a_loop_begins_anew_and_an_expected_error_stays_so_in_the_record_of_a_side_effect() -> None:
    app = hm.App()

    def decline() -> None:
        raise hm.Fail("declined", expected=True)

    @app.function(waits=True)
    async def count(ctx: hm.AsyncCtx, left: int) -> bool:
        if left:
            ctx.next_round(left - 1)
        try:
            await ctx.side_effect(decline)
        except hm.Fail as failure:
            return failure._is_expected
        return False

    assert hm.testing.Engine(app).call_with_crashes(count, 3)


def test_a_spawn_with_a_key_starts_one_call() -> None:
    app = hm.App()
    sent: list[str] = []

    @app.function
    def notify(ctx: hm.Ctx, text: str) -> None:
        ctx.side_effect(sent.append, text)

    @app.function
    def announce(ctx: hm.Ctx, text: str) -> str:
        return str(ctx.spawn(notify, text, key="news"))

    engine = hm.testing.Engine(app)
    assert engine.call(announce, "first") == engine.call(announce, "first")
    with pytest.raises(hm.Fail, match="has this idempotency key, and another input"):
        engine.call(announce, "other")
    assert sent == ["first"]


def test_a_cancel_stops_a_function_that_raises_and_its_history_outlasts_the_engines(tmp_path: Path) -> None:
    with Cluster(tmp_path / "data") as cluster:
        cluster.deploy(APPS / "sagas.py", "sagas")
        client = present_client(cluster)
        client.start("stumble", 7, key="stumble")
        call = client.find("stumble", key="stumble")
        until(lambda: "ZeroDivisionError" in str(call.state()))
        assert client.find("held", key="seat-7").result(timeout=TIMEOUT_S) == 0

        call.cancel()
        with pytest.raises(hm.Fail, match="cancelled"):
            call.result(timeout=TIMEOUT_S)
        assert client.call("held", 7) == 0

    with Cluster(tmp_path / "data") as cluster:
        shown = cluster.ask("invocations", "show", "--function=sagas.stumble", "--key=stumble")
        steps = [(step["kind"], step.get("result")) for step in shown["history"]["steps"]]
        assert ("side_effect", '"drawn"') in steps
        assert {"failure", "call", "end"} <= {kind for kind, _ in steps}


class Provider(ThreadingHTTPServer):
    """Counts its requests. It fails some, before or after it has charged, and lets others hang."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.lock = threading.Lock()
        self.requests: Counter[tuple[str, int]] = Counter()
        self.charged: set[int] = set()
        self.refunded: set[int] = set()
        self.is_closing = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        what, number = self.path.split("/")[1], int(self.path.split("/")[2])
        with self.server.lock:
            self.server.requests[what, number] += 1
            luck = random.Random(f"{self.path} {self.server.requests[what, number]}").random()
            # The provider is away for every fourth ten orders.
            is_away = luck < 0.2 or (what == "charge" and number // 10 % 4 == 3)
            if not is_away:
                (self.server.charged if what == "charge" else self.server.refunded).add(number)

        if what == "charge" and luck > 0.98:
            self.server.is_closing.wait()
            return
        self.send_response(503 if is_away or luck < 0.3 else 200)
        self.end_headers()

    def log_message(self, *arguments: object) -> None:
        pass


def kill_an_engine(cluster: Cluster) -> None:
    """Kills always the same one, so the other one keeps its port. `halfmoon dev` starts it again."""
    tasks = Path(f"/proc/{cluster.process.pid}/task").glob("*/children")
    nodes = [node for children in tasks for node in children.read_text().split()]
    commands = {node: Path(f"/proc/{node}/cmdline").read_bytes().split(b"\0") for node in nodes}
    engines = sorted((command, node) for node, command in commands.items() if b"engine" in command)
    if len(engines) > 1:
        os.kill(int(engines[-1][1]), signal.SIGKILL)


def present_client(cluster: Cluster) -> hm.Client:
    """A client that asks the youngest engine first."""
    addresses = re.findall(r"engine started http=(\S+)", cluster.log.read_text())
    return hm.Client([f"http://{address}" for address in reversed(addresses)], namespace="sagas")


def test_each_saga_is_done_or_wholly_undone_under_kills_outages_and_cancels(tmp_path: Path) -> None:
    with Provider() as provider, Cluster(tmp_path / "data") as cluster:
        threading.Thread(target=provider.serve_forever, args=[0.01], daemon=True).start()
        cluster.deploy(APPS / "sagas.py", "sagas")

        def run(number: int) -> str:
            client, luck, key = present_client(cluster), random.Random(number), f"order-{number}"
            client.start("buy", {"number": number, "port": provider.server_port}, key=key)
            call = client.find("buy", key=key)
            if number % 100 == 50:
                kill_an_engine(cluster)
            try:
                if luck.random() < 0.3 and call.result(timeout=luck.random() / 3) is call:
                    call.cancel()
                assert call.result(timeout=TIMEOUT_S) is None, call.state()
            except hm.InDoubt:
                return "in doubt"
            except hm.Cancelled as cancel:
                return str(cancel)
            return "done"

        try:
            with ThreadPoolExecutor(24) as pool:
                ends = list(pool.map(run, range(SAGAS)))
        finally:
            provider.is_closing.set()
            provider.shutdown()

        print(Counter(ends))
        client = present_client(cluster)
        assert set(ends) == {"done", "the call was cancelled", "in doubt"}
        for number, end in enumerate(ends):
            assert provider.requests["charge", number] <= TRIES, number
            assert client.call("held", number) == (end == "done"), number
            assert (number in provider.refunded) == (end != "done"), number
            assert number in provider.charged or end != "done", number

        listed = ["invocations", "--state=failed", f"--limit={min(SAGAS, 1000)}"]
        until(lambda: len(cluster.ask(*listed)["invocations"]) >= ends.count("in doubt"))
