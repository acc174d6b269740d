"""A cluster of real processes, for the tests that deploy."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import pytest

import halfmoon as hm

T = TypeVar("T")

APPS = Path(__file__).parent / "apps"
ROOT = Path(__file__).parents[3]
# `cargo xtask` names the command. Its examples are beside it.
PROGRAM = Path(os.environ.get("PROGRAM_UNDER_TEST", ROOT / "target/debug/halfmoon")).absolute()
# How long anything may take before a test gives up, in seconds.
TIMEOUT_S = 120
# The interpreter of the tests is the active one.
ENVIRONMENT = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


def until(find: Callable[[], T | None]) -> T:
    """Waits until `find` returns something."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (found := find()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


def halfmoon(*arguments: object, input: str = "") -> subprocess.CompletedProcess[str]:
    command = [str(PROGRAM), *map(str, arguments)]
    return subprocess.run(
        command, env=ENVIRONMENT, input=input, capture_output=True, text=True, timeout=TIMEOUT_S
    )


class Cluster:
    """A `halfmoon dev` with all processes that it has started. It runs in the directory above `data`."""

    def __init__(self, data: Path, *options: str) -> None:
        self.data = data
        self.log = data.with_suffix(".log")
        with self.log.open("a") as log:
            command = [str(PROGRAM), "dev", "--port=0", f"--data-dir={data.name}", *options]
            self.process = subprocess.Popen(
                command, cwd=data.parent, env=ENVIRONMENT, stdout=subprocess.PIPE, stderr=log, text=True
            )

        assert self.process.stdout
        self.engines: list[str] = []
        while not (line := self.process.stdout.readline()).startswith("next:"):
            assert line, self.log.read_text()
            self.engines += [word for word in line.split() if word.startswith(("http://", "https://"))]

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, *exception: object) -> None:
        """Kills all processes at once."""
        self.process.send_signal(signal.SIGSTOP)
        for children in Path(f"/proc/{self.process.pid}/task").glob("*/children"):
            for node in children.read_text().split():
                os.kill(int(node), signal.SIGKILL)
        self.process.kill()
        self.process.communicate()

    def run(self, *arguments: object, input: str = "") -> subprocess.CompletedProcess[str]:
        return halfmoon(*arguments, "--data-dir", self.data, input=input)

    def ask(self, *arguments: object) -> Any:
        done = self.run(*arguments, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def deploy(self, source: Path, namespace: str, *options: str) -> hm.Client:
        self.ask("deploy", source, "--namespace", namespace, *options)
        return self.client(namespace)

    def client(self, namespace: str) -> hm.Client:
        return hm.Client(self.engines, namespace=namespace)

    def refusal(self, source: Path) -> str:
        done = self.run("deploy", source)
        assert done.returncode != 0, done.stdout
        return done.stderr


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster") / "data") as cluster:
        yield cluster
