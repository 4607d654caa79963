"""Asks the leader whether a checkpoint is past its end, for subscriptions and listeners.

No other node's answer counts: a follower that lags looks like a restored server, and so does a node that is about to
lead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import ConnectionLost, FrameTooLarge, OperationTimedOut, ServerError, StreamNotFound
from trio_extreme.model.notices import AheadOfServer
from trio_extreme.model.values import Credentials
from trio_extreme.reading.catch_up_position import CatchUpPosition


async def compare_with_leader(
    requests: RequestManager,
    stream: str,
    position: CatchUpPosition[Any, Any],
    credentials: Credentials | None,
    deadline: float,
) -> AheadOfServer | None:
    """Return a notice if the leader confirms that a position is past its end."""

    async def compare(ask: Callable[[], Awaitable[Any]]) -> tuple[Any, Any] | None:
        try:
            page = await ask()
        except StreamNotFound as error:
            return position.ahead_of(error)  # noqa: ASYNC910 - the call has waited
        except (ServerError, ConnectionLost, FrameTooLarge, OperationTimedOut):
            # There is no leader, or it does not answer.
            return None  # noqa: ASYNC910 - the call has waited
        return position.ahead_of(page)

    ahead = await compare(lambda: requests.call(position.probe(), credentials, deadline=deadline))
    if ahead is not None and requests.may_elect:
        ahead = await compare(lambda: requests.ask_leader(position.probe(), stream, credentials, requests.deadline()))
    return None if ahead is None else AheadOfServer(*ahead)
