"""What is packed, what engines refuse, and the life of a bundle in a cluster."""

import io
import json
import platform
import socket
import struct
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import halfmoon as hm
from conftest import PROGRAM, Cluster, halfmoon, until
from halfmoon.bundle import PackError, pack

APP = """\
import halfmoon as hm
{imports}
app = hm.App()

@app.function
def answer(ctx: hm.Ctx) -> object:
    return {answer}
"""
DESCRIPTION = {
    "runtime": f"python3.{sys.version_info.minor}",
    "platform": f"linux-{platform.machine()}",
    "entry": "main.py",
}


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def script(directory: Path, answer: object, imports: str = "") -> Path:
    return write(directory, {"shop.py": APP.format(imports=imports, answer=answer)}) / "shop.py"


def sources_in(bundle: bytes) -> set[str]:
    names = zipfile.ZipFile(io.BytesIO(bundle)).namelist()
    return {name[4:] for name in names if name.startswith("app/") and not name.endswith(".pyc")}


def wheel_of_prices(directory: Path) -> Path:
    wheel = directory / "prices-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("prices.py", "TEA = 3")
        archive.writestr(
            "prices-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: prices\nVersion: 1.0\n"
        )
        archive.writestr("prices-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr("prices-1.0.dist-info/RECORD", "")
    return wheel


def test_a_script_comes_with_the_modules_that_it_imports_and_with_nothing_else(tmp_path: Path) -> None:
    write(tmp_path, {"util.py": "import stock.rules", "stock/rules.py": "", "stock/.keys.py": ""})
    write(tmp_path, {".env": "KEY=1", "other.py": "", "stock/notes.txt": ""})
    source = script(tmp_path, 1, "from util import *")
    assert sources_in(pack(source)) == {"shop.py", "util.py", "stock/rules.py"}

    (tmp_path / "stock/settings.py").symlink_to(tmp_path / ".env")
    with pytest.raises(PackError, match=r"settings.py is a link"):
        pack(source)


def test_a_project_runs_with_its_lock_file_and_equal_input_is_one_version(
    cluster: Cluster, tmp_path: Path
) -> None:
    imports = "import pathlib, prices\nmenu = pathlib.Path(__file__).with_name('menu.txt').read_text()"
    files = {
        "pyproject.toml": '\ufeff[project]\ndependencies = ["halfmoon", "prices"]\n'
        '[tool.halfmoon]\napp = "shop.main:app"\ninclude = ["shop/*"]\n',
        "src/shop/main.py": APP.format(imports=imports, answer="[menu, prices.TEA]"),
        "src/shop/menu.txt": "tea",
        "src/shop/.env": "KEY=1",
        "src/env/pyvenv.cfg": "",
        "src/env/lib/other.py": "",
        "src/tests/test_shop.py": "",
    }
    first, second = write(tmp_path / "first", files), write(tmp_path / "second", files)
    assert "needs a lock file" in cluster.refusal(first)

    lock = f"--no-index\r\nhalfmoon[dev]==0.10.0\r\nprices @ {wheel_of_prices(tmp_path).as_uri()}\r\n"
    for project in (first, second):
        (project / "requirements.txt").write_text(lock, "utf-16")
    assert cluster.deploy(first, "project").call("answer", None) == ["tea", 3]

    bundle = tmp_path / "shop.zip"
    bundle.write_bytes(pack(second))
    assert sources_in(bundle.read_bytes()) == {"shop/main.py", "shop/menu.txt"}
    assert cluster.ask("deploy", bundle, "--namespace=project").get("changed", []) == []


def test_a_missing_declaration_is_named_in_the_words_of_python(cluster: Cluster, tmp_path: Path) -> None:
    program = """\
import halfmoon as hm
app = hm.App()
plain = app.table("plain", int)

@app.function
def sleeps(ctx: hm.Ctx) -> None:
    ctx.sleep(1)

@app.function(waits=True)
def uses(ctx: hm.Ctx, what: str) -> None:
    ctx.read(hm.Table(what, int), "k")
    ctx.update(plain, "k", lambda _: 1)

@app.function(waits=True)
def waits(ctx: hm.Ctx) -> None:
    ctx.promise(plain, "k")
"""
    client = cluster.deploy(write(tmp_path, {"shop.py": program}) / "shop.py", "words")
    for function, input, words in [
        ("sleeps", None, "waits=True"),
        ("uses", "other", r"\(app.table\)"),
        ("uses", "plain", "transactional=True"),
        ("waits", None, "watched=True"),
    ]:
        with pytest.raises(hm.Fail, match=words):
            client.call(function, input)


@pytest.mark.parametrize("setup", ["", "logging.basicConfig(format='shop: %(message)s')"])
def test_lines_of_logging_appear_under_their_call(cluster: Cluster, tmp_path: Path, setup: str) -> None:
    program = f"""\
import asyncio, logging
import halfmoon as hm
{setup}
app = hm.App()

@app.function
async def charge(ctx: hm.AsyncCtx, card: int) -> None:
    await asyncio.to_thread(logging.getLogger("shop").warning, "card %s is declined", card)
"""
    client = cluster.deploy(write(tmp_path, {"shop.py": program}) / "shop.py", f"logging{len(setup)}")
    for card, call in enumerate([client.start("charge", card) for card in range(3)]):
        call.result()
        lines = until(lambda call=call: cluster.run("logs", call.id).stdout)  # type: ignore[misc]
        assert lines.count("declined") == 1
        assert f"{'shop: ' * bool(setup)}card {card} is declined" in lines
        assert "warn" in lines.lower()


def test_the_lines_of_a_lost_run_are_followed_by_one_that_says_so(cluster: Cluster, tmp_path: Path) -> None:
    program = """\
import os, socket
import halfmoon as hm
app = hm.App()
prices = app.table("prices", int, transactional=True)

def connect(port: int) -> int:
    return socket.create_connection(("127.0.0.1", port)).detach()

@app.function
def quote(ctx: hm.Ctx, port: int) -> None:
    gate = ctx.side_effect(connect, port)

    def body(txn: hm.Txn) -> None:
        price = txn.read(prices, "now")
        ctx.log(f"price {price}")
        os.read(gate, 1)
        txn.write(prices, "quoted", price or 0)

    ctx.transaction(body)
"""
    client = cluster.deploy(write(tmp_path, {"shop.py": program}) / "shop.py", "lost")
    with socket.create_server(("127.0.0.1", 0)) as gate:
        call = client.start("quote", gate.getsockname()[1])
        with gate.accept()[0]:
            until(lambda: cluster.run("logs", call.id).stdout)
            assert cluster.run("table", "put", "lost.prices", "now", 2).returncode == 0
    call.result()

    lost, mark, kept = cluster.run("logs", call.id).stdout.splitlines()
    assert "price None" in lost
    assert "does not count, and nor do its lines (1)" in mark
    assert "price 2" in kept


def test_a_program_that_does_not_start_is_refused_with_its_traceback(
    cluster: Cluster, tmp_path: Path
) -> None:
    assert 'File "shop.py", line 7' in cluster.refusal(script(tmp_path, "1 +"))

    # The tests have numpy, and the bundle has not.
    refusal = cluster.refusal(script(tmp_path, 1, "print('x' * 100_000); import numpy"))
    assert 'File "shop.py", line 2' in refusal
    assert "No module named 'numpy'" in refusal
    assert "shop has no `app = hm.App()`" in cluster.refusal(write(tmp_path, {"shop.py": ""}) / "shop.py")


def test_a_bad_bundle_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    def refusal(name: str = "main.py", mode: int = 0o100644, size: int | None = None, **changes: str) -> str:
        bundle = tmp_path / "bad.zip"
        with zipfile.ZipFile(bundle, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("halfmoon.json", json.dumps(DESCRIPTION | changes))
            entry = zipfile.ZipInfo(name)
            entry.external_attr = mode << 16
            archive.writestr(entry, bytes(1000), zipfile.ZIP_DEFLATED)
        if size is not None:
            # This is the size of the last file, as the central directory has it.
            content = bytearray(bundle.read_bytes())
            struct.pack_into("<I", content, content.rfind(b"PK\1\2") + 24, size)
            bundle.write_bytes(content)
        return cluster.refusal(bundle)

    for name in ("../main.py", "a/../../main.py", str(tmp_path / "main.py")):
        assert "is not a path inside the bundle" in refusal(name)
    assert "is a link" in refusal(mode=0o120777)
    assert "more than 1024 MiB" in refusal(size=2**30)
    assert "cannot be unpacked" in refusal(size=10)
    assert "is not in the bundle" in refusal(entry="../variables")
    assert 'it is for "linux-vax"' in refusal(platform="linux-vax")
    missing = refusal(runtime="python3.99")
    assert 'needs the runtime "python3.99"' in missing
    assert DESCRIPTION["runtime"] in missing

    (tmp_path / "cut.zip").write_bytes((tmp_path / "bad.zip").read_bytes()[:50])
    assert "not a valid zip" in cluster.refusal(tmp_path / "cut.zip")
    until(lambda: not list(cluster.data.glob("engine*/scratch/*")))


def test_a_bundle_is_restored_and_is_deleted_when_it_is_old(tmp_path: Path) -> None:
    data, restored, backups = tmp_path / "data", tmp_path / "restored", tmp_path / "backups"
    with Cluster(data, "--engines=1") as cluster:
        cluster.deploy(script(tmp_path, 1), "shop")
        # The engine keeps what it has unpacked for the deployment.
        assert list(data.glob("engine*/binaries/*/files/app/shop.py"))
        assert cluster.deploy(script(tmp_path, 2), "shop").call("answer", None) == 2
        cluster.ask("backup", backups)

    assert halfmoon("restore", backups, "--data-dir", restored).returncode == 0
    with Cluster(restored, "--keep-versions=1", "--engines=1") as cluster:
        client = cluster.client("shop")
        assert client.call("answer", None) == 2
        [second] = restored.glob("engine*/binaries/*")
        cluster.ask("rollback", "--namespace=shop")
        assert client.call("answer", None) == 1

        # An engine keeps the version that a worker still runs.
        cluster.deploy(script(tmp_path, 3), "shop")

    with Cluster(restored, "--keep-versions=1", "--engines=1") as cluster:
        assert cluster.deploy(script(tmp_path, 4), "shop").call("answer", None) == 4
        until(lambda: not second.exists() and not list(restored.glob("engine*/scratch/*")))


def test_an_engine_without_the_runtime_refuses_a_deployment_and_leaves_calls(tmp_path: Path) -> None:
    runtime = tmp_path / "python/bin/python3.99"
    write(runtime.parent, {runtime.name: f'#!/bin/sh\nexec {Path(sys.executable).resolve()} "$@"'})
    runtime.chmod(0o755)
    bundle = tmp_path / "shop.zip"
    with zipfile.ZipFile(io.BytesIO(pack(script(tmp_path, 7)))) as old, zipfile.ZipFile(bundle, "w") as new:
        description = json.dumps(DESCRIPTION | {"runtime": runtime.name, "entry": "__main__.py"})
        for entry in old.infolist():
            new.writestr(entry, description if entry.filename == "halfmoon.json" else old.read(entry))

    with Cluster(tmp_path / "data", "--engines=1", f"--runtimes={runtime}") as cluster:
        cluster.deploy(bundle, "shop")
        places = [f"--meta={cluster.data / 'meta'}", f"--data-dir={tmp_path / 'late'}"]
        command = [str(PROGRAM), "run", "--role=engine", "--node=30", "--http=127.0.0.1:0", *places]
        with subprocess.Popen(command) as engine:
            try:
                late = until(lambda: gateway_of(cluster, 30))
                assert hm.Client(late, retry_for=0).call("shop.answer", None, key="once") == 7
                status = halfmoon("status", f"--server={late}").stdout
                assert "engine 30 cannot start the program of shop.answer" in status
                assert 'needs the runtime "python3.99"' in status

                refusal = halfmoon("deploy", bundle, f"--server={cluster.engines[0]}").stderr
                assert 'needs the runtime "python3.99", and engine 30 has' in refusal
            finally:
                engine.kill()


def gateway_of(cluster: Cluster, engine: int) -> str | None:
    nodes = cluster.ask("node", "list")["nodes"]
    return next((it["gateway"] for it in nodes if it["node"] == engine and it["state"] == "up"), None)
