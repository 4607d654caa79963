"""Subscriptions in tests: consumers that record their events, and a server that answers page by page."""

from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import confirm, confirmed, log_page, page, pushed
from tests.support.helpers import new_events
from tests.support.lost import open_in_turn
from tests.support.peer import ANONYMOUS, Peer, encode, ignore
from trio_extreme import CaughtUp, LogEvent, Notice, Reconnected, TrioExtremeError
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

READ, READ_COMPLETED = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_FORWARD_COMPLETED
READ_LOG, READ_LOG_COMPLETED = Command.READ_ALL_EVENTS_FORWARD, Command.READ_ALL_EVENTS_FORWARD_COMPLETED
READ_BACK, READ_BACK_COMPLETED = Command.READ_STREAM_EVENTS_BACKWARD, Command.READ_STREAM_EVENTS_BACKWARD_COMPLETED
SUBSCRIBE, UNSUBSCRIBE = Command.SUBSCRIBE_TO_STREAM, Command.UNSUBSCRIBE_FROM_STREAM
CONFIRMATION, APPEARED = Command.SUBSCRIPTION_CONFIRMATION, Command.STREAM_EVENT_APPEARED
DROPPED = Command.SUBSCRIPTION_DROPPED
NO_STREAM = schema.ReadStreamEventsCompleted.ReadStreamResult.NoStream

NO_GAP = Reconnected(gap_possible=False)

#: The moments at which a catch-up subscription waits for the server.
MOMENTS = ["first page", "prefetch", "confirmation", "page after confirmation", "unreadable end"]


async def append(conn, count, first=0):
    await conn.append("s", new_events(count, first))


# --- consumers


def checkpoint_of(item):
    """Return an event's checkpoint as a number, or a notice unchanged."""
    if isinstance(item, Notice):
        return item
    return item.position.commit if isinstance(item, LogEvent) else item.checkpoint


async def take(items, count):
    """Return the next items, as `checkpoint_of` shows them."""
    return [checkpoint_of(await anext(items)) for _ in range(count)]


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

    def __init__(self, nursery, items, pace=0.0):
        self.seen = []
        self.error = None
        #: Seconds that each item takes.
        self.pace = pace
        nursery.start_soon(self._run, items)

    async def _run(self, items):
        try:
            async for item in items:
                self.seen.append(checkpoint_of(item))
                if self.pace:
                    await trio.sleep(self.pace)
        except TrioExtremeError as error:
            self.error = error

    @property
    def numbers(self):
        return [item for item in self.seen if isinstance(item, int)]

    @property
    def notices(self):
        return [item for item in self.seen if isinstance(item, Notice)]


@asynccontextmanager
async def followed(events, *, pace=0.0):
    """Enter a subscription, and record its events and notices."""
    async with events, trio.open_nursery() as nursery:
        consumer = Consumer(nursery, events.with_notices(), pace)
        yield consumer
        nursery.cancel_scope.cancel()


# --- scripted servers


def open_to_each(*outcomes, settings=ANONYMOUS):
    """Like `open_in_turn`, without a delay before the first attempt. An unsubscribe gets no answer."""
    for peer in outcomes:
        if peer is not None:
            peer.handlers[UNSUBSCRIBE] = ignore
    return open_in_turn(*outcomes, settings=settings.replace(reconnect_delay=0))


class StreamServer(Peer):
    """Answers reads and subscriptions of stream "s" or the log: one by one, or all after `serve`.

    Its async methods return after the client has reacted.
    """

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self._last = 999
        self.handlers.setdefault(READ_BACK, self._read_back)

    def _read_back(self, request):
        # A subscription reads its last event again. Questions for the end wait for `receive`.
        number = request.message.from_event_number
        if number < 0:
            self._put.send_nowait(request)
        else:
            self.send(
                READ_BACK_COMPLETED, request.correlation, page([number], number - 1, end=not number, last=self._last)
            )

    async def answer_next(self, command, answer, message):
        """Give this answer to the next request, and return the request."""
        request = await self.receive(command)
        self.send(answer, request.correlation, message)
        await wait_all_tasks_blocked()
        return request

    def serve(self, last=4, *, then=()):
        """Have a stream that ends with this number, and push `then` with each confirmation."""

        def read(request):
            start = request.message.from_event_number
            end = min(start + request.message.max_count, last + 1)
            self.send(READ_COMPLETED, request.correlation, page(range(start, end), end, end=end > last, last=last))

        self.handlers[READ] = read
        self._last = last
        self.handlers[SUBSCRIBE] = lambda request: self.send_bytes(
            encode(CONFIRMATION, request.correlation, confirmed(last)) + pushed(request, *then)
        )
        self.handlers[UNSUBSCRIBE] = ignore
        return self

    async def send_page(self, *numbers, end=False, following=None, last=None):
        """Answer the next read with these events, and return its message."""
        request = await self.receive(READ)
        if following is None:
            following = numbers[-1] + 1 if numbers else request.message.from_event_number
        if last is None:
            last = following - 1 if end else 999
        self.send(READ_COMPLETED, request.correlation, page(numbers, following, end=end, last=last))
        await wait_all_tasks_blocked()
        return request.message

    async def send_log_page(self, *commits):
        """Answer the next read of the log with events at these positions, and return its message."""
        request = await self.receive(READ_LOG)
        start = request.message.commit_position
        following = commits[-1] + 5 if commits else start
        self.send(READ_LOG_COMPLETED, request.correlation, log_page(commits, start, following))
        await wait_all_tasks_blocked()
        return request.message

    async def send_no_stream(self, last=-1):
        """Answer the next read with NoStream. `last` is the last number of a deleted stream."""
        answer = page((), -1, end=True, last=last)
        answer.result = NO_STREAM
        await self.answer_next(READ, READ_COMPLETED, answer)

    async def confirm(self, last_number=4, *, then=()):
        request = await confirm(self, last_number, then=then)
        await wait_all_tasks_blocked()
        return request

    async def confirm_log(self, commit):
        return await self.answer_next(
            SUBSCRIBE, CONFIRMATION, schema.SubscriptionConfirmation(last_commit_position=commit)
        )

    async def push(self, *numbers, data=b""):
        """Push events to the latest subscription, in one chunk. Their positions equal their numbers."""
        self.send_bytes(pushed(self.requests(SUBSCRIBE)[-1], *numbers, data=data))
        await wait_all_tasks_blocked()

    async def advance_to(self, moment):
        """Answer a catch-up subscription until one of the `MOMENTS`, and return the request that it waits for."""
        if moment != "first page":
            await self.send_page(0, end=moment != "prefetch")
        if moment in ("page after confirmation", "unreadable end"):
            await self.confirm(4)
        if moment == "unreadable end":
            await self.send_page(end=True, last=0)
            return None
        return await self.receive(SUBSCRIBE if moment == "confirmation" else READ)

    def page_starts(self):
        return [request.message.from_event_number for request in self.requests(READ)]


# --- open subscriptions


class OpenSubscription:
    """A subscription whose block was entered, with its connection and the server of the first session."""

    def __init__(self, peer, conn, events):
        self.peer = peer
        self.conn = conn
        self.events = events

    @property
    def correlation(self):
        """The correlation id of the latest request to subscribe."""
        return self.peer.requests(SUBSCRIBE)[-1].correlation

    def send(self, command, message=b""):
        self.peer.send(command, self.correlation, message)

    async def push(self, *numbers, **options):
        await self.peer.push(*numbers, **options)

    async def push_each(self, *numbers, **options):
        for number in numbers:
            await self.push(number, **options)

    async def numbers(self, count):
        return await take(self.events, count)

    async def items(self, count):
        """Return the next event numbers and notices."""
        return await take(self.events.with_notices(), count)

    async def leave(self):
        await self.events.__aexit__(None, None, None)

    async def error(self):
        """Return the error that iterating raises, and check that it is raised again."""
        with pytest.raises(TrioExtremeError) as first:
            await anext(self.events)
        with pytest.raises(type(first.value)):
            await anext(self.events)
        return first.value


@asynccontextmanager
async def opened(kind, *later, settings=ANONYMOUS, then=()):
    """Open a subscription whose next event has number 5. `later` are the servers of later sessions."""
    peer = StreamServer().serve(then=then)
    async with open_to_each(peer, *later, settings=settings) as conn:
        subscription = await open_on(peer, conn, kind)
        yield subscription
        await subscription.leave()
    assert peer.closed


async def open_on(peer, conn, kind):
    """Like `opened`, on an existing connection. The caller leaves the block."""
    events = await (conn.subscribe_live("s") if kind == "live" else conn.subscribe("s", after=4)).__aenter__()
    if kind == "catching up":
        assert await anext(events.with_notices()) == CaughtUp()
    return OpenSubscription(peer, conn, events)
