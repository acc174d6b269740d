"""Values as bytes. The type chooses the encoding: `bytes` stay as they are, and all else is JSON."""

import dataclasses
import enum
import functools
import json
import types
import typing
from collections import abc
from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any, Generic, NamedTuple, NoReturn, TypeVar
from uuid import UUID

from halfmoon._errors import Invalid

T = TypeVar("T")

# Makes a value of one type from parsed JSON.
Builder = Callable[[Any], Any]

# The types that are a text in JSON.
FROM_TEXT: dict[object, Callable[[str], object]] = {
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    time: time.fromisoformat,
    UUID: UUID,
    Decimal: Decimal,
}
COLLECTIONS = {list: list, abc.Sequence: list, set: set, frozenset: frozenset}
# The most characters of a value that an error shows.
SHOWN_MAX = 60


class Codec(NamedTuple, Generic[T]):
    encode: Callable[[T], bytes]
    # Raises `Invalid`.
    decode: Callable[[bytes], T]


class Mismatch(ValueError):
    """A part of a value has the wrong type. `path` leads to it."""

    path = ""

    def __str__(self) -> str:
        return f"{self.path.lstrip('.')}: {self.args[0]}" if self.path else str(self.args[0])


def codec_of(hint: object, what: str) -> Codec[Any]:
    """The codec of a type. `what` names the values in errors. Raises `TypeError` if the type has none."""
    if hint is bytes:
        return Codec(_encode_bytes, bytes)
    try:
        build = _builder(hint, {})
    except TypeError as error:
        raise TypeError(f"{what}: {error}") from None

    def decode(data: bytes) -> Any:
        try:
            return build(_parse(data.decode("utf-8-sig")) if data else None)
        except (ValueError, ArithmeticError, RecursionError) as error:
            raise Invalid(f"{what} is not valid: {error}") from None

    return Codec(encode_json, decode)


def encode_json(value: object) -> bytes:
    # Half of a surrogate pair has no UTF-8, so it becomes an escape.
    return _format(value).encode(errors="backslashreplace")


def _encode_bytes(value: bytes) -> bytes:
    return value if type(value) is bytes else bytes(memoryview(value))


def _plain(value: Any) -> object:
    """Turns a value that `json` does not know into one that it does."""
    if hasattr(value, "model_dump"):
        return value.model_dump(mode="json", by_alias=True)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | Decimal):
        return str(value)
    if isinstance(value, set | frozenset):
        return sorted(value, key=_format)
    raise TypeError(f"a value of the type {type(value).__qualname__} cannot be written as JSON")


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_format = json.JSONEncoder(default=_plain, separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode
_parse = json.JSONDecoder(parse_constant=_refuse_constant).decode


def _builder(hint: Any, known: dict[object, Builder]) -> Builder:
    """`known` has the builders of the classes so far, so that a class can contain itself."""
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    of = functools.partial(_builder, known=known)

    if hint is Any or hint is object:
        return lambda value: value
    if hint is None or hint in (types.NoneType, bool, int, str):
        return functools.partial(_exactly, hint or types.NoneType)
    if hint is float:
        return lambda value: float(value) if type(value) is int else _exactly(float, value)
    if origin is typing.Annotated:
        return of(arguments[0])
    if isinstance(hint, typing.NewType):
        return of(hint.__supertype__)
    if origin is typing.Literal:
        return functools.partial(_one_of, arguments)
    if origin in (typing.Union, types.UnionType):
        return functools.partial(_first_that_fits, [of(argument) for argument in arguments])
    if origin in FROM_TEXT:
        return lambda value: FROM_TEXT[origin](_exactly(str, value))
    if origin is tuple and arguments and arguments[-1] is not ...:
        return functools.partial(_build_tuple, [of(argument) for argument in arguments])
    if origin is tuple or origin in COLLECTIONS:
        item, collect = of(arguments[0] if arguments else Any), COLLECTIONS.get(origin, tuple)
        return lambda value: collect(_part(item, it, at) for at, it in enumerate(_exactly(list, value)))
    if origin in (dict, abc.Mapping):
        key, value = arguments or (str, Any)
        return _dict_builder(key, of(value))

    if hint not in known:
        known[hint] = lambda value: known[hint](value)
        known[hint] = _named_builder(hint, known)
    return known[hint]


def _named_builder(hint: Any, known: dict[object, Builder]) -> Builder:
    """The builder of a class, or of an alias from the statement `type`."""
    if type(hint).__name__ == "TypeAliasType":
        return _builder(hint.__value__, known)
    if hasattr(hint, "model_validate_json"):
        return lambda value: hint.model_validate_json(encode_json(value))
    if isinstance(hint, enum.EnumType):
        return hint

    if isinstance(hint, type) and dataclasses.is_dataclass(hint):
        fields = [field for field in dataclasses.fields(hint) if field.init]
        names = [field.name for field in fields]
        required = [it.name for it in fields if it.default is it.default_factory is dataclasses.MISSING]
    elif typing.is_typeddict(hint):
        names = list(hint.__annotations__)
        required = sorted(hint.__required_keys__)
    elif hasattr(hint, "_fields"):
        hints = typing.get_type_hints(hint)
        items = [_builder(hints.get(name, Any), known) for name in hint._fields]
        return lambda value: hint(*_build_tuple(items, value))
    else:
        raise TypeError(f"{hint!r} has no form in JSON; use a dataclass, a pydantic model, or bytes alone")

    hints = typing.get_type_hints(hint)
    builders = {name: _builder(hints[name], known) for name in names}
    return functools.partial(_build_object, hint, builders, required)


def _dict_builder(key: Any, build: Builder) -> Builder:
    key = getattr(key, "__supertype__", key)
    if key not in (str, int):
        raise TypeError(f"the keys of a dict are str or int in JSON, not {key!r}")
    return lambda value: {key(name): _part(build, it, name) for name, it in _exactly(dict, value).items()}


def _part(build: Builder, value: object, place: int | str) -> Any:
    try:
        return build(value)
    except Mismatch as mismatch:
        mismatch.path = (f"[{place}]" if isinstance(place, int) else f".{place}") + mismatch.path
        raise


def _exactly(kind: type[T], value: object) -> T:
    if type(value) is not kind:
        name = "None" if kind is types.NoneType else kind.__name__
        raise Mismatch(f"expected {name}, got {_format(value)[:SHOWN_MAX]}")
    return value


def _one_of(choices: tuple[object, ...], value: object) -> object:
    for choice in choices:
        if _format(choice) == _format(value):
            return choice
    raise Mismatch(f"expected one of {_format(choices)}, got {_format(value)[:SHOWN_MAX]}")


def _first_that_fits(builders: list[Builder], value: object) -> object:
    errors = []
    for build in builders:
        try:
            return build(value)
        except ValueError as error:
            errors.append(str(error))
    raise Mismatch("; or ".join(errors))


def _build_tuple(builders: list[Builder], value: object) -> tuple[object, ...]:
    items = _exactly(list, value)
    if len(items) != len(builders):
        raise Mismatch(f"expected {len(builders)} items, got {len(items)}")
    return tuple(_part(build, items[at], at) for at, build in enumerate(builders))


def _build_object(make: Any, builders: dict[str, Builder], required: list[str], value: object) -> object:
    members = _exactly(dict, value)
    for name in required:
        if name not in members:
            raise Mismatch(f"the field {name} is missing")
    present = (name for name in builders if name in members)
    return make(**{name: _part(builders[name], members[name], name) for name in present})
