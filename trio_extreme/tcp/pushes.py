"""Sorts the frames that come under the id of a subscription. Events stay encoded until their consumer takes them."""

from typing import Any

from trio_extreme.engine.pending import OPEN, PendingRequest
from trio_extreme.engine.pending_subscription import PendingSubscription
from trio_extreme.errors import ProtocolError
from trio_extreme.tcp.subscribing import read_checkpoint, read_drop
from trio_extreme.wire.commands import Command, command_name
from trio_extreme.wire.framing import SKIPPED, FrameBatch, too_large

_STREAM = Command.SUBSCRIPTION_CONFIRMATION, Command.STREAM_EVENT_APPEARED
_FRAMES: dict[int, tuple[int, int]] = {
    Command.SUBSCRIBE_TO_STREAM: _STREAM,
    Command.FILTERED_SUBSCRIBE_TO_STREAM: _STREAM,
    Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION: (
        Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION,
        Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED,
    ),
}
"""The commands of the confirmation and of an event, by that of the request."""


def deliver_to_subscription(request: PendingRequest[Any], batch: FrameBatch) -> None:
    """Hand over a confirmation, a refusal, or what is pushed. All of them can arrive in one chunk."""
    assert isinstance(request, PendingSubscription)
    command, _, _, bodies = batch
    confirmation, event = _FRAMES[request.command]
    if command == event and (request.state is OPEN or request.operation.pushes_early):
        request.push(bodies)
    elif command == confirmation:
        request.confirm((command, bodies[0]))
    elif request.state is OPEN:
        try:
            _deliver_other(request, command, bodies)
        except ProtocolError as error:
            request.mark(error)
    elif command == SKIPPED:
        request.fail(too_large(bodies[0]))
    else:
        request.deliver((command, bodies[0]))


def _deliver_other(request: PendingSubscription, command: int, bodies: list[bytes]) -> None:
    if command == Command.SUBSCRIPTION_DROPPED:
        request.drop(read_drop(request.operation, bodies[0]))
    elif command == Command.NOT_HANDLED and request.lasting:
        # A server that stops answers acks so, and may end the subscription after several of these answers.
        request.stall()
    elif command == Command.NOT_AUTHENTICATED and request.lasting and request.credentials.renewable:
        # Acks carry the credentials of their subscription. Opening it again replaces those.
        request.stall()
    elif command == Command.CHECKPOINT_REACHED and request.command == Command.FILTERED_SUBSCRIBE_TO_STREAM:
        # The last report includes the earlier ones.
        request.mark(read_checkpoint(bodies[-1]))
    elif command == SKIPPED:
        request.mark(too_large(bodies[0]))
    else:
        raise ProtocolError(f"{command_name(command)} came to a subscription")
