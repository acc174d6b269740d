"""Both clients and the command behind a real nginx. The client for Rust runs the same cases."""

import contextlib
import json
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

import halfmoon as hm
from conftest import APPS, ROOT, TIMEOUT_S, Cluster, halfmoon, until
from misbehaving import CASES, Gateway, Server
from test_misbehaving import CLIENTS, KEY, AnyClient, beside, ended

NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or ""
SETTINGS = (ROOT / "engine/api/src/tests/misbehaving/nginx.conf").read_text()
# The limit allows one request in a tenth of a second.
PACE_S = 0.11
ADVICE = "Idempotency-Key and all headers halfmoon-*"

pytestmark = [
    pytest.mark.skipif(not NGINX, reason="nginx is not installed"),
    pytest.mark.parametrize("proxy", CASES["proxies"], ids=lambda proxy: proxy["about"]),
]


@contextlib.contextmanager
def nginx(proxy: Any, folder: Path, *engines: str) -> Iterator[str]:
    """Starts nginx, and returns its address."""
    folder.mkdir(exist_ok=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    words = {"FIRST": engines[0], "SECOND": engines[-1], "PORT": str(port), "HAS": proxy["has"]}
    settings = SETTINGS
    for word, value in words.items():
        settings = settings.replace(word, value)
    (folder / "nginx.conf").write_text(settings)

    with subprocess.Popen([NGINX, "-e", "errors", "-c", "nginx.conf", "-p", folder]) as process:
        try:
            # nginx writes this file once it listens.
            until(lambda: (folder / "pid").exists() or process.poll() is not None)
            if process.poll() is None:
                yield f"127.0.0.1:{port}"
                return
        finally:
            process.kill()
    # Another process may have taken the port.
    assert "in use" in (errors := (folder / "errors").read_text()), errors
    with nginx(proxy, folder / "again", *engines) as address:
        yield address


def outcome_of(work: Callable[[], Any]) -> tuple[str, Any]:
    try:
        return "success", ended(work())
    except hm.Unknown as error:
        return "unknown", str(error)
    except (hm.ApiError, hm.Fail, hm.Unavailable) as error:
        return "error", str(error)


def by_client(kind: type[AnyClient], servers: str, *call: Any, retry_for: float = 60, **options: Any) -> Any:
    with contextlib.closing(kind(servers, retry_for=retry_for)) as client:
        return outcome_of(partial(client.call, *call, **options))


def by_command(servers: str, function: str, input: object, *, key: str, **_: object) -> tuple[str, Any]:
    done = halfmoon("invoke", function, json.dumps(input), "--key", key, "--server", servers)
    if done.returncode == 0:
        return "success", json.loads(done.stdout)
    return "unknown" if "the outcome is unknown" in done.stderr else "error", done.stderr


CALLERS: list[Callable[..., tuple[str, Any]]] = [*(partial(by_client, it) for it in CLIENTS), by_command]


def test_no_answer_counts_that_would_not_without_nginx(proxy: Any, tmp_path: Path) -> None:
    def run(number: int, caller: Callable[..., tuple[str, Any]]) -> None:
        with Server() as server, nginx(proxy, tmp_path / str(number), server.address) as address:
            for index, case in enumerate(CASES["answers"]):
                if "invoke" not in case.get("to", ["invoke"]):
                    continue
                server.answer = case
                time.sleep(PACE_S if "limit" in proxy["has"] else 0)
                # These answers do not forbid caches, so each gets a path of its own.
                outcome, said = caller(f"{address}/{index}", "f", 2, key=KEY, retry_for=0)
                is_exact = not proxy["has"] and "behind_nginx" not in case
                allowed = [case["is"]] if is_exact else [case["is"], "unknown", case.get("behind_nginx")]
                assert outcome in allowed, (case["about"], said)

    for done in [beside(partial(run, *it)) for it in enumerate(CALLERS)]:
        done.result(TIMEOUT_S)


def test_no_call_has_two_effects_whatever_becomes_of_its_answer(proxy: Any, tmp_path: Path) -> None:
    # Here, nginx does the stripping.
    plain = [it for it in CASES["routes"] if it["is"] == "success" and not it.keys() & {"strips", "second"}]
    for first in [*(it["first"] for it in plain), "answers"]:
        for kind in CLIENTS:
            effects: set[str] = set()
            folder = tmp_path / f"{first} {kind.__name__}"
            with Gateway([], first, effects) as engine, nginx(proxy, folder, engine.address) as address:
                outcome, said = by_client(kind, f"{address},{address}", "f", 2, key=KEY)
            assert len(effects) == 1, first
            if outcome == "success":
                assert (said, proxy.get("loses") == "answers") == (4, False), first
            else:
                assert (outcome, "loses" in proxy, ADVICE in said) == ("unknown", True, True), (first, said)


@pytest.fixture(scope="session")
def direct(cluster: Cluster) -> hm.Client:
    return cluster.deploy(APPS / "counts.py", "nginx")


def test_a_real_cluster_counts_each_call_once(
    proxy: Any, cluster: Cluster, direct: hm.Client, tmp_path: Path
) -> None:
    with nginx(proxy, tmp_path, *(urlsplit(it).netloc for it in cluster.engines)) as address:
        for number, caller in enumerate(CALLERS):
            key = f"{proxy['about']} {number}"
            # A user may repeat a call. With two addresses, a probe comes first.
            for _ in range(2):
                time.sleep(PACE_S)
                outcome, said = caller(f"{address},{address}", "nginx.count", key, key=key)
                if proxy.get("loses") == "answers":
                    assert (outcome, "halfmoon-instance" in said) == ("unknown", True), said
                else:
                    assert (outcome, said) == ("success", 1)
            assert direct.call("count", key) == 2

        if "cache" in proxy["has"]:
            with hm.Client(address, retry_for=0) as client:
                call = client.start("nginx.count_later", "cached")
                assert call.state().state != "finished"
                direct.resolve(hm.App().table("released", bool, watched=True), "all", True)
                assert (call.result(), call.state().state) == (1, "finished")
