"""What a client sends, when it sends it again, and what the answers mean. Nothing here does I/O.

An exchange is a generator. It yields requests and pauses (seconds), and gets what became of each request.
"""

import json
import math
import random
import time
import uuid
import zlib
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias
from urllib.parse import quote

from halfmoon._answers import INSTANCE, Answer, Form, is_invocation, is_outcome, is_resolved
from halfmoon._errors import ApiError, Cancelled, Fail, InDoubt, Parked, Unavailable, Unknown
from halfmoon._http import NoAnswer, Request, Server
from halfmoon._json import encode_json
from halfmoon._spread import Spread
from halfmoon._types import Duration, T, to_timedelta

Exchange: TypeAlias = Generator[Request | float, Answer | NoAnswer | None, T]

# How long one request waits for the end of its call, in seconds. Proxies usually allow a minute.
WAIT_MAX_S = 30.0
# How much longer than that the client waits for the answer.
GRACE_S = 10.0
# The pauses between requests grow from the first to the longest, in seconds.
PAUSE_FIRST_S = 0.02
PAUSE_MAX_S = 1.0
# With these codes, an engine says that the request has had no effect, and may be sent again.
TRANSIENT = ("body_timeout", "overloaded", "unavailable", "gave_up")
# These codes say how the call has ended, or that it is parked.
VERDICTS = {"function_failed": Fail, "in_doubt": InDoubt, "cancelled": Cancelled, "parked": Parked}
# These refusals also say what has become of an earlier request that got no answer.
CONCLUSIVE = ("key_reused", "resolved_otherwise")


@dataclass(frozen=True)
class Running:
    """A call that has not ended."""

    id: str
    # A call that was found by its id has none.
    key: str | None


@dataclass(frozen=True)
class CallState:
    """What a call does now."""

    state: str
    """`running`, `waiting`, `retrying`, `parked` or `finished`."""
    detail: str | None
    """What the call waits for, or its last error."""


class Cluster:
    """The engines of a client, and its settings."""

    def __init__(
        self,
        servers: str | Sequence[str],
        token: str | None,
        namespace: str | None,
        retry_for: Duration,
        *,
        spread: bool = False,
    ) -> None:
        self.servers = [
            Server.parse(it) for it in (servers.split(",") if isinstance(servers, str) else servers)
        ]
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        self._namespace = namespace
        self._retry_for_s = to_timedelta(retry_for).total_seconds()
        # The engine that has answered last.
        self._current = 0
        self._spread = Spread(len(self.servers), time.monotonic) if spread else None

    def call(
        self,
        function: str,
        input: bytes,
        key: str | None,
        headers: Mapping[str, str] | None,
        timeout: Duration | None,
    ) -> Exchange[bytes | Running]:
        key = _key_or_new(key)
        path, end = f"/v1/functions/{self._name(function)}/invoke", _end_after(timeout)
        has_begun = False
        while True:
            wait_s = min(max(end - time.monotonic(), 0.001), WAIT_MAX_S)
            own = {"idempotency-key": key, "halfmoon-deadline-ms": str(math.ceil(wait_s * 1000))}
            whole = _merge(headers, own)
            answer = yield from self._send("POST", path, is_outcome, whole, input, wait_s, end, has_begun)
            if answer.status != 202:
                return answer.body
            if time.monotonic() >= end:
                return Running(json.loads(answer.body)["id"], key)
            has_begun = True

    def start(
        self, function: str, input: bytes, key: str | None, headers: Mapping[str, str] | None
    ) -> Exchange[Running]:
        key = _key_or_new(key)
        path = f"/v1/functions/{self._name(function)}/start"
        whole = _merge(headers, {"idempotency-key": key})
        answer = yield from self._send("POST", path, is_outcome, whole, input)
        # If the call has ended already, the body is its result.
        id = json.loads(answer.body)["id"] if answer.status == 202 else answer.headers[INSTANCE]
        return Running(id, key)

    def result(self, call: Running, timeout: Duration | None) -> Exchange[bytes | None]:
        """Asks until a call has ended. Sending it again would repeat it if its key has expired."""
        end, pause_s = _end_after(timeout), PAUSE_FIRST_S
        while True:
            wait_s = min(max(end - time.monotonic(), 0.0), WAIT_MAX_S)
            path = f"/v1/invocations/{call.id}?exact=true&wait_ms={math.ceil(wait_s * 1000)}"
            try:
                answer = yield from self._send("GET", path, is_invocation, {}, b"", wait_s, end)
            except (Unavailable, Unknown) as error:
                raise Unknown(error.args[0], call.key) from None

            status = json.loads(answer.body)
            if status.get("state") in ("finished", "parked"):
                return _result_of(status)
            if time.monotonic() >= end:
                return None
            # An engine answers early if the call is tried again, and one of an earlier release always does.
            yield min(pause_s, max(end - time.monotonic(), 0.0))
            pause_s = min(pause_s * 2, PAUSE_MAX_S)

    def find(self, function: str, key: str | None, id: str | None) -> Exchange[Running]:
        if key is not None and id is None:
            path = f"/v1/functions/{self._name(function)}/invocation?key={quote(key, safe='')}"
        elif id is not None and key is None:
            path = f"/v1/invocations/{quote(id, safe='')}"
        else:
            raise TypeError("find takes either key= or id=")
        answer = yield from self._send("GET", path, is_invocation, {}, b"", 0.0)
        return Running(json.loads(answer.body)["id"], key)

    def state(self, call: Running) -> Exchange[CallState]:
        answer = yield from self._send("GET", f"/v1/invocations/{call.id}", is_invocation, {}, b"", 0.0)
        status = json.loads(answer.body)
        detail = status.get("error", {}).get("message") or status.get("trouble") or status.get("what")
        return CallState(status["state"], detail)

    def cancel(self, call: Running) -> Exchange[None]:
        yield from self._send("POST", f"/v1/invocations/{call.id}/cancel", is_invocation, {}, b"")

    def resolve(self, table: str, key: bytes, value: bytes) -> Exchange[None]:
        path = f"/v1/tables/{self._name(table)}/resolve?key={quote(key, safe='')}"
        yield from self._send("POST", path, is_resolved, {}, value)

    def _name(self, name: str) -> str:
        return quote(f"{self._namespace}.{name}" if self._namespace and "." not in name else name, safe="")

    def _send(
        self,
        method: str,
        path: str,
        form: Form,
        headers: dict[str, str],
        body: bytes,
        wait_s: float = WAIT_MAX_S,
        end: float = math.inf,
        may_have_begun: bool = False,
    ) -> Exchange[Answer]:
        """Sends a request to one engine after the other, until one takes it or refuses it for good."""
        headers, key = _merge(self._headers, headers), headers.get("idempotency-key")
        index, failures, distrusted, pause_s = self._current, 0, 0, PAUSE_FIRST_S
        if self._spread:
            # Requests with one key meet at one engine, which runs the function once for all of them.
            index = self._spread.choose(zlib.crc32((key or path).encode()))
        while True:
            sent = time.monotonic()
            whole = headers | _headers_to_see(self._spread, headers) if self._spread else headers
            server, is_last = self.servers[index], (failures + 1) % len(self.servers) == 0
            timeout_s, is_sole = wait_s + GRACE_S, len(self.servers) == 1
            answer = yield Request(server, method, path, whole, body, timeout_s, form, is_last, is_sole)
            if self._spread:
                _note(self._spread, index, answer, time.monotonic() - sent)
            if isinstance(answer, Answer) and answer.status not in (429, 503):
                self._current = index
            if isinstance(answer, Answer) and answer.status in (200, 202):
                return answer

            if isinstance(answer, Answer):
                answer = _failure_of(answer, key, may_have_begun=may_have_begun and method != "GET")
            assert answer is not None
            pause_s = max(pause_s, 2 * answer.asked_s)
            may_have_begun |= answer.was_sent
            index, failures = (index + 1) % len(self.servers), failures + 1
            # No engine has a certificate that this client trusts, and waiting does not change that.
            distrusted = distrusted + 1 if answer.is_distrusted else 0
            end = min(end, time.monotonic() + (0 if distrusted >= len(self.servers) else self._retry_for_s))

            if is_last:
                left_s = end - time.monotonic()
                if left_s <= 0:
                    raise Unknown(answer.why, key) if may_have_begun else Unavailable(answer.why)
                yield min(pause_s * random.uniform(0.5, 1.0), left_s)
                pause_s = min(pause_s * 2, PAUSE_MAX_S)


def _headers_to_see(spread: Spread, given: Mapping[str, str]) -> dict[str, str]:
    """The headers with which a call sees what its client has seen."""
    need = spread.need()
    if isinstance(need, int) and "halfmoon-cursor" not in given:
        return {"halfmoon-cursor": str(need)}
    return {} if need is None else {"halfmoon-consistency": "linearizable"}


def _note(spread: Spread, engine: int, answer: Answer | NoAnswer | None, took_s: float) -> None:
    if isinstance(answer, Answer) and answer.status not in (429, 502, 503, 504):
        cursor = answer.headers.get("halfmoon-cursor", "")
        spread.note_answer(engine, int(cursor) if cursor.isdecimal() else None)
    else:
        spread.note_failure(engine, took_s)


def _failure_of(answer: Answer, key: str | None, *, may_have_begun: bool) -> NoAnswer:
    """Raises the error of an answer, unless the request may be sent again."""
    try:
        problem = json.loads(answer.body)["error"]
        code, message, hint = problem["code"], problem["message"], problem.get("hint")
    except (ValueError, KeyError, TypeError):
        why = f"the answer does not parse: {answer.quote()}"
        return NoAnswer(why, was_sent=True, asked_s=answer.asked_pause_s())

    if code in VERDICTS:
        raise _verdict_of(problem)(message)
    error = ApiError(answer.status, code, f"{message}; {hint}" if hint else message)
    if code in TRANSIENT or answer.status == 429:
        return NoAnswer(str(error), was_sent=False, asked_s=answer.asked_pause_s())
    if answer.status >= 500:
        return NoAnswer(str(error), was_sent=True)

    # The refusal says nothing about an earlier request that got no answer.
    if may_have_begun and code not in CONCLUSIVE:
        raise Unknown(str(error), key) from error
    raise error


def _verdict_of(problem: dict[str, Any]) -> type[Exception]:
    verdict = VERDICTS.get(problem["code"], Fail)
    return Cancelled if verdict is Fail and problem.get("cancelled") else verdict


def _result_of(status: dict[str, Any]) -> bytes:
    if problem := status.get("error"):
        raise (Parked if status["state"] == "parked" else _verdict_of(problem))(problem["message"])
    if "result_text" in status:
        return str(status["result_text"]).encode()
    # An engine of an earlier release parses a result that is JSON.
    return bytes(status["result_bytes"]) if "result_bytes" in status else encode_json(status.get("result"))


def _key_or_new(key: str | None) -> str:
    return str(uuid.uuid4()) if key is None else key


def _end_after(timeout: Duration | None) -> float:
    return math.inf if timeout is None else time.monotonic() + to_timedelta(timeout).total_seconds()


def _merge(first: Mapping[str, str] | None, second: Mapping[str, str]) -> dict[str, str]:
    merged = {name.lower(): value for name, value in (first or {}).items()}
    if "idempotency-key" in merged:
        raise ValueError("give the idempotency key as key=")
    merged.update(second)
    for name, value in merged.items():
        if not (name + value).isprintable():
            raise ValueError(f"the header {name!r} has a character that HTTP does not allow")
    return merged
