"""Webhooks: functions that take an HTTP request at `/v1/webhooks/NAME`, and choose its answer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from halfmoon._codec import Codec
from halfmoon._json import encode_json

Headers = Mapping[str, str] | Sequence[tuple[str, str]]


@dataclass(frozen=True, kw_only=True)
class Webhook:
    """What a webhook wants of its requests, and who may send them.

    A deployment needs one of `key_header`, `key_field` and `without_key`.
    """

    headers: Sequence[str] = ()
    """The function gets these headers. They are recorded with the input."""
    key_header: str | None = None
    """The header with the idempotency key."""
    key_field: str | None = None
    """The field of the body with the key, in place of a header. In JSON, dots lead into objects."""
    without_key: bool = False
    """The senders name no event. After a possible effect, they get 202 in place of any error."""
    public: int | None = None
    """Lets anybody send requests: this many a second to each engine."""

    def __post_init__(self) -> None:
        if self.key_header is not None and self.key_field is not None:
            raise ValueError("a webhook has either key_header or key_field")


@dataclass(frozen=True, kw_only=True)
class Request:
    """An HTTP request to a webhook."""

    method: str = "POST"
    query: str = ""
    """The query as it was sent, without the `?`."""
    headers: Sequence[tuple[str, str]] = ()
    """The declared headers that the request has."""
    body: bytes = b""

    def header(self, name: str) -> str | None:
        """The first value of a declared header. The case of `name` does not matter."""
        return next((value for known, value in self.headers if known.lower() == name.lower()), None)


@dataclass(frozen=True)
class Response:
    """The answer of a webhook, with a status from 200 to 599."""

    status: int
    content_type: str
    body: bytes
    headers: Headers = ()
    """Further headers. They are kept as a tuple of pairs, with names in lower case."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "headers", _pairs(self.headers))

    def header(self, name: str) -> str | None:
        """The first value of a header. The case of `name` does not matter."""
        return next((value for known, value in _pairs(self.headers) if known == name.lower()), None)

    @staticmethod
    def text(status: int, text: str, *, headers: Headers = ()) -> "Response":
        """An answer in plain text."""
        return Response(status, "text/plain; charset=utf-8", text.encode(), headers)

    @staticmethod
    def json(status: int, value: object, *, headers: Headers = ()) -> "Response":
        """An answer in JSON."""
        return Response(status, "application/json", encode_json(value), headers)


def _pairs(headers: Headers) -> tuple[tuple[str, str], ...]:
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    return tuple((name.lower(), value) for name, value in pairs)


def webhook_codecs() -> tuple[Codec[Request], Codec[Response]]:
    from halfmoon import _native

    def parse_request(data: bytes) -> Request:
        method, query, headers, body = _native.parse_request(data)
        return Request(method=method, query=query, headers=headers, body=body)

    return (
        Codec(lambda it: _native.encode_request((it.method, it.query, it.headers, it.body)), parse_request),
        Codec(
            lambda it: _native.encode_response(it.status, it.content_type, it.body, _pairs(it.headers)),
            lambda data: Response(*_native.parse_response(data)),
        ),
    )
