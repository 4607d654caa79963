"""Stored accounts, and edge cases of the pages for users."""

import json
import re
from base64 import b64decode

import pytest
import trio

from tests.conformance.recorded import VERSIONS as VERSIONS_RECORDED, load
from tests.embedded.raw_client import ADMIN, Server, append, new_event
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


class UserServer(Server):
    """A server with the pages for users."""

    def __post_init__(self):
        super().__post_init__()
        self.web = Web(self.service)
        UserPages(self.service, self.web)

    def request(self, method, target, body=None, credentials=ADMIN):
        """Return the status and the decoded body."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = ("content-length", str(len(data))), ("content-type", "application/json")
        response = self.web.answer(
            Request(method, target, (*headers, basic(credentials.login, credentials.password)), data)
        )
        return response.status, json.loads(response.body or "null")

    def command(self, login, command, body=None, credentials=ADMIN):
        return self.request("POST", f"/users/{login}/command/{command}", body, credentials)

    def accepts(self, login, password):
        reply = self.ask_as_new_client(Command.PING, b"echo", Credentials(login, password))
        return reply.command == Command.PONG


@pytest.fixture
def server():
    server = UserServer()
    assert server.request("POST", "/users/", JANE)[0] == 201
    return server


def test_users_given_to_open_node_can_be_changed_and_deleted():
    server = UserServer()
    server.users["john"] = User("secret", ("staff",))
    assert server.command("john", "disable")[0] == 200
    assert not server.accepts("john", "secret")
    assert server.command("john", "enable")[0] == 200
    assert server.accepts("john", "secret")
    assert server.request("DELETE", "/users/john")[0] == 200
    assert not server.accepts("john", "secret")
    assert [user["loginName"] for user in server.request("GET", "/users/")[1]["data"]] == ["admin", "ops"]
    assert server.command("admin", "reset-password", {"newPassword": "x"})[0] == 200
    assert (server.accepts("admin", "changeit"), server.accepts("admin", "x")) == (False, True)
    assert server.request("GET", "/users/ops", credentials=Credentials("admin", "x"))[1]["data"]["groups"] == [
        OPERATORS
    ]


def test_account_changes_are_stored_as_on_real_servers(server):
    store = server.store
    server.command("jane", "disable")
    server.command("jane", "enable")
    assert [record.type for record in store.records("$user-jane")] == ["$UserCreated", "$UserUpdated", "$UserUpdated"]
    data = [json.loads(record.event.data) for record in store.records("$user-jane")]
    assert ["disabled" in one for one in data] == [False, True, False]
    # Enabling a user does not invalidate cached passwords.
    (notice,) = store.records("$users-password-notifications")
    assert (notice.type, json.loads(notice.event.data)) == ("$PasswordChanged", {"loginName": "jane"})
    assert store.metadata("$users-password-notifications").max_age == 3600


def test_no_password_is_in_the_log(server):
    server.command("jane", "reset-password", {"newPassword": "another-secret"})
    server.command("ops", "disable")
    log = b"".join(record.field for record in server.store.storage.forward(LogPosition(0, 0), 1000))
    assert b"jane" in log
    assert not [word for word in (b"secret", b"changeit") if word in log]
    assert "secret" not in repr(server.service.accounts.find("jane"))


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
def test_an_invalid_stored_account_cannot_log_in(server, data):
    """Admins may write into these streams as they like."""
    server.write("$user-jane", [new_event(data=data)])
    assert not server.accepts("jane", "secret")
    assert server.request("GET", "/users/jane")[0] == 404
    assert server.request("GET", "/users/")[0] == 200


def recorded_users(version):
    """Yield the user events that a real server wrote on its first start."""
    for answer in load(version, "read_all").answers:
        for indexed in (answer.message or {}).get("events", ()):
            if "$user" in indexed["event"]["event_stream_id"]:
                yield indexed["event"]


@pytest.mark.parametrize("version", VERSIONS_RECORDED)
def test_accounts_copied_from_a_real_server_can_log_in(version):
    server = UserServer(version)
    server.users.clear()
    server.users["writer"] = User("x", ("$admins",))
    for event in recorded_users(version):
        new = new_event(event["event_type"], b64decode(event["data"]), is_json=event.get("data_content_type") == 1)
        server.ask(Command.WRITE_EVENTS, append(event["event_stream_id"], [new]), Credentials("writer", "x"))
    assert (server.accepts("admin", "changeit"), server.accepts("ops", "changeit")) == (True, True)
    assert not server.accepts("admin", "wrong")
    _, answer = server.request("GET", "/users/")
    assert [(user["loginName"], user["fullName"], user["groups"]) for user in answer["data"]] == [
        ("admin", "Event Store Administrator", ["$admins"]),
        ("ops", "Event Store Operations", ["$ops"]),
        ("writer", "", ["$admins"]),
    ]


@pytest.mark.parametrize("version", VERSIONS_RECORDED)
def test_an_account_is_written_as_a_real_server_wrote_it(version):
    server = UserServer(version)
    server.users.clear()
    server.service.accounts.create("admin", "Event Store Administrator", ("$admins",), "changeit")

    def shapes(stream, data):
        # Salt and hash are random.
        return stream, re.sub(rb'"(salt|hash)": "[^"]+"', b"", data)

    recorded = {
        shapes(event["event_stream_id"], b64decode(event["data"]).replace(b"\r\n", b"\n"))
        for event in recorded_users(version)
        if "ops" not in event["event_stream_id"] and b64decode(event["data"]) != b"ops"
    }
    records = server.store.storage.forward(LogPosition(0, 0), 10)
    assert {shapes(record.stream, record.event.data) for record in records} == {
        shape for shape in recorded if not shape[0].startswith("$$$users")
    }


@pytest.mark.parametrize("stream", ["$user-john", "$users", "$users-password-notifications"])
def test_a_change_fails_if_one_of_its_streams_is_hard_deleted(server, stream):
    server.store.delete(stream, -2, hard=True)
    if stream == "$users-password-notifications":
        status, answer = server.command("jane", "disable")
    else:
        status, answer = server.request("POST", "/users/", JANE | {"loginName": "john"})
    assert (status, answer["error"]) == (500, "Error")


def test_account_changes_are_pushed_to_subscribers(server):
    server.ask(Command.SUBSCRIBE_TO_STREAM, b"\x0a\x0a$user-jane\x10\x00")
    server.command("jane", "disable")
    assert [reply.message.event.event.event_type for reply in server.caller.replies] == ["$UserUpdated"]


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

    async def accepted_passwords(users=None):
        async with open_node(port=None, path=path, users=users, run_sync=run_inline) as node:
            accounts = node._service.accounts
            accounts.create("jane", "", ("staff",), "secret")
            admin = accounts.find("admin")
            if not admin.has_password("new"):
                accounts.set_password(admin, "new")
            await node._committer.wait_durable()
            node.faults.restart()
            return [accounts.find("admin").has_password(word) for word in ("new", "changeit")]

    assert await accepted_passwords() == [True, False]
    # Stored accounts override `users`.
    assert await accepted_passwords({"admin": User("changeit"), "jane": User("x")}) == [True, False]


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
def test_an_invalid_body_is_refused(server, body):
    assert server.request("POST", "/users/", body) == (500, None)


def test_an_initial_user_is_always_stored_with_a_random_salt(server):
    server.command("ops", "disable")
    created, updated = (json.loads(record.event.data)["salt"] for record in server.store.records("$user-ops"))
    assert updated == created
    assert any(b64decode(updated))
