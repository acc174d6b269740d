"""A terminal in which `halfmoon dev` runs."""

import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from conftest import ENVIRONMENT, PROGRAM, TIMEOUT_S, until


class Terminal:
    """Its commands run in `directory`, and find their cluster as they do for a user without settings."""

    def __init__(self, directory: Path, command: str, **variables: str) -> None:
        self.directory = directory
        self._environment = ENVIRONMENT | {
            "PATH": f"{PROGRAM.parent}:{ENVIRONMENT['PATH']}",
            "XDG_DATA_HOME": str(directory / ".local"),
            "XDG_CONFIG_HOME": str(directory / ".config"),
            "HALFMOON_PORT": "0",
            **variables,
        }
        self._log = Path(tempfile.mkdtemp(prefix=".terminal", dir=directory), "log")
        self._seen = 0
        with self._log.open("a") as log:
            self._process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=directory,
                env=self._environment,
                stdout=log,
                stderr=log,
            )

    def __enter__(self) -> "Terminal":
        return self

    def __exit__(self, *exception: object) -> None:
        self._process.terminate()
        code = self._process.wait(TIMEOUT_S)
        # pytest shows this if the test fails.
        print(self.shown())
        assert code == 0

    def shown(self) -> str:
        """All that the first command has printed."""
        return self._log.read_text()

    def wait_until(self, is_there: Callable[[str], bool]) -> None:
        """Waits for something in what was printed since the last `clear`."""

        def has_come() -> bool:
            assert self._process.poll() is None
            return is_there(self.shown()[self._seen :])

        until(has_come)

    def wait_for(self, *texts: str) -> None:
        self.wait_until(lambda shown: all(text in shown for text in texts))

    def clear(self) -> None:
        self._seen = len(self.shown())

    def save(self, name: str, text: str) -> None:
        """Clears the terminal, and replaces a file as editors do."""
        self.clear()
        (self.directory / ".saved").write_text(text)
        (self.directory / ".saved").replace(self.directory / name)

    def run(self, command: str) -> str:
        """Runs a command in a second terminal. Returns what that shows."""
        shown = subprocess.run(
            ["bash", "-c", command],
            cwd=self.directory,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        ).stdout
        # Some commands end their last line only in a real terminal.
        return shown and shown.removesuffix("\n") + "\n"
