import pytest

from tests.embedded.talk import ADMIN, Desk, append, begin, delete, new_event, new_events, subscribe
from trio_extreme.embedded.requests.writing import MAX_EVENT_SIZE
from trio_extreme.wire.commands import Command
from trio_extreme.wire.schema import OperationResult


@pytest.fixture
def desk():
    return Desk()


LARGE = bytes(MAX_EVENT_SIZE - 2)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (Command.WRITE_EVENTS, append("", new_events(1))),
        (Command.WRITE_EVENTS, append("people", new_events(1), -3)),
        (Command.WRITE_EVENTS, append("people", new_events(1), -5)),
        (Command.WRITE_EVENTS, append("people", [new_event(""), new_event()])),
        (Command.WRITE_EVENTS, append("people", [new_event(id=bytes(16))])),
        (Command.WRITE_EVENTS, append("people", [new_event(id=b"x" * 15)])),
        (Command.WRITE_EVENTS, append("people", [new_event("t", LARGE + b"x")])),
        (Command.WRITE_EVENTS, append("people", [new_event("t", LARGE, metadata=b"x")])),
        (Command.DELETE_STREAM, delete("")),
        (Command.DELETE_STREAM, delete("people", -3)),
        (Command.DELETE_STREAM, delete("people", -4)),
    ],
    ids=range(11),
)
def test_impossible_arguments_are_a_bad_request(desk, command, message):
    reply = desk.caller.ask(command, message, ADMIN)
    assert reply.command == Command.BAD_REQUEST
    assert not desk.caller.hung_up
    assert desk.store.last_number("people") == -1


def test_the_largest_event_is_committed(desk):
    assert desk.write("people", [new_event("t", LARGE)]).result == OperationResult.Success


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "22.10", "23.10"])
@pytest.mark.parametrize(
    ("command", "message"),
    [(Command.WRITE_EVENTS, append("$$", new_events(1))), (Command.TRANSACTION_START, begin("$$"))],
)
def test_a_write_that_would_crash_a_server_is_refused_and_logged(version, command, message, caplog):
    desk = Desk(version)
    end = desk.store.log.end
    assert desk.caller.ask(command, message, ADMIN).command == Command.BAD_REQUEST
    assert desk.store.log.end == end
    assert "ends the process of servers 4.1.1 to 22.10" in caplog.text


def test_a_refused_append_pushes_nothing(desk):
    desk.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
    desk.write("people", new_events(1), 7)
    assert not desk.caller.replies
