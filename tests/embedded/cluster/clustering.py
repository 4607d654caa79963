"""Helpers for clusters under a mock clock."""

from random import Random

import trio

from tests.embedded.raw_client import ADMIN, Clock, RawClient, append, connect_raw, new_events, pack, read_stream
from tests.embedded.web.visiting import document, get
from trio_extreme.embedded import open_cluster
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Result = schema.OperationResult
FAILOVER = 1.0


def small_cluster(size=3, seed=0, failover_time=FAILOVER, **options):
    """Open a deterministic cluster in memory."""
    return open_cluster(size, port=None, failover_time=failover_time, now=Clock(), random=Random(seed), **options)


class HeartbeatingClient(RawClient):
    async def receive(self):
        while (reply := await super().receive()) and reply.command == Command.HEARTBEAT_REQUEST:
            await self.stream.send_all(pack(Command.HEARTBEAT_RESPONSE, correlation=reply.correlation))
        return reply


async def connect_with_heartbeats(node):
    return HeartbeatingClient(await node.connect(node.host, node.port))


async def gossip(node, *fields):
    """Return these fields of each member."""
    return [tuple(member[field] for field in fields) for member in document(await get(node, "/gossip"))["members"]]


async def states(node):
    """Return the sorted states in this node's gossip, with dead nodes in parentheses."""
    return sorted(state if is_alive else f"({state})" for state, is_alive in await gossip(node, "state", "isAlive"))


async def write(raw, count=1):
    return (await raw.ask(Command.WRITE_EVENTS, append("people", new_events(count)))).message


async def count_events(node):
    raw = await connect_raw(node)
    reply = await raw.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream("people"), ADMIN)
    await raw.stream.aclose()
    return len(reply.message.events)


async def settle(seconds=0.01):
    """Wait for replication and gossip."""
    await trio.sleep(seconds)


def master_of(cluster):
    assert cluster.master is not None
    return cluster.master


async def redirect_target(raw):
    """Return the master to which a replica redirects a write."""
    request = append("people", new_events(1))
    request.require_master = True
    reply = await raw.ask(Command.WRITE_EVENTS, request)
    assert (reply.command, reply.message.reason) == (Command.NOT_HANDLED, schema.NotHandled.NotHandledReason.NotMaster)
    return schema.NotHandled.MasterInfo.FromString(reply.message.additional_info)
