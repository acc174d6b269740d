"""Does what the tutorial says, block by block, and compares what comes of it with the page.

python    is saved under the last name of a file that the text before it has
diff      changes `tickets.py`. The changes of one section are saved together
console   has commands with their output. The first command keeps running
text      is what the first command shows next
"""

import re
import time
from functools import reduce
from pathlib import Path

from conftest import ROOT, TIMEOUT_S
from terminal import Terminal

BLOCK = re.compile(r"(.*?)```(\w+)\n(.*?)```", re.DOTALL)
# What differs from run to run: times, ids, ports, durations, and the width of columns.
VARYING = {
    r"\d{4}-\d\d-\d\dT[\d:.]+Z": "TIME",
    r"\b[0-9a-f]{12,}\b": "ID",
    r"(?<=127\.0\.0\.1:)\d+": "PORT",
    r" \((\d+(m|s|ms) ?)+\)": "",
    r"\b[\d.]+ ?(s|min)\b( \([\d:]+\))?": "DURATION",
    r" +": " ",
}


def steady(text: str) -> str:
    for pattern, name in VARYING.items():
        text = re.sub(pattern, name, text)
    return text


def pattern_of(expected: str) -> re.Pattern[str]:
    """A line with only `…` stands for any lines."""
    lines = steady(expected).splitlines(keepends=True)
    return re.compile("".join(r"(.*\n)*?" if line == "…\n" else re.escape(line) for line in lines))


def patched(text: str, diff: str) -> str:
    lines = diff.splitlines(keepends=True)
    old, new = ("".join(line[1:] for line in lines if line[0] != other) for other in "+-")
    assert text.count(old) == 1, old
    return text.replace(old, new)


def last_program() -> str:
    """The program of the tutorial, with all of its changes."""
    (_, _, program), *blocks = BLOCK.findall((ROOT / "docs/tutorial.md").read_text())
    return reduce(patched, (block for _, kind, block in blocks if kind == "diff"), str(program))


def wait_for(dev: Terminal, expected: str) -> None:
    dev.wait_until(lambda shown: bool(pattern_of(expected).search(steady(shown))))


def run(dev: Terminal, command: str, expected: str) -> None:
    """A reader takes some seconds between two commands. Instead, a command is repeated until it is answered.

    That hides no second effect: each call has a key, and a promise is resolved once.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not pattern_of(expected).fullmatch(steady(shown := dev.run(command))):
        assert expected, f"{command}\n{shown}"
        assert time.monotonic() < deadline, f"{command}\n{shown}"
        time.sleep(0.1)


def test_each_command_of_the_tutorial_prints_what_the_page_shows(tmp_path: Path) -> None:
    (_, _, program), (_, _, start), *blocks = BLOCK.findall((ROOT / "docs/tutorial.md").read_text())
    (tmp_path / "tickets.py").write_text(program)
    command, _, expected = start.removeprefix("$ ").partition("\n")

    with Terminal(tmp_path, command) as dev:
        wait_for(dev, expected)
        for before, kind, block in blocks:
            if kind == "diff":
                program = patched(program, block)
                continue
            if program != (tmp_path / "tickets.py").read_text():
                dev.save("tickets.py", program)

            if kind == "python":
                dev.save(re.findall(r"`(\w+\.py)`", before)[-1], block)
            elif kind == "text":
                wait_for(dev, block)
            else:
                assert kind == "console"
                for command, expected in re.findall(r"(?m)^\$ (.*)\n((?:[^$].*\n)*)", block):
                    run(dev, command, expected)

    assert dev.shown().count("ended (signal: 9") == 7
    assert [
        dev.shown().count(f"mailing {seat} to {name}") for seat, name in (("2A", "ada"), ("3A", "bob"))
    ] == [1, 1]
