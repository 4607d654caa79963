"""Events are written once, whoever else writes the stream and whatever became of it."""

from __future__ import annotations

import pytest
import trio

from trio_extreme import ANY, NO_STREAM, NewEvent, WrongExpectedVersion
from trio_extreme.cli.shared.append_once import OnceWriter
from trio_extreme.cli.shared.errors import CommandFailed
from trio_extreme.messages import Command


def events(count, first=0):
    return [NewEvent("counted", b"%d" % number) for number in range(first, first + count)]


async def read(conn):
    return [event.data async for event in conn.read_stream("s", missing_ok=True)]


def data(given):
    return [event.data for event in given]


async def write(conn, given, expected=ANY, batch=2):
    once = OnceWriter(conn, "s", expected, grpc=conn._engine.settings.grpc)
    for start in range(0, len(given), batch):
        await once.write(given[start : start + batch])
    return once


async def truncate(conn, before):
    await conn.append("$$s", NewEvent.json("$metadata", {"$tb": before}))


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
@pytest.mark.parametrize("done", [0, 1, 2, 3, 5])
async def test_what_was_interrupted_goes_on(node, conn, done, expected):
    given = events(5)
    await write(conn, given[:done], expected)
    # What the server remembers of recent ids must not matter.
    node.faults.restart()
    once = await write(conn, given, expected)
    assert (once.written, once.present) == (5 - done, done)
    assert await read(conn) == data(given)


async def test_behind_what_others_wrote(conn):
    others, given = events(3, 100), events(4)
    await conn.append("s", others)
    await write(conn, given[:2])
    await conn.append("s", events(1, 200))
    await write(conn, given)
    assert await read(conn) == [*data(others), *data(given[:2]), b"200", *data(given[2:])]


async def test_somebody_writes_meanwhile(conn):
    given = events(4)
    once = OnceWriter(conn, "s", ANY)
    await once.write(given[:1])
    await conn.append("s", [*events(1, 100), given[2]])
    assert await once.write(given[1:]) == {3: given[1], 4: given[3]}
    assert (once.written, once.present) == (3, 1)
    assert await read(conn) == [b"0", b"100", b"2", b"1", b"3"]


async def test_the_same_by_many_at_once(conn):
    given = events(30)
    async with trio.open_nursery() as nursery:
        for batch in (1, 3, 7, 30):
            nursery.start_soon(write, conn, given, ANY, batch)
    assert sorted(await read(conn), key=int) == data(given)


async def test_an_answer_that_is_lost(node, conn):
    given = events(4)
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    await write(conn, given)
    assert await read(conn) == data(given)


# --- where the stream is expected to be


async def test_only_ours_may_be_there(conn):
    given = events(4)
    await conn.append("s", given[:2])
    await conn.append("s", events(1, 100))
    with pytest.raises(WrongExpectedVersion) as info:
        await write(conn, given, NO_STREAM)
    assert (info.value.expected, info.value.actual) == (NO_STREAM, 2)
    assert len(await read(conn)) == 3


async def test_only_ours_may_follow_a_number(conn):
    given = events(4)
    await conn.append("s", events(3, 100))
    for number in (1, 3):
        with pytest.raises(WrongExpectedVersion) as info:
            await write(conn, given, number)
        assert (info.value.expected, info.value.actual) == (number, 2)
    await write(conn, given[:2], 2)
    await write(conn, given, 2)
    assert (await read(conn))[3:] == data(given)


async def test_nobody_may_write_meanwhile(conn):
    given = events(4)
    once = OnceWriter(conn, "s", NO_STREAM)
    await once.write(given[:2])
    await conn.append("s", events(1, 100))
    with pytest.raises(WrongExpectedVersion):
        await once.write(given[2:])
    assert len(await read(conn)) == 3


async def test_a_number_in_a_stream_that_is_not_there(conn):
    with pytest.raises(WrongExpectedVersion) as info:
        await write(conn, events(1), 5)
    assert info.value.actual == -1


# --- what became of the stream


@pytest.mark.parametrize("expected", [ANY, NO_STREAM])
async def test_a_stream_that_was_deleted_shows_them_again(conn, expected):
    given = events(5)
    await write(conn, given, expected)
    await conn.delete_stream("s", expected=ANY)
    once = await write(conn, given[:3], expected)
    assert (once.written, once.first, once.last) == (3, 5, 7)
    assert await read(conn) == data(given[:3])
    # The second attempt finds a stream that does not begin with its first event, and ours at its beginning.
    once = await write(conn, given, expected)
    assert (once.written, once.present) == (2, 3)
    assert await read(conn) == data(given)


async def test_a_deleted_stream_that_several_let_be_seen_again(conn):
    await conn.append("s", events(3, 100))
    await conn.delete_stream("s", expected=ANY)
    ours, theirs = events(4), events(4, 10)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write, conn, ours)
        nursery.start_soon(write, conn, theirs)
    assert sorted(await read(conn)) == sorted(data([*ours, *theirs]))


async def test_a_stream_that_is_deleted_meanwhile(conn):
    given = events(4)
    once = OnceWriter(conn, "s", ANY)
    await once.write(given[:2])
    await conn.delete_stream("s", expected=ANY)
    await once.write(given[2:])
    # 4.1.1 lets nobody know: a number that is the last one's is right, and what is appended with it stays hidden.
    assert await read(conn) in ([], data(given[2:]))


@pytest.mark.parametrize("before", [1, 3])
async def test_a_stream_that_lost_its_beginning_may_have_had_them(conn, before):
    given = events(3)
    await write(conn, given)
    await truncate(conn, before)
    with pytest.raises(CommandFailed, match=r"has lost (its events before 1|all its events)") as info:
        await write(conn, given)
    assert "--expected 2 if they were not" in info.value.hint
    for expected in (NO_STREAM, 0):
        with pytest.raises(WrongExpectedVersion):
            await write(conn, given, expected)
    await write(conn, given, 2)
    assert (await read(conn))[-3:] == data(given)


async def test_a_stream_that_lost_what_was_before_ours(conn):
    given = events(4)
    await conn.append("s", events(3, 100))
    await write(conn, given[:2])
    await truncate(conn, 2)
    await write(conn, given)
    assert await read(conn) == [b"102", *data(given)]
