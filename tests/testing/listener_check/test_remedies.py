"""A handler that follows the advice of a failure passes the check, and builds the right data."""

from collections import Counter
from contextlib import nullcontext
from itertools import count

import pytest

from tests.testing.listener_check.shop import TABLE, access_to, add, factory, orders
from trio_extreme import FileCheckpoints, GroupListener, InvalidArgument, MemoryCheckpoints, SqliteCheckpoints
from trio_extreme.testing import check_listener


async def checked_result(make, events, state):
    """Run the check, and return the read model at the end of its last build."""
    results = []

    def read(*_):
        results.append(state.copy())
        return state

    await check_listener(make, events, read=read, reset=lambda *_: state.clear())
    return results[-1]


@pytest.mark.parametrize("is_group", [False, True])
@pytest.mark.parametrize("remembers", ["ids", "last number"])
async def test_ids_always_stop_duplicates_but_the_last_number_needs_order(tmp_path, is_group, remembers):
    state = Counter()

    async def handle(event):
        if remembers == "ids":
            is_new = event.id not in state
            state[event.id] = 1
        else:
            is_new = event.number >= state["next"]
            state["next"] = max(state["next"], event.number + 1)
        state["orders"] += is_new

    def make(conn):
        if is_group:
            return GroupListener(conn, "order-1", "shop", handle)
        return factory(handle, FileCheckpoints(tmp_path / "shop.json"), checkpoint_events=10)(conn)

    loses_events = is_group and remembers == "last number"
    with pytest.raises(AssertionError, match="'order'") if loses_events else nullcontext():
        assert (await checked_result(make, orders(1, 1, 1), state))["orders"] == 3


@pytest.mark.parametrize("remedy", [{}, {"concurrency": 2, "key": lambda event: event.number}])
async def test_a_plain_listener_or_a_common_key_keeps_the_order(remedy):
    latest = {}

    async def handle(event):
        latest[event.number] = event.stream

    events = orders(1, 2, 1, 2)
    with pytest.raises(AssertionError, match="'order'"):
        await check_listener(factory(handle, MemoryCheckpoints(), concurrency=2), events, **access_to(latest))
    make = factory(handle, MemoryCheckpoints(), **remedy)
    assert await checked_result(make, events, latest) == {0: "order-2", 1: "order-2"}


async def test_the_time_of_the_event_replaces_the_clock(tmp_path):
    store = FileCheckpoints(tmp_path / "shop.json")
    clock = count()
    times = {}

    async def store_clock(event):
        times[event.stream] = next(clock)

    async def store_created(event):
        times[event.stream] = event.created

    with pytest.raises(InvalidArgument, match=r"event\.created"):
        await checked_result(factory(store_clock, store), orders(1, 2), times)
    assert len(await checked_result(factory(store_created, store), orders(1, 2), times)) == 2


async def test_an_idempotent_effect_outside_the_database_survives_a_rollback(tmp_path):
    store = SqliteCheckpoints(tmp_path / "shop.db", setup=TABLE)
    mails = []

    async def send(event, db):
        await add(event, db)
        mails.append(event.stream)

    async def send_once(event, db):
        await add(event, db)
        if event.stream not in mails:
            mails.append(event.stream)

    with pytest.raises(AssertionError, match="'rollback'"):
        await checked_result(factory(send, store), orders(1, 2), mails)
    assert await checked_result(factory(send_once, store), orders(1, 2), mails) == ["order-1", "order-2"]
