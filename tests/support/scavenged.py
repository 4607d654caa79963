"""Removing events from a node's log, and watching or disturbing its reads over gRPC."""

import trio

from trio_extreme import NewEvent, StreamMetadata


async def scavenge(conn, **truncations):
    """Truncate each stream before its number, and wait until a scavenge has removed what is hidden.

    The clock has to jump. An underscore in a name stands for a hyphen.
    """
    for stream, number in truncations.items():
        await conn.set_metadata(stream.replace("_", "-"), StreamMetadata(truncate_before=number))
    await conn.scavenge()
    await trio.sleep(1)


def typed(types):
    """Return an event for each letter, with that as its type."""
    return [NewEvent(type_) for type_ in types]


def before_reads(node, action):
    """Await `action(options)` before the node serves each read or subscription."""
    handlers = node._grpc._handlers
    read = handlers["Streams/Read"]

    async def handle(call):
        receive = call.receive_only

        async def receive_and_act():
            request = await receive()
            await action(request.options)
            return request

        call.receive_only = receive_and_act
        await read(call)

    handlers["Streams/Read"] = handle


def record_reads(node):
    """Return a list that gets the options of each read or subscription."""
    calls = []

    async def record(options):
        await trio.lowlevel.checkpoint()
        calls.append(options)

    before_reads(node, record)
    return calls
