"""A link in the category of its event puts that event into the category's stream a second time."""

import re

import pytest
import trio

from tests.sessions.steps import always_both_protocols
from tests.support.helpers import new_events
from tests.support.listening import listen, running
from tests.support.pages import read_page
from tests.support.two_replicas import postgres_service, service
from trio_extreme import GroupListener, Handlers, Park, Retry

__all__ = ["postgres_service", "service"]

pytestmark = pytest.mark.node_options(projections=True)

WARNING = "in their own category"
(OF_THE_GUIDE,) = re.findall(r'Park\("(.+?)"\)', read_page("listeners"))


async def fail(event, *_):
    raise KeyError


@always_both_protocols
@pytest.mark.parametrize(("stream", "copies"), [(OF_THE_GUIDE, 1), ("people", 1), ("peo-1", 1), ("people-parked", 2)])
async def test_one_warning_is_logged_if_the_category_gets_duplicates(conn, node, caplog, stream, copies):
    async with running(listener := listen(conn, fail, "people-1", on_error=Retry(1, then=Park(stream)))):
        await listener.reached(await conn.append("people-1", new_events(3)))
    await node.wait_for_projections()
    assert [event.number async for event in conn.read_stream("$ce-people")] == [0, 1, 2] * copies
    assert caplog.text.count(WARNING) == copies - 1


async def test_a_group_listener_warns_too(conn, caplog):
    await conn.create_persistent("people-1", "mail")
    async with running(GroupListener(conn, "people-1", "mail", fail, on_error=Park("people-parked"))):
        await conn.append("people-1", new_events(3))
        await trio.sleep(1)
    assert (await conn.last_number("people-parked"), caplog.text.count(WARNING)) == (2, 1)


@pytest.mark.slow
@pytest.mark.postgres
async def test_partitions_share_the_warning(mock_clock, postgres_service, caplog):
    await postgres_service.write("abcdef", 1)
    async with running(listener := postgres_service.listener(fail, on_error=Park("account-parked"), partitions=4)):
        await postgres_service.catch_up(listener)
    assert caplog.text.count(WARNING) == 1


async def test_a_new_version_on_the_log_is_free_of_the_existing_links(conn, service):
    await service.write()
    async with running(mailer := listen(conn, fail, "account-a", on_error=Park("account-parked"))):
        await mailer.reached(2)
    handlers = Handlers()
    handlers.on("Paid")(service.book)
    await service.check(handlers)
