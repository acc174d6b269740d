"""A flaw is known by its kind, and a part of a value by its identity."""

import random
from types import SimpleNamespace
from typing import Any

import pytest

import halfmoon as hm
from apps.repairs import change, keys_of
from conftest import APPS, TIMEOUT_S, Cluster, until

SEEDS = range(40)
WORDS = [
    'table "t" was not declared when this call began',
    "the value is not a valid JSON value that can be read back: NaN",
    "the call has succeeded, but the side effect has happened, and is not made again",
]


def release(cluster: Cluster, namespace: str, number: int) -> hm.Client:
    return cluster.deploy(APPS / "repairs.py", namespace, f"--env=RELEASE={number}")


def draw_books(seed: int) -> list[Any]:
    """The lots differ in little but their owners."""
    dice, owners = random.Random(-seed), iter("abcdefghij")

    def lot() -> SimpleNamespace:
        return SimpleNamespace(quantity=dice.randrange(2), owner=next(owners))

    return [SimpleNamespace(lots=[lot(), lot(), lot()], named={"best": lot(), "last": lot()}) for _ in "ab"]


def as_json(books: list[Any]) -> list[Any]:
    return [
        {"lots": [vars(it) for it in book.lots], "named": {name: vars(it) for name, it in book.named.items()}}
        for book in books
    ]


def test_a_replaced_version_leaves_each_lot_its_owner_or_writes_nothing(cluster: Cluster) -> None:
    client = release(cluster, "owners", 1)
    calls = [client.start("trade", seed) for seed in SEEDS]
    until(lambda: all(call.state().state == "waiting" for call in calls))
    release(cluster, "owners", 2)
    for seed in SEEDS:
        for entry in zip(keys_of(seed), as_json(draw_books(seed)), strict=True):
            client.call("put", entry)
    client.resolve(hm.Table("promises", bool), "go", True)
    until(lambda: all(call.state().state in ("parked", "finished") for call in calls))

    passed = 0
    for seed, call in zip(SEEDS, calls, strict=True):
        # These lots carry their owners with them.
        books, dice = draw_books(seed), random.Random(seed)
        if call.state().state == "parked":
            with pytest.raises(hm.Parked, match='unknown field "owner"'):
                call.result(timeout=TIMEOUT_S)
        else:
            call.result(timeout=TIMEOUT_S)
            passed += 1
            for _ in range(2):
                change(dice, books)
        assert client.call("get", seed) == as_json(books), seed
    assert len(SEEDS) / 4 < passed < len(SEEDS)


def is_parked_in_undo(shown: Any) -> bool:
    return shown["state"] == "parked" and "a bug" in str(shown)


def test_only_an_unread_result_is_a_doubt_and_no_release_drops_it(cluster: Cluster) -> None:
    client = release(cluster, "doubts", 1)
    assert [client.call("retries", why) for why in WORDS] == [2] * len(WORDS)

    calls = {how: client.start("order", how) for how in ["by a side effect", "by a callee", *WORDS]}
    until(lambda: all(call.state().state == "parked" for call in calls.values()))
    for call in calls.values():
        call.cancel()
    until(lambda: all(is_parked_in_undo(cluster.ask("invocations", "show", it.id)) for it in calls.values()))

    release(cluster, "doubts", 2)
    for call in calls.values():
        cluster.ask("invocations", "resume", call.id)
    until(lambda: all(call.state().state == "finished" for call in calls.values()))
    for how, call in calls.items():
        with pytest.raises(hm.Fail if how in WORDS else hm.InDoubt):
            call.result(timeout=TIMEOUT_S)
