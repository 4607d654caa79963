"""Tables of cases for appends and reads, with the results that docs/internals/protocol.md gives (3.1, 3.5 to 3.7)."""

from uuid import uuid4

import pytest

from tests.behaviours.consuming import next_item, read_numbers
from tests.support.helpers import new_events
from tests.support.server import unique
from trio_extreme import (
    ANY,
    NO_STREAM,
    STREAM_EXISTS,
    Filter,
    NewAppend,
    NewEvent,
    StreamDeleted,
    WrongExpectedVersion,
)

pytestmark = [pytest.mark.server, pytest.mark.slow]

EXPECTED = {"any": ANY, "no stream": NO_STREAM, "exists": STREAM_EXISTS, "behind": 1, "last": 2, "ahead": 3}
WRONG = WrongExpectedVersion
OUTCOMES = {
    "missing": [0, 0, WRONG, WRONG, WRONG, WRONG],
    "written": [3, WRONG, 3, WRONG, 3, WRONG],
    "soft-deleted": [3, 3, StreamDeleted, WRONG, 3, WRONG],
    "hard-deleted": [StreamDeleted] * 6,
}
"""For each state of a stream and each of EXPECTED: the number of the new event, or the error."""


@pytest.mark.parametrize("expected", EXPECTED)
@pytest.mark.parametrize("state", OUTCOMES)
async def test_each_expected_version_in_each_state_of_a_stream(conn, state, expected):
    stream = unique("people")
    if state != "missing":
        await conn.append(stream, new_events(3))
    if state.endswith("deleted"):
        await conn.delete_stream(stream, expected=2, hard=state == "hard-deleted")
    outcome = dict(zip(EXPECTED, OUTCOMES[state], strict=True))[expected]
    if isinstance(outcome, int):
        assert (await conn.append(stream, new_events(1), expected=EXPECTED[expected])).last == outcome
    else:
        with pytest.raises(outcome):
            await conn.append(stream, new_events(1), expected=EXPECTED[expected])


@pytest.mark.parametrize(
    ("options", "numbers"),
    [
        ({}, [2, 3, 4, 5, 6]),
        ({"count": 3}, [2, 3, 4]),
        ({"start": 1, "count": 2}, [2, 3]),
        ({"start": 6}, [6]),
        ({"start": 7}, []),
        ({"backwards": True}, [6, 5, 4, 3, 2]),
        ({"backwards": True, "start": 4, "count": 2}, [4, 3]),
        ({"backwards": True, "start": 20, "count": 2}, [6, 5]),
        ({"backwards": True, "start": 1}, []),
    ],
    ids=str,
)
@pytest.mark.parametrize("page_size", [None, 2])
async def test_ranges_of_a_truncated_stream(conn, options, numbers, page_size):
    await conn.append(unique("people"), new_events(7))
    await conn.update_metadata(unique("people"), truncate_before=2)
    assert await read_numbers(conn, page_size=page_size, **options) == numbers


@pytest.mark.parametrize(
    ("stream", "kind", "data", "metadata"),
    [
        ("people", "Empty", b"", b""),
        ("people", "Binary", bytes(range(256)), bytes(range(255, -1, -1))),
        ("people", "Large", bytes(500_000), b"{}"),
        ("Perić 東京 🙂", "Rođen 🙂", "Perić".encode(), b""),
        ("a/b?c#d%20e@f", "with space.and-dash", b"1", b"2"),
    ],
    ids=["empty", "binary", "large", "unicode", "punctuation"],
)
async def test_an_event_is_read_and_pushed_as_it_was_written(conn, stream, kind, data, metadata):
    stream, event_id = unique(stream), uuid4()
    async with conn.subscribe_live(stream) as live:
        await conn.append(stream, NewEvent(kind, data, metadata, id=event_id))
        for event in (await next_item(live), await conn.read_event(stream, 0)):
            assert (event.stream, event.number, event.id) == (stream, 0, event_id)
            assert (event.type, event.data, event.metadata, event.is_json) == (kind, data, metadata, False)


@pytest.mark.parametrize("by", ["stream", "stream regex", "type", "type regex"])
async def test_a_filter_selects_stored_and_new_events_of_the_log(conn, by):
    async def write(number):
        await conn.append(unique(f"order-{number}"), NewEvent(unique("Placed")))
        await conn.append(unique(f"invoice-{number}"), NewEvent(unique("Sent")))

    chosen = {
        "stream": Filter.by_stream(unique("order-")),
        "stream regex": Filter.by_stream(regex=f"^{unique('order')}-[0-9]$"),
        "type": Filter.by_type(unique("Pla")),
        "type regex": Filter.by_type(regex=f"^{unique('Placed')}$"),
    }[by]
    start, orders = await conn.head(), [unique(f"order-{number}") for number in range(3)]
    await write(0)
    await write(1)
    assert [event.stream async for event in conn.read_all(start=start, filter=chosen)] == orders[:2]
    assert [event.stream async for event in conn.read_all(backwards=True, count=2, filter=chosen)] == orders[1::-1]
    async with conn.subscribe_all(start=start, filter=chosen) as events:
        assert [(await next_item(events)).stream for _ in range(2)] == orders[:2]
        await write(2)
        assert (await next_item(events)).stream == orders[2]


async def test_many_appends_keep_their_order_in_the_log(conn):
    start = await conn.head()
    appends = [NewAppend(unique(f"s-{n % 7}"), NewEvent(str(n)), expected=n // 7 - 1) for n in range(200)]
    assert [result.last for result in await conn.append_many(appends)] == [n // 7 for n in range(200)]
    stored = conn.read_all(start=start, filter=Filter.by_stream(unique("s-")))
    assert [int(event.type) async for event in stored] == list(range(200))
