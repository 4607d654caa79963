"""A new password reaches `get_credentials` later than the server. Listeners wait for it, and other calls do not."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

import trio_extreme as te
from tests.support.helpers import assert_nothing_left, new_events
from tests.support.listening import Seen, listen, running
from tests.support.tokens import Provider
from trio_extreme.embedded import User, open_node

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

each_delay = pytest.mark.parametrize("meanwhile", ["first", None], ids=["old", "failing"])


class Vault:
    """A store of secrets, which fails while it has none."""

    def __init__(self):
        self.password = "first"
        self.calls = 0

    async def __call__(self):
        self.calls += 1
        await trio.lowlevel.checkpoint()
        if self.password is None:
            raise OSError("the vault does not answer")
        return te.Credentials("shop", self.password)


class Scene:
    def __init__(self, node, conn, writer, admin, vault):
        self.node = node
        self.conn = conn
        self.writer = writer
        self.admin = admin
        self.vault = vault

    async def rotate(self, meanwhile, seconds, task_status=trio.TASK_STATUS_IGNORED):
        self.vault.password = meanwhile
        await self.admin.reset_password("shop", "second")
        # Servers keep the old password for a moment, and an open call for appends for longer.
        await trio.sleep(6)
        task_status.started()
        await trio.sleep(seconds)
        self.vault.password = "second"


@pytest.fixture(params=["23.10", "26.1"], ids=["tcp", "grpc"])
def open_scene(request):
    @asynccontextmanager
    async def open_scene(**changes):
        vault = Vault()
        async with open_node(port=None, version=request.param, users={"shop": User("first")}) as node:
            settings = node.settings.replace(username="", password="", get_credentials=vault, **changes)
            async with (
                te.open_connection(node.settings, connect=node.connect) as writer,
                te.open_admin(node.settings, connect=node.connect) as admin,
                te.open_connection(settings, connect=node.connect) as conn,
            ):
                await writer.append("s", new_events(2))
                await writer.create_persistent("s", "g", te.PersistentSettings(start_from=te.START))
                yield Scene(node, conn, writer, admin, vault)
                await trio.sleep(1)
                assert_nothing_left(conn)

    return open_scene


@each_delay
async def test_listeners_of_each_kind_start_meanwhile_and_share_the_calls(open_scene, meanwhile):
    seen = [Seen() for _ in range(20)]
    of_group = Seen()
    live = Seen()
    async with open_scene() as scene, trio.open_nursery() as nursery:
        conn = scene.conn
        await nursery.start(scene.rotate, meanwhile, 10)
        for each in seen:
            nursery.start_soon(listen(conn, each, "s").run)
            await trio.sleep(0.03)
        nursery.start_soon(te.GroupListener(conn, "s", "g", of_group).run)
        nursery.start_soon(te.FanoutListener(conn, "s", live).run)
        await trio.sleep(2)
        calls = scene.vault.calls
        await trio.sleep(5)
        assert 3 <= scene.vault.calls - calls <= 5
        await trio.sleep(5)
        await scene.writer.append("s", new_events(1))
        assert [await each.wait_for(3) for each in (*seen, of_group)] == [[0, 1, 2]] * 21
        assert await live.wait_for(1) == [2]
        nursery.cancel_scope.cancel()


@each_delay
async def test_an_open_subscription_waits_when_it_reads_on(open_scene, meanwhile):
    async with open_scene() as scene, scene.conn.subscribe("s") as events, trio.open_nursery() as nursery:
        await nursery.start(scene.rotate, meanwhile, 2)
        assert [(await anext(events)).number for _ in range(2)] == [0, 1]


@each_delay
async def test_a_consumer_waits_each_time_that_it_joins_again(open_scene, meanwhile):
    async with open_scene() as scene, scene.conn.subscribe_persistent("s", "g") as events:
        for old, new in (("first", "second"), ("second", "third")):
            scene.vault.password = meanwhile and old
            await scene.admin.reset_password("shop", new)
            await trio.sleep(1)
            await scene.writer.update_persistent("s", "g", te.PersistentSettings(start_from=te.START))
            await trio.sleep(20)
            scene.vault.password = new
            last = (await scene.writer.append("s", new_events(1))).last
            with trio.fail_after(10):
                async for event in events:
                    await events.ack(event)
                    if event.number == last:
                        break
            await trio.sleep(30)


@each_delay
async def test_parking_and_the_appends_of_a_handler_wait(open_scene, meanwhile):
    async def handle(event):
        if event.number == 2:
            raise ValueError("a bad event")
        if event.number == 3:
            await scene.conn.append("replies", te.NewEvent("Replied"))
        await seen(event)

    seen = Seen()
    async with (
        open_scene() as scene,
        running(listen(scene.conn, handle, "s", name="sales", on_error=te.Park("parked"))) as tasks,
    ):
        await seen.wait_for(2)
        await trio.sleep(1)
        await tasks.start(scene.rotate, meanwhile, 2)
        await scene.writer.append("s", new_events(2))
        assert await seen.wait_for(3) == [0, 1, 3]
        written = [event.stream async for event in scene.writer.read_all() if not event.stream.startswith("$")]
        assert sorted(written) == ["parked", "replies", "s", "s", "s", "s"]


@pytest.mark.parametrize(
    ("meanwhile", "text"), [("first", "does not accept"), (None, "get_credentials raised OSError")]
)
@pytest.mark.parametrize("kind", ["listener", "group"])
async def test_the_wait_ends_after_opening_timeout(open_scene, meanwhile, text, kind):
    async with open_scene(opening_timeout=10) as scene, trio.open_nursery() as nursery:
        await nursery.start(scene.rotate, meanwhile, 100)
        listener = (
            listen(scene.conn, Seen(), "s") if kind == "listener" else te.GroupListener(scene.conn, "s", "g", Seen())
        )
        began = trio.current_time()
        with pytest.raises(te.NotAuthenticated, match=text) as caught:
            await listener.run()
        assert 10 <= trio.current_time() - began <= 12
        assert isinstance(caught.value.__cause__, OSError) is (meanwhile is None)


@each_delay
async def test_other_calls_fail_at_once_also_after_a_listener_has_run(open_scene, meanwhile):
    async with open_scene() as scene, trio.open_nursery() as nursery:
        await listen(scene.conn, Seen(stop_at=1), "s").run()
        await nursery.start(scene.rotate, meanwhile, 2)
        for call in (partial(scene.conn.read_event, "s", 0), partial(scene.conn.append, "s", new_events(1))):
            with trio.fail_after(0.01), pytest.raises(te.NotAuthenticated):
                await call()


async def test_a_listener_with_a_password_of_its_own_fails_at_once(open_scene):
    async with open_scene() as scene:
        with trio.fail_after(0.01), pytest.raises(te.NotAuthenticated):
            await listen(scene.conn, Seen(), "s", credentials=te.Credentials("shop", "wrong")).run()


@pytest.mark.parametrize("version", ["23.10", "26.1"], ids=["tcp", "grpc"])
async def test_a_listener_waits_for_the_provider_of_its_tokens(version):
    provider = Provider()
    seen = Seen()
    async with open_node(port=None, version=version, tokens=provider.tokens) as node, trio.open_nursery() as nursery:
        settings = node.settings.replace(username="", password="", get_credentials=provider)
        async with te.open_connection(settings, connect=node.connect) as conn:
            await conn.append("s", new_events(2))
            provider.expire()
            provider.error = OSError("the provider does not answer")
            nursery.start_soon(listen(conn, seen, "s").run)
            await trio.sleep(5)
            provider.error = None
            assert await seen.wait_for(2) == [0, 1]
            nursery.cancel_scope.cancel()
