"""When `append_many` and `append_atomically` read the events of an append, with tracing and without it."""

from itertools import groupby
from operator import itemgetter

import pytest

from tests.telemetry.conftest import spans
from trio_extreme import NO_STREAM, NewAppend, NewEvent
from trio_extreme.telemetry import instrument

__all__ = ["spans"]

ROWS = [("a", "Placed"), ("a", "Paid"), ("b", "Placed"), ("b", "Lost")]

pytestmark = pytest.mark.parametrize(
    ("version", "method"), [("23.10", "append_many"), ("26.1", "append_many"), ("26.1", "append_atomically")]
)


@pytest.fixture(params=["plain", "traced"])
def send(request, conn, method, spans):
    return getattr(instrument(conn, tracer_provider=spans.provider) if request.param == "traced" else conn, method)


async def stored(conn):
    return [(stream, event.type) for stream in "ab" async for event in conn.read_stream(stream, missing_ok=True)]


async def test_the_groups_of_groupby_are_stored(conn, send):
    await send(
        NewAppend(stream, (NewEvent(kind) for _, kind in rows), NO_STREAM)
        for stream, rows in groupby(ROWS, itemgetter(0))
    )
    assert await stored(conn) == ROWS


async def test_a_generator_can_fill_a_list_after_yielding_its_append(conn, send):
    def appends():
        events = {}
        for stream, kind in ROWS:
            if stream not in events:
                yield NewAppend(stream, events.setdefault(stream, []))
            events[stream].append(NewEvent(kind))

    await send(appends())
    assert await stored(conn) == ROWS


async def test_appends_can_be_collected_and_sent_later(conn, send):
    first, second = (
        NewAppend(stream, (NewEvent(kind) for _, kind in rows)) for stream, rows in groupby(ROWS, itemgetter(0))
    )
    await send([first])
    await send([second])
    assert await stored(conn) == ROWS


async def test_nothing_is_stored_if_a_generator_fails_halfway(conn, send):
    def read(stream):
        yield NewEvent("Imported")
        if stream == "b":
            raise KeyError

    with pytest.raises(KeyError):
        await send(NewAppend(stream, read(stream)) for stream in "ab")
    assert await stored(conn) == []
