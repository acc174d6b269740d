"""Write exactly-once stateful functions in Python, and call them.

    import halfmoon as hm

    app = hm.App()
    visits = app.table("visits", int, transactional=True)

    @app.function
    def count(ctx: hm.Ctx, page: str) -> int:
        return ctx.update(visits, page, lambda old: (old or 0) + 1)

A call may be attempted more than once, and each attempt runs the function from its beginning. So a function
must do the same operations in every attempt. What it gets from its context is the same each time. Wrap
everything else, such as the clock or the network, in `Ctx.side_effect`.
"""

# Nothing here loads the native module, so the clients work on any system.
from halfmoon import testing
from halfmoon._app import App
from halfmoon._async_ctx import AsyncCtx, AsyncTxn
from halfmoon._client import AsyncCall, AsyncClient, Call, Client
from halfmoon._ctx import Ctx, Txn
from halfmoon._errors import (
    ApiError,
    CalleeFailed,
    Cancelled,
    Ended,
    Fail,
    InDoubt,
    Invalid,
    Misuse,
    Parked,
    Refused,
    Retry,
    Unavailable,
    Unknown,
    Unreadable,
)
from halfmoon._exchanges import CallState
from halfmoon._feeds import Change, Event
from halfmoon._queues import Queue
from halfmoon._types import Changed, Function, Page, Pending, Postgres, Secret, Table, Until
from halfmoon._webhooks import Request, Response, Webhook

__all__ = [
    "ApiError",
    "App",
    "AsyncCall",
    "AsyncClient",
    "AsyncCtx",
    "AsyncTxn",
    "Call",
    "CallState",
    "CalleeFailed",
    "Cancelled",
    "Change",
    "Changed",
    "Client",
    "Ctx",
    "Ended",
    "Event",
    "Fail",
    "Function",
    "InDoubt",
    "Invalid",
    "Misuse",
    "Page",
    "Parked",
    "Pending",
    "Postgres",
    "Queue",
    "Refused",
    "Request",
    "Response",
    "Retry",
    "Secret",
    "Table",
    "Txn",
    "Unavailable",
    "Unknown",
    "Unreadable",
    "Until",
    "Webhook",
    "testing",
]
