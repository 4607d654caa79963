"""Groups in tests: a peer that is a group's server, and a consumer that is connected to it."""

import json
from contextlib import asynccontextmanager

from trio.testing import wait_all_tasks_blocked

from tests.support.answers import record
from tests.support.following import UNSUBSCRIBE, OpenSubscription, open_to_each
from tests.support.peer import ANONYMOUS, Peer, encode, ignore
from trio_extreme import NakAction
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

CONNECT = Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION
CONFIRMATION = Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION
APPEARED = Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED
ACK, NAK = Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS

_SIZES = ("messageTimeout", "liveBufferSize", "readBatchSize", "minCheckPointCount", "maxCheckPointCount")
_ENTRY = {"stream": "s", "group": "g", "historyBufferSize": 9, "namedConsumerStrategy": "Pinned"}
STORED = json.dumps({"entries": [_ENTRY | dict.fromkeys(_SIZES, 1)]}).encode()
"""The server's list of groups, with valid settings for the group "g" of stream "s"."""


def id_of(number):
    """The id that the event of this number has in these tests."""
    return number.to_bytes(16, "big")


def confirmed(last_number=4, subscription_id="s::g"):
    return schema.PersistentSubscriptionConfirmation(
        last_commit_position=100, subscription_id=subscription_id, last_event_number=last_number
    )


def delivery(number, *, retry=0, id=None, link=None, data=b""):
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
    return b"".join(encode(APPEARED, correlation, delivery(number, **options)) for number in numbers)


def play(peer, *, last=4, subscription_id="s::g", then=(), **options):
    """Let the server confirm consumers of the group, and send `then` with the confirmation."""

    def confirm(request):
        confirmation = encode(CONFIRMATION, request.correlation, confirmed(last, subscription_id))
        peer.send_bytes(confirmation + frames(request.correlation, *then, **options))

    peer.handlers[CONNECT] = confirm
    peer.handlers[UNSUBSCRIBE] = peer.handlers[ACK] = peer.handlers[NAK] = ignore


class GroupServer(Peer):
    """The server of group "g" of stream "s". It takes the options of `play`."""

    def __init__(self, **options):
        super().__init__()
        play(self, **options)

    async def push(self, *numbers, **options):
        """Push events to the latest consumer, in one chunk."""
        self.send_bytes(frames(self.requests(CONNECT)[-1].correlation, *numbers, **options))
        await wait_all_tasks_blocked()

    def confirm(self, request, *numbers):
        self.send_bytes(encode(CONFIRMATION, request.correlation, confirmed()) + frames(request.correlation, *numbers))

    async def acks_and_naks(self):
        """Return ("ack", numbers) or (action, message, numbers) for each message, once the client is idle."""
        await wait_all_tasks_blocked()
        return [_summarize(request) for request in self.log if request.command in {ACK, NAK}]

    async def acked(self):
        return [number for kind, *_, numbers in await self.acks_and_naks() if kind == "ack" for number in numbers]

    async def unblock_writer(self):
        """End `block_writer`, and return the commands that had to wait."""
        before = len(self.commands())
        self.release()
        await wait_all_tasks_blocked()
        return [command for command in self.commands()[before:] if command != Command.HEARTBEAT_RESPONSE]


def _summarize(request):
    message = request.message
    numbers = [int.from_bytes(each, "big") for each in message.processed_event_ids]
    return ("ack", numbers) if request.command == ACK else (NakAction(message.action), message.message, numbers)


class OpenGroup(OpenSubscription):
    @property
    def correlation(self):
        return self.peer.requests(CONNECT)[-1].correlation

    async def take(self, count):
        return [await anext(self.events) for _ in range(count)]

    @property
    def counts(self):
        """Buffered events, taken events without an ack, and ignored acks."""
        now = self.events.statistics()
        return now.buffered_events, now.held, now.ignored_acks


@asynccontextmanager
async def opened(*later, settings=ANONYMOUS, then=(), **options):
    """Connect to the group. `then` come with the confirmation, and `later` are the servers of later sessions."""
    peer = GroupServer(then=then)
    async with (
        open_to_each(peer, *later, settings=settings) as conn,
        conn.subscribe_persistent("s", "g", **options) as events,
    ):
        yield OpenGroup(peer, conn, events)
    assert peer.closed
