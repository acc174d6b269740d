"""Orders that hold a seat, pay at a provider on this machine, and wait for their delivery."""

import urllib.request
from dataclasses import dataclass

import halfmoon as hm

TRIES = 3

app = hm.App()
seats = app.table("seats", int, transactional=True)
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclass
class Order:
    number: int
    port: int


def send(order: Order, what: str) -> None:
    try:
        opener.open(f"http://127.0.0.1:{order.port}/{what}/{order.number}", b"", timeout=10).close()
    except OSError as error:
        raise hm.Retry(str(error)) from None


@app.function
def give_back(ctx: hm.Ctx, order: Order) -> None:
    ctx.update(seats, str(order.number), lambda held: (held or 0) - 1)


@app.function
def refund(ctx: hm.Ctx, order: Order) -> None:
    ctx.side_effect(send, order, "refund")


@app.function
def pay(ctx: hm.Ctx, order: Order) -> None:
    ctx.side_effect(send, order, "charge")


@app.function(waits=True)
def buy(ctx: hm.Ctx, order: Order) -> None:
    ctx.update(seats, str(order.number), lambda held: (held or 0) + 1)
    ctx.undo(give_back, order)
    ctx.undo(refund, order)

    ctx.limit_next(max_attempts=TRIES, timeout=2)
    if order.number % 2:
        ctx.call(pay, order)
    else:
        ctx.side_effect(send, order, "charge")
    ctx.sleep(0.3)


@app.function(history=True)
def held(ctx: hm.Ctx, number: int) -> int:
    return ctx.read_latest(seats, str(number)) or 0


@app.function(waits=True, max_attempts=2)
def stumble(ctx: hm.Ctx, number: int) -> float:
    """Holds a seat, and then has a bug."""
    ctx.spawn(held, number + 1, key=f"seat-{number}")
    ctx.update(seats, str(number), lambda held: (held or 0) + 1)
    ctx.undo(give_back, Order(number, 0))
    ctx.side_effect(str, "drawn")
    return number / 0
