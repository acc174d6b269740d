"""Calls that wait through a release. The cases of `ffi/sdk/tests/releases.toml` run in Rust, too."""

import json
import tomllib
from typing import Any, NamedTuple

import pytest

import halfmoon as hm
from conftest import APPS, ROOT, TIMEOUT_S, Cluster, until

CASES: dict[str, Any] = tomllib.loads((ROOT / "ffi/sdk/tests/releases.toml").read_text())
PROMISES = hm.Table("promises", bool)


class Release(NamedTuple):
    client: hm.Client
    # By the ids of calls: where `deploy --check` has said that the release differs.
    differs: dict[str, str | None]


@pytest.fixture(scope="module")
def release(cluster: Cluster) -> Release:
    assert cluster.run("secret", "set", "token", "--namespace=releases", input="first").returncode == 0
    client, calls = cluster.deploy(APPS / "releases.py", "releases"), []
    for key, case in (CASES | {"uncompared": {"does": "pay in secret"}}).items():
        other = "note" if case["does"] == "take no currency" else "currency"
        calls.append(client.start("f", {"key": key, "does": case["does"], other: "EUR"}, key=key))
    until(lambda: all(call.state().state == "waiting" for call in calls))

    assert cluster.run("secret", "set", "token", "--namespace=releases", input="second").returncode == 0
    deploy = ["deploy", APPS / "releases.py", "--namespace=releases", "--env=RELEASE=2"]
    checked = cluster.run(*deploy, "--check", "--json")
    assert checked.returncode == 1, checked.stderr
    report = json.loads(checked.stdout)
    assert report["version"][:16] not in cluster.run("versions").stdout
    assert f"still has {len(calls)} calls" in cluster.run(*deploy).stdout
    return Release(client, {it["id"]: it["differs"] for it in report["calls"]})


@pytest.mark.parametrize("key", CASES)
def test_a_case_of_the_list_holds(cluster: Cluster, release: Release, key: str) -> None:
    case, client = CASES[key], release.client
    call = client.find("f", key=key)
    is_foreseen = "moves" in case and "parked" in case
    assert bool(release.differs[str(call.id)]) == is_foreseen

    if "stored" in case:
        client.call("put", [key, case["stored"]])
    before = client.call("get", key)
    if "moves" in case:
        assert "warning" not in cluster.ask("invocations", "resume", call.id, "--version=current")
    client.resolve(PROMISES, key, True)

    if "parked" in case:
        with pytest.raises(hm.Parked) as parked:
            call.result(timeout=TIMEOUT_S)
        assert case["parked"] in str(parked.value).replace("releases.f", "f")
        assert client.call("get", key) == before
        option = "--accept-inputs" if "inputs" in case["repair"] else f"--version={case['repair']}"
        cluster.ask("invocations", "resume", call.id, option)
        until(lambda: call.state().state == "finished")
    assert call.result(timeout=TIMEOUT_S) is None
    assert client.call("get", key) == (json.loads(case["left"]) if "left" in case else before)


def test_resume_says_what_it_cannot_compare(cluster: Cluster, release: Release) -> None:
    call = release.client.find("f", key="uncompared")
    assert "cannot be compared" in cluster.run("invocations", "resume", call.id, "--version=current").stdout
    call.cancel()


def test_a_client_cannot_call_a_private_function(release: Release) -> None:
    with pytest.raises(hm.ApiError, match=r"is private.*403 forbidden"):
        release.client.call("echo", 1)
