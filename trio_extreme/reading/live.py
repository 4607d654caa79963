"""Live subscriptions: events that are written from now on, with gaps if the connection is lost."""

from __future__ import annotations

from typing import TypeVar

from trio_extreme.engine.engine import Engine
from trio_extreme.engine.mailbox import Mailbox, Opened
from trio_extreme.errors import DropReason, ProtocolError, StreamDeleted, SubscriptionDropped, TrioExtremeError
from trio_extreme.model.events import Events, PushedEvent
from trio_extreme.model.notices import Reconnected, StreamMissing, SubscriptionStatistics
from trio_extreme.model.values import Credentials
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.reading.subscription import SingleSubscription

E = TypeVar("E", bound=PushedEvent)


class LiveSubscription(SingleSubscription[E]):
    """The result of `subscribe_live` and `subscribe_all_live`: under `async with`, an async iterator of events.

    It promises no more than the server does: events that are written while the connection is down never arrive. After
    each such time `with_notices()` gives `Reconnected(gap_possible=True)`; without notices a warning is logged. Over
    gRPC, `subscribe_live` also reports a gap if events were deleted or truncated while it replaced a broken call. Only
    one task at a time can iterate over it; a second one gets `trio.BusyResourceError`.
    """

    def __init__(
        self, engine: Engine, stream: str, event_class: type[E], *, resolve_links: bool, credentials: Credentials | None
    ) -> None:
        super().__init__(engine, stream, credentials)
        self._event_class = event_class
        self._operation = Subscribe(stream, resolve_links=resolve_links)
        settings = engine.settings
        self._mailbox = Mailbox(settings.live_buffer_events, settings.live_buffer_bytes, self._overflow)
        self._missing = False
        # The session of the events that come next, if that is not the first one.
        self._session = 0

    @property
    def missing(self) -> bool:
        """True if the stream had never been written when the server confirmed."""
        return self._missing

    def statistics(self) -> SubscriptionStatistics:
        """Return how many events it holds at this moment."""
        return SubscriptionStatistics(self._stream, self._mailbox.events, self._mailbox.bytes + self._measure_lists())

    async def _start(self) -> None:
        confirmation = await self._open(self._operation, self._mailbox, lasting=True)
        if confirmation.is_of_deleted:
            raise StreamDeleted(self._stream)
        if confirmation.last_number == -1:
            self._missing = True
            self._queue.append(StreamMissing(self._stream))

    def _stop(self, error: TrioExtremeError) -> None:
        self._unsubscribe()
        self._mailbox.end(error)

    def _overflow(self) -> None:
        settings = self._engine.settings
        msg = (
            f"the consumer of {self._name} was slower than its events came: more than {settings.live_buffer_events:,} "
            f"events (live_buffer_events) or {settings.live_buffer_bytes:,} bytes (live_buffer_bytes) waited for it"
        )
        self._stop(SubscriptionDropped(msg, DropReason.OVERFLOW))

    async def _advance(self) -> None:
        try:
            items = await self._mailbox.take()
        except TrioExtremeError as error:
            self._error = error
            return  # noqa: ASYNC910 - `take` has waited
        for item in items:
            ending = item if isinstance(item, TrioExtremeError) else None
            if isinstance(item, list):
                messages, ending = self._decode(self._operation, item)
                if messages:
                    self._queue.append(Events(self._event_class, messages))
            elif isinstance(item, Opened):
                self._session = item.session
                self._queue.append(Reconnected(gap_possible=True))
            if ending is not None:
                # The events before it are handed out first. Nothing after it counts.
                self._error = ending
                self._stop(ending)
                if isinstance(ending, ProtocolError):
                    self._engine.current.give_up(ending, self._session or self._mailbox.session)
                break
