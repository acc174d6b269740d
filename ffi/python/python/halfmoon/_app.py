"""The functions and tables of a program."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Protocol, TypedDict, Unpack, overload

from halfmoon._async_ctx import AsyncCtx
from halfmoon._codec import Codec
from halfmoon._ctx import Ctx
from halfmoon._hints import hint_of
from halfmoon._json import encode_json
from halfmoon._queues import Queue
from halfmoon._types import Duration, Function, In, Out, T, Table, TableOptions, codecs_of, to_timedelta
from halfmoon._webhooks import Webhook, webhook_codecs

if TYPE_CHECKING:
    from halfmoon import _native


class Options(TypedDict, total=False):
    name: str
    """The default is the name of the Python function."""
    waits: bool
    """The function may use `sleep`, `wait` and `promise`."""
    read_only: bool
    """The function only reads, and calls other such functions. Calls to it cost less."""
    batched: bool
    """Writes return before they are durable, so that many share one flush."""
    history: bool
    """The steps of each call are kept, and not only those of calls that wait or fail."""
    private: bool
    """Only other functions and its schedule can start the function. A client's request gets 403."""
    isolated: bool
    """Each call gets a process of its own."""
    timeout: Duration
    """The time that one attempt may take."""
    retry_for: Duration
    """For how long failed attempts are repeated before the call is parked. The default is an hour."""
    max_attempts: int
    concurrency: int
    """The most calls that one engine runs at once."""
    queue: Queue
    """The calls keep to the limits of this queue, in the whole cluster. See `App.queue`."""
    schedule: tuple[str, str]
    """A cron expression and its time zone. The input is the planned time, as `datetime` or `str`."""
    latest_only: bool
    """Only the latest of the times that the schedule has missed runs, and not each of them."""
    keep_keys: Duration
    """For how long the key and the result of a call are kept. The default is a day, for a webhook a week."""
    webhook: Webhook
    """The function takes a `Request`, and returns a `Response`."""


class Decorator(Protocol):
    @overload
    def __call__(self, body: Callable[[AsyncCtx, In], Awaitable[Out]], /) -> Function[In, Out]: ...
    @overload
    def __call__(self, body: Callable[[AsyncCtx], Awaitable[Out]], /) -> Function[None, Out]: ...
    @overload
    def __call__(self, body: Callable[[Ctx, In], Out], /) -> Function[In, Out]: ...
    @overload
    def __call__(self, body: Callable[[Ctx], Out], /) -> Function[None, Out]: ...


@dataclass(frozen=True, kw_only=True)
class Handler:
    """The code of a function, and its settings as the native module reads them."""

    function: Function[Any, Any]
    body: Callable[..., Any]
    takes_input: bool
    name: str
    is_async: bool
    waits: bool = False
    read_only: bool = False
    batched: bool = False
    history: bool = False
    private: bool = False
    isolated: bool = False
    timeout: timedelta | None = None
    retry_for: timedelta | None = None
    max_attempts: int | None = None
    concurrency: int | None = None
    queue: Queue | None = None
    schedule: tuple[str, str] | None = None
    latest_only: bool = False
    keep_keys: timedelta | None = None
    webhook: Webhook | None = None

    def make_codecs(self) -> tuple[Codec[Any], Codec[Any]]:
        if self.webhook:
            return webhook_codecs()

        parameter = list(inspect.signature(self.body).parameters)[1] if self.takes_input else ""
        takes = hint_of(self.body, parameter)
        inputs, results = codecs_of(self.name, takes, hint_of(self.body, "return"))
        if not self.schedule or takes is bytes:
            return inputs, results

        # A schedule passes its time without the quotes of JSON.
        def decode(data: bytes) -> Any:
            return inputs.decode(encode_json(data.decode(errors="replace")) if data[:1].isdigit() else data)

        return Codec(inputs.encode, decode), results


class App:
    """The functions and tables of a program."""

    def __init__(self) -> None:
        self._tables: list[Table[Any]] = []
        self._handlers: list[Handler] = []

    @overload
    def table(self, name: str, values: type[T], **options: Unpack[TableOptions]) -> Table[T]: ...
    @overload
    def table(self, name: str, values: object, **options: Unpack[TableOptions]) -> Table[Any]: ...
    def table(self, name: str, values: object, **options: Unpack[TableOptions]) -> Table[Any]:
        """Declares a table, and the type of its values."""
        table = Table(name, values, **options)
        self._tables.append(table)
        return table

    def queue(self, name: str, *, at_once: int = 1, rate: tuple[int, Duration] | None = None) -> Queue:
        """Declares a queue, for `@app.function(queue=...)`. Its calls begin in the order of their starts.

        The limits hold for the whole cluster, and with `Queue.by` for each key. The functions of a namespace
        that name the same queue share it.

        Args:
            at_once: How many calls may have begun and not ended, from 1 to 1,024.
            rate: How many attempts may begin in a period (seconds), evenly spread. Retries count, too.
        """
        return Queue(name, at_once=at_once, rate=rate)

    @overload
    def function(self, body: Callable[[AsyncCtx, In], Awaitable[Out]], /) -> Function[In, Out]: ...
    @overload
    def function(self, body: Callable[[AsyncCtx], Awaitable[Out]], /) -> Function[None, Out]: ...
    @overload
    def function(self, body: Callable[[Ctx, In], Out], /) -> Function[In, Out]: ...
    @overload
    def function(self, body: Callable[[Ctx], Out], /) -> Function[None, Out]: ...
    @overload
    def function(self, /, **options: Unpack[Options]) -> Decorator: ...
    def function(self, body: Callable[..., Any] | None = None, /, **options: Unpack[Options]) -> Any:
        """A decorator that declares a function. It takes a context, and one input at most.

        A plain function runs on a thread of its own. All `async` functions of a process share one event
        loop, so none of them may block.
        """
        if unknown := options.keys() - Options.__annotations__.keys():
            raise TypeError(f"a function has no option {min(unknown)}")
        if not isinstance(queue := options.get("queue"), Queue | None):
            raise TypeError(f"queue= takes the result of app.queue(...), not {queue!r}")
        schedule: object = options.get("schedule")
        is_pair = isinstance(schedule, tuple) and [isinstance(it, str) for it in schedule] == [True, True]
        if schedule is not None and not is_pair:
            raise TypeError(
                "schedule= takes a tuple of a cron expression and a time zone, "
                f"such as ('30 2 * * *', 'UTC'), not {schedule!r}"
            )
        if body is None:
            return lambda body: self._declare(body, options)
        return self._declare(body, options)

    def _declare(self, body: Callable[..., Any], options: Options) -> Function[Any, Any]:
        settings: dict[str, Any] = {"name": body.__name__, **options}
        for name in settings.keys() & {"timeout", "retry_for", "keep_keys"}:
            settings[name] = to_timedelta(settings[name])

        count = len(inspect.signature(body).parameters)
        if count not in (1, 2):
            raise TypeError(
                f"{body.__name__} must take a context, and one input at most, such as a dataclass"
            )

        function = Function(settings["name"], Any, Any)
        is_async = inspect.iscoroutinefunction(body)
        handler = Handler(function=function, body=body, takes_input=count == 2, is_async=is_async, **settings)
        function._make_codecs = handler.make_codecs
        self._handlers.append(handler)
        return function

    def _bind(self) -> _native.App:
        """Checks the names, the limits and the types, and hands the declarations to the Rust SDK."""
        from halfmoon import _native

        if not self._handlers:
            raise ValueError("the app has no functions; declare one with @app.function")
        for table in self._tables:
            _ = table._codec
        for handler in self._handlers:
            _ = handler.function._codecs
        return _native.App(self._tables, self._handlers)
