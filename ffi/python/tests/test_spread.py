"""A client that spreads its calls over the engines."""

import json
import time
from collections import Counter
from typing import Any

import pytest

import halfmoon as hm
from conftest import ROOT
from halfmoon._answers import Answer
from halfmoon._exchanges import Cluster
from halfmoon._http import Request
from halfmoon._spread import Spread

CASES = json.loads((ROOT / "engine/api/src/client/spread.json").read_text())
SERVERS = "127.0.0.1:1,127.0.0.1:2,127.0.0.1:3"


@pytest.mark.parametrize("name", CASES)
def test_the_cases_of_all_clients_hold(name: str) -> None:
    now = 0
    spread = Spread(3, lambda: now)
    for now, step in CASES[name]:
        match step:
            case {"chooses": choice}:
                assert spread.choose(choice["hash"]) == choice["engine"], now
            case {"answer": answer}:
                spread.note_answer(**answer)
            case _:
                spread.note_failure(**step["failure"])


def requests_of(cluster: Cluster, key: str, *statuses: int) -> list[Request]:
    """The requests of a call whose engines answer like this. Nothing is sent."""
    exchange = cluster.call("f", b"", key, None, None)
    requests: list[Any] = [next(exchange)]
    refusal = b'{"error": {"code": "unavailable", "message": ""}}'
    requests += [exchange.send(Answer(status, {}, refusal)) for status in statuses]
    with pytest.raises(StopIteration):
        exchange.send(Answer(200, {"halfmoon-cursor": "7"}, b""))
    return requests


@pytest.mark.parametrize(
    ("setting", "argument", "engines"), [("", None, 1), ("", True, 3), ("Yes", None, 3), ("true", False, 1)]
)
def test_calls_spread_only_on_request(
    monkeypatch: pytest.MonkeyPatch, setting: str, argument: bool | None, engines: int
) -> None:
    monkeypatch.setenv("HALFMOON_SPREAD", setting)
    cluster = hm.Client(SERVERS, spread=argument)._cluster
    counts = Counter(requests_of(cluster, f"order-{number}")[0].server for number in range(300))
    assert len(counts) == engines
    assert min(counts.values()) > 70


def test_a_setting_that_is_neither_true_nor_false_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HALFMOON_SPREAD", "all")
    with pytest.raises(ValueError, match="spread is 'all'"):
        hm.Client(SERVERS)


def test_a_call_avoids_an_engine_that_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)
    cluster = Cluster(SERVERS, None, None, 60, spread=True)
    refused, _ = requests_of(cluster, "k", 503)
    (later,) = requests_of(cluster, "k")
    assert later.server != refused.server
