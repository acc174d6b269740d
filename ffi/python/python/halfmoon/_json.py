"""JSON without a type hint, and the error that names a place in a value."""

import dataclasses
import enum
import json
import re
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Any, NoReturn
from uuid import UUID

from halfmoon._times import write_duration

# Turns a value into what `json` can write, or parsed JSON into a value.
Convert = Callable[[Any], Any]

# `str` writes a value of these classes, and the class reads it.
TEXTS = (UUID, Decimal, PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network)
# The most characters of a value that an error shows.
SHOWN_MAX = 60
# A name that `json` may have made of a key which was no text.
MADE_NAME = re.compile(r'"(?:[-0-9][-+.e0-9]*|true|false|null)":')
SURROGATE_PAIR = re.compile("[\ud800-\udbff][\udc00-\udfff]")


class Mismatch(ValueError):
    """A part of a value does not fit its type. `path` leads to it."""

    path = ""

    def within(self, place: object) -> "Mismatch":
        self.path = (f"[{place}]" if type(place) is int else f".{place}") + self.path
        return self

    def __str__(self) -> str:
        return f"{self.path.lstrip('.')}: {self.args[0]}" if self.path else str(self.args[0])


def expected(what: str, value: object) -> Mismatch:
    """An error shows JSON, or the name of a class. `repr` might show a secret."""
    is_json = value is None or type(value) in (bool, int, float, str, list, dict)
    try:
        shown = text_of(value)[:SHOWN_MAX] if is_json else f"a {type(value).__qualname__}"
    except (TypeError, ValueError):
        shown = repr(value) if type(value) is float else f"a {type(value).__qualname__}"
    return Mismatch(f"expected {what}, got {shown}")


def plain(value: Any) -> object:
    """Turns a value that `json` does not know into one that it does."""
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return write_duration(value)
    if isinstance(value, TEXTS):
        return str(value)
    if isinstance(value, set | frozenset):
        return sorted(value, key=text_of)
    if isinstance(value, deque):
        return list(value)
    raise TypeError(f"a value of the type {type(value).__qualname__} cannot be written as JSON")


def formatter(default: Convert) -> Callable[[object], str]:
    # A value that contains itself ends in a `RecursionError`.
    return json.JSONEncoder(
        check_circular=False, default=default, separators=(",", ":"), ensure_ascii=False, allow_nan=False
    ).encode


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


text_of = formatter(plain)
parse = json.JSONDecoder(parse_constant=_refuse_constant).decode


def encode_json(value: object) -> bytes:
    # Half of a surrogate pair has no UTF-8, so it becomes an escape.
    return text_of(value).encode(errors="backslashreplace")


def as_json(value: object) -> Any:
    """A value as a reader without a type hint gets it."""
    try:
        return parse(text_of(value))
    except (TypeError, ValueError) as error:
        check_parts(value)
        raise Mismatch(str(error)) from None


def check_parts(value: Any) -> None:
    """Raises `Mismatch` at the first part that has no JSON, or that would be read as another one."""
    parts: Iterable[tuple[object, object]] = ()
    try:
        if isinstance(value, dict):
            names = parse(text_of(dict.fromkeys(value)))
            if len(names) < len(value):
                raise ValueError(
                    "two keys are the same text in JSON; give the keys a type, as in dict[int, str]"
                )
            parts = zip(names, value.values(), strict=True)
        elif isinstance(value, list | tuple):
            parts = enumerate(value)
        elif isinstance(value, str):
            if SURROGATE_PAIR.search(value):
                raise ValueError("JSON would join two surrogates of this text into one character")
        elif value is None or isinstance(value, int | float):
            text_of(value)
        else:
            check_parts(plain(value))
    except Mismatch:
        raise
    except (TypeError, ValueError) as error:
        raise Mismatch(str(error)) from None

    for place, part in parts:
        try:
            check_parts(part)
        except Mismatch as mismatch:
            raise mismatch.within(place) from None


def check_same(written: object, again: object) -> None:
    """Raises `Mismatch` at the first part of the JSON `written` that differs in `again`."""
    parts: Iterable[tuple[object, object, object]]
    if written == again:
        return
    if isinstance(written, Mapping) and isinstance(again, Mapping):
        parts = ((name, part, again.get(name, ...)) for name, part in written.items())
    elif isinstance(written, list) and isinstance(again, list) and len(written) == len(again):
        parts = zip(range(len(written)), written, again, strict=True)
    else:
        raise Mismatch("it would be lost" if again is ... else "it would be read back as another value")

    for place, part, other in parts:
        try:
            check_same(part, other)
        except Mismatch as mismatch:
            raise mismatch.within(place) from None
