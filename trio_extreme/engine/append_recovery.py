"""Appends that may have been executed: their streams are searched for their events before anything is sent again.

One search serves all appends to a stream that wait for one with the same credentials. Younger appends to the stream
wait for it too, so that they stay in order. A search is a task of the session. The next session starts all of them
again.
"""

from __future__ import annotations

from typing import Any

import trio

from trio_extreme.engine.pending import RETRY_DELAY, PendingRequest, State
from trio_extreme.engine.session import CurrentSession
from trio_extreme.errors import FrameTooLarge, NotMaster, ProtocolError, StreamNotFound, TrioExtremeError
from trio_extreme.operations.append_lookup import MAX_EVENTS, AppendLookup
from trio_extreme.operations.base import RetryLater
from trio_extreme.operations.reading import PageSizer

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
    """The searches of one session."""

    def __init__(self, current: CurrentSession, attempt_timeout: float) -> None:
        self._current = current
        self._attempt_timeout = attempt_timeout
        # By stream, then by the credentials to read it with.
        self.searches: dict[str, dict[bytes, Search]] = {}
        # Appends that wait for the end of a search, by stream.
        self._held_back: dict[str, dict[PendingRequest[Any], None]] = {}
        self._limit = trio.Semaphore(MAX_SEARCHES)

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
        self._held_back.setdefault(stream, {})[request] = None
        return True

    def forget(self, request: PendingRequest[Any]) -> None:
        """Stop searching for a request that is abandoned or has an outcome."""
        stream = request.operation.lookup_stream
        searches = self.searches.get(stream or "")
        if stream is None or searches is None:
            return
        self._held_back.get(stream, {}).pop(request, None)
        search = searches.get(request.credentials)
        if search is None or request not in search.requests:
            return
        del search.requests[request]
        if not search.requests:
            search.scope.cancel()
            del searches[request.credentials]
        if not searches:
            del self.searches[stream]
            for waiting in self._held_back.pop(stream, ()):
                if waiting.state is State.WAITING:
                    self._current.send(waiting)

    async def _run(self, search: Search) -> None:  # noqa: ASYNC910 - a task that somebody waits for
        """Search for the events of all appends that wait, and again for those that came meanwhile."""
        with search.scope:
            while requests := tuple(search.requests):
                lookup = AppendLookup(
                    search.stream,
                    [request.event_ids for request in requests],
                    min([request.began for request in requests]),
                    min([request.lowest_number for request in requests]),
                )
                async with self._limit:
                    await self._read(lookup, search.credentials)
                waiting = [request for request in requests if request in search.requests]
                # Retries are sent before the appends that wait for the search.
                for request in waiting:
                    if lookup.done or not (self._current.is_left or request.can_repeat_lookup()):
                        request.looked_up(lookup)
                        if request.state is State.WAITING:
                            self._current.send(request)
                if not lookup.done:
                    return
                for request in waiting:
                    self.forget(request)

    async def _read(self, lookup: AppendLookup, credentials: bytes) -> None:  # noqa: ASYNC910 - the task must count a lost session before that cancels it
        """Request pages until the lookup is done or the session ends."""
        sizer = PageSizer(MAX_EVENTS)
        while not lookup.done and (session := self._current.session):
            try:
                with trio.move_on_after(self._attempt_timeout):
                    page = await session.ask(lookup.operation(sizer.count), credentials)
                    lookup.take(page)
                    sizer.learn(len(page.events), page.size)
            except RetryLater:
                await trio.sleep(RETRY_DELAY)
            except StreamNotFound as error:
                lookup.not_found(error)
            except FrameTooLarge:
                if not sizer.shrink(sizer.count):
                    lookup.give_up()
            except TrioExtremeError as error:
                if isinstance(error, ProtocolError):
                    self._current.give_up(error)
                elif isinstance(error, NotMaster):
                    self._current.follow_master(error)
                if self._current.session is not None:
                    lookup.give_up()
