"""Decides whether an engine has given an answer, and to this request. Nothing here does I/O.

A1. Each request has an id of its own. An engine names that id in its answer, with the status and the length.
    An answer that names anything else does not count.
A2. A proxy may drop the id, from the request or from the answer. Then an answer counts only if it has the
    form that an engine gives to such a request.
A3. Such an answer has to be about the right call. The id of a call follows from its function and its key. A
    proxy may rewrite those, so this is asked of a server only once one of its ids has followed.

Rust has the same rules. All clients run the cases in its `misbehaving.json`.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias
from urllib.parse import unquote

from halfmoon._ids import id_of

REQUEST_ID = "halfmoon-request-id"
IN_REPLY_TO = "halfmoon-in-reply-to"
INSTANCE = "halfmoon-instance"
CURSOR = "halfmoon-cursor"
# The advice if a proxy may strip headers.
PASS_ON = "let proxies pass on Idempotency-Key and all headers halfmoon-*, in both directions"
# The longest pause that an answer may ask for, in seconds.
ASKED_MAX_S = 30
# The most bytes of a body that an error quotes.
QUOTED_MAX_BYTES = 200

# The errors of engines, by their status.
CODES = {
    400: ("bad_request", "needs_tls"),
    401: ("unauthorized",),
    403: ("forbidden",),
    404: ("unknown_function", "unknown_invocation", "unknown_table", "unknown_object", "no_such_path"),
    405: ("wrong_method",),
    408: ("body_timeout",),
    409: (
        *("cancelled", "not_parked", "not_failed", "had_effects", "resolved_otherwise"),
        *("deploy_refused", "secret_refused", "table_refused"),
    ),
    410: ("input_gone", "snapshot_gone", "cursor_gone"),
    413: ("too_large",),
    415: ("unsupported_encoding",),
    422: ("function_failed", "in_doubt", "key_reused"),
    429: ("overloaded",),
    500: ("parked",),
    503: ("unavailable", "gave_up", "unknown"),
}
# These say what has become of a call, and so name it.
OF_CALLS = ("function_failed", "in_doubt", "cancelled", "parked", "key_reused")


@dataclass(frozen=True)
class Answer:
    status: int
    # The names are in lower case.
    headers: dict[str, str]
    body: bytes

    def asked_pause_s(self) -> int:
        """For how long an overloaded server wants to be left alone."""
        asked = self.headers.get("retry-after", "")
        return min(int(asked), ASKED_MAX_S) if self.status == 429 and asked.isdecimal() else 0

    def names_proxy(self) -> bool:
        """Whether a proxy has left its name. Engines send neither of these headers."""
        return "server" in self.headers or "via" in self.headers

    def may_pass(self) -> bool:
        """Whether the status says that the same request may get another answer later."""
        return self.status >= 500 or self.status in (408, 429)

    def quote(self) -> str:
        return f"{self.status} {self.body[:QUOTED_MAX_BYTES].decode(errors='replace')!r}"


# Whether an answer has the form that a success of some request has.
Form: TypeAlias = Callable[[Answer], bool]


class Judge:
    """Judges the answers of one server."""

    def __init__(self) -> None:
        self._has_id_followed = False

    def find_fault(self, answer: Answer, *, id: str, key: str | None, path: str, form: Form) -> str | None:
        """Why this is no engine's answer to the request with this id, idempotency key and path."""
        if (named := answer.headers.get(IN_REPLY_TO)) is not None:
            rest = f"; status={answer.status}; length={len(answer.body)}"
            if named == id + rest:
                return None
            if named.startswith(id):
                return (
                    f"its header {IN_REPLY_TO} names another status or length, "
                    "so a proxy has probably changed it"
                )
            # An engine names the key of a request that has come without an id.
            if key is None or named != key.strip(" ") + rest:
                return f"its header {IN_REPLY_TO} names another request, so it probably comes from a cache"

        if not (form(answer) if answer.status in (200, 202) else _is_error(answer)):
            return _explain_form(answer, path)
        call = answer.headers.get(INSTANCE)
        if call is None or self._may_be_about(call, path, key):
            return None
        cause = "it probably comes from a cache, or a proxy strips headers"
        return f"it is about another call, so {cause}; {PASS_ON}"

    def _may_be_about(self, call: str, path: str, key: str | None) -> bool:
        # A request may name only some digits of the id.
        if named := re.match(r"/v1/invocations/([0-9a-f]+)($|[/?])", path.lower()):
            return named[1] in call
        if not (named := re.fullmatch(r"/v1/functions/(.+)/\w+(?:\?key=(.*))?", path)):
            return path.startswith("/v1/invocations/")

        key = (unquote(named[2] or "") if key is None else key).strip(" ")
        # Engines drop the quotes of a key. The log may still have a call under the key with quotes.
        if not key or key.startswith('"'):
            return True
        if follows(call, named[1], key):
            self._has_id_followed = True
            return True
        return not self._has_id_followed


def follows(call: str, function: str, key: str) -> bool:
    """Whether the id of a call follows from this function and this key."""
    function, key = function if "." in function else f"default.{function}", key.strip(" ")
    quoted = '"' + re.sub(r'["\\]', r"\\\g<0>", key) + '"'
    return any(call == id_of(function, form.encode()) for form in (key, quoted))


def _explain_form(answer: Answer, path: str) -> str:
    of_calls = {200: [INSTANCE, CURSOR], 202: [INSTANCE]} if path.endswith(("/invoke", "/start")) else {}
    missing = [it for it in [IN_REPLY_TO, *of_calls.get(answer.status, [])] if it not in answer.headers]
    lack = f"the header{'s' * (len(missing) > 1)} {', '.join(missing)}" if missing else "the form of one"
    if answer.may_pass():
        return f"it lacks {lack}, so a proxy probably limits requests, or has got no answer from an engine"
    return f"it lacks {lack}, so a proxy probably strips headers, or has answered by itself; {PASS_ON}"


def is_outcome(answer: Answer) -> bool:
    """The result of a call, or the news that it goes on."""
    if answer.status == 202:
        return is_invocation(answer)
    # A body that only ends with its connection may have been cut.
    has_length = "content-length" in answer.headers or "transfer-encoding" in answer.headers
    return answer.headers.get(CURSOR, "").isdecimal() and INSTANCE in answer.headers and has_length


def is_invocation(answer: Answer) -> bool:
    document = _object_in(answer)
    return INSTANCE in answer.headers and all(isinstance(document.get(it), str) for it in ("id", "status"))


def is_resolved(answer: Answer) -> bool:
    return type(_object_in(answer).get("cursor")) is int


def _is_error(answer: Answer) -> bool:
    """Other servers have errors with a code and a message, too. So all else has to fit."""
    error = _object_in(answer).get("error")
    if not isinstance(error, dict) or error.get("code") not in CODES.get(answer.status, ()):
        return False
    if error["code"] in OF_CALLS:
        return INSTANCE in answer.headers
    return "hint" in error or answer.status < 500 or error["code"] == "unknown"


def _object_in(answer: Answer) -> dict[str, Any]:
    try:
        document = json.loads(answer.body)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}
