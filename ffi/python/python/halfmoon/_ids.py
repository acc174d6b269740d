"""The id that engines give to the call with an idempotency key."""

import struct

from blake3 import blake3


def id_of(function: str, key: bytes) -> str:
    """`function` is NAMESPACE.NAME."""
    parts = b"".join(struct.pack("<Q", len(part)) + part for part in (function.encode(), key))
    return blake3(parts, derive_key_context="halfmoon root").digest(16)[::-1].hex()
