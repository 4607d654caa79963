"""`OnceWriter` appends each event once, also if others write, truncate or delete the stream."""

import pytest
import trio

from tests.cli.shell import numbered
from trio_extreme import ANY, NO_STREAM, NewEvent, WrongExpectedVersion
from trio_extreme.cli.shared.append_once import OnceWriter
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.messages import Command


async def read(conn):
    return [event.data async for event in conn.read_stream("s", missing_ok=True)]


def data(events):
    return [event.data for event in events]


async def write(conn, events, expected=ANY, batch=2):
    writer = OnceWriter(conn, "s", expected, grpc=conn._engine.settings.grpc)
    for start in range(0, len(events), batch):
        await writer.write(events[start : start + batch])
    return writer


async def truncate(conn, before):
    await conn.append("$$s", NewEvent.json("$metadata", {"$tb": before}))


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
@pytest.mark.parametrize("done", [0, 1, 2, 3, 5])
async def test_an_interrupted_write_is_continued(node, conn, done, expected):
    events = numbered(5)
    await write(conn, events[:done], expected)
    # The server's cache of recent ids must not matter.
    node.faults.restart()
    writer = await write(conn, events, expected)
    assert (writer.written, writer.present) == (5 - done, done)
    assert await read(conn) == data(events)


async def test_events_are_appended_after_those_of_others(conn):
    others, events = numbered(3, 100), numbered(4)
    await conn.append("s", others)
    await write(conn, events[:2])
    await conn.append("s", numbered(1, 200))
    await write(conn, events)
    assert await read(conn) == [*data(others), *data(events[:2]), b"200", *data(events[2:])]


async def test_events_that_others_append_meanwhile_are_skipped(conn):
    events = numbered(4)
    writer = OnceWriter(conn, "s", ANY)
    await writer.write(events[:1])
    await conn.append("s", [*numbered(1, 100), events[2]])
    assert await writer.write(events[1:]) == {3: events[1], 4: events[3]}
    assert (writer.written, writer.present) == (3, 1)
    assert await read(conn) == [b"0", b"100", b"2", b"1", b"3"]


async def test_concurrent_writers_append_each_event_once(conn):
    events = numbered(30)
    async with trio.open_nursery() as nursery:
        for batch in (1, 3, 7, 30):
            nursery.start_soon(write, conn, events, ANY, batch)
    assert sorted(await read(conn), key=int) == data(events)


async def test_a_lost_answer_causes_no_duplicate(node, conn):
    events = numbered(4)
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    await write(conn, events)
    assert await read(conn) == data(events)


# --- expected numbers


async def test_no_stream_refuses_events_of_others(conn):
    events = numbered(4)
    await conn.append("s", events[:2])
    await conn.append("s", numbered(1, 100))
    with pytest.raises(WrongExpectedVersion) as info:
        await write(conn, events, NO_STREAM)
    assert (info.value.expected, info.value.actual) == (NO_STREAM, 2)
    assert len(await read(conn)) == 3


async def test_a_number_refuses_later_events_of_others(conn):
    events = numbered(4)
    await conn.append("s", numbered(3, 100))
    for number in (1, 3):
        with pytest.raises(WrongExpectedVersion) as info:
            await write(conn, events, number)
        assert (info.value.expected, info.value.actual) == (number, 2)
    await write(conn, events[:2], 2)
    await write(conn, events, 2)
    assert (await read(conn))[3:] == data(events)


async def test_no_stream_refuses_a_concurrent_append(conn):
    events = numbered(4)
    writer = OnceWriter(conn, "s", NO_STREAM)
    await writer.write(events[:2])
    await conn.append("s", numbered(1, 100))
    with pytest.raises(WrongExpectedVersion):
        await writer.write(events[2:])
    assert len(await read(conn)) == 3


async def test_a_number_refuses_a_missing_stream(conn):
    with pytest.raises(WrongExpectedVersion) as info:
        await write(conn, numbered(1), 5)
    assert info.value.actual == -1


# --- deleted and truncated streams


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_a_soft_deleted_stream_gets_the_events_again_only_after_its_last_number(conn, expected):
    events = numbered(5)
    await write(conn, events, expected)
    await conn.delete_stream("s", expected=ANY)
    with pytest.raises(CommandFailed, match="is deleted") as info:
        await write(conn, events, expected)
    assert ("--expected 4" in info.value.hint, await read(conn)) == (True, [])
    writer = await write(conn, events[:3], 4)
    assert (writer.written, writer.first, writer.last) == (3, 5, 7)
    assert await read(conn) == data(events[:3])
    # The second attempt finds a stream that does not begin with its first event, and ours at its beginning.
    writer = await write(conn, events, 4)
    assert (writer.written, writer.present) == (2, 3)
    assert await read(conn) == data(events)


async def test_a_deletion_between_batches_is_not_an_error(conn):
    events = numbered(4)
    writer = OnceWriter(conn, "s", ANY)
    await writer.write(events[:2])
    await conn.delete_stream("s", expected=ANY)
    await writer.write(events[2:])
    # 4.1.1 accepts the last number of a soft-deleted stream, and keeps the new events hidden.
    assert await read(conn) in ([], data(events[2:]))


@pytest.mark.parametrize("before", [1, 3])
async def test_a_truncated_stream_is_refused_if_it_may_have_had_the_events(conn, before):
    events = numbered(3)
    await write(conn, events)
    await truncate(conn, before)
    with pytest.raises(CommandFailed, match=r"has lost (its events before 1|all its events)") as info:
        await write(conn, events)
    assert "--expected 2 if they were not" in info.value.hint
    for expected in (NO_STREAM, 0):
        with pytest.raises(WrongExpectedVersion):
            await write(conn, events, expected)
    await write(conn, events, 2)
    assert (await read(conn))[-3:] == data(events)


async def test_a_truncation_before_our_events_is_accepted(conn):
    events = numbered(4)
    await conn.append("s", numbered(3, 100))
    await write(conn, events[:2])
    await truncate(conn, 2)
    await write(conn, events)
    assert await read(conn) == [b"102", *data(events)]
