"""What operations take and return: tables, functions, calls, and the conditions of waits."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime, timedelta
from functools import cached_property, lru_cache
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    Literal,
    NamedTuple,
    TypedDict,
    TypeVar,
    Unpack,
    get_args,
    overload,
)

from halfmoon._codec import Codec, codec_of, kinds_read_by
from halfmoon._errors import Fail, Invalid, Retry, Unreadable
from halfmoon._hints import names_of_caller, resolve
from halfmoon._models import has_fields

if TYPE_CHECKING:
    from halfmoon import _native

T = TypeVar("T")
In = TypeVar("In")
Out = TypeVar("Out")
In_contra = TypeVar("In_contra", contravariant=True)
Out_co = TypeVar("Out_co", covariant=True)

Key = str | bytes
# A number is in seconds.
Duration = float | timedelta
Isolation = Literal["serializable", "repeatable read", "read committed"]

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
TIME_MAX_NS = 2**64 - 1
# The most functions that are called by name, and whose codecs are kept.
NAMED_MAX = 1024


class TableOptions(TypedDict, total=False):
    transactional: bool
    """Lets transactions and `update` use the table."""
    watched: bool
    """Lets functions wait on the table's objects. The table is then transactional, too."""
    feed: Duration
    """Lets clients read the table's commits, and keeps each for this time. It is then transactional, too."""
    store: str
    """Keeps the table in PostgreSQL. The secret with this name has the address."""
    removed: Sequence[str]
    """Fields that the type does not have any more, such as `lines.fragile`. Writes keep all others."""
    protocol: Literal["auto", "halfmoon-read", "halfmoon-write", "boki", "unlogged"]
    order: Literal["sequential", "relaxed"]
    prefer: Literal["time", "space"]
    """Lets the cluster choose the protocol. A write is then not checked against the call's read."""


class Table(Generic[T]):
    """A table whose values have one type. `App.table` declares one."""

    @overload
    def __init__(self, name: str, values: type[T], **options: Unpack[TableOptions]) -> None: ...
    @overload
    def __init__(self: Table[Any], name: str, values: object, **options: Unpack[TableOptions]) -> None: ...
    def __init__(self, name: str, values: object, **options: Unpack[TableOptions]) -> None:
        if unknown := options.keys() - TableOptions.__optional_keys__:
            raise TypeError(f"a table has no option {min(unknown)}")
        if isinstance(options.get("removed"), str):
            raise TypeError("removed= takes a list of the names of fields")
        self.name = name
        self.removed = [*options.get("removed", ())]
        self.transactional = options.get("transactional", False)
        self.watched = options.get("watched", False)
        self.store = options.get("store")
        self.feed = to_timedelta(options["feed"]) if "feed" in options else None
        self.protocol = options.get("protocol", "auto")
        self.order = options.get("order", "sequential")
        self.prefer = options.get("prefer")
        self._values, self._names = values, names_of_caller()

    def __repr__(self) -> str:
        return f"<table {self.name}>"

    @cached_property
    def _codec(self) -> Codec[T]:
        return codec_of(resolve(self._values, self._names), f"a value of table {self.name}", "table")

    @cached_property
    def _reads(self) -> list[str]:
        return sorted(kinds_read_by(resolve(self._values, self._names)) or ())

    @cached_property
    def _has_fields(self) -> bool:
        return has_fields(resolve(self._values, self._names))

    def _rewrite(self, data: bytes) -> bytes:
        return self._codec.encode(self._codec.decode(data))

    def _decode(self, key: Key, data: bytes | None) -> T | None:
        try:
            return None if data is None else self._codec.decode(data)
        except Invalid as error:
            # Another version has written the value. The call can be resumed with one that reads it.
            raise Retry(f"key {key!r}: {error}") from None


class Function(Generic[In_contra, Out_co]):
    """The name of a function, and the types of its input and its result.

    `App.function` returns one. Make one yourself to call a function of another program or language.
    """

    @overload
    def __init__(self, name: str, takes: type[In_contra], returns: type[Out_co]) -> None: ...
    @overload
    def __init__(self: Function[Any, Any], name: str, takes: object, returns: object) -> None: ...
    def __init__(self, name: str, takes: object, returns: object) -> None:
        self.name = name
        names = names_of_caller()
        # Type hints may name classes that are defined later, so the codecs are made at their first use.
        self._make_codecs: Callable[[], tuple[Codec[Any], Codec[Any]]] = lambda: codecs_of(
            name, resolve(takes, names), resolve(returns, names)
        )

    def __repr__(self) -> str:
        return f"<function {self.name}>"

    @cached_property
    def _codecs(self) -> tuple[Codec[Any], Codec[Any]]:
        return self._make_codecs()

    @cached_property
    def _input(self) -> Codec[In_contra]:
        return self._codecs[0]

    @cached_property
    def _output(self) -> Codec[Out_co]:
        return self._codecs[1]

    def _result(self, data: bytes) -> Out_co:
        """The result of a call that has succeeded. So nothing that goes wrong here is a `Fail`."""
        try:
            return self._output.decode(data)
        except Fail as error:
            raise Unreadable(f"the call has succeeded, but {error}", data) from None


@dataclass(eq=False)
class Pending(Generic[Out]):
    """A call from `begin_call`. If you do not join it, your function still waits for it before it ends."""

    _function: Function[Any, Out]
    _call: _native.Pending = field(repr=False)
    _is_joined: bool = False


@dataclass(frozen=True)
class Until:
    """A condition of `wait`. Its table must be watched."""

    _condition: tuple[Table[Any], bytes, bytes | None] | Pending[Any]

    @staticmethod
    def changed(table: Table[T], key: Key, seen: T | None) -> Until:
        """The object has another value than `seen`. `None` stands for an object that does not exist."""
        return Until((table, key_bytes(key), None if seen is None else table._codec.encode(seen)))

    @staticmethod
    def exists(table: Table[Any], key: Key) -> Until:
        """The object exists. This is the condition that a promise is resolved."""
        return Until.changed(table, key, None)

    @staticmethod
    def ended(call: Pending[Any]) -> Until:
        """A call has ended. Its function must be declared to wait, or be in a queue."""
        return Until(call)


@dataclass(frozen=True)
class Changed:
    """What has ended a wait before its deadline."""

    index: int
    """The index of the condition."""
    value: Any
    """The new value of its object. `None` if the object was deleted, or if a call has ended."""


class Page(NamedTuple):
    """A part of the keys that a scan finds."""

    keys: list[bytes]
    """The keys, in the order of their bytes. There may be few or none, although the scan goes on."""
    next: bytes | None
    """The key after which the next page begins. `None`: this page is the last one."""


@dataclass(frozen=True)
class Postgres:
    """A database for `ctx.sql`. The application needs the package `psycopg` for that."""

    secret: str
    """The name of the secret with the database's address."""
    _: KW_ONLY
    isolation: Isolation = "serializable"
    """The isolation level of transactions, whatever the database's own default is."""
    serializable: Literal[True] = True
    """Says what holds by default. For another level, set `isolation`."""
    connections: int = 8
    """The most connections of a worker's plain functions, and as many for its async ones."""

    def __post_init__(self) -> None:
        if self.connections < 1:
            raise ValueError("a database needs one connection at least")
        if self.isolation not in get_args(Isolation) or not self.serializable:
            raise ValueError(f"set isolation= to one of {', '.join(map(repr, get_args(Isolation)))}")


class Secret:
    """The value of a secret. `repr` does not show it."""

    def __init__(self, value: bytes) -> None:
        self._value = value

    def __repr__(self) -> str:
        return "<a secret; its value is secret.text()>"

    def text(self) -> str:
        """The value as text. If it is not UTF-8, the call waits for another value."""
        try:
            return self._value.decode()
        except UnicodeDecodeError:
            raise Retry("the value of a secret is not UTF-8") from None

    def bytes(self) -> bytes:
        """The value."""
        return self._value


def codecs_of(function: str, takes: object, returns: object) -> tuple[Codec[Any], Codec[Any]]:
    inputs = codec_of(takes, f"the input of {function}", "input")
    return inputs, codec_of(returns, f"the result of {function}", "result")


def function_of(function: Function[Any, Any] | str) -> Function[Any, Any]:
    """A function that is given by its name takes JSON or bytes, and returns JSON."""
    if isinstance(function, Function):
        return function
    if not isinstance(function, str):
        raise TypeError(f"{function!r} is not declared with @app.function")
    return _function_named(function)


@lru_cache(NAMED_MAX)
def _function_named(name: str) -> Function[Any, Any]:
    named = Function(name, Any, Any)
    encode = named._input.encode
    named._input = Codec[Any](lambda it: it if isinstance(it, bytes) else encode(it), bytes)
    return named


def key_bytes(key: Key) -> bytes:
    if isinstance(key, str):
        return key.encode(errors="surrogatepass")
    if isinstance(key, bytes):
        return key
    raise TypeError(f"a key is str or bytes, not {type(key).__name__}")


def to_timedelta(duration: Duration) -> timedelta:
    """A duration below zero counts as zero."""
    return max(duration if isinstance(duration, timedelta) else timedelta(seconds=duration), timedelta())


def to_ns(time: datetime) -> int:
    """A time in ns since 1970."""
    if time.utcoffset() is None:
        raise TypeError("a time needs a time zone, because engines may differ in theirs")
    return min(max((time - EPOCH) // timedelta(microseconds=1) * 1000, 0), TIME_MAX_NS)
