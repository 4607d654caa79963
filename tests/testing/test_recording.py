from datetime import UTC, datetime
from uuid import UUID

import pytest

from trio_extreme import InvalidArgument, LogEvent, NewEvent, PersistentEvent, Position
from trio_extreme.testing import recorded

ID = UUID(int=7)


def attributes(event):
    """Return everything that a handler can see, except `created`."""
    link = event.link
    return [
        *(type(event), event.stream, event.number, event.type, event.data, event.metadata, event.id, event.is_json),
        *(event.is_system, event.resolved, event.position, event.checkpoint, event),
        link and (link.stream, link.number, link.type, link.data),
    ]


def person_created(**arguments):
    return recorded(
        "PersonCreated", {"name": "Pera Perić"}, stream="people", metadata={"by": "anna"}, id=ID, **arguments
    )


async def test_a_recorded_event_equals_one_that_was_read(event_store_connection, autojump_clock):
    conn = event_store_connection
    await conn.append("people", NewEvent.json("PersonCreated", {"name": "Pera Perić"}, {"by": "anna"}, id=ID))
    stored = await conn.read_event("people", 0)
    assert attributes(person_created()) == attributes(stored)

    await conn.append("links", [NewEvent("Other"), NewEvent.link(stored)])
    linked = await conn.read_event("links", 1)
    assert attributes(person_created(link=("links", 1))) == attributes(linked)
    assert linked.checkpoint == 1

    (in_log,) = [event async for event in conn.read_all() if event.stream == "people"]
    assert attributes(person_created(position=in_log.position)) == attributes(in_log)
    assert type(in_log) is LogEvent


def test_everything_but_the_type_has_a_default():
    before = datetime.now(UTC)
    event = recorded("PersonCreated")
    assert (event.stream, event.number, event.data, event.metadata, event.is_json) == ("test-1", 0, b"", b"", False)
    assert abs((event.created - before).total_seconds()) < 60
    assert event.id != recorded("PersonCreated").id


def test_bytes_and_creation_time_are_kept():
    when = datetime(2020, 2, 29, 12, 30, 15, 123456, tzinfo=UTC)
    event = recorded("PersonCreated", b"\x00\xff", metadata=b"\x01", created=when)
    assert (event.data, event.metadata, event.is_json, event.created) == (b"\x00\xff", b"\x01", False, when)


def test_retry_count_makes_a_persistent_event():
    event = recorded("PersonCreated", {"name": "Pera"}, number=3, retry_count=2, link=("$ce-person", 41))
    assert isinstance(event, PersistentEvent)
    assert (event.number, event.checkpoint, event.retry_count, event.position) == (3, 41, 2, None)
    assert event.ack_id == event.link.id


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ({"type": ""}, "type must be a non-empty string"),
        ({"number": -1}, "number must be"),
        ({"stream": ""}, "stream must be"),
        ({"data": {1, 2}}, "data cannot be written as JSON"),
        ({"metadata": {1, 2}}, "metadata cannot be written as JSON"),
        ({"link": ("", 1)}, "stream must be"),
        ({"created": datetime(2020, 1, 1)}, "created must have a time zone"),  # noqa: DTZ001 - it is the case
        ({"position": Position(0, 0), "retry_count": 0}, "position: give either position or retry_count"),
    ],
    ids=["type", "number", "stream", "data", "metadata", "link", "created", "position"],
)
def test_invalid_arguments_are_refused(arguments, complaint):
    with pytest.raises(InvalidArgument) as caught:
        recorded(**{"type": "PersonCreated", **arguments})
    assert complaint in str(caught.value)
