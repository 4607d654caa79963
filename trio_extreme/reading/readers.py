"""Reading a stream or the log in pages, and the iterators that hand out what arrives in lists."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from types import TracebackType
from typing import Any, Generic, Protocol, Self, TypeAlias, TypeVar

import trio
from trio.lowlevel import cancel_shielded_checkpoint, checkpoint, checkpoint_if_cancelled

from trio_extreme.engine.filter_support import FilterSupport
from trio_extreme.engine.pending import Interrupted, PendingRequest
from trio_extreme.engine.requests import RequestManager
from trio_extreme.errors import ConnectionLost, FrameTooLarge, StreamNotFound
from trio_extreme.model.events import Event, LogEvent
from trio_extreme.model.filters import Filter
from trio_extreme.model.values import MAX_READ, NO_STREAM, Credentials, Position
from trio_extreme.operations.base import Operation
from trio_extreme.operations.filtering import LogRequests
from trio_extreme.operations.reading import PAGE_BYTES, LogPage, PageSizer, ReadStream, StreamPage

MakePage: TypeAlias = Callable[..., Operation[Any]]
"""Makes the request for a page of a given size. In the log it also takes `by_server`: who filters."""

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
E = TypeVar("E", bound=Event)

ITEMS_PER_TURN = 64
"""Items handed out between two looks at the clock."""

TURN = 0.005
"""Seconds after which a loop that never waits lets other tasks run.

Counting items instead would make a live subscription fall behind: each time other tasks run, the socket brings several
hundred more events.
"""

MAX_DEATHS, MAX_DEATHS_LASTING = 2, 10
"""How many sessions in a row may die while a single event is requested, before a reader and before a subscription
raises an error. A subscription gets more attempts, because it is meant to survive a series of accidents."""


class ListIterator(ABC, Generic[T]):
    """An async iterator over items that `_take` fetches in lists. One task at a time may use it.

    Each item is a point where the task can be cancelled, which loses no item. Other tasks run whenever a list is
    fetched, and after `TURN` seconds of a loop whose body never waits.
    """

    __slots__ = ("_at", "_busy", "_items", "_list", "_rest", "_turn_ends")

    def __init__(self) -> None:
        self._list: Sequence[T] = ()
        # The rest of the list; the part of it until the next look at the clock; and where that part ends.
        self._rest: Iterator[T] = iter(())
        self._items: Iterator[T] = self._rest
        self._at = 0
        self._busy = False
        self._turn_ends = 0.0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        await checkpoint_if_cancelled()
        for item in self._items:
            return item
        if self._at >= len(self._list):
            await self._wait(fetch=True)
            self._rest = iter(self._list)
        elif trio.current_time() > self._turn_ends:
            await self._wait(fetch=False)
        self._items = islice(self._rest, ITEMS_PER_TURN)
        self._at += ITEMS_PER_TURN
        return next(self._items)

    async def next_list(self) -> Sequence[T]:
        """Return the rest of the current list, or the next list if nothing is left of it."""
        self._refuse_second_task()
        rest: Sequence[T] = list(self._rest)
        if rest:
            # Put back before waiting, so that a cancelled call loses nothing.
            self._items = self._rest = iter(rest)
            self._at = len(self._list)
            await self._wait(fetch=False)
            rest = list(self._rest)
        if not rest:
            await self._wait(fetch=True)
            rest = self._list
            self._at = len(rest)
        return rest  # noqa: ASYNC910 - one of the two calls of `_wait` was made

    async def _wait(self, *, fetch: bool) -> None:
        """Fetch the next list, or only let other tasks run. No other task may use the iterator meanwhile."""
        self._refuse_second_task()
        self._busy = True
        try:
            if fetch:
                self._list = await self._take()
                self._at = 0
            else:
                await checkpoint()
            self._turn_ends = trio.current_time() + TURN
        finally:
            self._busy = False

    def _refuse_second_task(self) -> None:
        if self._busy:
            raise trio.BusyResourceError("another task is waiting for this iterator's next event; one at a time")

    @abstractmethod
    async def _take(self) -> Sequence[T]:
        """Fetch the next non-empty list. Always a checkpoint. Raises `StopAsyncIteration` at the end."""


class HasLists(Protocol[T_co]):
    """Anything that returns its items in lists."""

    async def next_list(self) -> Sequence[T_co]:
        """Return the next non-empty list."""
        ...


class Batches(Generic[T]):
    """An async iterator over whole lists, for bulk work. It costs one checkpoint per list and none per item."""

    __slots__ = ("_source",)

    def __init__(self, source: HasLists[T]) -> None:
        self._source = source

    def __aiter__(self) -> Batches[T]:
        return self

    async def __anext__(self) -> Sequence[T]:
        return await self._source.next_list()


class Pager:
    """Fetches pages, and retries with smaller ones. `request` makes the request for a page of a given size.

    It can request the next page early. It needs no closing: that request is dropped when it is collected. So it must
    not be part of a reference cycle, and does not keep `request`, which is a method of its reader.

    If a page is too large to receive, is overdue, or its session dies, a quarter of its events are requested next: a
    server may fail each time it has to send the large page. `max_deaths` sessions in a row may die over a single event.
    """

    def __init__(
        self,
        requests: RequestManager,
        credentials: Credentials | None,
        page_size: int,
        *,
        max_deaths: int = MAX_DEATHS,
    ) -> None:
        self._requests = requests
        self._credentials = credentials
        self._page_bytes = min(PAGE_BYTES, requests.settings.max_frame_size // 2)
        self._sizer = PageSizer(page_size, self._page_bytes)
        self._max_deaths = max_deaths
        self._ahead: PendingRequest[Any] | None = None
        self._requested = 0
        self._session = 0

    def __del__(self) -> None:
        if self._ahead is not None:
            # This can run at any moment, and in any thread.
            with suppress(trio.RunFinishedError):
                self._trio.run_sync_soon(self._requests.abandon, self._ahead)

    async def fetch(self, request: MakePage, deadline: float, most: int = MAX_READ) -> Any:
        """Return the next page: the one that `fetch_ahead` requested, or a new one. Raises what a read raises."""
        deaths = 0
        while True:
            try:
                page = await self._fetch(request, deadline, most)
            except FrameTooLarge:
                if not self._sizer.shrink(self._requested):
                    raise
            except Interrupted as lost:
                if not self._sizer.shrink(self._requested):
                    deaths += lost.died
                    if deaths >= self._max_deaths:
                        msg = (
                            f"{lost}. {deaths} connections in a row were lost while this event was requested. If it "
                            "has more than 10 MiB, read it on a connection of its own: some servers (4.1 to 20.10) "
                            "close a connection on which that much waits to be sent"
                        )
                        raise ConnectionLost(msg) from lost.__cause__
            except StreamNotFound:
                self._sizer.learn(0, 0)
                raise
            else:
                self._learn(page)
                return page

    def _learn(self, page: Any) -> None:
        """Adjust the size of the next page to this one."""
        self._sizer.learn(len(page.events), page.size)

    def _make(self, request: MakePage, count: int) -> Operation[Any]:
        return request(count)

    async def _fetch(self, request: MakePage, deadline: float, most: int) -> Any:
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            return await self._requests.finish(ahead, deadline)
        self._requested = min(most, self._sizer.count)
        operation = self._make(request, self._requested)
        try:
            return await self._requests.call(operation, self._credentials, deadline=deadline, is_page=True)
        finally:
            self._session = self._requests.sessions

    async def fetch_ahead(self, request: MakePage, most: int = MAX_READ) -> None:
        """Request the next page, so that it arrives while the current one is processed."""
        self._requested = min(most, self._sizer.count)
        self._session = self._requests.sessions
        self._trio = trio.lowlevel.current_trio_token()
        self._ahead = self._requests.begin(self._make(request, self._requested), self._credentials)
        # Let the writer send it: a loop whose body never waits would keep it from running. Twice, because trio runs the
        # tasks of a turn in random order. Shielded, because cancelling here would lose the current page.
        await cancel_shielded_checkpoint()
        await cancel_shielded_checkpoint()

    @property
    def is_fresh(self) -> bool:
        """True if the last page was requested in the current session."""
        return self._session == self._requests.sessions

    def drop(self) -> None:
        """Forget the page that was requested ahead."""
        if self._ahead is not None:
            self._requests.abandon(self._ahead)
            self._ahead = None


class LogPager(Pager):
    """Fetches pages of the whole log.

    Some servers skip events if there is no filter. From them the log is read with a filter that matches everything,
    which would only be slower elsewhere. So a page that may have gaps is dropped unless its server is known to skip
    nothing.
    """

    def __init__(
        self,
        requests: RequestManager,
        credentials: Credentials | None,
        page_size: int,
        support: FilterSupport,
        *,
        max_deaths: int = MAX_DEATHS,
    ) -> None:
        super().__init__(requests, credentials, page_size, max_deaths=max_deaths)
        self._support = support

    def _make(self, request: MakePage, count: int) -> Operation[Any]:
        return request(count, by_server=bool(self._support.skips_events))

    async def _fetch(self, request: MakePage, deadline: float, most: int) -> Any:
        while True:
            page = await super()._fetch(request, deadline, most)
            if page.may_skip_events and self._support.skips_events is None:
                await self._support.find_traits(self._credentials, deadline)
            if not page.may_skip_events or (self.is_fresh and not self._support.skips_events):
                return page


class Reader(ListIterator[E]):
    """The result of `read_stream` and `read_all`: an async iterator of events, or of pages with `pages()`.

    It can be read once. From its second page on, or under `async with` from the first, the next page is requested while
    the current one is processed. Nothing needs closing: if you leave the loop early, that page is dropped.
    """

    __slots__ = ("_done", "_left", "_pager", "_reads_ahead", "_requests")

    def __init__(self, requests: RequestManager, pager: Pager, count: int | None) -> None:
        super().__init__()
        self._requests = requests
        self._pager = pager
        self._left = count
        self._done = False
        self._reads_ahead = False

    def pages(self) -> Batches[E]:
        """Return an iterator over lists of events, one for each page, without those that were iterated over before."""
        return Batches(self)

    async def __aenter__(self) -> Self:
        await checkpoint()
        self._reads_ahead = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._pager.drop()

    async def _take(self) -> Sequence[E]:
        while not self._done:
            events = await self._next_page()
            if self._left is not None:
                events = events[: self._left]
                self._left -= len(events)
                self._done = self._done or not self._left
            if self._reads_ahead and not self._done:
                await self._pager.fetch_ahead(self._operation, self._most)
            # Many loops look at a few events only. After a whole page, the loop will probably continue.
            self._reads_ahead = True
            if events:
                return events
        await checkpoint()
        raise StopAsyncIteration

    async def _next_page(self) -> Sequence[E]:
        page = await self._pager.fetch(self._operation, self._requests.deadline(), self._most)
        return self._accept(page)

    @property
    def _most(self) -> int:
        return MAX_READ if self._left is None else min(MAX_READ, self._left)

    #: Makes the request for the next page.
    _operation: MakePage

    @abstractmethod
    def _accept(self, page: Any) -> Sequence[E]:
        """Return the events of a page, and remember where the next one begins."""


class StreamReader(Reader[Event]):
    """Reads one stream."""

    __slots__ = ("_backwards", "_last_number", "_missing_ok", "_next", "_require_master", "_resolve_links", "_stream")

    def __init__(
        self,
        requests: RequestManager,
        stream: str,
        start: int,
        *,
        backwards: bool,
        count: int | None,
        missing_ok: bool,
        resolve_links: bool,
        require_master: bool,
        page_size: int,
        credentials: Credentials | None,
    ) -> None:
        super().__init__(requests, Pager(requests, credentials, page_size), count)
        self._stream = stream
        self._next = start
        self._backwards = backwards
        self._missing_ok = missing_ok
        self._resolve_links = resolve_links
        self._require_master = require_master
        self._last_number: int | None = None

    @property
    def last_number(self) -> int:
        """The number of the stream's last event when the last page was read, or NO_STREAM if there was no stream.

        Pass it as `expected=` to append only if nobody else has appended since. Raises `RuntimeError` before the first
        page.
        """
        if self._last_number is None:
            raise RuntimeError("last_number is known after the first page has been read; iterate first")
        return self._last_number

    async def _next_page(self) -> Sequence[Event]:
        try:
            return await super()._next_page()
        except StreamNotFound:
            self._last_number = NO_STREAM
            self._done = True
            if not self._missing_ok:
                raise
            return []  # noqa: ASYNC910 - the call was a checkpoint

    def _operation(self, count: int) -> ReadStream:
        return ReadStream(
            self._stream,
            self._next,
            count,
            backwards=self._backwards,
            resolve_links=self._resolve_links,
            require_master=self._require_master,
        )

    def _accept(self, page: StreamPage) -> Sequence[Event]:
        self._next = page.next
        self._done = page.is_end
        self._last_number = page.last_number
        return page.events


class LogReader(Reader[LogEvent]):
    """Reads the log of all streams."""

    __slots__ = ("_log", "_next")

    _pager_class = LogPager

    def __init__(
        self,
        requests: RequestManager,
        start: Position,
        *,
        support: FilterSupport,
        filter: Filter | None = None,
        backwards: bool,
        count: int | None,
        resolve_links: bool,
        require_master: bool,
        page_size: int,
        credentials: Credentials | None,
    ) -> None:
        self._next = start
        self._log = LogRequests(filter, backwards=backwards, resolve_links=resolve_links, require_master=require_master)
        super().__init__(requests, self._pager_class(requests, credentials, page_size, support), count)

    def _operation(self, count: int, *, by_server: bool) -> Operation[LogPage]:
        return self._log.request(self._next, count, by_server=by_server)

    def _accept(self, page: LogPage) -> Sequence[LogEvent]:
        self._next = page.next
        self._done = page.is_end
        return page.events
