"""Planted bugs of groups, and of the node."""

from unittest.mock import patch

from tests.simulation.planting import bug, bug_of
from trio_extreme.embedded.groups.consumers import Consumer
from trio_extreme.embedded.groups.group import Group
from trio_extreme.embedded.network.connection import Connection as NodeConnection
from trio_extreme.engine.requests import RequestManager
from trio_extreme.grpc.joining import Joins
from trio_extreme.operations.persistent import Connect
from trio_extreme.reading.persistent_buffer import PersistentBuffer
from trio_extreme.tcp import groups, session
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

# --- groups


@bug
def acked_by_the_targets_id():
    """The ack of an event that came by a link names the event, and not the link."""
    columns = groups._columns

    def name_the_target(messages):
        _, numbers, records, links = columns(messages)
        ids = [record.event_id or link.event_id for record, link in zip(records, links, strict=True)]
        return ids, numbers, records, links

    with patch.object(groups, "_columns", name_the_target):
        yield


@bug
def acked_with_the_groups_name():
    """An ack has the name of the group where the server wants the one that it confirmed."""

    def name_the_group(correlation, credentials, confirmation, settlements):
        confirmed = schema.PersistentSubscriptionConfirmation.FromString(confirmation)
        confirmed.subscription_id = confirmed.subscription_id.partition("::")[2]
        return groups.encode_settlements(correlation, credentials, confirmed.SerializeToString(), settlements)

    with patch.object(session, "encode_settlements", name_the_group):
        yield


@bug
def acks_lost_on_leaving():
    """Acks that are still unsent when the block ends are forgotten."""
    close = PersistentBuffer.close

    def forget(self):
        if self.connection is not None:
            self.connection.unsent.clear()
        close(self)

    with patch.object(PersistentBuffer, "close", forget):
        yield


@bug
def acked_over_the_next_session():
    """An ack of an event that came before a reconnect is sent as if it had come by the new connection."""

    with patch.object(PersistentBuffer, "settle", lambda self, event, action: event.ack_id_bytes):
        yield


@bug
def limiter_leaks_with_each_reconnect():
    """A consumer of a group that connects again takes room in the limiter, and never releases it."""
    adopt = RequestManager.adopt

    def take_another(self, request):
        if isinstance(request.operation, Connect):
            self.limiter.in_flight += 1
        adopt(self, request)

    with patch.object(RequestManager, "adopt", take_another):
        yield


@bug_of("grpc")
def join_cancelled_before_its_answer():
    """A join that nobody needs any more is cancelled at once."""
    with patch.object(Joins, "_give_up", lambda self, call, sent: call.cancel()):
        yield


@bug
def late_confirmation_ignored():
    """A client relies on its first unsubscribe, although that may have overtaken the join."""
    handle = session.TcpSession._handle_unsolicited

    def ignore(self, batch):
        if batch[0] != Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION:
            handle(self, batch)

    with patch.object(session.TcpSession, "_handle_unsolicited", ignore):
        yield


# --- the node


@bug
def more_out_than_asked_for():
    """The node pushes events to a consumer whose window is full."""
    push = Consumer.push

    def squeeze(self, message):
        self.room = max(self.room, 1)
        return push(self, message)

    with patch.object(Consumer, "push", squeeze):
        yield


@bug
def checkpoint_ahead():
    """The node's checkpoint includes events that were delivered and not handled."""
    with patch.object(Group, "_find_checkpoint", lambda self: self.last_number):
        yield


@bug_of("persist")
def answered_before_the_commit():
    """A node with a file answers before the disk has the events."""

    def queue(self, frame):
        self._queue.append(frame)
        self._unsent += len(frame)
        self._idle_writer.unpark()

    with patch.object(NodeConnection, "queue", queue):
        yield
