"""The settings of a client. As for the command, a variable goes before the file of settings."""

import codecs
import os
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

DEFAULT_SERVER = "localhost:8080"
YES = ("true", "t", "yes", "y", "on", "1")
NO = ("false", "f", "no", "n", "off", "0")


@dataclass(frozen=True)
class Setting:
    text: str
    # What a relative path in the text is relative to.
    directory: Path = Path()

    def path(self) -> Path:
        return self.directory / os.path.expanduser(self.text)


class Settings:
    def __init__(self) -> None:
        named = os.environ.get("HALFMOON_CONFIG")
        home = os.environ.get("XDG_CONFIG_HOME", "")
        usual = os.path.join(home if os.path.isabs(home) else "~/.config", "halfmoon", "config.toml")
        self._path = Setting(named or usual).path()
        self._file: dict[str, Any] = {}
        try:
            self._file = tomllib.loads(read_text(self._path))
        except OSError:
            # A service often may not read its user's home directory.
            if named:
                raise
        except ValueError as error:
            raise ValueError(f"the configuration file {self._path} is wrong: {error}") from None

    def server(self) -> str:
        found = self._find("server")
        return found.text if found else DEFAULT_SERVER

    def spread(self) -> bool:
        found = self._find("spread")
        word = found.text.strip().lower() if found else "false"
        if word not in YES + NO:
            raise ValueError(f"the setting spread is {word!r}, and has to be true or false")
        return word in YES

    def token(self, given: str | None) -> str | None:
        """A token is given as it is, or as `@` and its file."""
        found = Setting(given) if given else self._find("token")
        if found and found.text.startswith("@"):
            return read_text(Setting(found.text[1:], found.directory).path()).strip()
        return found.text.strip() if found else None

    def ca(self) -> Path | None:
        if found := self._find("ca"):
            return found.path()
        keys = self._find("tls_dir")
        return keys.path() / "ca.pem" if keys else None

    def _find(self, name: str) -> Setting | None:
        if text := os.environ.get(f"HALFMOON_{name.upper()}"):
            return Setting(text)
        value = self._file.get(name)
        text = ",".join(value) if isinstance(value, list) else value
        return Setting(str(text), self._path.parent) if text else None


def read_text(path: Path) -> str:
    """PowerShell writes what it redirects as UTF-16."""
    content = path.read_bytes()
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")
