"""Stops the scavenge of one node, for `trio-extreme scavenge`. The request is never redirected to the leader."""

import re
from contextlib import suppress
from http import HTTPStatus
from uuid import UUID

import trio

from trio_extreme.admin.features import require
from trio_extreme.admin.grpc import Grpc, ScavengeNotFound
from trio_extreme.admin.http import Web
from trio_extreme.admin.operation import Operation
from trio_extreme.admin.requests import AdminRequest, escape
from trio_extreme.admin.sending import Sender
from trio_extreme.errors import OutcomeUnknown
from trio_extreme.model.backoff import backoff
from trio_extreme.operations.base import Feature

CURRENT = "current"
"""The id that stands for the running scavenge, whichever that is."""

_PATIENCE = 5.0, 30.0
"""The first and the longest wait for an answer until a stop is sent again, in seconds."""
_PAUSE = 1.0
_STOPPING = Feature("the request to stop a scavenge", "5.0")
_QUOTED_ID = re.compile(rb'"([-0-9a-fA-F]{36})"')


async def stop_scavenge(sender: Sender) -> str | None:
    """Stop the running scavenge, and return its id once it has ended. Return None if no scavenge is running.

    A node often loses the answer, and its web interface gives up after ten seconds. So the request is repeated until
    the node confirms the end, or `operation_timeout` is over. The id is `CURRENT` if the node has never named it.
    """
    end = trio.current_time() + sender.timeout
    running = await _find_running(sender)
    unconfirmed = None
    waits = backoff(*_PATIENCE)
    while True:
        with trio.move_on_after(next(waits)):
            try:
                return await _stop_running(sender, end) or unconfirmed
            except OutcomeUnknown:
                if trio.current_time() + _PAUSE >= end:
                    raise
            await trio.sleep(_PAUSE)
        unconfirmed = running or CURRENT


async def _find_running(sender: Sender) -> str:
    """Return the id of the running scavenge, or an empty string. Most servers name it when they reject another id."""
    try:
        return await sender.send(_stop(str(UUID(int=0))), None)
    except ScavengeNotFound as refusal:
        return refusal.running  # noqa: ASYNC910 - the request was rejected


async def _stop_running(sender: Sender, end: float) -> str | None:
    try:
        return await sender.send(_stop(CURRENT), None, ends_at=end)
    except ScavengeNotFound as refusal:
        running = refusal.running
    # Servers that lack the id `current` name the running scavenge. It may finish before the second request.
    if running:
        with suppress(ScavengeNotFound):
            return await sender.send(_stop(running), None, ends_at=end)
    return None  # noqa: ASYNC910 - the request was rejected


def _stop(id: str) -> Operation[str]:
    request = AdminRequest("stopping the scavenge", "DELETE", f"/admin/scavenge/{escape('id', id)}")

    async def over_http(web: Web) -> str:
        response = await web.submit(request)
        match = _QUOTED_ID.search(response.body)
        named = match[1].decode() if match else ""
        if response.status == HTTPStatus.NOT_FOUND:
            # Servers up to 4.1 answer 404 even while they scavenge.
            await require(_STOPPING, request.action).over_http(web)
            raise ScavengeNotFound(named)
        await web.read(request, response)
        return named or id

    async def over_grpc(grpc: Grpc) -> str:
        answer = await grpc.send_for_one(request, "Operations/StopScavenge", scavenge_id=id)
        return str(answer.scavenge_id) or id

    return Operation(request, over_http, over_grpc, is_for_node=True)
