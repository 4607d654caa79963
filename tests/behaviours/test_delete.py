"""Deleting, softly and for ever, every kind of stream."""

import pytest
import trio

from tests.behaviours.consuming import read_numbers
from tests.support.helpers import new_events
from tests.support.server import unique
from trio_extreme import ANY, NO_STREAM, StreamDeleted, StreamNotFound, WrongExpectedVersion


async def assert_missing(conn):
    with pytest.raises(StreamNotFound):
        await conn.read_event(unique("people"), 0)
    with pytest.raises(StreamNotFound):
        [event async for event in conn.read_stream(unique("people"))]


@pytest.mark.server
async def test_a_soft_delete_hides_the_stream_and_can_be_repeated(conn, three_events):
    await conn.read_event(unique("people"), 0)
    for _ in range(2):
        await conn.delete_stream(unique("people"), expected=ANY)
        await assert_missing(conn)


@pytest.mark.server
async def test_a_recreated_stream_can_be_deleted_again(conn, soft_deleted):
    await conn.append(unique("people"), new_events(2))
    # On a server, the stream can read as missing for another moment.
    await trio.sleep(1)
    assert await read_numbers(conn) == [3, 4]
    await conn.delete_stream(unique("people"), expected=ANY)
    await assert_missing(conn)


@pytest.mark.server
async def test_a_missing_stream_can_be_soft_deleted(conn):
    await conn.delete_stream(unique("people"), expected=ANY)
    await assert_missing(conn)


@pytest.mark.parametrize(("before", "expected"), [("written", ANY), ("written", 1), ("deleted", ANY), ("missing", ANY)])
@pytest.mark.server
async def test_a_hard_deleted_stream_refuses_everything(conn, before, expected):
    if before != unique("missing"):
        await conn.append(unique("people"), new_events(2))
        await conn.read_event(unique("people"), 0)
    if before == "deleted":
        await conn.delete_stream(unique("people"), expected=ANY)
    await conn.delete_stream(unique("people"), expected=expected, hard=True)
    for call in (
        lambda: conn.read_event(unique("people"), 0),
        lambda: read_numbers(conn),
        lambda: read_numbers(conn, missing_ok=True),
        lambda: conn.append(unique("people"), new_events(1)),
        lambda: conn.delete_stream(unique("people"), expected=ANY),
        lambda: conn.delete_stream(unique("people"), expected=ANY, hard=True),
    ):
        with pytest.raises(StreamDeleted) as info:
            await call()
        assert info.value.stream == unique("people")


@pytest.mark.parametrize("hard", [False, True])
@pytest.mark.server
async def test_a_delete_with_a_wrong_number_deletes_nothing(conn, three_events, hard):
    for expected in (NO_STREAM, 1, 3):
        with pytest.raises(WrongExpectedVersion):
            await conn.delete_stream(unique("people"), expected=expected, hard=hard)
    assert await conn.last_number(unique("people")) == 2
    await conn.delete_stream(unique("people"), expected=2, hard=hard)
    with pytest.raises(StreamDeleted if hard else StreamNotFound):
        await conn.read_event(unique("people"), 0)
