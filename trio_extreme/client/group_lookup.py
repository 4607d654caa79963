"""Finds out the settings and the progress of a group, for `groups.py`.

No one way works for all servers and users, so these are tried in turn: a gRPC call, the stream in which the server
stores all groups, and the group's page in the web interface.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from random import Random
from urllib.parse import quote

import trio

from trio_extreme.engine.connecting import lookup_timeout
from trio_extreme.engine.engine import Engine
from trio_extreme.engine.nodes import Discovery, SeedAddress, authority_of
from trio_extreme.engine.web_port import assumes_web_port, read_json, require_own_web
from trio_extreme.errors import GroupNotFound, InvalidArgument, NotReady, ServerError, TrioExtremeError
from trio_extreme.model.cleartext import may_log_in_at_web
from trio_extreme.model.values import Credentials
from trio_extreme.net.http import Request, Response, exchange
from trio_extreme.net.transport import resolve, start_tls
from trio_extreme.operations.checks import NO_GROUP, CheckLeader
from trio_extreme.operations.group_settings import ReadInfo, ReadStored, Shown, read_page
from trio_extreme.operations.persistent import ChangeGroup

_LOADING_TIME = 10.0
"""Seconds for which a web interface may say that it is not ready. Servers have taken seven to load their groups."""

_LOADING_POLL = 0.25
"""Seconds between two requests during that time."""


async def look_up(
    engine: Engine,
    change: ChangeGroup,
    credentials: Credentials | None,
    deadline: float,
    *,
    needs_progress: bool = False,
) -> Shown | None:
    """Return the group of a request, or None if the server does not show it. Raises `GroupNotFound`."""
    stream, group = change.stream, change.group
    shown = None
    if engine.settings.grpc:
        with trio.move_on_at(halfway_to(deadline)):
            shown = await look_up_over_grpc(engine, stream, group, credentials, deadline)
    if shown is None and not needs_progress:
        shown = await engine.requests.call(ReadStored(stream, group), credentials, deadline=deadline)
    if shown is None:
        with trio.move_on_at(halfway_to(deadline)):
            shown = await _ask_web_interface(engine, stream, group, credentials)
    return shown  # noqa: ASYNC910 - there is always a way to ask


def halfway_to(deadline: float) -> float:
    """Return the deadline of a request that must leave time for the next ones."""
    return (trio.current_time() + deadline) / 2


async def look_up_over_grpc(
    engine: Engine, stream: str, group: str, credentials: Credentials | None, deadline: float
) -> Shown | None:
    """Go to the leader first, because a follower answers this request with "unavailable" instead of a redirect."""
    # A follower redirects only users who may read the stream of the check. Most who may not read the group's stream,
    # such as `$all`, may read an ordinary one.
    with suppress(ServerError):
        await engine.requests.call(CheckLeader(NO_GROUP), credentials, deadline=deadline)
    return await engine.requests.ask_leader(ReadInfo(stream, group), stream, credentials, deadline)


async def _ask_web_interface(engine: Engine, stream: str, group: str, credentials: Credentials | None) -> Shown | None:
    """Read the group's page, which every user may see. Wait while the server loads its groups."""
    end = trio.current_time() + _LOADING_TIME
    while True:
        responses = await _fetch_pages(engine, stream, group, credentials)
        if HTTPStatus.OK in responses:
            return read_page(stream, group, responses[HTTPStatus.OK].body)
        if responses.keys() == {HTTPStatus.NOT_FOUND}:
            raise GroupNotFound(stream, group, "the web interface has no page for it")
        if responses.keys() != {HTTPStatus.SERVICE_UNAVAILABLE} or trio.current_time() >= end:
            return None
        await trio.sleep(_LOADING_POLL)


async def _fetch_pages(engine: Engine, stream: str, group: str, credentials: Credentials | None) -> dict[int, Response]:
    """Request the group's page at the addresses where the gossip is, until one has it. Return responses by status.

    Raises `InvalidArgument` if the default web port may be that of another server.
    """
    responses: dict[int, Response] = {}
    settings = engine.settings
    connect = engine._connect  # noqa: SLF001 - the network that the user has given
    user = credentials or engine.current.renewal.credentials

    async def get(address: SeedAddress, target: str) -> Response:
        sent = user if may_log_in_at_web(settings, connect, address.seed.host, has_tls=bool(address.tls)) else None
        request = Request("GET", target, (("accept", "application/json"),), user=sent)
        connect_there = await resolve(connect, *address.seed[:2], lookup_timeout(settings))
        with trio.fail_after(settings.gossip_timeout):
            return await _send(connect_there, address, authority_of(settings, address), request)

    async def read_gossip(response: Response) -> object:  # noqa: ASYNC124 - that of `Admin` makes a request
        if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
            responses[response.status] = response
            raise NotReady("the web interface is starting")
        return read_json(response)  # noqa: ASYNC910 - the caller has waited for the response

    is_unproven = assumes_web_port(settings)
    named = settings.replace(http_host=settings.host) if is_unproven else settings
    for address in await Discovery(named, connect, Random(0), engine.transport).seeds():  # noqa: S311 - any order will do
        try:
            if is_unproven:
                await require_own_web(settings, partial(get, address), read_gossip)
            response = await get(address, f"/subscriptions/{quote(stream, safe='')}/{quote(group, safe='')}/info")
        except InvalidArgument:
            raise
        except TrioExtremeError, OSError, trio.TooSlowError:
            continue
        responses[response.status] = response
        if response.status == HTTPStatus.OK:
            break
    return responses


async def _send(
    connect: Callable[[], Awaitable[trio.abc.Stream]], address: SeedAddress, authority: str, request: Request
) -> Response:
    _, name, tls = address
    stream = await connect()
    if tls:
        stream = await start_tls(stream, tls, name, http1=True, connect_again=connect)
    try:
        return await exchange(stream, authority, request)
    finally:
        await trio.aclose_forcefully(stream)
