"""Reads from a cluster whose followers lag, with both clients."""

from functools import partial

import pytest
import trio
from kurrentdbclient import KurrentDBClient

from tests.clients.porting.guide import find_row
from tests.clients.porting.outcomes import PATIENCE, outcome, types
from trio_extreme import NewEvent, blocking, open_connection
from trio_extreme.embedded import open_cluster

pytestmark = pytest.mark.slow


def url_of(nodes):
    return f"kurrentdb://{','.join(f'127.0.0.1:{node.settings.http_port}' for node in nodes)}?tls=false"


async def append(cluster, type):
    async with open_connection(url_of(cluster.nodes), connect=cluster.connect) as writer:
        await writer.append("order-1", NewEvent(type))


async def elect_and_append(cluster):
    """Make the leader a follower that lacks the newest event."""
    previous = cluster.resign(successor=cluster.replicas[0])
    with trio.fail_after(PATIENCE):  # noqa: ASYNC912 - it waits only in the loop
        while cluster.master in (None, previous) or previous not in cluster.replicas:  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.02)
    cluster.lag(previous, 10 * PATIENCE)
    await append(cluster, "After")


async def test_a_read_after_an_election(version, autojump_clock):
    row = find_row("nodePreference=leader")

    async def read_around_election(delay=0, **options):
        async with open_cluster(port=None, version=version, insecure=True) as cluster:
            await cluster.wait_for_master()
            await append(cluster, "Before")
            async with open_connection(url_of(cluster.nodes), connect=cluster.connect) as conn:
                await conn.last_number("order-1")
                await elect_and_append(cluster)
                await trio.sleep(delay)
                return [event.type async for event in conn.read_stream("order-1", **options)]

    # kurrentdbclient cannot run under a mock clock. The next test shows this result.
    theirs = ["Before", "After"]
    row.check(theirs=theirs, ours=await read_around_election(), remedied=await read_around_election(**row.arguments()))
    assert await read_around_election(delay=15) == theirs


def test_kurrentdbclient_reads_from_the_new_leader(version):
    async def main():
        async with open_cluster(version=version, insecure=True, failover_time=0.1) as cluster:
            await cluster.wait_for_master()
            await append(cluster, "Before")
            with await trio.to_thread.run_sync(KurrentDBClient, url_of(cluster.nodes)) as official:
                await trio.to_thread.run_sync(official.get_stream, "order-1")
                await elect_and_append(cluster)
                return types(await trio.to_thread.run_sync(official.get_stream, "order-1"))

    assert trio.run(main) == ["Before", "After"]


def test_a_read_at_the_address_of_a_follower(version):
    row = find_row("nodePreference=leader")

    def compare(url):
        with KurrentDBClient(url) as official, blocking.open_connection(url) as conn:
            read = partial(conn.read_stream, "order-1")
            row.check(
                theirs=outcome(official.get_stream, "order-1"),
                ours=outcome(types, read()),
                remedied=outcome(types, read(**row.arguments())),
            )

    async def main():
        async with open_cluster(version=version, insecure=True) as cluster:
            await cluster.wait_for_master()
            await append(cluster, "Before")
            await trio.to_thread.run_sync(compare, url_of(cluster.replicas[:1]))

    trio.run(main)
