import pytest

from tests.embedded.talk import ADMIN, Desk, link, new_events, read_event, read_log, read_stream
from trio_extreme.wire.commands import Command

FORWARD, BACKWARD = Command.READ_STREAM_EVENTS_FORWARD, Command.READ_STREAM_EVENTS_BACKWARD
LOG_FORWARD, LOG_BACKWARD = Command.READ_ALL_EVENTS_FORWARD, Command.READ_ALL_EVENTS_BACKWARD


@pytest.fixture
def desk():
    """A stream of three events."""
    desk = Desk()
    desk.write("people", new_events(3))
    return desk


def test_links_in_the_log_are_followed_and_keep_their_own_position(desk):
    desk.write("links", [link("1@people")])
    (record,) = desk.store.records("links")
    page = desk.ask(LOG_FORWARD, read_log((record.position, 0), links=True))
    (one,) = page.events
    assert (one.event.event_stream_id, one.link.event_stream_id) == ("people", "links")
    assert one.commit_position == one.prepare_position == record.position


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (Command.READ_EVENT, read_event("", 0)),
        (Command.READ_EVENT, read_event("people", -2)),
        (FORWARD, read_stream("")),
        (FORWARD, read_stream("people", -2)),
        (BACKWARD, read_stream("people", -2)),
    ],
    ids=range(5),
)
def test_impossible_arguments_are_a_bad_request(desk, command, message):
    reply = desk.caller.ask(command, message, ADMIN)
    assert reply.command == Command.BAD_REQUEST
