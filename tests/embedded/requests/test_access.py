"""Access rights for every kind of request and user, with and without ACLs."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from tests.embedded.groups.competing import CONNECT, connect
from tests.embedded.talk import (
    ADMIN,
    Desk,
    append,
    begin,
    choose,
    delete,
    link,
    new_event,
    new_events,
    read_event,
    read_filtered,
    read_log,
    read_stream,
    subscribe,
    subscribe_filtered,
)
from trio_extreme.embedded.requests.acl import User
from trio_extreme.embedded.requests.reading import LogResult
from trio_extreme.embedded.requests.subscriptions import DropReason
from trio_extreme.embedded.storage.reading import EventResult, StreamResult
from trio_extreme.embedded.versions import VERSIONS
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

JANE, OPS = Credentials("jane", "secret"), Credentials("ops", "changeit")
EVERYBODY = {"anonymous": None, "ops": OPS, "jane": JANE, "admin": ADMIN}
RIGHTS = ("$r", "$w", "$d", "$mr", "$mw")
FORWARD, BACKWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD
SUBSCRIBING = (
    Command.SUBSCRIBE_TO_STREAM,
    Command.FILTERED_SUBSCRIBE_TO_STREAM,
    Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION,
)
Written = schema.OperationResult


@dataclass(frozen=True)
class Kind:
    """A kind of request, and the right that it needs on `stream`."""

    command: Command
    right: str
    message: Callable[[], Message]
    stream: str = "guarded"
    #: A version that supports the request.
    since: str = "4.1.1"

    def __str__(self):
        return f"{self.command.name}-{self.right}-{self.stream}"

    def is_refused(self, reply):
        if self.command in SUBSCRIBING:
            return reply.command == Command.SUBSCRIPTION_DROPPED and reply.message.reason == DropReason.AccessDenied
        return MessageToDict(reply.message).get("result") == "AccessDenied"


KINDS = [
    Kind(Command.WRITE_EVENTS, "$w", lambda: append("guarded", new_events(1))),
    Kind(Command.WRITE_EVENTS, "$w", lambda: append("guarded", [])),
    Kind(Command.DELETE_STREAM, "$d", lambda: delete("guarded")),
    Kind(Command.DELETE_STREAM, "$d", lambda: delete("guarded", hard=True)),
    Kind(Command.TRANSACTION_START, "$w", lambda: begin("guarded")),
    Kind(Command.READ_EVENT, "$r", lambda: read_event("guarded", 0)),
    Kind(FORWARD, "$r", lambda: read_stream("guarded")),
    Kind(BACKWARD, "$r", lambda: read_stream("guarded", -1)),
    Kind(Command.SUBSCRIBE_TO_STREAM, "$r", lambda: subscribe("guarded")),
    Kind(CONNECT, "$r", lambda: connect(stream="guarded")),
    Kind(Command.READ_EVENT, "$mr", lambda: read_event("$$guarded", -1)),
    Kind(FORWARD, "$mr", lambda: read_stream("$$guarded")),
    Kind(Command.SUBSCRIBE_TO_STREAM, "$mr", lambda: subscribe("$$guarded")),
    Kind(Command.WRITE_EVENTS, "$mw", lambda: append("$$guarded", [metadata(only("$mw"))])),
    Kind(Command.READ_ALL_EVENTS_FORWARD, "$r", read_log, "$all"),
    Kind(Command.READ_ALL_EVENTS_BACKWARD, "$r", lambda: read_log((-1, -1)), "$all"),
    Kind(Command.SUBSCRIBE_TO_STREAM, "$r", lambda: subscribe(""), "$all"),
    Kind(Command.FILTERED_READ_ALL_EVENTS_FORWARD, "$r", lambda: read_filtered(choose("g")), "$all", "20.10"),
    Kind(
        Command.FILTERED_READ_ALL_EVENTS_BACKWARD, "$r", lambda: read_filtered(choose("g"), (-1, -1)), "$all", "20.10"
    ),
    Kind(Command.FILTERED_SUBSCRIBE_TO_STREAM, "$r", lambda: subscribe_filtered(choose("g")), "$all", "20.10"),
    Kind(
        Command.FILTERED_SUBSCRIBE_TO_STREAM,
        "$r",
        lambda: subscribe_filtered(choose("g"), stream="guarded"),
        since="20.10",
    ),
]
ELSEWHERE = {
    Command.TRANSACTION_WRITE: "tests/embedded/requests/test_transactions.py",
    Command.TRANSACTION_COMMIT: "tests/embedded/requests/test_transactions.py",
    Command.CREATE_PERSISTENT_SUBSCRIPTION: "tests/embedded/groups/test_requests.py",
    Command.UPDATE_PERSISTENT_SUBSCRIPTION: "tests/embedded/groups/test_requests.py",
    Command.DELETE_PERSISTENT_SUBSCRIPTION: "tests/embedded/groups/test_requests.py",
}
"""Requests that are refused elsewhere, and the tests that show it."""

each_kind = pytest.mark.parametrize("kind", KINDS, ids=str)
each_version = pytest.mark.parametrize("version", ["4.1.1", "23.10"])


def metadata(acl):
    return new_event("$metadata", json.dumps({"$acl": acl}).encode())


def settings(**acls):
    return new_event("$settings", json.dumps({f"${name}Acl": acl for name, acl in acls.items()}).encode())


def only(right, roles="staff"):
    """Return an ACL that grants only this right."""
    return {other: roles if other == right else [] for other in RIGHTS}


def open_desk(version="4.1.1"):
    desk = Desk(version)
    desk.users["jane"] = User("secret", ("staff",))
    desk.write("guarded", new_events(2))
    return desk


def who_may(kind, desk):
    """Return the allowed users. Each gets a new `Desk`, because a delete would affect the next."""
    found = []
    for name, credentials in EVERYBODY.items():
        reply = desk().hear(kind.command, kind.message(), credentials)
        if not kind.is_refused(reply):
            found.append(name)
    return found


def test_every_request_is_here():
    asked = {kind.command for kind in KINDS}
    assert open_desk("20.10").service.requests == asked | ELSEWHERE.keys()
    assert asked.isdisjoint(ELSEWHERE)


@each_kind
def test_the_acl_of_a_stream_decides(kind):
    def desk():
        opened = open_desk(kind.since)
        opened.write(f"$${kind.stream}", [metadata(only(kind.right))])
        return opened

    assert who_may(kind, desk) == ["jane", "admin"]


@each_kind
def test_a_stream_that_does_not_say(kind):
    """Each missing right falls back to `$settings`."""

    def desk():
        opened = open_desk(kind.since)
        acl, other = only(kind.right), only("")
        log = kind.stream == "$all"
        acls = {"systemStream": acl, "userStream": other} if log else {"userStream": acl, "systemStream": other}
        opened.write("$settings", [settings(**acls)])
        opened.write(f"$${kind.stream}", [metadata({right: "$admins" for right in RIGHTS if right != kind.right})])
        return opened

    assert who_may(kind, desk) == ["jane", "admin"]


@each_kind
def test_where_nobody_says_anything(kind):
    everybody = ["admin"] if kind.stream == "$all" else [*EVERYBODY]
    assert who_may(kind, lambda: open_desk(kind.since)) == everybody
    # From 23.6 on, anonymous users have no rights.
    assert who_may(kind, lambda: open_desk("23.10")) == [name for name in everybody if name != "anonymous"]


@each_kind
def test_everybody_is_also_who_has_no_name(kind):
    def desk():
        opened = open_desk(kind.since)
        opened.write("$settings", [settings(userStream=only(""), systemStream=only(""))])
        opened.write(f"$${kind.stream}", [metadata({kind.right: ["nobody", "$all"]})])
        return opened

    assert who_may(kind, desk) == [*EVERYBODY]


@pytest.mark.parametrize("stream", ["$settings", "$streams", "$ce-guarded", "$projections-$master", "$user-john"])
@each_version
def test_system_streams_are_of_admins(stream, version):
    desk = open_desk(version)
    desk.write(stream, new_events(1))
    for name, credentials in EVERYBODY.items():
        read = desk.ask(FORWARD, read_stream(stream), credentials).result != StreamResult.AccessDenied
        written = desk.ask(Command.WRITE_EVENTS, append(stream, new_events(1)), credentials).result
        asked_for = desk.ask(Command.READ_EVENT, read_event(f"$${stream}", -1), credentials).result
        assert [read, written != Written.AccessDenied, asked_for != EventResult.AccessDenied] == 3 * [name == "admin"]


@each_version
def test_the_log_is_committed_by_nobody(version):
    desk = open_desk(version)
    desk.write("$$$all", [metadata(dict.fromkeys(RIGHTS, "$all"))])
    assert desk.write("$all", new_events(1)).result == Written.AccessDenied
    assert desk.ask(Command.DELETE_STREAM, delete("$all")).result == Written.AccessDenied
    assert desk.ask(Command.DELETE_STREAM, delete("$$guarded")).result == Written.AccessDenied


@each_version
@pytest.mark.parametrize("stream", ["guarded", ""])
def test_a_subscription_outlives_the_right_to_it(stream, version):
    """Servers up to 23.10 check rights only when a subscription starts."""
    desk = open_desk(version)
    if not stream:
        desk.write("$$$all", [metadata({"$r": "staff"})])
    caller = desk.new_caller()
    assert caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe(stream), JANE).command == Command.SUBSCRIPTION_CONFIRMATION
    desk.write(f"$${stream or '$all'}", [metadata(only(""))])
    desk.write("$settings", [settings(userStream=only(""), systemStream=only(""))])
    caller.replies.clear()
    desk.write("guarded", new_events(1))
    assert [reply.command for reply in caller.replies] == [Command.STREAM_EVENT_APPEARED]
    caller.replies.clear()
    refused = caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe(stream), JANE)
    assert refused.message.reason == DropReason.AccessDenied


def test_default_rights_that_are_gone():
    desk = open_desk()
    desk.write("$settings", [settings(userStream=only(""))])
    assert desk.ask(FORWARD, read_stream("guarded"), JANE).result == StreamResult.AccessDenied
    desk.ask(Command.DELETE_STREAM, delete("$settings", hard=True))
    assert desk.ask(FORWARD, read_stream("guarded"), JANE).result == StreamResult.Success


@pytest.mark.parametrize(
    ("event", "obeyed"),
    [
        (new_event("$metadata", b'{"$acl":{"$r":[]}}'), True),
        # Any event type, a byte order mark and invalid UTF-8 are accepted.
        (new_event("other", b'\xef\xbb\xbf{"$acl":{"$r":[]},"a":"\xe9"}'), True),
        (new_event("$metadata", b'{"$acl":{"$r":[]}}', is_json=False), False),
        (new_event("$metadata", b'{"$acl":{"$r":[]}'), False),
        (new_event("$metadata", b'{"$acl":{"$r":[]},"$maxCount":null}'), False),
        (new_event("$metadata", b'{"$acl":{"$r":[],"$x":"a"}}'), False),
        (new_event("$metadata", b'{"$acl":{"$r":[],"$w":null}}'), False),
        (new_event("$metadata", b'{"$acl":{"$r":[]},"$cacheControl":"1"}'), False),
        (new_event("$metadata", b'{"$acl":{"$r":[]},"$tmp":1}'), False),
    ],
    ids=lambda value: repr(value.data)[:60] if isinstance(value, schema.NewEvent) else "",
)
def test_metadata_that_is_obeyed_and_metadata_that_is_none(event, *, obeyed):
    desk = open_desk()
    desk.write("$$guarded", [event])
    result = desk.ask(FORWARD, read_stream("guarded"), JANE).result
    assert result == (StreamResult.AccessDenied if obeyed else StreamResult.Success)


def test_default_rights_are_obeyed_whatever_their_event_is_marked_as():
    desk = open_desk()
    desk.write("$settings", [new_event("other", b'{"$userStreamAcl":{"$r":[]}}', is_json=False)])
    assert desk.ask(FORWARD, read_stream("guarded"), JANE).result == StreamResult.AccessDenied
    desk.write("$settings", [new_event("$settings", b'{"$userStreamAcl":{"$r":null}}')])
    assert desk.ask(FORWARD, read_stream("guarded"), JANE).result == StreamResult.Success


@pytest.mark.parametrize(("version", "refused"), [(name, place < 3) for place, name in enumerate(VERSIONS)])
def test_a_link_to_what_may_not_be_read(version, *, refused):
    """Servers up to 5.0 deny the whole page if links are resolved. Later ones do not check."""
    desk = open_desk(version)
    desk.write("$$guarded", [metadata({"$r": "$ops"})])
    desk.write("links", [new_event(), link("1@guarded"), new_event()])
    desk.write("$$$all", [metadata({"$r": "$all"})])

    def results(*, links):
        return [
            desk.ask(FORWARD, read_stream("links", links=links), JANE).result,
            desk.ask(BACKWARD, read_stream("links", -1, links=links), JANE).result,
            desk.ask(Command.READ_EVENT, read_event("links", 1, links=links), JANE).result,
            desk.ask(Command.READ_ALL_EVENTS_FORWARD, read_log(links=links), JANE).result,
        ]

    denied = [
        StreamResult.AccessDenied,
        StreamResult.AccessDenied,
        EventResult.AccessDenied,
        LogResult.AccessDenied,
    ]
    assert results(links=True) == (denied if refused else [0, 0, 0, 0])
    assert results(links=False) == [0, 0, 0, 0]
    # A page without the link is allowed.
    assert desk.ask(FORWARD, read_stream("links", 2, links=True), JANE).result == StreamResult.Success


@each_version
def test_what_a_link_leads_to_is_pushed_to_whom_may_not_read_it(version):
    desk = open_desk(version)
    desk.write("$$guarded", [metadata({"$r": "$ops"})])
    caller = desk.new_caller()
    caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("links", links=True), JANE)
    desk.write("links", [link("1@guarded")])
    (pushed,) = caller.replies
    assert pushed.message.event.event.event_stream_id == "guarded"


@pytest.mark.parametrize("stream", ["$$$$guarded", "$$$$$$guarded", "$$$$$all", pytest.param("$" * 20_001, id="long")])
@pytest.mark.parametrize(
    ("version", "readers", "writers"), [("4.1.1", [], []), ("20.10", ["jane", "admin"], ["admin"])]
)
def test_nested_metastreams_are_forbidden_or_count_as_system_streams(stream, version, readers, writers):
    def desk():
        opened = open_desk(version)
        opened.write("$settings", [settings(systemStream={"$mr": "jane"})])
        for owner in ("guarded", "$all"):
            opened.write(f"$${owner}", [metadata(dict.fromkeys(RIGHTS, "$all"))])
        return opened

    assert who_may(Kind(FORWARD, "$mr", lambda: read_stream(stream)), desk) == readers
    assert who_may(Kind(Command.WRITE_EVENTS, "$mw", lambda: append(stream, [])), desk) == writers
    assert who_may(Kind(Command.DELETE_STREAM, "$d", lambda: delete(stream)), desk) == []
