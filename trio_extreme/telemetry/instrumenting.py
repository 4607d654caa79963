"""`instrument`, for connections on Trio, under asyncio and in blocking code."""

from typing import Any, overload

from opentelemetry.trace import TracerProvider

from trio_extreme import aio, blocking
from trio_extreme.client.connection import Connection
from trio_extreme.errors import refuse
from trio_extreme.telemetry.bridge import AioTracedConnection, BlockingTracedConnection
from trio_extreme.telemetry.connection import TracedConnection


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
    """Return a wrapper of `conn` that creates an OpenTelemetry span for each call and each event that you handle.

    Calls made directly on `conn` are not traced, and are not slowed down. `tracer_provider` defaults to the global
    provider. The wrapper shares the connection, so there is nothing extra to close.

    For a connection of the asyncio API or the blocking API, the wrapper belongs to the same API. You can enter and
    close such a connection through either object.
    """
    if isinstance(conn, aio.Connection):
        return AioTracedConnection(conn, tracer_provider)
    if isinstance(conn, blocking.Connection):
        return BlockingTracedConnection(conn, tracer_provider)
    if not hasattr(conn, "_engine"):
        refuse("conn", "a connection of trio_extreme, trio_extreme.aio or trio_extreme.blocking", conn)
    return TracedConnection(conn, tracer_provider)
