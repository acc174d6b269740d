"""Functions that show how a worker treats them."""

import asyncio
import multiprocessing
import os
import socket
import threading

import halfmoon as hm

print("Y8: this is printed while the application is imported")
GREETING = os.environ.get("GREETING")

app = hm.App()
counts = app.table("counts", int, transactional=True)
plain = app.table("plain", int)
blobs = app.table("blobs", bytes)
answers = app.table("answers", int, watched=True)
local = threading.local()
# The calls of `crowd` that run in this process, and those of `hold_room` that have not asked for room yet.
running = 0
before_draft = 0
all_have_asked = asyncio.Event()


async def pass_gate(port: int) -> None:
    """The test closes the connection when all its calls have come."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    await reader.read()
    writer.close()


@app.function
def greet(ctx: hm.Ctx) -> str | None:
    return GREETING


@app.function
def mail_all(ctx: hm.Ctx) -> list[tuple[str, str]]:
    """Each attempt but the last dies after one more mail."""

    def mail(address: str) -> str:
        return address

    mailed = []
    for address in {f"{name}@example.com" for name in "abcdef"}:
        mailed.append((address, ctx.side_effect(mail, address)))
        if len(mailed) == ctx.attempt < 3:
            os._exit(1)
    return mailed


@app.function
def echo(ctx: hm.Ctx, data: bytes) -> bytes:
    return data


@app.function
def count(ctx: hm.Ctx, key: str) -> int:
    """Every tenth call is attempted again after its write."""
    number = (ctx.read(plain, key) or 0) + 1
    ctx.write(plain, key, number)
    if number % 10 == 0 and ctx.attempt == 1:
        raise hm.Retry("once more")
    return number


@app.function
def divide(ctx: hm.Ctx, by: int) -> float:
    return 1 / by


@app.function
def count_in_thread(ctx: hm.Ctx, gate: int) -> tuple[int, str, int]:
    local.calls = getattr(local, "calls", 0) + 1

    def wait_at_gate() -> None:
        with socket.create_connection(("127.0.0.1", gate)) as connection:
            connection.recv(1)

    ctx.side_effect(wait_at_gate)
    return os.getpid(), f"{threading.get_native_id()}", local.calls


@app.function
def in_processes(ctx: hm.Ctx) -> list[int]:
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.map(abs, [-1, -2])


@app.function
def via_rust(ctx: hm.Ctx, by: int) -> float:
    relay = hm.Function("rust.relay", dict[str, object], float)
    request: dict[str, object] = {"function": "workers.divide" if by else "workers.refuse", "input": by}
    return ctx.call(relay, request)


@app.function
def refuse(ctx: hm.Ctx) -> None:
    raise hm.Fail("not by zero")


@app.function
async def crowd(ctx: hm.AsyncCtx, gate: int) -> int:
    """Returns how many calls it has found in its process."""
    global running
    running += 1
    found = running
    await ctx.side_effect(pass_gate, gate)
    running -= 1
    return found


@app.function
async def hold_room(ctx: hm.AsyncCtx, gate: int) -> int:
    """A worker has room for two such drafts."""
    global before_draft
    before_draft += 1
    await ctx.side_effect(pass_gate, gate)
    before_draft -= 1
    if before_draft == 0:
        all_have_asked.set()

    with await ctx.draft(12 * 2**20):
        await all_have_asked.wait()
    return ctx.attempt


@app.function(timeout=0.5)
async def hang_once(ctx: hm.AsyncCtx) -> int:
    if ctx.attempt == 1:
        try:
            await asyncio.Event().wait()
        finally:
            print("the first attempt is cancelled")
    return ctx.attempt


@app.function(isolated=True, waits=True)
async def nap(ctx: hm.AsyncCtx) -> int:
    await ctx.update(counts, "naps", lambda count: (count or 0) + 1)
    await ctx.sleep(0.1)
    return await ctx.promise(answers, "nap") or 0


@app.function
def view_large(ctx: hm.Ctx) -> bool:
    ctx.write(blobs, "large", b"\7" * 2**20)
    with ctx.view(blobs, "large") as data:
        assert data is not None
        return set(data) == {7} and getattr(data.obj, "arena_offset", None) is not None
