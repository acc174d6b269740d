"""Finds the files of an application, and where its dependencies are named. No hidden file is among them."""

import ast
import os
import re
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# What is at the top of a project, and is not part of its application.
NOT_OF_APP = re.compile(r"tests?|build|dist|docs|target|node_modules|conftest\.py|setup\.py|test_.*\.py")
# The metadata of a script, as in PEP 723.
SCRIPT_METADATA = re.compile(r"^# /// script\s*$((?:\n#(?: .*)?$)+?)\n# ///\s*$", re.MULTILINE)
# The lock files that can be installed, the preferred one first.
LOCK_FILES = ("uv.lock", "requirements.txt")


class PackError(Exception):
    """Why a file or a project cannot be packed."""


@dataclass(frozen=True)
class Program:
    # `module`, or `module:variable`.
    entry: str
    # The files by their names in the bundle.
    files: dict[str, Path]
    # A lock file, or else the requirements that the program declares.
    dependencies: Path | list[str]


def read_program(source: Path) -> Program:
    program = _read_project(source) if source.is_dir() else _read_script(source)
    top = re.split("[.:]", program.entry)[0]
    if top in sys.stdlib_module_names or top == "halfmoon":
        raise PackError(f"the application has the name of the module {top}; rename it")
    return program


def _read_script(script: Path) -> Program:
    """A script comes with the modules and packages beside it that it imports."""
    if "." in script.stem or script.suffix != ".py":
        raise PackError(f"{script} cannot be imported: its name must end with .py, and have no other dot")

    files, unread = {script.name: script}, [script]
    while unread:
        for module in _imports(unread.pop()):
            package = script.parent / module
            found = _sources_in(package) if package.is_dir() else script.parent.glob(f"{module}.py")
            new = {name: it for name, it in _named(found, script.parent).items() if name not in files}
            files |= new
            unread += new.values()

    block = SCRIPT_METADATA.search(script.read_text("utf-8-sig", errors="replace"))
    metadata = _parse_toml("\n".join(line[2:] for line in block[1].splitlines()), script) if block else {}
    return Program(script.stem, files, _texts(metadata, "dependencies", script))


def _imports(path: Path) -> Iterator[str]:
    """The top-level names that a file imports. A syntax error is reported when the file is compiled."""
    content = path.read_bytes()
    try:
        tree = ast.parse(content)
    except (SyntaxError, ValueError):
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0]


def _read_project(project: Path) -> Program:
    description = project / "pyproject.toml"
    document = _parse_toml(description.read_text("utf-8-sig", errors="replace"), description)
    settings = document.get("tool", {}).get("halfmoon", {})
    if not isinstance(settings.get("app"), str):
        raise PackError(f'{description} must name the module of the app: [tool.halfmoon] app = "shop"')
    if unknown := settings.keys() - {"app", "include"}:
        raise PackError(f"{description}: [tool.halfmoon] has no key {min(unknown)}, only app and include")

    root = project / "src" if (project / "src").is_dir() else project
    files = _named(_sources_in(root), root)
    files = {name: it for name, it in files.items() if not NOT_OF_APP.fullmatch(name.partition("/")[0])}
    for pattern in _texts(settings, "include", description):
        is_inside = pattern and not pattern.startswith("/") and ".." not in pattern.split("/")
        found = _named((it for it in root.glob(pattern) if it.is_file()), root) if is_inside else {}
        if not found:
            raise PackError(f"{description}: {pattern!r} matches no file in {root} that is not hidden")
        files |= found

    lock = next((project / name for name in LOCK_FILES if (project / name).exists()), None)
    declared = _texts(document.get("project", {}), "dependencies", description)
    if lock is None and not all(is_own(requirement) for requirement in declared):
        raise PackError(f"{project} has dependencies, so it needs a lock file: {' or '.join(LOCK_FILES)}")
    return Program(settings["app"], files, lock or [])


def is_own(requirement: str) -> bool:
    """Whether a requirement is the SDK or the command. A bundle gets the SDK that packs it."""
    return re.match(r"\s*halfmoon([-_]cli)?(?![\w.-])", requirement, re.IGNORECASE) is not None


def _sources_in(directory: Path) -> Iterator[Path]:
    for parent, folders, names in os.walk(directory):
        is_environment = "pyvenv.cfg" in names or "conda-meta" in folders
        folders[:] = [] if is_environment else [it for it in folders if not it.startswith(".")]
        yield from (Path(parent, name) for name in names if name.endswith(".py") and not is_environment)


def _named(paths: Iterator[Path], root: Path) -> dict[str, Path]:
    """Gives files their names in the bundle. A link could lead to a file that must not be packed."""
    files = {}
    for path in paths:
        name = path.relative_to(root)
        if any(part.startswith(".") for part in name.parts):
            continue
        if path.resolve() != root.resolve() / name:
            raise PackError(f"{path} is a link, or behind one; a bundle takes only regular files")
        files[str(name)] = path
    return files


def _parse_toml(text: str, file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise PackError(f"{file}: {error}") from None


def _texts(table: dict[str, Any], key: str, file: Path) -> list[str]:
    texts = table.get(key, [])
    if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
        raise PackError(f"{file}: {key} must be a list of texts")
    return texts
