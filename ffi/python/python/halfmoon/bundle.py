"""Packs a file or a project into a bundle, which engines can run. `halfmoon deploy` does this by itself.

    python -m halfmoon.bundle shop.py shop.zip

Equal sources and dependencies give equal bytes, and so the same version.
"""

import argparse
import functools
import importlib.util
import io
import itertools
import json
import marshal
import operator
import os
import platform
import sys
import tempfile
import traceback
import warnings
import zipfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from halfmoon._dependencies import (
    Dependencies,
    Files,
    PackError,
    UvLock,
    build,
    libraries_of_sdk,
    metadata_of,
    name_of,
    sdk_version,
)
from halfmoon._kept import kept
from halfmoon._sources import Program, inputs_of, read_program

__all__ = ["PackError", "pack"]

# The limit of engines.
BUNDLE_MAX_BYTES = 256 * 2**20
# The variables that tell installers where packages come from.
OF_INSTALLERS = ("PIP_", "UV_", "POETRY_")

# The name, the content and the mode of a file.
Entry = tuple[str, bytes, int]

# The script that the engine runs. A process that `multiprocessing` starts imports it under another name.
MAIN = """\
if __name__ == "__main__":
    import os, site, sys

    bundle = os.path.dirname(__file__)
    sys.path[:] = [path for path in sys.path if os.path.realpath(path) != os.path.realpath(bundle)]
    site.addsitedir(os.path.join(bundle, "lib"))
    from halfmoon._main import main

    sys.path.insert(0, os.path.join(bundle, "app"))
    main(bundle, {entry!r})
"""


def pack(source: Path) -> bytes:
    """The bundle of a file, or of a directory with `pyproject.toml`. It is for this version of Python."""
    if importlib.util.find_spec("halfmoon._native") is None or sys.platform != "linux":
        raise PackError("a bundle needs the native module of the SDK, which is only for Linux")

    program = read_program(source)
    for note in program.notes:
        print(note, file=sys.stderr)

    with tempfile.TemporaryDirectory() as scratch:
        # The application is first, so its errors are, too.
        application = list(_application(program, Path(scratch)))
        libraries = _libraries(program.dependencies, Path(scratch))

    names = zipfile.ZipFile(io.BytesIO(libraries)).namelist()
    installed = {
        name_of(name[4:].partition("-")[0]) for name in names if name.endswith(".dist-info/METADATA")
    }
    if missing := [name for name in program.needs if name not in installed]:
        raise PackError(f"{source} needs {missing[0]}, which its requirements.txt does not install")
    return _zip(application, libraries)


def _zip(entries: Iterable[Entry], earlier: bytes = b"") -> bytes:
    """A zip with these entries, after those of an earlier one."""
    bundle = io.BytesIO(earlier)
    with zipfile.ZipFile(bundle, "a") as archive:
        for name, content, mode in entries:
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (0o100000 | mode) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
            if bundle.tell() > BUNDLE_MAX_BYTES:
                raise PackError(f"the bundle has more than {BUNDLE_MAX_BYTES >> 20} MiB, at {name}")
    return bundle.getvalue()


def _application(program: Program, scratch: Path) -> Iterator[Entry]:
    description = {
        "runtime": f"python3.{sys.version_info.minor}",
        "platform": f"linux-{platform.machine()}",
        "entry": "__main__.py",
    }
    yield "halfmoon.json", json.dumps(description).encode(), 0o644
    yield "__main__.py", MAIN.format(entry=program.entry).encode(), 0o644
    yield from _with_bytecode("app", program.files, is_strict=True)

    if program.release:
        yield from _metadata("app", *program.release)
    if program.package:
        built = build(program.package, scratch, prefers_uv=isinstance(program.dependencies, UvLock))
        more = {name: it for name, it in built.items() if name not in program.files and "/." not in name}
        yield from _with_bytecode("app", more, is_strict=False)


def _libraries(dependencies: Dependencies, scratch: Path) -> bytes:
    """A zip of the SDK and the dependencies. Installing, compiling and compressing these takes seconds."""
    folder = Path(__file__).parent
    sdk = {f"halfmoon/{it.name}": it for it in folder.iterdir() if it.suffix in (".py", ".so")}
    of_sdk = libraries_of_sdk()

    @functools.cache
    def installed() -> Files:
        files = dependencies.install(scratch)
        # The application may have chosen other versions.
        for name, own in of_sdk.items():
            files |= {} if f"{name}/__init__.py" in files else own
        return files | sdk

    def make() -> bytes:
        own = _metadata("lib", "halfmoon", sdk_version())
        return _zip(itertools.chain(own, _with_bytecode("lib", installed(), is_strict=False)))

    pins = dependencies.pins()
    variables = [f"{name}={it}" for name, it in sorted(os.environ.items()) if name.startswith(OF_INSTALLERS)]
    settings = [sys.version, sys.prefix, platform.platform(), *variables, *(pins or [])]
    files = sorted(
        (installed() if pins is None else functools.reduce(operator.or_, of_sdk.values(), sdk)).items()
    )
    contents = (f"{name} {path.stat().st_mode} ".encode() + path.read_bytes() for name, path in files)
    return kept(itertools.chain(settings, contents), make)


def _metadata(folder: str, name: str, version: str) -> list[Entry]:
    return [(f"{folder}/{file}", text.encode(), 0o644) for file, text in metadata_of(name, version).items()]


def _with_bytecode(folder: str, files: Files, *, is_strict: bool) -> Iterator[Entry]:
    """Workers cannot write bytecode, so each of them would compile all that it imports."""
    for name, path in sorted(files.items()):
        content = path.read_bytes()
        yield f"{folder}/{name}", content, 0o755 if path.stat().st_mode & 0o100 else 0o644
        if not name.endswith(".py"):
            continue

        try:
            bytecode = _compile(name, content)
        except (SyntaxError, ValueError) as error:
            # Packages have templates, and files for other versions of Python.
            if not is_strict:
                continue
            raise PackError(f"{name}:\n{''.join(traceback.format_exception_only(error))}".rstrip()) from None

        module = Path(folder, name)
        cached = module.parent / "__pycache__" / f"{module.stem}.{sys.implementation.cache_tag}.pyc"
        yield str(cached), bytecode, 0o644


def _compile(name: str, source: bytes) -> bytes:
    """A file of bytecode that is not checked against its source, as in PEP 552."""
    with warnings.catch_warnings(action="ignore"):
        code = compile(source, name, "exec", dont_inherit=True, optimize=0)
    head = importlib.util.MAGIC_NUMBER + (1).to_bytes(4, "little") + importlib.util.source_hash(source)
    try:
        # Later formats say which objects are shared, and that depends on what this process has done before.
        return head + marshal.dumps(code, 2)
    except ValueError:
        # From Python 3.14 on, a constant may be a slice, which needs a later format.
        return head + marshal.dumps(code)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m halfmoon.bundle", description="Packs a bundle.")
    parser.add_argument("source", type=Path, help="a file of Python, or a directory with pyproject.toml")
    parser.add_argument("bundle", help="the zip to write; - is the standard output")
    # `halfmoon dev` watches the paths that this file gets.
    parser.add_argument("--inputs", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()

    try:
        if arguments.inputs:
            arguments.inputs.write_bytes(b"\0".join(map(os.fsencode, inputs_of(arguments.source))))
        bundle = pack(arguments.source)
        with open(os.dup(1) if arguments.bundle == "-" else arguments.bundle, "wb") as output:
            output.write(bundle)
    except (PackError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
