"""Requests to a server's web interface, and what the answers mean (docs/protocol.md, 5).

Answers are untrusted: every value is checked, and errors show only the beginning of a server's text, without secrets.
"""

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from math import inf, isfinite
from typing import Any, Generic, TypeVar
from urllib.parse import quote, urlencode, urlsplit

from trio_extreme.errors import (
    BadRequest,
    GroupNotFound,
    InvalidArgument,
    NotMaster,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    ProjectionNotFound,
    ProjectionsNotRunning,
    ProtocolError,
    ServerError,
    TrioExtremeError,
    UserExists,
    UserNotFound,
    refuse,
)
from trio_extreme.model.admin import ProjectionDetails, UserDetails
from trio_extreme.model.groups import ConsumerStrategy, GroupConsumer, GroupDetails, GroupSummary, PersistentSettings
from trio_extreme.model.values import END, MAX_NUMBER, Credentials, utf8_size

V = TypeVar("V")

_SHOWN = 200
"""How many characters of a server's text an error shows."""
_MAX_DIGITS = 19
_MISSING, _TIMED_OUT, _CONFLICT = 404, 408, 409
_ERRORS: dict[int, type[TrioExtremeError]] = {400: BadRequest, 415: BadRequest, 503: NotReady}


@dataclass(frozen=True)
class AdminRequest(Generic[V]):
    """A request to the web interface."""

    #: For errors: "listing users".
    action: str
    method: str
    #: The escaped path with its query.
    target: str
    #: Returns the value in the JSON of an answer. Changes have no value.
    parse: Callable[[Any], V]
    #: The JSON to send.
    body: Mapping[str, object] | None = field(default=None, repr=False)
    #: Errors for statuses that have a special meaning here.
    refusals: Mapping[int, ServerError] = field(default_factory=dict)

    @property
    def changes(self) -> bool:
        """True if it changes something. If no answer comes, the change may have been made."""
        return self.method != "GET"

    def read(self, status: int, body: bytes, secrets: tuple[str, ...] = ()) -> V:
        """Return the value of an answer. Raises an error for a refusal; the caller handles 401 and 403."""
        if is_success(status):
            return self.parse(None if self.changes else _parse_json(self.action, body))
        if status in self.refusals:
            raise self.refusals[status]
        text = body.decode("utf-8", "replace")
        # A server may repeat passwords. The longest first, because one secret may contain another.
        passwords = [str(value) for name, value in (self.body or {}).items() if "password" in name.lower()]
        for secret in sorted(filter(None, (*secrets, *passwords)), key=len, reverse=True):
            text = text.replace(secret, "…").replace(json.dumps(secret)[1:-1], "…")
        text = " ".join("".join(character if character.isprintable() else " " for character in text).split())
        shown = f": {text if len(text) <= _SHOWN else text[:_SHOWN] + '…'}" if text else ""
        message = f"{self.action}: the server answers {status}{shown}"
        if status == _TIMED_OUT:
            raise OutcomeUnknown(message) if self.changes else OperationTimedOut(message)
        raise _ERRORS.get(status, ServerError)(message)

    def redirected(self, location: str) -> NotMaster:
        """The error for a redirect, with which a node answers what only its master (leader) does."""
        try:
            url = urlsplit(location)
            endpoint = (url.hostname, url.port) if url.hostname and url.port else None
        except ValueError:
            endpoint = None
        where = f", which is at {endpoint[0]}:{endpoint[1]}: connect there" if endpoint else ""
        return NotMaster(f"{self.action}: only the cluster's master (leader) does this{where}", endpoint)


def is_success(status: int) -> bool:
    """True if a status means success."""
    return 200 <= status < 300  # noqa: PLR2004 - as HTTP has it


# --- JSON


def _parse_json(action: str, body: bytes) -> Any:
    """Parse an answer; None if it is empty."""
    try:
        return json.loads(body.decode("utf-8-sig")) if body.strip() else None
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"{action}: the server's answer is not valid JSON") from error


def _member(document: Any, name: str, kind: type[V] | tuple[type[V], ...], default: V | None = None) -> V:
    """Return a member of an object. Raises `ProtocolError` if it has another type, or is missing without a default."""
    is_object = isinstance(document, dict)
    value = document.get(name) if is_object else None
    if is_object and value is None and default is not None:
        return default
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise _invalid(name)
    return value


def _items(document: Any, name: str, default: list[Any] | None = None) -> list[Any]:
    return _member(document, name, list, default)


def _invalid(name: str) -> ProtocolError:
    return ProtocolError(f"{name} is missing or invalid in the server's answer")


# --- names and texts


def _check_text(argument: str, value: str) -> str:
    """Accept a text that UTF-8 can encode."""
    utf8_size(argument, value)
    return value


def _escape(argument: str, value: str) -> str:
    """Return a name as it must be in a path: escaped twice, because all servers decode it twice.

    `a%20b`, escaped once, would reach `a b`. The `$` of `$current` and of system streams stays as it is.
    """
    name = _check_text(argument, value)
    if name in ("", ".", ".."):
        refuse(argument, "a name that can be in a path", name)
    return quote(quote(name, safe="$"), safe="$")


def _nothing(_: Any) -> None:
    """Return None: a change has no value."""


# --- users


def list_users() -> AdminRequest[list[UserDetails]]:
    """List all users."""
    return AdminRequest("listing users", "GET", "/users/", lambda told: [_user(one) for one in _items(told, "data")])


def get_user(login: str) -> AdminRequest[UserDetails]:
    """Look up a user."""
    target = f"/users/{_escape('login', login)}"
    refusals = {_MISSING: UserNotFound(login)}
    return AdminRequest(
        f"looking up user {login!r}", "GET", target, lambda told: _user(_member(told, "data", dict)), refusals=refusals
    )


def create_user(login: str, password: str, full_name: str, groups: Iterable[str]) -> AdminRequest[None]:
    """Create a user."""
    _escape("login", login)
    _check_password("password", login, password)
    body = {"loginName": login, **_profile(full_name, groups), "password": password}
    refusals = {_CONFLICT: UserExists(login)}
    return AdminRequest(f"creating user {login!r}", "POST", "/users/", _nothing, body, refusals)


def update_user(login: str, full_name: str, groups: Iterable[str]) -> AdminRequest[None]:
    """Replace a user's full name and groups."""
    return _change_user("changing", login, "", _profile(full_name, groups), method="PUT")


def delete_user(login: str) -> AdminRequest[None]:
    """Delete a user."""
    return _change_user("deleting", login, "", method="DELETE")


def enable_user(login: str) -> AdminRequest[None]:
    """Allow a disabled user to log in."""
    return _change_user("enabling", login, "/command/enable")


def disable_user(login: str) -> AdminRequest[None]:
    """Prevent a user from logging in."""
    return _change_user("disabling", login, "/command/disable")


def reset_password(login: str, password: str) -> AdminRequest[None]:
    """Set a user's password without the current one."""
    _check_password("password", login, password)
    return _change_user("resetting the password of", login, "/command/reset-password", {"newPassword": password})


def change_password(login: str, current: str, new: str) -> AdminRequest[None]:
    """Set a user's password with the current one."""
    _check_password("current", login, current)
    _check_password("new", login, new)
    body = {"currentPassword": current, "newPassword": new}
    return _change_user("changing the password of", login, "/command/change-password", body)


def _change_user(
    doing: str, login: str, page: str, body: Mapping[str, object] | None = None, *, method: str = "POST"
) -> AdminRequest[None]:
    target = f"/users/{_escape('login', login)}{page}"
    return AdminRequest(f"{doing} user {login!r}", method, target, _nothing, body, {_MISSING: UserNotFound(login)})


def _check_password(argument: str, login: str, password: str) -> None:
    """Refuse a password that does not fit the protocol, because nobody could log in with it. Servers accept it here."""
    _check_text(argument, password)
    Credentials(login, password)


def _profile(full_name: str, groups: Iterable[str]) -> dict[str, object]:
    if isinstance(groups, str) or not isinstance(groups, Iterable):
        refuse("groups", "several names, like ('staff',)", groups)
    names = [_check_text("groups", group) for group in groups]
    if "" in names:
        raise InvalidArgument("groups must not contain ''")
    return {"fullName": _check_text("full_name", full_name), "groups": names}


def _user(told: Any) -> UserDetails:
    groups = _items(told, "groups", [])
    if not all(isinstance(group, str) for group in groups):
        raise _invalid("groups")
    return UserDetails(
        _member(told, "loginName", str),
        _member(told, "fullName", str, ""),
        tuple(groups),
        _member(told, "disabled", bool, default=False),
    )


# --- projections


def list_projections() -> AdminRequest[list[ProjectionDetails]]:
    """List all projections."""
    return AdminRequest(
        "listing projections",
        "GET",
        "/projections/any",
        lambda told: [_projection(one) for one in _items(told, "projections")],
        refusals={_MISSING: ProjectionsNotRunning()},
    )


def get_projection(name: str) -> AdminRequest[ProjectionDetails]:
    """Look up a projection."""
    return _about_projection("looking up", name, "GET", "", _projection)


def read_state(name: str, partition: str) -> AdminRequest[Any]:
    """Read the state of a projection."""
    query = "?" + urlencode({"partition": _check_text("partition", partition)}) if partition else ""
    return _about_projection("reading the state of", name, "GET", f"/state{query}", lambda told: told)


def command_projection(name: str, command: str) -> AdminRequest[None]:
    """Enable, disable or reset a projection."""
    doing = {"enable": "enabling", "disable": "disabling", "reset": "resetting"}[command]
    return _about_projection(doing, name, "POST", f"/command/{command}", _nothing)


def _about_projection(doing: str, name: str, method: str, page: str, parse: Callable[[Any], V]) -> AdminRequest[V]:
    target = f"/projection/{_escape('name', name)}{page}"
    refusals = {_MISSING: ProjectionNotFound(name)}
    return AdminRequest(f"{doing} projection {name!r}", method, target, parse, refusals=refusals)


def _projection(told: Any) -> ProjectionDetails:
    try:
        progress = float(_member(told, "progress", (int, float), 0))
    except OverflowError:
        progress = inf
    if not isfinite(progress):
        raise _invalid("progress")
    return ProjectionDetails(
        name=_member(told, "name", str),
        status=_member(told, "status", str, ""),
        reason=_member(told, "stateReason", str, ""),
        mode=_member(told, "mode", str, ""),
        position=_member(told, "position", str, ""),
        progress=progress,
        version=_member(told, "version", int, 0),
        processed=_member(told, "eventsProcessedAfterRestart", int, 0),
    )


# --- groups


def list_groups(stream: str | None) -> AdminRequest[list[GroupSummary]]:
    """List all groups, or those of one stream. The servers' page for one stream is missing if it has no group."""
    wanted = None if stream is None else _check_text("stream", stream)

    def parse(told: Any) -> list[GroupSummary]:
        groups = [_summary(one) for one in _items({"groups": told}, "groups")]
        return [group for group in groups if wanted is None or group.stream == wanted]

    return AdminRequest("listing groups", "GET", "/subscriptions", parse)


def get_group(stream: str, group: str) -> AdminRequest[GroupDetails]:
    """Look up a group."""
    return AdminRequest(
        f"looking up group {group!r} of stream {stream!r}",
        "GET",
        f"{_group_path(stream, group)}/info",
        _group,
        refusals={_MISSING: GroupNotFound(stream, group)},
    )


@dataclass(frozen=True)
class ReplayParked(AdminRequest[None]):
    """Deliver the parked events of a group again. Some servers must not get this: see `Admin.replay_parked`."""

    #: Whether only a part of the events is wanted, which servers before 20.10 ignore.
    is_partial: bool = False
    #: The page of the group, and the page of the stream with its parked events.
    group_page: str = ""
    parked_page: str = ""


def replay_parked(stream: str, group: str, stop_at: int | None) -> ReplayParked:
    """Deliver the parked events of a group again, all or only those before `stop_at`."""
    if stop_at is not None and (
        isinstance(stop_at, bool) or not isinstance(stop_at, int) or not 0 <= stop_at < MAX_NUMBER
    ):
        refuse("stop_at", "the number of a parked event, from 0 up", stop_at)
    path = _group_path(stream, group)
    return ReplayParked(
        f"replaying the parked events of group {group!r} of stream {stream!r}",
        "POST",
        f"{path}/replayParked" + ("" if stop_at is None else f"?stopAt={stop_at}"),
        _nothing,
        refusals={_MISSING: GroupNotFound(stream, group)},
        is_partial=stop_at is not None,
        group_page=f"{path}/info",
        parked_page=f"/streams/{_escape('group', f'$persistentsubscription-{stream}::{group}-parked')}",
    )


def read_version(status: int, body: bytes) -> tuple[int, int] | None:
    """Return a server's version, such as (20, 10), from its page `/info`. None if it does not say."""
    if not is_success(status):
        return None
    version = _member(_parse_json("asking for the server's version", body), "esVersion", str, "")
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return match and (int(match[1]), int(match[2]))


def _group_path(stream: str, group: str) -> str:
    return f"/subscriptions/{_escape('stream', stream)}/{_escape('group', group)}"


def _summary(told: Any) -> GroupSummary:
    connections = told.get("connections") if isinstance(told, dict) else None
    count = len(connections) if isinstance(connections, list) else _member(told, "connectionCount", int, 0)
    return GroupSummary(
        stream=_member(told, "eventStreamId", str),
        group=_member(told, "groupName", str),
        status=_member(told, "status", str, ""),
        consumers=count,
        in_flight=_member(told, "totalInFlightMessages", int, 0),
        processed=_member(told, "totalItemsProcessed", int, 0),
        checkpoint=_event_number(told, "lastCheckpointedEventPosition", "lastProcessedEventNumber"),
        last_known=_event_number(told, "lastKnownEventPosition", "lastKnownEventNumber"),
    )


def _event_number(told: Any, name: str, old_name: str) -> int | None:
    """Return an event number. Newer servers send a text, and 0 under the old name if there is no number."""
    if name in told:
        text = _member(told, name, str, "")
        return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS else None
    number = _member(told, old_name, int, -1)
    return None if number < 0 else number


def _group(told: Any) -> GroupDetails:
    return GroupDetails(
        summary=_summary(told),
        settings=_settings(_member(told, "config", dict, {})),
        connections=tuple(_consumer(one) for one in _items(told, "connections", [])),
        # `liveBufferCount` counts the last events that came live, although most of them have been handled.
        waiting=_member(told, "readBufferCount", int, 0),
        retrying=_member(told, "retryBufferCount", int, 0),
        parked=_member(told, "parkedMessageCount", int) if "parkedMessageCount" in told else None,
    )


def _consumer(told: Any) -> GroupConsumer:
    return GroupConsumer(
        address=_member(told, "from", str, ""),
        username=_member(told, "username", str, ""),
        name=_member(told, "connectionName", str, ""),
        processed=_member(told, "totalItemsProcessed", int, 0),
        in_flight=_member(told, "inFlightMessages", int, 0),
        available=_member(told, "availableSlots", int, 0),
    )


def _settings(told: Any) -> PersistentSettings | None:
    start = _member(told, "startFrom", int, 0)
    try:
        # The times were checked by whoever created the group.
        with warnings.catch_warnings(action="ignore"):
            return PersistentSettings(
                resolve_link_tos=_member(told, "resolveLinktos", bool, default=False),
                start_from=END if start == -1 else start,
                message_timeout=_member(told, "messageTimeoutMilliseconds", int, 0) / 1000,
                record_statistics=_member(told, "extraStatistics", bool, default=False),
                live_buffer_size=_member(told, "liveBufferSize", int, 0),
                read_batch_size=_member(told, "readBatchSize", int, 0),
                buffer_size=_member(told, "bufferSize", int, 0),
                max_retry_count=_member(told, "maxRetryCount", int, 0),
                checkpoint_after_time=_member(told, "checkPointAfterMilliseconds", int, 0) / 1000,
                checkpoint_min_count=_member(told, "minCheckPointCount", int, 0),
                checkpoint_max_count=_member(told, "maxCheckPointCount", int, 0),
                subscriber_max_count=_member(told, "maxSubscriberCount", int, 0),
                named_consumer_strategy=ConsumerStrategy(_member(told, "namedConsumerStrategy", str, "")),
            )
    except (InvalidArgument, ValueError, OverflowError):
        return None
