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
from dataclasses import dataclass, replace
from typing import Any, TypeAlias
from urllib.parse import quote

from halfmoon._answers import (
    INSTANCE,
    PASS_ON,
    Answer,
    Form,
    is_invocation,
    is_outcome,
    is_resolved,
)
from halfmoon._errors import ApiError, Cancelled, Fail, InDoubt, Parked, Unavailable, Unknown
from halfmoon._http import KEY, NoAnswer, Request, Server
from halfmoon._json import encode_json
from halfmoon._keys import Keys
from halfmoon._sizes import check_idempotency_key, check_input, check_key, check_name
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
        has_authority: bool = False,
    ) -> None:
        addresses = servers.split(",") if isinstance(servers, str) else servers
        self.servers = [Server.parse(it, has_authority=has_authority) for it in addresses]
        self.headers = {"authorization": f"Bearer {token}"} if token else {}
        self._namespace = namespace
        self.retry_for_s = to_timedelta(retry_for).total_seconds()
        # The engine that has answered last.
        self._current = 0
        # Whether a request has ever succeeded. If so, a page of a proxy is a passing trouble.
        self._has_succeeded = False
        self._keys = Keys()
        self._spread = Spread(len(self.servers), time.monotonic) if spread else None

    def call(
        self,
        function: str,
        input: bytes,
        key: str | None,
        headers: Mapping[str, str] | None,
        timeout: Duration | None,
    ) -> Exchange[bytes | Running]:
        check_input("the input", input)
        key = _key_or_new(key)
        name, end, whole = self.name(function), _end_after(timeout), _merge(headers, {KEY: key})
        path, has_begun = f"/v1/functions/{name}/invoke", False
        while True:
            answer = yield from self._send("POST", path, is_outcome, whole, input, end, has_begun)
            if answer.status != 202:
                return answer.body
            running = Running(json.loads(answer.body)["id"], key)
            if time.monotonic() >= end:
                return running
            has_begun = True

    def start(
        self, function: str, input: bytes, key: str | None, headers: Mapping[str, str] | None
    ) -> Exchange[Running]:
        check_input("the input", input)
        key = _key_or_new(key)
        path = f"/v1/functions/{self.name(function)}/start"
        whole = _merge(headers, {KEY: key})
        answer = yield from self._send("POST", path, is_outcome, whole, input)
        # If the call has ended already, the body is its result.
        id = json.loads(answer.body)["id"] if answer.status == 202 else answer.headers.get(INSTANCE)
        if id is None:
            raise Unknown(f"the call has ended, but its answer lacks the header {INSTANCE}; {PASS_ON}", key)
        return Running(id, key)

    def result(self, call: Running, timeout: Duration | None) -> Exchange[bytes | None]:
        """Asks until a call has ended. Sending it again would repeat it if its key has expired."""
        return self._result(call, _end_after(timeout))

    def _result(self, call: Running, end: float) -> Exchange[bytes | None]:
        path, pause_s = f"/v1/invocations/{call.id}?exact=true", PAUSE_FIRST_S
        while True:
            try:
                answer = yield from self._send("GET", path, is_invocation, {}, b"", end)
            except (Unavailable, Unknown) as error:
                raise Unknown(error.args[0], call.key) from None

            status = json.loads(answer.body)
            if status.get("state") in ("finished", "parked"):
                return _result_of(status)
            if time.monotonic() >= end:
                return None
            # An engine answers early if the call is tried again, or if many clients wait.
            yield min(pause_s, max(end - time.monotonic(), 0.0))
            pause_s = min(pause_s * 2, PAUSE_MAX_S)

    def find(self, function: str, key: str | None, id: str | None) -> Exchange[Running]:
        if key is not None and id is None:
            check_idempotency_key(key)
            path = f"/v1/functions/{self.name(function)}/invocation?key={quote(key, safe='')}"
        elif id is not None and key is None:
            path = f"/v1/invocations/{_in_path(id)}"
        else:
            raise TypeError("find takes either key= or id=")
        answer = yield from self._send("GET", path, is_invocation, {}, b"")
        return Running(json.loads(answer.body)["id"], key)

    def state(self, call: Running) -> Exchange[CallState]:
        answer = yield from self._send("GET", f"/v1/invocations/{call.id}", is_invocation, {}, b"")
        status = json.loads(answer.body)
        detail = status.get("error", {}).get("message") or status.get("trouble") or status.get("what")
        return CallState(status["state"], detail)

    def cancel(self, call: Running) -> Exchange[None]:
        yield from self._send("POST", f"/v1/invocations/{call.id}/cancel", is_invocation, {}, b"")

    def resolve(self, table: str, key: bytes, value: bytes) -> Exchange[None]:
        check_key("the key", key)
        check_input("the value", value)
        path = f"/v1/tables/{self.name(table)}/resolve?key={quote(key, safe='')}"
        yield from self._send("POST", path, is_resolved, {}, value)

    def name(self, name: str) -> str:
        """The name of a function or a table, for a path."""
        lacks_namespace = self._namespace and "." not in name and "/" not in name
        return _in_path(f"{self._namespace}.{name}" if lacks_namespace else name)

    def first_for_feed(self) -> int:
        """The index of the engine with which a reader begins."""
        return random.randrange(len(self.servers)) if self._spread else self._current

    def _send(
        self,
        method: str,
        path: str,
        form: Form,
        headers: dict[str, str],
        body: bytes,
        wait_until: float | None = None,
        may_have_begun: bool = False,
    ) -> Exchange[Answer]:
        """Sends a request to one engine after the other, until one takes it or refuses it for good.

        With `wait_until`, the engine waits for the end of the call, and there are no retries after that time.
        """
        headers, key = _merge(self.headers, headers), headers.get(KEY)
        index, failures, distrusted, pause_s = self._current, 0, 0, PAUSE_FIRST_S
        wait_s, end = (None, math.inf) if wait_until is None else (WAIT_MAX_S, wait_until)
        timeout_s = GRACE_S + (WAIT_MAX_S if wait_s is None and method != "GET" else 0)
        is_sole, until = len(self.servers) == 1, end
        # The servers of this round whose probes were silent.
        slow: list[int] = []
        if self._spread:
            # Requests with one key meet at one engine, which runs the function once for all of them.
            index = self._spread.choose(zlib.crc32((key or path).encode()))
        while True:
            server, is_last = self.servers[index], (failures + 1) % len(self.servers) == 0
            request = Request(
                server, method, path, headers, body, timeout_s, form, is_last, is_sole, wait_s, until
            )
            answer = yield from self._ask_in_turn(index, request, slow)
            if isinstance(answer, Answer) and answer.status in (200, 202):
                return answer
            if isinstance(answer, Answer):
                answer = failure_of(answer, key, may_have_begun=may_have_begun and method != "GET")
            index, failures = (index + 1) % len(self.servers), failures + 1
            if answer.is_distorted and method != "GET" and (key is None or not self._has_succeeded):
                # The next request begins at another server.
                self._current = index
                raise Unknown(answer.why, key)

            pause_s = max(pause_s, 2 * answer.asked_s)
            may_have_begun |= answer.was_sent
            # No engine has a certificate that this client trusts, and waiting does not change that.
            distrusted = distrusted + 1 if answer.is_distrusted else 0
            end = min(end, time.monotonic() + (0 if distrusted >= len(self.servers) else self.retry_for_s))

            if is_last:
                left_s = end - time.monotonic()
                if left_s <= 0:
                    raise Unknown(answer.why, key) if may_have_begun else Unavailable(answer.why)
                yield min(pause_s * random.uniform(0.5, 1.0), left_s)
                pause_s = min(pause_s * 2, PAUSE_MAX_S)

    def _ask_in_turn(self, index: int, request: Request, slow: list[int]) -> Exchange[Answer | NoAnswer]:
        """Sends a request to one engine. If that is the last one and does not get it, a slow one does."""
        answer = yield from self._ask(index, request)
        if isinstance(answer, NoAnswer) and answer.is_silent_probe:
            slow.append(index)
        if request.is_last and slow:
            index, slow[:] = slow[0], []
            if isinstance(answer, NoAnswer) and not answer.was_sent and not answer.is_distrusted:
                request = replace(request, server=self.servers[index], is_unprobed=True)
                return (yield from self._ask(index, request))
        return answer

    def _ask(self, index: int, request: Request) -> Exchange[Answer | NoAnswer]:
        """Sends a request to one engine."""
        sent = time.monotonic()
        answer = (yield from self._keys.send(request)) if KEY in request.headers else (yield request)
        assert answer is not None
        self._has_succeeded |= isinstance(answer, Answer) and answer.status in (200, 202)
        if self._spread:
            _note(self._spread, index, answer, time.monotonic() - sent)
        if isinstance(answer, Answer) and answer.status not in (429, 503):
            self._current = index
        return answer


def _note(spread: Spread, engine: int, answer: Answer | NoAnswer, took_s: float) -> None:
    if isinstance(answer, Answer) and answer.status not in (429, 502, 503, 504):
        spread.note_answer(engine)
    else:
        spread.note_failure(engine, took_s)


def failure_of(answer: Answer, key: str | None, *, may_have_begun: bool) -> NoAnswer:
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
        # A proxy may have given the call to another engine before.
        was_sent = key is not None and answer.status in (429, 503) and answer.names_proxy()
        return NoAnswer(str(error), was_sent=was_sent, asked_s=answer.asked_pause_s())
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
    # A proxy may strip the query. Without `exact`, a result in JSON does not come as a text.
    return bytes(status["result_bytes"]) if "result_bytes" in status else encode_json(status.get("result"))


def _in_path(name: str) -> str:
    # Engines drop empty parts of a path. Without its name, the request would be another one.
    if not name:
        raise ValueError("the name or id is empty")
    check_name(name)
    return quote(name, safe="")


def _key_or_new(key: str | None) -> str:
    if key is None:
        return str(uuid.uuid4())
    check_idempotency_key(key)
    return key


def _end_after(timeout: Duration | None) -> float:
    return math.inf if timeout is None else time.monotonic() + to_timedelta(timeout).total_seconds()


def _merge(first: Mapping[str, str] | None, second: Mapping[str, str]) -> dict[str, str]:
    merged = {name.lower(): value for name, value in (first or {}).items()}
    if KEY in merged:
        raise ValueError("give the idempotency key as key=")
    merged.update(second)
    for name, value in merged.items():
        if not (name + value).isprintable():
            raise ValueError(f"the header {name!r} has a character that HTTP does not allow")
    return merged
