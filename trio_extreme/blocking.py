"""The library for blocking code. Its classes have the methods of their namesakes in `trio_extreme`, without `await`.

Events, settings, stores and errors are the same as on Trio: import them from `trio_extreme`. `blocking.pyi` shows what
this module has, and `docs/guides/blocking.md` how to use it.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from trio_extreme.checkpoints import Checkpoints, TransactionalCheckpoints
from trio_extreme.faces.cancel_scopes import CancelScope, fail_after, move_on_after
from trio_extreme.faces.classes import Classes
from trio_extreme.faces.on_threads import Handlers, ThreadCall
from trio_extreme.faces.service import run_on_threads
from trio_extreme.model.settings import Settings
from trio_extreme.net.transport import Connect

__all__ = [
    "Admin",
    "Aggregates",
    "Batches",
    "CancelScope",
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
    "fail_after",
    "move_on_after",
    "open_admin",
    "open_connection",
    "run_listeners",
]

_classes = Classes(ThreadCall)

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
    """Return a connection for `with`, which opens, reconnects and fails as `trio_extreme.open_connection` does.

    Any number of threads may share it. It lives in a thread that runs Trio and ends with the block. `connect` is called
    there. Handlers, decisions and your own stores run in the thread that calls `run` or `decide`.

    Without a block, the first call opens it and raises if that fails; the next call tries again. `close` ends it, but
    a program can exit without that. After that, or after a block, it can be entered again. After a fork, the child
    opens a connection of its own at its first call. Under gevent and eventlet, each call raises `RuntimeError`.
    """
    return _classes.open_connection(settings, connect)


def open_admin(settings: Settings | str, *, connect: Connect | None = None) -> Admin:
    """Return an `Admin`, like `trio_extreme.open_admin`. It has a thread and needs no block, as a connection."""
    return _classes.open_admin(settings, connect)


def run_listeners(
    *listeners: Listener | GroupListener | FanoutListener, grace: float = 10.0
) -> AbstractContextManager[RunningListeners]:
    """Run listeners during a `with` block, and stop them gracefully, as `trio_extreme.run_listeners` does.

    Each listener has a thread of its own. The first error of a listener cancels the block's calls of this library, such
    as `running.wait()`, and is raised from the block. A handler that outlasts `grace` is waited for, with a WARNING.
    """
    return run_on_threads(_classes, listeners, grace)
