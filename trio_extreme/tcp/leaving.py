"""The consumers of groups that have unsubscribed. The server sends them events until it has read that.

`TcpSession` passes their frames here, because the server may not deliver those events again (`Returns`).
"""

from dataclasses import dataclass, field

import trio

from trio_extreme.engine.mailbox import Returns
from trio_extreme.engine.pending import OPEN
from trio_extreme.engine.pending_subscription import PendingSubscription
from trio_extreme.operations.persistent import Connect
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import FrameBatch

_LAST_WAIT = 1.0
"""Seconds to wait for a sign of a join that was never confirmed. A starting server has dropped it."""


@dataclass(slots=True)
class _Consumer:
    group: tuple[str, str]
    returns: Returns
    #: The time after which nobody waits for it.
    deadline: float
    has_left: trio.Event = field(default_factory=trio.Event)


class LeavingConsumers:
    """Each consumer is waited for until the server drops it, or sends it nothing for `patience` seconds."""

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._consumers: dict[bytes, _Consumer] = {}

    def add(self, request: PendingSubscription) -> None:
        operation, returns = request.operation, request.mailbox.returns
        if isinstance(operation, Connect) and returns is not None:
            deadline = trio.current_time() + (self._patience if request.state is OPEN else _LAST_WAIT)
            self._consumers[request.correlation] = _Consumer((operation.stream, operation.group), returns, deadline)

    def take(self, batch: FrameBatch) -> None:
        """Look at frames that belong to no request."""
        command, _, correlation, bodies = batch
        if (consumer := self._consumers.get(correlation)) is None:
            return
        consumer.deadline = trio.current_time() + self._patience
        if command == Command.PERSISTENT_SUBSCRIPTION_STREAM_EVENT_APPEARED:
            consumer.returns.give_back(bodies)
        elif command != Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION:
            self._consumers.pop(correlation).has_left.set()

    async def wait(self, group: tuple[str, str]) -> None:  # noqa: ASYNC910 - mostly there is nothing to wait for
        for consumer in [consumer for consumer in self._consumers.values() if consumer.group == group]:
            while not consumer.has_left.is_set() and trio.current_time() < consumer.deadline:
                with trio.move_on_at(consumer.deadline):
                    await consumer.has_left.wait()

    def close(self) -> None:
        while self._consumers:
            self._consumers.popitem()[1].has_left.set()
