import pytest
from hypothesis import given, strategies as st

from tests.embedded.raw_client import ADMIN, Server, append, new_events, new_id, pack, read_event, read_log
from trio_extreme.embedded.service import Startup
from trio_extreme.model.values import Credentials
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command
from trio_extreme.wire.framing import AUTHENTICATED, NO_CORRELATION, encode_credentials, encode_frame

WRONG = Credentials("admin", "wrong")
BAD_REQUEST, NOT_AUTHENTICATED = Command.BAD_REQUEST, Command.NOT_AUTHENTICATED


@pytest.fixture
def caller(server):
    return server.caller


@pytest.mark.parametrize("command", ["HEARTBEAT_RESPONSE", "BAD_REQUEST", "WRITE_EVENTS_COMPLETED", "IDENTIFY_CLIENT"])
def test_replies_and_invalid_identifications_are_ignored(caller, command):
    caller.send(pack(Command[command], b"\xff"))
    assert not caller.replies
    assert not caller.hung_up


def test_a_bad_request_names_the_command(caller):
    assert caller.ask(0x77).message == b"Could not unwrap network package for command 119.\n"
    text = caller.ask(Command.WRITE_EVENTS, b"\xff").message.decode()
    assert text.startswith("Could not unwrap network package for command WriteEvents.\n")


def test_a_request_with_an_empty_correlation_id_is_refused(caller):
    caller.send(pack(Command.WRITE_EVENTS, append("people", new_events(1)), None, NO_CORRELATION))
    reply = caller.replies.popleft()
    assert (reply.command, reply.correlation) == (BAD_REQUEST, NO_CORRELATION)
    assert not caller.hung_up


def test_a_trusted_write_ends_the_connection(caller):
    frame = bytearray(pack(Command.WRITE_EVENTS, append("people", new_events(1))))
    frame[5] |= 0x02
    caller.send(bytes(frame))
    assert caller.replies.popleft().command == BAD_REQUEST
    assert caller.hung_up


@pytest.mark.parametrize("command", [Command.PING, Command.READ_EVENT, 0x77])
def test_wrong_credentials_are_refused_before_anything_else(caller, command):
    reply = caller.ask(command, read_event("people", 0), WRONG)
    assert reply[::2] == (NOT_AUTHENTICATED, b"Not Authenticated")
    assert caller.ask(Command.PING, b"x").command == Command.PONG
    assert caller.ask(Command.HEARTBEAT_REQUEST, b"", WRONG).command == Command.HEARTBEAT_RESPONSE


def test_a_failed_authenticate_applies_to_later_frames_without_credentials(caller):
    assert caller.ask(Command.AUTHENTICATE, b"", ADMIN).command == Command.AUTHENTICATED
    # One without credentials changes nothing.
    assert caller.ask(Command.AUTHENTICATE, b"", None)[::2] == (NOT_AUTHENTICATED, b"No user credentials provided.")
    assert caller.ask(Command.READ_ALL_EVENTS_FORWARD, read_log()).message.result == 0
    assert caller.ask(Command.AUTHENTICATE, b"", WRONG)[::2] == (NOT_AUTHENTICATED, b"Unauthorized")
    assert caller.ask(Command.PING, b"x").command == NOT_AUTHENTICATED
    assert caller.ask(Command.PING, b"x", ADMIN).command == Command.PONG
    assert caller.ask(Command.HEARTBEAT_REQUEST).command == Command.HEARTBEAT_RESPONSE
    assert caller.ask(Command.AUTHENTICATE, b"", ADMIN).command == Command.AUTHENTICATED
    assert caller.ask(Command.PING, b"x").command == Command.PONG


def test_an_empty_password_before_an_empty_payload_is_a_bad_frame(caller):
    credentials = Credentials("admin", "")
    assert caller.ask(Command.PING, b"x", credentials).command == NOT_AUTHENTICATED
    reply = caller.ask(Command.PING, b"", credentials)
    assert (reply.command, reply.correlation) == (BAD_REQUEST, NO_CORRELATION)
    assert caller.hung_up


def test_credentials_that_are_cut_short_are_a_bad_frame(caller):
    frame = bytearray(encode_frame(Command.PING, new_id(), encode_credentials(ADMIN)[:-1]))
    frame[5] = AUTHENTICATED
    caller.send(bytes(frame))
    reply = caller.replies.popleft()
    assert (reply.command, reply.correlation) == (BAD_REQUEST, NO_CORRELATION)
    assert caller.hung_up


def test_a_version_from_2_up_is_accepted_and_then_every_request_fails(caller):
    identify = schema.IdentifyClient(version=2, connection_name="")
    assert caller.ask(Command.IDENTIFY_CLIENT, identify).command == Command.CLIENT_IDENTIFIED
    assert caller.ask(Command.PING).command == BAD_REQUEST
    assert caller.ask(Command.HEARTBEAT_REQUEST).command == Command.HEARTBEAT_RESPONSE


def test_a_starting_node_refuses_an_unknown_command_with_credentials():
    server = Server("22.10")
    server.service.startup = Startup(lambda: 0, silent=1, refusing=1, groupless=1)
    assert server.caller.ask(0x77, b"", ADMIN).command == Command.NOT_HANDLED


def fail(*_):
    raise RuntimeError


@pytest.mark.parametrize("command", [Command.READ_EVENT, Command.IDENTIFY_CLIENT, Command.AUTHENTICATE])
def test_a_bug_is_a_bad_request_and_a_line_in_the_log(server, monkeypatch, caplog, command):
    monkeypatch.setattr(server.store, "last_number", fail)
    monkeypatch.setattr("trio_extreme.embedded.service._identify_client", fail)
    monkeypatch.setattr(server.service, "_authenticate", fail)
    correlation = new_id()
    server.caller.send(pack(command, read_event("secret-stream", 0), ADMIN, correlation))
    reply = server.caller.replies.popleft()
    assert (reply.command, reply.correlation) == (BAD_REQUEST, correlation)
    assert b"\nthe embedded node failed: RuntimeError" in reply.message
    assert not server.caller.hung_up
    (record,) = caplog.records
    assert (record.name, record.levelname) == ("trio_extreme.embedded", "ERROR")
    assert "raise RuntimeError" in caplog.text
    assert "secret" not in caplog.text
    assert ADMIN.password not in caplog.text
    # Anonymous, because a login would use the broken store.
    assert server.caller.ask(Command.PING, b"echo").message == b"echo"


COMMANDS = st.sampled_from([*Command, 0x77])


@given(st.lists(st.tuples(COMMANDS, st.integers(0, 3), st.binary(max_size=40))))
def test_random_frames_raise_nothing(frames):
    caller = Server().caller
    for command, flags, payload in frames:
        frame = bytearray(encode_frame(command, new_id(), payload))
        frame[5] = flags
        caller.send(bytes(frame))
