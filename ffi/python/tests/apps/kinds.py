"""Orders with two payments. Each function that they call exists three times: plain, waiting and queued."""

import os
import socket
from dataclasses import dataclass, field, make_dataclass, replace
from typing import Any

import halfmoon as hm

# A test changes these lines for its releases.
SHIFT = 0
HAS_PAY = True

# The fields that a release gives to its values, inputs or results. The last form reads all others.
FORMS: dict[str, list[Any]] = {
    "first": [("note", str)],
    "added": [("note", str), ("currency", str)],
    "renamed": [("memo", str)],
    "removed": [],
    "mended": [("note", str, field(default="")), ("blocked", bool, field(default=False))],
}
Account, Extra, Receipt = (
    make_dataclass(it, [("number", int), *FORMS[os.environ.get(it, "first")]])
    for it in ("VALUE", "INPUT", "RESULT")
)
ROUNDS = 2

app = hm.App()
accounts: hm.Table[Any] = app.table("accounts", Account, transactional=True)
promises = app.table("promises", bool, watched=True)
KINDS: list[dict[str, Any]] = [{}, {"waits": True}, {"queue": app.queue("provider", at_once=100)}]


@dataclass
class Order:
    name: str
    port: int
    variant: int
    notes_first: bool
    extra: Extra  # type: ignore[valid-type]
    payment: int = 0


def new(form: Any) -> Any:
    return form(**{name: kind() for name, kind in form.__annotations__.items()})


def make_entry(ctx: hm.Ctx, key: str) -> None:
    ctx.update(accounts, key, lambda it: replace(it or new(Account), number=it.number + 1 if it else 1))


def send(order: Order, request: str, key: str) -> None:
    with socket.create_connection(("127.0.0.1", order.port)) as link:
        link.sendall(f"{order.name} {order.payment} {request} {key}\n".encode())
        answer = link.recv(1)
    if not answer:
        raise hm.Retry("no answer")
    if answer == b"-":
        raise hm.Fail("declined", expected=True)


def pay(ctx: hm.Ctx, order: Order) -> Any:
    for request in ("reserve", "charge"):
        ctx.side_effect(send, order, request, str(ctx.uuid()))
    return new(Receipt)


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
        ctx.call(hm.Function(f"pay_{order.variant}", Order, Receipt), part)
        if not order.notes_first:
            ctx.undo(f"refund_{order.variant}", part)
        make_entry(ctx, order.name)


@app.function(waits=True, max_attempts=1, queue=app.queue("reminders", at_once=3))
def remind(ctx: hm.Ctx, order: Order) -> None:
    """Sleeps, queues and loops beside the orders."""
    ctx.promise(promises, order.name)
    make_entry(ctx, order.name)
    if order.payment + 1 < ROUNDS:
        ctx.next_round(replace(order, payment=order.payment + 1))


@app.function
def block(ctx: hm.Ctx, key: str) -> Any:
    """Gives an account a field that only the mended release knows. Returns the account as it was."""

    def body(txn: hm.Txn) -> Any:
        whole = hm.Table("accounts", dict[str, Any])
        before = txn.read(whole, key) or {"number": 0, "note": ""}
        txn.write(whole, key, before | {"blocked": True})
        return before

    return ctx.transaction(body)
