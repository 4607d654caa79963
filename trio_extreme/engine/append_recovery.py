"""Appends that may have been executed: their streams are searched for their events before anything is sent again.

One search serves all appends to a stream that wait for one with the same credentials. Younger appends to the stream
wait behind it, so that they stay in order. A search is a task of the session. The next session starts all of them
again.
"""

from __future__ import annotations

from typing import Any

import trio

from trio_extreme.engine.pending import RETRY_DELAY, PendingRequest, State
from trio_extreme.engine.session import CurrentSession
from trio_extreme.errors import (
    ConnectionLost,
    FrameTooLarge,
    NotMaster,
    ProtocolError,
    StreamNotFound,
    TrioExtremeError,
)
from trio_extreme.operations.append_lookup import MAX_EVENTS, AppendLookup
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.reading import PageSizer, ReadStream, StreamPage

MAX_SEARCHES = 16
"""Streams that are searched at the same time. Servers disconnect clients that request more pages than they can read."""


class Search:
    """The appends that wait for one search of a stream."""

    def __init__(self, stream: str, credentials: bytes) -> None:
        self.stream = stream
        self.credentials = credentials
        self.requests: dict[PendingRequest[Any], None] = {}
        self.scope = trio.CancelScope()


class AppendRecovery:
    """The searches of the present session."""

    def __init__(self, current: CurrentSession, attempt_timeout: float) -> None:
        self._current = current
        self._attempt_timeout = attempt_timeout
        # By stream, then by the credentials to read it with.
        self.searches: dict[str, dict[bytes, Search]] = {}
        # Appends that wait behind a search, by stream.
        self._behind: dict[str, dict[PendingRequest[Any], None]] = {}
        self._limit = trio.Semaphore(MAX_SEARCHES)

    def clear(self) -> None:
        """Forget everything: the session has ended, and all requests are placed again for the next one."""
        self.searches.clear()
        self._behind.clear()

    def add(self, request: PendingRequest[Any]) -> None:
        """Search the stream of an append whose state is UNCERTAIN. Without a session the next one does it."""
        stream = request.operation.lookup_stream
        assert stream is not None
        if self._current.session is None:
            return
        searches = self.searches.setdefault(stream, {})
        search = searches.get(request.credentials)
        if search is None:
            search = searches[request.credentials] = Search(stream, request.credentials)
            self._current.begin(self._run, search)
        search.requests[request] = None

    def holds_back(self, request: PendingRequest[Any]) -> bool:
        """True if a request has to wait for a search of its stream. If so, it is sent afterwards."""
        stream = request.operation.lookup_stream
        if stream not in self.searches:
            return False
        self._behind.setdefault(stream, {})[request] = None
        return True

    def forget(self, request: PendingRequest[Any]) -> None:
        """Stop searching for a request that is abandoned or has an outcome."""
        stream = request.operation.lookup_stream
        searches = self.searches.get(stream or "")
        if stream is None or searches is None:
            return
        self._behind.get(stream, {}).pop(request, None)
        search = searches.get(request.credentials)
        if search is None or request not in search.requests:
            return
        del search.requests[request]
        if not search.requests:
            search.scope.cancel()
            del searches[request.credentials]
        if not searches:
            del self.searches[stream]
            for waiting in self._behind.pop(stream, ()):
                if waiting.state is State.WAITING:
                    self._current.send(waiting)

    async def _run(self, search: Search) -> None:  # noqa: ASYNC910 - a task that somebody waits for
        """Search for the events of all appends that wait, and again for those that came meanwhile."""
        with search.scope:
            while requests := tuple(search.requests):
                lookup = AppendLookup(
                    search.stream,
                    [_ids(request) for request in requests],
                    min([request.began for request in requests]),
                    min([_first_number(request) for request in requests]),
                )
                async with self._limit:
                    completed = await self._read(lookup, search.credentials)
                waiting = [request for request in requests if request in search.requests]
                # Retries are sent before the appends that wait for the search.
                for request in waiting:
                    if completed or not (self._current.is_left or request.can_repeat_lookup()):
                        request.looked_up(lookup.finding(_ids(request), _first_number(request)), lookup.last_number)
                        if request.state is State.WAITING:
                            self._current.send(request)
                if not completed:
                    return
                for request in waiting:
                    self.forget(request)

    async def _read(self, lookup: AppendLookup, credentials: bytes) -> bool:
        """Read until everything is known that can be. False if the session ends before."""
        sizer = PageSizer(MAX_EVENTS)
        while not lookup.done:
            count = sizer.count
            try:
                page = await self._ask(lookup.operation(count), credentials)
                lookup.take(page)
                sizer.learn(len(page.events), page.size)
            except StreamNotFound as error:
                lookup.not_found(error)
            except FrameTooLarge:
                if not sizer.shrink(count):
                    lookup.give_up()
            except TrioExtremeError as error:
                if isinstance(error, ProtocolError):
                    self._current.give_up(error)
                if self._current.session is None:
                    return False  # noqa: ASYNC910 - asking waited
                lookup.give_up()
        return True  # noqa: ASYNC910 - an append of nothing needs no search

    async def _ask(self, operation: ReadStream, credentials: bytes) -> StreamPage:
        """Return a page. Asks until there is an answer; raises `ConnectionLost` if the session ends before."""
        while (session := self._current.session) is not None:
            try:
                with trio.move_on_after(self._attempt_timeout):
                    return await session.ask(operation, credentials)
            except RetryLater:
                await trio.sleep(RETRY_DELAY)
            except NotMaster as refusal:
                if not self._current.follow_master(refusal):
                    raise
        msg = "the session has ended"
        raise ConnectionLost(msg)  # noqa: ASYNC910 - the task has to note it before the session cancels it


def _ids(request: PendingRequest[Any]) -> list[bytes]:
    return [event_id.bytes_le for event_id in request.operation.event_ids]


def _first_number(request: PendingRequest[Any]) -> int:
    """Return the lowest number that its events can have: after the expected version, if the server refused it."""
    # Appends with a number are only searched for after a refusal.
    expected = None if request.refusal is None else request.refusal.expected
    return 0 if expected is None else max(expected + 1, 0)
