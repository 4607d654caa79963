"""Filtered reads over gRPC, during whose search a server sends nothing, behind a proxy that cuts silent calls."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.helpers import numbers
from tests.support.proxy import open_proxy
from tests.support.scavenged import before_reads, typed
from tests.support.service_user import open_service_node
from trio_extreme import Filter, OperationTimedOut, open_connection

pytestmark = pytest.mark.slow

NEEDLE = Filter.by_type("n")


@asynccontextmanager
async def searching(seconds, *, cut_after, version="26.1", **changes):
    """Yield a node whose searches take `seconds[0]`, and a connection to it through a proxy."""

    async def search(options):
        await trio.sleep(seconds[0] if options.HasField("filter") and options.HasField("count") else 0)

    async with (
        open_service_node(port=None, version=version) as node,
        open_proxy(node.connect, timeout=cut_after) as proxy,
    ):
        settings = node.settings.replace(grpc=True, port=node.http_port, **changes)
        async with open_connection(settings, connect=proxy.connect) as conn:
            await conn.append("s", typed("nxn"))
            before_reads(node, search)
            with trio.fail_after(1000):  # noqa: ASYNC100 - the test waits inside
                yield node, conn


@pytest.mark.parametrize(("cut_after", "ends_after"), [(60, 120), (4, 32)])
async def test_a_search_that_is_always_cut_names_the_proxy(cut_after, ends_after, autojump_clock):
    seconds = [100]
    async with searching(seconds, cut_after=cut_after) as (_, conn):
        began, reader = trio.current_time(), conn.read_all(filter=NEEDLE, backwards=True)
        with pytest.raises(
            OperationTimedOut, match=r"Filter.by_type\('n'\) was cut \d times.*proxy.*grpc_read_timeout"
        ):
            await numbers(reader)
        assert trio.current_time() - began == pytest.approx(ends_after, abs=3)
        seconds[0] = 0
        assert await numbers(reader) == [2, 0]


async def test_a_search_whose_call_has_brought_only_the_last_event_again_is_no_progress(autojump_clock, monkeypatch):
    async with searching([0], cut_after=5) as (_, conn):
        monkeypatch.setattr("trio_extreme.embedded.grpc.reading._Reader.read_once", read_and_hang)
        with pytest.raises(OperationTimedOut, match="proxy"):
            await numbers(conn.read_all(filter=NEEDLE))


async def read_and_hang(reader):
    for records in reader._log_pages():
        await reader._send_page(records)
    await trio.sleep_forever()


async def test_a_long_search_succeeds_and_is_logged(autojump_clock, caplog):
    async with searching([130], cut_after=600) as (_, conn):
        assert await numbers(conn.read_all(filter=NEEDLE)) == [0, 2]
    assert len(caplog.messages) == 2
    assert caplog.messages[0].startswith("the server has searched $all for Filter.by_type('n') for 6")
    assert "proxy" not in caplog.text


async def test_a_long_search_outlasts_a_restart(autojump_clock, nursery):
    async def restart():
        await trio.sleep(35)
        node.faults.restart(down=3)

    async with searching([40], cut_after=600) as (node, conn):
        nursery.start_soon(restart)
        assert await numbers(conn.read_all(filter=NEEDLE)) == [0, 2]


async def test_a_search_whose_connection_is_always_closed_ends_too(autojump_clock):
    async with searching([100], cut_after=600) as (node, _), trio.open_nursery() as nursery:

        async def cut():
            while True:
                await trio.sleep(20)
                node.cut_connections()

        nursery.start_soon(cut)
        async with open_connection(node.settings, connect=node.connect) as conn:
            with pytest.raises(OperationTimedOut, match="cut 2 times"):
                await numbers(conn.read_all(filter=NEEDLE))
        nursery.cancel_scope.cancel()


async def test_a_subscription_that_reads_pages_logs_the_cuts_and_goes_on(autojump_clock, caplog):
    seconds = [100]
    async with (
        searching(seconds, cut_after=20, version="22.10") as (_, conn),
        conn.subscribe_all(filter=NEEDLE) as events,
    ):
        with trio.move_on_after(70):
            await anext(events)
        (warning,) = caplog.messages
        assert "had to start again" in warning
        assert "grpc_read_timeout" in warning
        seconds[0] = 0
        assert (await anext(events)).number == 0
