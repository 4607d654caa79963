"""A call that sends one request stops reading its events once they cannot fit into that request."""

import threading

import pytest

from tests.support.apis import each_api
from tests.support.bridge_apis import in_face, opened
from tests.telemetry.conftest import spans
from trio_extreme import FrameTooLarge, InvalidArgument, NewAppend, NewEvent
from trio_extreme.telemetry import instrument
from trio_extreme.testing import serve_event_store

__all__ = ["spans"]

LIMIT = 100_000
GIVE_UP = 10_000
"""A source counts as endless, without filling the memory if the call does not stop."""


class Lines:
    """An iterable that is no iterator, like a lazy query."""

    def __init__(self, size=1000):
        self.data = bytes(size)
        self.taken = 0
        self.threads = set()

    def __iter__(self):
        for self.taken in range(1, GIVE_UP):
            self.threads.add(threading.current_thread())
            yield NewEvent("Line", self.data)
        pytest.fail("the call did not stop reading")


async def write_in_transaction(face, conn, lines):
    async with face.block(conn.transaction("file", expected=-1)) as transaction:
        await face.do(transaction.write(iter(lines)))


CALLS = {
    "append": lambda face, conn, lines: face.do(conn.append("file", iter(lines))),
    "append of an iterable": lambda face, conn, lines: face.do(conn.append("file", lines)),
    "append_many": lambda face, conn, lines: face.do(
        conn.append_many([NewAppend("file", NewEvent("Opened")), NewAppend("file", lines)])
    ),
}
OVER_TCP = {"transaction": write_in_transaction}
OVER_GRPC = {
    "append_atomically": lambda face, conn, lines: face.do(conn.append_atomically([NewAppend("file", lines)])),
    "endless appends": lambda face, conn, lines: face.do(
        conn.append_atomically(NewAppend(f"file-{number}", event) for number, event in enumerate(lines))
    ),
    "endless lists": lambda face, conn, lines: face.do(
        conn.append_atomically(NewAppend(f"file-{number}", [event]) for number, event in enumerate(lines))
    ),
}


@pytest.fixture(scope="module", params=["23.10", "26.1"])
def settings(request):
    with serve_event_store(version=request.param) as server:
        yield server.settings.replace(max_frame_size=LIMIT)


@each_api
@pytest.mark.parametrize("is_traced", [False, True], ids=["plain", "traced"])
@in_face
async def test_each_call_stops_reading_at_the_limit(face, settings, spans, is_traced):
    async with opened(face, settings) as plain:
        conn = instrument(plain, tracer_provider=spans.provider) if is_traced else plain
        for name, call in (CALLS | (OVER_GRPC if settings.grpc else OVER_TCP)).items():
            for size, most in (1000, 100), (0, 5001):
                lines = Lines(size)
                with pytest.raises(FrameTooLarge, match=r"the limit is 100,000 \(max_frame_size\)"):
                    await call(face, conn, lines)
                assert 0.9 * most < lines.taken <= most, name
                assert lines.threads == {threading.current_thread()}, name
        assert await face.do(conn.last_number("file")) is None


@each_api
@in_face
async def test_a_generator_just_below_the_limit_is_written(face, settings):
    async with opened(face, settings) as conn:
        result = await face.do(conn.append("large", (NewEvent("Line", bytes(9800)) for _ in range(10))))
        assert result.last - result.first == 9


@each_api
@in_face
async def test_an_endless_source_of_other_values_is_refused_at_the_first(face, settings):
    async with opened(face, settings) as conn:
        numbers = iter(range(GIVE_UP))
        with pytest.raises(InvalidArgument, match="must be NewEvent objects, not int"):
            await face.do(conn.append("file", numbers))
        with pytest.raises(InvalidArgument, match=r"must hold NewAppend.*not int"):
            await face.do(conn.append_atomically(numbers))
        assert next(numbers) == 2


def test_a_new_append_stops_reading_at_the_largest_frame():
    lines = Lines(1_000_000)
    with pytest.raises(FrameTooLarge, match="the limit is 67,108,864"):
        NewAppend("file", iter(lines))
    assert lines.taken == 68
