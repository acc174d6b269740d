"""Installs the dependencies of an application into a directory, with pip or uv."""

import codecs
import importlib.util
import re
import shutil
import subprocess
import sys
from pathlib import Path

from halfmoon._sources import PackError, Program, is_own

# What an installer adds to the metadata of a package. It differs between installers and machines.
OF_INSTALLER = ("RECORD", "INSTALLER", "REQUESTED", "direct_url.json", "uv_cache.json")


def install(program: Program, scratch: Path) -> dict[str, Path]:
    """Returns the installed files by their names. Only wheels are installed, so no package's code runs."""
    lock = program.dependencies
    lines = lock if isinstance(lock, list) else _read_lock(lock)
    lines = [line for line in lines if line.strip()[:1] not in ("", "#") and not is_own(line)]
    if not lines:
        return {}

    requirements, target = scratch / "requirements.txt", scratch / "lib"
    requirements.write_text("\n".join(lines), "utf-8")
    if importlib.util.find_spec("pip"):
        installer = [sys.executable, "-m", "pip", "install", "--no-compile", "--no-warn-conflicts"]
    else:
        installer = [_uv(), "pip", "install", "--python", sys.executable, "--link-mode=copy"]
    options = ["--quiet", "--only-binary=:all:", f"--target={target}", f"--requirement={requirements}"]
    _run(installer + options, Path() if isinstance(lock, list) else lock.parent)

    files = {path.relative_to(target): path for path in target.rglob("*") if path.is_file()}
    return {str(name): path for name, path in files.items() if _is_needed(name)}


def _read_lock(lock: Path) -> list[str]:
    """The requirements of a lock file, each on one line."""
    if lock.name == "uv.lock":
        export = ["export", "--quiet", "--locked", "--no-default-groups", "--no-emit-project"]
        content = _run(
            [_uv(), *export, "--no-emit-package=halfmoon", "--no-emit-package=halfmoon-cli"], lock.parent
        )
    else:
        content = lock.read_bytes()

    # PowerShell writes the output of `pip freeze` as UTF-16.
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")

    lines = []
    for line in re.sub(r"\\\r?\n", " ", text).splitlines():
        if re.match(r"\s*(-e|--editable)\b", line):
            raise PackError(f"{lock} has {line.strip()!r}; a bundle takes only wheels")
        included = re.fullmatch(r"\s*(-r|-c|--requirement|--constraint)[ =]*([^\s:]+)\s*(#.*)?", line)
        lines.append(f"{included[1]} {(lock.parent / included[2]).resolve().as_uri()}" if included else line)
    return lines


def _is_needed(name: Path) -> bool:
    top = name.parts[0]
    is_of_installer = top.endswith(".dist-info") and name.name in OF_INSTALLER
    return not (top in ("bin", "halfmoon") or top.startswith(".") or is_of_installer or name.suffix == ".pyc")


def _uv() -> str:
    found = shutil.which("uv") or shutil.which("uv", path=Path(sys.executable).parent)
    if found is None:
        raise PackError("uv is not installed; it is needed for uv.lock, and where Python has no pip")
    return found


def _run(command: list[str], directory: Path) -> bytes:
    done = subprocess.run(command, cwd=directory, capture_output=True)
    if done.returncode != 0:
        raise PackError(f"cannot install the dependencies:\n{done.stderr.decode(errors='replace').rstrip()}")
    return done.stdout
