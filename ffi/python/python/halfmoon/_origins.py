"""Remembers where a function has read each part of a value.

A write keeps the fields that its type does not know. Two elements of a list may look alike, but they
are two objects of Python. So the parts of a value that is written tell which stored ones they are.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from halfmoon import _models

# The names of fields and the indexes of elements that lead to a part.
Path = tuple[object, ...]
# The path of a part that is written, and the table, the key and the path at which it was read.
Origin = tuple[list[str], str, bytes, list[str]]

# The most bytes of JSON whose parts an attempt keeps. The Rust SDK remembers as many.
KEPT_MAX_BYTES = 32 << 20
SCALARS = frozenset({str, int, float, bool, type(None)})


class Origins:
    def __init__(self) -> None:
        # By table and key: the length of the last value that was read, and its parts. These are kept alive,
        # so no other object gets their ids.
        self._read: dict[tuple[str, bytes], tuple[int, list[tuple[object, Path]]]] = {}
        self._bytes = 0
        self._by_id: dict[int, tuple[str, bytes, Path]] = {}

    def __bool__(self) -> bool:
        return self._bytes > 0

    def note(self, table: str, key: bytes, value: object, length: int) -> None:
        """Notes a value that was just read, and has this many bytes as JSON. `None` has no parts."""
        earlier, parts = self._read.pop((table, key), (0, []))
        self._bytes -= earlier
        for part, _ in parts:
            self._by_id.pop(id(part), None)
        if value is None:
            return

        if self._bytes + length > KEPT_MAX_BYTES:
            self._read, self._bytes, self._by_id = {}, 0, {}
        parts = list(_parts_of(value))
        self._read[table, key], self._bytes = (length, parts), self._bytes + length
        self._by_id.update((id(part), (table, key, path)) for part, path in parts)

    def of(self, value: object) -> list[Origin]:
        found = [(path, self._by_id.get(id(part))) for part, path in _parts_of(value)]
        return [([*map(str, path)], it[0], it[1], [*map(str, it[2])]) for path, it in found if it]


def _parts_of(value: object) -> Iterator[tuple[object, Path]]:
    """The parts that are objects in JSON. A list has none of its own, because it has no fields."""
    todo: list[tuple[Any, Path]] = [(value, ())]
    while todo:
        part, path = todo.pop()
        below: Iterable[tuple[object, object]]
        if isinstance(part, list | tuple | deque):
            below = enumerate(part)
        elif isinstance(part, dict):
            yield part, path
            # Any other key has another name in JSON.
            below = [it for it in part.items() if type(it[0]) in (str, int)]
        elif _models.is_root(part):
            todo.append((part.root, path))
            continue
        elif fields := _models.fields_of(part):
            yield part, path
            below = [(field.written, getattr(part, field.name, None)) for field in fields]
        else:
            continue
        todo += [(it, (*path, step)) for step, it in below if type(it) not in SCALARS]
