"""The bank of the demo, while workers and nodes are killed."""

import os
import random
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from apps import bank
from conftest import APPS, Cluster, until

CLIENTS = 8
# So many transfers are answered between two kills.
TRANSFERS_BETWEEN_KILLS = 60


def test_each_transfer_happens_once_under_kills(tmp_path: Path) -> None:
    answers: dict[str, bank.Row | None] = {}
    is_over = threading.Event()

    def send(number: int) -> None:
        chance, count = random.Random(number), 0
        while not is_over.is_set():
            payer, payee = chance.sample(range(bank.ACCOUNTS), 2)
            id, count = f"{number}-{count}", count + 1
            transfer = bank.Transfer(id, payer, payee, chance.randint(1, 5000), atomic=number % 4 != 0)
            answers[id] = client.call(bank.bank, transfer)

    def let_transfers_pass() -> None:
        enough = len(answers) + TRANSFERS_BETWEEN_KILLS
        until(lambda: len(answers) >= enough or any(sender.done() for sender in senders))

    with Cluster(tmp_path / "data") as cluster, ThreadPoolExecutor(CLIENTS) as pool:
        client = cluster.deploy(APPS / "bank.py", "bank")
        client.call(bank.populate, None)
        senders = [pool.submit(send, number) for number in range(CLIENTS)]
        try:
            for role in ("engine", "sequencer", "storage"):
                let_transfers_pass()
                nodes = cluster.ask("node", "list")["nodes"]
                os.kill(next(node["pid"] for node in nodes if node["role"] == role), signal.SIGKILL)
            let_transfers_pass()
        finally:
            is_over.set()
        for sender in senders:
            sender.result()

    # All processes were killed, perhaps before the last orders had run.
    with Cluster(tmp_path / "data") as cluster:
        client = cluster.client("bank")
        ids, expected_orders = list(answers), [1 if row else None for row in answers.values()]
        until(lambda: client.call(bank.inspect, ids)[2] == expected_orders)
        accounts, rows, _ = client.call(bank.inspect, ids)

    assert rows == list(answers.values())
    numbers: dict[int, list[int]] = {account: [] for account in range(bank.ACCOUNTS)}
    cents = Counter(dict.fromkeys(numbers, bank.START_CENTS))
    for row in filter(None, rows):
        for account, number, sign in zip(
            (row.transfer.payer, row.transfer.payee), row.numbers, (-1, 1), strict=True
        ):
            numbers[account].append(number)
            cents[account] += sign * row.transfer.cents
    assert accounts == [bank.Account(cents[account], len(changes)) for account, changes in numbers.items()]
    assert all(sorted(changes) == list(range(1, len(changes) + 1)) for changes in numbers.values())
