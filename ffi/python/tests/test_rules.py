"""The rules that keep a function in Python the same in each attempt, as far as they need no cluster."""

import asyncio
import contextlib
import itertools
import os
import subprocess
import sys
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import halfmoon as hm
from halfmoon._effects import Effect
from halfmoon.testing import Engine, NotDeterministic

MIB = 2**20
numbers = hm.Table("numbers", int)
blobs = hm.Table("blobs", bytes)


def engine_of(body: Callable[[Any], object]) -> tuple[Engine, hm.Function[None, Any]]:
    app = hm.App()
    app.table("numbers", int, transactional=True)
    app.table("blobs", bytes)
    function = app.function(name="f")(body)
    return Engine(app), function


def test_call_with_crashes_finds_a_value_from_outside_a_side_effect() -> None:
    fresh = itertools.count()

    def planted(ctx: hm.Ctx) -> None:
        ctx.write(numbers, "k", next(fresh))

    def mended(ctx: hm.Ctx) -> None:
        ctx.write(numbers, "k", ctx.side_effect(lambda: next(fresh)))

    engine, function = engine_of(planted)
    with pytest.raises(NotDeterministic, match='key "k" of table numbers'):
        engine.call_with_crashes(function, None)
    engine, function = engine_of(mended)
    engine.call_with_crashes(function, None)


def test_y2_side_effects_in_another_order_do_not_get_each_others_results() -> None:
    def charge() -> str:
        return "charged"

    def mail() -> str:
        return "mailed"

    def swaps(ctx: hm.Ctx) -> list[str]:
        return [ctx.side_effect(it) for it in ([charge, mail] if ctx.attempt == 1 else [mail, charge])]

    engine, function = engine_of(swaps)
    engine.interrupt_at(2)
    with pytest.raises(NotDeterministic, match=r'charge" in an earlier attempt and is .*mail"'):
        engine.call(function, None)


def test_y3_an_exception_is_no_result_and_shows_its_traceback() -> None:
    def passes(ctx: hm.Ctx) -> int:
        return 1 // (ctx.attempt - 1)

    def stays(ctx: hm.Ctx) -> None:
        raise KeyError("x" * 5000)

    engine, function = engine_of(passes)
    assert engine.call(function, None) == 1
    engine, function = engine_of(stays)
    with pytest.raises(hm.Parked, match=r"test_rules.py\", line \d+, in stays\n.*\nKeyError: 'xxx") as parked:
        engine.call(function, None)
    assert "_worker.py" not in str(parked.value)


def test_y3_except_exception_does_not_swallow_the_end_of_an_attempt() -> None:
    swallowed = []

    def careless(ctx: hm.Ctx) -> None:
        try:
            ctx.write(numbers, "k", 1)
        except Exception as error:
            swallowed.append(error)

    engine, function = engine_of(careless)
    engine.call_with_crashes(function, None)
    assert not swallowed


def test_y3_a_side_effect_records_a_failure_and_no_other_exception() -> None:
    outcomes = [hm.Fail("declined"), TimeoutError("provider")]

    def charge() -> None:
        raise outcomes.pop()

    def pay(ctx: hm.Ctx) -> str:
        try:
            ctx.side_effect(charge)
        except hm.Fail as failure:
            if ctx.attempt == 2:
                raise hm.Retry("once more") from None
            return str(failure)
        except BaseException:
            return "a result after the end of the attempt"
        return "paid"

    engine, function = engine_of(pay)
    assert engine.call(function, None) == "declined"
    assert engine.attempts == 3


def test_y3_a_stored_value_that_does_not_parse_is_no_result() -> None:
    def reads(ctx: hm.Ctx) -> object:
        return ctx.read(numbers, "k")

    def reads_many(ctx: hm.Ctx) -> object:
        return ctx.read_many(numbers, ["other", "k"])

    def updates(ctx: hm.Ctx) -> object:
        return ctx.update(numbers, "k", lambda old: 1)

    def resolves(ctx: hm.Ctx) -> object:
        return ctx.resolve(numbers, "k", 1)

    for body in (reads, reads_many, updates, resolves):
        engine, function = engine_of(body)
        engine.write(hm.Table("numbers", str), "k", "one")
        with pytest.raises(hm.Parked, match="key 'k': a value of table numbers is not valid"):
            engine.call(function, None)


def test_y4_a_second_operation_at_the_same_time_is_refused() -> None:
    async def gathers(ctx: hm.AsyncCtx) -> None:
        await asyncio.gather(ctx.read(numbers, "a"), ctx.read(numbers, "b"), return_exceptions=True)

    def nests(ctx: hm.Ctx) -> None:
        ctx.side_effect(lambda: ctx.write(numbers, "k", 1))

    def bypasses(ctx: hm.Ctx) -> None:
        ctx.transaction(lambda txn: ctx.write(numbers, "k", 1))

    for body in (gathers, nests, bypasses):
        engine, function = engine_of(body)
        with pytest.raises(hm.Parked, match="use call_all"):
            engine.call(function, None)
        assert engine.read(numbers, "k") is None


def test_y4_an_operation_that_is_cancelled_or_left_behind_ends_the_attempt() -> None:
    async def cancels(ctx: hm.AsyncCtx) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                await ctx.write(numbers, "k", 1)

    kept: list[hm.Ctx] = []

    def keeps(ctx: hm.Ctx) -> None:
        kept.append(ctx)

    engine, function = engine_of(cancels)
    with pytest.raises(hm.Parked, match="put no timeout around"):
        engine.call(function, None)
    engine, function = engine_of(keeps)
    engine.call(function, None)
    with pytest.raises(hm.Ended):
        kept[0].write(numbers, "k", 1)


def test_y5_the_first_attempt_gets_the_result_that_a_replay_gets() -> None:
    def typed() -> tuple[int, set[str]]:
        return 1, {"a"}

    def kinds(ctx: hm.Ctx) -> str:
        return repr(
            [ctx.side_effect(lambda: (1, 2)), ctx.side_effect(typed), ctx.side_effect(lambda: b"\xff")]
        )

    engine, function = engine_of(kinds)
    assert engine.call(function, None) == "[[1, 2], (1, {'a'}), b'\\xff']"


class Declined(hm.Fail):
    def __init__(self, code: Decimal, answer: object) -> None:
        self.code, self.answer = code, answer

    def __str__(self) -> str:
        return f"declined by {type(self.answer).__name__}"


def test_y5_the_failure_of_a_side_effect_keeps_its_class() -> None:
    def pay(ctx: hm.Ctx) -> str:
        class Expired(Declined):
            pass

        def charge() -> None:
            raise Expired(Decimal(51), object())

        try:
            ctx.side_effect(charge)
        except Expired as failure:
            ctx.write(numbers, "k", 1)
            return f"{failure.code!r} {failure}"
        return "paid"

    engine, function = engine_of(pay)
    assert engine.call_with_crashes(function, None) == "Decimal('51') declined by object"


@pytest.mark.parametrize(
    "result",
    [object(), float("nan"), b"x" * 16 * MIB, hm.Unreadable("")],
    ids=["object", "nan", "long", "client"],
)
def test_y13_an_effect_is_not_made_again_because_of_its_result(result: object) -> None:
    sent = []

    def mail() -> Any:
        sent.append("mail")
        if isinstance(result, hm.Unreadable):
            raise result
        return result

    def without_result() -> None:
        raise AssertionError(result)

    def blocking(ctx: hm.Ctx) -> None:
        with contextlib.suppress(Exception):
            ctx.side_effect(mail)

    async def with_asyncio(ctx: hm.AsyncCtx) -> None:
        await ctx.side_effect(mail)

    def mended(ctx: hm.Ctx) -> None:
        ctx.name_next_effect("mail").side_effect(mail if ctx.attempt == 1 else without_result)

    for body in (blocking, with_asyncio):
        engine, function = engine_of(body)
        with pytest.raises(hm.Parked, match="has happened, and is not made again"):
            engine.call(function, None)
    engine, function = engine_of(mended)
    engine.call(function, None)
    assert len(sent) == 3


def test_y13_finds_the_planted_bug_that_records_only_a_fit_result(monkeypatch: pytest.MonkeyPatch) -> None:
    results = []

    def planted(effect: Effect, result: object) -> bytes:
        results.append(result)
        return effect.encode(result)

    monkeypatch.setattr(Effect, "encode_anyhow", planted)
    with pytest.raises(AssertionError, match="is not made again"):
        test_y13_an_effect_is_not_made_again_because_of_its_result(object())
    assert len(results) > 1, "with the bug, the effect is made again"


def test_a_call_that_has_succeeded_raises_no_fail() -> None:
    app, as_int = hm.App(), hm.Function("buy", None, int)

    @app.function
    def buy(ctx: hm.Ctx) -> list[int]:
        return [1]

    @app.function
    def order(ctx: hm.Ctx, at_once: bool) -> object:
        return ctx.call_all(as_int, [None]) if at_once else ctx.call(as_int, None)

    engine = Engine(app)
    with pytest.raises(hm.Unreadable, match="has succeeded") as unreadable:
        engine.call(as_int, None)
    assert unreadable.value.data == b"[1]"
    for at_once in (False, True):
        with pytest.raises(hm.Parked, match="has succeeded"):
            engine.call(order, at_once)


def test_a_side_effect_reads_secrets() -> None:
    def blocking(ctx: hm.Ctx) -> object:
        return ctx.side_effect(lambda: [ctx.secret("key").text()] * 2)

    async def with_asyncio(ctx: hm.AsyncCtx) -> object:
        async def both() -> list[str]:
            return [it.text() for it in await asyncio.gather(ctx.secret("key"), ctx.secret("key"))]

        return await ctx.side_effect(both)

    for body in (blocking, with_asyncio):
        engine, function = engine_of(body)
        engine.set_secret("key", "sesame")
        assert engine.call_with_crashes(function, None) == ["sesame"] * 2


def test_y6_reads_keep_no_room_and_a_view_owns_its_buffer() -> None:
    def reads(ctx: hm.Ctx) -> list[int]:
        with ctx.view(blobs, "1") as data:
            assert data is not None
            # The value is where the engine has put it, so it was not copied.
            assert getattr(data.obj, "arena_offset", None) is not None
            escaped = np.frombuffer(data, np.uint8)

        held = [ctx.read(blobs, "2") for _ in range(40)]
        views = []
        for _ in range(40):
            with ctx.view(blobs, "2") as data:
                views.append(data)
        return [int(escaped.min()), int(escaped.max()), len(held)]

    engine, function = engine_of(reads)
    engine.write(blobs, "1", b"\1" * MIB)
    engine.write(blobs, "2", b"\2" * MIB)
    assert engine.call(function, None) == [1, 1, 40]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_y7_the_context_of_a_forked_child_raises() -> None:
    def forks(ctx: hm.Ctx) -> int:
        if child := os.fork():
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            ctx.write(numbers, "parent", 1)
            return status
        try:
            ctx.write(numbers, "child", 1)
        except hm.Misuse:
            os._exit(7)
        finally:
            os._exit(1)

    engine, function = engine_of(forks)
    assert engine.call(function, None) == 7
    assert (engine.read(numbers, "parent"), engine.read(numbers, "child")) == (1, None)


def test_mypy_refuses_wrong_types(tmp_path: Path) -> None:
    program = """\
import halfmoon as hm
app = hm.App()
counts = app.table("counts", int)
@app.function(timeout=5)
async def double(ctx: hm.AsyncCtx, number: int) -> int:
    return number * 2
@app.function
def caller(ctx: hm.Ctx) -> None:
    ctx.write(counts, "k", ctx.call(double, 1))
    ctx.call(double, "one")  # wrong
    ctx.write(counts, "k", "one")  # wrong
    ctx.read_many(counts, [1])  # wrong
    ctx.side_effect(len, 1)  # wrong
    ctx.call(double, 1).upper()  # wrong
hm.Client().call(double, "one")  # wrong
"""
    (tmp_path / "shop.py").write_text(program)
    command = [sys.executable, "-m", "mypy", "--strict", "shop.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout

    found = {int(line.split(":")[1]) for line in output.splitlines() if ": error:" in line}
    assert found == {at for at, line in enumerate(program.splitlines(), 1) if "# wrong" in line}, output
