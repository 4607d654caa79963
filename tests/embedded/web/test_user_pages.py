"""Stored accounts, and edge cases of the pages for users."""

import json
import re
from base64 import b64decode

import pytest
import trio

from tests.conformance.recorded import VERSIONS as VERSIONS_RECORDED, load
from tests.embedded.talk import ADMIN, Desk, append, new_event
from tests.embedded.web.visiting import basic
from trio_extreme.embedded import open_node, run_inline
from trio_extreme.embedded.requests.acl import OPERATORS, User
from trio_extreme.embedded.storage.records import LogPosition
from trio_extreme.embedded.web.http import Web
from trio_extreme.embedded.web.user_pages import UserPages
from trio_extreme.model.values import Credentials
from trio_extreme.net.http import Request
from trio_extreme.wire.commands import Command

JANE = {"loginName": "jane", "fullName": "Jane Doe", "groups": ["staff"], "password": "secret"}


class Office:
    """A desk that has these pages."""

    def __init__(self, version="4.1.1", desk=None):
        self.desk = desk or Desk(version)
        self.web = Web(self.desk.service)
        UserPages(self.desk.service, self.web)

    def ask(self, method, target, body=None, who=ADMIN, headers=()):
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        login = () if who is None else (basic(who.login, who.password),)
        length = ("content-length", str(len(data)))
        kind = () if body is None or headers else (("content-type", "application/json"),)
        return self.web.answer(Request(method, target, (("host", "here:2113"), length, *login, *kind, *headers), data))

    def told(self, method, target, body=None, who=ADMIN):
        """Return the status and the body without its internal message number."""
        response = self.ask(method, target, body, who)
        document = json.loads(response.body) if response.body.startswith(b"{") else response.body.decode()
        if isinstance(document, dict):
            document.pop("msgTypeId")
            document.pop("label", None)
        return response.status, document

    def command(self, login, command, body=None, who=ADMIN):
        return self.told("POST", f"/users/{login}/command/{command}", body, who)

    def lets_in(self, login, password):
        reply = self.desk.hear(Command.PING, b"echo", Credentials(login, password))
        return reply.command == Command.PONG


@pytest.fixture
def office():
    office = Office()
    assert office.told("POST", "/users/", JANE)[0] == 201
    return office


def test_those_the_node_was_opened_with_are_like_others():
    desk = Desk()
    desk.users["john"] = User("secret", ("staff",))
    office = Office(desk=desk)
    assert office.command("john", "disable")[0] == 200
    assert not office.lets_in("john", "secret")
    assert office.command("john", "enable")[0] == 200
    assert office.lets_in("john", "secret")
    assert office.told("DELETE", "/users/john")[0] == 200
    assert not office.lets_in("john", "secret")
    assert [user["loginName"] for user in office.told("GET", "/users/")[1]["data"]] == ["admin", "ops"]
    assert office.command("admin", "reset-password", {"newPassword": "x"})[0] == 200
    assert (office.lets_in("admin", "changeit"), office.lets_in("admin", "x")) == (False, True)
    assert office.told("GET", "/users/ops", who=Credentials("admin", "x"))[1]["data"]["groups"] == [OPERATORS]


def test_accounts_are_in_streams_as_real_servers_have_them(office):
    store = office.desk.store
    office.command("jane", "disable")
    office.command("jane", "enable")
    assert [record.type for record in store.records("$user-jane")] == ["$UserCreated", "$UserUpdated", "$UserUpdated"]
    data = [json.loads(record.event.data) for record in store.records("$user-jane")]
    assert ["disabled" in one for one in data] == [False, True, False]
    # Enabling a user does not invalidate cached passwords.
    (notice,) = store.records("$users-password-notifications")
    assert (notice.type, json.loads(notice.event.data)) == ("$PasswordChanged", {"loginName": "jane"})
    assert store.metadata("$users-password-notifications").max_age == 3600


def test_no_password_is_in_the_log(office):
    office.command("jane", "reset-password", {"newPassword": "another-secret"})
    office.command("ops", "disable")
    log = b"".join(record.field for record in office.desk.store.storage.forward(LogPosition(0, 0), 1000))
    assert b"jane" in log
    assert not [word for word in (b"secret", b"changeit") if word in log]
    assert "secret" not in repr(office.desk.service.accounts.find("jane"))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b"{}",
        b'{"salt": 1, "hash": "eA=="}',
        b'{"salt": "eA==", "hash": "not base64"}',
        b'{"salt": "eA==", "hash": "eA==", "groups": 1}',
        b'{"salt": "eA==", "hash": "eA==", "fullName": "\\ud800"}',
        b"[" * 100_000,
    ],
    ids=lambda data: f"{len(data)}-{data[:40].decode()}",
)
def test_an_invalid_account_lets_nobody_in(office, data):
    """Admins may write into these streams as they like."""
    office.desk.write("$user-jane", [new_event(data=data)])
    assert not office.lets_in("jane", "secret")
    assert office.told("GET", "/users/jane")[0] == 404
    assert office.told("GET", "/users/")[0] == 200


def recorded_users(version):
    """Yield the user events that a real server wrote on its first start."""
    for answer in load(version, "read_all").answers:
        for indexed in (answer.message or {}).get("events", ()):
            if "$user" in indexed["event"]["event_stream_id"]:
                yield indexed["event"]


@pytest.mark.parametrize("version", VERSIONS_RECORDED)
def test_the_users_of_a_real_server_log_in_with_the_passwords_that_they_had_there(version):
    desk = Desk(version)
    desk.users.clear()
    office = Office(desk=desk)
    desk.users["writer"] = User("x", ("$admins",))
    for event in recorded_users(version):
        new = new_event(event["event_type"], b64decode(event["data"]), is_json=event.get("data_content_type") == 1)
        desk.ask(Command.WRITE_EVENTS, append(event["event_stream_id"], [new]), Credentials("writer", "x"))
    assert (office.lets_in("admin", "changeit"), office.lets_in("ops", "changeit")) == (True, True)
    assert not office.lets_in("admin", "wrong")
    _, told = office.told("GET", "/users/")
    assert [(user["loginName"], user["fullName"], user["groups"]) for user in told["data"]] == [
        ("admin", "Event Store Administrator", ["$admins"]),
        ("ops", "Event Store Operations", ["$ops"]),
        ("writer", "", ["$admins"]),
    ]


@pytest.mark.parametrize("version", VERSIONS_RECORDED)
def test_an_account_is_written_as_a_real_server_wrote_it(version):
    office = Office(version)
    office.desk.users.clear()
    office.desk.service.accounts.create("admin", "Event Store Administrator", ("$admins",), "changeit")

    def shapes(stream, data):
        # Salt and hash are random.
        return stream, re.sub(rb'"(salt|hash)": "[^"]+"', b"", data)

    recorded = {
        shapes(event["event_stream_id"], b64decode(event["data"]).replace(b"\r\n", b"\n"))
        for event in recorded_users(version)
        if "ops" not in event["event_stream_id"] and b64decode(event["data"]) != b"ops"
    }
    records = office.desk.store.storage.forward(LogPosition(0, 0), 10)
    assert {shapes(record.stream, record.event.data) for record in records} == {
        shape for shape in recorded if not shape[0].startswith("$$$users")
    }


@pytest.mark.parametrize("stream", ["$user-john", "$users", "$users-password-notifications"])
def test_a_stream_that_is_hard_deleted_takes_no_account(office, stream):
    office.desk.store.delete(stream, -2, hard=True)
    if stream == "$users-password-notifications":
        status, told = office.command("jane", "disable")
    else:
        status, told = office.told("POST", "/users/", JANE | {"loginName": "john"})
    assert (status, told["error"]) == (500, "Error")


def test_a_client_that_follows_the_stream_of_an_account_sees_it_change(office):
    office.desk.ask(Command.SUBSCRIBE_TO_STREAM, b"\x0a\x0a$user-jane\x10\x00")
    office.command("jane", "disable")
    assert [reply.message.event.event.event_type for reply in office.desk.caller.replies] == ["$UserUpdated"]


async def test_a_recreated_user_keeps_the_old_password_for_a_while(autojump_clock):
    async with open_node(port=None, version="23.10") as node:
        accounts = node._service.accounts

        def accepted():
            return [word for word in ("old", "new") if node._service.identify(Credentials("jane", word))]

        accounts.create("jane", "", (), "old")
        assert accepted() == ["old"]
        accounts.delete(accounts.find("jane"))
        accounts.create("jane", "", (), "new")
        assert accepted() == ["old"]
        await trio.sleep(1)
        assert accepted() == ["new"]


async def test_accounts_are_kept_in_a_file(tmp_path, autojump_clock):
    path = tmp_path / "node.db"

    async def office_of(users=None):
        async with open_node(port=None, path=path, users=users, run_sync=run_inline) as node:
            accounts = node._service.accounts
            accounts.create("jane", "", ("staff",), "secret")
            admin = accounts.find("admin")
            if admin is not None and not admin.has_password("new"):
                accounts.set_password(admin, "new")
            await node._committer.wait_durable()
            node.faults.restart()
            found = accounts.find("admin")
            return [found is not None and found.has_password(word) for word in ("new", "changeit")]

    assert await office_of() == [True, False]
    # Stored accounts override `users`.
    assert await office_of({"admin": User("changeit"), "jane": User("x")}) == [True, False]


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"x",
        b"[1]",
        b"[" * 100_000,
        {},
        {"loginName": "", "password": "x"},
        {"loginName": "x", "password": "\ud800"},
        {"loginName": "x" * 256, "password": "p"},
        {"loginName": "x", "password": "p", "groups": "staff"},
        {"loginName": "x", "password": "p", "groups": [[]]},
    ],
    ids=lambda value: str(value)[:40],
)
def test_bodies_that_say_nothing(office, body):
    assert office.ask("POST", "/users/", body).status == 500
