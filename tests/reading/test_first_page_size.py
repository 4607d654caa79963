"""`first_page_size` with large events and lost connections. `tests/costs/` has its round trips."""

import pytest
import trio

from tests.support.link_reads import ROUND_TRIP, fill, over_link, read, round_trips
from trio_extreme import open_connection
from trio_extreme.engine.page_sizes import PageSizer

pytestmark = [pytest.mark.usefixtures("autojump_clock"), pytest.mark.versions("23.10")]


class PausingDownload(trio.abc.ReceiveStream):
    """Pauses after every 2 MB, because the node enforces its send limit only while its client reads nothing."""

    def __init__(self, stream):
        self._stream = stream
        self._received = 0

    async def receive_some(self, max_bytes=None):
        if self._received > 2_000_000:
            self._received = 0
            await trio.sleep(0.11)
        data = await self._stream.receive_some(max_bytes)
        self._received += len(data)
        return data

    async def aclose(self):
        await self._stream.aclose()


def open_with_pauses(node, first):
    async def connect(host, port):
        stream = await node.connect(host, port)
        return trio.StapledStream(stream, PausingDownload(stream))

    return open_connection(node.settings.replace(first_page_size=first), connect=connect)


async def page_lengths(conn, **options):
    return [len(page) async for page in conn.read_stream("s", **options).pages()]


def losses(caplog):
    return [message for message in caplog.messages if "connecting again" in message]


async def read_across_a_loss(node, settings, pages_before=0):
    """Return the lengths of the pages of a read whose connection is cut while it waits for a page."""

    async def cut():
        await trio.sleep((pages_before + 0.5) * ROUND_TRIP)
        node.faults.kill_connections()

    async with open_connection(settings, connect=node.connect) as conn, trio.open_nursery() as nursery:
        node.faults.delay(ROUND_TRIP)
        nursery.start_soon(cut)
        lengths = await page_lengths(conn)
    return lengths  # noqa: RET504 - flake8-async rejects a return inside the nursery


@pytest.mark.parametrize(
    ("first", "options", "expected"),
    [(128, {}, [128, 72]), (1, {}, [1, 8, 64, 127]), (128, {"page_size": 100}, [100, 100]), (128, {"count": 9}, [9])],
)
async def test_the_lengths_of_pages(node, conn, first, options, expected):
    await fill(conn, "s", 200, 10)
    async with over_link(node, first_page_size=first) as (linked, _):
        assert await page_lengths(linked, **options) == expected


def test_an_empty_page_does_not_enlarge_a_small_first_page():
    sizer = PageSizer(500, first=2)
    sizer.learn(0, 0)
    assert sizer.count == 2


@pytest.mark.parametrize("version", ["4.1.1"])
@pytest.mark.parametrize(("readers", "size"), [(3, 400_000), (50, 60_000)])
@pytest.mark.parametrize(("first", "page_size", "reconnects"), [(128, None, 1), (8, None, 0), (128, 8, 0)])
async def test_large_events_cost_one_reconnect_unless_the_first_page_is_small(
    node, conn, caplog, *, readers, size, first, page_size, reconnects
):
    async def read_whole():
        assert [event.number async for event in linked.read_stream("s", page_size=page_size)] == list(range(40))

    await fill(conn, "s", 40, size)
    async with open_with_pauses(node, first) as linked:
        await round_trips(readers, read_whole)
    assert ["first_page_size=128" in message for message in losses(caplog)] == [True] * reconnects


async def test_many_first_pages_of_one_mib_keep_the_connection(node, conn, caplog):
    await fill(conn, "s", 128, 8192)
    async with open_with_pauses(node, 128) as linked:
        await round_trips(50, lambda: read(linked, "s"))
    assert not losses(caplog)


async def test_a_first_page_above_the_frame_limit_is_requested_again(node, conn, caplog):
    await fill(conn, "s", 100, 10_000)
    async with over_link(node, first_page_size=128, max_frame_size=100_000) as (linked, _):
        assert await read(linked, "s") == 100
    assert not losses(caplog)


@pytest.mark.parametrize(
    ("first", "pages_before", "expected", "is_named"),
    [(128, 0, [8, 64], True), (8, 0, [2, 16], False), (128, 1, [128, 32], False)],
)
async def test_only_the_loss_of_an_enlarged_first_page_names_the_setting(
    node, conn, caplog, *, first, pages_before, expected, is_named
):
    await fill(conn, "s", 200, 10)
    lengths = await read_across_a_loss(node, node.settings.replace(first_page_size=first, page_size=128), pages_before)
    assert lengths[:2] == expected
    assert any("first_page_size" in message for message in losses(caplog)) == is_named


async def test_grpc_ignores_the_setting(node, conn):
    await fill(conn, "s", 200, 10)
    settings = node.settings.replace(grpc=True, port=node.settings.http_port)
    by_default = await read_across_a_loss(node, settings)
    assert await read_across_a_loss(node, settings.replace(first_page_size=128)) == by_default
