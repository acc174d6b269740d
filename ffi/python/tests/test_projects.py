"""Projects are installed and built by their own tools. The indexes are directories."""

import io
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from halfmoon import _dependencies
from halfmoon.bundle import PackError, pack
from test_bundles import write

PROJECT = """\
[project]
name = "shop"
version = "1.4"
requires-python = ">=3.11"
dependencies = {needs}
[tool.halfmoon]
app = "shop"
"""
# uv has this backend built in, so it needs no index.
BUILT = '[build-system]\nrequires = ["uv_build"]\nbuild-backend = "uv_build"\n'


@pytest.fixture(autouse=True)
def indexes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [it for it in os.environ if it.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    public = (tmp_path / "public").as_uri()
    variables = {"PIP_CONFIG_FILE": os.devnull, "PIP_INDEX_URL": public, "UV_DEFAULT_INDEX": public}
    for name, value in (variables | {"XDG_CACHE_HOME": str(tmp_path / "cache")}).items():
        monkeypatch.setenv(name, value)

    publish(tmp_path / "public", "prices", "9.0")
    publish(tmp_path / "private", "prices", "1.0")
    publish(tmp_path / "public", "halfmoon", "99.0")
    publish(tmp_path / "public", "shared", "1.0", "Requires-Dist: halfmoon\n")


def publish(index: Path, name: str, version: str, needs: str = "") -> None:
    file, info = f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    write(index / name, {"index.html": f'<a href="{file}">{file}</a>'})
    with zipfile.ZipFile(index / name / file, "w") as wheel:
        wheel.writestr(f"{name}.py", f"INDEX = {index.name!r}")
        wheel.writestr(
            f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}"
        )
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


def lock(project: Path) -> None:
    uv = shutil.which("uv", path=Path(sys.executable).parent) or "uv"
    subprocess.run([uv, "lock", "--quiet", f"--python={sys.executable}"], cwd=project, check=True)


def packed(source: Path) -> dict[str, bytes]:
    bundle = zipfile.ZipFile(io.BytesIO(pack(source)))
    return {name: bundle.read(name) for name in bundle.namelist()}


def private_index(tmp_path: Path) -> str:
    index = f'[[tool.uv.index]]\nname = "ours"\nurl = "{(tmp_path / "private").as_uri()}"\nexplicit = true\n'
    return index + '[tool.uv.sources]\nprices = { index = "ours" }\n'


def test_a_member_of_a_workspace_gets_its_data_its_metadata_and_the_other_members(tmp_path: Path) -> None:
    sources = private_index(tmp_path) + "common = { workspace = true }\n"
    files = {
        "pyproject.toml": '[tool.uv.workspace]\nmembers = ["shop", "common"]\n',
        "common/pyproject.toml": f'[project]\nname = "common"\nversion = "1"\n{BUILT}',
        "shop/pyproject.toml": PROJECT.format(needs=["common", "prices", "shared"]) + BUILT + sources,
        "shop/src/shop/__init__.py": "",
        "shop/src/shop/.env": "KEY=1",
    }
    root = write(tmp_path / "workspace", files)

    for text in ("first", "second"):
        write(root, {"common/src/common/__init__.py": f"# {text}", "shop/src/shop/mail.txt": text})
        lock(root)
        bundle = packed(root / "shop")
        assert bundle["lib/common/__init__.py"] == f"# {text}".encode()
        assert bundle["app/shop/mail.txt"] == text.encode()
    assert b"private" in bundle["lib/prices.py"]
    assert "app/shop-1.4.dist-info/METADATA" in bundle
    assert not bundle.keys() & {"app/shop/.env", "lib/halfmoon.py"}


def test_a_private_package_never_comes_from_the_public_index(tmp_path: Path) -> None:
    block = ["/// script", 'dependencies = ["prices"]', *private_index(tmp_path).splitlines(), "///"]
    script = write(tmp_path, {"shop.py": "".join(f"# {line}\n" for line in block)}) / "shop.py"
    assert b"private" in packed(script)["lib/prices.py"]

    description = PROJECT.format(needs=["prices"]) + private_index(tmp_path)
    project = write(tmp_path / "shop", {"pyproject.toml": description, "requirements.txt": "prices"})
    with pytest.raises(PackError, match="has an index of its own"):
        pack(project)


def test_requirements_are_installed_once_until_they_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {"pyproject.toml": PROJECT.format(needs=["shared"]), "shop.py": "", "base.txt": "shared # ours"}
    project = write(tmp_path / "shop", files | {"requirements.txt": "-r base.txt\n-e ."})
    first = pack(project)
    assert "lib/halfmoon.py" not in packed(project)

    with monkeypatch.context() as patches:
        patches.delattr(_dependencies, "_run")
        assert pack(project) == first
        assert packed(write(project, {"shop.py": "# changed"}))["app/shop.py"] == b"# changed"

    [entry] = (tmp_path / "cache/halfmoon/bundles").iterdir()
    entry.write_bytes(entry.read_bytes()[:1000])
    assert pack(write(project, {"shop.py": ""})) == first
    with pytest.raises(PackError, match=r"needs shared, which its requirements\.txt does not install"):
        pack(write(project, {"base.txt": "prices"}))


@pytest.mark.parametrize(
    "dependencies", ['[tool.poetry.dependencies]\nprices = "1.0"', '[project]\ndynamic = ["dependencies"]']
)
def test_dependencies_in_any_place_need_a_lock_file(tmp_path: Path, dependencies: str) -> None:
    with pytest.raises(PackError, match="needs a lock file"):
        pack(write(tmp_path, {"pyproject.toml": f'[tool.halfmoon]\napp = "shop"\n{dependencies}'}))


def test_a_project_that_is_no_package_names_the_data_that_it_leaves_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {"pyproject.toml": PROJECT.format(needs=[]), "shop.py": "", "src/util.py": "", "src/mail.txt": ""}
    bundle = packed(write(tmp_path / "shop", files))
    assert {"app/shop.py", "app/src/util.py", "app/shop-1.4.dist-info/METADATA"} <= bundle.keys()
    assert "not packed: src/mail.txt;" in capsys.readouterr().err
