"""Requests that change nothing, and whose answers show how far the server can be trusted."""

from contextlib import suppress

from trio_extreme.errors import EventNotFound, ServerError, StreamNotFound
from trio_extreme.model.events import Event
from trio_extreme.model.metadata import SETTINGS, DefaultAcl
from trio_extreme.model.values import as_str
from trio_extreme.operations.base import Operation
from trio_extreme.operations.reading import LAST, ReadOne

ADMINS = "$admins"
NO_GROUP = "trio-extreme-checks-for-a-leader"


class CheckAccount(ReadOne[bool | None]):
    """Ask whether a user's account is in `$admins`. None if the user may read it, and there is none.

    `login` is empty for a token, and for nobody.
    """

    def __init__(self, login: str) -> None:
        super().__init__(f"$user-{as_str(login) or 'admin'}", LAST, resolve_links=False, require_master=False)
        self._login = login

    def value_of(self, event: Event) -> bool | None:
        if not self._login:
            return None
        with suppress(ValueError, TypeError, KeyError):
            return ADMINS in event.json()["groups"]
        return False

    def value_without(self, error: ServerError) -> bool | None:
        return None if isinstance(error, StreamNotFound | EventNotFound) else False


class CheckSystemRights(ReadOne[bool]):
    """Ask whether a user reads system streams although only `$admins` may: as one of them, or on an insecure server."""

    def __init__(self) -> None:
        super().__init__(SETTINGS, LAST, resolve_links=False, require_master=False)

    def value_of(self, event: Event) -> bool:
        acl = DefaultAcl.parse(event.data, version=event.number)
        return acl.problem is None and set(acl.system_streams.read or ()) <= {ADMINS}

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
