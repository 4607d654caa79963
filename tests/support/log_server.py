"""A scripted server with a log, with or without support for filters."""

import re
from bisect import bisect_left
from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import NamedTuple

from tests.support.answers import record
from tests.support.lost import AT_ONCE, open_in_turn
from tests.support.peer import Peer, answer_to, encode
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

READ, READ_BACK = Command.READ_ALL_EVENTS_FORWARD, Command.READ_ALL_EVENTS_BACKWARD
FILTERED, FILTERED_BACK = Command.FILTERED_READ_ALL_EVENTS_FORWARD, Command.FILTERED_READ_ALL_EVENTS_BACKWARD
SUBSCRIBE, SUBSCRIBE_FILTERED = Command.SUBSCRIBE_TO_STREAM, Command.FILTERED_SUBSCRIBE_TO_STREAM
UNSUBSCRIBE = Command.UNSUBSCRIBE_FROM_STREAM
APPEARED, CHECKPOINT = Command.STREAM_EVENT_APPEARED, Command.CHECKPOINT_REACHED

SIZE = 10
"""Bytes of a record: the first is at 0, the next at 10, and so on."""

_ACCESS_DENIED = schema.ReadAllEventsCompleted.ReadAllResult.AccessDenied


class PageRequest(NamedTuple):
    command: int
    start: int
    count: int
    window: int = 0


@dataclass
class _Subscription:
    correlation: bytes
    matches: Callable[[schema.ResolvedEvent], bool]
    interval: int = -1
    passed: int = 0


class LogServer(Peer):
    """A peer with a log of events, each the only one of its stream."""

    def __init__(self, streams=(), *, filters=True, drops_pages=False, size=0):
        super().__init__()
        self.events = []
        self.pages = []
        #: The number of probes for filter support.
        self.probes = 0
        #: How many events it returns; None is all.
        self.visible = None
        #: If True, it hangs up instead of sending a page.
        self.drops_pages = drops_pages
        self.denies = False
        self._size = size
        self._subscriptions = {}
        self.handlers[READ] = self.handlers[READ_BACK] = self._read
        self.handlers[SUBSCRIBE] = self._subscribe
        self.handlers[UNSUBSCRIBE] = self._unsubscribe
        for command in (FILTERED, FILTERED_BACK, SUBSCRIBE_FILTERED):
            self.handlers[command] = self._filtered if filters else self._unknown
        for stream in streams:
            self._append(stream)

    def _append(self, stream):
        commit = SIZE * len(self.events)
        event = record(0, stream=stream, type=f"type of {stream}", data=bytes(self._size))
        self.events.append(schema.ResolvedEvent(event=event, commit_position=commit, prepare_position=commit))
        return self.events[-1]

    def write(self, *streams):
        """Append an event to each of these streams, and push them in one chunk."""
        written = [self._append(stream) for stream in streams]
        for subscription in list(self._subscriptions.values()):
            self.send_bytes(b"".join(self._push(subscription, event) for event in written))

    def _push(self, subscription, event):
        sent = b""
        if subscription.matches(event):
            sent = encode(APPEARED, subscription.correlation, schema.StreamEventAppeared(event=event))
        subscription.passed += 1
        if subscription.passed == subscription.interval:
            subscription.passed = 0
            sent += self.checkpoint(subscription.correlation, event.commit_position)
        return sent

    @staticmethod
    def checkpoint(correlation, commit):
        return encode(
            CHECKPOINT, correlation, schema.CheckpointReached(commit_position=commit, prepare_position=commit)
        )

    def hang_up(self):
        super().hang_up()
        self._subscriptions.clear()

    def forget(self):
        """End the open subscription without telling the client."""
        (subscription,) = self._subscriptions
        self._subscriptions.clear()
        return subscription

    def set_interval(self, events):
        """Checkpoints come more often than was asked for."""
        for subscription in self._subscriptions.values():
            subscription.interval = events

    @property
    def subscriptions(self):
        """The subscriptions that are open, by correlation id."""
        return list(self._subscriptions)

    # --- requests

    def _unknown(self, request):
        self._note(request)
        text = f"Could not unwrap network package for command {request.command}.\n"
        self.send(Command.BAD_REQUEST, request.correlation, text.encode())

    def _filtered(self, request):
        message = request.message
        try:
            matches = _matcher(message.filter)
        except re.error as error:
            text = f"Could not unwrap network package for command FilteredReadAllEventsForward.\n{error}"
            self.send(Command.BAD_REQUEST, request.correlation, text.encode())
            return
        if request.command == SUBSCRIBE_FILTERED:
            self._open(_Subscription(request.correlation, matches, message.checkpoint_interval))
        else:
            self._page(request, matches)

    def _read(self, request):
        self._page(request, lambda _: True)

    def _note(self, request):
        """Return whether this requests a page."""
        message = request.message
        if request.asks_for_filters:
            self.probes += 1
            return False
        if request.command != SUBSCRIBE_FILTERED:
            window = getattr(message, "max_search_window", 0)
            self.pages.append(PageRequest(request.command, message.commit_position, message.max_count, window))
        return True

    def _page(self, request, matches):
        if self._note(request) and self.drops_pages:
            self.hang_up()
        elif self.denies:
            plain = {FILTERED: READ, FILTERED_BACK: READ_BACK}.get(request.command, request.command)
            done = schema.ReadAllEventsCompleted(
                result=_ACCESS_DENIED, next_commit_position=-1, next_prepare_position=-1
            )
            self.send(answer_to(plain), request.correlation, done)
        else:
            self.reply(request, self._answer(request, matches))

    def _answer(self, request, matches):
        message = request.message
        backwards = request.command in (READ_BACK, FILTERED_BACK)
        filtered = request.command in (FILTERED, FILTERED_BACK)
        shown = self.events[: self.visible]
        start = message.commit_position, message.prepare_position
        if start == (-1, -1):
            start = SIZE * len(shown), SIZE * len(shown)
        index = bisect_left(shown, start, key=_position)
        found, following, is_end = list[schema.ResolvedEvent](), start, True
        for looked_at, each in enumerate(shown[:index][::-1] if backwards else shown[index:]):
            if len(found) == message.max_count or (filtered and looked_at == message.max_search_window):
                is_end = False
                break
            following = _position(each) if backwards else (each.commit_position + SIZE, 0)
            if matches(each):
                found.append(each)
        kind = schema.FilteredReadAllEventsCompleted if filtered else schema.ReadAllEventsCompleted
        done = kind(
            commit_position=start[0],
            prepare_position=start[1],
            events=found,
            next_commit_position=following[0],
            next_prepare_position=following[1],
        )
        if filtered:
            done.is_end_of_stream = is_end
        return done

    def _subscribe(self, request):
        self._open(_Subscription(request.correlation, lambda _: True))

    def _unsubscribe(self, request):
        # Only the test knows that it was never opened, because it took the request.
        self._subscriptions.pop(request.correlation, None)

    def _open(self, subscription):
        self._subscriptions[subscription.correlation] = subscription
        last = SIZE * (len(self.events) - 1)
        confirmation = schema.SubscriptionConfirmation(last_commit_position=last)
        self.send(Command.SUBSCRIPTION_CONFIRMATION, subscription.correlation, confirmation)


def _position(event):
    return event.commit_position, event.prepare_position


def _matcher(filter):
    name = "event_stream_id" if filter.context == 0 else "event_type"
    data = tuple(filter.data)
    if filter.type == 0:
        search = re.compile(data[0]).search
        return lambda event: search(getattr(event.event, name)) is not None
    return lambda event: getattr(event.event, name).startswith(data)


@asynccontextmanager
async def open_to_servers(*servers, settings=AT_ONCE):
    """Like `open_in_turn`, and no server may keep a subscription."""
    async with open_in_turn(*servers, settings=settings) as conn:
        yield conn
    assert not any(server.subscriptions for server in servers)
