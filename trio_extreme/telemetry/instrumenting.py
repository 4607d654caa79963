"""`instrument`, for connections on Trio, under asyncio and in blocking code."""

from __future__ import annotations

from typing import Any, overload

from opentelemetry.trace import TracerProvider

from trio_extreme import aio, blocking
from trio_extreme.client.connection import Connection
from trio_extreme.errors import refuse
from trio_extreme.telemetry.connection import TracedConnection
from trio_extreme.telemetry.faces import AioTracedConnection, BlockingTracedConnection


@overload
def instrument(conn: Connection, *, tracer_provider: TracerProvider | None = None) -> TracedConnection: ...
@overload
def instrument(conn: aio.Connection, *, tracer_provider: TracerProvider | None = None) -> AioTracedConnection: ...
@overload
def instrument(
    conn: blocking.Connection, *, tracer_provider: TracerProvider | None = None
) -> BlockingTracedConnection: ...
def instrument(
    conn: Connection | aio.Connection | blocking.Connection, *, tracer_provider: TracerProvider | None = None
) -> Any:
    """Return the same connection with an OpenTelemetry span for each call and each event that you handle.

    Calls through `conn` itself stay untraced and as fast as before. `tracer_provider` is the global one by default.
    There is nothing more to close. A connection of `aio` or `blocking` stays one, and can be entered and closed through
    either object.
    """
    if isinstance(conn, aio.Connection):
        return AioTracedConnection(conn, tracer_provider)
    if isinstance(conn, blocking.Connection):
        return BlockingTracedConnection(conn, tracer_provider)
    if not hasattr(conn, "_engine"):
        refuse("conn", "a connection of trio_extreme, trio_extreme.aio or trio_extreme.blocking", conn)
    return TracedConnection(conn, tracer_provider)
