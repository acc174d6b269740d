"""What a side effect is about: its plain arguments. A replay gets its result only for the same ones.

An argument without JSON, such as a client, is left out. So are secrets, which may change at any time.
An effect without plain arguments, such as a lambda, is about the constants that it has captured.
"""

import contextlib
import dataclasses
import dis
import enum
import functools
import hashlib
import inspect
import json
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime
from types import CodeType
from typing import Any

from halfmoon._json import TEXTS, plain

# The most functions whose captured names are kept. A program has a few side effects in each function.
CODES_MAX = 1024


def subject_of(
    effect: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any], secrets: Iterable[bytes]
) -> bytes | None:
    """Returns `None` if the effect has no plain argument, and may get its subject in another way."""
    while isinstance(effect, functools.partial):
        args, kwargs, effect = (*effect.args, *args), {**effect.keywords, **kwargs}, effect.func
    # The longest come first, because one secret may be a part of another.
    hidden = sorted(filter(None, secrets), key=len, reverse=True)

    def simple(value: Any) -> object:
        if isinstance(value, str | bytes):
            data = value.encode(errors="surrogatepass") if isinstance(value, str) else value
            for secret in hidden:
                data = data.replace(secret, b"")
            return hashlib.blake2b(data, digest_size=8).hexdigest()
        if value is None or isinstance(value, int | float):
            return value
        if isinstance(value, dict):
            return {str(simple(name)): simple(part) for name, part in value.items()}
        if isinstance(value, list | tuple):
            return [simple(part) for part in value]
        try:
            return simple(plain(value))
        except RecursionError:
            raise
        except Exception:
            return None

    try:
        parts = [simple(it) for it in args], {name: simple(it) for name, it in kwargs.items()}
        if any(it is not None for it in (*parts[0], *parts[1].values())):
            return json.dumps(parts, sort_keys=True).encode()
        if inspect.isfunction(effect) and (captured := [simple(it) for it in _captured(effect)]):
            return json.dumps(captured, sort_keys=True).encode()
    except (RecursionError, ValueError):
        return None
    is_whole = inspect.isfunction(effect) and not (
        args or kwargs or effect.__closure__ or effect.__defaults__
    )
    return b"" if is_whole else None


def _captured(effect: Callable[..., Any]) -> list[object]:
    """The constants in the closure and the defaults. An effect may change anything else, and a replay does
    not run it."""
    values = [*(effect.__defaults__ or ())]
    assigned = _assigned(effect.__code__)
    for name, cell in zip(effect.__code__.co_freevars, effect.__closure__ or (), strict=True):
        # A cell is empty until its variable gets a value.
        with contextlib.suppress(ValueError):
            values += [] if name in assigned else [cell.cell_contents]
    return [it for it in values if it is not None and _is_constant(it)]


@functools.lru_cache(CODES_MAX)
def _assigned(code: CodeType) -> frozenset[str]:
    return frozenset(it.argval for it in dis.get_instructions(code) if it.opname == "STORE_DEREF")


def _is_constant(value: Any) -> bool:
    if isinstance(value, tuple | frozenset):
        return all(map(_is_constant, value))
    if getattr(getattr(value, "__dataclass_params__", None), "frozen", False) and not isinstance(value, type):
        return all(_is_constant(getattr(value, it.name)) for it in dataclasses.fields(value))
    # A float or a moment may only serve to measure how long the effect takes.
    kinds = (str, bytes, int, enum.Enum, date, *TEXTS)
    return value is None or (isinstance(value, kinds) and not isinstance(value, datetime))
