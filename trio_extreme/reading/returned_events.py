"""Saves the events that a consumer returns to its group, and that the server would not deliver again.

A server tracks only the first unacked event with a given id, and an ack of that id counts for all consumers. So an
event that shares its id with another one in flight may be delivered just once. The other one can be at another
consumer, where only a read of the stream finds it. Each `PersistentBuffer` has one `ReturnedEvents`.

Rule 1: an event is returned if it has reached a consumer that leaves of its own accord, and was not handled. That
includes the events that arrive while it leaves, and those of a spare join. Over gRPC, the events of the last round trip
never arrive, so all that were written meanwhile count as returned. They are *unseen*. So are the next two windows of a
backlog if a returned event shares its id: the other event's ack makes room for one more event.
Rule 2: a returned event is *at risk* if a nearby event has its id. It is then handed out after all, although the group
may deliver it again. Its ack is not sent, because that could count for the other event.
Rule 3: only the id and the place of a returned event are kept, because a full buffer is one reason to leave.
Rule 4: an event that is known to be at risk is either acked or logged.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

import trio

from trio_extreme.engine.engine import Engine
from trio_extreme.errors import ServerError, StreamDeleted, TemporaryError, TrioExtremeError
from trio_extreme.model.events import LINK_TYPE, Event, PersistentEvent
from trio_extreme.model.values import ALL, Credentials
from trio_extreme.net.nursery import open_first_error_nursery
from trio_extreme.operations.group_settings import CONFIGURATION, ReadFilter
from trio_extreme.reading.deliveries import ID_SIZE
from trio_extreme.reading.readers import LogReader, Reader, StreamReader
from trio_extreme.reading.subscription import logger

NEARBY = 1000
"""The events on each side of a returned event that are searched for its id, as far as they fit into `buffer_bytes`."""

_RETRY_DELAY = 1.0

_JOIN_TIME = 3.0
"""Seconds after which a join that was given up counts as dropped by a starting server."""

_MAX_LOGGED = 1000
"""The most events that one message names."""

type _Place = Any
"""An event number, or on `$all` a position."""


class _Returned(NamedTuple):
    id: bytes
    #: "stream/number", for messages.
    name: str
    retry_count: int | None
    has_link: bool
    is_unseen: bool = False


class ReturnedEvents:
    """The returned events of one subscription. A task of the connection checks them, and calls `on_change`.

    The events that it hands out get `lease`, which is no connection to the group.
    """

    def __init__(
        self,
        engine: Engine,
        group: tuple[str, str],
        credentials: Credentials | None,
        *,
        in_flight: int,
        lease: object,
        on_change: Callable[[], object],
    ) -> None:
        self._engine = engine
        self._group = group
        self._stream = group[0]
        self._name = f"group {group[1]!r} of stream {group[0]!r}"
        self._credentials = credentials
        self._in_flight = in_flight
        self._nearby = max(NEARBY, in_flight)
        self._lease = lease
        self._on_change = on_change
        #: False after `stop`, and for a system stream, whose events get their ids from the server.
        self.is_open = self._stream == ALL or not self._stream.startswith("$")
        #: True while more events may become ready.
        self.is_working = False
        #: If False, it does not wait for a server that is unavailable.
        self.is_patient = True
        self.has_found_shared_ids = False
        #: The events to hand out. Any thread may take them.
        self.ready: deque[PersistentEvent] = deque()
        self._unchecked: dict[_Place, _Returned] = {}
        # The places after which unseen events have to be read.
        self._unseen_after: list[_Place] = []
        # The events at risk that are not read yet, and those that are read and not acked.
        self._at_risk: dict[_Place, _Returned] = {}
        self._unsettled: dict[_Place, _Returned] = {}
        # The last events that were handed out and acked. Handing them out at each return could starve the others.
        self._saved: dict[_Place, None] = {}
        self._joins: list[tuple[trio.Event, float]] = []
        self._wanted = trio.lowlevel.ParkingLot()
        self._scope = trio.CancelScope()

    def add(self, events: Iterable[PersistentEvent]) -> None:
        """Note returned events. `check` has to follow."""
        for event in events if self.is_open else ():
            link = event.link
            # A replayed event has the id of its link in the parked stream.
            is_replayed = link is not None and link.stream.startswith("$persistentsubscription-")
            place = self._place(event)
            if is_replayed or place in self._saved or place in self._unsettled:
                continue
            name = f"{(link or event).stream}/{event.checkpoint}"
            returned = _Returned(event.ack_id_bytes[:ID_SIZE], name, event.retry_count, link is not None)
            is_alias = len(event.ack_id_bytes) > ID_SIZE
            (self._at_risk if is_alias else self._unchecked)[place] = returned

    def add_unseen(self, last: _Place) -> None:
        """Note that the events after this one may have been sent to a consumer that has left. `check` has to follow."""
        if self.is_open:
            self._unseen_after.append(last)

    def expect_join(self, answered: trio.Event) -> None:
        """Let a check wait a moment for a join that was given up, because the group may have sent events to it."""
        self._joins.append((answered, trio.current_time() + _JOIN_TIME))

    def check(self) -> None:
        """Begin to look for events at risk, including those that are still on their way to a consumer that leaves."""
        requests = self._engine.requests
        if self.is_open and not self.is_working and requests.nursery is not None and requests.ended is None:
            self.is_working = True
            self._scope = trio.CancelScope()
            requests.nursery.start_soon(self._work, self._scope)

    def fill(self) -> bool:
        """Return whether events are ready. If not, let more be read."""
        if not self.ready:
            self._wanted.unpark()
        return bool(self.ready)

    def take(self) -> list[PersistentEvent]:
        """Take all events that are ready."""
        events = list(self.ready)
        self.ready.clear()
        return events

    def settle(self, events: Iterable[PersistentEvent | UUID], *, is_handled: bool) -> None:
        """Note an ack or a nak of any events of the subscription."""
        if not self._unsettled:
            return
        for event in events:
            if isinstance(event, UUID):
                place = next((place for place, each in self._unsettled.items() if each.id == event.bytes_le), None)
            else:
                place = self._place(event) if event.lease is self._lease else None
            if (returned := self._unsettled.pop(place, None)) is None:
                continue
            if is_handled:
                self._saved[place] = None
            else:
                self._log_lost([returned])
        while len(self._saved) > self._nearby:
            del self._saved[next(iter(self._saved))]

    def stop(self) -> None:
        """Give up, because the subscription has ended."""
        self.is_open = False
        self._scope.cancel()
        self._mark_at_risk(self._unchecked, _find_repeated_ids(self._unchecked))
        self._log_lost((self._unsettled | self._at_risk).values())
        for memory in (self.ready, self._unchecked, self._at_risk, self._unsettled):
            memory.clear()

    # --- the task

    @trio.lowlevel.enable_ki_protection
    async def _work(self, scope: trio.CancelScope) -> None:
        try:
            with scope:
                while True:
                    await trio.lowlevel.checkpoint()
                    while self._joins:
                        answered, deadline = self._joins.pop()
                        with trio.move_on_at(deadline):
                            await answered.wait()
                    if (session := self._engine.current.alive) is not None:
                        await session.consumers_left(self._group)
                    if not (self._unchecked or self._at_risk or self._unseen_after):
                        return
                    await self._try_to_save()
        finally:
            self.is_working = False
            self._on_change()

    async def _try_to_save(self) -> None:  # noqa: ASYNC910 - its loop has a checkpoint
        try:
            while self._unseen_after:
                await self._read_unseen(self._unseen_after[0], self._nearby)
                del self._unseen_after[0]
            received = [place for place, each in (self._unchecked | self._at_risk).items() if not each.is_unseen]
            await self._search(dict(self._unchecked))
            if self._engine.settings.grpc and any(place in self._at_risk for place in received):
                await self._read_unseen(max(received), 2 * self._in_flight)
                await self._search(dict(self._unchecked))
            await self._drop_if_filtered()
            if self._at_risk:
                self.has_found_shared_ids = True
                logger.warning(
                    "%s: a consumer has left the group with %d events whose ids are also those of other events. The"
                    " server may not deliver them again, so they are handled here, and some may be handled twice;"
                    " give each event an id of its own",
                    *(self._name, len(self._at_risk)),
                )
            while self._at_risk:
                await self._read_at_risk()
        except TrioExtremeError as error:
            if isinstance(error, TemporaryError) and self.is_patient:
                await trio.sleep(_RETRY_DELAY)  # noqa: ASYNC120 - the error is handled
                return
            if self._unchecked and not isinstance(error, StreamDeleted):
                logger.warning(
                    "%s: a consumer has left the group with the events %s. They are lost if other events have their"
                    " ids, which is unknown: %s",
                    *(self._name, _list(self._unchecked.values()), error),
                )
            self._log_lost(self._at_risk.values())
            self._unchecked.clear()
            self._at_risk.clear()
            self._unseen_after.clear()

    async def _read_unseen(self, last: _Place, limit: int) -> None:
        """Read up to `limit` events, whatever their size, because the server may have sent that many."""
        count = 0
        async with self._read(last if self._stream == ALL else last + 1) as reader:
            async for event in reader:
                count += 1
                place = self._place(event)
                if place > last and not (place in self._saved or place in self._unsettled or place in self._at_risk):
                    # The settings of the group are unknown, so the default decides about a link.
                    has_link = event.type == LINK_TYPE and self._stream != ALL
                    unseen = _Returned(event.id_bytes, f"{event.stream}/{event.number}", 0, has_link, is_unseen=True)
                    self._unchecked.setdefault(place, unseen)
                if count > limit:
                    return

    async def _drop_if_filtered(self) -> None:  # noqa: ASYNC910 - mostly there is nothing to ask
        """Hand out no unseen event of `$all` unless the group is known to have no filter."""
        unseen = {place: returned for place, returned in self._at_risk.items() if returned.is_unseen}
        if self._stream != ALL or not unseen:
            return  # noqa: ASYNC910 - its loop has a checkpoint
        with suppress(ServerError):
            if await self._engine.requests.call(ReadFilter(self._group[1]), self._credentials) is None:
                return
        logger.warning(
            "%s: the events %s were written while a consumer left the group. Other events have their ids, so they may"
            " be lost. They are not handled here, because the group has a filter, or this user may not read stream %r",
            *(self._name, _list(unseen.values()), CONFIGURATION),
        )
        for place in unseen:
            self._at_risk.pop(place, None)

    async def _search(self, events: Mapping[_Place, _Returned]) -> None:  # noqa: ASYNC910 - only with events
        """Check these events. Those that are close together share their reads."""
        places = {returned.id: place for place, returned in events.items()}
        shared = _find_repeated_ids(events)
        left = dict(events)

        async def scan(start: _Place, *, backwards: bool) -> None:
            count = size = 0
            async with self._read(start, backwards=backwards) as reader:
                async for event in reader:
                    count += 1
                    size += len(event.data) + len(event.metadata)
                    if event.id_bytes in places:
                        if (place := self._place(event)) != places[event.id_bytes]:
                            shared.add(event.id_bytes)
                        if not backwards and place in left:
                            del left[place]
                            count = size = 0
                    if count > self._nearby or size > self._engine.settings.buffer_bytes:
                        return

        while left:
            start = min(left)
            # Both reads usually fail for the same reason, so a second error says nothing new.
            async with open_first_error_nursery(lambda _: None) as nursery:
                nursery.start_soon(partial(scan, start, backwards=True))
                nursery.start_soon(partial(scan, start, backwards=False))
            left.pop(start, None)
        self._mark_at_risk(events, shared)
        for place in events:
            self._unchecked.pop(place, None)

    def _mark_at_risk(self, events: Mapping[_Place, _Returned], ids: set[bytes]) -> None:
        self._at_risk |= {place: returned for place, returned in events.items() if returned.id in ids}

    async def _read_at_risk(self) -> None:
        """Make the first event at risk ready, and those that follow it closely, a page at a time."""
        start = min(self._at_risk)
        resolves = any(returned.has_link for returned in self._at_risk.values())
        async with self._read(start, resolve_links=resolves) as reader:
            async for page in reader.pages():
                found = [event for event in page if self._place(event) in self._at_risk]
                self.ready.extend([self._as_delivered(event) for event in found])
                self._on_change()
                if not (found and self._at_risk):
                    break
                while self.ready:
                    await self._wanted.park()
        if start in self._at_risk:
            # It was truncated or deleted meanwhile.
            self._log_lost([self._at_risk.pop(start)])

    def _as_delivered(self, event: Any) -> PersistentEvent:
        place = self._place(event)
        returned = self._unsettled[place] = self._at_risk.pop(place)
        resolved = event._resolved  # noqa: SLF001 - no public attribute has the records
        link = resolved.link if resolved.HasField("link") else None
        number = event.number if link is None else link.event_number
        return PersistentEvent(self._lease, returned.id, number, resolved.event, link, returned.retry_count)

    def _read(self, start: _Place, *, backwards: bool = False, resolve_links: bool = False) -> Reader[Any]:
        engine = self._engine
        options: dict[str, Any] = {
            "backwards": backwards,
            "count": None,
            "resolve_links": resolve_links,
            "require_master": False,
            "page_size": engine.settings.page_size,
            "credentials": self._credentials,
        }
        if self._stream == ALL:
            return LogReader(engine.requests, start, support=engine.filter_support, **options)
        return StreamReader(engine.requests, self._stream, start, missing_ok=True, **options)

    def _place(self, event: Event) -> _Place:
        return event.position if self._stream == ALL else event.checkpoint

    def _log_lost(self, events: Iterable[_Returned]) -> None:
        if names := _list(events):
            logger.error(
                "%s: the events %s were not handled. Other events have their ids, so the server may never deliver them"
                " again; read them from their streams, and give each event an id of its own",
                *(self._name, names),
            )


def _find_repeated_ids(events: Mapping[_Place, _Returned]) -> set[bytes]:
    return {event_id for event_id, count in Counter(each.id for each in events.values()).items() if count > 1}


def _list(events: Iterable[_Returned]) -> str:
    names = [repr(each.name) for each in events]
    more = len(names) - _MAX_LOGGED
    return ", ".join(names[:_MAX_LOGGED]) + (f" and {more} more" if more > 0 else "")
