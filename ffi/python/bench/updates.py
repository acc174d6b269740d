"""The function of `halfmoon new`, plain and async."""

from dataclasses import dataclass

import halfmoon as hm

app = hm.App()
visits = app.table("visits", int, transactional=True)


@dataclass
class Visit:
    page: str


@app.function
def count(ctx: hm.Ctx, visit: Visit) -> int:
    return ctx.update(visits, visit.page, lambda old: (old or 0) + 1)


@app.function
async def count_async(ctx: hm.AsyncCtx, visit: Visit) -> int:
    return await ctx.update(visits, visit.page, lambda old: (old or 0) + 1)
