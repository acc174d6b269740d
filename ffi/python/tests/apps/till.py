"""Payments in PostgreSQL. The first attempt of each call dies between the commit and its record."""

import os
from typing import Any

import psycopg

import halfmoon as hm
from halfmoon._sql import Job

app = hm.App()
till = hm.Postgres("till_db")
is_doomed = False


def die_after_commit(job: Job) -> None:
    if is_doomed:
        os._exit(1)


setattr(Job, "_prune_now_and_then", die_after_commit)  # noqa: B010


@app.function
async def pay(ctx: hm.AsyncCtx, cents: int) -> int:
    async def insert(sql: psycopg.AsyncConnection[Any]) -> int:
        global is_doomed
        is_doomed = True
        cursor = await sql.execute("insert into payments (cents) values (%s) returning id", [cents])
        return int((await cursor.fetchall())[0][0])

    return await ctx.sql(till, insert)
