"""Stops the scavenge of one node, for `trio-extreme scavenge`. The request is never redirected to the leader."""

from __future__ import annotations

import re
from contextlib import suppress
from http import HTTPStatus

from trio_extreme.admin.features import require
from trio_extreme.admin.grpc import Grpc, ScavengeNotFound
from trio_extreme.admin.http import Web
from trio_extreme.admin.operation import Operation
from trio_extreme.admin.requests import AdminRequest, escape
from trio_extreme.admin.sending import Sender
from trio_extreme.operations.base import Feature

_STOPPING = Feature("the request to stop a scavenge", "5.0")
_QUOTED_ID = re.compile(rb'"([-0-9a-fA-F]{36})"')


async def stop_scavenge(sender: Sender) -> str | None:
    """Stop the running scavenge, and return its id once it has ended. Return None if no scavenge is running."""
    try:
        return await sender.send(_stop("current"), None)
    except ScavengeNotFound as refusal:
        running = refusal.running
    # Servers that lack the id `current` name the running scavenge. It may finish before the second request.
    if running:
        with suppress(ScavengeNotFound):
            return await sender.send(_stop(running), None)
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
