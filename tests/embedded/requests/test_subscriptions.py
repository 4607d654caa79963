from tests.embedded.raw_client import ADMIN, link, new_events, new_id, pack, subscribe
from trio_extreme.wire.commands import Command
from trio_extreme.wire.schema import UnsubscribeFromStream


def numbers(caller):
    return [resolved.event.event_number for resolved in caller.pushed()]


def test_links_are_resolved_only_on_request(server):
    reader, other = server.subscribe("links", links=True), server.subscribe("links")
    server.write("people", new_events(1))
    server.write("links", [link("0@people"), link("9@people")])
    resolved, dead = reader.pushed()
    assert (resolved.event.event_stream_id, resolved.link.event_number) == ("people", 0)
    assert not dead.HasField("event")
    assert dead.link.event_number == 1
    assert [one.event.event_type for one in other.pushed()] == ["$>", "$>"]
    # In the log, a resolved link keeps its own position.
    position = server.store.records("links")[0].position
    assert server.read_log((position, 0), links=True).events[0] == resolved
    assert resolved.commit_position == resolved.prepare_position == position


def test_a_refused_append_pushes_nothing(server):
    reader = server.subscribe("people")
    server.write("people", new_events(1), 7)
    assert reader.pushed() == []


def test_the_name_all_subscribes_to_an_ordinary_stream(server):
    reader = server.new_caller()
    assert reader.ask(Command.SUBSCRIBE_TO_STREAM, subscribe("$all"), ADMIN).message.last_event_number == -1
    server.write("people", new_events(1))
    assert reader.pushed() == []


def test_an_id_used_twice_gets_events_twice(server):
    reader, correlation = server.new_caller(), new_id()
    for _ in range(2):
        reader.send(pack(Command.SUBSCRIBE_TO_STREAM, subscribe("people"), None, correlation))
    reader.replies.clear()
    server.write("people", new_events(1))
    assert numbers(reader) == [0, 0]
    reader.send(pack(Command.UNSUBSCRIBE_FROM_STREAM, UnsubscribeFromStream(), None, correlation))
    reader.replies.clear()
    server.write("people", new_events(1))
    assert numbers(reader) == [1]


def test_a_client_that_is_gone_gets_nothing_more(server):
    reader, other = server.subscribe("people"), server.subscribe("people")
    for caller in (reader, other):
        caller.ask(Command.SUBSCRIBE_TO_STREAM, subscribe(""), ADMIN)
    server.service.hub.forget(reader.client)
    server.write("people", new_events(1))
    assert reader.pushed() == []
    assert numbers(other) == [0, 0]
    server.service.hub.forget(other.client)
    assert repr(server.service.hub) == "<Hub: 0 subscriptions>"
