"""A link in the category of its event would put that event into the category's stream a second time."""

import re

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.pages import read_page
from tests.support.two_replicas import service
from trio_extreme import (
    START,
    GroupListener,
    Handlers,
    InvalidArgument,
    MemoryCheckpoints,
    Park,
    PersistentSettings,
    Retry,
)

__all__ = ["service"]

with_projections = pytest.mark.node_options(projections=True)

REMEDY = r"in 'people-parked', .* Park\('parked-people'\)"
(OF_THE_GUIDE,) = re.findall(r'Park\("(.+?)"\)', read_page("listeners"))


async def fail(event, *_):
    raise KeyError


async def write(conn, node):
    written = await conn.append("people-1", new_events(3))
    await node.wait_for_projections()
    return written


async def numbers_in(conn, node, stream):
    await node.wait_for_projections()
    return [event.number async for event in conn.read_stream(stream, missing_ok=True)]


@with_projections
@always_both_protocols
@pytest.mark.parametrize("stream", [OF_THE_GUIDE, "people", "peo-1"])
async def test_a_link_in_another_category_doubles_nothing(conn, node, stream):
    written = await write(conn, node)
    async with running(listener := listen(conn, fail, "people-1", on_error=Retry(1, then=Park(stream)))):
        await listener.reached(written)
    assert await numbers_in(conn, node, "$ce-people") == await numbers_in(conn, node, stream) == [0, 1, 2]


@with_projections
@always_both_protocols
async def test_a_listener_stops_before_it_doubles_an_event(conn, node):
    written, store = await write(conn, node), MemoryCheckpoints()
    with trio.fail_after(10), pytest.raises(InvalidArgument, match=REMEDY):
        await listen(conn, fail, "people-1", checkpoints=store, on_error=Park("people-parked")).run()
    async with running(listener := listen(conn, fail, "people-1", checkpoints=store, on_error=Park("parked-people"))):
        await listener.reached(written)
    assert await numbers_in(conn, node, "$ce-people") == await numbers_in(conn, node, "parked-people") == [0, 1, 2]


@with_projections
async def test_a_group_listener_stops_too(conn, node):
    await conn.create_persistent("people-1", "mail", PersistentSettings(start_from=START))
    await write(conn, node)
    with trio.fail_after(10), pytest.raises(InvalidArgument, match=REMEDY):
        await GroupListener(conn, "people-1", "mail", fail, on_error=Park("people-parked")).run()
    async with running(GroupListener(conn, "people-1", "mail", fail, on_error=Park("parked-people"))):
        await trio.sleep(1)
    assert await numbers_in(conn, node, "$ce-people") == [0, 1, 2]
    assert sorted(await numbers_in(conn, node, "parked-people")) == [0, 1, 2]


@always_both_protocols
async def test_without_projections_any_stream_will_do(conn):
    async with running(listener := listen(conn, fail, "people-1", on_error=Park("people-parked"))):
        await listener.reached(await conn.append("people-1", new_events(3)))
    assert [event.number async for event in conn.read_stream("people-parked")] == [0, 1, 2]


async def test_a_new_version_on_the_log_is_free_of_the_existing_links(conn, service):
    await service.write()
    async with running(mailer := listen(conn, fail, "account-a", on_error=Park("account-parked"))):
        await mailer.reached(2)
    handlers = Handlers()
    handlers.on("Paid")(service.book)
    await service.check(handlers)
