"""Reading and following the log with a filter, which the server applies if it can, and the client otherwise.

That can change with each session. A page or subscription that was requested stays as it is; the next one is
requested from the server that we are connected to by then.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any

import trio

from trio_extreme.engine.filter_support import FilterSupport
from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import InvalidArgument, ProtocolError, Unsupported
from trio_extreme.model.events import LogEvent
from trio_extreme.model.notices import Checkpoint
from trio_extreme.model.values import MAX_READ, Credentials
from trio_extreme.operations.base import Operation
from trio_extreme.operations.catch_up import FilteredCatchUpPosition
from trio_extreme.operations.filtering import (
    CHECKPOINT_INTERVAL,
    SubscribeFiltered,
    read_checkpoint,
)
from trio_extreme.operations.reading import LogPage, SearchSizer
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.reading.catch_up import CatchUpSubscription
from trio_extreme.reading.readers import MAX_DEATHS, LogPager, LogReader, MakePage
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import FrameBatch

_CHECKPOINT = int(Command.CHECKPOINT_REACHED)


class FilteredPager(LogPager):
    """Fetches pages of the events that match.

    The page size says how many events are searched, because nobody knows how few of them match. So it does not depend
    on how many events the caller still wants.
    """

    _sizer: SearchSizer

    def __init__(
        self,
        requests: RequestManager,
        credentials: Credentials | None,
        page_size: int,
        support: FilterSupport,
        *,
        max_deaths: int = MAX_DEATHS,
    ) -> None:
        super().__init__(requests, credentials, page_size, support, max_deaths=max_deaths)
        self._sizer = SearchSizer(page_size, self._page_bytes)

    def _learn(self, page: LogPage) -> None:
        self._sizer.learn_search(len(page.events) + page.dropped, page.unmatched - page.dropped, page.size)

    def _make(self, request: MakePage, count: int) -> Operation[Any]:
        return request(count, by_server=bool(self._support.known))

    async def _fetch(self, request: MakePage, deadline: float, most: int) -> Any:  # noqa: ARG002 - see the class
        while True:
            if self._ahead is None and self._support.known is None:
                await self._support.find_out(self._credentials, deadline)
            try:
                return await super()._fetch(request, deadline, MAX_READ)
            except Unsupported:
                self._support.lacks_it()

    async def fetch_ahead(self, request: MakePage, most: int = MAX_READ) -> None:  # noqa: ARG002 - see the class
        """Request the next page if it is known who filters. An error of the filter is left to `fetch`."""
        if self._support.known is not None:
            with suppress(InvalidArgument):
                await super().fetch_ahead(request)
                return
        await trio.lowlevel.cancel_shielded_checkpoint()


class FilteredLogReader(LogReader):
    """Reads the events of the log that match a filter."""

    __slots__ = ()

    _pager_class = FilteredPager


class FilteredSubscription(CatchUpSubscription[LogEvent]):
    """The result of `subscribe_all` with a filter: a `CatchUpSubscription` to the events that match.

    `with_notices()` also gives `Checkpoint`s: positions up to which everything was searched, from which a later
    subscription can continue. They come after every so many events that do not match, and when it has caught up.
    """

    __slots__ = ()

    _log_pager = FilteredPager

    @property
    def _filtered(self) -> FilteredCatchUpPosition:
        assert isinstance(self._position, FilteredCatchUpPosition)
        return self._position

    def _accept(self, page: Any) -> None:
        super()._accept(page)
        self._report_checkpoint(CHECKPOINT_INTERVAL)

    def _report_checkpoint(self, least: int) -> None:
        """Report how far we have searched, if that is at least this many events after the last report."""
        position = self._filtered.checkpoint(least)
        if position is not None:
            self._queue.append(Checkpoint(position))

    async def _subscribe(self, operation: Subscribe) -> None:  # noqa: ASYNC910 - it waits for the server
        support = self._engine.filter_support
        if support.known is None:
            await support.find_out(self._credentials, inf)
        if not support.known:
            self._filtered.local_filter = self._filtered.requests.local_filter
            await super()._subscribe(operation)
            return
        self._filtered.local_filter = None
        try:
            await super()._subscribe(SubscribeFiltered(self._filtered.filter, resolve_links=self._resolve_links))
        except Unsupported:
            support.lacks_it()

    def _go_live(self) -> None:
        assert self._feed is not None
        if not self._feed.mailbox.ended and not self._caught_up_reported:
            self._report_checkpoint(0)
        super()._go_live()

    def _accept_pushed(self, runs: Sequence[FrameBatch]) -> None:
        events = [run for run in runs if run[0] != _CHECKPOINT]
        if events:
            super()._accept_pushed(events)
            self._report_checkpoint(CHECKPOINT_INTERVAL)
        if not self._live or len(events) == len(runs):
            return
        # The server reports how far it has searched. The last report includes the earlier ones.
        _, _, correlation, checkpoints = [run for run in runs if run[0] == _CHECKPOINT][-1]
        try:
            position = read_checkpoint(checkpoints[-1])
        except ProtocolError as error:
            self._handle_end(error, correlation)
            return
        if self._filtered.skip_to(position):
            self._fill_gap()
        self._report_checkpoint(0)
