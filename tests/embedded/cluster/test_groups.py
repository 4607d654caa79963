"""Persistent subscriptions run only on the master."""

import trio

from tests.embedded.cluster.clustering import master_of, settle, small_cluster, talk_with, write
from tests.embedded.groups import competing
from trio_extreme.wire.commands import Command

CREATE = competing.create(event_stream_id="people", max_retry_count=10)
CONNECT = competing.connect(stream="people")


async def connect(talk):
    """Connect a consumer and return the event numbers that it gets."""
    confirmed, *pushed = await connect_and_hear(talk)
    assert confirmed.command == Command.PERSISTENT_SUBSCRIPTION_CONFIRMATION
    return [reply.message.event.event.event_number for reply in pushed]


async def connect_and_hear(talk):
    await talk.tell(Command.CONNECT_TO_PERSISTENT_SUBSCRIPTION, CONNECT)
    return await talk.hear_for(0.5)


async def test_groups_move_with_the_master(autojump_clock):
    async with small_cluster() as cluster:
        old = master_of(cluster)
        talk = await talk_with(old)
        created = await talk.ask(Command.CREATE_PERSISTENT_SUBSCRIPTION, CREATE)
        assert created.message.result == 0
        await write(talk, count=3)
        assert await connect(talk) == [0, 1, 2]
        (refused,) = await connect_and_hear(await talk_with(cluster.replicas[0]))
        assert refused.command == Command.NOT_HANDLED
        cluster.isolate(old)
        new = await cluster.wait_for_master()
        await settle()
        # The old master drops its consumers, and the new one delivers the unacked events again.
        dropped = await talk.hear()
        assert dropped.command == Command.SUBSCRIPTION_DROPPED
        assert await connect(await talk_with(new)) == [0, 1, 2]
        (refused,) = await connect_and_hear(talk)
        assert refused.command == Command.NOT_HANDLED


async def test_a_group_writes_nothing_where_its_node_is_no_master(autojump_clock):
    async with small_cluster() as cluster:
        talk = await talk_with(master_of(cluster))
        await talk.ask(Command.CREATE_PERSISTENT_SUBSCRIPTION, CREATE)
        await write(talk, count=3)
        await connect(talk)
        for _ in range(3):
            killed = cluster.kill()
            await cluster.wait_for_master()
            cluster.start(killed)
            await trio.sleep(5)
            assert len({node.store.log.end for node in cluster.nodes}) == 1
        assert await connect(await talk_with(master_of(cluster))) == [0, 1, 2]
