"""The id that engines give to the call with an idempotency key.

It is a hash by BLAKE3, which Python does not have. This code takes one chunk, which fits any key.
"""

import struct
from collections.abc import Sequence

IV = (0x6A09E667, 0xBB67AE85, 0x3C6EF372, 0xA54FF53A, 0x510E527F, 0x9B05688C, 0x1F83D9AB, 0x5BE0CD19)
PERMUTATION = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
# A round mixes the columns of the state, and then its diagonals.
COLUMNS = ((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15))
DIAGONALS = ((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))
ROUNDS, BLOCK_BYTES, WORD = 7, 64, 0xFFFFFFFF
CHUNK_START, CHUNK_END, ROOT, DERIVE_KEY_CONTEXT, DERIVE_KEY_MATERIAL = 1, 2, 8, 32, 64


def id_of(function: str, key: bytes) -> str:
    """`function` is NAMESPACE.NAME."""
    parts = b"".join(struct.pack("<Q", len(part)) + part for part in (function.encode(), key))
    return "".join(f"{word:08x}" for word in reversed(_hash(_PURPOSE, parts, DERIVE_KEY_MATERIAL)[:4]))


def _hash(chain: Sequence[int], data: bytes, mode: int) -> Sequence[int]:
    for start in range(0, len(data), BLOCK_BYTES):
        is_last = start + BLOCK_BYTES >= len(data)
        flags = mode | (0 if start else CHUNK_START) | (CHUNK_END | ROOT if is_last else 0)
        chain = _compress(chain, data[start : start + BLOCK_BYTES], flags)
    return chain


def _compress(chain: Sequence[int], block: bytes, flags: int) -> Sequence[int]:
    state = [*chain, *IV[:4], 0, 0, len(block), flags]
    words = list(struct.unpack("<16I", block.ljust(BLOCK_BYTES, b"\0")))
    for _ in range(ROUNDS):
        for step, (a, b, c, d) in enumerate(COLUMNS + DIAGONALS):
            for word, first, second in ((words[2 * step], 16, 12), (words[2 * step + 1], 8, 7)):
                state[a] = (state[a] + state[b] + word) & WORD
                state[d] = _rotate_right(state[d] ^ state[a], first)
                state[c] = (state[c] + state[d]) & WORD
                state[b] = _rotate_right(state[b] ^ state[c], second)
        words = [words[index] for index in PERMUTATION]
    return [state[index] ^ state[index + 8] for index in range(8)]


def _rotate_right(word: int, bits: int) -> int:
    return (word >> bits | word << 32 - bits) & WORD


_PURPOSE = _hash(IV, b"halfmoon root", DERIVE_KEY_CONTEXT)
