"""The library for asyncio. Its classes have the methods of their namesakes in `trio_extreme`.

Events, settings, stores and errors are the same as on Trio: import them from `trio_extreme`. `aio.pyi` shows what this
module has, and `docs/guides/asyncio.md` how to use it.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

from trio_extreme.checkpoints import Checkpoints, TransactionalCheckpoints
from trio_extreme.faces.classes import Classes
from trio_extreme.faces.on_asyncio import AsyncioCall
from trio_extreme.faces.service import run_on_asyncio
from trio_extreme.listeners.handlers import Handlers
from trio_extreme.model.settings import Settings
from trio_extreme.net.transport import Connect

__all__ = [
    "Admin",
    "Aggregates",
    "Batches",
    "CatchUpSubscription",
    "ChangeIterator",
    "Checkpoints",
    "Connection",
    "FanoutListener",
    "GroupListener",
    "Handlers",
    "Listener",
    "LiveSubscription",
    "LogReader",
    "PersistentSubscription",
    "PostgresTransaction",
    "RunningListeners",
    "SqliteTransaction",
    "StreamReader",
    "Subscription",
    "Transaction",
    "TransactionalCheckpoints",
    "WithNotices",
    "open_admin",
    "open_connection",
    "run_listeners",
]

_classes = Classes(AsyncioCall)

Admin = _classes["Admin"]
Aggregates = _classes["Aggregates"]
Batches = _classes["Batches"]
CatchUpSubscription = _classes["CatchUpSubscription"]
ChangeIterator = _classes["ChangeIterator"]
Connection = _classes["Connection"]
FanoutListener = _classes["FanoutListener"]
GroupListener = _classes["GroupListener"]
Listener = _classes["Listener"]
LiveSubscription = _classes["LiveSubscription"]
LogReader = _classes["LogReader"]
PersistentSubscription = _classes["PersistentSubscription"]
PostgresTransaction = _classes["PostgresTransaction"]
RunningListeners = _classes["RunningListeners"]
SqliteTransaction = _classes["SqliteTransaction"]
StreamReader = _classes["StreamReader"]
Subscription = _classes["Subscription"]
Transaction = _classes["Transaction"]
WithNotices = _classes["WithNotices"]


def open_connection(settings: Settings | str, *, connect: Connect | None = None) -> Connection:
    """Return a connection for `async with`, which opens, reconnects and fails as `trio_extreme.open_connection` does.

    It lives in a thread that runs Trio and ends with the block. `connect` is called there. Handlers, decisions and your
    own stores run on the loop of the task that awaits `run` or `decide`, with a copy of its context variables.

    Calls begin in the order in which they were made. A cancelled call returns once Trio has cancelled it. Without a
    block, the first call opens it, and `close` ends it. After that, or after a block, it can be entered again.
    """
    return _classes.open_connection(settings, connect)


def open_admin(settings: Settings | str, *, connect: Connect | None = None) -> Admin:
    """Return an `Admin` for `async with`, like `trio_extreme.open_admin`. It has a thread, as a connection has."""
    return _classes.open_admin(settings, connect)


def run_listeners(
    *listeners: Listener | GroupListener | FanoutListener, grace: float = 10.0
) -> AbstractAsyncContextManager[RunningListeners]:
    """Run listeners during an `async with` block, and stop them gracefully, as `trio_extreme.run_listeners` does.

    Each listener has a task of its own. The first error of a listener cancels the task that has entered the block, and
    is raised from the block.
    """
    return run_on_asyncio(_classes, listeners, grace)
