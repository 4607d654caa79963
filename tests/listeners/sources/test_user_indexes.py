"""A user-defined index that is not loaded yet, is stopped, or is being built."""

import pytest
import trio

from tests.support.apis import each_api
from tests.support.helpers import new_events, problem_of
from tests.support.indexes import UserIndex, connect, follow, read
from tests.support.listening import listen
from trio_extreme import (
    ALL,
    BadRequest,
    Filter,
    ListenerState,
    NotReady,
    PostgresCheckpoints,
    SqliteCheckpoints,
    run_listeners,
)
from trio_extreme.embedded import run_inline
from trio_extreme.testing import serve_event_store

pytestmark = pytest.mark.versions("26.1")


@pytest.fixture
def index(monkeypatch):
    return UserIndex(monkeypatch)


@pytest.mark.parametrize("restarts", [True, False], ids=["restarted", "stopped"])
@pytest.mark.parametrize(
    ("select", "name"),
    [(Filter.by_index, "$idx-user-a"), (Filter.by_stream, "$idx-user-a"), (Filter.by_index, "$idx-user-č")],
)
async def test_a_listener_waits_for_its_index(conn, node, seen, *, restarts, select, name, monkeypatch, caplog):
    index = UserIndex(monkeypatch, name)
    listener = listen(conn, seen, ALL, filter=select(name))
    async with run_listeners(listener) as service:
        # The restart and the longest random delay before the next attempt to connect take six seconds together.
        for count, (seconds, warnings) in enumerate([(70, 2), (10, 1)], 1):
            caplog.clear()
            index.is_loaded = False
            written = await conn.append("order-1", new_events(1))
            if restarts:
                node.faults.restart(down=1)
            await trio.sleep(seconds)
            assert (listener.status.state, service.is_ready) == (ListenerState.OFFLINE, True)
            assert "index" in problem_of(service)
            assert sum(name in text and text.startswith("the connection") for text in caplog.messages) == warnings
            index.is_loaded = True
            await listener.reached(written)
            await trio.sleep(30)
            assert (listener.status.state, problem_of(service)) == (ListenerState.LIVE, None)
            assert len(seen.checkpoints) == count


async def test_a_standby_takes_over_while_the_index_is_loading(conn, node, index, seen, path):
    def replica(conn):
        store = SqliteCheckpoints(path, run_sync=run_inline)
        return listen(conn, seen, ALL, filter=index.filter, checkpoints=store, standby=True)

    async with connect(node) as other, trio.open_nursery() as nursery:
        async with run_listeners(replica(conn)):
            await nursery.start(replica(other).run)
            await trio.sleep(15)
            index.is_loaded = False
        await conn.append("order-1", new_events(1))
        await trio.sleep(5)
        index.is_loaded = True
        await seen.wait_for(1)
        nursery.cancel_scope.cancel()


async def test_a_paused_listener_notices_that_the_index_is_back(conn, index, seen):
    async with run_listeners(listener := listen(conn, seen, ALL, filter=index.filter)) as service:
        index.is_loaded = False
        await conn.append("order-1", new_events(1))
        await trio.sleep(5)
        await listener.pause()
        index.is_loaded = True
        await trio.sleep(30)
        assert problem_of(service) is None


async def test_catch_up_outlasts_the_timeout_of_a_read(node, index, seen):
    async with (
        connect(node, operation_timeout=2) as conn,
        run_listeners(listener := listen(conn, seen, ALL, filter=index.filter)),
    ):
        index.is_loaded = False
        await conn.append("order-1", new_events(1))
        with pytest.raises(NotReady, match="orders"):
            await read(conn, Filter.by_index("$idx-user-orders:10"))
        with pytest.raises(trio.TooSlowError), trio.fail_after(10):
            await listener.catch_up()
        index.is_loaded = True
        await listener.catch_up()
        assert len(seen.checkpoints) == 1


@pytest.mark.parametrize("call", [read, follow])
async def test_a_misspelt_name_fails_at_once(conn, index, call):
    await call(conn, index.filter)
    for _ in range(2):
        with pytest.raises(BadRequest, match="ordrs"), trio.fail_after(1):
            await call(conn, Filter.by_index("$idx-user-ordrs"))


@pytest.mark.parametrize("empty_reads", range(8))
async def test_the_first_entry_of_an_index_is_no_sign_of_a_scavenge(conn, index, empty_reads):
    written = await conn.append("order-1", new_events(2))
    index.empty_reads = empty_reads
    assert await follow(conn, index.filter, after=written.position) == []


@each_api
@pytest.mark.parametrize("partitions", [None, pytest.param(2, marks=pytest.mark.postgres)])
def test_a_listener_survives_in_each_api(face, partitions, index, path, request):
    store = PostgresCheckpoints(request.getfixturevalue("dsn")) if partitions else SqliteCheckpoints(path)
    handled = []

    async def handle(event, _db):
        handled.append(event.number)

    async def main():
        async with face.block(face.module.open_connection(server.settings)) as conn:
            options = {"checkpoints": store, "filter": index.filter, "partitions": partitions}
            listener = face.module.Listener(conn, ALL, face.function(handle), **options)
            async with face.block(face.module.run_listeners(listener)):
                await face.do(listener.reached(await face.do(conn.append("order-1", new_events(1)))))
                index.is_loaded = False
                written = await face.do(conn.append("order-1", new_events(1)))
                while listener.status.state is not ListenerState.OFFLINE:
                    await face.sleep(0.01)
                index.is_loaded = True
                await face.do(listener.reached(written))

    with serve_event_store(version="26.1") as server:
        face.run(main())
    assert handled == [0, 1]
