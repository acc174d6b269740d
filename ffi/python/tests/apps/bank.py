"""The bank of `halfmoon demo`, with the functions and values of `bench/src/apps/bank.rs`."""

import time
from dataclasses import dataclass, field
from typing import Any, Literal, TypedDict

import halfmoon as hm

ACCOUNTS = 1000
START_CENTS = 1_000_000
# The demo fills the table in so many parts.
PARTS = 8
# The pause makes it likely that a kill hits between two changes.
PAUSE_S = 0.002


@dataclass
class Account:
    cents: int
    changes: int = 0

    def change(self, cents: int) -> int:
        """Returns the number of this change."""
        self.cents += cents
        self.changes += 1
        return self.changes


class Balance(TypedDict):
    op: Literal["balance"]
    account: int


# `atomic` says whether the transfer is one transaction.
Transfer = TypedDict("Transfer", {"id": str, "from": int, "to": int, "cents": int, "atomic": bool})
# `numbers` says which change of each account the transfer was.
Row = TypedDict("Row", {"from": int, "to": int, "cents": int, "numbers": tuple[int, int]})


@dataclass
class Part:
    part: int


@dataclass
class Inspect:
    objects: bool = False
    ids: list[str] = field(default_factory=list)


app = hm.App()
accounts = app.table("bank_accounts", Account, transactional=True)
transfers = app.table("bank_transfers", Row, transactional=True)
orders = app.table("orders", int)


@app.function
async def bank(ctx: hm.AsyncCtx, request: Balance | Transfer) -> object:
    if "account" in request:
        return await ctx.call("bank_balance", request.get("account"))
    return await ctx.call("bank_transfer", request)


@app.function(read_only=True)
async def bank_balance(ctx: hm.AsyncCtx, number: int) -> int | None:
    account = await ctx.read(accounts, str(number))
    return account.cents if account else None


@app.function
def bank_transfer(ctx: hm.Ctx, transfer: Transfer) -> dict[str, Row | None]:
    """If the payer has too little money, there is no row."""
    atomic = transfer["atomic"]
    row = ctx.transaction(lambda txn: move(txn, transfer)) if atomic else one_by_one(ctx, transfer)
    if row:
        ctx.spawn(order, transfer["id"])
    return {"row": row}


def row_of(transfer: Transfer, numbers: tuple[int, int]) -> Row:
    return {"from": transfer["from"], "to": transfer["to"], "cents": transfer["cents"], "numbers": numbers}


def move(txn: hm.Txn, transfer: Transfer) -> Row | None:
    first, second, cents = str(transfer["from"]), str(transfer["to"]), transfer["cents"]
    payer, payee = txn.read_many(accounts, [first, second])
    if not payer or not payee or payer.cents < cents:
        return None

    row = row_of(transfer, (payer.change(-cents), payee.change(cents)))
    txn.write(accounts, first, payer)
    txn.write(accounts, second, payee)
    txn.write(transfers, transfer["id"], row)
    return row


def one_by_one(ctx: hm.Ctx, transfer: Transfer) -> Row | None:
    """Takes the money from one account, and then gives it to the other."""
    taken = ctx.call(bank_change, (transfer["from"], -transfer["cents"]))
    if taken is None:
        return None
    time.sleep(PAUSE_S)
    given = ctx.call(bank_change, (transfer["to"], transfer["cents"]))
    if given is None:
        return None

    row = row_of(transfer, (taken, given))
    ctx.write(transfers, transfer["id"], row)
    return row


@app.function
async def bank_change(ctx: hm.AsyncCtx, change: tuple[int, int]) -> int | None:
    """Returns the number of the change, or `None` if the account has too little money."""
    key, cents = str(change[0]), change[1]
    account = await ctx.read(accounts, key)
    if not account or account.cents + cents < 0:
        return None

    number = account.change(cents)
    await ctx.write(accounts, key, account)
    return number


@app.function
def order(ctx: hm.Ctx, id: str) -> None:
    """Counts how often it has run for a transfer."""
    ctx.write(orders, id, (ctx.read(orders, id) or 0) + 1)


@app.function(batched=True)
def bank_populate(ctx: hm.Ctx, input: Part) -> None:
    for number in range(input.part, ACCOUNTS, PARTS):
        ctx.write(accounts, str(number), Account(START_CENTS))


@app.function(read_only=True)
def bank_inspect(ctx: hm.Ctx, input: Inspect) -> dict[str, dict[str, Any]]:
    def found(table: hm.Table[Any], keys: list[str]) -> dict[str, Any]:
        values = zip(keys, ctx.read_many(table, keys), strict=True)
        return {key: value for key, value in values if value is not None}

    numbers = [str(number) for number in range(ACCOUNTS)] if input.objects else []
    rows, counts = found(transfers, input.ids), found(orders, input.ids)
    return {"rows": rows, "orders": counts, "accounts": found(accounts, numbers)}
