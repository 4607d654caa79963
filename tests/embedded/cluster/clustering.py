"""Helpers for clusters under a mock clock."""

from contextlib import asynccontextmanager
from random import Random
from typing import NamedTuple

import trio

from tests.embedded.talk import ADMIN, Clock, Talk, append, new_events, pack, read_stream, talk_to
from tests.embedded.web.visiting import document, get
from trio_extreme.embedded import open_cluster
from trio_extreme.wire import schema
from trio_extreme.wire.commands import Command

Result = schema.OperationResult
FAILOVER = 1.0


@asynccontextmanager
async def small_cluster(size=3, seed=0, **options):
    """Open a deterministic cluster in memory."""
    options = {"port": None, "failover_time": FAILOVER, "now": Clock(), "random": Random(seed)} | options
    async with open_cluster(size, **options) as cluster:
        yield cluster


class Awake(Talk):
    """A connection that answers heartbeats."""

    async def hear(self):
        while (reply := await super().hear()) and reply.command == Command.HEARTBEAT_REQUEST:
            await self.stream.send_all(pack(Command.HEARTBEAT_RESPONSE, correlation=reply.correlation))
        return reply


async def talk_with(node):
    return Awake(await node.connect(node.host, node.port))


class Told(NamedTuple):
    """One member in gossip."""

    port: int
    state: str
    is_alive: bool
    epoch: int


async def gossip(node):
    told = document(await get(node, "/gossip"))
    return [Told(one["externalTcpPort"], one["state"], one["isAlive"], one["epochNumber"]) for one in told["members"]]


async def states(node):
    """Return the states in this node's gossip, with dead nodes in parentheses."""
    return [told.state if told.is_alive else f"({told.state})" for told in await gossip(node)]


async def write(talk, stream="people", count=1, expected=-2):
    """Append to a stream, and return the answer."""
    reply = await talk.ask(Command.WRITE_EVENTS, append(stream, new_events(count), expected))
    return None if reply is None else reply.message


async def count(node, stream="people"):
    """Count the events that this node returns."""
    talk = await talk_to(node)
    reply = await talk.ask(Command.READ_STREAM_EVENTS_FORWARD, read_stream(stream), ADMIN)
    await talk.stream.aclose()
    return len(reply.message.events)


async def settle(seconds=0.01):
    """Wait for replication and gossip."""
    await trio.sleep(seconds)


def master_of(cluster):
    assert cluster.master is not None
    return cluster.master


async def master_told_by(talk):
    """Return the master to which a replica redirects a write."""
    request = append("people", new_events(1))
    request.require_master = True
    reply = await talk.ask(Command.WRITE_EVENTS, request)
    assert (reply.command, reply.message.reason) == (Command.NOT_HANDLED, schema.NotHandled.NotHandledReason.NotMaster)
    return schema.NotHandled.MasterInfo.FromString(reply.message.additional_info)
