"""Measures the chores that keep data safe, on three members of this machine and under load.

It fails if an object is lost, if an absence costs a copy, or if a copy begins anew after a kill.
"""

import argparse
import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

MIB = 1 << 20
# A batch has a MiB: this many objects, with as many bytes each.
BATCH = 1024
VALUES = [base64.b64encode(os.urandom(BATCH * 3 // 4)).decode() for _ in range(BATCH)]
# The load overwrites this many of the batches in turn, with this many each second.
HOT_BATCHES, LOAD_MIB_PER_S = 64, 4
SEQUENCER, ENGINE = 10, 20
WAIT_MAX_S = 3600


def key(batch: int, index: int) -> str:
    """Neighbours are far apart, as the keys of users are."""
    return f"{(batch * BATCH + index) * 0x9E3779B97F4A7C15 % 2**64:016x}"


def wait_until(is_done: Callable[[], object]) -> None:
    end = time.monotonic() + WAIT_MAX_S
    while time.monotonic() < end:
        with suppress(OSError):
            if is_done():
                return
        time.sleep(0.2)
    raise TimeoutError


@contextmanager
def repeated(work: Callable[[], None], every_s: float) -> Iterator[None]:
    stop = threading.Event()

    def repeat() -> None:
        due = time.monotonic()
        while not stop.wait(due - time.monotonic()):
            due = time.monotonic() + every_s
            work()

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
    thread.join()


class Cluster:
    """The processes of a cluster. A node serves HTTP at the first port plus its number."""

    def __init__(self, program: str, folder: Path, port: int) -> None:
        self.program, self.folder, self.port = program, folder, port
        self.meta = ["--meta", str(folder / "meta")]
        self.table = f"http://127.0.0.1:{port + ENGINE}/v1/tables/bench_objects"
        self.processes: dict[int | str, subprocess.Popen[bytes]] = {}
        # How often each batch was written, as far as that is acknowledged.
        self.rounds: dict[int, int] = {}

    def spawn(self, name: int | str, *arguments: object) -> None:
        with (self.folder / f"{name}.log").open("a") as log:
            command = [self.program, *map(str, arguments)]
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    def command(self, *arguments: object) -> None:
        self.spawn("command", *arguments)
        if self.processes["command"].wait():
            sys.exit((self.folder / "command.log").read_text()[-2000:])

    def start(self, *nodes: int) -> None:
        for node in nodes:
            role = {SEQUENCER: "sequencer", ENGINE: "engine"}.get(node, "storage")
            # Larger caches would still be filling in a small store.
            flags = f"--role {role} --node {node} --state-cache-mib 128 --replace-after-s 0"
            flags += f" --polling sleeping --http 127.0.0.1:{self.port + node}"
            self.spawn(node, "run", *flags.split(), *self.meta, "--data-dir", self.directory(node))

    def directory(self, node: int) -> Path:
        return self.folder / str(node)

    def kill(self, *names: int | str) -> None:
        for name in names or list(self.processes):
            self.processes[name].kill()
            self.processes.pop(name).wait()

    def get(self, node: int, path: str) -> str:
        return fetch(f"http://127.0.0.1:{self.port + node}/{path}")

    def metric(self, node: int, name: str) -> float:
        found = re.search(rf"^halfmoon_storage_{name}\b\S* (\S+)", self.get(node, "metrics"), re.M)
        return float(found[1]) if found else 0

    def wait_for_folds(self, *nodes: int) -> None:
        # The last few records stay in the log.
        end = self.metric(1, "durable_seq") - 5
        wait_until(lambda: all(self.metric(node, "folded") >= end for node in nodes))

    def write(self, batch: int) -> None:
        shift = self.rounds.get(batch, 0) + 1
        pairs = ((key(batch, it), VALUES[(it + shift) % BATCH]) for it in range(BATCH))
        objects = ",".join(f'{{"key":"{name}","text":"{value}"}}' for name, value in pairs)
        body = f'{{"objects":[{objects}]}}'.encode()
        wait_until(lambda: fetch(f"{self.table}/write", body) is not None)
        self.rounds[batch] = shift

    def write_hot_batch(self) -> None:
        self.write(min(range(HOT_BATCHES), key=self.rounds.__getitem__))

    def check(self, batches: Iterable[int]) -> None:
        """Reads one object of each batch."""
        wait_until(lambda: fetch(f"{self.table}/get?key={key(0, 0)}"))
        for batch in batches:
            found = fetch(f"{self.table}/get?key={key(batch, batch % BATCH)}")
            if found != VALUES[(batch + self.rounds[batch]) % BATCH]:
                sys.exit(f"batch {batch} has lost a write")

    @contextmanager
    def measured(self, chore: str, mib: int) -> Iterator[None]:
        """Prints the rate of a chore, and the most memory of a storage node and of the command."""
        most = {"node": 0, "command": 0}

        def sample() -> None:
            for name, process in list(self.processes.items()):
                if name not in (SEQUENCER, ENGINE) and process.returncode is None:
                    kind = "command" if name == "command" else "node"
                    most[kind] = max(most[kind], memory_mib(process.pid))

        began = time.monotonic()
        with repeated(sample, 0.1):
            yield
        took = time.monotonic() - began
        print(f"{chore}: {took:.0f} s, {mib / took:.0f} MiB/s, MiB {json.dumps(most)}", flush=True)


def fetch(url: str, body: bytes | None = None) -> str:
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=300) as answer:
        return str(answer.read().decode())


def memory_mib(process: int) -> int:
    with suppress(OSError):
        if found := re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{process}/status").read_text()):
            return int(found[1]) >> 10
    return 0


def fill(cluster: Cluster, mib: int) -> None:
    cluster.command("found", *cluster.meta, "--members", "1,2,3", "--without-authentication")
    cluster.start(1, 2, 3, SEQUENCER, ENGINE)
    wait_until(lambda: cluster.get(ENGINE, "v1/tables"))
    # The command is also the binary of the benchmarks' functions, which declare the table.
    server = f"http://127.0.0.1:{cluster.port + ENGINE}"
    cluster.command("deploy", "--server", server, cluster.program)
    with cluster.measured("import", mib):
        for batch in range(mib):
            cluster.write(batch)
        cluster.wait_for_folds(1, 2, 3)


def be_absent(cluster: Cluster, seconds: int) -> None:
    cluster.kill(2)
    before = sum(cluster.rounds.values())
    time.sleep(seconds)
    missed = sum(cluster.rounds.values()) - before
    with cluster.measured(f"return after {missed} MiB", missed):
        cluster.start(2)
        cluster.wait_for_folds(2)
    if cluster.metric(2, "copied_bytes_total"):
        sys.exit("the absence has cost a copy")


def replace(cluster: Cluster, mib: int) -> None:
    cluster.kill(3)
    shutil.rmtree(cluster.directory(3))
    cluster.start(4)
    wait_until(lambda: cluster.get(4, "healthz") is not None)
    with cluster.measured("replacement, killed halfway", mib):
        cluster.command("node", "replace", 3, 4, "--no-wait", *cluster.meta)
        wait_until(lambda: cluster.metric(4, "state_write_bytes_total") > mib * MIB / 2)
        cluster.kill(4)
        cluster.start(4)
        cluster.wait_for_folds(4)
    print(f"received after the kill: {cluster.metric(4, 'copied_bytes_total') / MIB:.0f} MiB")
    if "goes on where it was" not in (cluster.folder / "4.log").read_text():
        sys.exit("the copy has begun anew")


def run(cluster: Cluster, mib: int, absence_s: int) -> None:
    backup = cluster.folder / "backup"
    fill(cluster, mib)
    with repeated(cluster.write_hot_batch, 1 / LOAD_MIB_PER_S):
        with cluster.measured("backup", mib):
            cluster.command("backup", backup, "--mib-per-s", 10_000, *cluster.meta)
        be_absent(cluster, absence_s)
        replace(cluster, mib)
    cluster.check(range(mib))

    cluster.kill()
    members = [cluster.directory(node) for node in (1, 2, 4)]
    with cluster.measured("verify of three members", 3 * mib):
        cluster.command("verify", *members)

    for directory in cluster.folder.iterdir():
        if directory.is_dir() and directory != backup:
            shutil.rmtree(directory)
    with cluster.measured("restore of one member", mib):
        only = ["--members", 1, "--node", 1, "--data-dir", cluster.directory(1)]
        cluster.command("restore", backup, *only, *cluster.meta)
    cluster.start(1, SEQUENCER, ENGINE)
    cluster.check(range(HOT_BATCHES, mib))
    print("nothing is lost")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the path of the command halfmoon")
    parser.add_argument("--mib", type=int, default=5120, help="the size of the table")
    parser.add_argument("--absence-s", type=int, default=180, help="how long a member is away")
    parser.add_argument("--port", type=int, default=7400, help="the first of 21 free ports")
    options = parser.parse_args()
    if options.mib < 2 * HOT_BATCHES:
        parser.error(f"--mib is at least {2 * HOT_BATCHES}")

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.chmod(0o755)
        cluster = Cluster(options.program, folder, options.port)
        stack.callback(cluster.kill)
        run(cluster, options.mib, options.absence_s)


if __name__ == "__main__":
    main()
