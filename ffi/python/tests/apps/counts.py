"""Counts calls, so that a test sees each effect."""

import halfmoon as hm

app = hm.App()
counts = app.table("counts", int, transactional=True)
released = app.table("released", bool, watched=True)


@app.function
def count(ctx: hm.Ctx, key: str) -> int:
    return ctx.update(counts, key, lambda old: (old or 0) + 1)


@app.function(waits=True)
def count_later(ctx: hm.Ctx, key: str) -> int:
    ctx.promise(released, "all")
    return ctx.update(counts, key, lambda old: (old or 0) + 1)
