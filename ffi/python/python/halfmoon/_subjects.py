"""What a side effect is about: its plain arguments. Another version gets its result only for the same ones.

An argument without JSON, such as a client, is left out. So are secrets, which may change at any time.
"""

import functools
import hashlib
import inspect
import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from halfmoon._json import plain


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
    except (RecursionError, ValueError):
        return None
    is_whole = inspect.isfunction(effect) and not (
        args or kwargs or effect.__closure__ or effect.__defaults__
    )
    return b"" if is_whole else None
