"""Each connection has a Trio thread of its own, and the listeners of several connections can share a store."""

import json
import pickle

import pytest
import trio

from tests.support.bridge_apis import PATIENCE, handled_by, in_thread, write
from trio_extreme import STOP, FileCheckpoints, MemoryCheckpoints, SqliteCheckpoints, blocking
from trio_extreme.checkpoints import run_blocking

pytestmark = pytest.mark.versions("26.1")

COUNT = 10


@pytest.mark.parametrize("standby", [False, True])
@pytest.mark.parametrize("kind", [FileCheckpoints, SqliteCheckpoints, lambda _: MemoryCheckpoints()])
def test_listeners_of_several_connections_share_a_store(settings, tmp_path, kind, standby):
    write(settings, COUNT + 1)
    store = kind(tmp_path / "checkpoints")

    def handle(event, *_):
        return STOP if event.number == COUNT else None

    def listen(name):
        with blocking.open_connection(settings) as conn:
            options = {"name": name, "adds_to": {name: []}, "standby": standby}
            blocking.Listener(conn, "people", handle, checkpoints=store, **options).run()

    for listening in [in_thread(listen, name) for name in "abc"]:
        listening.result(PATIENCE)
    assert [handled_by(trio.run(store.load, name)) for name in "abc"] == [COUNT] * 3


async def test_a_run_does_not_load_through_the_session_of_another(tmp_path):
    entered = trio.Event()
    released = trio.Event()
    own_run = trio.lowlevel.current_trio_token()

    async def run_sync(function, *args):
        if is_slow and trio.lowlevel.current_trio_token() is own_run:
            entered.set()
            await released.wait()
        return await run_blocking(function, *args)

    is_slow = False
    store = SqliteCheckpoints(tmp_path / "checkpoints", run_sync=run_sync)
    async with store.hold("a"), trio.open_nursery() as nursery:
        await store.store("a", "1@people")
        is_slow = True
        nursery.start_soon(store.load, "a")
        await entered.wait()
        try:
            loading = in_thread(trio.run, store.load, "a")
            assert await trio.to_thread.run_sync(loading.result, PATIENCE) == "1@people"
        finally:
            released.set()


async def test_a_file_is_written_after_a_waiting_task_was_cancelled(autojump_clock, tmp_path):
    async def slowly(function, *args):
        await trio.sleep(1)
        return function(*args)

    async def give_up():
        with trio.move_on_after(0.5):
            await store.store("b", "2")

    store = FileCheckpoints(tmp_path / "checkpoints", run_sync=slowly)
    async with trio.open_nursery() as nursery:
        for call in [(store.store, "a", "1"), (give_up,), (store.store, "c", "3")]:
            nursery.start_soon(*call)
            await trio.sleep(0.1)
    assert json.loads((tmp_path / "checkpoints").read_text(encoding="utf-8")) == {"a": "1", "c": "3"}


async def test_a_file_store_can_be_sent_to_another_process(tmp_path):
    store = pickle.loads(pickle.dumps(FileCheckpoints(tmp_path / "checkpoints")))  # noqa: S301 - its own pickle
    async with store.hold("a"):
        await store.store("a", "1")
    assert await store.load("a") == "1"


async def test_a_cancelled_holder_releases_the_file(autojump_clock, tmp_path):
    stores = [FileCheckpoints(tmp_path / "checkpoints") for _ in range(2)]
    for store in stores:
        with trio.move_on_after(1):
            async with store.stand_by("a") as try_hold:
                assert await try_hold()
                await trio.sleep_forever()
