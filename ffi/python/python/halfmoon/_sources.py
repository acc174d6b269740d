"""Finds the files of an application, and where its dependencies are named. No hidden file is among them."""

import ast
import contextlib
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from halfmoon._dependencies import (
    OWN,
    Dependencies,
    Files,
    PackError,
    PoetryLock,
    Requirements,
    UvLock,
    UvScript,
    name_of,
)
from halfmoon._settings import read_text

# What is at the top of a project, and is not part of its application.
NOT_OF_APP = re.compile(r"tests?|build|dist|docs|target|node_modules|conftest\.py|setup\.py|test_.*\.py")
# Files in a package that no function reads.
NOT_DATA = re.compile(r"(^|/)\.|\.pyc$|\.pyi$|(^|/)py\.typed$")
# A line of requirements that says where packages come from, or what they are.
NAMES_ITS_SOURCE = re.compile(r"^(-i|-f|--index-url|--extra-index-url|--find-links|--no-index)|--hash")
# The metadata of a script, as in PEP 723.
SCRIPT_METADATA = re.compile(r"^# /// script\s*$((?:\n#(?: .*)?$)+?)\n# ///\s*$", re.MULTILINE)
IMPORT = re.compile(r"^[ \t\ufeff]*(?:from|import) (.*)", re.MULTILINE)
# The most files that a note names.
NAMED_MAX = 5


@dataclass(frozen=True)
class Program:
    # `module`, or `module:variable`.
    entry: str
    files: Files
    dependencies: Dependencies
    # The directory of a project that is built as a package.
    package: Path | None = None
    # The name and the version of a project that is not.
    release: tuple[str, str] | None = None
    # The packages that the dependencies must include.
    needs: Sequence[str] = ()
    # What the author has to know.
    notes: Sequence[str] = ()


def read_program(source: Path) -> Program:
    program = _read_project(source) if source.is_dir() else _read_script(source)
    top = re.split("[.:]", program.entry)[0]
    if top in sys.stdlib_module_names or top == "halfmoon":
        raise PackError(f"the application has the name of the module {top}; rename it")
    return program


def inputs_of(source: Path) -> set[Path]:
    """The files that decide a bundle, and the directories in which a new name may. Some may not exist."""
    home = source if source.is_dir() else source.parent
    inputs = {source, home}
    if source.is_dir():
        inputs |= {home / name for name in ("pyproject.toml", "uv.lock", "poetry.lock")}
        inputs |= {*home.glob("requirements*.txt"), *home.glob("requirements/*.txt")}
    else:
        inputs.add(source.with_suffix(".py.lock"))

    # Packing reports these errors.
    with contextlib.suppress(PackError, OSError):
        program = read_program(source)
        folders = {path.parent for path in program.files.values()}
        inputs |= {*program.files.values(), *folders}
        if isinstance(program.dependencies, UvLock):
            inputs.add(program.dependencies.lock)
        if program.package:
            beside = (path for folder in folders - {home} for path in _files_in(folder))
            inputs |= {path for path in beside if not NOT_DATA.search(str(path.relative_to(home)))}
        # A new package has no module at first.
        inputs |= {path for folder in folders for path in folder.iterdir() if _is_empty_directory(path)}
        inputs |= _imported_folders(program, folders)
    return inputs


def _is_empty_directory(path: Path) -> bool:
    try:
        return next(path.iterdir(), None) is None
    except OSError:
        return False


def _imported_folders(program: Program, folders: set[Path]) -> set[Path]:
    """The directories below these that an import may mean. Others may be large, or change all the time."""
    sources = (path.read_text(errors="replace") for path in program.files.values() if path.suffix == ".py")
    words = set(re.findall(r"\w+", " ".join(line for text in sources for line in IMPORT.findall(text))))
    found: set[Path] = set()
    while folders:
        below = (path for folder in folders for path in folder.iterdir() if path.name in words)
        folders = {path for path in below if path.is_dir() and not path.is_symlink()} - found
        found |= folders
    return found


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
    if "uv" in metadata.get("tool", {}) or script.with_suffix(".py.lock").exists():
        return Program(script.stem, files, UvScript(script))
    return Program(script.stem, files, Requirements(_texts(metadata, "dependencies", script), Path()))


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

    # `src` is the root of the imports, unless the module of the app is beside it, or is named by it.
    top = re.split("[.:]", settings["app"])[0]
    is_in_src = (project / "src").is_dir() and (
        _has_module(project / "src", top) or not _has_module(project, top)
    )
    root = project / "src" if is_in_src else project
    files = _named(_sources_in(root), root)
    files = {name: it for name, it in files.items() if not NOT_OF_APP.fullmatch(name.partition("/")[0])}
    for pattern in _texts(settings, "include", description):
        is_inside = pattern and not pattern.startswith("/") and ".." not in pattern.split("/")
        found = _named((it for it in root.glob(pattern) if it.is_file()), root) if is_inside else {}
        if not found:
            raise PackError(f"{description}: {pattern!r} matches no file in {root} that is not hidden")
        files |= found

    about, tool = document.get("project", {}), document.get("tool", {})
    dependencies, needs = _dependencies_of(project, document)
    is_package = tool.get("uv", {}).get("package", "build-system" in document or "setuptools" in tool)
    if is_package and tool.get("poetry", {}).get("package-mode", True):
        return Program(settings["app"], files, dependencies, package=project, needs=needs)

    about = tool.get("poetry", {}) | about
    release = (about["name"], about["version"]) if {"name", "version"} <= about.keys() else None
    return Program(settings["app"], files, dependencies, None, release, needs, _notes_on_data(root, files))


def _has_module(directory: Path, name: str) -> bool:
    return (directory / name).is_dir() or (directory / f"{name}.py").exists()


def _dependencies_of(project: Path, document: dict[str, Any]) -> tuple[Dependencies, list[str]]:
    """Also returns the packages that a file of requirements must have, because nothing else checks that."""
    about, tool = document.get("project", {}), document.get("tool", {})
    uv, poetry = tool.get("uv", {}), tool.get("poetry", {})
    if lock := _uv_lock_of(project):
        return UvLock(project, lock), []

    declared = _texts(about, "dependencies", project / "pyproject.toml")
    of_poetry = {name: it for name, it in poetry.get("dependencies", {}).items() if name != "python"}
    if (project / "requirements.txt").exists():
        requirements = Requirements.of_file(project / "requirements.txt")
        has_index = (
            uv.get("index") or uv.get("index-url") or uv.get("extra-index-url") or poetry.get("source")
        )
        if has_index and not any(NAMES_ITS_SOURCE.search(line) for line in requirements.lines):
            raise PackError(
                f"{project} has an index of its own, and requirements.txt names neither that nor hashes, so "
                "it might get public packages of the same names; run `uv lock`, or add --index-url"
            )
        always = [it for it in declared if ";" not in it] + [
            name for name, it in of_poetry.items() if type(it) is str
        ]
        return requirements, [name for name in map(name_of, always) if name not in OWN]
    if (project / "poetry.lock").exists():
        return PoetryLock(project), []

    if "dependencies" in about.get("dynamic", []) or any(
        name_of(it) not in OWN for it in [*declared, *of_poetry]
    ):
        raise PackError(
            f"{project} has dependencies, so it needs a lock file: uv.lock, requirements.txt or poetry.lock"
        )
    return Requirements([], project), []


def _uv_lock_of(project: Path) -> Path | None:
    """The lock file of a project, or of the workspace that has it as a member."""
    if (project / "uv.lock").exists():
        return project / "uv.lock"
    for root in (it for it in project.resolve().parents if (it / "uv.lock").exists()):
        packages = _parse_toml(read_text(root / "uv.lock"), root / "uv.lock").get("package", [])
        places = [it.get("source", {}).get(kind) for it in packages for kind in ("editable", "virtual")]
        if any(place and (root / place).resolve() == project.resolve() for place in places):
            return root / "uv.lock"
    return None


def _notes_on_data(root: Path, files: Files) -> list[str]:
    """Only the author knows whether a file beside the code is data, or must not leave the machine."""
    folders = {name.partition("/")[0] for name in files if "/" in name}
    found = {str(path.relative_to(root)) for folder in folders for path in _files_in(root / folder)}
    left = sorted(name for name in found - files.keys() if not NOT_DATA.search(name))
    more = f" and {len(left) - NAMED_MAX} more" if len(left) > NAMED_MAX else ""
    advice = "if functions need them, add them to `include` in [tool.halfmoon]"
    return [f"these files are not packed: {', '.join(left[:NAMED_MAX])}{more}; {advice}"] if left else []


def _sources_in(directory: Path) -> Iterator[Path]:
    return (path for path in _files_in(directory) if path.name.endswith(".py"))


def _files_in(directory: Path) -> Iterator[Path]:
    for parent, folders, names in os.walk(directory):
        is_environment = "pyvenv.cfg" in names or "conda-meta" in folders
        folders[:] = [] if is_environment else [it for it in folders if not it.startswith(".")]
        yield from (Path(parent, name) for name in names if not is_environment)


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
