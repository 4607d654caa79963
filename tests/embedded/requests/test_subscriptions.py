import pytest

from tests.embedded.talk import ADMIN, Desk, link, new_events, new_id, pack, subscribe
from trio_extreme.wire.commands import Command
from trio_extreme.wire.schema import UnsubscribeFromStream

APPEARED, DROPPED = Command.STREAM_EVENT_APPEARED, Command.SUBSCRIPTION_DROPPED


@pytest.fixture
def desk():
    return Desk()


@pytest.fixture
def reader(desk):
    return desk.new_caller()


def pushed(caller):
    """Return the events pushed since the last call."""
    replies = list(caller.replies)
    caller.replies.clear()
    assert {reply.command for reply in replies} <= {APPEARED}
    return [reply.message.event for reply in replies]


def numbers(caller):
    return [resolved.event.event_number for resolved in pushed(caller)]


def test_links_are_followed_for_those_that_asked(desk, reader):
    other = desk.new_caller()
    reader.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("links", links=True))
    other.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("links"))
    desk.write("people", new_events(1))
    desk.write("links", [link("0@people"), link("9@people")])
    resolved, dead = pushed(reader)
    assert (resolved.event.event_stream_id, resolved.link.event_number) == ("people", 0)
    assert not dead.HasField("event")
    assert dead.link.event_number == 1
    assert [one.event.event_type for one in pushed(other)] == ["$>", "$>"]


def test_a_stream_of_the_name_of_the_log_is_no_log(desk, reader):
    assert reader.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("$all"), ADMIN).message.last_event_number == -1
    desk.write("people", new_events(1))
    assert pushed(reader) == []


def test_an_id_used_twice_gets_events_twice(desk, reader):
    correlation = new_id()
    for _ in range(2):
        reader.tell(pack(Command.SUBSCRIBE_TO_STREAM, subscribe("people"), None, correlation))
    reader.replies.clear()
    desk.write("people", new_events(1))
    assert numbers(reader) == [0, 0]
    reader.tell(pack(Command.UNSUBSCRIBE_FROM_STREAM, UnsubscribeFromStream(), None, correlation))
    reader.replies.clear()
    desk.write("people", new_events(1))
    assert numbers(reader) == [1]


def test_a_client_that_is_gone_gets_nothing_more(desk, reader):
    other = desk.new_caller()
    for caller in (reader, other):
        caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("people"))
        caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe(""), ADMIN)
    desk.service.hub.forget(reader.client)
    desk.write("people", new_events(1))
    assert pushed(reader) == []
    assert numbers(other) == [0, 0]
    desk.service.hub.forget(other.client)
    assert repr(desk.service.hub) == "<Hub: 0 subscriptions>"
