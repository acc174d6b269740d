"""The engine in memory gets the declarations of an app in Python, and refuses what a cluster refuses."""

from datetime import timedelta

import pytest

import halfmoon as hm

app = hm.App()
plain = app.table("plain", int)
accounts = app.table("accounts", int, transactional=True)


@app.function
def updates_plain(ctx: hm.Ctx, _: int) -> None:
    ctx.update(plain, "k", lambda old: 1)


@app.function(read_only=True)
def writes(ctx: hm.Ctx, count: int) -> None:
    for key in range(count):
        ctx.write(plain, str(key), 1)


@app.function
def reads(ctx: hm.Ctx, count: int) -> None:
    keys = [str(key) for key in range(count - 1)]
    ctx.transaction(lambda txn: [*txn.read_many(accounts, keys), txn.read(accounts, "last")])


@app.function
def nests(ctx: hm.Ctx, callees: int) -> None:
    if callees > 0:
        ctx.call(nests, callees - 1)


@app.function(waits=True)
def sleeps(ctx: hm.Ctx, mib: int) -> None:
    for _ in range(mib):
        ctx.side_effect(lambda: "x" * 2**20)
    ctx.sleep(timedelta(hours=1))


@pytest.mark.parametrize(
    ("function", "most", "refusal"),
    [
        (writes, 0, "a read_only function may not write"),
        (reads, 10_000, "a transaction may read 10000"),
        (nests, 15, "calls are nested more than 16 deep"),
        (sleeps, 63, "the call cannot wait"),
    ],
)
def test_a_limit_holds(function: hm.Function[int, None], most: int, refusal: str) -> None:
    engine = hm.testing.Engine(app)
    engine.call(function, most)
    with pytest.raises(hm.Fail, match=refusal):
        engine.call(function, most + 1)


def test_update_needs_a_transactional_table() -> None:
    with pytest.raises(hm.Fail, match='table "plain" is not transactional'):
        hm.testing.Engine(app).call(updates_plain, 0)
