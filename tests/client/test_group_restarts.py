"""A quiet group with default settings delivers nothing again after a restart of the server."""

import pytest
import trio

from tests.support.apis import each_api
from tests.support.bridge_apis import wait_until
from tests.support.group_users import ADMIN, connected, each_protocol, restart, shown_settings
from tests.support.helpers import new_events
from tests.support.listening import Seen, running
from trio_extreme import ALL, GroupListener, PersistentSettings, blocking
from trio_extreme.testing.threaded import serve_event_store

CHECKPOINTS = "$persistentsubscription-orders::g-checkpoint"


@each_protocol
@pytest.mark.parametrize("create", ["create_persistent", "ensure_persistent"])
@pytest.mark.parametrize("count", [1, 7])
async def test_no_event_comes_again(version, protocol, create, count, autojump_clock):
    seen = Seen()
    async with connected(version, protocol) as (node, conn):
        await getattr(conn, create)("orders", "g", credentials=ADMIN)
        async with running(GroupListener(conn, "orders", "g", seen)):
            await conn.append("orders", new_events(count))
            await trio.sleep(60)
            await restart(node)
        assert await conn.last_number(CHECKPOINTS, credentials=ADMIN) == 0
    assert seen.checkpoints == list(range(count))


@pytest.mark.parametrize(
    ("given", "least"), [({}, 10), ({"checkpoint_min_count": 1}, 1), ({"checkpoint_max_count": 5}, 5)], ids=str
)
async def test_a_group_on_the_log_waits_for_ten_events(given, least, autojump_clock):
    async with connected("26.1", "grpc", "admin") as (node, conn):
        await conn.create_persistent(ALL, "g", PersistentSettings(**given))
        assert (await shown_settings(node, ALL)).checkpoint_min_count == least


@each_api
@pytest.mark.parametrize("version", ["22.10", "26.1"], ids=["tcp", "grpc"])
@pytest.mark.slow
def test_each_api_gets_no_event_again(face, version):
    async def take(count):
        async with face.block(face.module.open_connection(server.settings)) as conn:
            await face.do(conn.ensure_persistent("orders", "g"))
            await face.do(conn.append("orders", new_events(count)))
            async with face.block(conn.subscribe_persistent("orders", "g")) as events:
                for _ in range(count):
                    numbers.append((event := await face.next(events)).number)
                    await face.do(events.ack(event))

    def has_stored_all():
        return [int(event.json()) for event in admin.read_stream(CHECKPOINTS, missing_ok=True)][-1:] == [2]

    numbers = []
    with serve_event_store(version=version) as server:
        face.run(take(3))
        with blocking.open_connection(server.settings) as admin:
            wait_until(has_stored_all)
        server.call(lambda node: node.faults.restart(0))
        face.run(take(1))
    assert numbers == [0, 1, 2, 3]
