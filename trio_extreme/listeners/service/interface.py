"""All that `service/` asks of a listener. The defaults are those of a listener without a checkpoint."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from trio_extreme.checkpoints.sql.store import SqlCheckpoints
from trio_extreme.client.connection import Connection
from trio_extreme.listeners.status import Activity, ListenerState, ListenerStatus
from trio_extreme.model.values import Position


class Supervised:
    """The private interface of `Listener`, `GroupListener` and `FanoutListener` for `run_listeners`."""

    _name: str
    _conn: Connection
    #: The name and the storage of its checkpoint.
    _claim: tuple[str, object] | None = None

    # --- running and stopping

    def _among(self, block: Sequence[Supervised], grace: float) -> AbstractContextManager[None]:  # noqa: ARG002
        """Return a context manager in which it knows the listeners of its block, and the time for a shutdown."""
        return nullcontext()

    @abstractmethod
    async def _finish(self) -> None:
        """Begin no further event. Return when it can be cancelled without repeating one, unless it ends by itself."""

    @abstractmethod
    def _count_unfinished(self) -> int:
        """Return how many events would be repeated if it were cancelled now."""

    # --- the status

    @abstractmethod
    def _snapshot(self) -> ListenerStatus:
        """Return the status, without asking for `lag_events` to be counted. Any thread may call this."""

    def _activities(self) -> tuple[ListenerState, dict[int, Activity]]:
        """Return the state, and what each partition of this replica is doing, without measuring the lag."""
        return self._snapshot().state, {}

    def _describe_wait(self) -> str | None:
        """Return what it has waited for longest, if that is known."""
        return None

    def _find_problem(self) -> str | None:
        """Return why it does not apply new events although its state says that it does. Any thread may call this."""
        return None

    def _status_store(self) -> SqlCheckpoints[Any] | None:
        """Return the store in whose database its status can be published."""
        return None

    # --- `settle`

    def _is_retrying_inherited(self) -> bool:
        """Return whether it is still retrying the dead letters that it has found at its start."""
        return False

    async def _find_end(self) -> int | Position | None:
        """Return the checkpoint of the last event that it has to handle."""
        return None

    async def _until_handled(self, end: int | Position | None) -> None:
        """Wait until it has reached a result of `_find_end`."""
