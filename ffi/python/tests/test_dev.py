"""`halfmoon dev` with a program: it deploys each saved change, and shows what goes wrong."""

import os
import shutil
import subprocess
from pathlib import Path

from conftest import ROOT, halfmoon
from terminal import Terminal

DEPLOYED = "deployed version"
APP = """\
import os
import halfmoon as hm
from words import GREETING

app = hm.App()

@app.function
def greet(ctx: hm.Ctx) -> str:
    ctx.log("a logged line")
    print("a printed line")
    return f"{GREETING} {os.environ['WHO']}"
"""
FAILING = """
@app.function
def divide(ctx: hm.Ctx, by: int) -> float:
    ctx.log("dividing")
    return 1 / by

@app.function
def inner(ctx: hm.Ctx) -> None:
    print("a line of a callee")

@app.function
def outer(ctx: hm.Ctx) -> None:
    ctx.call(inner, None)
"""


def test_a_file_in_python_is_deployed_at_each_change_and_its_errors_are_shown(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(APP)
    with Terminal(tmp_path, "halfmoon dev shop.py --env WHO=Ada") as dev:
        dev.wait_for("shop.py is not deployed", "No module named 'words'")
        dev.save("words.py", "GREETING = 'hello'")
        dev.wait_for(DEPLOYED)
        assert dev.run("halfmoon invoke greet") == '"hello Ada"\n'
        dev.wait_for("a logged line", "a printed line")

        dev.save("words.py", "GREETING = ")
        dev.wait_for("SyntaxError", "shop.py is not deployed")
        assert dev.run("halfmoon invoke greet") == '"hello Ada"\n'
        dev.save("words.py", "GREETING = 'hi'")
        dev.wait_for(DEPLOYED)
        assert dev.run("halfmoon invoke greet") == '"hi Ada"\n'

        dev.save("shop.py", APP + FAILING)
        dev.wait_for(DEPLOYED)
        dev.run("halfmoon invoke outer")
        dev.wait_for("a line of a callee")
        call = dev.run("halfmoon invoke divide 0 --async").split()[-1]
        dev.wait_for("return 1 / by", f"{call[:12]} divide is retrying: ZeroDivisionError: division")
        assert dev.run("halfmoon invocations").endswith("  ZeroDivisionError: division by zero\n")

        dev.save("shop.py", APP)
        dev.wait_for("removed")
        assert "no such function" in dev.run("halfmoon invoke outer")

    # Each attempt has logged the line, and engines have it in their own log, too.
    assert [dev.shown().count(line) for line in ("dividing", "a line of a callee", DEPLOYED)] == [1, 1, 4]


def test_a_project_in_python_is_deployed_with_a_token_and_with_its_new_packages(tmp_path: Path) -> None:
    assert halfmoon("new", "--python", tmp_path / "counter").returncode == 0
    token = halfmoon("token", "add", "me", "--rights=admin", "--tokens", tmp_path / "tokens").stdout.strip()
    app = (tmp_path / "counter/app.py").read_text()
    (tmp_path / "counter/mails/en").mkdir(parents=True)
    (tmp_path / "counter/mails/en/welcome.txt").write_text("Hello")

    with Terminal(tmp_path, "halfmoon dev counter --tokens tokens", HALFMOON_TOKEN=token) as dev:
        dev.wait_for(DEPLOYED)
        dev.save("counter/app.py", "from steps.sizes import STEP\n" + app.replace("+ 1", "+ STEP"))
        dev.wait_for("No module named 'steps'")
        dev.clear()
        (tmp_path / "counter/steps").mkdir()
        dev.wait_for("No module named 'steps'")
        dev.save("counter/steps/sizes.py", "STEP = 5")
        dev.wait_for(DEPLOYED)
        assert dev.run("""halfmoon invoke count '{"page": "home"}'""") == "5\n"

        # The only function gets another name, and a module in a folder that has other files.
        dev.save("counter/app.py", "import mails.en.text\n" + app.replace("def count", "def add"))
        dev.wait_for("No module named 'mails'")
        dev.save("counter/mails/en/text.py", "")
        dev.wait_for("removed")
        assert "no such function" in dev.run("halfmoon invoke count")


def test_a_project_in_rust_is_built_at_each_change(tmp_path: Path) -> None:
    assert halfmoon("new", tmp_path / "counter").returncode == 0
    # So cargo takes the packages that it has already.
    shutil.copy(ROOT / "Cargo.lock", tmp_path / "counter")
    main = (tmp_path / "counter/src/main.rs").read_text()
    count = """halfmoon invoke count '{"page": "home"}'"""
    settings = {"CARGO_TARGET_DIR": "target", "CARGO_NET_OFFLINE": "true", "CARGO_PROFILE_DEV_DEBUG": "0"}
    # On a busy machine, the SDK takes longer to compile than a terminal waits.
    subprocess.run(["cargo", "build"], cwd=tmp_path / "counter", env=os.environ | settings, check=True)

    with Terminal(tmp_path, "halfmoon dev counter", **settings) as dev:
        dev.wait_for(DEPLOYED)
        assert dev.run(count) == "1\n"
        dev.save("counter/src/main.rs", main.replace("+ 1", '+ include!("../step.txt")'))
        dev.wait_for("step.txt", "counter is not deployed")
        dev.save("counter/step.txt", "10")
        dev.wait_for(DEPLOYED)
        assert dev.run(count) == "11\n"
        dev.save("counter/step.txt", 'if old.is_some() { panic!("a bug") } else { 0 }')
        dev.wait_for(DEPLOYED)
        dev.run(f"{count} --async")
        dev.wait_for("count is retrying: the function panicked", "a bug")


def test_what_cannot_be_kept_deployed_is_refused_before_a_cluster_starts(tmp_path: Path) -> None:
    assert halfmoon("new", "--python", tmp_path / "shop").returncode == 0
    for program, data, why in [
        ("gone.py", "data", "cannot read"),
        (".", "data", "is no program"),
        ("shop/pyproject.toml", "data", "is no program"),
        ("shop", "shop/data", "is in the project"),
    ]:
        done = halfmoon("dev", tmp_path / program, "--port=0", "--data-dir", tmp_path / data)
        assert (done.returncode, why in done.stderr, (tmp_path / data).exists()) == (1, True, False)
