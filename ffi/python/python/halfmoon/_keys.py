"""Finds out whether idempotency keys reach an engine. A call that loses its key runs each time it is sent.

K1. A call has its key twice: in a header, and in the query.
K2. Keys are known to pass a server once the id in one of its answers has followed from the key. A client can
    ask for such an answer by a *key check*, the call of a function that does not exist. It forgets what it
    knows if an answer does not count, unless that has the status of a passing trouble.
K3. A call that may have begun is sent again only to a server that is known to pass keys.
K4. It is not sent again at all if its first server was not known to, and turns out not to.
K5. If a call goes on under an id that does not follow from its key, the client asks for that id.

Nothing here does I/O. Rust has the same rules. All clients run the `routes` in its `misbehaving.json`.
"""

from collections.abc import Generator
from dataclasses import replace

from halfmoon._answers import INSTANCE, PASS_ON, Answer, follows
from halfmoon._http import NoAnswer, Request, Server

KEY = "idempotency-key"
# The function of a key check, and its key. All releases name an id when they refuse it.
CHECK = "halfmoon-checks-that-keys-arrive"
# The seconds that a key check may take. The engine needs one answer of the sequencer for it.
CHECK_WITHIN_S = 5.0


class Keys:
    def __init__(self) -> None:
        self._passing: set[Server] = set()

    def pass_through(self, server: Server) -> bool:
        return server in self._passing

    def learn(self, call: Request, answer: Answer | NoAnswer) -> None:
        if isinstance(answer, NoAnswer):
            if answer.is_distorted:
                self._passing.discard(call.server)
        elif call.server not in self._passing and follows(
            answer.headers.get(INSTANCE, ""), _function_of(call), call.headers[KEY]
        ):
            self._passing.add(call.server)

    def check(self, call: Request) -> Generator[Request, Answer | NoAnswer | None, Answer | NoAnswer | None]:
        """Returns `None` if keys pass the server of a call. If they do not, the result `is_distorted`."""
        if self.pass_through(call.server):
            return None
        namespace, dot, _ = _function_of(call).rpartition(".")
        path, headers = f"/v1/functions/{namespace}{dot}{CHECK}/invoke", call.headers | {KEY: CHECK}
        # The headers of the call may say that the body is JSON.
        check = replace(call, path=path, headers=headers, body=b"0", timeout_s=CHECK_WITHIN_S, wait_s=None)
        answer = yield check
        assert answer is not None
        self.learn(check, answer)
        if self.pass_through(call.server):
            return None

        if isinstance(answer, NoAnswer):
            if not answer.is_distorted:
                return answer
            why = answer.why
        elif INSTANCE in answer.headers:
            why = f"a proxy probably strips or changes the key; {PASS_ON}"
        elif answer.status < 400 or b'"unknown_function"' in answer.body:
            why = f"a proxy probably strips the header {INSTANCE}; {PASS_ON}"
        else:
            return answer
        why = f"keys are not known to reach an engine at {call.server}: {why}"
        return NoAnswer(why, was_sent=False, is_distorted=True)


def _function_of(call: Request) -> str:
    return call.path.split("/")[3]
