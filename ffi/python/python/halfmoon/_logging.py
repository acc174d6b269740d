"""Gives the lines of `logging` to the call that has written them."""

import contextvars
import logging
import sys

from halfmoon._attempt import Attempt
from halfmoon._errors import Ended, Misuse

LEVELS = ((logging.ERROR, "error"), (logging.WARNING, "warning"), (logging.INFO, "info"))

# The attempt whose code runs. Its tasks inherit it, and so does `asyncio.to_thread`.
running: contextvars.ContextVar[Attempt | None] = contextvars.ContextVar("halfmoon", default=None)


class CallHandler(logging.Handler):
    """Takes the place of a handler that prints. That one keeps the lines that belong to no call."""

    def __init__(self, printer: logging.Handler) -> None:
        super().__init__(printer.level)
        self._printer = printer
        self.filters = printer.filters

    def emit(self, record: logging.LogRecord) -> None:
        attempt = running.get()
        if attempt is None:
            self._printer.emit(record)
            return

        level = next((name for least, name in LEVELS if record.levelno >= least), "debug")
        try:
            for line in self._printer.format(record).splitlines():
                attempt.operations.log(level, line.encode(errors="backslashreplace").decode())
        except (Ended, Misuse):
            # The attempt is over, another task is in an operation, or this is a child process.
            self._printer.emit(record)
        except Exception:
            self.handleError(record)


def capture() -> None:
    """Call this after the application is imported, because it sets up its own handlers then."""
    root = logging.getLogger()
    if not root.handlers:
        # This stands for `logging.lastResort`, and for the handler that `logging.warning()` would add.
        root.addHandler(logging.StreamHandler())
        root.handlers[0].addFilter(_has_no_other_handler)
    for logger in [root, *logging.Logger.manager.loggerDict.values()]:
        if isinstance(logger, logging.Logger):
            logger.handlers[:] = [CallHandler(it) if _prints(it) else it for it in logger.handlers]


def _has_no_other_handler(record: logging.LogRecord) -> bool:
    logger = logging.getLogger(record.name)
    while logger.parent and not logger.handlers:
        logger = logger.parent
    return logger.parent is None and len(logger.handlers) == 1


def _prints(handler: logging.Handler) -> bool:
    return type(handler) is logging.StreamHandler and handler.stream in (sys.stdout, sys.stderr)
