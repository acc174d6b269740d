"""Values as bytes. The type chooses the encoding: `bytes` stay as they are, and all else is JSON."""

import contextlib
import dataclasses
import json
import types
import typing
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from halfmoon._errors import Invalid
from halfmoon._forms import MAPPINGS, SEQUENCES, SETS, Form, Forms, Use
from halfmoon._hints import is_typed_dict, is_union
from halfmoon._json import MADE_NAME, Mismatch, check_parts, check_same, formatter, parse, text_of
from halfmoon._models import is_of_pydantic, plain_with_secrets

T = TypeVar("T")

_text_with_secrets = formatter(plain_with_secrets)

# The kinds of values that a table of each simple type reads. A text needs no quotes there.
KINDS: dict[object, set[str]] = {
    types.NoneType: {"null", "empty"},
    bool: {"boolean"},
    int: {"integer"},
    float: {"integer", "number"},
    str: {"string", "text", "integer", "number", "boolean", "null", "empty"},
}


class Codec(NamedTuple, Generic[T]):
    # Raises `Unfit`.
    encode: Callable[[T], bytes]
    # Raises `Invalid`.
    decode: Callable[[bytes], T]


class Unfit(TypeError, ValueError):
    """A value would not be read back as it is. That is a mistake of the program, and so no `Fail`."""


def codec_of(hint: object, what: str, use: Use = "input") -> Codec[Any]:
    """The codec of a type. `what` names the values in errors. Raises `TypeError` if the type has none."""
    if hint is bytes or (typing.get_origin(hint) is typing.Annotated and typing.get_args(hint)[0] is bytes):
        return Codec(_encode_bytes, bytes)
    forms = Forms(use)
    try:
        form = forms.of(hint)
    except TypeError as error:
        raise TypeError(f"{what}: {error}") from None

    write, read, has_any, runs_code = form.write, form.read, forms.has_any, forms.runs_code
    takes_bare_text = use == "table" and not has_any
    format = text_of if use == "result" else _text_with_secrets

    def encode(value: object) -> bytes:
        try:
            data = write(value)
            try:
                text = format(data)
                encoded = text.encode()
            except (TypeError, ValueError):
                check_parts(data)
                # Half of a surrogate pair has no UTF-8, so it becomes an escape.
                text = format(data)
                encoded = text.encode(errors="backslashreplace")

            if has_any and MADE_NAME.search(text) and len(text_of(parse(text))) != len(text):
                check_parts(data)
            if runs_code:
                _check_by_reading(form, format, text)
            return encoded
        except (TypeError, ValueError, ArithmeticError, RecursionError) as error:
            raise Unfit(f"{what} cannot be written: {error}") from None

    def decode(data: bytes) -> Any:
        try:
            text = data.decode().removeprefix("\ufeff")
            if takes_bare_text:
                return _read_json_or_text(form, text)
            return read(parse(text) if data else None)
        except (ValueError, ArithmeticError, RecursionError) as error:
            raise Invalid(f"{what} is not valid: {error}") from None

    return Codec(encode, decode)


def kinds_read_by(hint: Any) -> set[str] | None:
    """The kinds of values that a table of a type may read, in the words of a manifest. `None`: any."""
    kind, arguments = typing.get_origin(hint) or hint or types.NoneType, typing.get_args(hint)
    if kind is typing.Annotated:
        return kinds_read_by(arguments[0])
    if is_union(hint):
        members = [kinds_read_by(argument) for argument in arguments]
        return None if None in members else {it for kinds in members for it in kinds or ()}
    if kind in SEQUENCES or kind in SETS:
        return {"array"}
    # The validators of a model may take anything.
    if not isinstance(kind, type) or hasattr(kind, "model_validate_json") or is_of_pydantic(kind):
        return None
    if kind in MAPPINGS or is_typed_dict(kind) or dataclasses.is_dataclass(kind):
        return {"object"}
    return KINDS.get(kind)


def is_structure(data: bytes) -> bool:
    """Whether bytes are an object or an array in JSON."""
    try:
        return isinstance(parse(data.decode("utf-8-sig")), dict | list)
    except (ValueError, RecursionError):
        return False


def _encode_bytes(value: bytes) -> bytes:
    return value if type(value) is bytes else bytes(memoryview(value))


def _check_by_reading(form: Form, format: Callable[[object], str], text: str) -> None:
    try:
        again = format(form.write(form.read(parse(text))))
    except Mismatch:
        raise
    except Exception as error:
        raise Mismatch(f"reading it back raises {error!r}") from None
    if again != text:
        check_same(parse(text), parse(again))


def _read_json_or_text(form: Form, text: str) -> Any:
    """A command or a file gives a text without quotes, which may look like a number, `true` or `null`.

    It counts as that text if the type does not take it as JSON. An object or an array may be from another
    version of the program, and so is no text.
    """
    is_plain = not text.lstrip().startswith(("{", "[", '"'))
    try:
        parsed = parse(text) if text else None
    except ValueError as error:
        is_cut_off = isinstance(error, json.JSONDecodeError) and error.pos >= len(text.rstrip())
        is_plain |= form.kind is str and not is_cut_off
        mistake: Exception = ValueError(f"it is no JSON: {error}")
    else:
        try:
            return form.read(parsed)
        except Mismatch as mismatch:
            mistake = mismatch

    if is_plain:
        with contextlib.suppress(Mismatch):
            return form.read(text)
    raise mistake
