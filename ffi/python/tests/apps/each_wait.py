"""The order of `tests/cluster/functions/each_wait.rs`, for the old clusters in `tests/cluster/formats`."""

import halfmoon as hm

Drawn = list[tuple[str, str]]

app = hm.App()
drawn = app.table("drawn", bytes, transactional=True)
promises = app.table("promises", bytes, watched=True)


@app.function
def draw(ctx: hm.Ctx, name: str) -> Drawn:
    uuid = str(ctx.uuid())
    ctx.resolve(drawn, name, uuid.encode())
    return [(name, uuid)]


def wait(ctx: hm.Ctx, name: str) -> Drawn:
    uuid = str(ctx.uuid())
    ctx.resolve(drawn, f"{name}/before", uuid.encode())
    ctx.promise(promises, "go")
    return [(f"{name}/before", uuid), *ctx.call(draw, f"{name}/callee")]


@app.function(waits=True)
def child(ctx: hm.Ctx, name: str) -> Drawn:
    return wait(ctx, name)


@app.function(waits=True)
def order(ctx: hm.Ctx) -> Drawn:
    ctx.sleep(1)
    early = ctx.begin_call(child, "early")
    own = wait(ctx, "order")
    late = ctx.call(child, "late")
    if ctx.secret("word").text() != "sesame":
        raise hm.Fail("the secret has changed")
    return own + ctx.join(early) + late
