"""Live subscriptions, to which new events are pushed (docs/protocol.md, 3.8)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from trio_extreme.embedded.requests.acl import ALL_STREAM, is_allowed
from trio_extreme.embedded.requests.clients import Client, Request
from trio_extreme.embedded.requests.filters import make_chooser
from trio_extreme.embedded.storage.encoding import Form, encode
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.reading import MEMORY, resolve
from trio_extreme.embedded.storage.records import Record, Resolved, encode_field, encode_resolved
from trio_extreme.embedded.storage.store import Store
from trio_extreme.embedded.versions import Nameless
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

DropReason = schema.SubscriptionDropped.SubscriptionDropReason
_EVERYTHING = ""
"""The name of the log in SubscribeToStream, where "$all" would be an ordinary stream."""
_NEVER = -1


class Filtering:
    """The filter of a subscription, and its checkpoints.

    A checkpoint follows every `interval` events, matching or not. -1 means never, and other values below 1 always.
    """

    def __init__(self, chooses: Callable[[Record], bool], interval: int) -> None:
        self.chooses = chooses
        self._interval = interval
        self._looked_at = 0

    def is_checkpoint(self) -> bool:
        """Count one event, and return True if a checkpoint is due after it."""
        self._looked_at += 1
        if self._interval == _NEVER or self._looked_at < self._interval:
            return False
        self._looked_at = 0
        return True


class Subscription(NamedTuple):
    """One confirmed subscription."""

    client: Client
    correlation: bytes
    stream: str
    resolves_links: bool
    filtering: Filtering | None = None


class Hub:
    """All live subscriptions of a node, by stream, oldest first."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._by_stream: dict[str, list[Subscription]] = {}
        #: Called with new events after they were pushed.
        self.on_write: Callable[[Sequence[Record]], None] | None = None
        #: Called after each write.
        self.on_publish: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        return f"<Hub: {sum(map(len, self._by_stream.values()))} subscriptions>"

    def subscribe_filtered(self, request: Request) -> None:
        """Handle FilteredSubscribeToStream, for the log or one stream."""
        message: schema.FilteredSubscribeToStream = request.message
        self.subscribe(request, Filtering(make_chooser(message.filter), message.checkpoint_interval))

    def subscribe(self, request: Request, filtering: Filtering | None = None) -> None:
        """Handle SubscribeToStream. An id used twice gets events twice, and only the second can be unsubscribed."""
        message: schema.SubscribeToStream | schema.FilteredSubscribeToStream = request.message
        stream = message.event_stream_id
        nameless = None if message.HasField("event_stream_id") else self._store.version.nameless_subscription
        if nameless is Nameless.IGNORED:
            return
        is_readable = is_allowed(self._store, request.identity, Right.READ, stream or ALL_STREAM)
        if nameless is Nameless.DENIED or not is_readable:
            dropped = schema.SubscriptionDropped(reason=DropReason.AccessDenied)
            request.reply(Command.SUBSCRIPTION_DROPPED, dropped)
            return
        subscription = Subscription(request.client, request.correlation, stream, message.resolve_link_tos, filtering)
        request.client.subscriptions[request.correlation] = subscription
        self._by_stream.setdefault(stream, []).append(subscription)
        request.reply(Command.SUBSCRIPTION_CONFIRMATION, self._confirmation(request.client, stream))

    def unsubscribe(self, request: Request) -> None:
        """Handle UnsubscribeFromStream. An unknown id gets no answer."""
        if self.remove(request.client, request.correlation):
            # The reason is Unsubscribed, which servers leave out.
            request.reply(Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped())

    def remove(self, client: Client, correlation: bytes) -> bool:
        """End the subscription with this id without telling the client. Return False if the id is unknown."""
        subscription = client.subscriptions.pop(correlation, None)
        if subscription is None:
            return False
        subscriptions = self._by_stream[subscription.stream]
        self._put(subscription.stream, [other for other in subscriptions if other is not subscription])
        return True

    def publish(self, records: Sequence[Record]) -> None:
        """Push new events to their subscribers."""
        for record in records:
            # Checked for each event, because a push can break a connection and remove its subscriptions.
            if not self._by_stream:
                break
            everywhere = self._by_stream.get(_EVERYTHING, ())
            subscriptions = [*everywhere, *self._by_stream.get(record.stream, ())]
            if subscriptions:
                self._push(record, subscriptions)
        if self.on_write is not None:
            self.on_write(records)
        for notify in self.on_publish:
            notify()

    def drop_all(self, client: Client) -> None:
        """End the subscriptions of a client and tell it, like a stopping server."""
        for correlation in client.subscriptions:
            client.reply(Command.SUBSCRIPTION_DROPPED, correlation)
        self.forget(client)

    def forget(self, client: Client) -> None:
        """Remove the subscriptions of a client that has disconnected."""
        client.subscriptions.clear()
        for stream, subscriptions in list(self._by_stream.items()):
            left = [subscription for subscription in subscriptions if subscription.client is not client]
            self._put(stream, left)

    def _confirmation(self, client: Client, stream: str) -> schema.SubscriptionConfirmation:
        if stream.startswith(MEMORY) and self._store.version.has_memory_streams:
            return schema.SubscriptionConfirmation(last_commit_position=-1, last_event_number=-1)
        confirmation = schema.SubscriptionConfirmation(last_commit_position=self._store.log.last)
        if stream != _EVERYTHING:
            confirmation.last_event_number = client.number(self._store.last_number(stream))
        return confirmation

    def _push(self, record: Record, subscriptions: Iterable[Subscription]) -> None:
        """Push one event, encoding it only once for subscribers that need the same bytes."""
        payloads: dict[tuple[Form, bool], bytes] = {}
        for client, correlation, _, resolves, filtering in subscriptions:
            if filtering is None or filtering.chooses(record):
                key = client.form, resolves
                if key not in payloads:
                    resolved = resolve(self._store, record) if resolves else Resolved(record)
                    payloads[key] = encode_field(1, encode_resolved(resolved, client.form))
                client.reply(Command.STREAM_EVENT_APPEARED, correlation, payloads[key])
            if filtering is not None and filtering.is_checkpoint():
                reached = schema.CheckpointReached(commit_position=record.commit, prepare_position=record.position)
                client.reply(Command.CHECKPOINT_REACHED, correlation, encode(reached, client.form))

    def _put(self, stream: str, subscriptions: list[Subscription]) -> None:
        if subscriptions:
            self._by_stream[stream] = subscriptions
        else:
            del self._by_stream[stream]
