"""The records of side effects. The first byte of a record says what follows, as in a SQL step."""

import functools
import inspect
import types
import typing
from collections.abc import Callable
from typing import Any

from halfmoon._codec import Codec, codec_of
from halfmoon._errors import Fail

VALUE = b"+"
BYTES = b"#"
FAILURE = b"-"
# The most functions whose codecs are kept. A program has a few side effects in each function.
CODECS_MAX = 1024


class Effect:
    """The name of a side effect, and the encoding of its result. Both follow from its function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        while isinstance(function, functools.partial):
            function = function.func
        self.name: str = getattr(function, "__qualname__", type(function).__qualname__)
        self._codec = _codec(_result_type(function), self.name)

    def encode(self, result: object) -> bytes:
        return BYTES + result if isinstance(result, bytes) else VALUE + self._codec.encode(result)

    @staticmethod
    def encode_failure(failure: Fail) -> bytes:
        return FAILURE + str(failure).encode(errors="backslashreplace")

    def decode(self, record: bytes) -> Any:
        kind, rest = record[:1], record[1:]
        if kind == FAILURE:
            raise Fail(rest.decode())
        return rest if kind == BYTES else self._codec.decode(rest)


def _result_type(function: Callable[..., Any]) -> object:
    if isinstance(function, type):
        return function

    hint = getattr(function, "__annotations__", {}).get("return", Any)
    if hint is None or isinstance(hint, type):
        return hint

    # Only this hint is resolved. Those of the parameters may name types that were never imported.
    holder = types.SimpleNamespace(__annotations__={"result": hint})
    names = getattr(inspect.unwrap(function), "__globals__", {})
    return typing.get_type_hints(holder, names)["result"]


@functools.lru_cache(CODECS_MAX)
def _codec(hint: object, name: str) -> Codec[Any]:
    return codec_of(hint, f"the result of {name}")
