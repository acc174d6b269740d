"""Values as bytes."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, Generic, Literal, NamedTuple, NewType, NotRequired, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest

import halfmoon as hm
from halfmoon._codec import Unfit, codec_of, kinds_read_by

T = TypeVar("T")
UserId = NewType("UserId", int)


class Colour(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: float


class Options(TypedDict):
    size: int
    note: NotRequired[str]


class Model(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True)
    at: datetime
    count: int = pydantic.Field(gt=0, alias="Count")


@dataclass
class Tree:
    value: Model | None
    children: list[Tree] = field(default_factory=list)


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class Days(Page[date], Generic[T]):
    note: T


@dataclass
class Charge:
    cents: int


@dataclass
class Refund:
    cents: int
    reason: str


@dataclass
class Fee(Charge):
    pass


@dataclass
class Euros:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


class Account(pydantic.BaseModel):
    paid_cents: int = pydantic.Field(default=0, serialization_alias="paidCents")
    hidden: int = pydantic.Field(default=0, exclude=True)
    token: pydantic.SecretStr | None = None


MEETING = datetime(2027, 3, 24, 9, tzinfo=ZoneInfo("Europe/Berlin"))
MODEL = Model(at=datetime(2027, 1, 2, tzinfo=UTC), Count=1)


@pytest.mark.parametrize(
    ("hint", "value", "encoded"),
    [
        (bytes, b"\xff", b"\xff"),
        (None, None, b"null"),
        (str, "é\ud800", '"é\\ud800"'.encode()),
        (dict[UserId, Colour], {1: Colour.RED}, b'{"1":"red"}'),
        (frozenset[str], frozenset("cab"), b'["a","b","c"]'),
        (tuple[date, Decimal], (date(2027, 1, 2), Decimal("0.10")), b'["2027-01-02","0.10"]'),
        (tuple[Point, ...], (Point(1, 2.0),), b"[[1,2.0]]"),
        (UUID | Literal["none"], "none", b'"none"'),
        (Options, {"size": 1}, b'{"size":1}'),
        (datetime, MEETING, b'"2027-03-24T09:00:00+01:00[Europe/Berlin]"'),
        (dict[date, timedelta], {date(2027, 1, 2): timedelta(1, 90.5)}, b'{"2027-01-02":"P1DT1M30.5S"}'),
        (Days[Path], Days([date(2027, 1, 2)], Path("a/b")), b'{"items":["2027-01-02"],"note":"a/b"}'),
        (Charge | Refund, Refund(9, "broken"), b'{"cents":9,"reason":"broken"}'),
        (Account, Account(paid_cents=9, token=pydantic.SecretStr("t")), b'{"paidCents":9,"token":"t"}'),
        (
            Tree,
            Tree(None, [Tree(MODEL)]),
            b'{"value":null,"children":[{"value":{"at":"2027-01-02T00:00:00Z","Count":1},"children":[]}]}',
        ),
    ],
)
def test_a_value_is_plain_json_and_comes_back_with_its_type(
    hint: object, value: object, encoded: bytes
) -> None:
    codec = codec_of(hint, "it")
    assert codec.encode(value) == encoded
    assert codec.decode(encoded) == value
    assert type(codec.decode(encoded)) is type(value)


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (int, "7", 'expected int, got "7"'),
        (float, 2**53 + 1, "expected a finite float"),
        (date, MEETING, "expected date, got a datetime"),
        (set[int], [1, 1], "repeated"),
        (Tree, Tree(None, [Tree(5)]), r"children\[0\].value: expected Model, got 5"),  # type: ignore[arg-type]
        (Options, {"size": 1, "more": 2}, "more: Options has no such field"),
        (Charge, {"cents": 1, "reason": ""}, "reason: it would be lost"),
        (Charge, Fee(1), "this Fee would be read back as Charge"),
        (Charge | Fee, Fee(1), "another type of its union"),
        (list[Euros], [Euros(1)], r"\[0\].cents: it would be read back as another value"),
        (Account, Account(hidden=1), "hidden: it would be read back as another value"),
        (pydantic.PositiveInt, -5, "greater than 0"),
        (dict, {1: 1}, "1: expected str, got 1"),
        (Any, {"counts": {1: 1, "1": 2}}, "counts: two keys are the same text"),
        (Any, {"answers": [object()]}, r"answers\[0\]: a value of the type object"),
    ],
    ids=range(15),
)
def test_y12_a_value_that_would_not_come_back_is_refused_with_its_place(
    hint: object, value: object, message: str
) -> None:
    with pytest.raises(Unfit, match=f"^it cannot be written: .*{message}"):
        codec_of(hint, "it", "table").encode(value)


@pytest.mark.parametrize(
    ("hint", "value", "encoded"),
    [
        (list[float], (1, 2.5), b"[1,2.5]"),
        (int, Decimal(2640), b"2640"),
        (Charge | None, {"cents": 1}, b'{"cents":1}'),
        (dict, Charge(1), b'{"cents":1}'),
        (dict[str, str], {"on": date(2027, 1, 2)}, b'{"on":"2027-01-02"}'),
        (Colour, "red", b'"red"'),
        (Any, {1: MEETING}, b'{"1":"2027-03-24T09:00:00+01:00"}'),
    ],
)
def test_a_value_of_another_class_is_taken_if_nothing_is_lost(
    hint: object, value: object, encoded: bytes
) -> None:
    assert codec_of(hint, "it").encode(value) == encoded


def test_no_result_reveals_a_secret() -> None:
    account = Account(token=pydantic.SecretStr("t0ken"))
    assert b"t0ken" in codec_of(Any, "it", "input").encode(account)
    assert b"t0ken" not in codec_of(Any, "it", "result").encode(account)
    with pytest.raises(Unfit, match="token: a result goes to any client"):
        codec_of(Account, "it", "result").encode(account)


def test_a_table_reads_a_text_without_quotes_and_a_value_from_before_its_constraint() -> None:
    assert codec_of(str, "it", "table").decode(b"paid") == "paid"
    assert codec_of(pydantic.PositiveInt, "it", "table").decode(b"-5") == -5
    with pytest.raises(hm.Invalid, match="no JSON"):
        codec_of(str, "it", "table").decode(b'{"paid": ')


@pytest.mark.parametrize(
    "text", ["10115", "01067", "1.50", "1e5", " 7", "true", "null", "", "[draft] 2", '"A" b']
)
def test_a_table_of_texts_reads_a_text_that_looks_like_json(text: str) -> None:
    assert codec_of(str, "it", "table").decode(text.encode()) == text


def test_a_table_prefers_json_and_takes_no_structure_for_a_text() -> None:
    optional = codec_of(str | None, "it", "table")
    assert [optional.decode(it) for it in (b"null", b"7", b"paid", b'"7"')] == [None, "7", "paid", "7"]
    assert codec_of(int | str, "it", "table").decode(b"7") == 7
    for hint, data in [(str, b'{"a": 1}'), (str, b"[1]"), (int, b"true"), (Any, b"paid")]:
        with pytest.raises(hm.Invalid):
            codec_of(hint, "it", "table").decode(data)
    with pytest.raises(hm.Invalid):
        codec_of(str, "it", "input").decode(b"7")


def test_a_byte_order_mark_and_unknown_fields_are_skipped() -> None:
    assert codec_of(Tree, "it").decode(b'\xef\xbb\xbf{"value": null, "more": 1}\r\n') == Tree(None)


@pytest.mark.parametrize(
    ("hint", "data", "message"),
    [
        (int, b"true", "expected int, got true"),
        (int, b"", "expected int, got null"),
        (float, b"NaN", "NaN is not JSON"),
        (str, b'"\xff"', "utf-8"),
        (Decimal, b'"much"', "not valid"),
        (pydantic.PositiveInt, b"-5", "greater than 0"),
        (object, b"[" * 100_000, "recursion"),
        (Tree, b'{"value": null, "children": [{}]}', r"children\[0\]: the field value is missing"),
        (Model, b'{"at": "2027-01-02T00:00:00Z", "Count": 0}', "greater than 0"),
    ],
    ids=range(9),
)
def test_wrong_bytes_are_invalid(hint: object, data: bytes, message: str) -> None:
    with pytest.raises(hm.Invalid, match=message):
        codec_of(hint, "it").decode(data)


@dataclass
class Priced:
    count: int
    cents: int = field(init=False)

    def __post_init__(self) -> None:
        self.cents = self.count * 900


def test_an_input_cannot_set_a_computed_field() -> None:
    class Cart(pydantic.BaseModel):
        item: Priced

    cheap = b'{"count": 3, "cents": 1}'
    assert codec_of(list[Priced | None], "it", "input").decode(b"[%s]" % cheap)[0].cents == 2700
    assert codec_of(Cart, "it", "input").decode(b'{"item": %s}' % cheap).item.cents == 2700

    # A function may have changed the field of a stored value. Its callee would not see that.
    discounted = codec_of(Priced, "it", "table").decode(cheap)
    assert discounted.cents == 1
    with pytest.raises(Unfit, match="cents"):
        codec_of(Priced, "it", "input").encode(discounted)


SAMPLES = {
    "string": [b'"a"', b'"7"'],
    "text": [b"a", b"[a", b" "],
    "integer": [b"7"],
    "number": [b"7.0", b"7e0"],
    "boolean": [b"true"],
    "array": [b"[]", b"[7]"],
    "object": [b"{}", b'{"a":7}'],
    "null": [b"null"],
    "empty": [b""],
}


@dataclass
class Plain:
    a: int = 0


@pytest.mark.parametrize(
    "hint", [None, bool, int, float, str, int | None, str | list[int], set[int], dict[str, Any], Plain]
)
def test_a_table_declares_exactly_the_kinds_of_values_that_it_reads(hint: object) -> None:
    def reads(data: bytes) -> bool:
        try:
            codec_of(hint, "it", "table").decode(data)
        except hm.Invalid:
            return False
        return True

    assert kinds_read_by(hint) == {kind for kind, samples in SAMPLES.items() if any(map(reads, samples))}


@pytest.mark.parametrize("hint", [bytes, Any, int | Any, Decimal, Literal["a"], pydantic.RootModel[int]])
def test_a_table_of_any_other_type_declares_no_kinds(hint: object) -> None:
    assert kinds_read_by(hint) is None
