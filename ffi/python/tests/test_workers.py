"""Functions in the workers of a real cluster."""

import asyncio
import functools
import os
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

import halfmoon as hm
from conftest import APPS, PROGRAM, TIMEOUT_S, Cluster, until

PROCESSORS = len(os.sched_getaffinity(0))


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> hm.Client:
    return cluster.deploy(
        APPS / "workers.py", "workers", "--env=GREETING=hello", "--env=PYTHONHASHSEED=random"
    )


def test_y8_an_application_may_print_and_gets_its_variables(client: hm.Client) -> None:
    assert client.call("greet", None) == "hello"


def test_y1_a_set_has_the_same_order_in_each_process(client: hm.Client) -> None:
    mailed = client.call("mail_all", None)
    assert len(mailed) == 6
    assert all(address == result for address, result in mailed)


def test_y3_the_status_of_a_call_shows_the_traceback(cluster: Cluster, client: hm.Client) -> None:
    call = client.start("divide", 0)
    shown = until(
        lambda: (it := cluster.run("invocations", "show", call.id).stdout).count("Traceback") and it
    )
    assert 'File "workers.py", line' in str(shown)
    assert "ZeroDivisionError" in str(shown)

    cluster.ask("invocations", "cancel", call.id)
    with pytest.raises(hm.Cancelled):
        call.result()


def together(cluster: Cluster, function: str, count: int, meanwhile: str | None = None) -> list[Any]:
    """Makes calls that wait for each other at a gate. While they wait, `meanwhile` is called."""

    async def call_all() -> list[Any]:
        arrived: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
        gate = await asyncio.start_server(lambda _, it: arrived.put_nowait(it), "127.0.0.1", backlog=count)
        port = gate.sockets[0].getsockname()[1]
        async with gate, asyncio.timeout(TIMEOUT_S), hm.AsyncClient(cluster.engines[0]) as client:
            calls = asyncio.gather(*(client.call(f"workers.{function}", port) for _ in range(count)))
            waiting = [await arrived.get() for _ in range(count)]
            others = [await client.call(f"workers.{meanwhile}", None)] if meanwhile else []
            for connection in waiting:
                connection.close()
            return [*await calls, *others]

    return asyncio.run(call_all())


@pytest.mark.usefixtures("client")
def test_y9_each_thread_keeps_its_state(cluster: Cluster) -> None:
    # Each call of a round has a thread of its own, and each further round needs few new ones.
    seen: defaultdict[tuple[int, str], list[int]] = defaultdict(list)
    for _ in range(min(PROCESSORS, 16) + 2):
        for process, thread, calls in together(cluster, "count_in_thread", 32):
            seen[process, thread].append(calls)

    assert sum(len(calls) > 1 for calls in seen.values()) > len({process for process, _ in seen})
    assert all(calls == list(range(calls[0], calls[0] + len(calls))) for calls in seen.values())


def test_y10_calls_are_spread_over_processes(tmp_path: Path) -> None:
    # Several engines would divide the processors.
    with Cluster(tmp_path / "data", "--engines=1") as cluster:
        cluster.deploy(APPS / "workers.py", "workers")
        until(lambda: len({it[0] for it in together(cluster, "count_in_thread", 4)}) >= min(PROCESSORS, 2))


@pytest.mark.usefixtures("client")
def test_async_calls_share_a_worker_and_one_is_cancelled_at_its_timeout(cluster: Cluster) -> None:
    def is_cancelled() -> bool:
        # A worker has 64 threads. The engine kills one in which the function that hangs is alone.
        *found, attempt = together(cluster, "crowd", min(65 * PROCESSORS, 900), meanwhile="hang_once")
        assert max(found) > min(64, 900 // PROCESSORS - 1)
        assert attempt > 1
        return "the first attempt is cancelled" in cluster.log.read_text()

    until(is_cancelled)


@pytest.mark.usefixtures("client")
def test_async_calls_wait_for_room_in_their_worker(cluster: Cluster) -> None:
    assert set(together(cluster, "hold_room", 3 * PROCESSORS)) == {1}


def test_a_started_call_has_its_result_byte_for_byte(cluster: Cluster, client: hm.Client) -> None:
    for data in (b'{"b": 1,  "a": %d}' % (2**70 + 1), b"\xff", b""):
        assert client.start(hm.Function("echo", bytes, bytes), data).result() == data


def test_calls_count_once_while_their_table_is_switched(cluster: Cluster, client: hm.Client) -> None:
    numbers: list[int] = []

    def has_switched(protocol: str) -> bool:
        numbers.extend(client.call("count", "k") for _ in range(10))
        [table] = [it for it in cluster.ask("table", "list") if it["name"] == "workers/plain"]
        return bool(table["protocol"] == protocol and table["switching_to"] is None)

    for protocol in ("halfmoon-write", "halfmoon-read", "halfmoon-write"):
        cluster.ask("table", "set", "workers.plain", f"--protocol={protocol}")
        until(functools.partial(has_switched, protocol))
    assert numbers == list(range(1, len(numbers) + 1))


def test_an_isolated_async_function_sleeps_and_gets_its_promise(cluster: Cluster, client: hm.Client) -> None:
    call = client.call("nap", None, timeout=0.3)
    assert isinstance(call, hm.Call)
    client.resolve(hm.Table("answers", int), "nap", 7)
    assert call.result() == 7
    assert cluster.run("table", "get", "workers.counts", "naps").stdout.strip() == "1"


def test_a_large_value_is_read_where_it_has_arrived(client: hm.Client) -> None:
    assert client.call("view_large", None) is True


def test_multiprocessing_works_without_the_context(client: hm.Client) -> None:
    assert client.call("in_processes", None) == [1, 2]


def test_python_and_rust_call_each_other(cluster: Cluster, client: hm.Client) -> None:
    cluster.deploy(PROGRAM.parent / "examples/relay", "rust")
    assert client.call("via_rust", 4) == 0.25
    with pytest.raises(hm.Fail, match=r"rust.relay: workers.refuse: not by zero"):
        client.call("via_rust", 0)
