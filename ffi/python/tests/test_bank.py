"""The demo with its bank in Python: it kills workers and nodes, and then audits each transfer."""

import json
import sys
from pathlib import Path

import halfmoon as hm
from apps import bank
from conftest import APPS, halfmoon
from halfmoon.bundle import pack


def test_the_audit_of_the_demo_is_clean(tmp_path: Path) -> None:
    bundle = tmp_path / "bank.zip"
    bundle.write_bytes(pack(APPS / "bank.py"))
    runtime = Path(sys.base_prefix, f"bin/python3.{sys.version_info.minor}")

    options = [f"--program={bundle}", f"--runtimes={runtime}", "--protocols=halfmoon-read"]
    done = halfmoon("demo", "--app=bank", "--quick", "--slices=1", "--json", f"--output={tmp_path}", *options)
    assert done.returncode == 0, done.stderr

    found = json.loads(done.stdout)["protocols"]["halfmoon-read"]
    assert (found["lost"], found["doubled"], found["contradicted"]) == (0, 0, 0)
    assert found["effects"] > 0
    assert all(found["kills_by_role"][role] > 0 for role in ("workers", "engines", "storage", "sequencers"))


def test_a_transfer_without_a_transaction_happens_once_wherever_it_crashes() -> None:
    engine = hm.testing.Engine(bank.app)
    for key in ("1", "2"):
        engine.write(bank.accounts, key, bank.Account(100))

    transfer: bank.Transfer = {"id": "t", "from": 1, "to": 2, "cents": 30, "atomic": False}
    engine.call_with_crashes(bank.bank, transfer)
    accounts = [engine.read(bank.accounts, key) for key in ("1", "2")]
    assert accounts == [bank.Account(70, changes=1), bank.Account(130, changes=1)]
    assert engine.read(bank.orders, "t") == 1
