"""Refuses a request that an engine would refuse by its size, with the error that the engine would give.

Such a request may never reach an engine. A proxy then answers, or the connection breaks, and the outcome
would be unknown.

Rust has the same limits. All clients run the `sizes` in its `misbehaving.json`.
"""

import re
from collections.abc import Sequence

from halfmoon._errors import ApiError

# The limits of engines. A client needs no native module, so it cannot take them from there.
INPUT_MAX_BYTES = 8 * 1024 * 1024
KEY_MAX_BYTES = 1024
IDEMPOTENCY_KEY_MAX_BYTES = 256
# The longest name with its namespace. An id is shorter.
NAME_MAX_BYTES = 2 * 64 + 1
HEAD_MAX_BYTES = 32 * 1024
# What HTTP/2 counts for each header besides its bytes. A proxy may speak that to the engine.
HEADER_EXTRA_BYTES = 32

# The string of a structured field (RFC 9651). Engines take that string for the key.
_QUOTED = re.compile(rb'"((?:[^"\\]|\\["\\])*)"\s*(;.*)?')


def check_input(what: str, body: bytes) -> None:
    """Checks the input of a call, or the value of a promise."""
    if len(body) > INPUT_MAX_BYTES:
        why = _too_long(what, len(body), INPUT_MAX_BYTES)
        raise ApiError(413, "too_large", f"{why}; write large data to a table and pass its key")


def check_key(what: str, key: bytes) -> None:
    """Checks the key of an object, or a prefix of one."""
    _at_most(what, len(key), KEY_MAX_BYTES)


def check_name(name: str) -> None:
    _at_most("the name or id", len(name.encode()), NAME_MAX_BYTES)


def check_head(lines: Sequence[bytes]) -> None:
    size = sum(len(line) + HEADER_EXTRA_BYTES for line in lines)
    _at_most("the head of the request", size, HEAD_MAX_BYTES)


def check_idempotency_key(key: str) -> None:
    sent = key.encode().strip()
    quoted = _QUOTED.fullmatch(sent)
    size = len(re.sub(rb"\\(.)", rb"\1", quoted[1]) if quoted else sent)
    if not 1 <= size <= IDEMPOTENCY_KEY_MAX_BYTES:
        why = f"the idempotency key has {size} bytes; 1 to {IDEMPOTENCY_KEY_MAX_BYTES} are allowed"
        raise ApiError(400, "bad_request", why)


def _at_most(what: str, size: int, limit: int) -> None:
    if size > limit:
        raise ApiError(400, "bad_request", _too_long(what, size, limit))


def _too_long(what: str, size: int, limit: int) -> str:
    return f"{what} has {size} bytes; at most {limit} are allowed"
