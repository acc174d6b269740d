"""The records of side effects. The first byte of a record says what follows, as in a SQL step."""

import contextlib
import functools
import types
from collections.abc import Callable, Iterator
from typing import Any

from halfmoon import _hints
from halfmoon._codec import Codec, Unfit, codec_of
from halfmoon._errors import Fail, Invalid, Unreadable
from halfmoon._json import encode_json, parse

VALUE = b"+"
BYTES = b"#"
FAILURE = b"-"
# A failure with its class. A line with the names of classes comes before its JSON, so no earlier release of
# this package takes the record for a result.
OWN_FAILURE = b"!"
# The effect has happened, and its result could not be recorded. The reason follows.
LOST = b"?"
# The most functions whose codecs are kept. A program has a few side effects in each function.
CODECS_MAX = 1024


class Effect:
    """The name of a side effect, and the encoding of its result. Both follow from its function."""

    def __init__(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        self.call = (function, args, kwargs)
        while isinstance(function, functools.partial):
            function = function.func
        self.name: str = getattr(function, "__qualname__", type(function).__qualname__)
        self._function = function
        self._hint = function if isinstance(function, type) else _hints.hint_of(function, "return")
        self._codec = _codec(self._hint, f"the result of {self.name}")

    def encode(self, result: object) -> bytes:
        """Raises `Unfit` if the result cannot be recorded."""
        from halfmoon._native import VALUE_MAX_BYTES

        record = BYTES + result if isinstance(result, bytes) else VALUE + self._codec.encode(result)
        if len(record) > VALUE_MAX_BYTES:
            raise Unfit(f"the result of {self.name} has more than {VALUE_MAX_BYTES} bytes")
        return record

    def encode_anyhow(self, result: object) -> bytes:
        """Y13. The record of an effect that has happened, whatever it has returned."""
        try:
            return self.encode(result)
        except Exception as error:
            why = str(error)

        # If only the hint is wrong, a version with a better one can read the result.
        with contextlib.suppress(Exception):
            record = Effect(lambda: None).encode(result)
            try:
                self.decode(record)
            except Unreadable:
                return record
        return self.encode_loss(why)

    @staticmethod
    def encode_loss(why: str) -> bytes:
        return LOST + why.encode(errors="backslashreplace")

    @staticmethod
    def encode_failure(failure: Fail) -> bytes:
        from halfmoon._native import VALUE_MAX_BYTES

        kinds = [kind for kind in type(failure).__mro__ if issubclass(kind, Fail) and kind is not Fail]
        with contextlib.suppress(Exception):
            if kinds or failure._is_expected:
                record = OWN_FAILURE + _describe(failure, kinds or [Fail])
                if len(record) <= VALUE_MAX_BYTES:
                    return record
        return (FAILURE + str(failure).encode(errors="backslashreplace"))[:VALUE_MAX_BYTES]

    def decode(self, record: bytes) -> Any:
        """Raises the failure that a record has, or `Unreadable`."""
        kind, rest = record[:1], record[1:]
        if kind == FAILURE:
            raise Fail(rest.decode(errors="replace"))
        if kind == OWN_FAILURE:
            raise _rebuild(rest, self._function)
        if kind == LOST and self._hint in (None, types.NoneType):
            return None
        if kind == LOST:
            raise Unreadable(
                f"{rest.decode()}. The side effect has happened, and is not made again. To go on without its "
                "result, resume the call with a version in which the effect has the same name and `-> None`"
            )
        try:
            return rest if kind == BYTES else self._codec.decode(rest)
        except Invalid as error:
            raise Unreadable(f"{error}. The side effect has happened, and is not made again", rest) from None


def _codec(hint: Any, what: str) -> Codec[Any]:
    try:
        hash(hint)
    except TypeError:
        return codec_of(hint, what, "effect")
    return _kept_codec(hint, what)


@functools.lru_cache(CODECS_MAX)
def _kept_codec(hint: object, what: str) -> Codec[Any]:
    return codec_of(hint, what, "effect")


def _describe(failure: Fail, kinds: list[type[Fail]]) -> bytes:
    """Has the arguments and attributes that come back equal."""

    def kept(name: str, value: object) -> str | None:
        with contextlib.suppress(Exception):
            codec = _attribute_codec(type(failure), name)
            if codec.decode(data := codec.encode(value)) == value:
                return data.decode()
        return None

    attributes = {name: text for name, value in vars(failure).items() if (text := kept(name, value))}
    arguments = [*failure.args] if kept("", [*failure.args]) else [str(failure)]
    parts = {"text": str(failure), "arguments": arguments, "attributes": attributes}
    return " ".join(map(_name, kinds)).encode() + b"\n" + encode_json(parts)


def _rebuild(description: bytes, effect: Callable[..., Any]) -> Fail:
    """Makes a failure of the first of its classes that the program has. No code of that class runs."""
    names, _, text = description.decode().partition("\n")
    parts = parse(text)
    # Each call of a function defines its local classes anew, so those that the effect can see count.
    local = [it for it in _hints.enclosed(effect).values() if isinstance(it, type) and issubclass(it, Fail)]
    kinds: list[type] = [Fail, *_subclasses(Fail), *(base for it in local for base in it.__mro__)]
    known = {_name(kind): kind for kind in kinds}
    kind = next((known[name] for name in names.split() if name in known), None)
    if kind is None:
        return Fail(parts["text"], expected="_is_expected" in parts["attributes"])

    failure: Fail = Fail.__new__(kind, *parts["arguments"])
    for name, data in parts["attributes"].items():
        with contextlib.suppress(Invalid, TypeError):
            vars(failure)[name] = _attribute_codec(kind, name).decode(data.encode())
    with contextlib.suppress(Exception):
        if str(failure) == parts["text"]:
            return failure

    # The class makes its text of something that was not kept.
    members = {"__str__": lambda _: parts["text"], "__module__": __name__}
    with_text: Fail = Fail.__new__(type(kind.__name__, (kind,), members), *failure.args)
    vars(with_text).update(vars(failure))
    return with_text


def _attribute_codec(kind: type[Fail], name: str) -> Codec[Any]:
    """An attribute has the type that the class gives it, or that of the parameter with its name."""
    hint = _hints.hints_of_fields(kind).get(name) or _hints.hint_of(kind.__init__, name)
    return _codec(hint, f"{kind.__name__}.{name}")


def _name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _subclasses(kind: type[Fail]) -> Iterator[type[Fail]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
