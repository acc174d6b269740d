"""Orders with two payments. Each function that they call exists three times: plain, waiting and queued."""

import socket
from dataclasses import dataclass, replace
from typing import Any

import halfmoon as hm

# A test changes these lines for its releases.
SHIFT = 0
HAS_PAY = True

app = hm.App()
KINDS: list[dict[str, Any]] = [{}, {"waits": True}, {"queue": app.queue("provider", at_once=100)}]


@dataclass
class Order:
    name: str
    port: int
    variant: int
    notes_first: bool
    payment: int = 0


def send(order: Order, request: str, key: str) -> None:
    with socket.create_connection(("127.0.0.1", order.port)) as link:
        link.sendall(f"{order.name} {order.payment} {request} {key}\n".encode())
        answer = link.recv(1)
    if not answer:
        raise hm.Retry("no answer")
    if answer == b"-":
        raise hm.Fail("declined", expected=True)


def pay(ctx: hm.Ctx, order: Order) -> None:
    for request in ("reserve", "charge"):
        ctx.side_effect(send, order, request, str(ctx.uuid()))


def refund(ctx: hm.Ctx, order: Order) -> None:
    ctx.side_effect(send, order, "refund", str(ctx.uuid()))


for variant in range(len(KINDS)):
    kind = KINDS[(variant + SHIFT) % len(KINDS)]
    for body in [pay, refund] if HAS_PAY else [refund]:
        app.function(name=f"{body.__name__}_{variant}", max_attempts=1, timeout=600, **kind)(body)


@app.function(waits=True, timeout=600)
def buy(ctx: hm.Ctx, order: Order) -> None:
    for part in (order, replace(order, payment=1)):
        if order.notes_first:
            ctx.undo(f"refund_{order.variant}", part)
        ctx.call(f"pay_{order.variant}", part)
        if not order.notes_first:
            ctx.undo(f"refund_{order.variant}", part)
