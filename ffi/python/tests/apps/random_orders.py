"""The orders of `cargo xtask chaos --programs`, with the functions of `tests/programs/examples/orders.rs`."""

# /// script
# dependencies = ["psycopg[binary]"]
# ///

import json
import os
import socket
from dataclasses import dataclass
from typing import Any

import psycopg

import halfmoon as hm

CENTS = 1_000_000

app = hm.App()
database = hm.Postgres("database", connections=2)
promises = app.table("promises", bool, watched=True)
owners = app.table("owners", str, transactional=True)
events = app.table("events", int, transactional=True)


@dataclass
class Part:
    order: str
    name: str
    steps: list[Any]
    price: int | None


@app.function(waits=True)
def order(ctx: hm.Ctx, whole: Part) -> None:
    """Carries out an order, unless another call does. A request whose key has expired is a new call."""
    own = str(ctx.uuid())
    if ctx.resolve(owners, whole.name, own) == own:
        carry_out(ctx, whole)


@app.function(waits=True)
def sleeper(ctx: hm.Ctx, part: Part) -> None:
    carry_out(ctx, part)


@app.function
def callee(ctx: hm.Ctx, part: Part) -> None:
    carry_out(ctx, part)


def carry_out(ctx: hm.Ctx, part: Part) -> None:
    release = int(os.environ["RELEASE"])
    price = part.price or CENTS * release
    cents = price // release

    for index, step in enumerate(part.steps):
        name = f"{part.name}.{index}"
        match step:
            case "Charge":
                charge = {"name": name, "key": str(ctx.uuid()), "cents": cents, "release": release}
                ctx.side_effect(ask, ctx.secret("provider").text(), {"Charge": charge})
            case "Book":
                book(ctx, name, cents)
            case {"Sleep": ms}:
                ctx.sleep(ms / 1000)
            case "Payment":
                ctx.promise(promises, part.order)
            case {"Call": steps}:
                ctx.call(callee, Part(part.order, name, steps, price))
            case {"Child": steps}:
                ctx.call(sleeper, Part(part.order, name, steps, price))
            case {"Spawn": steps}:
                ctx.spawn(sleeper, Part(part.order, name, steps, None))
            case {"SpawnAt": [ms, steps]}:
                ctx.spawn_at(ctx.after(ms / 1000), sleeper, Part(part.order, name, steps, None))
            case _:
                raise hm.Fail(f"{step} is no step")


def ask(provider: str, request: object) -> None:
    host, port = provider.split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(json.dumps(request).encode() + b"\n")
        if not connection.recv(1):
            raise hm.Retry("the provider has not answered")


def book(ctx: hm.Ctx, name: str, cents: int) -> None:
    def insert(sql: psycopg.Connection[Any]) -> None:
        sql.execute("insert into bookings (name, cents) values (%s, %s)", [name, cents])

    ctx.sql(database, insert)


@app.function(webhook=hm.Webhook(headers=["x-signature"], key_header="x-event-id", public=1000))
def paid(ctx: hm.Ctx, request: hm.Request) -> hm.Response:
    """Takes the event that the order in the body is paid. Answers how many calls have taken it."""
    if request.header("x-signature") != ctx.secret("signature").text():
        return hm.Response.text(401, "wrong signature")
    calls = ctx.update(events, request.body, lambda old: (old or 0) + 1)
    ctx.resolve(promises, request.body, True)
    return hm.Response.json(200, calls)
