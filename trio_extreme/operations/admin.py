"""Requests to a server's web interface, and what the answers mean (docs/protocol.md, 5).

Answers are untrusted: every value is checked, and errors show only the beginning of a server's text, without secrets.
"""

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf, isfinite
from typing import Any, TypeVar
from urllib.parse import quote, urlsplit

from trio_extreme.errors import (
    BadRequest,
    GroupNotFound,
    InvalidArgument,
    NotMaster,
    NotReady,
    OperationTimedOut,
    OutcomeUnknown,
    ProjectionNotFound,
    ProtocolError,
    ServerError,
    TrioExtremeError,
    UserNotFound,
    refuse,
)
from trio_extreme.model.admin import ProjectionDetails, UserDetails
from trio_extreme.model.groups import ConsumerStrategy, GroupConsumer, GroupDetails, GroupSummary, PersistentSettings
from trio_extreme.model.values import END, START, Credentials, Place, Position, utf8_size

V = TypeVar("V")

ALL = "$all"

_SHOWN = 200
"""How many characters of a server's text an error shows."""
_MAX_DIGITS = 19
_SUCCESS = range(200, 300)
_TIMED_OUT, _FAILED = 408, 500
_LOST_BY_PROXY = (502, 504)
_READY = ("master", "leader", "slave", "follower", "clone", "readonlyreplica")
_ERRORS: dict[int, type[TrioExtremeError]] = {400: BadRequest, 415: BadRequest, 503: NotReady}


@dataclass(frozen=True)
class AdminRequest:
    """A request to the web interface."""

    #: For errors: "listing users".
    action: str
    method: str
    #: The escaped path with its query.
    target: str
    #: The JSON or the text to send.
    body: Mapping[str, object] | str | None = field(default=None, repr=False)
    #: Errors for statuses that have a special meaning here.
    refusals: Mapping[int, ServerError] = field(default_factory=dict)

    @property
    def changes(self) -> bool:
        """True if it changes something. If no answer comes, the change may have been made."""
        return self.method != "GET"

    @property
    def encoded_body(self) -> bytes:
        """The bytes of `body`."""
        if self.body is None:
            return b""
        return (self.body if isinstance(self.body, str) else json.dumps(self.body)).encode()

    def read(self, status: int, body: bytes, secrets: tuple[str, ...] = ()) -> Any:
        """Return the JSON of an answer, or None for a change. Raises for a refusal; the caller handles 401 and 403."""
        if status in _SUCCESS:
            return None if self.changes else parse_json(self.action, body)
        raise self.refusal(status, body.decode("utf-8", "replace"), secrets, str(status))

    def refusal(self, status: int, text: str, secrets: tuple[str, ...], shown_status: str) -> TrioExtremeError:
        """Return the error for an HTTP status with the server's text."""
        if status in self.refusals:
            return self.refusals[status]
        members = self.body if isinstance(self.body, Mapping) else {}
        # A server may repeat passwords. The longest first, because one secret may contain another.
        passwords = [str(value) for name, value in members.items() if "password" in name.lower()]
        for secret in sorted(filter(None, (*secrets, *passwords)), key=len, reverse=True):
            text = text.replace(secret, "…").replace(json.dumps(secret)[1:-1], "…")
        text = " ".join("".join(character if character.isprintable() else " " for character in text).split())
        shown = f": {text if len(text) <= _SHOWN else text[:_SHOWN] + '…'}" if text else ""
        message = f"{self.action}: the server answers {shown_status}{shown}"
        if status == _TIMED_OUT:
            return OutcomeUnknown(message) if self.changes else OperationTimedOut(message)
        if status in _LOST_BY_PROXY:
            return OutcomeUnknown(message) if self.changes else NotReady(message)
        return _ERRORS.get(status, ServerError)(message)


def redirected(action: str, location: str) -> NotMaster:
    """Return the error for a redirect, with which a node answers what only its master (leader) does."""
    try:
        url = urlsplit(location)
        endpoint = (url.hostname, url.port) if url.hostname and url.port else None
    except ValueError:
        endpoint = None
    return not_leader(action, endpoint)


def not_leader(action: str, endpoint: tuple[str, int] | None) -> NotMaster:
    where = f", which is at {endpoint[0]}:{endpoint[1]}: connect there" if endpoint else ""
    return NotMaster(f"{action}: only the cluster's master (leader) does this{where}", endpoint)


def escape(argument: str, name: str) -> str:
    """Return a name as it must be in a path: escaped twice, because all servers decode it twice.

    `a%20b`, escaped once, would reach `a b`. The `$` of `$current` and of system streams stays as it is.
    """
    utf8_size(argument, name)
    if name in ("", ".", ".."):
        refuse(argument, "a name that can be in a path", name)
    return quote(quote(name, safe="$"), safe="$")


# --- JSON


def parse_json(action: str, body: bytes) -> Any:
    """Parse an answer; None if it is empty."""
    try:
        return json.loads(body.decode("utf-8-sig")) if body.strip() else None
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"{action}: the server's answer is not valid JSON") from error


def member(document: Any, name: str, kind: type[V] | tuple[type[V], ...], default: V | None = None) -> V:
    """Return a member of an object. Raises `ProtocolError` if it has another type, or is missing without a default."""
    is_object = isinstance(document, dict)
    value = document.get(name) if is_object else None
    if is_object and value is None and default is not None:
        return default
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise _invalid(name)
    return value


def items(document: Any, name: str, default: list[Any] | None = None) -> list[Any]:
    return member(document, name, list, default)


def _invalid(name: str) -> ProtocolError:
    return ProtocolError(f"{name} is missing or invalid in the server's answer")


# --- users


def about_user(
    doing: str, login: str, method: str, page: str = "", body: Mapping[str, object] | None = None
) -> AdminRequest:
    target = f"/users/{escape('login', login)}{page}"
    return AdminRequest(f"{doing} user {login!r}", method, target, body, {404: UserNotFound(login)})


def check_password(argument: str, login: str, password: str) -> None:
    """Refuse a password that does not fit the protocol, because nobody could log in with it. Servers accept it here."""
    utf8_size(argument, password)
    Credentials(login, password)


def user_profile(full_name: str, groups: Iterable[str]) -> dict[str, object]:
    if isinstance(groups, str) or not isinstance(groups, Iterable):
        refuse("groups", "several names, like ('staff',)", groups)
    utf8_size("full_name", full_name)
    names = list(groups)
    if any(utf8_size("groups", name) == 0 for name in names):
        raise InvalidArgument("groups must not contain ''")
    return {"fullName": full_name, "groups": names}


def read_user(document: Any) -> UserDetails:
    groups = items(document, "groups", [])
    if not all(isinstance(group, str) for group in groups):
        raise _invalid("groups")
    return UserDetails(
        member(document, "loginName", str),
        member(document, "fullName", str, ""),
        tuple(groups),
        member(document, "disabled", bool, default=False),
    )


# --- projections


def about_projection(doing: str, name: str, method: str, page: str = "", query: str | None = None) -> AdminRequest:
    target = f"/projection/{escape('name', name)}{page}"
    return AdminRequest(f"{doing} projection {name!r}", method, target, query, {404: ProjectionNotFound(name)})


def read_projection(document: Any) -> ProjectionDetails:
    try:
        progress = float(member(document, "progress", (int, float), 0))
    except OverflowError:
        progress = inf
    if not isfinite(progress):
        raise _invalid("progress")
    return ProjectionDetails(
        name=member(document, "name", str),
        status=member(document, "status", str, ""),
        reason=member(document, "stateReason", str, ""),
        mode=member(document, "mode", str, ""),
        position=member(document, "position", str, ""),
        progress=progress,
        version=member(document, "version", int, 0),
        processed=member(document, "eventsProcessedAfterRestart", int, 0),
    )


# --- groups


def about_group(doing: str, stream: str, group: str, method: str, page: str) -> AdminRequest:
    target = f"/subscriptions/{escape('stream', stream)}/{escape('group', group)}{page}"
    action = f"{doing} group {group!r} of stream {stream!r}"
    return AdminRequest(action, method, target, refusals={404: GroupNotFound(stream, group)})


def read_version(status: int, body: bytes) -> tuple[int, int] | None:
    """Return a server's version, such as (20, 10), from its page `/info`. None if it does not say."""
    if status not in _SUCCESS:
        return None
    version = member(parse_json("asking for the server's version", body), "esVersion", str, "")
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    return match and (int(match[1]), int(match[2]))


def is_ready(status: int, body: bytes) -> bool:
    """Return whether a node's page `/info` says that it serves requests. A node that hides the page may do so."""
    if status not in _SUCCESS:
        return status < _FAILED
    return member(parse_json("asking for the node's state", body), "state", str, "").lower() in _READY


def read_summary(document: Any) -> GroupSummary:
    connections = document.get("connections") if isinstance(document, dict) else None
    count = len(connections) if isinstance(connections, list) else member(document, "connectionCount", int, 0)
    return GroupSummary(
        stream=member(document, "eventStreamId", str),
        group=member(document, "groupName", str),
        status=member(document, "status", str, ""),
        consumers=count,
        in_flight=member(document, "totalInFlightMessages", int, 0),
        processed=member(document, "totalItemsProcessed", int, 0),
        checkpoint=_read_place(document, "lastCheckpointedEventPosition", "lastProcessedEventNumber"),
        last_known=_read_place(document, "lastKnownEventPosition", "lastKnownEventNumber"),
    )


def _read_place(document: Any, name: str, old_name: str) -> int | Position | None:
    """Return an event number, or a position in `$all`. Newer servers send a text, and 0 under the old name for none."""
    if name not in document:
        number = member(document, old_name, int, -1)
        return None if number < 0 else number
    text = member(document, name, str, "")
    if member(document, "eventStreamId", str) == ALL:
        with suppress(InvalidArgument):
            return Position.parse(text)
    return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS else None


def read_group(document: Any) -> GroupDetails:
    return GroupDetails(
        summary=read_summary(document),
        settings=_read_settings(member(document, "config", dict, {})),
        connections=tuple(_read_consumer(one) for one in items(document, "connections", [])),
        # `liveBufferCount` counts the last events that came live, although most of them have been handled.
        waiting=member(document, "readBufferCount", int, 0),
        retrying=member(document, "retryBufferCount", int, 0),
        parked=member(document, "parkedMessageCount", int) if "parkedMessageCount" in document else None,
    )


def _read_consumer(document: Any) -> GroupConsumer:
    return GroupConsumer(
        address=member(document, "from", str, ""),
        username=member(document, "username", str, ""),
        name=member(document, "connectionName", str, ""),
        processed=member(document, "totalItemsProcessed", int, 0),
        in_flight=member(document, "inFlightMessages", int, 0),
        available=member(document, "availableSlots", int, 0),
    )


def _read_start(document: Any) -> int | Place | Position:
    """Return `start_from`. Newer servers send a text, which is a position for a group on `$all`."""
    text = member(document, "startPosition", str, "") or str(member(document, "startFrom", int, 0))
    if text in ("-1", "C:-1/P:-1"):
        return END
    if text == "C:0/P:0":
        return START
    return Position.parse(text) if text.startswith("C:") else int(text)


def _read_settings(document: Any) -> PersistentSettings | None:
    try:
        # A warning about milliseconds makes no sense for times that the server reports.
        with warnings.catch_warnings(action="ignore"):
            return PersistentSettings(
                resolve_link_tos=member(document, "resolveLinktos", bool, default=False),
                start_from=_read_start(document),
                message_timeout=member(document, "messageTimeoutMilliseconds", int, 0) / 1000,
                record_statistics=member(document, "extraStatistics", bool, default=False),
                live_buffer_size=member(document, "liveBufferSize", int, 0),
                read_batch_size=member(document, "readBatchSize", int, 0),
                buffer_size=member(document, "bufferSize", int, 0),
                max_retry_count=member(document, "maxRetryCount", int, 0),
                checkpoint_after_time=member(document, "checkPointAfterMilliseconds", int, 0) / 1000,
                checkpoint_min_count=member(document, "minCheckPointCount", int, 0),
                checkpoint_max_count=member(document, "maxCheckPointCount", int, 0),
                subscriber_max_count=member(document, "maxSubscriberCount", int, 0),
                named_consumer_strategy=ConsumerStrategy(member(document, "namedConsumerStrategy", str, "")),
            )
    except (InvalidArgument, ValueError, OverflowError):
        return None
