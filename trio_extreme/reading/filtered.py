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

from trio_extreme.errors import InvalidArgument, ProtocolError, Unsupported
from trio_extreme.model.events import LogEvent
from trio_extreme.model.notices import Checkpoint
from trio_extreme.model.values import MAX_READ, Position
from trio_extreme.operations.catch_up import FilteredCatchUpPosition
from trio_extreme.operations.filtering import CHECKPOINT_INTERVAL, SubscribeFiltered, read_checkpoint
from trio_extreme.operations.reading import LogPage
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.reading.catch_up import CatchUpSubscription
from trio_extreme.reading.paging import LogPager
from trio_extreme.reading.readers import LogReader
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import FrameBatch

_CHECKPOINT = int(Command.CHECKPOINT_REACHED)


class FilteredPager(LogPager):
    """Fetches pages of the events that match.

    The page size says how many events are searched, because nobody knows how few of them match. So it does not depend
    on how many events the caller still wants.
    """

    def _learn(self, page: LogPage) -> None:
        self._sizer.learn(len(page.events) + page.dropped, page.size, page.unmatched - page.dropped)

    def _sends_filter(self) -> bool:
        return bool(self._support.known)

    async def _fetch(self, start: int | Position, deadline: float, limit: int) -> Any:  # noqa: ARG002 - see the class
        if self._ahead is None and self._support.known is None:
            await self._support.detect(self._credentials, deadline)
        return await super()._fetch(start, deadline, MAX_READ)

    async def fetch_ahead(self, start: int | Position, limit: int = MAX_READ) -> None:  # noqa: ARG002 - see the class
        """Request the next page if it is known who filters. An error of the filter is left to `fetch`."""
        if self._support.known is not None:
            with suppress(InvalidArgument):
                await super().fetch_ahead(start)
                return
        await trio.lowlevel.cancel_shielded_checkpoint()


class FilteredLogReader(LogReader):
    """Reads the events of the log that match a filter."""

    _pager_class = FilteredPager


class FilteredSubscription(CatchUpSubscription[LogEvent]):
    """The result of `subscribe_all` with a filter: a `CatchUpSubscription` to the events that match.

    `with_notices()` also gives `Checkpoint`s: positions up to which everything was searched, from which a later
    subscription can continue. They come at intervals while no event matches, and when it has caught up.
    """

    _log_pager = FilteredPager
    # Set if a checkpoint of the server has to wait until pages have been read up to it.
    _checkpoint_due = False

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
        support, position = self._engine.filter_support, self._filtered
        if support.known is None:
            await support.detect(self._credentials, inf)
        if not support.known:
            position.local_filter = position.requests.local_filter
            await super()._subscribe(operation)
            return
        position.local_filter = None
        try:
            await super()._subscribe(SubscribeFiltered(position.filter, resolve_links=position.requests.resolve_links))
        except Unsupported:
            support.mark_unsupported()

    def _go_live(self) -> None:
        assert self._mailbox is not None
        if not self._mailbox.ended and (self._checkpoint_due or not self._caught_up_reported):
            self._checkpoint_due = False
            self._report_checkpoint(0)
        super()._go_live()

    def _accept_pushed(self, batches: Sequence[FrameBatch]) -> None:
        events = [batch for batch in batches if batch[0] != _CHECKPOINT]
        if events:
            super()._accept_pushed(events)
            self._report_checkpoint(CHECKPOINT_INTERVAL)
        if not self._live or len(events) == len(batches):
            return
        # The server reports how far it has searched. The last report includes the earlier ones.
        _, _, correlation, checkpoints = [batch for batch in batches if batch[0] == _CHECKPOINT][-1]
        try:
            position = read_checkpoint(checkpoints[-1])
        except ProtocolError as error:
            self._handle_end(error, correlation)
            return
        if self._filtered.skip_to(position):
            self._checkpoint_due = True
            self._fill_gap()
        self._report_checkpoint(0)
