"""A `GroupListener` on a stream of links handles the linked events, or stops before it acks a link unhandled."""

import pytest
import trio

from tests.support.apis import each_api
from tests.support.draining import drain
from tests.support.group_users import ADMIN, OPS, SERVERS, connected, each_operator, each_protocol
from tests.support.helpers import new_events
from tests.support.other_clients import create_as_other_clients
from trio_extreme import (
    ALL,
    ANY,
    AccessDenied,
    Acl,
    GroupListener,
    Handlers,
    InvalidArgument,
    NewEvent,
    PersistentSettings,
    Skip,
    blocking,
    open_admin,
)
from trio_extreme.testing import serve_event_store

pytestmark = pytest.mark.usefixtures("autojump_clock")

AT_STREAM = "order-ana@example.com"


def collecting(handled, *types):
    handlers = Handlers()

    async def note(event):
        handled.append(event.stream)

    for name in types or ["Placed"]:
        handlers.on(name)(note)
    return handlers


async def listen(conn, stream, handle, **options):
    with trio.move_on_after(10):
        await GroupListener(conn, stream, "g", handle, **options).run()


async def link(conn, *targets):
    await conn.append("links", [NewEvent("$>", target.encode()) for target in targets])


@pytest.mark.parametrize(("version", "protocol"), [*SERVERS, ("5.0", "tcp")])
@each_operator
async def test_a_default_group_on_a_category_delivers_the_events(version, protocol, operator):
    """Servers up to 5.0 fail to resolve a new link to a stream with an `@` in its name."""
    handled, orders = [], ["order-1", AT_STREAM, "order-2"]
    async with connected(version, protocol, projections=True) as (node, conn):
        await conn.append("order-0", NewEvent("Placed"))
        await node.wait_for_projections()
        await conn.ensure_persistent("$ce-order", "g", credentials=operator)
        for stream in orders:
            await conn.append(stream, NewEvent("Placed"))
        await listen(conn, "$ce-order", collecting(handled))
        assert await drain(conn, "$ce-order") == []
    assert handled == orders


@each_protocol
@pytest.mark.parametrize("options", [{}, {"concurrency": 5}, {"on_error": Skip()}], ids=str)
async def test_the_listener_stops_at_unresolved_links_until_the_group_is_updated(version, protocol, options):
    handled = []
    async with connected(version, protocol, "ops", projections=True) as (node, conn):
        await conn.append("order-0", NewEvent("Placed"))
        await node.wait_for_projections()
        await create_as_other_clients(conn, "$ce-order", "g")
        for number in (1, 2, 3):
            await conn.append(f"order-{number}", NewEvent("Placed"))
        # A supervisor restarts the service more often than the group retries an event.
        for _ in range(12):
            with pytest.raises(InvalidArgument, match="Update it with resolve_link_tos=True"):
                await listen(conn, "$ce-order", collecting(handled), **options)
        await conn.update_persistent("$ce-order", "g", PersistentSettings(resolve_link_tos=True))
        await listen(conn, "$ce-order", collecting(handled), **options)
    assert sorted(handled) == ["order-1", "order-2", "order-3"]


@each_protocol
async def test_links_that_were_parked_before_the_update_bring_their_events(version, protocol):
    handled = []
    async with connected(version, protocol, "ops") as (node, conn):
        await conn.create_persistent("links", "g", PersistentSettings(resolve_link_tos=False))
        await conn.append("orders", NewEvent("Placed"))
        await link(conn, "0@orders")
        await drain(conn, "links", park=True)
        await conn.update_persistent("links", "g", PersistentSettings(start_from=1, resolve_link_tos=True))
        async with open_admin(node.settings, connect=node.connect) as admin:
            await admin.replay_parked("links", "g")
        await listen(conn, "links", collecting(handled))
        assert await drain(conn, "links") == []
    assert handled == ["orders"]


async def test_neither_a_fallback_nor_a_combination_hides_unresolved_links():
    async def log(_):
        pass

    with_fallback = collecting([])
    with_fallback.otherwise(log)
    async with connected("26.1", "grpc", "ops") as (_, conn):
        await create_as_other_clients(conn, "links", "g")
        await link(conn, "0@orders")
        for handlers in (with_fallback, Handlers.all(collecting([]), collecting([], "Paid"))):
            with pytest.raises(InvalidArgument, match="delivers links"):
                await listen(conn, "links", handlers)


@each_api
def test_each_api_stops_at_an_unresolved_link(face):
    async def mail(_):
        pass

    async def main(settings):
        handlers = face.module.Handlers()
        handlers.on("Placed")((lambda _: None) if face.module is blocking else mail)
        async with face.block(face.module.open_connection(settings)) as conn:
            await face.do(conn.create_persistent("links", "g", PersistentSettings(resolve_link_tos=False)))
            await face.do(conn.append("links", NewEvent("$>", b"0@orders")))
            with pytest.raises(InvalidArgument, match="delivers links"):
                await face.do(face.module.GroupListener(conn, "links", "g", handlers).run())

    with serve_event_store(version="26.1") as server:
        face.run(main(server.settings))


@each_protocol
@pytest.mark.parametrize("is_function", [True, False])
async def test_a_handler_that_wants_links_gets_them(version, protocol, is_function):
    handled = []

    async def note(event):
        handled.append(event.stream)

    async with connected(version, protocol) as (_, conn):
        await conn.create_persistent("links", "g", PersistentSettings(resolve_link_tos=False), credentials=OPS)
        await link(conn, "0@orders")
        await listen(conn, "links", note if is_function else collecting(handled, "$>"))
    assert handled == ["links"]


@pytest.mark.parametrize(("version", "protocol"), [*SERVERS, ("5.0", "tcp"), ("4.1.1", "tcp")])
async def test_links_that_lead_to_no_event_do_not_stop_the_listener(version, protocol):
    handled = []
    async with connected(version, protocol) as (_, conn):
        await conn.create_persistent("links", "g", credentials=ADMIN)
        await conn.append("orders", NewEvent("Placed"))
        await conn.append("erased@example.com", NewEvent("Placed"))
        await conn.delete_stream("erased@example.com", expected=ANY, hard=True)
        await link(conn, "7@gone", "junk", "0@links", "0@gone@example.com", "0@erased@example.com", "0@orders")
        await listen(conn, "links", collecting(handled))
        assert await drain(conn, "links") == []
    assert handled == ["orders"]


async def test_a_group_on_all_delivers_the_event_itself_so_its_links_are_ignored():
    handled = []
    async with connected("26.1", "grpc", "admin") as (_, conn):
        await conn.create_persistent(ALL, "g")
        await conn.append("orders", NewEvent("Placed"))
        await link(conn, "0@orders")
        await listen(conn, ALL, collecting(handled))
    assert handled == ["orders"]


async def test_a_link_that_cannot_be_read_stops_all_tasks_and_is_kept():
    async with connected("5.0", "tcp") as (_, conn):
        await conn.create_persistent("links", "g", credentials=ADMIN)
        await conn.append(AT_STREAM, new_events(1))
        await conn.update_metadata(AT_STREAM, acl=Acl(read="auditor"), credentials=ADMIN)
        await link(conn, f"0@{AT_STREAM}")
        with pytest.raises(AccessDenied):
            await listen(conn, "links", collecting([]), concurrency=3)
        assert len(await drain(conn, "links")) == 1
