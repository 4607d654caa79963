"""Opening a connection for a command, and reporting a failure within a second."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext

import trio

from trio_extreme.cli.shared.errors import NO_CONNECTION, CommandFailed
from trio_extreme.cli.shared.running import log_hidden, log_shown
from trio_extreme.cli.shared.target import Target
from trio_extreme.cli.shared.url_option import FIRST_ATTEMPTS
from trio_extreme.client.connection import Connection, open_connection
from trio_extreme.engine.connecting import open_stream
from trio_extreme.errors import ConnectFailed, ProtocolError, TrioExtremeError
from trio_extreme.model.settings import Settings
from trio_extreme.net.http import Redirected, Request, exchange
from trio_extreme.net.nursery import open_plain_nursery
from trio_extreme.net.transport import connect_tcp

PORT, WEB_PORT = 1113, 2113
"""The ports of servers whose settings nobody changed."""
SILENCE = 1.5
"""Seconds without an answer after which the port may be that of a web interface, which ignores frames."""


@asynccontextmanager
async def connect(target: Target, *, shows_log: bool = False) -> AsyncIterator[Connection]:
    """Open a connection to the server of a command. Raises `CommandFailed` if nothing listens there.

    With `shows_log`, warnings about a lost connection are shown outside of terminals too.
    """
    settings = target.settings
    probing = trio.CancelScope()

    async def look_for_web_interface() -> None:
        with probing:
            await trio.sleep(SILENCE)
            if not (settings.is_cluster or settings.grpc) and await _speaks_http(settings):
                raise _web_port(target)

    async with open_plain_nursery() as nursery:
        nursery.start_soon(look_for_web_interface)
        try:
            async with AsyncExitStack() as stack:
                # The few attempts that a command makes by default take less time than reading about them.
                with log_hidden() if settings.first_attempts == FIRST_ATTEMPTS else nullcontext():
                    conn = await stack.enter_async_context(open_connection(settings))
                probing.cancel()
                with log_shown() if shows_log else nullcontext():
                    yield conn
        except ConnectFailed as error:
            if isinstance(error.attempts[-1], ProtocolError) and not settings.grpc:
                raise _web_port(target) from error
            if not settings.is_cluster and is_refused(error):
                raise _nothing_listens(target) from error
            raise
        finally:
            probing.cancel()


async def _speaks_http(settings: Settings) -> bool:
    with trio.move_on_after(SILENCE):  # noqa: ASYNC912 - connecting is a cancel point
        try:
            stream = await open_stream(settings, connect_tcp)
            try:
                await exchange(stream, settings.address, Request("GET", "/ping"))
            finally:
                await trio.aclose_forcefully(stream)
        except TrioExtremeError as error:
            return isinstance(error, Redirected)
        return True
    return False


def _web_port(target: Target) -> CommandFailed:
    msg = f"{target.address} is the web interface of a server, and this command needs its TCP port"
    hint = f"--url with the TCP port, by default {PORT}; or esdb://{target.address}, if the server speaks gRPC"
    return CommandFailed(msg, hint, NO_CONNECTION)


def is_refused(error: BaseException | None) -> bool:
    """Return whether an error says that nothing listens at the port."""
    while error is not None and not isinstance(error, ConnectionRefusedError):
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__
    return error is not None


def _nothing_listens(target: Target) -> CommandFailed:
    host, port = target.settings.host, target.settings.port
    if target.settings.grpc:
        hint = f"trio-extreme serve --as 26.1 --port {port}, which starts a gRPC node; or --url with another server"
    elif port == WEB_PORT:
        hint = f"--url with the server's TCP port, by default {PORT}; {port} is for web interfaces and gRPC (esdb://)"
    elif host == "localhost" or host.startswith(("127.", "::1")):
        option = "" if port == PORT else f" --port {port}"
        hint = f"trio-extreme serve{option}, which starts a node here; or --url with another server"
    else:
        hint = f"trio-extreme doctor{target.flag}, which finds out why; or trio-extreme serve, which starts a node here"
    return CommandFailed(f"nothing listens at {target.address}", hint, NO_CONNECTION)
