"""Brings the idempotency key of a call to the engine. A call that loses its key runs each time it is sent.

K1. A call has its key in its path, which no proxy strips.
K2. A proxy may pass on only the paths that it knows, and refuse that one. Such a server gets the key in a
    header and in the query, but only after a *key check*. That is the call of a function that does not exist.
    The id in its refusal has to follow from its key.

Nothing here does I/O. Rust has the same rules. All clients run the `routes` in its `misbehaving.json`.
"""

import math
import time
from collections.abc import Generator
from dataclasses import replace

from halfmoon._answers import INSTANCE, PASS_ON, Answer, follows
from halfmoon._http import KEY, NoAnswer, Request, Server

# The function of a key check, and its key. An engine names an id when it refuses the call.
CHECK = "halfmoon-checks-that-keys-arrive"
# The seconds that a key check may take. The engine needs one answer of the sequencer for it.
CHECK_WITHIN_S = 5.0
# The seconds for which a key check counts. Then the client tries the path again: the proxy may pass it now.
CHECK_LASTS_S = 60.0
# The seconds between a refusal and the key check. A proxy that limits the rate counts both.
PROXY_PAUSE_S = 1.0


class Keys:
    def __init__(self) -> None:
        # Until when each server gets calls without the key in their path.
        self._checked_until: dict[Server, float] = {}

    def send(self, call: Request) -> Generator[Request | float, Answer | NoAnswer | None, Answer | NoAnswer]:
        """Sends a call so that it cannot run without its key."""
        if time.monotonic() < self._checked_until.get(call.server, -math.inf):
            answer = yield call
            assert answer is not None
            return answer

        answer = yield replace(call, has_key_in_path=True)
        assert answer is not None
        if isinstance(answer, Answer) or answer.status not in (403, 404):
            return answer

        yield PROXY_PAUSE_S
        if (answer := (yield from _check(call))) is None:
            self._checked_until[call.server] = time.monotonic() + CHECK_LASTS_S
            answer = yield call
            assert answer is not None
        # The proxy may have passed the call on, and have refused only its answer.
        return replace(answer, was_sent=True) if isinstance(answer, NoAnswer) else answer


def _check(call: Request) -> Generator[Request, Answer | NoAnswer | None, Answer | NoAnswer | None]:
    """Returns `None` if keys pass the server of a call (K2)."""
    namespace, dot, _ = call.path.split("/")[3].rpartition(".")
    function = f"{namespace}{dot}{CHECK}"
    path, headers = f"/v1/functions/{function}/invoke", call.headers | {KEY: CHECK}
    # The headers of the call may say that the body is JSON.
    answer = yield replace(call, path=path, headers=headers, body=b"0", timeout_s=CHECK_WITHIN_S, wait_s=None)
    if not isinstance(answer, Answer):
        return answer
    if follows(answer.headers.get(INSTANCE, ""), function, CHECK):
        return None
    if INSTANCE not in answer.headers and answer.status >= 400 and b'"unknown_function"' not in answer.body:
        return answer
    cause = f"a proxy probably strips the key, or the header {INSTANCE}; {PASS_ON}"
    why = f"keys are not known to reach an engine at {call.server}: {cause}"
    # Before its refusal, a proxy may have given the call to an engine.
    return NoAnswer(why, was_sent=True, is_distorted=True)
