"""A subclass of `Handlers` keeps its own `__call__` in every API."""

from functools import wraps

import pytest

from tests.support.apis import handle_until
from tests.support.bridge_apis import AIO, BLOCKING, in_face, opened
from tests.support.helpers import new_events
from trio_extreme import MemoryCheckpoints
from trio_extreme.testing.threaded import serve_event_store


@pytest.mark.parametrize("face", [AIO, BLOCKING], ids=["aio", "blocking"])
@in_face
async def test_an_override_with_the_name_of_the_original_is_called(face):
    class Recording(face.module.Handlers):
        @wraps(face.module.Handlers.__call__)
        @face.function
        async def __call__(self, event):
            numbers.append(event.number)

    numbers = []
    with serve_event_store() as server:
        async with opened(face, server.settings) as conn:
            written = await face.do(conn.append("people", new_events(2)))
            listener = face.module.Listener(conn, "people", Recording(), checkpoints=MemoryCheckpoints())
            await handle_until(face, listener, written)
    assert numbers == [0, 1]
