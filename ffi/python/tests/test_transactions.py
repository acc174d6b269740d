"""A transaction commits all that its body has asked for, or nothing."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import pytest

import halfmoon as hm

app = hm.App()
accounts = app.table("accounts", float, transactional=True)
plain = app.table("plain", float)
as_bytes = hm.Table("accounts", bytes)


@app.function
def fails(ctx: hm.Ctx, why: str) -> None:
    raise hm.Fail(why)


# Each gets a transaction, or the context of a callee in one.
MISTAKES: dict[str, Callable[[Any], object]] = {
    "long value": lambda it: it.write(as_bytes, "k", bytes(2**24 + 1)),
    "long key": lambda it: it.delete(accounts, "k" * 1025),
    "plain table": lambda it: it.write(plain, "k", 1),
    "no JSON": lambda it: it.write(accounts, "k", float("nan")),
    "other type": lambda it: it.write(accounts, "k", "one"),
    "no key": lambda it: it.delete(accounts, 17),
    "no table": lambda it: it.write("accounts", "k", 1),
    "read without a key": lambda it: it.read(accounts, None),
    "one key for many": lambda it: it.read_many(accounts, "k"),
    "other input": lambda it: it.call(fails, 17),
    "no function": lambda it: it.call(len, None),
}
HARMLESS: dict[str, Callable[[Any], object]] = {
    "write": lambda it: it.write(accounts, "k", 1),
    "callee fails": lambda it: it.call(fails, "sold out"),
}


@app.function
def careless(ctx: hm.Ctx, case: str) -> None:
    with contextlib.suppress(Exception):
        (MISTAKES | HARMLESS)[case](ctx)


def trade(ctx: hm.Ctx, does: Callable[[hm.Txn], object]) -> None:
    def body(txn: hm.Txn) -> None:
        txn.write(accounts, "debit", 100)
        with contextlib.suppress(Exception):
            does(txn)

    # A refusal before the transaction is none of it.
    with contextlib.suppress(TypeError):
        ctx.write(accounts, "k", float("nan"))
    ctx.transaction(body)


@app.function(max_attempts=1)
def in_body(ctx: hm.Ctx, case: str) -> None:
    trade(ctx, (MISTAKES | HARMLESS)[case])


@app.function(max_attempts=1)
def in_callee(ctx: hm.Ctx, case: str) -> None:
    trade(ctx, lambda txn: txn.call(careless, case))


@app.function(max_attempts=1)
def by_the_context(ctx: hm.Ctx, _: str) -> None:
    trade(ctx, lambda txn: ctx.write(accounts, "k", 1))


@app.function(max_attempts=1)
async def at_once(ctx: hm.AsyncCtx, _: str) -> None:
    async def body(txn: hm.AsyncTxn) -> None:
        await asyncio.gather(*(txn.write(accounts, key, 1) for key in ("debit", "k")), return_exceptions=True)

    await ctx.transaction(body)


@pytest.mark.parametrize(
    ("function", "case"),
    [(it, case) for it in (in_body, in_callee) for case in MISTAKES] + [(by_the_context, ""), (at_once, "")],
    ids=str,
)
def test_nothing_is_committed_after_a_refusal_that_is_caught(
    function: hm.Function[str, None], case: str
) -> None:
    engine = hm.testing.Engine(app)
    with pytest.raises((hm.Fail, hm.Parked)):
        engine.call(function, case)
    assert engine.read(accounts, "debit") is None


@pytest.mark.parametrize("function", [in_body, in_callee], ids=str)
@pytest.mark.parametrize("case", HARMLESS)
def test_all_is_committed_without_a_refusal(function: hm.Function[str, None], case: str) -> None:
    engine = hm.testing.Engine(app)
    engine.call(function, case)
    assert engine.read(accounts, "debit") == 100


def test_a_function_outside_of_a_transaction_may_catch_a_refusal() -> None:
    engine = hm.testing.Engine(app)
    for case in MISTAKES:
        engine.call(careless, case)
