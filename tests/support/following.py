"""Subscriptions in tests: consumers that record their events, and a server that answers page by page."""

import json
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import confirm, confirmed, log_page, page, pushed
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.peer import ANONYMOUS, Network, Peer, encode, open_to
from trio_extreme import CaughtUp, LogEvent, NewEvent, Notice, TrioExtremeError, open_connection
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

READ, READ_COMPLETED = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_FORWARD_COMPLETED
READ_LOG, READ_LOG_COMPLETED = Command.READ_ALL_EVENTS_FORWARD, Command.READ_ALL_EVENTS_FORWARD_COMPLETED
READ_BACK, READ_BACK_COMPLETED = Command.READ_STREAM_EVENTS_BACKWARD, Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED
SUBSCRIBE, UNSUBSCRIBE = Command.SUBSCRIBE_TO_STREAM, Command.UNSUBSCRIBE_FROM_STREAM
CONFIRMATION, APPEARED = Command.SUBSCRIPTION_CONFIRMATION, Command.STREAM_EVENT_APPEARED
DROPPED = Command.SUBSCRIPTION_DROPPED
NO_STREAM = schema.ReadStreamEventsCompleted.ReadStreamResult.NoStream

#: Mock seconds; a test that waits for longer waits for ever.
LONG_ENOUGH = 10_000


def ignore(request):
    """No answer."""


async def append(conn, count, first=0, *, stream="s"):
    await conn.append(stream, new_events(count, first))


async def set_metadata(conn, **metadata):
    """Set the metadata of stream "s": `tb=3` sets `$tb`."""
    data = json.dumps({f"${name}": value for name, value in metadata.items()}).encode()
    await conn.append("$$s", NewEvent("$metadata", data, is_json=True))


# --- consumers


def place_of(item):
    """Return an event's checkpoint as a number, or a notice unchanged."""
    if isinstance(item, Notice):
        return item
    return item.position.commit if isinstance(item, LogEvent) else item.checkpoint


async def take(items, count):
    """Return the next items, as `place_of` shows them."""
    return [place_of(await anext(items)) for _ in range(count)]


async def take_until(items, last):
    """Return the next items up to and including `last`."""
    seen = []
    while not seen or seen[-1] != last:
        seen += await take(items, 1)
    return seen


async def assert_silent(items, seconds=60):
    with trio.move_on_after(seconds) as scope:
        item = await anext(items)
        pytest.fail(f"{item} was not expected")
    assert scope.cancelled_caught


class Consumer:
    """A task that iterates over a subscription until it ends, and records events by number or position."""

    def __init__(self, nursery, items):
        self.seen = []
        self.error = None
        #: Seconds that each item takes.
        self.pace = 0.0
        nursery.start_soon(self._run, items)

    async def _run(self, items):
        try:
            async for item in items:
                self.seen.append(place_of(item))
                if self.pace:
                    await trio.sleep(self.pace)
        except TrioExtremeError as error:
            self.error = error

    @property
    def numbers(self):
        """The events among it."""
        return [item for item in self.seen if isinstance(item, int)]

    @property
    def notices(self):
        return [item for item in self.seen if isinstance(item, Notice)]


@asynccontextmanager
async def followed(events, *, pace=0.0):
    """Enter a subscription, and record its events and notices."""
    async with events, trio.open_nursery() as nursery:
        consumer = Consumer(nursery, events.with_notices())
        consumer.pace = pace
        yield consumer
        nursery.cancel_scope.cancel()


# --- a server for each session


@asynccontextmanager
async def open_to_each(*outcomes, settings=ANONYMOUS):
    """Connect to one peer after another, without delay, then fail. None stands for a failed attempt.

    An unsubscribe gets no answer.
    """
    for peer in outcomes:
        if peer is not None:
            peer.handlers[UNSUBSCRIBE] = ignore
    network = Network(*outcomes, None)
    async with open_connection(settings.replace(reconnect_delay=0), connect=network.connect) as conn:
        with trio.fail_after(LONG_ENOUGH):
            yield conn
            await wait_all_tasks_blocked()
        assert_nothing_left(conn)


async def give(peer, *numbers, end=False, following=None, last=None, size=0):
    """Answer the next read with these events of stream "s", and return the request."""
    request = await peer.receive(READ)
    asked = request.message
    onwards = following if following is not None else numbers[-1] + 1 if numbers else asked.from_event_number
    highest = last if last is not None else onwards - 1 if end else 999
    peer.send(READ_COMPLETED, request.correlation, page(numbers, onwards, end=end, last=highest, size=size))
    await wait_all_tasks_blocked()
    return asked


async def give_log(peer, *places, following=None):
    """Answer the next read of the log with events at these positions, and return the request."""
    request = await peer.receive(READ_LOG)
    asked = request.message
    onwards = following if following is not None else places[-1] + 5 if places else asked.commit_position
    peer.send(READ_LOG_COMPLETED, request.correlation, log_page(places, asked.commit_position, onwards))
    await wait_all_tasks_blocked()
    return asked


async def miss(peer, last=-1):
    """Answer the next read with NoStream. `last` is the last number of a deleted stream."""
    request = await peer.receive(READ)
    answer = page((), -1, end=True, last=last)
    answer.result = NO_STREAM
    peer.send(READ_COMPLETED, request.correlation, answer)
    await wait_all_tasks_blocked()


async def reach(peer, moment):
    """Bring a subscription to a moment at which its consumer waits for the server; the request it waits for."""
    if moment == "the first page":
        return await peer.receive(READ)
    await give(peer, 0, end=moment != "a page ahead")
    if moment == "a page ahead":
        return await peer.receive(READ)
    if moment == "the confirmation":
        return await peer.receive(SUBSCRIBE)
    request = await confirm_now(peer, 4)
    if moment == "the rest":
        return await peer.receive(READ)
    await give(peer, end=True, last=0)
    assert moment == "patience"
    return request


MOMENTS = ["the first page", "a page ahead", "the confirmation", "the rest", "patience"]


async def confirm_now(peer, last_number, *, then=()):
    """Confirm the next subscription, and let all settle."""
    request = await confirm(peer, last_number, then=then)
    await wait_all_tasks_blocked()
    return request


async def push(peer, request, *numbers, data=b""):
    """Push events in one chunk, and return after they were dispatched."""
    peer.send_bytes(pushed(request, *numbers, data=data))
    await wait_all_tasks_blocked()


def asked_from(peer):
    """The number that each page of a stream was to begin with, in order."""
    messages = [request.message for request in peer.log if request.command == READ]
    return [message.from_event_number for message in messages]


def unsubscribed(peer):
    return [request.correlation for request in peer.log if request.command == UNSUBSCRIBE]


# --- a live subscription


class Open:
    """A subscription to stream "s" whose next event has number 5, and the request that opened it."""

    def __init__(self, peer, conn, events, request):
        self.peer = peer
        self.conn = conn
        self.events = events
        self.request = request

    async def push(self, *numbers, data=b""):
        await push(self.peer, self.request, *numbers, data=data)

    async def push_each(self, *numbers, data=b""):
        for number in numbers:
            await self.push(number, data=data)

    def send(self, command, message=b""):
        self.peer.send(command, self.request.correlation, message)

    async def take(self, count):
        return await take(self.events, count)

    async def end(self):
        """The error that the iteration ends with, now and ever after."""
        with pytest.raises(TrioExtremeError) as first:
            await anext(self.events)
        with pytest.raises(type(first.value)):
            await anext(self.events)
        return first.value

    def unsubscribed(self):
        return unsubscribed(self.peer)


def play(peer, last=4, *, then=()):
    """Let the server have a stream "s" that ends with this number, and push `then` to each subscriber."""

    def read(request):
        asked = request.message
        numbers = range(asked.from_event_number, min(asked.from_event_number + asked.max_count, last + 1))
        following = numbers[-1] + 1 if numbers else last + 1
        answer = page(numbers, following, end=following > last, last=last)
        peer.send(READ_COMPLETED, request.correlation, answer)

    peer.handlers[READ] = read
    peer.handlers[SUBSCRIBE] = lambda request: peer.send_bytes(
        encode(CONFIRMATION, request.correlation, confirmed(last)) + pushed(request, *then)
    )
    peer.handlers[UNSUBSCRIBE] = ignore


def subscribe(conn, kind):
    """A subscription to the events after number 4."""
    return conn.subscribe_live("s") if kind == "live" else conn.subscribe("s", after=4)


@asynccontextmanager
async def opened(kind, settings=ANONYMOUS, *, then=()):
    """A subscription that is open, to a peer that plays; `then` come with the confirmation."""
    peer = Peer()
    async with open_to(peer, settings) as conn:
        play(peer, then=then)
        subscription = await open_on(peer, conn, kind)
        with trio.fail_after(LONG_ENOUGH):  # noqa: ASYNC100 - the test waits
            yield subscription
        await subscription.events.__aexit__(None, None, None)


async def open_on(peer, conn, kind):
    """Like `opened`, on an existing connection to a scripted peer. The caller leaves the block."""
    events = await subscribe(conn, kind).__aenter__()
    if kind == "catching up":
        assert await anext(events.with_notices()) == CaughtUp()
    return Open(peer, conn, events, [request for request in peer.log if request.command == SUBSCRIBE][-1])
