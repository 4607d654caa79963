"""Stops a listener before it handles events that do not continue its checkpoint.

Each subscription of a listener has a `Guard`, which sees what it delivers before any handler does. The checks are, in
this order: for another log, for the reset of a projection, and for a gap. Only the first lists after a start or a
reconnect need the server.
"""

from collections.abc import Callable, Sequence
from typing import Any

from trio_extreme.checkpoints.witnesses import Known, Witness
from trio_extreme.errors import CheckpointBeyondEnd, ServerError
from trio_extreme.listeners.diagnostics.hidden_events import refuse_gap
from trio_extreme.listeners.diagnostics.projection_resets import ResetWatch
from trio_extreme.listeners.sources.other_logs import (
    OtherLogCheck,
    furthest_of,
    needs_read,
    past_end_error,
    unreadable_error,
)
from trio_extreme.listeners.sources.source import Source
from trio_extreme.model.notices import Checkpoint, Notice, Reconnected
from trio_extreme.operations.reading import is_unreadable_position
from trio_extreme.reading.catch_up import CatchUpSubscription


class Guard:
    """Checks a subscription that begins after the checkpoint `after`. `on_fit` gets each server that has passed."""

    def __init__(self, source: Source, who: str, stored: Known, after: Any, on_fit: Callable[[int], None]) -> None:
        #: The furthest event that was handled or received.
        self.witness = stored.witness
        self._source = source
        self._who = who
        self._stored = stored.checkpoints
        self._on_fit = on_fit
        # The checkpoint of the last received event, or of the filter's last progress.
        self._received = after
        self._resets = ResetWatch(source, who, after, stored.witness)
        self._check: OtherLogCheck | None = self._new_check()

    @property
    def origin(self) -> str:
        """The origin that all admitted links have, or an empty text."""
        return self._resets.origin or ""

    async def receive(self, events: CatchUpSubscription[Any]) -> Sequence[Any]:
        """Return the next events or notice. Pass them to `admit`."""
        try:
            return await events.next_list_with_notices()
        except CheckpointBeyondEnd as error:
            # The remedy of a subscription does not suit a listener.
            raise past_end_error(self._who, error.ours, error.servers_last) from None
        except ServerError as error:
            if is_unreadable_position(error) and furthest_of(self._source, [self._received]) is not None:
                raise unreadable_error(self._who, self._received) from error
            raise

    def admit(self, items: Sequence[Any]) -> bool:
        """Return True if some items may be handled, or False if they need `check`. Raises what `check` raises."""
        if type(items[0]) is Reconnected:
            # The check waits for the next item, because the subscription first compares its place with the end.
            self._check = self._new_check()
            return True
        if self._check is not None or self._resets.needs_server(items):
            return False
        self._accept(items)
        return True

    async def check(self, items: Sequence[Any]) -> None:
        """Raise `CheckpointError` or `HistoryIncomplete`, unless some items may be handled. It waits for the server."""
        if self._check is not None:
            server = self._source.server
            await self._check.run(received=_place_of(items[-1]))
            self._on_fit(server)
            if self._check.is_complete:
                self._check = None
        if self._resets.needs_server(items):
            await self._resets.look_back(items)
        self._accept(items)

    def _accept(self, items: Sequence[Any]) -> None:
        last = items[-1]
        if isinstance(last, Notice):
            if isinstance(last, Checkpoint):
                self._received = last.position
            return
        self._resets.check(items)
        checkpoint = last.checkpoint
        if self._source.needs_all:
            refuse_gap(self._source, self._who, items, self._received)
        self._received = checkpoint
        # Another partition can be ahead of this subscription.
        if self.witness is None or self.witness.checkpoint < checkpoint:
            self.witness = Witness(checkpoint, last.id_bytes, self.origin)

    def _new_check(self) -> OtherLogCheck:
        source = self._source
        stored = self._stored
        # If all partitions have the same checkpoint, the subscription compares it with the end.
        return OtherLogCheck(
            source,
            self._who,
            furthest_of(source, [self._received, *stored]),
            self.witness,
            compares_end=len(set(stored)) > 1,
            reads_log=needs_read(source, stored),
        )


def _place_of(item: Any) -> Any:
    if isinstance(item, Checkpoint):
        return item.position
    return None if isinstance(item, Notice) else item.checkpoint
