"""DNS lookups, and connecting to their results.

`trio.open_tcp_stream` does both in one step, so the lookup could not have its own time limit. It also waits for Trio's
default thread limiter, which an application can exhaust just when its threads are waiting for the connection.
"""

import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import idna
import trio

from trio_extreme.net.nursery import open_plain_nursery, unwrapping_ctrl_c
from trio_extreme.net.threads import run_in_new_thread

type AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]
"""One result of `getaddrinfo`."""

LOOKUP_TIMEOUT = 10.0
"""Seconds for a lookup. Resolvers usually wait five seconds for a name server before they ask the next."""

_NEXT_ADDRESS_DELAY = 0.25
"""Seconds after which the next address is tried as well, as RFC 8305 recommends."""

_MAX_LOOKUPS = 40
_limiter: trio.lowlevel.RunVar[trio.CapacityLimiter] = trio.lowlevel.RunVar("lookups")


async def look_up(host: str, port: int | None) -> Sequence[AddressInfo]:
    """Return the addresses of a host. Raises `OSError`, and `ValueError` for an invalid name. It has no time limit."""
    await trio.lowlevel.checkpoint_if_cancelled()
    # Trio has no other way to tell whether the program has a resolver of its own.
    resolver = trio.socket.set_custom_hostname_resolver(None)
    trio.socket.set_custom_hostname_resolver(resolver)
    if resolver is not None:
        return await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    ask = partial(socket.getaddrinfo, _encode(host), port, type=socket.SOCK_STREAM)
    with suppress(socket.gaierror):
        return ask(flags=socket.AI_NUMERICHOST)
    try:
        limiter = _limiter.get()
    except LookupError:
        _limiter.set(limiter := trio.CapacityLimiter(_MAX_LOOKUPS))
    return await run_in_new_thread(ask, limiter)


def _encode(host: str) -> str | bytes:
    if host.isascii():
        return host
    # As in Trio, which depends on this package. Python's own codec has the outdated IDNA 2003.
    return idna.encode(host, uts46=True)


async def connect_to_any(addresses: Sequence[AddressInfo], name: str) -> trio.SocketStream:
    """Return a stream to the first address that accepts it. Raises `OSError` with the errors of all as its cause."""
    if len(addresses) == 1:
        with unwrapping_ctrl_c():
            return await trio.open_tcp_stream(*_host_and_port(addresses[0]))
    errors: list[Exception] = []
    opened: list[trio.SocketStream] = []

    async def attempt(host: str, port: int, failed: trio.Event) -> None:
        try:
            # A numeric host needs no thread.
            with unwrapping_ctrl_c():
                opened.append(await trio.open_tcp_stream(host, port))
        except OSError as error:
            cause = error.__cause__
            errors.append(cause.exceptions[0] if isinstance(cause, ExceptionGroup) else error)
            failed.set()
        else:
            nursery.cancel_scope.cancel()

    try:
        async with open_plain_nursery() as nursery:
            for address in _other_family_second(addresses):
                nursery.start_soon(attempt, *_host_and_port(address), failed := trio.Event())
                with trio.move_on_after(_NEXT_ADDRESS_DELAY):
                    await failed.wait()
        if opened:
            return opened.pop(0)
        cause = ExceptionGroup("the attempts", errors) if errors else None
        raise OSError(f"all attempts to connect to {name} failed") from cause
    finally:
        # Without a wait, at which Ctrl-C could leave the other sockets open.
        for stream in opened:
            stream.socket.close()


def _host_and_port(address: AddressInfo) -> tuple[str, int]:
    host, port, *ipv6 = address[4]
    return f"{host}%{ipv6[1]}" if ipv6 and ipv6[1] else host, port


def _other_family_second(addresses: Sequence[AddressInfo]) -> list[AddressInfo]:
    """Return an order in which a network that drops all of IPv6, or all of IPv4, costs only one delay."""
    ordered = list(addresses)
    if other := next((index for index, each in enumerate(ordered) if each[0] != ordered[0][0]), 0):
        ordered.insert(1, ordered.pop(other))
    return ordered
