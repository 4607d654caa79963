"""Requests about groups, and a consumer for a `Server`."""

from tests.embedded.raw_client import ADMIN, new_events, new_id, pack
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

CREATE = Command.CREATE_PERSISTENT_SUBSCRIPTION
UPDATE, DELETE = Command.UPDATE_PERSISTENT_SUBSCRIPTION, Command.DELETE_PERSISTENT_SUBSCRIPTION
CONNECT, CONFIRMED = Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION
APPEARED = Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED
ACK, NAK = Command.PERSISTENT_SUBSCRIPTION_ACK_EVENTS, Command.PERSISTENT_SUBSCRIPTION_NAK_EVENTS
DROPPED, UNSUBSCRIBE = Command.SUBSCRIPTION_DROPPED, Command.UNSUBSCRIBE_FROM_STREAM
NakAction = schema.PersistentSubscriptionNakEvents.NakAction
CHECKPOINTS, PARKED = "$persistentsubscription-jobs::group-checkpoint", "$persistentsubscription-jobs::group-parked"

SETTINGS = {
    "subscription_group_name": "group",
    "event_stream_id": "jobs",
    "resolve_link_tos": False,
    "start_from": 0,
    "message_timeout_milliseconds": 10_000,
    "record_statistics": False,
    "live_buffer_size": 500,
    "read_batch_size": 20,
    "buffer_size": 500,
    "max_retry_count": 2,
    "prefer_round_robin": True,
    "checkpoint_after_time": 1000,
    "checkpoint_max_count": 500,
    "checkpoint_min_count": 1,
    "subscriber_max_count": 0,
    "named_consumer_strategy": "RoundRobin",
}


def create(**changes):
    return schema.CreatePersistentSubscription(**(SETTINGS | changes))


def update(**changes):
    return schema.UpdatePersistentSubscription(**(SETTINGS | changes))


def delete_group(group="group", stream="jobs"):
    return schema.DeletePersistentSubscription(subscription_group_name=group, event_stream_id=stream)


def connect(size=10, group="group", stream="jobs"):
    return schema.ConnectToPersistentSubscription(
        subscription_id=group, event_stream_id=stream, allowed_in_flight_messages=size
    )


def ack(ids, key="jobs::group"):
    return schema.PersistentSubscriptionAckEvents(subscription_id=key, processed_event_ids=ids)


def nak(ids, action=NakAction.Retry, key="jobs::group", message="why"):
    return schema.PersistentSubscriptionNakEvents(
        subscription_id=key, processed_event_ids=ids, action=action, message=message
    )


def link_or_event(push):
    return push.event.link if push.event.HasField("link") else push.event.event


class Worker:
    """A consumer of a group."""

    def __init__(self, server, size=10, *, key="jobs::group", caller=None):
        self.caller = caller or server.new_caller()
        self.correlation = new_id()
        self.ids = {}
        self._key = key
        stream, _, group = key.partition("::")
        self.send(CONNECT, connect(size, group, stream))
        self._next(CONFIRMED)

    def send(self, command, message=b"", credentials=ADMIN):
        self.caller.send(pack(command, message, credentials, self.correlation))

    def _next(self, command):
        reply = next(reply for reply in self.caller.replies if reply.correlation == self.correlation)
        self.caller.replies.remove(reply)
        assert reply.command == command
        return reply.message

    def pushed(self):
        """Return the messages pushed since the last call."""
        replies = [reply for reply in self.caller.replies if reply[:2] == (APPEARED, self.correlation)]
        for reply in replies:
            self.caller.replies.remove(reply)
            record = link_or_event(reply.message)
            self.ids[record.event_number] = record.event_id
        return [reply.message for reply in replies]

    def take(self):
        """Return the event number and retry count of each new message."""
        return [(link_or_event(push).event_number, push.retryCount) for push in self.pushed()]

    def numbers(self):
        return [number for number, _ in self.take()]

    def ack(self, *numbers):
        self.send(ACK, ack([self.ids[number] for number in numbers], self._key))

    def nak(self, *numbers, action=NakAction.Retry, message="why"):
        self.send(NAK, nak([self.ids[number] for number in numbers], action, self._key, message))

    def unsubscribe(self):
        self.send(UNSUBSCRIBE)
        self.pushed()
        assert not self._next(DROPPED).HasField("reason")
        assert not self.pushed()


def tick(server, seconds=1.0):
    """Advance the clock and run the timers of all groups."""
    server.clock.seconds += seconds
    server.service.groups.tick()


def create_group(server, **changes):
    assert server.ask(CREATE, create(**changes)).result == 0


def event_data(server, stream):
    return [record.event.data for record in server.store.records(stream)]


def worker_with_events(server, count, size=10, **changes):
    """Create a group, write events, and return a consumer that has taken as many as it has room for."""
    create_group(server, **changes)
    worker = Worker(server, size)
    server.write("jobs", new_events(count))
    assert worker.numbers() == list(range(min(count, size)))
    return worker
