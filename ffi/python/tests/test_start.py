"""What a new user does first: the examples of the pages, and a new project."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

from conftest import ROOT, Cluster, halfmoon, until


def examples(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def run(directory: Path, *arguments: str) -> None:
    subprocess.run([sys.executable, "-m", *arguments], cwd=directory, check=True)


def test_the_example_of_the_readme_runs_and_survives_a_kill(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(examples("README.md")[0])
    data, order = tmp_path / "data", ["invoke", "order", '{"id": "o1", "seat": "12A"}', "--key=o1"]
    # The data directory is relative to one that functions see, as with an interpreter in a home directory.
    with Cluster(data, f"--sandbox-read={tmp_path}") as cluster:
        cluster.ask("deploy", tmp_path / "shop.py")
        cluster.ask(*order, "--async")
        until(lambda: cluster.run("table", "get", "seats", "12A").stdout == '"held"')
    with Cluster(data) as cluster:
        cluster.ask("table", "resolve", "payments", "o1", "9000")
        assert cluster.run(*order).stdout == '"sold"\n'
        second = cluster.run("invoke", "order", '{"id": "o2", "seat": "12A"}', "--key=o2")
        assert "the seat is taken" in second.stderr


def test_the_example_of_the_manual_passes_its_test_and_mypy(tmp_path: Path) -> None:
    first, *others = examples("docs/python.md")
    (tmp_path / "test_shop.py").write_text(first + next(it for it in others if it.startswith("def test_")))
    run(tmp_path, "pytest")
    run(tmp_path, "mypy", "--strict", "test_shop.py")


def test_a_new_project_passes_its_test_and_is_deployed(cluster: Cluster, tmp_path: Path) -> None:
    project = tmp_path / "counter"
    assert halfmoon("new", "--python", project).returncode == 0
    run(project, "pytest")
    assert cluster.deploy(project, "new").call("count", {"page": "home"}) == 1


def test_the_wheels_have_the_version_of_the_command() -> None:
    version = halfmoon("--version").stdout.split()[1]
    package, project = ((ROOT / "ffi/python" / name).read_text() for name in ("Cargo.toml", "pyproject.toml"))
    assert tomllib.loads(package)["package"]["version"] == version
    assert tomllib.loads(project)["project"]["optional-dependencies"]["dev"] == [f"halfmoon-cli=={version}"]
