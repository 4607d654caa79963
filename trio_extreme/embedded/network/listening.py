"""The sockets that a node listens on."""

import struct
import sys
from collections.abc import Awaitable, Callable
from socket import SO_LINGER, SOL_SOCKET
from ssl import SSLContext

import trio

_RESET = struct.pack("hh" if sys.platform == "win32" else "ii", 1, 0)
"""The value of SO_LINGER that makes closing a socket reset its connection."""


async def listen(
    host: str,
    port: int,
    serve: Callable[[trio.SocketStream], Awaitable[object]],
    nursery: trio.Nursery,
    *,
    task_status: trio.TaskStatus[int],
) -> None:
    """Report the port, and serve each connection in a task of the nursery until cancelled.

    Raises `OSError`, with the address, if it cannot listen.
    """
    try:
        listeners = await trio.open_tcp_listeners(port, host=host)
    except OSError as error:
        error.filename = f"{host}:{port}"
        raise
    found: int = listeners[0].socket.getsockname()[1]
    task_status.started(found)
    await trio.serve_listeners(serve, listeners, handler_nursery=nursery)


def secured(stream: trio.abc.Stream, context: SSLContext) -> trio.abc.Stream:
    """Wrap a stream in server-side TLS. A missing close_notify is accepted, because few clients send one."""
    return trio.SSLStream(stream, context, server_side=True, https_compatible=True)


async def reset(stream: trio.SocketStream) -> None:
    """Close a connection with a TCP reset."""
    stream.setsockopt(SOL_SOCKET, SO_LINGER, _RESET)
    await trio.aclose_forcefully(stream)
