"""Requests that change nothing, and whose answers show how far the server can be trusted."""

from __future__ import annotations

from contextlib import suppress

from trio_extreme.errors import EventNotFound, ServerError, StreamNotFound
from trio_extreme.model.events import Event
from trio_extreme.operations.base import Operation
from trio_extreme.operations.reading import LAST, ReadOne

NO_GROUP = "trio-extreme-checks-for-a-leader"


class CheckOrder(ReadOne[bool]):
    """Ask whether the server carries out the appends of a user in the order they were sent.

    Over TCP it does for members of `$admins`, and if it is insecure. For others it looks up the rights for each request
    on its own. So this reads the user's account, which an insecure server does not have. That the read is allowed
    proves nothing, because system streams may be open to all. `login` is empty for a token, and for nobody.
    """

    def __init__(self, login: str) -> None:
        super().__init__(f"$user-{login or 'admin'}", LAST, resolve_links=False, require_master=False)
        self._login = login

    def value_of(self, event: Event) -> bool:
        with suppress(ValueError, TypeError, KeyError):
            return bool(self._login) and "$admins" in event.json()["groups"]
        return False

    def value_without(self, error: ServerError) -> bool:
        return isinstance(error, StreamNotFound | EventNotFound)


class CheckLeader(Operation[None]):
    """Get an answer that only a leader gives that has taken office: try to join a group that does not exist.

    A node that resigns or is about to lead serves reads, which may lack events. Unlike a write, this request needs only
    the right to read the stream.
    """

    is_harmless = True
    require_master = None
    ignored_after = 1.0

    def __init__(self, stream: str) -> None:
        self.stream = stream
