"""The exceptions of functions, of clients and of tests.

Y3. Only a `Fail` or an `InDoubt` ends a call. Any other exception may pass, so it means another attempt.
"""

import re
from datetime import timedelta

# An engine does not know the language of a function, and gives its advice for Rust and C.
WORDS_OF_PYTHON = {
    r"Function::waits, hm_app_waits": "@app.function(waits=True)",
    r"Table::watched, hm_app_watched_table": "app.table(..., watched=True)",
    r"App::table, hm_app_table": "app.table",
    r"Table::new\((.*)\)\.transactional\(\)": r"app.table(\1, ..., transactional=True)",
}


class Fail(Exception):
    """The function's own error. It is recorded as the call's result, and the caller gets its text.

    An `expected` error is a normal end, such as a hold that has expired. Its call is not listed as failed.
    """

    _is_expected = False

    def __init__(self, *args: object, expected: bool = False) -> None:
        super().__init__(*args)
        if expected:
            self._is_expected = True


class InDoubt(Exception):
    """A side effect has reached its limits, here or in a callee. It is not sent again, and may have happened.

    So this is no `Fail`. Later operations work as usual. If the function raises this or a `Fail` afterwards,
    its undo calls are made, and its call ends in doubt, unless the `Fail` is expected.
    """


class CalleeFailed(Fail):
    """A function that was called has failed."""

    def __init__(self, function: str, error: str) -> None:
        super().__init__(function, error)
        self.function = function
        self.error = error

    def __str__(self) -> str:
        return f"{self.function}: {self.error}"


class Refused(Fail):
    """The engine has refused an operation, or a name, a key or a value is too long."""

    def __init__(self, *args: object) -> None:
        super().__init__(*(_in_words_of_python(it) if isinstance(it, str) else it for it in args))


class Invalid(Fail):
    """An input does not have the type that its function asks for."""


class Cancelled(Fail):
    """Somebody has cancelled the call. This is raised once, and later operations work as usual.

    A wait, a side effect or a call raises it. A side effect that does so may have happened.
    """


class Retry(Exception):
    """Asks for another attempt, without a traceback, and not before `after` (seconds) has passed."""

    def __init__(self, why: str, *, after: float | timedelta | None = None) -> None:
        super().__init__(why)
        self.after = after


class Unreadable(Retry):
    """A call has succeeded, but its result does not have the type that was asked for. `data` is the result.

    In a function, this asks for another attempt, so the call can be resumed with a version that reads it.
    """

    def __init__(self, why: str, data: bytes = b"") -> None:
        super().__init__(why)
        self.data = data


class Ended(BaseException):
    """This attempt is over, and what the function returns is ignored. `except Exception` lets this pass."""


class NextRound(BaseException):
    """The function begins anew with this input. `except Exception` lets this pass."""

    def __init__(self, input: bytes) -> None:
        self.input = input


class Misuse(RuntimeError):
    """A context was used in a way that could differ between attempts, or break the worker."""


class NotDeterministic(AssertionError):
    """In a test, a crash has changed what a function does."""


class Parked(Exception):
    """The call has reached its limit of failed attempts. It goes on if somebody resumes it."""


class ApiError(Exception):
    """An engine has refused a request, or would do so by its size. `code` is that of the HTTP API."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(status, code, message)
        self.status = status
        self.code = code
        self.message = message

    def __str__(self) -> str:
        return f"{self.message} ({self.status} {self.code})"


class Unavailable(Exception):
    """No engine has taken the request, so it has had no effect."""


class Unknown(Exception):
    """The request may have had an effect. Send it again, a call with this `key`."""

    def __init__(self, why: str, key: str | None) -> None:
        super().__init__(why, key)
        self.key = key

    def __str__(self) -> str:
        advice = f"; send it again with the key {self.key!r}" if self.key else ""
        return f"the outcome is unknown: {self.args[0]}{advice}"


def _in_words_of_python(text: str) -> str:
    for pattern, words in WORDS_OF_PYTHON.items():
        text = re.sub(pattern, words, text)
    return text
