"""Queues, with the engine in memory. The tests of the Rust SDK have the finer rules."""

import json
import re
import runpy
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import halfmoon as hm
from conftest import ROOT
from halfmoon.testing import Engine

HOUR = timedelta(hours=1)

app = hm.App()
notes = app.table("notes", str, transactional=True)
accounts = app.queue("accounts")
provider = app.queue("provider", at_once=10, rate=(1, timedelta(minutes=1)))


@dataclass
class Order:
    account: str
    number: int


@app.function(queue=provider)
def charge(ctx: hm.Ctx, number: int) -> int:
    return number


@app.function(waits=True, queue=accounts.by("/account"))
def deposit(ctx: hm.Ctx, order: Order) -> int:
    ctx.update(notes, "all", lambda old: f"{old or ''}+{order.number}")
    ctx.sleep(HOUR)
    ctx.update(notes, "all", lambda old: f"{old}-{order.number}")
    return ctx.call(charge, order.number)


@app.function(queue=accounts.by(""))
async def close(ctx: hm.AsyncCtx, account: str) -> str:
    return await ctx.update(notes, "all", lambda old: f"{old or ''} closed {account}")


@app.function(waits=True, queue=accounts.by(""))
async def calls_close(ctx: hm.AsyncCtx, account: str) -> str:
    return await ctx.call(close, "a")


@app.function
def does_not_wait(ctx: hm.Ctx, spawns: bool) -> object:
    return ctx.spawn("deposit", {}) if spawns else ctx.call(charge, 1)


def test_the_manifest_has_the_queues() -> None:
    queues = {it["name"]: it.get("queue") for it in json.loads(app._bind().manifest())["functions"]}
    assert queues["charge"] == {"name": "provider", "at_once": 10, "rate": {"calls": 1, "period_ms": 60000}}
    assert queues["deposit"] == {"name": "accounts", "by": "/account", "at_once": 1}
    assert queues["close"] == {"name": "accounts", "by": "", "at_once": 1}
    assert queues["does_not_wait"] is None


def test_the_functions_of_a_queue_run_one_call_at_a_time_for_each_key() -> None:
    engine = Engine(app)
    first, second, cancelled = (engine.start(deposit, Order("a", number)) for number in (1, 2, 3))
    cancelled.cancel()
    with pytest.raises(hm.Fail, match="cancelled"):
        cancelled.result()
    assert engine.call(close, "b") == "+1 closed b"

    assert engine.call_with_crashes(close, "a") == "+1 closed b-1+2-2 closed a"
    assert (first.result(), second.result()) == (1, 2)


def test_a_rate_passes_on_the_virtual_clock() -> None:
    engine = Engine(app)
    calls = [engine.start(charge, number) for number in range(3)]
    engine.advance(61)
    assert [call.has_ended() for call in calls] == [True, True, False]
    assert engine.call(charge, 3) == 3


def test_a_call_that_cannot_enter_its_queue_is_refused() -> None:
    engine, no_key = Engine(app), "deposit is in the queue accounts, and the input has no key at /account"
    with pytest.raises(hm.ApiError, match=no_key) as refused:
        engine.start(hm.Function("deposit", int, int), 1)
    assert (refused.value.status, refused.value.code, engine.attempts) == (400, "bad_request", 0)

    with pytest.raises(hm.Fail, match=no_key):
        engine.call(does_not_wait, True)
    with pytest.raises(hm.Fail, match="charge is in a queue, so its caller has to be declared to wait"):
        engine.call(does_not_wait, False)
    with pytest.raises(hm.Fail, match="close would wait for calls_close"):
        engine.call(calls_close, "a")
    assert engine.call(calls_close, "b") == " closed a"


def manifest_with(*options: dict[str, Any]) -> str:
    app = hm.App()
    for index, of_function in enumerate(options):
        app.function(name=f"f{index}", **of_function)(lambda ctx: None)
    return app._bind().manifest()


def test_a_period_may_be_seconds_and_is_rounded_up() -> None:
    for seconds, ms in [(60, 60000), (0.1, 100), (0.0011, 2)]:
        assert f'"period_ms":{ms}}}' in manifest_with({"queue": app.queue("q", rate=(1, seconds))})


@pytest.mark.parametrize(
    ("declare", "error", "cause"),
    [
        (lambda queue: queue(1), TypeError, "the name of a queue is a str"),
        (lambda queue: queue("q", at_once="2"), TypeError, "at_once of queue q is an int"),
        (lambda queue: queue("q", rate=100), TypeError, "a number of calls and a period"),
        (lambda queue: queue("q", rate=(100, "1m")), TypeError, "a number of calls and a period"),
        (lambda queue: queue("q", rate=(0.5, 1)), TypeError, "the number of calls in the rate"),
        (lambda queue: queue("q").by(len), TypeError, "takes a JSON pointer"),
        (lambda queue: "q", TypeError, "takes the result of app.queue"),
        (lambda queue: queue("a b"), ValueError, "is not a name"),
        (lambda queue: queue("q", at_once=-1), ValueError, "is -1, which is too low"),
        (lambda queue: queue("q", at_once=1025), ValueError, "has to be from 1 to 1024"),
        (lambda queue: queue("q", rate=(1, -1)), ValueError, "a rate needs"),
        (lambda queue: queue("q").by("account"), ValueError, "is not a JSON pointer"),
    ],
)
def test_a_wrong_queue_is_refused(declare: Callable[[Any], Any], error: type[Exception], cause: str) -> None:
    with pytest.raises(error, match=cause):
        manifest_with({"queue": declare(app.queue)})


def test_a_queue_that_does_not_fit_its_functions_is_refused() -> None:
    with pytest.raises(ValueError, match="it is read_only"):
        manifest_with({"queue": accounts, "read_only": True})
    with pytest.raises(ValueError, match="declares that queue without a key"):
        manifest_with({"queue": accounts}, {"queue": accounts.by("")})


def test_each_example_of_the_page_declares_an_app(tmp_path: Path) -> None:
    examples = re.findall(r"```python\n(.*?)```", (ROOT / "docs/queues.md").read_text(), re.DOTALL)
    assert examples
    for example in examples:
        (tmp_path / "example.py").write_text(f"import halfmoon as hm\napp = hm.App()\n{example}")
        assert '"queue"' in runpy.run_path(str(tmp_path / "example.py"))["app"]._bind().manifest()
