"""Format 4: the text of a checkpoint has the place and the id of the last handled event."""

from uuid import UUID

import pytest

from tests.support.helpers import new_events
from tests.support.listening import listen, run_for
from trio_extreme import ALL, Position
from trio_extreme.checkpoints.event_refs import split_event_ref
from trio_extreme.checkpoints.texts import from_text, split_mark
from trio_extreme.reading.event_refs import EventRef

ID = UUID("0b9f6c3e-5d0c-4a5e-9c57-1f3a2b7c8d90")


@pytest.mark.parametrize(
    ("stream", "before", "event_ref", "mark", "checkpoint", "place", "origin"),
    [
        ("people", "41@people", f";41={ID}", "", 41, 41, ""),
        ("a;b=c@d", "41@a;b=c@d", f";40={ID}", "", 41, 40, ""),
        ("large", "41@large", f";41/12:-1={ID}", "", 41, 41, "12:-1"),
        (ALL, "C:9/P:8@$all", f";C:9/P:8={ID}", "", Position(9, 8), Position(9, 8), ""),
        (ALL, "C:12/P:12+@$all", f";C:9/P:8={ID}", "#5d41402a", Position(12, 12, inclusive=True), Position(9, 8), ""),
    ],
)
def test_a_text_is_read_and_written(*, stream, before, event_ref, mark, checkpoint, place, origin):
    text = before + event_ref + mark
    expected = EventRef(place, ID.bytes_le, origin)
    assert (split_event_ref(text), str(expected)) == ((before + mark, expected), event_ref)
    assert (from_text(text, stream, "it"), split_mark(text)) == (checkpoint, (before, mark))


async def test_the_name_of_a_stream_may_end_like_a_event_ref(conn, store, seen):
    stream = f"people;0={ID}"
    await store.store(stream, f"0@{stream}")
    for _ in range(2):
        await conn.append(stream, new_events(2))
        await run_for(listen(conn, seen, stream, checkpoints=store))
    assert seen.checkpoints == [1, 2, 3]
