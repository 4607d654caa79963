"""Persistent subscription groups: creating, updating and deleting them, connecting to one, its events, acks and naks.

Servers do not answer acks and naks, so these are no operations: `UnsentAcks` collects them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import repeat
from typing import Any, NamedTuple, Self, TypeAlias

from trio_extreme.errors import (
    AccessDenied,
    BadRequest,
    GroupExists,
    GroupNotFound,
    NotMaster,
    ServerError,
    TooManyConsumers,
    Unsupported,
)
from trio_extreme.model.events import Events, PersistentEvent, Record
from trio_extreme.model.filters import Filter
from trio_extreme.model.groups import ConsumerStrategy, NakAction, PersistentSettings
from trio_extreme.operations.base import PINNED_BY_CORRELATION, Operation, access_denied
from trio_extreme.operations.reading import unreadable_regex
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.subscribing import Subscribe

Nak: TypeAlias = tuple[NakAction, str]
"""The action for an event that was not handled, and the reason."""

MAX_IDS = 2000
"""The number of events that one ack or nak may name, as in the .NET client (docs/protocol.md, 3.10)."""

Settlement: TypeAlias = tuple[Sequence[bytes], Nak | None]
"""The content of one message: the ids of events, and their nak unless they are acked."""


# --- creating, updating and deleting groups


class ChangeGroup(Operation[bool]):
    """A request that changes a group. A retry would be refused because of the first attempt, so there is none."""

    resend = Resend.NEVER
    require_master = None
    ignored_after = 2.0
    #: The request in a word.
    verb: str

    def __init__(self, stream: str, group: str) -> None:
        self.stream = stream
        self.group = group

    def conflict(self, reason: str) -> bool:
        """Return the value, or raise, if the group should exist and does not, or the other way round."""
        raise GroupNotFound(self.stream, self.group, reason)

    def denied(self) -> AccessDenied:
        return access_denied(f"{self.verb} groups; members of $admins may, and from 5.0 on those of $ops")

    def failed(self, reason: str) -> ServerError:
        if ConsumerStrategy.PINNED_BY_CORRELATION in reason:
            return PINNED_BY_CORRELATION.missing()
        return BadRequest(f"the server does not {self.verb} group {self.group!r} of stream {self.stream!r}: {reason}")


class ConfigureGroup(ChangeGroup):
    """A request with the settings of a group.

    If it is `repeatable`, only the final settings matter to the caller, so it may be sent again.
    """

    #: Selects the events of a new group on `$all`.
    filter: Filter | None = None

    def __init__(self, stream: str, group: str, settings: PersistentSettings, *, repeatable: bool) -> None:
        super().__init__(stream, group)
        self.settings = settings
        if repeatable:
            self.resend = Resend.AS_ONCE

    def is_conclusive(self, refusal: ServerError) -> bool:
        """True if the refusal concerns the settings, which were the same each time, or a group that does not exist."""
        return isinstance(refusal, BadRequest | Unsupported | GroupNotFound)


class CreateGroup(ConfigureGroup):
    """Create a group. False if it existed before, which is an error unless the request is `repeatable`."""

    verb = "create"

    def conflict(self, reason: str) -> bool:
        if self.resend is Resend.NEVER:
            raise GroupExists(self.stream, self.group, reason)
        return False

    def failed(self, reason: str) -> ServerError:
        """Servers say no more than that their handler has failed if they cannot read the filter."""
        if self.filter is not None and self.filter.regex is not None and "thrown by handler" in reason:
            return unreadable_regex(self.filter.regex)
        return super().failed(reason)


class UpdateGroup(ConfigureGroup):
    """Replace the settings of a group. The server disconnects its consumers, which connect again."""

    verb = "update"


class DeleteGroup(ChangeGroup):
    """Delete a group and its checkpoint."""

    verb = "delete"


# --- consuming


class Connect(Subscribe):
    """Become a consumer of a group. The server pushes up to `in_flight` events before it waits for acks."""

    pushes_early = True
    require_master = None
    ignored_after = 1.0
    # Servers count a connection that died unnoticed as a consumer for some seconds. An election takes as long.
    temporary_refusals = (TooManyConsumers, NotMaster)

    def __init__(self, stream: str, group: str, in_flight: int) -> None:
        super().__init__(stream, resolve_links=False)
        self.group = group
        self.in_flight = in_flight

    def denied(self) -> AccessDenied:
        return access_denied(f"read stream {self.stream!r}, which its group {self.group!r} requires")


class GroupColumns(NamedTuple):
    """Events that a group has pushed. If there is a link, it has the id to ack and the number in the group's stream."""

    ids: Sequence[bytes]
    numbers: Sequence[int]
    records: Sequence[Record]
    links: Sequence[Record | None]
    retry_counts: Sequence[int | None]


class GroupEvents(Events[PersistentEvent]):
    """Events that arrived together over one connection to a group, with their ids and numbers as columns."""

    def __init__(self, connection: Any, *columns: Sequence[Any]) -> None:
        super().__init__(partial(PersistentEvent, connection), *columns)
        self.connection = connection
        self.ids: Sequence[bytes] = columns[0]
        self.numbers: Sequence[int] = columns[1]
        self.unique_ids = set(self.ids)

    def _of(self, columns: Sequence[Sequence[Any]]) -> Self:
        return type(self)(self.connection, *columns)

    def iterators(self) -> tuple[Iterator[PersistentEvent], Iterator[bytes]]:
        """Return an iterator that makes events when they are needed, and one whose length hint is how many are left."""
        ids = iter(self.ids)
        return map(PersistentEvent, repeat(self.connection), ids, *self._columns[1:]), ids

    def latest_deliveries(self) -> list[int]:
        """Return the indexes of the events, without those that were delivered again later."""
        # An id alone does not identify an event: a stream can have two events with the same one.
        keys = zip(self.ids, self.numbers, strict=True)
        return list({key: index for index, key in enumerate(keys)}.values())

    def at(self, indexes: Sequence[int]) -> Self:
        return self._of([[column[index] for index in indexes] for column in self._columns])


class UnsentAcks:
    """The unsent acks and naks of one connection to a group, joined into as few messages as possible."""

    def __init__(self) -> None:
        #: The ids of events that were handled.
        self.acks: list[bytes] = []
        self._naks: dict[Nak, list[bytes]] = {}

    @property
    def count(self) -> int:
        """The number of events to ack or nak."""
        return len(self.acks) + sum(map(len, self._naks.values()))

    def add(self, ids: Sequence[bytes], nak: Nak | None) -> None:
        """Add acks, or naks with an action and a reason."""
        if nak is None:
            self.acks += ids
        else:
            self._naks.setdefault(nak, []).extend(ids)

    def take(self) -> list[Settlement]:
        """Return the content of each message, and forget the acks and naks."""
        messages: list[Settlement] = [(ids, None) for ids in _split(self.acks)]
        messages += [(ids, nak) for nak, nacked in self._naks.items() for ids in _split(nacked)]
        self.clear()
        return messages

    def clear(self) -> None:
        self.acks, self._naks = [], {}


def _split(ids: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    return (ids[start : start + MAX_IDS] for start in range(0, len(ids), MAX_IDS))
