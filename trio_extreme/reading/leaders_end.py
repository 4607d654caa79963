"""Decides whether a checkpoint is past the server's end, for subscriptions, listeners and `catch_up`.

Rule 1: only a leader that has taken office can confirm it. A follower that lags looks like a restored server, and so
does a node that is about to lead. Even a single address can belong to such a node.
Rule 2: over gRPC, the log seems to end at its last visible event, but a valid checkpoint can lie after that event. TCP
reports the end of the last record, and the progress of a filter can name an event that `$all` hides.
Rule 3: if the user cannot tell a soft delete from a reset, it counts as a reset, and the message says what is missing.
Rule 4: an election rejects the check of rule 1, but a server that has just started ignores it for seconds, while new
events can pass the checkpoint. So at a single address that has never failed, silence confirms the finding.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import CheckpointBeyondEnd, FrameTooLarge, ServerError, StreamNotFound
from trio_extreme.model.notices import AheadOfServer
from trio_extreme.model.values import Credentials, Position
from trio_extreme.operations.base import UNAVAILABLE
from trio_extreme.operations.reading import MissingOrDeleted, ReadAll
from trio_extreme.reading.catch_up_position import CatchUpPosition


class PastEnd(NamedTuple):
    """The finding that a checkpoint is past the leader's end."""

    notice: AheadOfServer
    #: True if rule 3 applies.
    may_be_deleted: bool

    def error(self, who: str) -> CheckpointBeyondEnd:
        error = CheckpointBeyondEnd(who, self.notice.ours, self.notice.servers_last)
        if self.may_be_deleted:
            remedy = "to rule that out, grant this user the permission read_metadata on the stream"
            error.args = (f"{error} (unless the stream was only soft-deleted; {remedy})",)
        return error


async def compare_with_leader(
    requests: RequestManager,
    stream: str,
    position: CatchUpPosition[Any, Any],
    credentials: Credentials | None,
    deadline: float,
) -> PastEnd | None:
    """Return a finding if the leader confirms that a position is past its end."""

    async def compare(ask: Callable[[], Awaitable[Any]]) -> PastEnd | None:
        try:
            page = await ask()
        except StreamNotFound as error:
            page = error
        ahead = position.ahead_of(page)
        if ahead is None or await is_in_hidden_tail(requests, *ahead, credentials, require_master=True):
            return None  # noqa: ASYNC910 - the call has waited
        return PastEnd(AheadOfServer(*ahead), isinstance(page, MissingOrDeleted))  # noqa: ASYNC910 - as above

    try:
        first = await compare(lambda: requests.call(position.probe(), credentials, deadline=deadline))
        if first is None or await _has_just_started(requests, stream, credentials):
            return first
        return await compare(lambda: requests.ask_leader(position.probe(), stream, credentials, requests.deadline()))
    except (ServerError, FrameTooLarge, *UNAVAILABLE):
        # There is no leader, or it does not answer.
        return None  # noqa: ASYNC910 - the call has waited


async def _has_just_started(requests: RequestManager, stream: str, credentials: Credentials | None) -> bool:
    is_silent = not requests.may_elect and await requests.ignores_leader_check(stream, credentials)
    # A new connection would explain the silence too.
    return is_silent and not requests.may_elect  # noqa: ASYNC910 - the caller has waited


async def is_in_hidden_tail(
    requests: RequestManager,
    checkpoint: int | Position,
    end: int | Position | None,
    credentials: Credentials | None,
    *,
    require_master: bool,
) -> bool:
    """Return whether a checkpoint after the reported `end` is in the log (rule 2). Raises `UNAVAILABLE` errors."""
    if not (requests.settings.grpc and isinstance(checkpoint, Position) and isinstance(end, Position)):
        return False  # noqa: ASYNC910 - the caller has waited for the end
    if not checkpoint.inclusive or checkpoint.prepare > checkpoint.commit:
        # The checkpoint covers an event at its commit position, and that event is missing.
        return False  # noqa: ASYNC910 - as above
    # Only this form reaches the server unchanged. A backward read from C:100/P:0 succeeds however short the log is.
    start = Position(checkpoint.commit, checkpoint.commit)
    read = ReadAll(start, 1, backwards=True, resolve_links=False, require_master=require_master)
    try:
        page = await requests.call(read, credentials)
    except UNAVAILABLE:
        raise
    except ServerError:
        return False  # noqa: ASYNC910 - the call has waited
    # A later event shows that the log has only just grown to the checkpoint.
    return all(event.position.commit <= end.commit for event in page.events)
