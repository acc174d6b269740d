"""Lets pip, uv or Poetry install what an application needs, and build the application if it is a package."""

import hashlib
import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
import zipfile
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from halfmoon._settings import read_text

# What an installer adds to the metadata of a package. It differs between installers and machines.
OF_INSTALLER = ("RECORD", "INSTALLER", "REQUESTED", "direct_url.json", "uv_cache.json", "uv_build.json")
# A bundle gets the SDK that packs it, and never a package of these names from an index.
OWN = ("halfmoon", "halfmoon-cli")
# A line that names a place whose content may change at any time: a path, or a branch of a repository.
MOVING = re.compile(
    r"^[./~]|^[\w.-]+/|^(-f|--find-links)|file:|\.whl\b|\b(git|hg|svn|bzr)\+(?!\S+@[0-9a-f]{40})"
)
# How deep files of requirements may include each other.
INCLUDES_MAX = 16


class PackError(Exception):
    """Why a file or a project cannot be packed."""


# The files by their names in a bundle.
Files = dict[str, Path]


class Dependencies(ABC):
    @abstractmethod
    def install(self, scratch: Path) -> Files: ...

    @abstractmethod
    def pins(self) -> list[str] | None:
        """All that decides what is installed. `None` if only installing tells."""


@dataclass(frozen=True)
class Requirements(Dependencies):
    """Lines as in `requirements.txt`. Of an index, only wheels are installed, so no package's code runs."""

    lines: Sequence[str]
    # Relative paths begin here.
    directory: Path

    @staticmethod
    def of_file(file: Path) -> "Requirements":
        return Requirements(list(_lines_of(file, 0)), file.parent)

    def pins(self) -> list[str] | None:
        if any(MOVING.search(line) for line in self.lines):
            return None
        return [os.path.expandvars(line) for line in self.lines]

    def install(self, scratch: Path) -> Files:
        lines = [line for line in self.lines if name_of(line) not in OWN]
        if not lines:
            return {}

        # A library may need the SDK. An empty wheel stands for it.
        stub = scratch / f"halfmoon-{sdk_version()}-py3-none-any.whl"
        with zipfile.ZipFile(stub, "w") as wheel:
            files = metadata_of("halfmoon", sdk_version())
            folder = next(iter(files)).partition("/")[0]
            files |= {
                f"{folder}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
                f"{folder}/RECORD": "",
            }
            for name, text in files.items():
                wheel.writestr(name, text)
        has_hashes = any("--hash" in line for line in lines)
        digest = f" --hash=sha256:{hashlib.sha256(stub.read_bytes()).hexdigest()}" if has_hashes else ""

        requirements, target = scratch / "requirements.txt", scratch / "lib"
        requirements.write_text("\n".join([*lines, f"halfmoon @ {stub.as_uri()}{digest}"]), "utf-8")
        installer = _installer(prefers_uv=False, is_fresh=self.pins() is None)
        _run(
            [*installer, "--only-binary=:all:", f"--target={target}", f"--requirement={requirements}"],
            self.directory,
        )
        return _installed(target)


@dataclass(frozen=True)
class UvLock(Dependencies):
    project: Path
    # That of the project, or of its workspace.
    lock: Path

    def pins(self) -> list[str] | None:
        descriptions = [read_text(it / "pyproject.toml") for it in (self.project, self.lock.parent)]
        return None if self._local_packages() else [read_text(self.lock), *descriptions]

    def _local_packages(self) -> list[str]:
        """The packages in directories and files, other than the project."""
        try:
            packages = tomllib.loads(read_text(self.lock)).get("package", [])
        except tomllib.TOMLDecodeError as error:
            raise PackError(f"{self.lock}: {error}") from None
        return [
            package["name"]
            for package in packages
            for kind, place in package.get("source", {}).items()
            if kind in ("editable", "directory", "path")
            and (self.lock.parent / place).resolve() != self.project.resolve()
        ]

    def install(self, scratch: Path) -> Files:
        options = ["--locked", "--no-default-groups", "--no-editable", "--no-install-project"]
        options += [f"--no-install-package={name}" for name in OWN]
        options += [f"--reinstall-package={name}" for name in self._local_packages()]
        return _sync([*_uv_sync(), *options], self.project, scratch)


@dataclass(frozen=True)
class UvScript(Dependencies):
    """A script whose block has `[tool.uv]`, or that has a lock file beside it."""

    script: Path

    def pins(self) -> None:
        return None

    def install(self, scratch: Path) -> Files:
        return _sync([*_uv_sync(), "--active", f"--script={self.script.name}"], self.script.parent, scratch)


@dataclass(frozen=True)
class PoetryLock(Dependencies):
    project: Path

    def pins(self) -> list[str] | None:
        texts = [read_text(self.project / name) for name in ("poetry.lock", "pyproject.toml")]
        return None if re.search(r'^type = "(directory|file)"', texts[0], re.MULTILINE) else texts

    def install(self, scratch: Path) -> Files:
        poetry = _program("poetry", "poetry.lock needs it")
        return _sync(
            [poetry, "install", "--no-interaction", "--only=main", "--no-root"], self.project, scratch
        )


def build(project: Path, scratch: Path, *, prefers_uv: bool) -> Files:
    """The files of the project's own wheel, with its data and its metadata."""
    target = scratch / "project"
    installer = _installer(prefers_uv=prefers_uv, is_fresh=True)
    _run([*installer, "--no-deps", f"--target={target}", "."], project, "cannot build the project")
    return _installed(target)


def name_of(requirement: str) -> str:
    """The normalized name with which a requirement begins."""
    found = re.match(r"\s*([A-Za-z0-9][\w.-]*)", requirement)
    return re.sub(r"[-_.]+", "-", found[1]).lower() if found else ""


def metadata_of(name: str, version: str) -> dict[str, str]:
    """The file from which `importlib.metadata` knows the version of a package."""
    folder = f"{name_of(name).replace('-', '_')}-{version}.dist-info"
    return {f"{folder}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"}


def libraries_of_sdk() -> dict[str, Files]:
    """The installed files of each package that the SDK imports."""
    return {
        name: {
            str(file): Path(file.locate())
            for file in metadata.files(name) or []
            if file.suffix != ".pyc" and file.name not in OF_INSTALLER
        }
        for name in ("blake3", "h11")
    }


def sdk_version() -> str:
    return metadata.version("halfmoon")


def _lines_of(file: Path, depth: int) -> Iterator[str]:
    """The requirements of a file and of those that it includes, each on one line. None is editable."""
    if depth > INCLUDES_MAX:
        raise PackError(f"{file} includes itself")
    for whole in re.sub(r"\\\r?\n", " ", read_text(file)).splitlines():
        line = re.sub(r"^(-e|--editable)[ =]*", "", re.sub(r"(^|\s)#.*", "", whole).strip())
        included = re.fullmatch(r"(-r|-c|--requirement|--constraint)[ =]*([^\s:]+)", line)
        if included and included[1] in ("-r", "--requirement"):
            yield from _lines_of(file.parent / included[2], depth + 1)
        elif included:
            yield f"-c {(file.parent / included[2]).resolve().as_uri()}"
        elif line not in ("", ".", "./"):
            yield line


def _installer(*, prefers_uv: bool, is_fresh: bool) -> list[str]:
    """Without `is_fresh`, uv keeps its build of a directory whose sources have changed."""
    if not prefers_uv and importlib.util.find_spec("pip"):
        return [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--no-warn-conflicts"]
    uv = _program("uv", "this Python has no pip")
    options = ["--quiet", f"--python={sys.executable}", "--link-mode=copy"]
    return [uv, "pip", "install", *options, *["--reinstall"] * is_fresh]


def _uv_sync() -> list[str]:
    uv = _program("uv", "uv.lock and [tool.uv] need it")
    return [uv, "sync", "--quiet", f"--python={sys.executable}", "--link-mode=copy"]


def _sync(command: list[str], directory: Path, scratch: Path) -> Files:
    """Runs a tool that fills a virtual environment."""
    environment = scratch / "venv"
    venv.create(environment, symlinks=True)
    variables = dict.fromkeys(["VIRTUAL_ENV", "UV_PROJECT_ENVIRONMENT"], str(environment))
    _run(command, directory, variables=variables)
    return _installed(Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)})))


def _installed(target: Path) -> Files:
    for origin in target.glob("*.dist-info/direct_url.json"):
        if json.loads(origin.read_bytes()).get("dir_info", {}).get("editable"):
            raise PackError(
                f"{origin.parent.stem} is installed as editable, so a bundle would lack its files; remove "
                "`editable` or `develop` from its source"
            )
    files = {path.relative_to(target): path for path in target.rglob("*") if path.is_file()}
    return {str(name): path for name, path in files.items() if _is_needed(name)}


def _is_needed(name: Path) -> bool:
    top = name.parts[0]
    if top.endswith(".dist-info"):
        return name.name not in OF_INSTALLER and name_of(top.partition("-")[0]) not in OWN
    return not (top in ("bin", "halfmoon") or top.startswith((".", "_virtualenv.")) or name.suffix == ".pyc")


def _program(name: str, why: str) -> str:
    found = shutil.which(name) or shutil.which(name, path=Path(sys.executable).parent)
    if found is None:
        raise PackError(f"{name} is not installed, and {why}")
    return found


def _run(
    command: list[str],
    directory: Path,
    what: str = "cannot install the dependencies",
    variables: dict[str, str] | None = None,
) -> None:
    environment = os.environ | (variables or {})
    done = subprocess.run(
        command, cwd=directory, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    if done.returncode != 0:
        said = done.stdout.decode(errors="replace").rstrip()
        hint = "\nIt may have no wheel for this Python. `pip wheel` makes one, and uv.lock needs none."
        raise PackError(f"{what}:\n{said}{hint if 'No matching distribution' in said else ''}")
