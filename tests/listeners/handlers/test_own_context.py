"""Each call of a handler starts from the listener's context, and counts as a new call for its commands."""

import json
import signal
import sys
from contextvars import ContextVar
from dataclasses import dataclass

import pytest
import trio
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import sessionmaker
from trio.testing import MockClock

import trio_extreme
from tests.bridge.conftest import server, settings
from tests.sessions.sweep import default_ctrl_c
from tests.support.apis import each_api, handle_until
from tests.support.bridge_apis import BLOCKING, in_face, opened, until
from tests.support.helpers import new_events
from trio_extreme import (
    ALL,
    START,
    STOP,
    DeadLetter,
    EventTypes,
    FileCheckpoints,
    Filter,
    InvalidArgument,
    Listener,
    MemoryCheckpoints,
    Park,
    PersistentSettings,
    PostgresCheckpoints,
    Retry,
    SqliteCheckpoints,
    open_connection,
)
from trio_extreme.checkpoints.sqlalchemy import SqlAlchemyCheckpoints
from trio_extreme.embedded import open_node

__all__ = ["server", "settings"]

pytestmark = pytest.mark.parametrize("version", ["26.1"])

user = ContextVar("user", default=None)
EVENTS = 4


@dataclass
class Charged:
    pass


class Billing:
    """Handlers that send a command as the user that they find, and then set another user."""

    def __init__(self, face, conn):
        self.face = face
        self.conn = conn
        #: The user at the start of each call.
        self.found = []
        #: The numbers of the events whose next call fails.
        self.failing = set()
        self._payments = face.module.Aggregates(
            conn, EventTypes(Charged), initial=int, evolve=lambda n, _: n + 1, metadata=lambda: {"user": user.get()}
        )

    async def note(self, *_):
        self.found.append(user.get())
        user.set("ana")

    async def handle(self, given, *_):
        first = given[0] if isinstance(given, list) else given
        # All calls share one id, which none of them uses twice.
        await self._charge("once", id="x")
        await self._charge("payments")
        await self.note()
        await self.face.sleep(0)
        assert user.get() == "ana"
        if first.number in self.failing:
            self.failing.remove(first.number)
            raise OSError("the bank is away")

    async def handle_twice(self, event):
        await self._charge("once", id="x")
        await self.handle(event)

    def handler(self, kind="function"):
        if kind == "function":
            return self.face.function(self.handle)
        models = [self.face.module.Handlers() for _ in range(3)]
        for model, function in zip(models, [self.note, self.handle, self.note], strict=True):
            model.on("happened")(self.face.function(function))
        return models[1] if kind == "handlers" else self.face.module.Handlers.all(*models)

    def listener(self, handle, stream="people", **options):
        return self.face.module.Listener(self.conn, stream, handle, name="billing", **options)

    async def append(self):
        return await self.face.do(self.conn.append("people", new_events(EVENTS)))

    async def check(self, commands):
        stored = [
            json.loads(event.metadata)["user"] async for event in self.face.each(self.conn.read_stream("payments"))
        ]
        assert (stored, set(self.found), user.get()) == (["service"] * commands, {"service"}, "service")

    async def _charge(self, stream, **arguments):
        await self.face.do(self._payments.decide(stream, lambda _: [Charged()], **arguments))


@pytest.fixture
def play(face, settings):
    """Return a decorator that runs a story in a context whose user is "service"."""

    async def main(story):
        with user.set("service"):
            async with opened(face, settings) as conn:
                await story(Billing(face, conn))

    return lambda story: in_face(lambda face: main(story))(face=face)


LAYOUTS = {
    "memory": lambda _: {"checkpoints": MemoryCheckpoints()},
    "file": lambda path: {"checkpoints": FileCheckpoints(path)},
    "sqlite": lambda path: {"checkpoints": SqliteCheckpoints(path)},
    "memory-batch": lambda _: {"checkpoints": MemoryCheckpoints(), "batch": 2},
    "sqlite-batch": lambda path: {"checkpoints": SqliteCheckpoints(path), "batch": 2},
    "concurrency": lambda _: {"checkpoints": MemoryCheckpoints(), "concurrency": 2, "key": lambda e: e.number % 2},
    "parking-in-the-log": lambda path: {
        "checkpoints": SqliteCheckpoints(path),
        "stream": ALL,
        "filter": Filter.by_stream("people"),
        "on_error": Park("parked"),
        "batch": 2,
    },
}


def check_layout(play, kind, options):
    @play
    async def _(billing):
        written = await billing.append()
        listener = billing.listener(billing.handler(kind), **options)
        await handle_until(billing.face, listener, written)
        await billing.check(EVENTS // (options.get("batch", 1) if kind == "function" else 1))


@each_api
@pytest.mark.parametrize("kind", ["function", "handlers", "all"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_no_command_gets_the_user_of_an_earlier_call(play, path, layout, kind):
    check_layout(play, kind, LAYOUTS[layout](path))


@each_api
def test_handlers_that_your_own_handler_calls_with_a_list(play):
    @play
    async def _(billing):
        async def handle(events):
            await billing.face.do(handlers(events))

        handlers, written = billing.handler("all"), await billing.append()
        listener = billing.listener(billing.face.function(handle), checkpoints=MemoryCheckpoints(), batch=EVENTS)
        await handle_until(billing.face, listener, written)
        await billing.check(EVENTS)


@each_api
@pytest.mark.postgres
@pytest.mark.parametrize(("kind", "options"), [("function", {}), ("all", {"batch": 2})])
def test_with_partitions(play, dsn, kind, options):
    check_layout(play, kind, {"checkpoints": PostgresCheckpoints(dsn), "partitions": 2, **options})


@pytest.mark.parametrize("face", [BLOCKING], ids=["blocking"])
def test_in_a_batch_of_a_framework(play, path):
    store = SqlAlchemyCheckpoints(sessionmaker(create_engine(f"sqlite:///{path}", poolclass=NullPool)))
    check_layout(play, "handlers", {"checkpoints": store, "batch": 2})


@each_api
@pytest.mark.parametrize("on_error", [Retry(1), DeadLetter()], ids=["retry", "dead-letter"])
def test_a_retry_starts_afresh(play, path, on_error):
    @play
    async def _(billing):
        face, billing.failing = billing.face, {1}
        written = await billing.append()
        listener = billing.listener(billing.handler(), checkpoints=SqliteCheckpoints(path), on_error=on_error)
        async with face.block(face.module.run_listeners(listener)):
            await face.do(listener.reached(written))
            if isinstance(on_error, DeadLetter):
                await face.do(listener.retry_dead_letters())
            await until(face, lambda: len(billing.found) == EVENTS + 1)
        await billing.check(EVENTS + 1)


@each_api
@pytest.mark.parametrize("atomic", [False, True])
def test_a_patch_and_clear_start_afresh_and_leave_nothing(play, path, atomic):
    @play
    async def _(billing):
        face, note = billing.face, billing.face.function(billing.note)
        listener = billing.listener(billing.handler(), checkpoints=SqliteCheckpoints(path))
        async with face.block(face.module.run_listeners(listener)):
            await face.do(listener.reached(await billing.append()))
            await face.do(listener.patch(billing.handler(), atomic=atomic))
        await face.do(listener.rebuild(note))
        await billing.check(2 * EVENTS)


@each_api
def test_only_on_trio_do_handlers_start_with_the_variables_that_caught_up_has_set(play):
    @play
    async def _(billing):
        async def caught_up():
            billing.found.append(user.get())
            user.set("live")

        face = billing.face
        note = face.function(billing.note)
        listener = billing.listener(note, checkpoints=MemoryCheckpoints(), caught_up=face.function(caught_up))
        async with face.block(face.module.run_listeners(listener)):
            await until(face, lambda: billing.found)
            await face.do(listener.reached(await billing.append()))
        later = "live" if face.module is trio_extreme else "service"
        assert (billing.found, user.get()) == (["service"] + [later] * EVENTS, "service")


async def without_checkpoint(billing, kind, handle, **options):
    face, conn = billing.face, billing.conn
    if kind == "fanout":
        return face.module.FanoutListener(conn, "people", handle)
    await face.do(conn.create_persistent("people", "group", PersistentSettings(start_from=START)))
    return face.module.GroupListener(conn, "people", "group", handle, **options)


@each_api
@pytest.mark.parametrize(("kind", "options"), [("fanout", {}), ("group", {}), ("group", {"concurrency": 2})])
def test_listeners_without_a_checkpoint(play, kind, options):
    @play
    async def _(billing):
        face = billing.face
        listener = await without_checkpoint(billing, kind, billing.handler(), **options)
        async with face.block(face.module.run_listeners(listener)):
            await billing.append()
            await until(face, lambda: len(billing.found) == EVENTS)
        await billing.check(EVENTS)


@each_api
def test_the_handler_of_a_fanout_may_not_use_an_id_twice(play):
    @play
    async def _(billing):
        face = billing.face
        listener = await without_checkpoint(billing, "fanout", face.function(billing.handle_twice))

        async def serve():
            async with face.block(face.module.run_listeners(listener)):
                await billing.append()
                await until(face, lambda: billing.found or "stopped" in repr(listener))

        with pytest.raises(InvalidArgument, match="has already used id='x'"):
            await serve()


async def test_a_function_that_a_thread_calls_on_trio_gets_the_variables_of_that_thread(conn):
    async def called_back():
        await trio.lowlevel.checkpoint()
        found.append(user.get())
        user.set("cleo")

    def in_thread():
        found.append(user.get())
        user.set("ben")
        trio.from_thread.run(called_back)

    async def handle(_):
        user.set("ana")
        await trio.to_thread.run_sync(in_thread)
        found.append(user.get())
        return STOP

    found = []
    await conn.append("people", new_events(1))
    await Listener(conn, "people", handle, checkpoints=MemoryCheckpoints()).run()
    assert (found, user.get()) == (["ana", "ben", "ana"], None)


def interrupt(handle, version):
    """Run a listener in Trio's main task, until Ctrl-C ends it."""

    async def main():
        async with (
            open_node(port=None, version=version) as node,
            open_connection(node.settings, connect=node.connect) as conn,
        ):
            await conn.append("people", new_events(1))
            await Listener(conn, "people", handle, checkpoints=MemoryCheckpoints()).run()

    with default_ctrl_c(), pytest.raises(KeyboardInterrupt):
        trio.run(main, clock=MockClock(autojump_threshold=0))


def test_ctrl_c_interrupts_a_handler_that_computes(version):
    async def handle(_):
        steps.append("before")
        signal.raise_signal(signal.SIGINT)
        steps.append("after")

    steps = []
    interrupt(handle, version)
    assert steps == ["before"]


def test_ctrl_c_between_two_steps_of_a_handler_is_raised_in_the_handler(version):
    def press(frame, event, _):
        if event == "c_return" and frame.f_globals["__name__"] == "trio_extreme.net.contexts":
            sys.setprofile(None)
            signal.raise_signal(signal.SIGINT)

    async def handle(_):
        sys.setprofile(press)
        try:
            for _ in range(3):
                await trio.sleep(1)
        except KeyboardInterrupt:
            caught.append(True)
            raise
        finally:
            sys.setprofile(None)
        return STOP

    caught = []
    interrupt(handle, version)
    assert caught == [True]
