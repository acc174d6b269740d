"""Each operation, in the engine in memory. Most calls are crashed at each of their operations."""

import hashlib
from dataclasses import dataclass
from datetime import datetime, timedelta
from uuid import UUID, uuid4

import numpy as np
import pytest

import halfmoon as hm

app = hm.App()
seats = app.table("seats", int, transactional=True)
blobs = app.table("blobs", bytes)
books = app.table("books", bytes, transactional=True)
answers = app.table("answers", dict[str, int], watched=True)
raw_answers = hm.Table("answers", bytes)


@dataclass
class Order:
    flight: str
    count: int = 1


@dataclass
class Receipt:
    id: UUID
    left: int


def charge(order: Order) -> UUID:
    return uuid4()


@app.function
def reserve(ctx: hm.Ctx, order: Order) -> Receipt:
    def take(txn: hm.Txn) -> int:
        left = (txn.read(seats, order.flight) or 0) - order.count
        txn.write(seats, order.flight, left)
        if left < 0:
            raise hm.Fail("sold out")
        return left

    return Receipt(left=ctx.transaction(take), id=ctx.side_effect(charge, order))


@app.function
async def release(ctx: hm.AsyncCtx, order: Order) -> None:
    await ctx.update(seats, order.flight, lambda left: (left or 0) + order.count)


@app.function(timeout=60)
async def trip(ctx: hm.AsyncCtx, orders: list[Order]) -> list[int]:
    return [receipt.left for receipt in await ctx.call_all(reserve, orders)]


@app.function
def all_or_none(ctx: hm.Ctx, orders: list[Order]) -> None:
    for order in orders:
        ctx.call(reserve, order)
        ctx.undo(release, order)


@app.function
def each(ctx: hm.Ctx, orders: list[Order]) -> list[str]:
    results = ctx.join_all([ctx.begin_call(reserve, order) for order in orders])
    return [str(it) if isinstance(it, hm.Fail) else f"{it.left} left" for it in results]


@app.function(batched=True)
def objects(ctx: hm.Ctx) -> list[str]:
    for key in ("a/1", "a/2", "a/3", "b/1"):
        ctx.write(blobs, key, key.encode())
    ctx.delete(blobs, "a/2")
    ctx.fence()
    ctx.log("written", "warning")
    page = ctx.scan(blobs, "a/")
    assert page.next is None
    assert ctx.read(blobs, "a/2") is None
    return [(ctx.read_latest(blobs, key) or b"").decode() for key in page.keys]


@app.function
def left_on(ctx: hm.Ctx, flights: list[str]) -> list[int | None]:
    return ctx.read_many(seats, flights)


@app.function
def swap(ctx: hm.Ctx) -> list[int | None]:
    def body(txn: hm.Txn) -> list[int | None]:
        txn.write(seats, "new", txn.read(seats, "old") or 0)
        txn.delete(seats, "old")
        return txn.read_many(seats, ("old", b"new"))

    return ctx.transaction(body)


@app.function
async def left_twice(ctx: hm.AsyncCtx, flights: list[str]) -> list[int | None]:
    first = await ctx.read_many(seats, iter(flights))
    return first + await ctx.transaction(lambda txn: txn.read_many(seats, flights))


@app.function
def left_on_one(ctx: hm.Ctx, flight: str) -> list[int | None]:
    return ctx.read_many(seats, flight)


@app.function
def draw(ctx: hm.Ctx) -> tuple[datetime, int, str, UUID, str]:
    drawn = ctx.now(), ctx.random(), ctx.random_bytes().hex(), ctx.uuid(), ctx.secret("key").text()
    ctx.write(blobs, "drawn", repr(drawn).encode())
    return drawn


@app.function
def fill(ctx: hm.Ctx, count: int) -> float:
    draft = ctx.draft(count * 8)
    array = np.frombuffer(draft, np.float64)
    array[:] = 0.5
    with pytest.raises(BufferError):
        ctx.write_draft(blobs, "array", memoryview(draft))
    del array
    ctx.write_draft(blobs, "array", draft)

    with ctx.view(blobs, "array") as data:
        assert data is not None
        assert data.readonly
        return float(np.frombuffer(data, np.float64).sum())


@app.function
def add_at(ctx: hm.Ctx, index: int) -> float:
    def add(txn: hm.Txn) -> float:
        with txn.view(books, "array") as data:
            if data is None:
                draft = txn.draft(2**16)
                draft[:] = bytes(2**16)
                txn.write_draft(books, "array", draft)
            old = 0.0 if data is None else np.frombuffer(data, np.float64)[index:][:1].sum()
        txn.write_at(books, "array", index * 8, np.array([old + 0.5]).data)
        return float(old + 0.5)

    return ctx.transaction(add)


@app.function
async def write_range_in_json(ctx: hm.AsyncCtx) -> None:
    async def write(txn: hm.AsyncTxn) -> None:
        await txn.write_at(books, "first", 0, b"kept?")
        with pytest.raises(TypeError, match="needs a table of bytes"):
            await txn.write_at(hm.Table("seats", int), "k", 0, b"1")

    await ctx.transaction(write)


@app.function(waits=True)
def approve(ctx: hm.Ctx, key: str) -> str:
    try:
        answer = ctx.promise(answers, key, ctx.after(timedelta(days=3)))
    except hm.Cancelled:
        return "cancelled"
    return "too late" if answer is None else str(answer)


@app.function(waits=True)
async def race(ctx: hm.AsyncCtx) -> str:
    child = await ctx.begin_call(approve, "child")
    await ctx.spawn_at(await ctx.after(60), decide, "child")
    changed = await ctx.wait([hm.Until.exists(answers, "never"), hm.Until.ended(child)])
    await ctx.sleep(1)
    return f"{changed and changed.index} {await ctx.join(child)}"


@app.function
def decide(ctx: hm.Ctx, key: str) -> None:
    ctx.resolve(answers, key, {"first": 1})
    assert ctx.resolve(answers, key, {"second": 2}) == {"first": 1}
    ctx.spawn(release, Order("decided"))


@app.function(waits=True)
def watch(ctx: hm.Ctx) -> object:
    changed = ctx.wait([hm.Until.changed(answers, "k", ctx.read(answers, "k"))])
    return changed and changed.value


@app.function(webhook=hm.Webhook(headers=["X-Signature"], key_field="id"))
def paid(ctx: hm.Ctx, request: hm.Request) -> hm.Response:
    if request.header("X-Signature") != hashlib.sha256(request.body).hexdigest():
        return hm.Response.text(401, "wrong signature", headers={"WWW-Authenticate": "Signature"})
    return hm.Response.json(200, {"query": request.query})


@app.function(schedule=("30 2 * * *", "Europe/Berlin"))
def nightly(ctx: hm.Ctx, planned: datetime) -> int:
    return planned.hour


@pytest.fixture
def engine() -> hm.testing.Engine:
    engine = hm.testing.Engine(app)
    engine.write(seats, "LH1", 3)
    return engine


def test_transactions_and_calls_have_their_effects_once(engine: hm.testing.Engine) -> None:
    engine.conflict_next(2)
    assert engine.call_with_crashes(trip, [Order("LH1"), Order("LH1", 2)]) == [2, 0]
    with pytest.raises(hm.Fail, match=r"^reserve: sold out$"):
        engine.call_with_crashes(trip, [Order("LH1")])
    assert engine.read(seats, "LH1") == 0


def test_a_failure_undoes_and_a_join_returns_each_error(engine: hm.testing.Engine) -> None:
    with pytest.raises(hm.Fail, match="sold out"):
        engine.call_with_crashes(all_or_none, [Order("LH1"), Order("LH2")])
    assert engine.call(each, [Order("LH2"), Order("LH1")]) == ["reserve: sold out", "2 left"]


def test_objects_are_written_deleted_and_listed(engine: hm.testing.Engine) -> None:
    assert engine.call_with_crashes(objects, None) == ["a/1", "a/3"]
    assert engine.lines == [("warning", "written")]


def test_many_objects_are_read_in_the_order_of_their_keys(engine: hm.testing.Engine) -> None:
    engine.write(seats, "old", 7)
    engine.write(seats, "299", 9)
    assert engine.call_with_crashes(swap, None) == [None, 7]
    assert engine.call_with_crashes(left_twice, ["new", "old", "299", "new"]) == [7, None, 9, 7] * 2

    # These take two requests.
    assert engine.call(left_on, [str(number) for number in range(300)]) == [None] * 299 + [9]
    assert engine.call(left_on, []) == []
    with pytest.raises(hm.Fail, match="1025 bytes"):
        engine.call(left_on, ["new", "x" * 1025])
    with pytest.raises(hm.Parked, match="read_many takes several keys"):
        engine.call(left_on_one, "new")


def test_time_and_chance_are_the_same_in_each_attempt_and_a_secret_is_waited_for(
    engine: hm.testing.Engine,
) -> None:
    with pytest.raises(hm.Parked, match="the secret key is not set"):
        engine.call(draw, None)
    engine.set_secret("key", "sésame")
    now, _, _, id, secret = engine.call_with_crashes(draw, None)
    assert (now.year, id.version, secret) == (2023, 4, "sésame")


def test_numpy_builds_and_reads_a_value_in_shared_memory(engine: hm.testing.Engine) -> None:
    assert engine.call_with_crashes(fill, 2**17) == 2**16


def test_a_transaction_reads_in_place_and_writes_drafts_and_ranges(engine: hm.testing.Engine) -> None:
    assert [engine.call(add_at, index) for index in (7, 7, 2**13)] == [0.5, 1.0, 0.5]
    assert engine.call_with_crashes(add_at, 7) == 1.5
    with pytest.raises(hm.Fail, match="but the value has only 65544 bytes"):
        engine.call(add_at, 2**14)
    assert len(engine.read(books, "array") or b"") == 2**16 + 8


def test_a_range_in_a_table_of_json_is_refused_and_nothing_commits(engine: hm.testing.Engine) -> None:
    with pytest.raises(hm.Parked, match="needs a table of bytes"):
        engine.call(write_range_in_json, None)
    assert engine.read(books, "first") is None


def test_a_promise_is_resolved_expires_or_is_cancelled(engine: hm.testing.Engine) -> None:
    resolved, expired, cancelled = (engine.start(approve, key) for key in "abc")
    engine.advance(timedelta(days=2))
    engine.resolve(answers, "a", {"yes": 1})
    cancelled.cancel()
    assert not expired.has_ended()

    engine.advance(timedelta(days=2))
    assert [it.result() for it in (resolved, expired, cancelled)] == ["{'yes': 1}", "too late", "cancelled"]


@pytest.mark.parametrize("wrong", [b"yes", b"", b"7"])
def test_a_promise_with_a_wrong_value_waits_for_its_correction(
    engine: hm.testing.Engine, wrong: bytes
) -> None:
    call = engine.start(approve, "k")
    engine.resolve(raw_answers, "k", wrong)
    engine.advance(timedelta(days=4))
    assert "`halfmoon table put` corrects it" in engine.lines[-1][1]

    engine.write(answers, "k", {"yes": 1})
    engine.advance(0)
    assert call.result() == "{'yes': 1}"


def test_a_promise_without_a_value_is_not_taken_for_the_deadline() -> None:
    app = hm.App()
    approvals = app.table("approvals", "int | None", watched=True)

    @app.function(waits=True)
    def ask(ctx: hm.Ctx) -> object:
        return ctx.promise(approvals, "k", ctx.after(60))

    engine = hm.testing.Engine(app)
    engine.resolve(approvals, "k", None)
    with pytest.raises(hm.Parked, match="also stands for the deadline"):
        engine.call(ask, None)


def test_a_wait_ends_with_a_child(engine: hm.testing.Engine) -> None:
    assert engine.call_with_crashes(race, None) == "1 {'first': 1}"
    assert engine.read(seats, "decided") == 1


def test_a_value_that_is_spelled_otherwise_is_no_change(engine: hm.testing.Engine) -> None:
    engine.write(raw_answers, "k", b'{ "n": 1 }')
    call = engine.start(watch, None)
    assert not call.has_ended()
    engine.write(answers, "k", {"n": 2})
    engine.advance(0)
    assert call.result() == {"n": 2}


def test_a_webhook_gets_its_headers_and_a_schedule_its_time(engine: hm.testing.Engine) -> None:
    signed = [("x-signature", hashlib.sha256(b"event").hexdigest())]
    refused = engine.call(paid, hm.Request(body=b"forged", headers=signed))
    assert (refused.status, refused.header("www-authenticate")) == (401, "Signature")
    assert (
        engine.call(paid, hm.Request(body=b"event", headers=signed, query="a=1")).body == b'{"query":"a=1"}'
    )
    assert engine.call(hm.Function("nightly", bytes, int), b"2027-03-29T02:30:00+02:00") == 2


def test_a_wrong_input_or_key_is_the_result_and_names_its_place(engine: hm.testing.Engine) -> None:
    with pytest.raises(hm.Fail, match=r'input of trip is not valid: \[0\].count: expected int, got "2"'):
        engine.call(hm.Function("trip", bytes, bytes), b'[{"flight": "LH1", "count": "2"}]')

    with pytest.raises(hm.Fail, match="1025 bytes"):
        engine.call(reserve, Order("x" * 1025))


def test_wrong_declarations_are_refused_before_any_call() -> None:
    def takes_complex(ctx: hm.Ctx, number: complex) -> None: ...

    def fine(ctx: hm.Ctx) -> None: ...

    with_type, with_name = hm.App(), hm.App()
    with_type.function(takes_complex)
    with_name.function(name="no name")(fine)
    with pytest.raises(TypeError, match=r"the input of takes_complex: .* has no form in JSON"):
        hm.testing.Engine(with_type)
    with pytest.raises(ValueError, match="is not a name"):
        hm.testing.Engine(with_name)


def test_a_table_names_its_store() -> None:
    stored = hm.App()
    stored.table("carts", bytes, store="shop_db")
    stored.table("notes", bytes)

    @stored.function
    def nothing(ctx: hm.Ctx, _: bytes) -> None: ...

    assert stored._bind().manifest().count('"store":"shop_db"') == 1


@pytest.mark.parametrize("schedule", ["30 2 * * *", ("* * * * *",), ("* * * * *", None), ["@daily", "UTC"]])
def test_a_schedule_that_is_no_pair_of_texts_is_refused_with_an_example(schedule: object) -> None:
    with pytest.raises(TypeError, match=r"such as \('30 2 \* \* \*', 'UTC'\)"):
        hm.App().function(schedule=schedule)  # type: ignore[call-overload]
