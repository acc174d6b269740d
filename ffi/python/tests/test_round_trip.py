"""Y12, for types and values that are drawn at random: a value comes back equal, or is refused.

`ROUND_TRIP_SECONDS=600 pytest tests/test_round_trip.py` goes on with further seeds for that long.
"""

import dataclasses
import enum
import itertools
import os
import random
import time as clock
import types
import typing
from collections import Counter, deque
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from pydantic import AliasChoices, AliasPath, Field
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from halfmoon._codec import Unfit, codec_of
from halfmoon._forms import Use

SEEDS = 400
T = TypeVar("T")
# The types are made while the test runs, so mypy has nothing to check of them.
Dynamic: Any = typing
JSON_TEXT: object = typing.cast("Any", pydantic.Json)()
ZONES = [None, UTC, timezone(timedelta(hours=-3.5)), ZoneInfo("Europe/Berlin"), ZoneInfo("America/Santiago")]
# An ordinary time, one that Berlin skips, and one that it has twice.
TIMES = [datetime(2027, 3, 24, 9, 0, 1, 500), datetime(2027, 3, 28, 2, 30), datetime(2027, 10, 31, 2, 30)]


class Plan(enum.StrEnum):
    FREE = "free"
    PAID = "1"


class Size(enum.Enum):
    SMALL = 1
    LARGE = "large"


@dataclasses.dataclass
class Page(Generic[T]):
    first: T
    rest: list[T]


@dataclasses.dataclass
class Drawn:
    hint: Any
    value: Callable[[], Any]
    # Whether the type has something that may keep a value from coming back.
    may_refuse: bool = False


class Draws(random.Random):
    is_input = False

    def key(self) -> Drawn:
        hint, values = self.choice(
            [
                (int, [0, 1, -7, 2**70]),
                (str, ["", "1", "free", "é\n😀", "2027-01-02", "null", "a[b]"]),
                (bool, [True, False]),
                (float, [0.1, -2.0, 1e300]),
                (UUID, [UUID(int=5), UUID(int=2**127)]),
                (date, [date(2027, 1, 2), date(1, 1, 1)]),
                (Plan, list(Plan)),
                (Literal["a", "free"], ["a", "free"]),
                (Decimal, [Decimal("0.10"), Decimal("-1E+3")]),
                (Path, [Path("a/b"), Path("/")]),
                (timedelta, [timedelta(), timedelta(3, 3661, 50), -timedelta(seconds=0.5)]),
            ]
        )
        return Drawn(hint, lambda: self.choice(typing.cast("list[object]", values)))

    def leaf(self) -> Drawn:
        def moment() -> datetime:
            return self.choice(TIMES).replace(tzinfo=self.choice(ZONES), fold=self.randrange(2))

        others = [
            Drawn(None, lambda: None),
            Drawn(datetime, moment),
            Drawn(time, lambda: time(9, 30, tzinfo=self.choice(ZONES[:3]))),
            Drawn(Size, lambda: self.choice(list(Size))),
            Drawn(Any, lambda: self.choice([None, 1, "a", [1.5, {"1": True}]])),
            Drawn(pydantic.PositiveInt, lambda: self.choice([1, 900])),
            Drawn(pydantic.SecretStr, lambda: pydantic.SecretStr(self.choice(["", "t0ken"]))),
            Drawn(pydantic.HttpUrl, lambda: pydantic.HttpUrl("https://example.com/a?b")),
            Drawn(float, lambda: self.choice([1.5, float("inf")]), may_refuse=True),
        ]
        return self.choice(others) if self.random() < 0.5 else self.key()

    def any(self, depth: int) -> Drawn:
        if depth == 0 or self.random() < 0.15:
            return self.leaf()
        parts = [self.any(depth - 1) for _ in range(self.randint(1, 3))]
        make = self.choice([self.container, self.union, self.record, self.dataclass, self.model, self.model])
        drawn = make(parts)
        drawn.may_refuse |= any(part.may_refuse for part in parts)
        return drawn

    def several(self, part: Drawn) -> list[Any]:
        return [part.value() for _ in range(self.randrange(3))]

    def container(self, parts: list[Drawn]) -> Drawn:
        item, key, of = parts[0], self.key(), types.GenericAlias
        return self.choice(
            [
                Drawn(of(list, item.hint), lambda: self.several(item)),
                Drawn(of(deque, item.hint), lambda: deque(self.several(item))),
                Drawn(of(tuple, (item.hint, ...)), lambda: tuple(self.several(item))),
                Drawn(of(tuple, tuple(it.hint for it in parts)), lambda: tuple(it.value() for it in parts)),
                Drawn(of(frozenset, key.hint), lambda: frozenset(self.several(key))),
                Drawn(
                    of(dict, (key.hint, item.hint)), lambda: {it: item.value() for it in self.several(key)}
                ),
                Drawn(Dynamic.Optional[item.hint], lambda: self.choice([None, item.value()])),
                Drawn(Dynamic.Annotated[item.hint, "a note"], item.value),
            ]
        )

    def union(self, parts: list[Drawn]) -> Drawn:
        hint = Dynamic.Union[tuple(part.hint for part in parts)]
        return Drawn(hint, lambda: self.choice(parts).value(), may_refuse=True)

    def record(self, parts: list[Drawn]) -> Drawn:
        hints = {f"field_{at}": part.hint for at, part in enumerate(parts)}
        page, typed_dict, named_tuple = typing.cast("tuple[Any, Any, Any]", (Page, TypedDict, NamedTuple))
        row = named_tuple("Row", list(hints.items()))
        options = typed_dict("Options", hints | {"note": Dynamic.NotRequired[str]})
        return self.choice(
            [
                Drawn(row, lambda: row(*(part.value() for part in parts))),
                Drawn(options, lambda: {name: it.value() for name, it in zip(hints, parts, strict=True)}),
                Drawn(page[parts[0].hint], lambda: Page(parts[0].value(), self.several(parts[0]))),
            ]
        )

    def dataclass(self, parts: list[Drawn]) -> Drawn:
        fields: list[Any] = [(f"field_{at}", part.hint) for at, part in enumerate(parts)]
        option = self.choice(["plain", "plain", "slots", "later", "changes", "subclass"])
        members = (
            {"__post_init__": lambda it: setattr(it, "count", it.count + 1)} if option == "changes" else {}
        )
        fields.append(("count", int, dataclasses.field(default=0, init=option != "later")))
        kind = dataclasses.make_dataclass("Data", fields, namespace=members, slots=option == "slots")
        made = type("Special", (kind,), {}) if option == "subclass" else kind

        def value() -> object:
            data = made(*(part.value() for part in parts))
            data.count = self.randrange(3)
            return data

        is_computed = option == "later" and self.is_input
        return Drawn(kind, value, may_refuse=option in ("changes", "subclass") or is_computed)

    def model(self, parts: list[Drawn]) -> Drawn:
        fields: dict[str, Any] = {}
        options = [self.field_option(f"f{at}") for at in range(len(parts) + 1)]
        for at, part in enumerate(parts):
            fields[f"field_{at}"] = (part.hint, Field(**options[at]))
        # A default hides a field that is lost.
        fields["paid_cents"] = (int, Field(0, **options[-1]))

        config: Any = {"extra": self.choice(["ignore", "forbid", "allow"]), "strict": self.random() < 0.2}
        config |= self.choice([{}, {}, {"alias_generator": to_camel}, {"populate_by_name": True}])
        members: dict[str, Any] = {"model_config": config}
        option = self.choice(["plain", "plain", "plain", "computed", "validator", "serializer", "json"])
        if option == "computed":
            members["euros"] = pydantic.computed_field(return_type=float)(lambda it: it.paid_cents / 100)
        elif option == "validator":
            members["double"] = pydantic.field_validator("paid_cents", check_fields=False)(lambda it: it * 2)
        elif option == "serializer":
            members["rounded"] = pydantic.field_serializer("paid_cents", check_fields=False)(
                staticmethod(lambda it: it // 2)
            )
        elif option == "json":
            fields["payload"] = (Annotated[list[int], JSON_TEXT], Field(default_factory=lambda: [1]))
        kind: Any = pydantic.create_model(
            "Model", __base__=type("Base", (pydantic.BaseModel,), members), **fields
        )

        def value() -> object:
            model = kind.model_construct()
            vars(model).update({f"field_{at}": part.value() for at, part in enumerate(parts)})
            vars(model)["paid_cents"] = self.choice([0, 901])
            return model

        # What pydantic does with the types within a model is its own matter. Its options are ours.
        is_simple = all(part.hint in (int, str, datetime, UUID, Plan, pydantic.SecretStr) for part in parts)
        is_lossy = option in ("validator", "serializer") or any("exclude" in it for it in options)
        return Drawn(kind, value, may_refuse=is_lossy or not is_simple)

    def field_option(self, alias: str) -> dict[str, Any]:
        options: list[dict[str, Any]] = [
            {"alias": alias},
            {"serialization_alias": alias},
            {"validation_alias": alias},
            {
                "validation_alias": AliasChoices(alias, f"other_{alias}"),
                "serialization_alias": f"out_{alias}",
            },
            {"validation_alias": AliasPath(alias, 1, "deep")},
            {"exclude": True},
        ]
        return self.choice(options) if self.random() < 0.4 else {}


def is_same(value: Any, back: Any) -> bool:
    """`==`, and also the same classes and zones."""
    if isinstance(value, pydantic.BaseModel) or dataclasses.is_dataclass(value):
        names = (
            [it.name for it in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else vars(value)
        )
        return type(value) is type(back) and all(
            is_same(getattr(value, it), getattr(back, it)) for it in names
        )
    if isinstance(value, datetime) and isinstance(back, datetime):
        zones = [
            (it.replace(tzinfo=None), it.utcoffset(), getattr(it.tzinfo, "key", "")) for it in (value, back)
        ]
        return zones[0] == zones[1]
    if isinstance(value, dict) and isinstance(back, dict):
        return value.keys() == back.keys() and all(is_same(value[name], back[name]) for name in value)
    if isinstance(value, list | tuple | deque) and isinstance(back, list | tuple | deque):
        is_same_kind = isinstance(value, tuple) == isinstance(back, tuple)
        return is_same_kind and len(value) == len(back) and all(map(is_same, value, back))
    return bool(value == back)


def test_y12_a_value_comes_back_equal_or_is_refused() -> None:
    end = clock.monotonic() + float(os.environ.get("ROUND_TRIP_SECONDS", 0))
    counts = Counter[str]()
    for seed in itertools.takewhile(lambda seed: seed < SEEDS or clock.monotonic() < end, itertools.count()):
        draws = Draws(seed)
        use: Use = draws.choice(["input", "table", "effect"])
        draws.is_input = use == "input"
        try:
            drawn = draws.any(draws.randint(1, 3))
        except pydantic.PydanticUserError:
            continue
        codec = codec_of(drawn.hint, "it", use)
        for _ in range(8):
            value = drawn.value()
            try:
                data = codec.encode(value)
            except Unfit as error:
                assert drawn.may_refuse, (seed, value, error)  # noqa: PT017
                counts["refused"] += 1
            else:
                assert is_same(value, back := codec.decode(data)), (seed, drawn.hint, value, data, back)
                counts["equal"] += 1

    print(counts)
    assert counts["equal"] > 2 * counts["refused"] > 0
