"""Keeps the packed dependencies of the latest bundles, in the user's cache. Trouble there costs only time."""

import contextlib
import hashlib
import os
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path

# Each entry has up to 256 MiB, and a few projects are deployed in turn.
ENTRIES_MAX = 8
# A requirement without a version gets its new releases after this time.
AGE_MAX_S = 7 * 24 * 3600


def kept(key: Iterable[str | bytes], make: Callable[[], bytes]) -> bytes:
    """What `make` has returned for an equal key, or returns now."""
    digest = hashlib.sha256()
    for part in key:
        digest.update(hashlib.sha256(part if isinstance(part, bytes) else os.fsencode(part)).digest())
    home = os.environ.get("XDG_CACHE_HOME", "")
    folder = Path(home if os.path.isabs(home) else os.path.expanduser("~/.cache"), "halfmoon", "bundles")
    entry = folder / digest.hexdigest()

    with contextlib.suppress(OSError):
        if time.time() - entry.stat().st_mtime < AGE_MAX_S:
            return _checked(entry.read_bytes())

    content = make()
    with contextlib.suppress(OSError):
        # Private packages may be among the dependencies.
        folder.mkdir(0o700, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=folder, delete=False) as file:
            file.write(hashlib.sha256(content).digest() + content)
        os.replace(file.name, entry)
        for old in sorted(folder.iterdir(), key=os.path.getmtime)[:-ENTRIES_MAX]:
            old.unlink()
    return content


def _checked(entry: bytes) -> bytes:
    """An entry begins with its checksum, because a crash may leave a part of it."""
    if hashlib.sha256(entry[32:]).digest() != entry[:32]:
        raise OSError("the entry is damaged")
    return entry[32:]
