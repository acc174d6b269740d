"""The sleepers of bundles whose SDK engines decline. `tests/cluster/formats.rs` checks all else."""

import json
import platform
import shutil
import tarfile
from pathlib import Path

import pytest

from conftest import APPS, ROOT, Cluster, halfmoon, until

# The first archive whose journals have the inputs of calls.
FIRST_WITH_INPUTS = 5
# The results in the archives are old.
OPTIONS = ("--segment-mib=1", "--keep-results-s=315360000", "--engines=1", "--standbys=0")


def unpack(version: int, is_backup: bool, folder: Path) -> Path:
    with tarfile.open(ROOT / f"tests/cluster/formats/{version}.tar.xz") as archive:
        archive.extractall(folder, filter="tar")
    if not is_backup:
        return folder / "data"

    restored = halfmoon("restore", folder / "backup", "--data-dir", folder / "restored")
    assert restored.returncode == 0, restored.stderr
    shutil.copy(folder / "data/secrets.key", folder / "restored")
    return folder / "restored"


def drawn(cluster: Cluster) -> dict[str, str]:
    lines = cluster.run("table", "export", "python/drawn").stdout.splitlines()
    return {line["key"]: line["text"] for line in map(json.loads, lines)}


@pytest.mark.skipif(platform.machine() != "x86_64", reason="the archives have programs for x86-64")
@pytest.mark.parametrize("is_backup", [False, True])
@pytest.mark.parametrize("version", range(3, 9))
def test_a_sleeper_of_an_outdated_sdk_ends_with_its_uuids_after_a_deployment(
    version: int, is_backup: bool, tmp_path: Path
) -> None:
    with Cluster(unpack(version, is_backup, tmp_path), *OPTIONS) as cluster:
        if is_backup:
            cluster.run("wake", "on")
        before = drawn(cluster)
        assert set(before) == {"early/before", "order/before"}
        cluster.ask("table", "resolve", "python/promises", "go", "now")
        until(lambda: f"python 0.{version}.0" in cluster.run("status").stdout)
        assert drawn(cluster) == before

        cluster.deploy(APPS / "each_wait.py", "python", "--replace")

        def result() -> object:
            for call in cluster.ask("invocations", "--state=parked")["invocations"]:
                assert version < FIRST_WITH_INPUTS, call
                cluster.run("invocations", "resume", call["id"], "--accept-inputs")
            return cluster.ask("invocations", "show", "--function=python.order", "--key=order").get("result")

        pairs = until(result)
        assert isinstance(pairs, list)
        assert dict(pairs) == drawn(cluster)
        assert before.items() <= dict(pairs).items()
        assert len(set(dict(pairs).values())) == 6
