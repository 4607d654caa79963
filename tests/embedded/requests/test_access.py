"""Access rights for every kind of request and user, with and without ACLs."""

import json
from typing import NamedTuple

import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from tests.embedded.groups.competing import CONNECT, connect
from tests.embedded.raw_client import (
    ADMIN,
    OPS,
    Server,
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
from trio_extreme.embedded.versions import FILTERING, VERSIONS
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

JANE = Credentials("jane", "secret")
USERS = {"anonymous": None, "ops": OPS, "jane": JANE, "admin": ADMIN}
RIGHTS = ("$r", "$w", "$d", "$mr", "$mw")
FORWARD, BACKWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD


class Kind(NamedTuple):
    """A kind of request, and the right that it needs on `stream`."""

    command: Command
    right: str
    message: Message
    stream: str = "guarded"


KINDS = [
    Kind(Command.WRITE_EVENTS, "$w", append("guarded", new_events(1))),
    Kind(Command.WRITE_EVENTS, "$w", append("guarded", [])),
    Kind(Command.DELETE_STREAM, "$d", delete("guarded")),
    Kind(Command.DELETE_STREAM, "$d", delete("guarded", hard=True)),
    Kind(Command.TRANSACTION_START, "$w", begin("guarded")),
    Kind(Command.READ_EVENT, "$r", read_event("guarded", 0)),
    Kind(FORWARD, "$r", read_stream("guarded")),
    Kind(BACKWARD, "$r", read_stream("guarded", -1)),
    Kind(Command.SUBSCRIBE_TO_STREAM, "$r", subscribe("guarded")),
    Kind(CONNECT, "$r", connect(stream="guarded")),
    Kind(Command.READ_EVENT, "$mr", read_event("$$guarded", -1)),
    Kind(FORWARD, "$mr", read_stream("$$guarded")),
    Kind(Command.SUBSCRIBE_TO_STREAM, "$mr", subscribe("$$guarded")),
    Kind(Command.WRITE_EVENTS, "$mw", append("$$guarded", [new_event("$metadata")])),
    Kind(Command.READ_ALL_EVENTS_FORWARD, "$r", read_log(), "$all"),
    Kind(Command.READ_ALL_EVENTS_BACKWARD, "$r", read_log((-1, -1)), "$all"),
    Kind(Command.SUBSCRIBE_TO_STREAM, "$r", subscribe(""), "$all"),
    Kind(Command.FILTERED_READ_ALL_EVENTS_FORWARD, "$r", read_filtered(choose("g")), "$all"),
    Kind(Command.FILTERED_READ_ALL_EVENTS_BACKWARD, "$r", read_filtered(choose("g"), (-1, -1)), "$all"),
    Kind(Command.FILTERED_SUBSCRIBE_TO_STREAM, "$r", subscribe_filtered(choose("g")), "$all"),
    Kind(Command.FILTERED_SUBSCRIBE_TO_STREAM, "$r", subscribe_filtered(choose("g"), stream="guarded")),
]

each_kind = pytest.mark.parametrize("kind", KINDS, ids=lambda kind: f"{kind.command.name}-{kind.right}-{kind.stream}")
each_version = pytest.mark.parametrize("version", ["4.1.1", "23.10"])


def only(right):
    """Return an ACL that grants only this right."""
    return {other: "staff" if other == right else [] for other in RIGHTS}


def set_acls(server, acls, **defaults):
    """Set the ACLs of streams, and the default ones for `user` and `system` streams."""
    for stream, acl in acls.items():
        server.set_metadata(stream, json.dumps({"$acl": acl}).encode())
    if defaults:
        data = json.dumps({f"${name}StreamAcl": acl for name, acl in defaults.items()})
        server.write("$settings", [new_event("$settings", data.encode())])


def open_server(version="4.1.1", acls=None, **defaults):
    server = Server(version)
    server.users["jane"] = User("secret", ("staff",))
    server.write("guarded", new_events(2))
    set_acls(server, acls or {}, **defaults)
    return server


def allowed_users(command, message, acls=None, version=None, **defaults):
    """Try a request as each user. Each gets a new server, because a delete would affect the next."""
    version = version or ("20.10" if command in FILTERING else "4.1.1")
    replies = {name: open_server(version, acls, **defaults).ask(command, message, user) for name, user in USERS.items()}
    return [name for name, reply in replies.items() if "AccessDenied" not in MessageToDict(reply).values()]


def test_the_rights_for_every_request_are_tested():
    # See test_transactions.py, and the tests of groups.
    elsewhere = {Command.TRANSACTION_WRITE, Command.TRANSACTION_COMMIT}
    elsewhere |= {Command[f"{verb}_PERSISTENT_SUBSCRIPTION"] for verb in ("CREATE", "UPDATE", "DELETE")}
    assert Server("20.10").service.requests - elsewhere == {kind.command for kind in KINDS}


@each_kind
def test_the_acl_of_a_stream_grants_a_right_to_a_group_or_everybody(kind):
    assert allowed_users(kind.command, kind.message, {kind.stream: only(kind.right)}) == ["jane", "admin"]
    acls = {kind.stream: {kind.right: ["nobody", "$all"]}}
    assert allowed_users(kind.command, kind.message, acls, user=only(""), system=only("")) == [*USERS]


@each_kind
def test_a_right_missing_from_the_acl_falls_back_to_the_settings(kind):
    acls = {kind.stream: {right: "$admins" for right in RIGHTS if right != kind.right}}
    user, system = (only(""), only(kind.right)) if kind.stream == "$all" else (only(kind.right), only(""))
    assert allowed_users(kind.command, kind.message, acls, user=user, system=system) == ["jane", "admin"]


@each_kind
def test_by_default_streams_are_open_and_the_log_is_for_admins(kind):
    expected = {"admin"} if kind.stream == "$all" else set(USERS)
    assert set(allowed_users(kind.command, kind.message)) == expected
    assert set(allowed_users(kind.command, kind.message, version="23.10")) == expected - {"anonymous"}


@pytest.mark.parametrize("stream", ["$settings", "$streams", "$ce-guarded", "$projections-$master", "$user-john"])
@each_version
def test_system_streams_are_for_admins(stream, version):
    assert allowed_users(FORWARD, read_stream(stream), version=version) == ["admin"]
    assert allowed_users(Command.WRITE_EVENTS, append(stream, new_events(1)), version=version) == ["admin"]
    assert allowed_users(Command.READ_EVENT, read_event(f"$${stream}", -1), version=version) == ["admin"]


@each_version
def test_nobody_may_change_all_or_delete_a_metastream(version):
    server = open_server(version, {"$all": dict.fromkeys(RIGHTS, "$all")})
    replies = server.write("$all", new_events(1)), server.delete("$all"), server.delete("$$guarded")
    assert {reply.result for reply in replies} == {schema.OperationResult.AccessDenied}


@each_version
@pytest.mark.parametrize("stream", ["guarded", ""])
def test_rights_are_checked_only_when_a_subscription_starts(stream, version):
    server = open_server(version, {"$all": {"$r": "staff"}})
    caller = server.subscribe(stream, credentials=JANE)
    set_acls(server, {stream or "$all": only("")}, user=only(""), system=only(""))
    caller.replies.clear()
    server.write("guarded", new_events(1))
    assert len(caller.pushed()) == 1
    assert caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe(stream), JANE).message.reason == DropReason.AccessDenied


def test_hard_deleted_settings_no_longer_apply():
    server = open_server(user=only(""))
    assert server.read("guarded", credentials=JANE).result == StreamResult.AccessDenied
    server.delete("$settings", hard=True)
    assert server.read("guarded", credentials=JANE).result == StreamResult.Success


@pytest.mark.parametrize(("is_json", "result"), [(True, StreamResult.AccessDenied), (False, StreamResult.Success)])
def test_metadata_of_any_event_type_applies_if_it_is_marked_as_json(is_json, result):
    server = open_server()
    server.write("$$guarded", [new_event("other", b'{"$acl":{"$r":[]}}', is_json=is_json)])
    assert server.read("guarded", credentials=JANE).result == result


def test_valid_settings_apply_even_if_not_marked_as_json():
    server = open_server()
    server.write("$settings", [new_event("other", b'{"$userStreamAcl":{"$r":[]}}', is_json=False)])
    assert server.read("guarded", credentials=JANE).result == StreamResult.AccessDenied
    server.write("$settings", [new_event("$settings", b'{"$userStreamAcl":{"$r":null}}')])
    assert server.read("guarded", credentials=JANE).result == StreamResult.Success


@pytest.mark.parametrize(("version", "refused"), [(name, index < 3) for index, name in enumerate(VERSIONS)])
def test_a_link_to_a_forbidden_stream_denies_the_page_up_to_5_0(version, *, refused):
    server = open_server(version, {"guarded": {"$r": "$ops"}, "$all": {"$r": "$all"}})
    caller = server.subscribe("links", links=True, credentials=JANE)
    server.write("links", [new_event(), link("1@guarded"), new_event()])
    # Subscriptions never check the target.
    assert caller.pushed()[1].event.event_stream_id == "guarded"

    def results(*, links):
        return [
            server.read("links", links=links, credentials=JANE).result,
            server.ask(BACKWARD, read_stream("links", -1, links=links), JANE).result,
            server.ask(Command.READ_EVENT, read_event("links", 1, links=links), JANE).result,
            server.ask(Command.READ_ALL_EVENTS_FORWARD, read_log(links=links), JANE).result,
        ]

    denied = [StreamResult.AccessDenied, StreamResult.AccessDenied, EventResult.AccessDenied, LogResult.AccessDenied]
    assert results(links=True) == (denied if refused else [0, 0, 0, 0])
    assert results(links=False) == [0, 0, 0, 0]
    # A page without the link is allowed.
    assert server.read("links", 2, links=True, credentials=JANE).result == StreamResult.Success


@pytest.mark.parametrize("stream", ["$$$$guarded", "$$$$$$guarded", "$$$$$all", pytest.param("$" * 20_001, id="long")])
@pytest.mark.parametrize(("version", "is_open"), [(name, index >= 3) for index, name in enumerate(VERSIONS)])
def test_nested_metastreams_count_as_system_streams_from_20_10_on(stream, version, is_open):
    acls = {owner: dict.fromkeys(RIGHTS, "$all") for owner in ("guarded", "$all")}
    for command, message, users in (
        (FORWARD, read_stream(stream), ["jane", "admin"]),
        (Command.WRITE_EVENTS, append(stream, []), ["admin"]),
        (Command.DELETE_STREAM, delete(stream), []),
    ):
        assert allowed_users(command, message, acls, version, system={"$mr": "jane"}) == (users if is_open else [])
