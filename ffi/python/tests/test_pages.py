"""Runs the blocks of Python in the pages. The tutorial has a test of its own.

The blocks of a page run one after the other, as one module. They may use `hm`, `app` and what is `GIVEN`.
Then a test of that page calls their functions.
"""

import hmac
import re
import sys
import types
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy
import psycopg
import pytest

import halfmoon as hm
from conftest import ROOT, Cluster
from test_sql import query, run_server
from test_tutorial import last_program

GIVEN = {"hmac": hmac, "datetime": datetime, "timedelta": timedelta, "psycopg": psycopg, "Any": Any}
# These have parts of a function or of a client, which need more than that.
TESTED_APART = ["docs/python.md", "docs/tutorial.md"]
Load = Callable[..., Any]


def blocks_of(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def pages() -> list[str]:
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/README.md")]
    names = sorted(str(path.relative_to(ROOT)) for path in paths)
    return [name for name in names if blocks_of(name) and name not in TESTED_APART]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Load:
    def load(*blocks: str, **names: object) -> Any:
        module = types.ModuleType("page")
        monkeypatch.setitem(sys.modules, "page", module)
        vars(module).update({"hm": hm, "app": hm.App()} | GIVEN | names)
        exec("\n".join(blocks), vars(module))
        return module

    return load


@pytest.mark.parametrize("name", pages())
def test_the_declarations_of_a_page_are_valid(load: Load, name: str) -> None:
    page = load(*blocks_of(name))
    page.app.function(name="one_at_least")(lambda ctx: None)
    hm.testing.Engine(page.app)


def test_python(load: Load, cluster: Cluster, tmp_path: Path) -> None:
    program, view, test, calls = blocks_of("docs/python.md")
    page = load(program, test)
    page.test_reserve()

    models = page.app.table("models", bytes)

    @page.app.function  # type: ignore[untyped-decorator]
    def total(ctx: hm.Ctx) -> float:
        return float(load(view, ctx=ctx, models=models, numpy=numpy).total)

    engine = hm.testing.Engine(page.app)
    engine.write(models, "weights", numpy.ones(3, numpy.float32).tobytes())
    assert engine.call(total, None) == 3

    (tmp_path / "shop.py").write_text(program)
    cluster.deploy(tmp_path / "shop.py", "manual")
    calls = re.sub('"http://.*?"', f"{cluster.engines}, namespace='manual'", calls)
    page = load(program, "orders = [Order('LH2', '4242')] * 2", calls)
    assert len({page.receipt, *page.receipts}) == 3


@pytest.mark.parametrize("name", ["README.md", "docs/tutorial.md"])
def test_a_shop_frees_its_seat_and_a_late_payment_pays_for_nobody_else(load: Load, name: str) -> None:
    page = load(blocks_of(name)[0] if name == "README.md" else last_program())
    engine = hm.testing.Engine(page.app)

    def order(order_id: str) -> Any:
        if name == "README.md":
            return engine.start(page.order, {"id": order_id, "seat": "1A"})
        return engine.start(page.buy, page.Order(order_id, "1A", "ada"))

    order("expires")
    engine.advance(timedelta(days=4))
    engine.resolve(page.payments, "expires", 9000)
    assert (engine.read(page.seats, "1A"), engine.read(page.payments, "expires")) == (None, 0)

    cancelled = order("is cancelled")
    assert engine.read(page.seats, "1A") is not None
    cancelled.cancel()
    assert engine.read(page.seats, "1A") is None

    paid = order("is paid")
    engine.resolve(page.payments, "is paid", 9000)
    assert paid.result() in ("sold", "ticket for 1A")


def test_writing_functions(load: Load) -> None:
    page = load(*blocks_of("docs/writing-functions.md"))
    engine = hm.testing.Engine(page.app)
    engine.write(page.seats, "LH1", 1)
    assert [engine.call_with_crashes(page.reserve, "LH1") for _ in range(2)] == [True, False]

    for number in range(1000):
        engine.write(page.reservations, f"LH1/{number}", "LH1")
    assert len(engine.call(page.list_reservations, "LH1")) == 1001


def test_state_buffers(load: Load) -> None:
    page = load(*blocks_of("docs/state-buffers.md"))
    engine = hm.testing.Engine(page.app)
    engine.call(page.open_poll, None)
    assert [engine.call(page.vote, candidate) for candidate in (7, 499_999, 7)] == [1, 1, 2]


def test_waiting(load: Load) -> None:
    page = load(*blocks_of("docs/waiting.md"))
    engine = hm.testing.Engine(page.app)
    paid, cancelled = engine.start(page.order, ("o1", "1A")), engine.start(page.order, ("o2", "1B"))
    engine.advance(timedelta(days=4))
    assert engine.read(page.reminders, "o1") == "please pay"
    engine.resolve(page.payments, "o1", "paid")
    cancelled.cancel()
    assert (paid.result(), engine.read(page.seats, "1B")) == ("sold", None)

    engine.resolve(page.payments, "o2", "paid")
    engine.start(page.order, ("o3", "1B"))
    assert engine.read(page.seats, "1B") == "held"

    engine.call(page.close_books, datetime(2027, 3, 29, tzinfo=UTC))
    assert engine.read(page.books, "2027-03-29") == "closed"


def test_secrets(load: Load) -> None:
    page = load(*blocks_of("docs/secrets.md"), post=lambda key, order: f"{order} by {len(key)}")
    engine = hm.testing.Engine(page.app)
    engine.set_secret("provider_key", "sesame")
    assert engine.call_with_crashes(page.charge, "a1") == "a1 by 6"


def test_webhooks(load: Load) -> None:
    page, booked = load(*blocks_of("docs/webhooks.md")), []
    page.app.function(name="book_payment")(lambda ctx, event: booked.append(event))
    engine = hm.testing.Engine(page.app)
    engine.set_secret("signing_key", "swordfish")

    signature = hmac.new(b"swordfish", b"17", "sha256").hexdigest()
    requests = [hm.Request(headers=[("x-signature", it)], body=b"17") for it in ("fälsch", signature)]
    assert [engine.start(page.paid, request).result().status for request in requests] == [401, 200]
    assert booked == [17]


@pytest.mark.parametrize("failing", ["charge", "book_hotel"])
def test_recipes(load: Load, failing: str) -> None:
    page, called = load(*blocks_of("docs/recipes.md")), []

    def declare(name: str) -> None:
        def step(ctx: hm.Ctx, trip: str) -> None:
            called.append(name)
            if name == failing:
                raise hm.Fail("declined")

        setattr(page, name, page.app.function(name=name)(step))

    steps = ["book_flight", "book_hotel", "charge", "cancel_hotel", "cancel_flight"]
    for name in steps:
        declare(name)
    with pytest.raises(hm.Fail, match="declined"):
        hm.testing.Engine(page.app).call(page.book_trip, "Rome")
    assert called == [name for name in steps if name != "charge" or name == failing]


def test_sql(load: Load) -> None:
    page = load(*blocks_of("docs/sql.md"))
    engine = hm.testing.Engine(page.app)
    with run_server() as address:
        query(address, "create table stock as select 'tea' as item, 1 as n")
        engine.set_secret("shop_db", address)
        assert engine.call(page.take, "tea") == 0
        with pytest.raises(hm.Fail, match="sold out"):
            engine.call(page.take, "tea")


def test_queues(load: Load, capsys: pytest.CaptureFixture[str]) -> None:
    page = load(*blocks_of("docs/queues.md"))
    booked: list[object] = []
    page.app.function(name="book")(lambda ctx, event: booked.append(event))
    engine = hm.testing.Engine(page.app)
    engine.call(page.handle, {"account": "ada"})
    engine.call(page.bill, {"tenant": "acme"})
    assert booked == [{"account": "ada"}]
    assert "acme" in capsys.readouterr().out


def test_feeds(load: Load, cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    blocks = blocks_of("docs/feeds.md")
    head = "from __future__ import annotations\nfrom datetime import timedelta\n"
    head += "import halfmoon as hm\napp = hm.App()\n"
    (tmp_path / "month.py").write_text(head + blocks[0] + blocks[3])
    page, client = load(*blocks), cluster.deploy(tmp_path / "month.py", "month")

    page.close(client, "2027-01")
    assert capsys.readouterr().out.endswith("100 %\n")

    def show(view: dict[str, int]) -> None:
        if view == {"bob": 2}:
            raise InterruptedError
        cluster.ask(
            "table",
            *(["delete", "month/balances", "ada"] if "bob" in view else ["put", "month/balances", "bob", 2]),
        )

    cluster.ask("table", "put", "month/balances", "ada", 1)
    with pytest.raises(InterruptedError):
        page.watch(client, show)

    # The warehouse crashes after each event. A row that came twice would break its primary key.
    def first_event(*arguments: Any, **options: Any) -> Any:
        return [next(event for event in client.changes(*arguments, **options) if event.changes)]

    with run_server() as address:
        for number in range(3):
            cluster.ask("table", "put", "month/charges", f"c{number}", '{"customer": "ada", "credits": 2}')
            with psycopg.connect(address) as db:
                page.ship(types.SimpleNamespace(changes=first_event), db)
        assert query(address, "select id from charges order by id") == ["c0", "c1", "c2"]
