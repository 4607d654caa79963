"""Listeners whose handlers write to the SQLite file that holds the checkpoint."""

import sqlite3
from contextlib import closing
from functools import partial

import pytest
import trio

from tests.support.checkpoint_texts import without_id
from tests.support.helpers import new_events
from tests.support.listening import listen, run_for, running
from tests.support.server import unique
from trio_extreme import STOP, CheckpointError, ListenerState, Park, Retry, Skip, SqliteCheckpoints, SubscriptionDropped


@pytest.fixture
def store(path):
    return SqliteCheckpoints(path, setup="CREATE TABLE IF NOT EXISTS seen (number INTEGER)")


class Insert:
    """A handler that inserts its events, and can fail afterwards."""

    def __init__(self):
        self.errors = {}
        self.stop_at = None

    async def __call__(self, given, db):
        events = given if isinstance(given, list) else [given]
        await db.executemany("INSERT INTO seen VALUES (?)", [[event.number] for event in events])
        for event in events:
            if self.errors.get(event.number):
                raise self.errors[event.number].pop(0)
            if event.number == self.stop_at:
                return STOP
        return None


def rows(path):
    with closing(sqlite3.connect(path)) as db:
        return [number for (number,) in db.execute("SELECT number FROM seen ORDER BY rowid")]


@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.server
async def test_each_event_counts_once_despite_errors(conn, store, path, batch):
    insert = Insert()
    await conn.append(unique("people"), new_events(6))
    insert.errors = {1: [KeyError(), ValueError()], 4: [KeyError(), KeyError(), KeyError(), KeyError()]}
    listener = listen(conn, insert, checkpoints=store, batch=batch)
    for error in (KeyError, ValueError):
        with pytest.raises(error):
            await listener.run()
    assert (rows(path), without_id(await store.load(unique("people")))) == (
        ([0], "0@" + unique("people")) if batch is None else ([], None)
    )
    await run_for(listen(conn, insert, checkpoints=store, batch=batch, on_error=Retry(1, backoff=1, then=Skip())))
    assert (rows(path), without_id(await store.load(unique("people")))) == ([0, 1, 2, 3, 5], "5@" + unique("people"))
    await conn.append(unique("people"), new_events(3))
    insert.stop_at = 7
    await listener.run()
    assert rows(path) == ([0, 1, 2, 3, 5, 6] if batch is None else [0, 1, 2, 3, 5])


async def test_each_event_counts_once_when_cancelled_at_any_step(conn, store, path, cancel_at_each_step):
    async def check_and_append():
        assert rows(path) == list(range(len(rows(path))))
        await conn.append("people", new_events(2))

    assert without_id(await store.load("people")) is None
    await check_and_append()
    listener = listen(conn, Insert(), checkpoints=store)
    steps = await cancel_at_each_step(partial(run_for, listener), check_and_append, of_all=False)
    assert steps > 20
    assert rows(path) == list(range(2 * steps))


@pytest.mark.parametrize("on_error", [Skip(), Retry(2, backoff=1, then=Park("parked"))], ids=["at once", "retried"])
@pytest.mark.slow
async def test_on_error_does_not_apply_to_a_locked_file(conn, store, path, on_error):
    insert = Insert()
    await conn.append("people", new_events(2))
    async with store.hold("other"):
        with closing(sqlite3.connect(path, isolation_level=None)) as other:

            async def handle(event, db):
                if not other.in_transaction:
                    other.execute("BEGIN IMMEDIATE")
                    if isinstance(on_error, Retry):
                        raise KeyError
                await insert(event, db)

            listener = listen(conn, handle, checkpoints=store, on_error=on_error)
            with pytest.raises(CheckpointError, match="database is locked"):
                await listener.run()
    assert (listener.status.place, await conn.last_number("parked")) == (None, None)
    await run_for(listen(conn, insert, checkpoints=store))
    assert rows(path) == [0, 1]


@pytest.mark.server
async def test_a_patch_does_not_move_the_checkpoint(conn, store, path):
    insert, again = Insert(), Insert()
    await conn.append(unique("people"), new_events(3))
    listener = listen(conn, insert, checkpoints=store)
    async with running(listener):
        await listener.reached(2)
        again.errors = {1: [KeyError()]}
        with pytest.raises(KeyError):
            await listener.patch(again)
        assert await listener.patch(again, first=1) == 2
        assert (rows(path), without_id(await store.load(unique("people")))) == (
            [0, 1, 2, 0, 1, 2],
            "2@" + unique("people"),
        )
        written = await conn.append(unique("people"), new_events(1))
        await listener.reached(written)
    assert rows(path)[6:] == [3]


@pytest.mark.server
async def test_a_listener_that_ends_rolls_back_its_patch(conn, store, path):
    listener = listen(conn, Insert(), checkpoints=store)
    outcome = []

    async def slow(event, db):
        await db.execute("INSERT INTO seen VALUES (99)")
        await trio.sleep(1000)

    async def patch():
        with pytest.raises(SubscriptionDropped, match=f"'{unique('people')}' ended before its patch was done"):
            await listener.patch(slow)
        outcome.append(rows(path))

    await conn.append(unique("people"), new_events(2))
    async with trio.open_nursery() as nursery, running(listener):
        await listener.reached(1)
        nursery.start_soon(patch)
        await trio.sleep(1)
        assert listener.status.state is ListenerState.PATCHING
    assert outcome == [[0, 1]]
