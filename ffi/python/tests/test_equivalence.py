"""Random sagas, and random acts of people who repair them, in a cluster.

Each saga runs once for each kind of the functions that it calls, and releases change that kind. All have to
end done, wholly undone, or listed as in doubt, and nothing may happen twice. Other releases add, rename or
remove a field. No call may end because of that, and no version may erase a field.
`engine/roots/tests/calls/equivalence.rs` does the same in Rust.
"""

import itertools
import os
import random
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer

import halfmoon as hm
from conftest import APPS, TIMEOUT_S, Cluster, until

# This many sagas share their releases.
BATCH = 10
SAGAS = int(os.environ.get("HALFMOON_SAGAS", BATCH))
FIRST_SAGA = int(os.environ.get("HALFMOON_FIRST_SAGA", "0"))
TROUBLES = ["slow", "silent", "no refunds"]
ACTS = ["cancel", "cancel", "cancel many", "release", "rollback", "prune", "retype", "retype"]
PLACES = ["VALUE", "INPUT", "RESULT"]
CHANGES = ["added", "renamed", "removed"]
PROMISES = hm.Table("promises", bool)


class Provider(ThreadingTCPServer):
    """Has trouble at the second charge of each order, until it is mended."""

    request_queue_size = 256
    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.lock = threading.Lock()
        self.is_mended = threading.Event()
        self.troubles: dict[str, str] = {}
        self.troubled: set[str] = set()
        # By the order, the payment and the request.
        self.keys: dict[tuple[str, ...], set[str]] = defaultdict(set)
        self.answers: Counter[tuple[str, ...]] = Counter()
        self.made: set[tuple[str, ...]] = set()

    def flaw(self, name: str, end: str) -> str | None:
        requests = [it for it in self.keys if it[0] == name]
        kept = [
            it for it in "01" if (name, it, "charge") in self.made and (name, it, "refund") not in self.made
        ]
        if any(len(self.keys[it]) > 1 or self.answers[it] > 1 for it in requests):
            return "something has happened twice"
        if any(it[2] == "refund" and it not in self.made for it in requests):
            return "a refund was given up"
        if end != "in doubt" and not all(self.answers[it] for it in requests):
            return "a doubt is lost"
        allowed = {"done": [["0", "1"]], "in doubt": [[], ["1"]]}.get(end, [[]])
        return None if kept in allowed else "it is half done"


class Handler(StreamRequestHandler):
    server: Provider

    def handle(self) -> None:
        name, payment, request, key = self.rfile.readline().decode().split()
        provider, booking = self.server, (name, payment, request)
        trouble = provider.troubles[name]
        is_second, is_mended = (payment, request) == ("1", "charge"), provider.is_mended.is_set()
        is_made = is_answered = True
        if trouble == "silent" and is_second:
            is_answered = is_mended
        elif trouble == "no refunds" and is_second:
            is_made = False
        elif trouble == "no refunds" and request == "refund":
            is_made = is_answered = is_mended
        is_slow = trouble == "slow" and is_second

        with provider.lock:
            provider.keys[booking].add(key)
            provider.answers[booking] += is_answered
            if is_made:
                provider.made.add(booking)
            if is_slow or not is_answered:
                provider.troubled.add(name)
        if is_slow:
            provider.is_mended.wait()
        if is_answered:
            self.wfile.write(b"+" if is_made else b"-")


def release(cluster: Cluster, shift: int, *forms: str, has_pay: bool = True) -> hm.Client:
    bundle = cluster.data.parent / f"{shift}-{has_pay}.zip"
    if not bundle.exists():
        source = cluster.data.parent / "app" / "kinds.py"
        source.parent.mkdir(exist_ok=True)
        text = (APPS / "kinds.py").read_text().replace("SHIFT = 0", f"SHIFT = {shift}")
        source.write_text(text.replace("HAS_PAY = True", f"HAS_PAY = {has_pay}"))
        subprocess.run([sys.executable, "-m", "halfmoon.bundle", source, bundle], check=True)
    flags = ["--prune", "--replace", "--forget-env"]
    return cluster.deploy(bundle, "default", *flags, *(f"--env={it}" for it in forms))


def run_batch(cluster: Cluster, provider: Provider, first: int) -> list[str]:
    """Returns the flaws in the books."""
    client, luck = release(cluster, 0), random.Random(first)
    sagas: list[dict[str, str]] = []
    loops = {}
    for number in range(first, first + BATCH):
        order: dict[str, object] = {"port": provider.server_address[1], "notes_first": luck.random() < 0.3}
        order["extra"] = {"number": 0, "note": ""}
        loops[str(number)] = client.start("remind", order | {"name": str(number), "variant": 0})
        sagas.append({})
        for variant in range(3):
            name = f"{number}.{variant}"
            provider.troubles[name] = TROUBLES[number % len(TROUBLES)]
            sagas[-1][name] = str(
                client.start("buy", order | {"name": name, "variant": variant}, key=name).id
            )
    until(lambda: len(provider.troubled) == len(provider.troubles))

    def some() -> list[str]:
        return [id for saga in luck.sample(sagas, 3) for id in saga.values()]

    # A request may come too late for some of its calls.
    for act in luck.sample(ACTS, len(ACTS)):
        if act == "cancel":
            # Each request waits a while for the end of its call.
            with ThreadPoolExecutor(BATCH) as pool:
                list(pool.map(lambda id: client.find("buy", id=id).cancel(), some()))
        elif act == "cancel many":
            cluster.run("invocations", "cancel", f"--function=refund_{luck.randrange(3)}", "--state=parked")
        else:
            if act == "rollback":
                cluster.run("rollback")
            elif act == "retype":
                release(cluster, 0, f"{luck.choice(PLACES)}={luck.choice(CHANGES)}")
                for name in luck.sample(list(loops), 4):
                    client.resolve(PROMISES, name, True)
            else:
                release(cluster, luck.randrange(1, 3), has_pay=act == "release")
            cluster.run("invocations", "resume", "--version=current", *some())

    release(cluster, luck.randrange(1, 3), *(f"{place}=mended" for place in PLACES))
    for name in [*provider.troubles, *loops]:
        client.call("block", name)
    provider.is_mended.set()
    for name in loops:
        client.resolve(PROMISES, name, True)
    choices = itertools.cycle(["--accept-inputs", "--version=recorded"])

    def have_ended() -> bool:
        cluster.run("invocations", "resume", "--state=parked,retrying", next(choices))
        return not cluster.ask("invocations")["invocations"]

    until(have_ended)
    ends = {}
    for name, id in (call for saga in sagas for call in saga.items()):
        try:
            assert client.find("buy", key=name).result(timeout=TIMEOUT_S) is None
            end = "done"
        except hm.InDoubt:
            end = "in doubt"
        except hm.Fail as failure:
            end = str(failure)
        ends[id] = (name, end)

    assert all(call.result(timeout=TIMEOUT_S) is None for call in loops.values())
    for name, end in [*ends.values(), *((name, "done") for name in loops)]:
        account = client.call("block", name)
        assert "is not valid" not in end, name
        assert account.get("blocked"), name
        assert end != "done" or account["number"] == 2, name

    def are_doubts_listed() -> bool:
        failed = cluster.ask("invocations", "--state=failed", "--limit=1000")["invocations"]
        listed = {it["id"] for it in failed if it.get("unnoticed")}
        return all(id in listed for id, (_, end) in ends.items() if end == "in doubt")

    until(are_doubts_listed)
    return [f"{name}, {end}: {flaw}" for name, end in ends.values() if (flaw := provider.flaw(name, end))]


def test_each_kind_of_call_leaves_right_books_under_cancels_resumes_and_releases(tmp_path: Path) -> None:
    with Cluster(tmp_path / "data") as cluster:
        for first in range(FIRST_SAGA, FIRST_SAGA + SAGAS, BATCH):
            with Provider() as provider:
                threading.Thread(target=provider.serve_forever, args=[0.01], daemon=True).start()
                try:
                    flaws = run_batch(cluster, provider, first)
                finally:
                    provider.is_mended.set()
                    provider.shutdown()
            assert not flaws, "\n".join(flaws)
