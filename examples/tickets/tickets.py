# /// script
# dependencies = ["httpx==0.29.0"]
# ///
"""Sells seats. An order waits in line for its seat, holds it for a while, and pays for it."""

import hmac
import json
import os
from dataclasses import dataclass, field
from typing import Literal

import httpx

import halfmoon as hm

HOLD_S = float(os.environ.get("HOLD_S", 600))  # how long an order waits for its card, and for the webhook
LINE_MAX = 50  # the most orders that hold one seat or wait for it
State = Literal["in line", "held", "paying", "sold", "released"]


@dataclass
class Seat:
    cents: int
    # The ids of orders. The first one holds the seat, and the others are its waiting list.
    line: list[str] = field(default_factory=list)
    owner: str | None = None


@dataclass
class Order:
    id: str
    seat: str
    customer: str


app = hm.App()
seats = app.table("seats", Seat, watched=True)
states: hm.Table[State] = app.table("states", State, transactional=True)
cards = app.table("cards", str, watched=True)
payments = app.table("payments", bool, watched=True)
requests = app.queue("provider", at_once=10, rate=(20, 1))  # the provider allows 20 a second
provider = httpx.Client(base_url=os.environ.get("PROVIDER", "http://localhost:8090"))


@app.function(waits=True)
def buy(ctx: hm.Ctx, order: Order) -> str:
    def join(txn: hm.Txn) -> Seat:
        seat = txn.read(seats, order.seat)
        if txn.read(states, order.id):
            raise hm.Fail("this id is taken", expected=True)
        if seat is None or seat.owner or len(seat.line) >= LINE_MAX:
            raise hm.Fail("this seat is not for sale", expected=True)
        seat.line.append(order.id)
        txn.write(seats, order.seat, seat)
        txn.write(states, order.id, "in line")
        return seat

    seat = ctx.transaction(join)
    ctx.undo(release, order)
    while seat.line[0] != order.id:
        changed = ctx.wait([hm.Until.changed(seats, order.seat, seat)])
        if changed is None or (seat := changed.value).owner:
            raise hm.Fail("this seat is sold", expected=True)

    ctx.write(states, order.id, "held")
    card = ctx.promise(cards, order.id, ctx.after(HOLD_S))
    if card is None:
        raise hm.Fail("the hold has expired", expected=True)

    # The refund is noted first, because a charge without an answer may have been made.
    ctx.write(states, order.id, "paying")
    ctx.undo(refund, order.id)
    ctx.call(charge, (order.id, card, seat.cents))
    if not ctx.promise(payments, order.id, ctx.after(HOLD_S)):
        raise hm.Fail("the payment was not confirmed", expected=True)

    def sell(txn: hm.Txn) -> None:
        latest = txn.read(seats, order.seat) or seat  # others have joined the line meanwhile
        txn.write(seats, order.seat, Seat(latest.cents, owner=order.customer))
        txn.write(states, order.id, "sold")

    ctx.transaction(sell)
    return f"seat {order.seat} for {order.customer}"


@app.function
def release(ctx: hm.Ctx, order: Order) -> None:
    def leave(txn: hm.Txn) -> None:
        if (seat := txn.read(seats, order.seat)) and order.id in seat.line:
            seat.line.remove(order.id)
            txn.write(seats, order.seat, seat)
        txn.write(states, order.id, "released")

    ctx.transaction(leave)


def post(ctx: hm.Ctx, path: str, body: dict[str, object]) -> None:
    """A request may be sent again. The provider knows it by the id of its order."""
    key = ctx.secret("api_key").text()
    answer = provider.post(path, json=body, headers={"authorization": f"Bearer {key}"})
    if answer.status_code == 402:
        raise hm.Fail("the card was declined", expected=True)
    if not answer.is_success:
        raise hm.Retry(f"the provider answers {answer.status_code}", after=1)


@app.function(queue=requests)
def charge(ctx: hm.Ctx, payment: tuple[str, str, int]) -> None:
    body: dict[str, object] = dict(zip(["order", "card", "cents"], payment, strict=True))
    try:
        ctx.limit_next(max_attempts=3, timeout=10).side_effect(post, ctx, "/charges", body)
    except hm.InDoubt:
        raise hm.Fail("the provider does not answer", expected=True) from None


@app.function(queue=requests)
def refund(ctx: hm.Ctx, order: str) -> None:
    ctx.side_effect(post, ctx, "/refunds", {"order": order})


@app.function(webhook=hm.Webhook(headers=["x-signature"], key_field="order", public=100))
def paid(ctx: hm.Ctx, request: hm.Request) -> hm.Response:
    wanted = hmac.new(ctx.secret("webhook_key").bytes(), request.body, "sha256").hexdigest()
    if not hmac.compare_digest(wanted.encode(), (request.header("x-signature") or "").encode()):
        return hm.Response.text(401, "wrong signature")
    ctx.resolve(payments, json.loads(request.body)["order"], True)
    return hm.Response.text(200, "thanks")


@app.function(read_only=True)
def state_of(ctx: hm.Ctx, order: str) -> State:
    return ctx.read(states, order) or "in line"
