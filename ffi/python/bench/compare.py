"""Measures one update in Rust, in Python and in DBOS, in turns. docs/figures.md says what it needs."""

import argparse
import contextlib
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import psycopg

HERE = Path(__file__).parent
CLIENTS = (1, 64)
ROUNDS = 3
# How long DBOS may take to start, in seconds.
START_MAX_S = 60


@contextlib.contextmanager
def halfmoon(program: str, rust: str) -> Iterator[dict[str, str]]:
    """Runs a cluster. Yields the address of each function."""
    with tempfile.TemporaryDirectory(dir=Path.cwd()) as data:
        command = [program, "dev", "--port=0", f"--data-dir={data}", "--log=warn"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as cluster:
            try:
                assert cluster.stdout
                engine = next(line for line in cluster.stdout if "http://" in line).split()[-1]
                next(line for line in cluster.stdout if line.startswith("next:"))
                for namespace, source in [("rust", rust), ("python", str(HERE / "updates.py"))]:
                    deploy = [program, "deploy", source, f"--namespace={namespace}", f"--server={engine}"]
                    subprocess.run(deploy, check=True, stdout=subprocess.DEVNULL)
                names = {"Rust": "rust.count", "Python": "python.count", "asyncio": "python.count_async"}
                yield {title: f"{engine}/v1/functions/{name}/invoke" for title, name in names.items()}
            finally:
                cluster.terminate()


@contextlib.contextmanager
def dbos(database: str) -> Iterator[dict[str, str]]:
    """Runs DBOS, with a process for each processor. Yields the address of its function."""
    with psycopg.connect(database) as connection:
        connection.execute("create table if not exists visits (page text primary key, n bigint)")
    environment = os.environ | {"DATABASE": database}
    # One process makes the tables of DBOS, so that the others do not race for that.
    prepare = [sys.executable, "-c", "import os, with_dbos; os._exit(0)"]
    subprocess.run(prepare, cwd=HERE, env=environment, check=True, timeout=START_MAX_S)

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [sys.executable, "-m", "uvicorn", "with_dbos:app", f"--port={port}", "--log-level=error"]
    with subprocess.Popen([*command, f"--workers={os.cpu_count()}"], cwd=HERE, env=environment) as server:
        try:
            address, deadline = f"http://127.0.0.1:{port}/count", time.monotonic() + START_MAX_S
            while not load(address, 1, 1).rate_per_s:
                assert time.monotonic() < deadline, "DBOS does not start"
                time.sleep(0.2)
            yield {"DBOS": address}
        finally:
            server.terminate()


class Round(NamedTuple):
    rate_per_s: float
    errors: float
    latencies_ms: list[float]

    @property
    def median_ms(self) -> float:
        return statistics.median(self.latencies_ms or [0])


def load(address: str, clients: int, seconds: int) -> Round:
    options = ["-t1", f"-c{clients}", f"-d{seconds}s", "--timeout=30s", f"-s{HERE / 'post.lua'}"]
    done = subprocess.run(["wrk", *options, address, "--", uuid.uuid4().hex], capture_output=True, text=True)
    if done.returncode != 0:
        return Round(0, 1, [])
    figures, latencies = done.stdout.splitlines()[-2:]
    rate, errors = map(float, figures.split())
    pairs = (pair.split(":") for pair in latencies.split())
    return Round(rate, errors, [int(us) / 1e3 for us, calls in pairs for _ in range(int(calls))])


def percentiles(rounds: list[Round]) -> str:
    """The median, p99, p99.9 and the maximum of all calls. A percentile needs ten slower calls."""
    every = sorted(ms for one in rounds for ms in one.latencies_ms) or [0]

    def cell(share: float) -> str:
        is_carried = share in (0.5, 1) or len(every) * (1 - share) >= 10
        return f"{every[int((len(every) - 1) * share)]:8.2f}" if is_carried else " " * 8

    return " ".join(map(cell, (0.5, 0.99, 0.999, 1)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--halfmoon", default="halfmoon", help="the command")
    parser.add_argument("--rust", required=True, help="the program of `halfmoon new`, built for release")
    parser.add_argument("--postgres", required=True, help="the address of an empty database, for DBOS")
    parser.add_argument("--seconds", type=int, default=3, help="the time of one measurement")
    arguments = parser.parse_args()

    with halfmoon(arguments.halfmoon, arguments.rust) as own, dbos(arguments.postgres) as peer:
        results: dict[tuple[str, int], list[Round]] = {}
        for round in range(ROUNDS + 1):
            for title, address in (own | peer).items():
                # The first round starts workers and connections, and does not count.
                for clients in CLIENTS if round else CLIENTS[-1:]:
                    result = load(address, clients, arguments.seconds)
                    results.setdefault((title, clients), []).extend([result] if round else [])
                # The calls that the clients have left behind end meanwhile.
                time.sleep(0.1 + 2 * result.median_ms / 1000)

    columns = " ".join(f"{name:>8}" for name in ("calls/s", "p50 ms", "p99 ms", "p99.9 ms", "max ms"))
    print(f"{'':8} {'clients':>7} {columns} {'errors':>6}  calls/s of each round")
    for (title, clients), rounds in sorted(results.items(), key=lambda item: item[0][1]):
        rates, errors = [one.rate_per_s for one in rounds], sum(one.errors for one in rounds)
        figures = f"{statistics.median(rates):8.0f} {percentiles(rounds)} {errors:6.0f} "
        print(f"{title:8} {clients:7} {figures}", *(f"{rate:.0f}" for rate in rates))

    # Each ratio is the median of those of the rounds.
    def ratio(first: str, second: str, clients: int, figure: Callable[[Round], float]) -> float:
        pairs = zip(results[first, clients], results[second, clients], strict=True)
        return statistics.median(figure(one) / figure(other) for one, other in pairs)

    for title in ("Python", "asyncio"):
        latency = ratio(title, "Rust", CLIENTS[0], lambda one: one.median_ms)
        rate = ratio(title, "DBOS", CLIENTS[-1], lambda one: one.rate_per_s)
        print(f"{title}: {latency:.2f} times the latency of Rust, {rate:.1f} times the calls of DBOS")


if __name__ == "__main__":
    main()
