"""The annotations of a handler may name types that exist only for type checkers."""

import os
from functools import partial, wraps
from typing import TYPE_CHECKING

import pytest
import trio

from tests.support.bridge_apis import AIO, BLOCKING, in_face
from tests.support.scratch_databases import Trio
from trio_extreme import (
    STOP,
    InvalidArgument,
    MemoryCheckpoints,
    NewEvent,
    PersistentSettings,
    blocking,
)
from trio_extreme.telemetry import instrument
from trio_extreme.testing.threaded import serve_event_store

if TYPE_CHECKING:
    from trio_extreme import Event


class UnwatchedTrio(Trio):
    """The check for leaks would count the sockets that the server's thread has not closed yet."""

    def run(self, coroutine):
        trio.run(lambda: coroutine)


@pytest.fixture(params=[UnwatchedTrio(), AIO, BLOCKING], ids=["trio", "aio", "blocking"])
def face(request):
    return request.param


@pytest.fixture
def url():
    with serve_event_store(version="26.1") as server:
        with blocking.open_connection(server.connection_string) as conn:
            conn.append("people", [NewEvent("Born") for _ in range(3)])
        yield server.connection_string


def annotated_handlers(face, seen):
    """Return handlers of each kind, whose annotations cannot be evaluated."""

    def note(event):
        seen.append(event.number)
        return STOP

    async def note_async(event):
        return note(event)

    work = note if face.module is blocking else note_async

    def function(event: Event):
        return work(event)

    def with_a_wrong_union(event: Event | None):
        return work(event)

    @wraps(function)
    def decorated(*args):
        return function(*args)

    class Model:
        def __call__(self, event: Event) -> os.OnlyInStubs:
            return work(event)

    handlers = face.module.Handlers()
    handlers.on("Born")(function)
    combined = face.module.Handlers.all(handlers, face.module.Handlers())
    return [function, with_a_wrong_union, decorated, partial(function), Model(), Model().__call__, handlers, combined]


@pytest.mark.parametrize("is_traced", [False, pytest.param(True, marks=pytest.mark.slow)])
@in_face
async def test_the_types_of_a_handler_need_not_exist_at_run_time(face, url, is_traced):
    seen = []
    handlers = annotated_handlers(face, seen)
    async with face.block(face.module.open_connection(url)) as opened:
        conn = instrument(opened) if is_traced else opened
        for index, handle in enumerate(handlers):
            await face.do(face.module.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints()).run())
            await face.do(conn.create_persistent("people", str(index), PersistentSettings(start_from=0)))
            await face.do(face.module.GroupListener(conn, "people", str(index), handle).run())
    assert seen == [0] * 2 * len(handlers)


@in_face
async def test_the_parameters_of_such_a_handler_are_still_checked(face, url):
    def handle(event: Event, db: object):
        pass

    async with face.block(face.module.open_connection(url)) as conn:
        with pytest.raises(InvalidArgument, match=r"handle must take \(event\)"):
            face.module.Listener(conn, "people", handle, checkpoints=MemoryCheckpoints())
