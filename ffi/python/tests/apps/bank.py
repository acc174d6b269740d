"""The bank of the demo: transfers between accounts. The sum of all accounts never changes."""

import os
from dataclasses import dataclass

import halfmoon as hm

ACCOUNTS = 20
START_CENTS = 10_000


@dataclass
class Account:
    cents: int
    changes: int = 0

    def change(self, cents: int) -> int:
        """Returns the number of this change."""
        self.cents += cents
        self.changes += 1
        return self.changes


@dataclass
class Transfer:
    id: str
    payer: int
    payee: int
    cents: int
    # Whether the transfer is one transaction.
    atomic: bool


@dataclass
class Row:
    transfer: Transfer
    # Which change of each account this transfer was: first of the payer, then of the payee.
    numbers: tuple[int, int]


app = hm.App()
accounts = app.table("accounts", Account, transactional=True)
transfers = app.table("transfers", Row, transactional=True)
orders = app.table("orders", int, transactional=True)


@app.function
def populate(ctx: hm.Ctx) -> None:
    for number in range(ACCOUNTS):
        ctx.write(accounts, str(number), Account(START_CENTS))


@app.function
async def bank(ctx: hm.AsyncCtx, request: Transfer) -> Row | None:
    row = await ctx.call(in_transaction if request.atomic else one_by_one, request)
    if row:
        await ctx.spawn(order, request.id)
    return row


@app.function
def in_transaction(ctx: hm.Ctx, transfer: Transfer) -> Row | None:
    def move(txn: hm.Txn) -> Row | None:
        payer, payee = txn.read(accounts, str(transfer.payer)), txn.read(accounts, str(transfer.payee))
        if not payer or not payee or payer.cents < transfer.cents:
            return None

        row = Row(transfer, (payer.change(-transfer.cents), payee.change(transfer.cents)))
        txn.write(accounts, str(transfer.payer), payer)
        txn.write(accounts, str(transfer.payee), payee)
        txn.write(transfers, transfer.id, row)
        return row

    return ctx.transaction(move)


@app.function
async def one_by_one(ctx: hm.AsyncCtx, transfer: Transfer) -> Row | None:
    """Takes the money from one account, and then gives it to the other."""

    async def change(number: int, cents: int) -> int:
        def add(account: Account | None) -> Account:
            if not account or account.cents + cents < 0:
                raise hm.Fail("too little money")
            account.change(cents)
            return account

        return (await ctx.update(accounts, str(number), add)).changes

    try:
        taken = await change(transfer.payer, -transfer.cents)
    except hm.Fail:
        return None

    # Some workers die at the worst moment.
    if ctx.attempt == 1 and transfer.id.endswith("-7"):
        os._exit(1)
    row = Row(transfer, (taken, await change(transfer.payee, transfer.cents)))
    await ctx.write(transfers, transfer.id, row)
    return row


@app.function
def order(ctx: hm.Ctx, id: str) -> None:
    ctx.update(orders, id, lambda count: (count or 0) + 1)


@app.function(read_only=True)
def inspect(ctx: hm.Ctx, ids: list[str]) -> tuple[list[Account | None], list[Row | None], list[int | None]]:
    return (
        [ctx.read(accounts, str(number)) for number in range(ACCOUNTS)],
        [ctx.read(transfers, id) for id in ids],
        [ctx.read(orders, id) for id in ids],
    )
