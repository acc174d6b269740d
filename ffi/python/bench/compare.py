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
from collections.abc import Iterator
from pathlib import Path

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
            while not load(address, 1, 1)[0]:
                assert time.monotonic() < deadline, "DBOS does not start"
                time.sleep(0.2)
            yield {"DBOS": address}
        finally:
            server.terminate()


def load(address: str, clients: int, seconds: int) -> tuple[float, float, float]:
    """Returns the calls per second, their median latency in ms, and the number of errors."""
    options = ["-t1", f"-c{clients}", f"-d{seconds}s", "--timeout=30s", f"-s{HERE / 'post.lua'}"]
    done = subprocess.run(["wrk", *options, address, "--", uuid.uuid4().hex], capture_output=True, text=True)
    if done.returncode != 0:
        return 0, 0, 1
    rate, latency_ms, errors = map(float, done.stdout.splitlines()[-1].split())
    return rate, latency_ms, errors


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--halfmoon", default="halfmoon", help="the command")
    parser.add_argument("--rust", required=True, help="the program of `halfmoon new`, built for release")
    parser.add_argument("--postgres", required=True, help="the address of an empty database, for DBOS")
    parser.add_argument("--seconds", type=int, default=3, help="the time of one measurement")
    arguments = parser.parse_args()

    with halfmoon(arguments.halfmoon, arguments.rust) as own, dbos(arguments.postgres) as peer:
        results: dict[tuple[str, int], list[tuple[float, float, float]]] = {}
        for round in range(ROUNDS + 1):
            for title, address in (own | peer).items():
                # The first round starts workers and connections, and does not count.
                for clients in CLIENTS if round else CLIENTS[-1:]:
                    result = load(address, clients, arguments.seconds)
                    results.setdefault((title, clients), []).extend([result] if round else [])
                # The calls that the clients have left behind end meanwhile.
                time.sleep(0.1 + 2 * result[1] / 1000)

    print(f"{'':8} {'clients':>7} {'calls/s':>8} {'p50, ms':>8} {'errors':>6}  calls/s of each round")
    for (title, clients), rounds in sorted(results.items(), key=lambda item: item[0][1]):
        rates, latencies_ms, errors = zip(*rounds, strict=True)
        medians = f"{statistics.median(rates):8.0f} {statistics.median(latencies_ms):8.2f}"
        print(f"{title:8} {clients:7} {medians} {sum(errors):6.0f} ", *(f"{rate:.0f}" for rate in rates))

    # Each ratio is the median of those of the rounds.
    def ratio(first: str, second: str, clients: int, column: int) -> float:
        pairs = zip(results[first, clients], results[second, clients], strict=True)
        return statistics.median(one[column] / other[column] for one, other in pairs)

    for title in ("Python", "asyncio"):
        latency, rate = ratio(title, "Rust", CLIENTS[0], 1), ratio(title, "DBOS", CLIENTS[-1], 0)
        print(f"{title}: {latency:.2f} times the latency of Rust, {rate:.1f} times the calls of DBOS")


if __name__ == "__main__":
    main()
