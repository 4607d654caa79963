"""Requests about groups: creating, updating and deleting them, and connecting to one."""

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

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
from trio_extreme.model.events import Record
from trio_extreme.model.filters import Filter
from trio_extreme.model.groups import ConsumerStrategy, NakAction, PersistentSettings
from trio_extreme.operations.base import PINNED_BY_CORRELATION, Operation, access_denied
from trio_extreme.operations.reading import unreadable_regex
from trio_extreme.operations.resending import Resend
from trio_extreme.operations.subscribing import Subscribe

Nak: TypeAlias = tuple[NakAction, str]
"""The action for an event that was not handled, and the reason."""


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
