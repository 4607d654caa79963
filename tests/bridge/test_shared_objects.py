"""The caller's thread reads and copies the arguments of a call, and a user's list is never the library's."""

import sqlite3
from collections import deque
from contextlib import closing, suppress
from itertools import groupby

import pytest
import trio

from tests.support.bridge_apis import in_face, opened, rest_of_group, write
from tests.telemetry.conftest import spans
from trio_extreme import AppendConflict, InvalidArgument, NewAppend, NewEvent, messages
from trio_extreme.telemetry import instrument

__all__ = ["spans"]

pytestmark = [pytest.mark.slow, pytest.mark.versions("26.1")]

several = pytest.mark.parametrize("method", ["append_many", "append_atomically"])


def changing(face, settings, change):
    """Return a connection that its first call opens. `change` runs after that call has begun, before Trio has it."""

    async def connect(host, port):
        change()
        return await trio.open_tcp_stream(host, port)

    return face.module.open_connection(settings, connect=connect)


async def types_in(face, conn, *streams):
    return [event.type for stream in streams async for event in face.each(conn.read_stream(stream))]


@pytest.mark.parametrize("kind", [list, deque, set])
@in_face
async def test_an_append_writes_the_events_that_it_was_called_with(face, settings, kind):
    events = kind([NewEvent("Clicked")])
    conn = changing(face, settings, events.clear)
    await face.do(conn.append("s", events))
    assert await types_in(face, conn, "s") == ["Clicked"]
    await face.do(conn.close())


@several
@in_face
async def test_so_do_several_appends(face, settings, method):
    events = [NewEvent("Clicked")]
    appends = [NewAppend("s", events)]
    conn = changing(face, settings, lambda: (events.clear(), appends.clear()))
    await face.do(getattr(conn, method)(appends))
    assert await types_in(face, conn, "s") == ["Clicked"]
    await face.do(conn.close())


@in_face
async def test_an_atomic_append_makes_the_checks_that_it_was_called_with(face, settings):
    checks = {"other": 3}
    conn = changing(face, settings, checks.clear)
    with pytest.raises(AppendConflict):
        await face.do(conn.append_atomically([NewAppend("s", NewEvent("Clicked"))], checks=checks))
    await face.do(conn.close())


@in_face
async def test_metadata_gets_the_keys_that_it_was_called_with(face, settings):
    custom = {"owner": "ana"}
    conn = changing(face, settings, custom.clear)
    assert (await face.do(conn.update_metadata("s", custom=custom))).custom == {"owner": "ana"}
    await face.do(conn.close())


@pytest.mark.parametrize("version", ["23.10"])
@in_face
async def test_a_message_is_sent_as_it_was_when_execute_was_called(face, settings):
    write(settings, 2)
    message = messages.ReadEvent(event_stream_id="people", event_number=0)
    conn = changing(face, settings, lambda: setattr(message, "event_number", 1))
    assert (await face.do(conn.execute(message))).event.event.event_number == 0
    await face.do(conn.close())


class Query:
    """Lazy without being an iterator, like a query of Django."""

    def __init__(self, rows):
        self._rows = rows

    def __iter__(self):
        return iter(self._rows)


@several
@pytest.mark.parametrize("wrap", [iter, Query])
@in_face
async def test_the_events_of_an_append_can_come_from_a_cursor_of_the_callers_thread(face, settings, method, wrap):
    with closing(sqlite3.connect(":memory:")) as db:
        events = (NewEvent(kind) for (kind,) in db.execute("VALUES ('Placed'), ('Paid')"))
        async with opened(face, settings) as conn:
            await face.do(getattr(conn, method)([NewAppend("s", wrap(events))]))
            assert await types_in(face, conn, "s") == ["Placed", "Paid"]


@in_face
async def test_a_traced_connection_stores_groups_and_lists_that_are_filled_later(face, settings, spans):
    def appends():
        late = []
        yield NewAppend("c", late)
        for stream, kinds in groupby(["a1", "a2", "b1"], lambda kind: kind[0]):
            yield NewAppend(stream, map(NewEvent, kinds))
        late.append(NewEvent("c1"))

    async with opened(face, settings) as conn:
        await face.do(instrument(conn, tracer_provider=spans.provider).append_many(appends()))
        assert await types_in(face, conn, *"abc") == ["a1", "a2", "b1", "c1"]


@in_face
async def test_errors_name_the_type_that_was_given(face, settings):
    async with opened(face, settings) as conn:
        for events in ["text", b"data", {"total": 5}, 5]:
            with pytest.raises(InvalidArgument, match=f"NewEvent objects, not {type(events).__name__};"):
                await face.do(conn.append_many([NewAppend("s", events)]))
        for appends in [NewAppend("s", []), 5]:
            with pytest.raises(InvalidArgument, match=f"iterable of NewAppend, not {type(appends).__name__}"):
                await face.do(conn.append_many(appends))
        with pytest.raises(InvalidArgument, match=r"must hold NewAppend.*not tuple"):
            await face.do(conn.append_many([("s", [])]))


@pytest.mark.parametrize("version", ["5.0"])
@in_face
async def test_a_failing_event_is_parked_although_its_consumer_pops_it_from_the_batch(face, settings):
    write(settings, 1, group=True)
    async with opened(face, settings) as conn:
        for _ in range(11):
            with suppress(ValueError):
                async with face.block(conn.subscribe_persistent("people", "group")) as events:
                    batch = await face.next(events.batches())
                    raise ValueError(batch.pop())
    assert rest_of_group(settings) == ([], [0])
