"""Y14. A function reaches the world outside only in a side effect. Any other request fails the attempt.

Python has no audit event for a send, and a client with a pool makes no new connection. An audit hook would
also slow down each `id()`. So the methods themselves are wrapped.
"""

import functools
import importlib.abc
import importlib.machinery
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Any

from halfmoon import _scopes
from halfmoon._scopes import Code

# What these packages do is no request of the function: imports, lines of a log, pools of processes,
# debuggers, and questions about the machine.
FREE_PACKAGES = frozenset(
    {"importlib", "logging", "multiprocessing", "bdb", "debugpy", "pydevd", "ctypes", "platform", "uuid"}
)
# Nor is the end of a connection, such as the last message of TLS.
FREE_FUNCTIONS = frozenset({"__del__", "_start_shutdown"})

CONNECTS = "opens a connection"
SENDS = "sends a request"
STARTS = "starts a program"
# Why code must not do that.
REASONS = {
    Code.FUNCTION: "outside of a side effect{}. It would do that again after each wait or crash",
    Code.SQL_BODY: "in the body of a SQL step{}. It would do that again after each conflict",
}


def install() -> None:
    _guard(socket.socket, ["connect", "connect_ex"], CONNECTS)
    _guard(socket.socket, ["send", "sendall", "sendto", "sendmsg", "sendfile"], SENDS, unless=_is_pair)
    _guard(ssl.SSLSocket, ["send", "write"], SENDS)
    _guard(subprocess.Popen, ["__init__"], STARTS)
    _guard(os, ["system", "posix_spawn", "posix_spawnp"], STARTS)
    if psycopg := sys.modules.get("psycopg"):
        _guard_psycopg(psycopg)
    else:
        sys.meta_path.insert(0, AfterImport("psycopg", _guard_psycopg))


def _guard_psycopg(psycopg: ModuleType) -> None:
    """Its sockets belong to libpq. It drives each statement with `wait`."""

    def is_in_step(_: object) -> bool:
        scope = _scopes.current.get()
        return scope is not None and scope.code is Code.SQL_BODY

    for kind in (psycopg.Connection, psycopg.AsyncConnection):
        kind.connect = classmethod(_guarded(kind.connect.__func__, CONNECTS, is_in_step))
        _guard(kind, ["wait"], SENDS, is_in_step)
    vars(psycopg)["connect"] = psycopg.Connection.connect


def _guard(owner: object, names: list[str], does: str, unless: Callable[[Any], bool] | None = None) -> None:
    for name in names:
        setattr(owner, name, _guarded(getattr(owner, name), does, unless))


def _guarded(function: Any, does: str, unless: Callable[[Any], bool] | None = None) -> Callable[..., Any]:
    @functools.wraps(function)
    def guarded(*args: Any, **kwargs: Any) -> Any:
        scope = _scopes.responsible()
        reason = scope and not (unless and unless(args[0])) and REASONS.get(scope.code)
        if scope and reason and not any(map(_is_free, _scopes.frames())):
            raise scope.note(
                f"the function {does} {reason.format(_scopes.place())}. Move it into a function of its own, "
                "such as `send`, and call `ctx.side_effect(send, ...)`. For PostgreSQL, there is `ctx.sql`"
            )
        return function(*args, **kwargs)

    return guarded


def _is_free(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package in FREE_PACKAGES or frame.f_code.co_name in FREE_FUNCTIONS


def _is_pair(sender: socket.socket) -> bool:
    """Threads wake an event loop through such a socket."""
    try:
        return sender.family == socket.AF_UNIX and not sender.getpeername()
    except OSError:
        return False


class AfterImport(importlib.abc.MetaPathFinder):
    """Calls a function with a module once that is imported."""

    def __init__(self, name: str, then: Callable[[ModuleType], None]) -> None:
        self._name, self._then = name, then

    def find_spec(self, name: str, path: object, target: object = None) -> Any:
        spec = importlib.machinery.PathFinder.find_spec(name) if name == self._name else None
        if spec and spec.loader:
            loader: Any = spec.loader
            execute = loader.exec_module

            def execute_and_go_on(module: ModuleType) -> None:
                execute(module)
                self._then(module)

            loader.exec_module = execute_and_go_on
        return spec
