"""Groups in tests: a peer that is a group's server, and a consumer that is connected to it."""

from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from tests.support.answers import record
from tests.support.following import LONG_ENOUGH, UNSUBSCRIBE, ignore, unsubscribed
from tests.support.peer import ANONYMOUS, Peer, encode, open_to
from trio_extreme import NakAction, TrioExtremeError
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import NO_CORRELATION

CONNECT = Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION
CONFIRMATION = Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION
APPEARED = Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED
ACK, NAK = Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS


def id_of(number):
    """The id that the event of this number has in these tests."""
    return number.to_bytes(16, "big")


def confirmed(last_number=4, subscription_id="s::g"):
    return schema.PersistentSubscriptionConfirmation(
        last_commit_position=100, subscription_id=subscription_id, last_event_number=last_number
    )


def handed(number, *, retry=0, id=None, link=None, data=b""):
    """An event of stream "s", or with `link` one of stream "t" that number `link` of "s" stands for."""
    event = record(number, stream="s" if link is None else "t", data=data)
    event.event_id = id_of(number) if id is None else id
    resolved = schema.ResolvedIndexedEvent(event=event)
    if link is not None:
        resolved.link.CopyFrom(record(link, type="$>"))
        resolved.link.event_id = id_of(link)
    return schema.PersistentSubscriptionStreamEventAppeared(event=resolved, retryCount=retry)


def frames(correlation, *numbers, **options):
    """The frames of these events, in one piece."""
    return b"".join(encode(APPEARED, correlation, handed(number, **options)) for number in numbers)


def play(peer, *, last=4, subscription_id="s::g", then=(), **options):
    """Let the server confirm consumers of the group, and send `then` with the confirmation."""

    def confirm(request):
        confirmation = encode(CONFIRMATION, request.correlation, confirmed(last, subscription_id))
        peer.send_bytes(confirmation + frames(request.correlation, *then, **options))

    peer.handlers[CONNECT] = confirm
    peer.handlers[UNSUBSCRIBE] = peer.handlers[ACK] = peer.handlers[NAK] = ignore


def told(peer):
    """Return the commands that the client sent, without heartbeats."""
    return [command for command in peer.commands() if command != Command.HEARTBEAT_RESPONSE]


def connects(peer):
    return [request for request in peer.log if request.command == CONNECT]


def said(peer):
    """Return acks and nacks, one entry for each message: ("ack", numbers) or (action, message, numbers)."""
    return [_read(request) for request in peer.log if request.command in {ACK, NAK}]


def _read(request):
    message = request.message
    numbers = [int.from_bytes(each, "big") for each in message.processed_event_ids]
    if request.command == ACK:
        return "ack", numbers
    return NakAction(message.action), message.message, numbers


def acked(peer):
    """Return all acked numbers, in order."""
    return [number for what, *_, numbers in said(peer) if what == "ack" for number in numbers]


async def settle():
    await wait_all_tasks_blocked()


class Group:
    """A subscription to group "g" of stream "s" that is open, and the request it was opened with."""

    def __init__(self, peer, conn, events):
        self.peer = peer
        self.conn = conn
        self.events = events

    @property
    def correlation(self):
        """The correlation id of the latest connection to the group."""
        return connects(self.peer)[-1].correlation

    async def push(self, *numbers, **options):
        """Send events in one chunk, and return after they were dispatched."""
        self.peer.send_bytes(frames(self.correlation, *numbers, **options))
        await settle()

    async def push_each(self, *numbers, **options):
        for number in numbers:
            await self.push(number, **options)

    def send(self, command, message=b""):
        self.peer.send(command, self.correlation, message)

    async def take(self, count):
        return [await anext(self.events) for _ in range(count)]

    async def numbers(self, count):
        return [event.number for event in await self.take(count)]

    async def end(self):
        """The error that the iteration ends with, now and ever after."""
        with pytest.raises(TrioExtremeError) as first:
            await anext(self.events)
        with pytest.raises(type(first.value)):
            await anext(self.events)
        return first.value

    def unsubscribed(self):
        return unsubscribed(self.peer)

    @property
    def held(self):
        """Return figures of the statistics: buffered, in flight, and acks that came to nothing."""
        now = self.events.statistics()
        return now.buffered_events, now.held, now.ignored_acks


@asynccontextmanager
async def opened(settings=ANONYMOUS, *, then=(), **options):
    """A subscription that is open, to a peer that plays; `then` come with the confirmation."""
    peer = Peer()
    async with open_to(peer, settings) as conn:
        play(peer, then=then)
        async with conn.subscribe_persistent("s", "g", **options) as events:
            with trio.fail_after(LONG_ENOUGH):  # noqa: ASYNC100 - the test waits
                yield Group(peer, conn, events)


async def open_on(peer, conn, **options):
    """Like `opened`, on an existing connection to a scripted peer. The caller leaves the block."""
    return Group(peer, conn, await conn.subscribe_persistent("s", "g", **options).__aenter__())


async def block_writer(peer):
    """The client's next `send_all` does not return: it is in the middle of an answer to a heartbeat."""
    peer.hold()
    peer.handlers[Command.HEARTBEAT_RESPONSE] = ignore
    peer.send(Command.HEARTBEAT_REQUEST, NO_CORRELATION)
    await settle()
