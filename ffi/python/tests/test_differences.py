"""Replays that differ, as far as only Python sees them: by the arguments of side effects."""

import time
import uuid
from collections.abc import Callable

import pytest

import halfmoon as hm
from halfmoon.testing import NotDeterministic


def send(*_: object) -> None:
    pass


def by_an_argument(ctx: hm.Ctx) -> None:
    ctx.side_effect(send, f"charge/{uuid.uuid4()}")


def by_a_lambda(ctx: hm.Ctx) -> None:
    order = uuid.uuid4()
    ctx.side_effect(lambda: send(order))


def from_the_context(ctx: hm.Ctx) -> None:
    order = ctx.uuid()
    ctx.side_effect(lambda: send(order, {"a", "b"}))


def with_notes_of_its_own(ctx: hm.Ctx) -> None:
    began, sent, count = time.monotonic(), list[float](), 0

    def note() -> None:
        nonlocal count
        count += 1
        sent.append(time.monotonic() - began)

    ctx.side_effect(note)
    ctx.side_effect(note)


def call_with_a_sleep(body: Callable[[hm.Ctx], None]) -> None:
    app = hm.App()

    @app.function(waits=True)
    def order(ctx: hm.Ctx, _: str) -> None:
        body(ctx)
        ctx.sleep(2)

    hm.testing.Engine(app).call(order, "tea")


@pytest.mark.parametrize("body", [by_an_argument, by_a_lambda])
def test_an_id_from_elsewhere_is_found(body: Callable[[hm.Ctx], None]) -> None:
    with pytest.raises(NotDeterministic, match="other arguments"):
        call_with_a_sleep(body)


@pytest.mark.parametrize("body", [from_the_context, with_notes_of_its_own])
def test_a_right_program_passes(body: Callable[[hm.Ctx], None]) -> None:
    call_with_a_sleep(body)
