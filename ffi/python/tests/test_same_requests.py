"""What the clients send. The client for Rust runs the same cases, and its `requests.rs` explains them."""

import contextlib
import json
import time
from typing import Any
from urllib.parse import parse_qsl

import pytest

import halfmoon as hm
from conftest import ROOT
from halfmoon import _http, _keys
from halfmoon._exchanges import Running
from halfmoon._ids import id_of
from halfmoon._keys import CHECK
from halfmoon._types import function_of
from misbehaving import Request, Server
from test_misbehaving import AnyClient, each_client, ended, first_of

REQUESTS = json.loads((ROOT / "engine/api/src/tests/requests.json").read_text())
ADDRESSES = json.loads((ROOT / "engine/api/src/tests/addresses.json").read_text())
REFUSAL = {
    "head": [
        "404 No",
        f"halfmoon-instance: {id_of(f'default.{CHECK}', CHECK.encode())}",
        "halfmoon-in-reply-to: {id}; status=404; length={length}",
    ],
    "body": json.dumps({"error": {"code": "no_such_path", "message": ""}}),
}


def run(case: Any, client: Any) -> None:
    name, key, headers = case.get("name", "f"), case.get("key", "k"), case.get("headers")
    timeout = case["timeout_ms"] / 1000 if "timeout_ms" in case else None
    kind: Any = hm.Call if isinstance(client, hm.Client) else hm.AsyncCall
    handle = kind(Running(name, key), function_of("f"), client)
    operations: dict[str, Any] = {
        "call": lambda: client.call(name, 2, key=key, headers=headers, timeout=timeout),
        "start": lambda: client.start(name, 2, key=key, headers=headers),
        "find": lambda: client.find(name, key=key),
        "show": lambda: client.find("f", id=name),
        "state": handle.state,
        "result": lambda: handle.result(timeout),
        "cancel": handle.cancel,
        "resolve": lambda: client.resolve(hm.App().table(name, int, watched=True), key, 2),
        "changes": lambda: first_of(client.changes(hm.Table(name, int), key=key, after="c", snapshot=True)),
    }
    ended(operations[case["do"]]())


def sent(request: Request, server: Server) -> dict[str, object]:
    """Checks the usual headers of a request, and leaves them out."""
    headers = dict(request.headers)
    assert headers.pop("host") == server.address
    assert len(headers.pop("halfmoon-request-id")) == 16
    assert headers.pop("content-length", None) == (
        str(len(request.body)) if request.method == "POST" else None
    )
    for name, usual in {"user-agent": "halfmoon", "authorization": "Bearer hm_1"}.items():
        if headers[name] == usual:
            del headers[name]

    path, _, query = request.path.partition("?")
    pairs = dict(parse_qsl(query, keep_blank_values=True))
    parts = {"line": f"{request.method} {path}", "query": pairs, "headers": headers, "body": request.body}
    return {name: part for name, part in parts.items() if part}


@each_client
@pytest.mark.parametrize("spread", [False, True])
def test_all_clients_send_the_same_requests(
    kind: type[AnyClient], spread: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Requests have the time that is left.
    monkeypatch.setattr(time, "monotonic", lambda: 0.0)
    monkeypatch.setattr(_keys, "PROXY_PAUSE_S", 0.0)
    for case in REQUESTS:
        with Server(answer=REFUSAL) as server:
            server.refuses_key_paths = True
            client = kind(server.address, token="hm_1", namespace=case.get("namespace"), spread=spread)
            with contextlib.closing(client), pytest.raises((hm.ApiError, hm.Unknown, ValueError)):
                run(case, client)
            first = server.answered[: len(case["sends"]) or 1]
            assert [sent(request, server) for request in first] == case["sends"], case


def test_each_operation_has_a_case() -> None:
    operations = {name for kind in (hm.Client, hm.Call) for name in vars(kind) if not name.startswith("_")}
    assert operations - {case["do"] for case in REQUESTS} == {"close"}


@pytest.mark.parametrize(("address", "has_authority", "expected"), ADDRESSES)
def test_with_an_authority_an_address_without_a_scheme_means_https(
    address: str, has_authority: bool, expected: str
) -> None:
    with pytest.raises(ValueError, match="no address") if expected == "refused" else contextlib.nullcontext():
        server = _http.Server.parse(address, has_authority=has_authority)
        host = server.encode("GET", "/", {}, b"").decode().split("\r\n")[1].removeprefix("host: ")
        assert f"{'https' if server.is_secure else 'http'}://{host}{server.prefix}" == expected
