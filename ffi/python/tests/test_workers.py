"""Functions in the workers of a real cluster."""

import asyncio
import os
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest

import halfmoon as hm
from conftest import APPS, PROGRAM, Cluster, until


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


def test_y9_y10_threads_keep_their_state_and_calls_are_spread_over_processes(client: hm.Client) -> None:
    processes = min(len(os.sched_getaffinity(0)), 2)
    seen: defaultdict[tuple[int, str], list[int]] = defaultdict(list)

    def are_spread() -> bool:
        for process, thread, calls in pool.map(lambda _: client.call("count_in_thread", None), range(64)):
            seen[process, thread].append(calls)
        reused_threads = sum(len(calls) > 1 for calls in seen.values())
        return len({process for process, _ in seen}) >= processes and reused_threads > 4

    with ThreadPoolExecutor(16) as pool:
        until(are_spread)
    assert all(sorted(calls) == list(range(1, len(calls) + 1)) for calls in seen.values())


def test_async_calls_share_a_worker_and_its_room_and_one_is_cancelled_at_its_timeout(
    cluster: Cluster, client: hm.Client
) -> None:
    processors = len(os.sched_getaffinity(0))

    async def call(functions: list[str]) -> list[int]:
        async with hm.AsyncClient(cluster.engines[0], namespace="workers") as client:
            return await asyncio.gather(
                *(client.call(hm.Function(it, object, int), None) for it in functions)
            )

    # A worker has 64 threads. The engine would kill one in which the function that hangs is alone.
    *found, attempt = asyncio.run(call(["crowd"] * min(100 * processors, 900) + ["hang_once"]))
    assert max(found) > min(64, 900 // processors - 1)
    assert attempt > 1
    until(lambda: "the first attempt is cancelled" in cluster.log.read_text())
    assert asyncio.run(call(["hold_room"] * 8)) == [1] * 8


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
