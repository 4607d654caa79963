"""Requests that change nothing, and whose answers show how far the server can be trusted."""

from __future__ import annotations

from contextlib import suppress

from trio_extreme.errors import AccessDenied, EventNotFound, StreamDeleted, StreamNotFound
from trio_extreme.operations.base import Operation
from trio_extreme.operations.reading import LAST, ReadEvent
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

NO_GROUP = "trio-extreme-checks-for-a-leader"


class CheckOrder(Operation[bool]):
    """Ask whether the server carries out the appends of a user in the order they were sent.

    Over TCP it does for members of `$admins`, and if it is insecure. For others it looks up the rights for each request
    on its own. So this reads the user's account, which an insecure server does not have. That the read is allowed
    proves nothing, because system streams may be open to all. `login` is empty for a token, and for nobody.
    """

    command = Command.READ_EVENT
    answer = Command.READ_EVENT_COMPLETED

    def __init__(self, login: str) -> None:
        self._login = login
        self._read = ReadEvent(f"$user-{login or 'admin'}", LAST, resolve_links=False, require_master=False)
        self.request = self._read.request

    def read(self, payload: bytes) -> bool:
        try:
            account = self._read.read(payload)
        except (StreamNotFound, EventNotFound):
            return True
        except (AccessDenied, StreamDeleted):
            return False
        with suppress(ValueError, TypeError, KeyError):
            return bool(self._login) and "$admins" in account.json()["groups"]
        return False


class CheckLeader(Operation[None]):
    """Get an answer that only a leader gives that has taken office: try to join a group that does not exist.

    A node that resigns or is about to lead serves reads, which may lack events. Unlike a write, this request needs only
    the right to read the stream.
    """

    command = Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION
    answer = Command.SUBSCRIPTION_DROPPED
    require_master = None
    ignored_after = 1.0

    def __init__(self, stream: str) -> None:
        self.request = schema.ConnectToPersistentSubscription(
            subscription_id=NO_GROUP, event_stream_id=stream, allowed_in_flight_messages=1
        )

    def read(self, payload: bytes) -> None:
        """Accept any reason."""
