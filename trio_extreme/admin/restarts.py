"""Restarts all projections or all groups for `Admin`, and waits until they are back.

Rule 1: servers answer before a restart has finished, so the list from before it is compared with later lists.
Rule 2: a restart is sent again only if the server has rejected it.
Rule 3: all steps share one `operation_timeout`.
"""

from collections.abc import Callable
from http import HTTPStatus

import trio

from trio_extreme.admin import groups, projections
from trio_extreme.admin.call import Call
from trio_extreme.admin.details import ProjectionDetails
from trio_extreme.admin.features import require
from trio_extreme.admin.grpc import Grpc, NotOverGrpc
from trio_extreme.admin.http import Web
from trio_extreme.admin.operation import Operation
from trio_extreme.admin.requests import AdminRequest
from trio_extreme.admin.sending import Sender
from trio_extreme.errors import (
    ConnectionClosed,
    NotReady,
    OutcomeUnknown,
    ProjectionFaulted,
    ProjectionsNotRunning,
    ServerError,
    TrioExtremeError,
)
from trio_extreme.model.groups import GroupSummary
from trio_extreme.model.values import Credentials
from trio_extreme.net.waits import waiting_for
from trio_extreme.operations.base import Feature

_PAUSE = 0.2
"""Seconds before each poll. An immediate poll could still show the state from before the restart."""
_FIRST_LIMIT = 1.5
"""Seconds to wait for a list before asking again. A restarting server may never answer."""
_MOST_NAMED = 5


async def restart_projections(sender: Sender, credentials: Credentials | None) -> None:
    # The empty body gives the request a Content-Type, without which servers answer 415.
    request = AdminRequest(
        "restarting all projections", "POST", "/projections/restart", {}, if_missing=ProjectionsNotRunning()
    )
    restart = _operation(request, "Projections/RestartSubsystem", Feature("a restart of all projections", "20.10"))
    await _run(sender, credentials, restart, projections.list_all(), _missing_projections)


async def restart_groups(sender: Sender, credentials: Credentials | None) -> None:
    request = AdminRequest("restarting all groups", "POST", "/subscriptions/restart", {})
    # Operations/RestartPersistentSubscriptions would report success even if it did nothing.
    method = "PersistentSubscriptions/RestartSubsystem"
    restart = _operation(request, method, Feature("a restart of all groups", "20.10"))
    await _run(sender, credentials, restart, groups.list_all(None), _missing_groups)


def _missing_projections(before: list[ProjectionDetails], after: list[ProjectionDetails]) -> list[str]:
    """Return the projections that are not back yet. Once all are, raise for one that ran before and has faulted."""
    # Transient projections vanish, and one-time projections may complete.
    continuous = [one for one in before if one.mode == "Continuous"]
    ran = {one.name for one in continuous if one.is_running}
    # During another restart, the list does not show which projections will run.
    were_loading = {one.name for one in continuous if one.status.startswith(projections.LOADING)}
    missing = ran - {one.name for one in after if one.is_running or one.is_faulted}
    missing |= were_loading - {one.name for one in after if not one.status.startswith(projections.LOADING)}
    for one in after:
        if not missing and one.is_faulted and one.name in ran:
            raise ProjectionFaulted(one.name, one.reason)
    return sorted(missing)


def _missing_groups(before: list[GroupSummary], after: list[GroupSummary]) -> list[str]:
    ready = {(one.stream, one.group) for one in after if one.status != "NotReady"}
    return [f"{one.stream}::{one.group}" for one in before if (one.stream, one.group) not in ready]


def _operation(request: AdminRequest, method: str, feature: Feature) -> Operation[None]:
    async def over_http(web: Web) -> None:
        response = await web.submit(request)
        if response.status == HTTPStatus.BAD_REQUEST:
            raise _wrong_state(web.call)
        if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            await require(feature, request.action).over_http(web)
        await web.read(request, response)

    async def over_grpc(grpc: Grpc) -> None:
        try:
            await grpc.send_fields(request, method, {})
        except ServerError as error:
            if "wrong state" not in str(error):
                raise
            # A follower says this too, and another route may lead to the leader.
            raise NotOverGrpc(_wrong_state(grpc.call)) from None

    return Operation(request, over_http, over_grpc)


def _wrong_state(call: Call) -> NotReady:
    reason = "the server is in the wrong state, as during another restart or on a follower; try again later"
    return call.mark_temporary(NotReady(f"{call.action}: {reason}"))


async def _run[T](
    sender: Sender,
    credentials: Credentials | None,
    restart: Operation[None],
    listing: Operation[T],
    find_missing: Callable[[T, T], list[str]],
) -> None:
    sender.check(restart)
    action = restart.request.action
    end = trio.current_time() + sender.timeout
    with waiting_for(f"an answer from {sender.address}: {listing.request.action}"):
        before = await _poll(sender, credentials, listing, end)
    await sender.send(restart, credentials, ends_at=end)
    problem = "the server does not list them"
    with trio.move_on_at(end), waiting_for(f"{sender.address} to finish {action}"):
        while True:
            await trio.sleep(_PAUSE)
            try:
                after = await _poll(sender, credentials, listing, end)
            except ConnectionClosed:
                problem = "the block of open_admin() has ended"
                raise OutcomeUnknown(f"{action}: the restart has begun, but {problem}") from None
            except TrioExtremeError as error:
                # Raising this error would tell the caller that nothing was changed.
                problem = str(error)
                continue
            if not (missing := find_missing(before, after)):
                return
            problem = f"{len(missing)} not back, such as {', '.join(map(repr, missing[:_MOST_NAMED]))}"
    raise OutcomeUnknown(
        f"{action}: the restart has begun, but has not finished within {sender.timeout:g} s: {problem}; "
        "check their status before you restart them again"
    )


async def _poll[T](sender: Sender, credentials: Credentials | None, listing: Operation[T], end: float) -> T:
    limit = _FIRST_LIMIT
    while True:
        with trio.move_on_after(limit):
            return await sender.send(listing, credentials, ends_at=end, is_for_change=True)
        # A slow server or network must get enough time in the end.
        limit *= 2
