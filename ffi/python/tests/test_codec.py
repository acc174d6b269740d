"""Values as bytes."""

import enum
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID

import pydantic
import pytest

import halfmoon as hm
from halfmoon._codec import codec_of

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
    children: list["Tree"] = field(default_factory=list)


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
        (object, b"[" * 100_000, "recursion"),
        (Tree, b'{"value": null, "children": [{}]}', r"children\[0\]: the field value is missing"),
        (Model, b'{"at": "2027-01-02T00:00:00Z", "Count": 0}', "greater than 0"),
    ],
    ids=range(8),
)
def test_wrong_bytes_are_invalid(hint: object, data: bytes, message: str) -> None:
    with pytest.raises(hm.Invalid, match=message):
        codec_of(hint, "it").decode(data)
