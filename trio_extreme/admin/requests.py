"""The requests of an `Admin`, and the errors for their refusals (docs/internals/protocol.md, 5).

Errors show only the beginning of a server's text, without secrets.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto
from urllib.parse import quote

from trio_extreme.admin.details import UnnamedGroup
from trio_extreme.errors import (
    BadRequest,
    GroupNotFound,
    InvalidArgument,
    NotMaster,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    ProjectionNotFound,
    ServerError,
    TrioExtremeError,
    UserNotFound,
    refuse,
)
from trio_extreme.model.secrets import Secret, clears_locals, reveal
from trio_extreme.model.values import Credentials, utf8_size

type Password = str | Secret[str]
"""A public argument after `hide`. It is always a `Secret`, but keeps its declared type."""

_SHOWN = 200
"""How many characters of a server's text an error shows."""

UNADDRESSABLE = ("", ".", "..")
"""The names that no URL path can hold. Other clients can store them over gRPC."""

REPLAY_RUNS = "A replay or truncate is already in progress"
"""The reason that a server gives for `Refusal.REPLAYING`."""


class Refusal(Enum):
    """Why a request has failed. `http.py` and `grpc.py` each read this from their own statuses."""

    NOT_FOUND = auto()
    EXISTS = auto()
    INVALID = auto()
    NOT_AUTHENTICATED = auto()
    DENIED = auto()
    NOT_READY = auto()
    #: Another replay of a group's parked events is running. Nothing was done.
    REPLAYING = auto()
    #: The server gave up waiting for itself. A change may have been made.
    TIMED_OUT = auto()
    #: A proxy or a follower got no answer from the server. A change may have been made.
    UNANSWERED = auto()
    OTHER = auto()


@dataclass(frozen=True)
class AdminRequest:
    """A read or a change. `method`, `target` and `body` are its form for HTTP."""

    #: For errors: "listing users".
    action: str
    method: str
    #: The escaped path with its query.
    target: str
    #: The JSON or the text to send. A password is a `Secret`.
    body: Mapping[str, object] | str | None = field(default=None, repr=False)
    _: KW_ONLY
    #: The names of the user, projection or group that it is about.
    names: tuple[str, ...] = ()
    #: Its own errors for `Refusal.NOT_FOUND` and `Refusal.EXISTS`.
    if_missing: ServerError | None = None
    if_exists: ServerError | None = None

    @property
    def changes(self) -> bool:
        """True if it changes something. If no answer comes, the change may have been made."""
        return self.method != "GET"

    @property
    def has_password(self) -> bool:
        """True if the body contains a password."""
        return isinstance(self.body, Mapping) and any(isinstance(value, Secret) for value in self.body.values())

    @property
    def encoded_body(self) -> bytes:
        """The bytes of `body`."""
        if self.body is None:
            return b""
        return (self.body if isinstance(self.body, str) else json.dumps(self.body, default=reveal)).encode()

    def error_for(self, refusal: Refusal, status: str, text: str, secrets: tuple[str, ...]) -> TrioExtremeError:
        """Return the error for a refusal. `status` and `text` are the server's own."""
        if refusal is Refusal.NOT_FOUND and self.if_missing is not None:
            return self.if_missing
        if refusal is Refusal.EXISTS and self.if_exists is not None:
            return self.if_exists
        if refusal is Refusal.REPLAYING:
            return NotReady(f"{self.action}: another replay of the group is still running; try again later")
        members = self.body if isinstance(self.body, Mapping) else {}
        # A server may repeat passwords. The longest first, because one secret may contain another.
        passwords = [value.value for value in members.values() if isinstance(value, Secret)]
        for secret in sorted(filter(None, (*secrets, *passwords)), key=len, reverse=True):
            text = text.replace(secret, "…").replace(json.dumps(secret)[1:-1], "…")
        text = " ".join("".join(character if character.isprintable() else " " for character in text).split())
        shown = f": {text if len(text) <= _SHOWN else text[:_SHOWN] + '…'}" if text else ""
        kinds: dict[Refusal, type[TrioExtremeError]] = {
            Refusal.INVALID: BadRequest,
            Refusal.NOT_READY: NotReady,
            Refusal.TIMED_OUT: OutcomeUnknown if self.changes else OperationTimedOut,
            Refusal.UNANSWERED: OutcomeUnknown if self.changes else NotReady,
        }
        return kinds.get(refusal, ServerError)(f"{self.action}: the server answers {status}{shown}")


def not_leader(action: str, endpoint: tuple[str, int] | None) -> NotMaster:
    where = f", which is at {endpoint[0]}:{endpoint[1]}: connect there" if endpoint else ""
    return NotMaster(f"{action}: only the cluster's leader does this{where}", endpoint)


def escape(argument: str, name: str) -> str:
    """Return a name as it must be in a path: escaped twice, because all servers decode it twice.

    `a%20b`, escaped once, would reach `a b`. The `$` of `$current` and of system streams stays as it is.
    """
    utf8_size(argument, name)
    if name in UNADDRESSABLE:
        refuse(argument, "a name that can be used in a URL path", name)
    return quote(quote(name, safe="$"), safe="$")


def about_user(
    doing: str, login: str, method: str, page: str = "", body: Mapping[str, object] | None = None
) -> AdminRequest:
    target = f"/users/{escape('login', login)}{page}"
    return AdminRequest(f"{doing} user {login!r}", method, target, body, names=(login,), if_missing=UserNotFound(login))


@clears_locals
def check_password(argument: str, login: str, password: Password) -> None:
    """Refuse a password that does not fit the protocol, because nobody could log in with it. Servers accept it here."""
    utf8_size(argument, reveal(password))
    Credentials(login, reveal(password))


def user_profile(full_name: str, groups: Iterable[str]) -> dict[str, object]:
    if isinstance(groups, str) or not isinstance(groups, Iterable):
        refuse("groups", "a collection of names, such as ('staff',)", groups)
    utf8_size("full_name", full_name)
    names = list(groups)
    if any(utf8_size("groups", name) == 0 and not isinstance(name, UnnamedGroup) for name in names):
        raise InvalidArgument("groups must not contain ''")
    return {"fullName": full_name, "groups": names}


def about_projection(doing: str, name: str, method: str, page: str = "", query: str | None = None) -> AdminRequest:
    target = f"/projection/{escape('name', name)}{page}"
    action = f"{doing} projection {name!r}"
    return AdminRequest(action, method, target, query, names=(name,), if_missing=ProjectionNotFound(name))


def about_group(doing: str, stream: str, group: str, method: str, page: str) -> AdminRequest:
    target = f"/subscriptions/{escape('stream', stream)}/{escape('group', group)}{page}"
    action = f"{doing} group {group!r} of stream {stream!r}"
    return AdminRequest(action, method, target, names=(stream, group), if_missing=GroupNotFound(stream, group))
