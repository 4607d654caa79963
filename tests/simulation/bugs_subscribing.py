"""Planted bugs of subscriptions: events and notices that are lost, doubled or out of order."""

from contextlib import suppress
from typing import Any
from unittest.mock import patch

import trio

from tests.simulation.planting import bug
from trio_extreme.engine.mailbox import Mailbox
from trio_extreme.engine.subscriptions import SubscriptionManager
from trio_extreme.errors import StreamDeleted
from trio_extreme.model.events import TOMBSTONE_TYPE, Events, LogEvent, PushedEvent
from trio_extreme.model.notices import CaughtUp, Checkpoint
from trio_extreme.model.values import Position
from trio_extreme.operations.subscribing import Subscribe
from trio_extreme.reading import catch_up
from trio_extreme.reading.catch_up import CatchUpSubscription
from trio_extreme.reading.catch_up_position import FilteredCatchUpPosition, LogCatchUpPosition, StreamCatchUpPosition
from trio_extreme.reading.filtered import FilteredSubscription
from trio_extreme.reading.live import LiveSubscription
from trio_extreme.reading.paging import MAX_READER_LOSSES

# --- catching up


@bug
def no_second_read():
    """Events written between the last page and the confirmation count as read."""

    def skip_in_stream(self, confirmation):
        self.next = max(self.next, confirmation.last_number + 1)

    def skip_in_log(self, confirmation):
        self.next = self.after = max(self.after, Position(confirmation.last_commit, confirmation.last_commit))

    with (
        patch.object(StreamCatchUpPosition, "set_target", skip_in_stream),
        patch.object(LogCatchUpPosition, "set_target", skip_in_log),
    ):
        yield


@bug
def ended_by_chance():
    """Two sessions in a row that die while one event is asked for end a subscription, as they do a reader."""
    with patch.object(catch_up, "MAX_SUBSCRIPTION_LOSSES", MAX_READER_LOSSES):
        yield


@bug
def buffered_counts_as_delivered():
    """Events that are still in the mailbox when its session ends count as delivered."""
    listen = CatchUpSubscription._listen

    async def listen_to_the_end(self):
        if self._mailbox.ended and (messages := self._decode(self._operation, _drain(self._mailbox))[0]):
            self._position.take_pushed(messages)
        await listen(self)

    with patch.object(CatchUpSubscription, "_listen", listen_to_the_end):
        yield


@bug
def old_mailbox_delivered_too():
    """Events that are still in the mailbox when its session ends are delivered, and pages return them again."""
    listen = CatchUpSubscription._listen

    async def listen_to_the_end(self):
        if self._mailbox.ended and (messages := self._decode(self._operation, _drain(self._mailbox))[0]):
            self._queue.append(Events(PushedEvent if self._stream else LogEvent, messages))
        await listen(self)

    with patch.object(CatchUpSubscription, "_listen", listen_to_the_end):
        yield


@bug
def inclusive_after_reconnect():
    """A page of the log that begins with the last event handed out brings it again."""

    def take_page(self, page):
        self.next = page.next
        if page.events:
            self.after = page.events[-1].position
        return page.events

    with patch.object(LogCatchUpPosition, "take_page", take_page):
        yield


@bug
def caught_up_twice():
    """CaughtUp comes both after the last page and with the first pushed event."""
    accept = CatchUpSubscription._accept

    def report(self, page):
        accept(self, page)
        if self._at_end and not self._live:
            self._queue.append(CaughtUp())

    with patch.object(CatchUpSubscription, "_accept", report):
        yield


@bug
def tombstone_ends_the_log():
    """The tombstone of any stream ends a subscription to all of them."""
    cut_at_tombstone = Subscribe.cut_at_tombstone

    def end(self, pushed):
        messages, error = cut_at_tombstone(self, pushed)
        for index, message in enumerate(messages):
            if message.event.event_type == TOMBSTONE_TYPE:
                return messages[:index], StreamDeleted(self.stream)
        return messages, error

    with patch.object(Subscribe, "cut_at_tombstone", end):
        yield


@bug
def unbounded_mailbox():
    """The mailbox has no limit."""
    init = Mailbox.__init__

    def boundless(self, max_events, max_bytes, on_overflow):
        init(self, 10**9, 10**12, on_overflow)

    with patch.object(Mailbox, "__init__", boundless):
        yield


@bug
def exclusive_after_checkpoint():
    """Resuming after a checkpoint between two events skips an event that is at exactly that position."""
    init = FilteredCatchUpPosition.__init__

    def leave_out(self, position, *args, **options):
        init(self, Position(position.commit, position.commit) if position.inclusive else position, *args, **options)

    with patch.object(FilteredCatchUpPosition, "__init__", leave_out):
        yield


@bug
def checkpoint_before_its_events():
    """A checkpoint is reported as soon as it is known, while events before it still wait to be handed out."""

    def report_at_once(self, least):
        position = self._filtered.checkpoint(least)
        if position is not None:
            self._queue.insert(0, Checkpoint(position))

    with patch.object(FilteredSubscription, "_report_checkpoint", report_at_once):
        yield


@bug
def pushes_not_filtered():
    """Events pushed by a server that cannot filter are not filtered here."""
    with patch.object(FilteredCatchUpPosition, "take_pushed", LogCatchUpPosition.take_pushed):
        yield


# --- live subscriptions


@bug
def gap_not_reported():
    """A live subscription passes hidden events without a notice."""
    with patch.object(LiveSubscription, "_report_gap", lambda self: None):
        yield


@bug
def deaf_after_reconnect():
    """The new session does not connect the consumers of groups again."""
    with patch.object(SubscriptionManager, "connected", lambda self: None):
        yield


def _drain(mailbox):
    """Return the events in a mailbox, still encoded."""
    items: list[Any] = []
    with suppress(trio.WouldBlock, trio.EndOfChannel):
        while True:
            items.append(mailbox._receive.receive_nowait())
    mailbox.events = mailbox.bytes = 0
    return [body for item in items if isinstance(item, list) for body in item]
