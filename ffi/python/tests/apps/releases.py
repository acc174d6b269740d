"""The two releases of the cases in `ffi/sdk/tests/releases.toml`."""

import contextlib
import os
from dataclasses import dataclass, field
from typing import Any

import halfmoon as hm

IS_SECOND = os.environ.get("RELEASE") == "2"


@dataclass
class Claim:
    key: str
    does: str
    if IS_SECOND:
        currency: str


@dataclass
class Line:
    cents: int
    if IS_SECOND:
        fragile: bool


@dataclass
class Policy:
    paid: int = field(default=0) if IS_SECOND else field()
    lines: list[Line] = field(default_factory=list)
    tags: dict[str, Any] = field(default_factory=dict)


app = hm.App()
policies = app.table("policies", Policy, transactional=True, removed=["blocked", "lines.old"] * IS_SECOND)
promises = app.table("promises", bool, watched=True)
as_bytes = hm.Table("policies", bytes)
if IS_SECOND:
    app.table("letters", int)
    app.function(name="mail")(lambda ctx: None)


@app.function(private=True)
def echo(ctx: hm.Ctx, value: Any) -> Any:
    return value


@app.function
def put(ctx: hm.Ctx, entry: tuple[str, str]) -> None:
    ctx.write(as_bytes, entry[0], entry[1].encode())


@app.function
def get(ctx: hm.Ctx, key: str) -> bytes:
    return ctx.read_latest(as_bytes, key) or b"null"


def send(*_: object) -> None:
    pass


def before_wait(ctx: hm.Ctx, claim: Claim) -> None:
    ctx.undo(put, (claim.key, '"undone"'))
    payee = "e1" if IS_SECOND else "e2"
    match claim.does:
        case "wrap a result":
            try:
                ctx.call(hm.Function("echo", int, str if IS_SECOND else int), 1)
            except Exception:
                raise hm.Fail("no price") from None
        case "pay by a side effect":
            ctx.side_effect(send, payee)
        case "pay in a transaction":
            ctx.transaction(lambda txn: txn.call(put, (claim.key, f'"{payee}"')))
        case "pay in secret":
            payees = [payee]
            ctx.side_effect(lambda: send(payees))
        case "pass a map":
            # The secret changes with the release.
            secret = ctx.secret("token")
            items = dict.fromkeys(sorted("abc", reverse=IS_SECOND), 1)
            ctx.side_effect(send, items, object(), secret, f"Bearer {secret.text()}")


@app.function(waits=True, max_attempts=1)
def f(ctx: hm.Ctx, claim: Claim) -> None:
    def edit(policy: Policy | None) -> Policy:
        assert policy
        if claim.does == "remove":
            policy.lines, policy.tags = policy.lines[1:], {}
        elif claim.does == "double":
            policy.lines[0].cents *= 2
        elif claim.does == "append":
            policy.lines.append(Line(9))  # type: ignore[call-arg]
        elif claim.does == "fill":
            policy.lines[1].cents -= 2
            del policy.lines[0]
        elif claim.does == "pass on":
            policy.lines[0].cents, policy.lines[1].cents = 7, 5
        elif claim.does != "archive":
            policy.paid += 100
        return policy

    def archive(txn: hm.Txn) -> None:
        txn.write(policies, f"archived {key}", edit(txn.read(policies, key)))
        txn.delete(policies, key)

    before_wait(ctx, claim)
    ctx.promise(promises, key := claim.key)
    match claim.does:
        case "update" | "remove" | "double" | "append" | "fill" | "pass on":
            ctx.update(policies, key, edit)
        case "archive" | "pay and archive":
            ctx.transaction(archive)
        case "transaction":
            ctx.transaction(lambda txn: txn.write(policies, key, edit(txn.read(policies, key))))
        case "read and write":
            ctx.write(policies, key, edit(ctx.read(policies, key)))
        case "wrap a read":
            try:
                ctx.read(policies, key)
            except Exception:
                raise hm.Fail("no policy") from None
        case "skip a read":
            with contextlib.suppress(hm.Retry):
                ctx.read(policies, key)
        case "use letters":
            ctx.write(hm.Table("letters", int), "a", 1)
        case "use mail":
            ctx.spawn(hm.Function("mail", None, None), None)
        case "divide":
            ctx.write(hm.Table("policies", float), key, 0.5 if IS_SECOND else float("nan"))
