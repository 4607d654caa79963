"""Live subscriptions, to which new events are pushed (docs/internals/protocol.md, 3.8)."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from trio_extreme.embedded.requests.acl import ALL_STREAM, is_allowed
from trio_extreme.embedded.requests.clients import Client, Request
from trio_extreme.embedded.requests.filters import make_predicate
from trio_extreme.embedded.storage.encoding import Form, encode
from trio_extreme.embedded.storage.metadata import Right
from trio_extreme.embedded.storage.reading import MEMORY, resolve
from trio_extreme.embedded.storage.records import Record, Resolved, encode_field, encode_resolved
from trio_extreme.embedded.storage.store import Store, Written
from trio_extreme.embedded.versions import Nameless
from trio_extreme.model.values import ANY
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

DropReason = schema.SubscriptionDropped.SubscriptionDropReason
_EVERYTHING = ""
"""The name of the log in SubscribeToStream, where "$all" would be an ordinary stream."""
_NEVER = -1
_Predicate = Callable[[Record], bool]


@dataclass(eq=False, slots=True)
class Subscription:
    """One confirmed subscription."""

    client: Client
    correlation: bytes
    stream: str
    resolves_links: bool
    matches: _Predicate | None
    #: A checkpoint follows this many events, matching or not. -1 means never, and other values below 1 always.
    interval: int
    since_checkpoint: int = 0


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
        self.subscribe(request, make_predicate(message.filter), message.checkpoint_interval)

    def subscribe(self, request: Request, matches: _Predicate | None = None, interval: int = _NEVER) -> None:
        """Handle SubscribeToStream. An id used twice gets events twice, and only the second can be unsubscribed."""
        message: schema.SubscribeToStream | schema.FilteredSubscribeToStream = request.message
        client, stream = request.client, message.event_stream_id
        nameless = None if message.HasField("event_stream_id") else self._store.version.nameless_subscription
        if nameless is Nameless.IGNORED:
            return
        is_readable = is_allowed(self._store, request.identity, Right.READ, stream or ALL_STREAM)
        if nameless is Nameless.DENIED or not is_readable:
            request.reply(Command.SUBSCRIPTION_DROPPED, schema.SubscriptionDropped(reason=DropReason.AccessDenied))
            return
        subscription = Subscription(client, request.correlation, stream, message.resolve_link_tos, matches, interval)
        client.subscriptions[request.correlation] = subscription
        self._by_stream.setdefault(stream, []).append(subscription)
        confirmation = schema.SubscriptionConfirmation(last_commit_position=self._store.log.last)
        if stream.startswith(MEMORY) and self._store.version.has_memory_streams:
            confirmation.last_commit_position = confirmation.last_event_number = -1
        elif stream != _EVERYTHING:
            confirmation.last_event_number = client.number(self._store.last_number(stream))
        request.reply(Command.SUBSCRIPTION_CONFIRMATION, confirmation)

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
        self._by_stream[subscription.stream].remove(subscription)
        if not self._by_stream[subscription.stream]:
            del self._by_stream[subscription.stream]
        return True

    def publish(self, records: Sequence[Record]) -> None:
        """Push new events to their subscribers."""
        recreating = self._store.recreating
        for record in records:
            # Checked for each event, because a push can break a connection and remove its subscriptions.
            if not self._by_stream:
                break
            is_skipped = recreating and record.number in recreating.get(record.stream, ())
            of_stream = () if is_skipped else self._by_stream.get(record.stream, ())
            if subscriptions := [*self._by_stream.get(_EVERYTHING, ()), *of_stream]:
                self._push(record, subscriptions)
        if self.on_write is not None:
            self.on_write(records)
        for notify in self.on_publish:
            notify()

    def append(self, stream: str, type: str, data: bytes, metadata: bytes = b"", *, is_json: bool = True) -> bool:
        """Write and publish an event of the node itself. Return False if the stream was hard-deleted."""
        outcome = self._store.append(stream, ANY, [self._store.new_event(type, data, metadata, is_json=is_json)])
        if isinstance(outcome, Written):
            self.publish(outcome.records)
        return isinstance(outcome, Written)

    def soft_delete(self, stream: str) -> None:
        """Delete a stream of the node itself, and publish that."""
        outcome = self._store.delete(stream, ANY, hard=False)
        if isinstance(outcome, Written):
            self.publish(outcome.records)

    def drop_all(self, client: Client) -> None:
        """End the subscriptions of a client and tell it, like a stopping server."""
        for correlation in client.subscriptions:
            client.reply(Command.SUBSCRIPTION_DROPPED, correlation)
        self.forget(client)

    def forget(self, client: Client) -> None:
        """Remove the subscriptions of a client that has disconnected."""
        client.subscriptions.clear()
        for stream, subscriptions in list(self._by_stream.items()):
            subscriptions[:] = [subscription for subscription in subscriptions if subscription.client is not client]
            if not subscriptions:
                del self._by_stream[stream]

    def _push(self, record: Record, subscriptions: Iterable[Subscription]) -> None:
        """Push one event, encoding it only once for subscribers that need the same bytes."""
        payloads: dict[tuple[Form, bool], bytes] = {}
        for subscription in subscriptions:
            client, correlation, resolves = subscription.client, subscription.correlation, subscription.resolves_links
            if subscription.matches is None or subscription.matches(record):
                key = client.form, resolves
                if key not in payloads:
                    resolved = resolve(self._store, record) if resolves else Resolved(record)
                    payloads[key] = encode_field(1, encode_resolved(resolved, client.form))
                client.reply(Command.STREAM_EVENT_APPEARED, correlation, payloads[key])
            subscription.since_checkpoint += 1
            if subscription.interval != _NEVER and subscription.since_checkpoint >= subscription.interval:
                subscription.since_checkpoint = 0
                reached = schema.CheckpointReached(commit_position=record.commit, prepare_position=record.position)
                client.reply(Command.CHECKPOINT_REACHED, correlation, encode(reached, client.form))
