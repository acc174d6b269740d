"""The bound on the connections of a client for asyncio."""

import asyncio
import contextlib
import subprocess
import sys

from conftest import APPS, TIMEOUT_S, Cluster
from halfmoon._slots import Slots


def test_a_task_that_is_cancelled_loses_no_slot() -> None:
    async def use(slots: Slots) -> None:
        async with slots.take():
            pass

    async def cancel(*, has_got_slot: bool) -> None:
        slots = Slots(1)
        async with slots.take():
            first, second = (asyncio.create_task(use(slots)) for _ in range(2))
            await asyncio.sleep(0)
            if not has_got_slot:
                first.cancel()
        first.cancel()
        await asyncio.wait_for(second, TIMEOUT_S)
        await asyncio.wait_for(use(slots), TIMEOUT_S)

    for has_got_slot in (False, True):
        asyncio.run(cancel(has_got_slot=has_got_slot))


def test_a_slot_goes_to_a_task_of_another_loop() -> None:
    async def use(slots: Slots) -> bool:
        async with slots.take() as is_patient:
            return is_patient

    async def share() -> None:
        slots = Slots(2)
        async with contextlib.AsyncExitStack() as stack:
            assert [await stack.enter_async_context(slots.take()) for _ in range(2)] == [True, False]
            other = asyncio.create_task(asyncio.to_thread(asyncio.run, use(slots)))
            while not slots._line:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        await asyncio.wait_for(other, TIMEOUT_S)

    asyncio.run(share())


def test_more_calls_than_files_wait_for_a_request_of_their_own_client(cluster: Cluster) -> None:
    cluster.deploy(APPS / "counts.py", "slots")
    program = f"""
import asyncio, resource, sys
import halfmoon as hm
from counts import count_later, released
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))

async def main():
    client = hm.AsyncClient({cluster.engines!r}, namespace="slots", spread=True)
    calls = [asyncio.create_task(client.call(count_later, str(number))) for number in range(72)]
    # This request is the last in the line.
    await asyncio.sleep(0)
    await client.resolve(released, "all", True)
    open(sys.executable, "rb").close()
    assert await asyncio.gather(*calls) == [1] * len(calls)

asyncio.run(main())
"""
    subprocess.run([sys.executable, "-B", "-c", program], cwd=APPS, check=True, timeout=TIMEOUT_S)
