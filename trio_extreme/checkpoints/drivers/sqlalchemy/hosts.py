"""Lets the store choose the order of an engine's hosts, for its own logins only.

The event `do_connect` is of no use for that, because a listener that connects by itself would skip the program's later
listeners. So the dialect's `connect` is wrapped.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any
from weakref import WeakSet

from trio_extreme.checkpoints.drivers.hosts import Route
from trio_extreme.model.secrets import clears_locals

_login: ContextVar[tuple[Any, Route] | None] = ContextVar("login", default=None)
"""The dialect with which a store is logging in, and the route of that login."""

_wrapped: WeakSet[Any] = WeakSet()


@contextmanager
def following(route: Route, dialect: Any) -> Iterator[None]:
    """Make the login in the block follow a route. It has no effect on an engine with a `creator`."""
    if dialect not in _wrapped:
        _wrapped.add(dialect)
        dialect.connect = partial(_connect, dialect, dialect.connect)
    token = _login.set((dialect, route))
    try:
        yield
    finally:
        _login.reset(token)


# The program's own logins come through here too.
@clears_locals
def _connect(dialect: Any, connect: Callable[..., Any], /, *args: Any, **parameters: Any) -> Any:
    login = _login.get()
    # A whole connection string can have further settings for each host.
    has_string = any(args) or parameters.get("dsn") or parameters.get("conninfo")
    if login is None or login[0] is not dialect or has_string:
        return connect(*args, **parameters)
    _, route = login
    if dialect.driver == "asyncpg":
        return route.connect_asyncpg(partial(connect, *args), parameters)
    return connect(*args, **route.for_libpq(parameters))
