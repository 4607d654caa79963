import pytest

from tests.embedded.raw_client import (
    ADMIN,
    Server,
    append,
    begin,
    commit,
    delete,
    new_event,
    new_events,
    read_event,
    read_stream,
    write,
)
from trio_extreme.embedded.requests.writing import MAX_EVENT_SIZE
from trio_extreme.wire.commands import Command
from trio_extreme.wire.schema import OperationResult

LARGE = bytes(MAX_EVENT_SIZE - 2)
BAD_EVENTS = [new_event(""), new_event(id=bytes(16)), new_event(id=b"x" * 15)]
INVALID = {
    Command.WRITE_EVENTS: [
        append("", new_events(1)),
        *(append("people", new_events(1), expected) for expected in (-3, -5)),
        *(append("people", [event, new_event()]) for event in BAD_EVENTS),
    ],
    Command.DELETE_STREAM: [delete(""), delete("people", -3), delete("people", -4)],
    Command.TRANSACTION_START: [begin(""), begin("people", -3), begin("people", -4)],
    Command.TRANSACTION_WRITE: [write(-1, []), *(write(1, [event]) for event in BAD_EVENTS)],
    Command.TRANSACTION_COMMIT: [commit(-1)],
    # The last two are a truncated field, and a name that is no UTF-8.
    Command.READ_EVENT: [read_event("", 0), read_event("people", -2), b"\x0a\x05ab", b"\x0a\x02\xff\xfe"],
    Command.READ_STREAM_EVENTS_FORWARD: [read_stream(""), read_stream("people", -2)],
    Command.READ_STREAM_EVENTS_BACKWARD: [read_stream("people", -2)],
}


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "23.10"])
@pytest.mark.parametrize("command", INVALID, ids=lambda command: command.name)
def test_invalid_arguments_are_a_bad_request(version, command):
    server = Server(version)
    replies = [server.caller.ask(command, message, ADMIN).command for message in INVALID[command]]
    assert replies == [Command.BAD_REQUEST] * len(replies)
    assert not server.caller.hung_up
    assert server.store.last_number("people") == -1


@pytest.mark.slow
def test_the_size_limit_of_an_event_is_exact(server):
    for event in (new_event("t", LARGE + b"x"), new_event("t", LARGE, metadata=b"x")):
        assert server.caller.ask(Command.WRITE_EVENTS, append("people", [event])).command == Command.BAD_REQUEST
    assert server.write("people", [new_event("t", LARGE)], -1).result == OperationResult.Success


@pytest.mark.parametrize("version", ["3.9.4", "4.1.1", "22.10", "23.10"])
@pytest.mark.parametrize(
    ("command", "message"),
    [(Command.WRITE_EVENTS, append("$$", new_events(1))), (Command.TRANSACTION_START, begin("$$"))],
)
def test_a_write_that_would_crash_a_server_is_refused_and_logged(version, command, message, caplog):
    server = Server(version)
    end = server.store.log.end
    assert server.caller.ask(command, message, ADMIN).command == Command.BAD_REQUEST
    assert server.store.log.end == end
    assert "ends the process of servers 4.1.1 to 22.10" in caplog.text


def test_a_max_age_that_reaches_before_the_year_1_makes_read_event_fail(server):
    server.write("people", new_events(1))
    server.set_metadata("people", b'{"$maxAge":922337203685}')
    assert "un-representable DateTime" in server.ask(Command.READ_EVENT, read_event("people", 0)).error
