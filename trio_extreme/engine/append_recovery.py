"""Finds out what became of appends that may have been written, before anything is sent again.

Events that a search finds were written. That it does not find them proves less: a node that resigns or is about to lead
serves reads without the appends that the next leader will commit, and that leader does not remember their ids. An
append with a number can be sent again all the same, because the server decides. For one without, the leader must first
answer an append without events. By then it has committed or dropped all that earlier leaders took, and its answer says
up to which number the search must see.
"""

from collections.abc import Collection
from functools import partial
from math import inf
from typing import Any, TypeVar

import trio

from trio_extreme.engine.append_lookup import MAX_EVENTS, AppendLookup
from trio_extreme.engine.append_nothing import carry_out
from trio_extreme.engine.codec import EncodedCredentials
from trio_extreme.engine.current_session import CurrentSession
from trio_extreme.engine.page_sizes import PageSizer
from trio_extreme.engine.pending import ELECTION_TIMEOUT, RETRY_DELAY, UNCERTAIN, PendingRequest
from trio_extreme.engine.renewal import RETRY_INTERVAL
from trio_extreme.errors import (
    AccessDenied,
    ConnectionLost,
    FrameTooLarge,
    NotAuthenticated,
    NotMaster,
    ProtocolError,
    ServerError,
    StreamNotFound,
    TrioExtremeError,
)
from trio_extreme.model.values import ANY
from trio_extreme.operations.base import Operation, RetryLater
from trio_extreme.operations.writing import Append

T = TypeVar("T")

MAX_SEARCHES = 16
"""Streams that are searched at the same time. Servers disconnect clients that request more pages than they can read."""

COMMIT_LAG = 2.0
"""Seconds in which events that made the leader refuse an append become readable."""


class AppendRecovery:
    """The searches of one session."""

    def __init__(self, current: CurrentSession, attempt_timeout: float) -> None:
        self._current = current
        self._attempt_timeout = attempt_timeout
        self._limit = trio.Semaphore(MAX_SEARCHES)

    async def settle(self, requests: Collection[PendingRequest[Any]]) -> None:  # noqa: ASYNC910 - it must count a lost session before that cancels it
        """Give each of these appends its outcome, or let it wait to be sent again.

        They are UNCERTAIN, and have one stream and one user. Those whose callers leave may be removed meanwhile. If the
        session ends, they stay as they are for the next one.
        """
        try:
            await self._search_until_proven(requests)
        except TrioExtremeError:
            for request in _uncertain(requests):
                if self._current.session is not None or not (self._current.is_left or request.can_repeat_lookup()):
                    request.give_up_lookup()

    async def _search_until_proven(self, requests: Collection[PendingRequest[Any]]) -> None:  # noqa: ASYNC910 - all may have left
        floor = min([request.lowest_number for request in requests], default=0)
        # The last number of the stream when the leader answered.
        committed: float = inf
        patience = trio.current_time() + COMMIT_LAG
        while waiting := _uncertain(requests):
            lookup = await self._search(waiting, floor)
            absent = [request for request in waiting if lookup.is_absent(request.event_ids, request.lowest_number)]
            unproven = [request for request in absent if request.operation.is_unconditional]
            is_lagging = committed < inf
            if unproven and lookup.last_number < committed:
                committed = min(committed, await self._ask_leader(unproven[0]))
            end = max(committed, lookup.last_number) + 1
            if outdated := [request for request in unproven if request.floor > end]:
                # The stream is shorter than it was: behind a proxy, they may have gone to a restored server.
                for request in outdated:
                    request.floor = floor = 0
                continue
            if lookup.last_number >= committed:
                unproven = []
            if trio.current_time() < patience:
                early = [request for request in absent if request.was_refused_beyond(lookup.last_number)]
                unproven += early
                is_lagging |= bool(early)
            undecided = set(unproven)
            for request in waiting:
                if request not in undecided:
                    request.looked_up(lookup)
            floor = max(floor, lookup.last_number + 1)
            if unproven and is_lagging:
                await trio.sleep(RETRY_DELAY)

    async def _search(self, requests: list[PendingRequest[Any]], floor: int) -> AppendLookup:
        """Read the stream backwards, until the events of these appends are found or cannot be further back."""
        operation, credentials = requests[0].operation, requests[0].credentials
        assert operation.lookup_stream is not None
        lookup = AppendLookup(
            operation.lookup_stream,
            [request.event_ids for request in requests],
            min([request.began for request in requests]),
            floor,
        )
        sizer = PageSizer(MAX_EVENTS)
        async with self._limit:
            while not lookup.done:
                read = lookup.operation(sizer.count, require_master=operation.require_master)
                try:
                    page = await self._ask(read, credentials, self._attempt_timeout)
                except StreamNotFound as error:
                    lookup.not_found(error)
                except FrameTooLarge:
                    if not sizer.shrink(sizer.count):
                        lookup.give_up()
                else:
                    lookup.take(page)
                    sizer.learn(len(page.events), page.size)
        return lookup

    async def _ask_leader(self, request: PendingRequest[Any]) -> int:
        """Append no events to the stream of this append, and return the stream's last number."""
        operation = request.operation
        assert operation.lookup_stream is not None
        empty = Append(operation.lookup_stream, (), ANY, require_master=operation.require_master)
        ask = partial(self._ask, credentials=request.credentials, seconds=ELECTION_TIMEOUT)
        return (await carry_out(empty, ask, self._current)).last

    async def _ask(self, operation: Operation[T], credentials: EncodedCredentials, seconds: float) -> T:  # noqa: ASYNC910 - see `settle`
        """Repeat a request until it has an answer. The first attempt waits `seconds`. Raises if the session ends."""
        may_renew = True
        if credentials.renewable:
            credentials = self._current.credentials
        while session := self._current.session:
            if self._current.forwards:
                operation.allow_forwarding()
            try:
                with trio.move_on_after(min(seconds, self._attempt_timeout)):
                    return await session.ask(operation, credentials)
                seconds *= 2
            except RetryLater:
                await trio.sleep(RETRY_DELAY)
            except NotMaster as refusal:
                if not self._current.follow_master(refusal, operation):
                    raise
            except (AccessDenied, NotAuthenticated) as refusal:
                refused_at = trio.current_time()
                if may_renew and await self._current.renew(credentials, refusal):  # noqa: ASYNC120 - the session has ended then
                    credentials = self._current.credentials
                    may_renew = False
                else:
                    await self._wait_or_raise(refusal, session.number, refused_at)  # noqa: ASYNC120 - as above
            except ProtocolError as error:
                self._current.give_up(error)
                raise
        raise ConnectionLost("the session has ended")

    async def _wait_or_raise(self, refusal: ServerError, session: int, refused_at: float) -> None:
        """Wait a moment if the password may have met a server that is starting, and else raise the refusal."""
        if not (
            isinstance(refusal, NotAuthenticated) and await self._current.may_have_lacked_users(session, refused_at)
        ):
            raise refusal
        await trio.sleep(RETRY_INTERVAL)


def _uncertain(requests: Collection[PendingRequest[Any]]) -> list[PendingRequest[Any]]:
    return [request for request in requests if request.state is UNCERTAIN]
