"""Two releases of a program. The second one gives each lot an owner, and mends two functions."""

import os
import random
from dataclasses import dataclass, field
from typing import Any

import halfmoon as hm

IS_SECOND = os.environ.get("RELEASE") == "2"


@dataclass
class Lot:
    quantity: int
    if IS_SECOND:
        owner: str = ""


@dataclass
class Book:
    lots: list[Lot] = field(default_factory=list)
    named: dict[str, Lot] = field(default_factory=dict)


app = hm.App()
books = app.table("books", Book, transactional=True)
promises = app.table("promises", bool, watched=True)
as_json = hm.Table("books", Any)


def keys_of(seed: int) -> list[str]:
    return [f"{seed} a", f"{seed} b"]


@app.function
def put(ctx: hm.Ctx, entry: tuple[str, Any]) -> None:
    ctx.write(as_json, *entry)


@app.function
def get(ctx: hm.Ctx, seed: int) -> Any:
    return [ctx.read_latest(as_json, key) for key in keys_of(seed)]


def change(dice: random.Random, both: list[Any]) -> None:
    """Does one thing to two books, whose lots may be of either release. Each list keeps one of its lots."""
    source, target = dice.choice(both), dice.choice(both)
    match dice.randrange(8):
        case 0 | 1:
            dice.shuffle(source.lots)
        case 2 | 3:
            source.lots.pop(dice.randrange(len(source.lots)))
        case 4:
            target.lots.append(source.lots.pop(0))
        case 5:
            source.named["best"], target.named["last"] = target.named["last"], source.named["best"]
        case 6:
            dice.choice(source.lots).quantity -= 1
        case 7:
            source.named["best"].quantity -= 1


@app.function(waits=True, max_attempts=1)
def trade(ctx: hm.Ctx, seed: int) -> None:
    def body(txn: hm.Txn) -> None:
        both, dice = txn.read_many(books, keys_of(seed)), random.Random(seed)
        for _ in range(2):
            change(dice, both)
        for key, book in zip(keys_of(seed), both, strict=True):
            assert book
            txn.write(books, key, book)

    ctx.promise(promises, "go")
    ctx.transaction(body)


def charge() -> Any:
    return "receipt"


charge.__annotations__["return"] = str if IS_SECOND else int


@app.function(max_attempts=1)
def give_back(ctx: hm.Ctx, _: None) -> None:
    if not IS_SECOND:
        raise RuntimeError("a bug")


@app.function
def pay(ctx: hm.Ctx, _: None) -> str:
    return "receipt"


@app.function(waits=True, max_attempts=1)
def order(ctx: hm.Ctx, how: str) -> None:
    ctx.undo(give_back, None)
    if how == "by a side effect":
        ctx.side_effect(charge)
    elif how == "by a callee":
        ctx.call(hm.Function("pay", None, str if IS_SECOND else int), None)
    elif not IS_SECOND:
        raise hm.Retry(how)
    ctx.sleep(3600)


@app.function
def retries(ctx: hm.Ctx, why: str) -> int:
    if ctx.attempt == 1:
        raise hm.Retry(why)
    return ctx.attempt
