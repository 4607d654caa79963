"""Checks that the default web port belongs to the server of a TCP address. Another server on that host may have it.

The gossip names the TCP ports of a server's nodes. A single node up to 5.0 never answers that page, so it is accepted
only with the default TCP port. `Admin`, the command line and the look-up of a group's settings all use this check.
"""

import json
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from http import HTTPStatus
from typing import Any

import trio

from trio_extreme.errors import InvalidArgument, ProtocolError
from trio_extreme.model.settings import Settings
from trio_extreme.net.http import Response

_OLD_VERSIONS = ("3.", "4.", "5.")


def assumes_web_port(settings: Settings) -> bool:
    """Return whether the settings have the TCP port of a single node, and name no web interface."""
    names_web = settings.http_host or settings.http_port != Settings.http_port or settings.port == settings.http_port
    return not (settings.grpc or settings.is_cluster or names_web)


async def require_own_web(
    settings: Settings, get: Callable[[str], Awaitable[Response]], read_gossip: Callable[[Response], Awaitable[Any]]
) -> None:
    """Raise `InvalidArgument` unless a web interface is that of the server at the TCP port of the settings.

    `get` requests a page. `read_gossip` returns the JSON of a response, or raises the caller's error for its status.
    """
    if settings.port == Settings.port and await _is_old(get):
        return  # noqa: ASYNC910 - the request has waited
    members: list[Any] = []
    with trio.move_on_after(settings.connect_timeout + settings.gossip_timeout):
        response = await get("/gossip")
        if response.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.REQUEST_TIMEOUT):
            match await read_gossip(response):
                case {"members": list(listed)}:
                    members = listed
    keys = ("externalTcpPort", "externalSecureTcpPort")
    require_tcp_port(settings, [one.get(key) for one in members if isinstance(one, dict) for key in keys])


def require_tcp_port(settings: Settings, listed: Iterable[object]) -> None:
    """Raise `InvalidArgument` unless the TCP port of the settings is among those that the default web port lists."""
    if settings.port not in listed:
        raise InvalidArgument(
            f"http_port: the server at port {settings.http_port} of {settings.host} does not list the TCP port "
            f"{settings.port}, so it may be another server; set http_port to the port of the web interface, or set "
            f"http_host={settings.host} if it is the same server"
        )


async def _is_old(get: Callable[[str], Awaitable[Response]]) -> bool:
    with suppress(ProtocolError):
        info = read_json(await get("/info"))
        return isinstance(info, dict) and str(info.get("esVersion")).startswith(_OLD_VERSIONS)
    return False  # noqa: ASYNC910 - the request has waited


def read_json(response: Response) -> Any:
    """Return the JSON of a response, or None if it has none."""
    with suppress(ValueError, RecursionError):
        return json.loads(response.body.decode("utf-8-sig"))
    return None
