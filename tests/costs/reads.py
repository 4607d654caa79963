"""The costs of reads and subscriptions, on the mock clock."""

from functools import partial
from itertools import product
from math import inf

import trio

from tests.support.shared_link import open_shared_link
from trio_extreme import Filter, NewAppend, NewEvent, Settings, open_connection
from trio_extreme.embedded import open_node

RATES = {"unlimited": inf, "4Mbit": 500_000}
BODY = b"x" * 4000

DENSE = {1: 1000, 8: 150, 200: 10}
"""The events of the stream that is read, by the number of readers. One reader needs several full pages."""

SPARSE = {1: 3000, 8: 2000, 200: 100}
"""The events that the filter leaves out before the one that matches, by the number of readers."""


async def count_bytes(events, wanted=inf):
    delivered = 0
    async for event in events:
        delivered += len(event.data)
        wanted -= 1
        if not wanted:
            break
    return delivered


async def read(conn, data, readers, number):
    if data == "sparse":
        return await count_bytes(conn.read_all(filter=Filter.by_stream("invoice")))
    return await count_bytes(conn.read_stream("scans" if data == "dense" else f"idle-{number}"))


async def subscribe(conn, data, readers, number):
    if data == "sparse":
        async with conn.subscribe_all(filter=Filter.by_stream("invoice")) as events:
            return await count_bytes(events, 1)
    async with conn.subscribe("scans" if data == "dense" else f"idle-{number}") as events:
        return await count_bytes(events, DENSE[readers] if data == "dense" else 2)


async def append_to_each(writer, readers):
    await writer.append_many([NewAppend(f"idle-{number}", NewEvent("Due", BODY[:200])) for number in range(readers)])


async def fill(writer, data, readers):
    if data == "dense":
        for _ in range(DENSE[readers] // 10):
            await writer.append("scans", [NewEvent("Scanned", BODY) for _ in range(10)])
    elif data == "sparse":
        await writer.append("clicks", [NewEvent("Clicked") for _ in range(SPARSE[readers])])
        await writer.append("invoice", NewEvent("Issued", BODY[:200]))
    else:
        await append_to_each(writer, readers)


async def measure(consume, readers, data, protocol, round_trip, rate):  # noqa: PLR0917 - the columns of a row
    """Idle streams have one event. Their subscriptions wait, lose the connection, and then get a second event."""

    async def run(number):
        delivered.append(await consume(conn, data, readers, number))

    delivered = []
    async with (
        open_node(port=None, version="23.10") as node,
        open_connection(node.settings, connect=node.connect) as writer,
        open_shared_link(node.connect, round_trip=round_trip, rate=rate) as link,
    ):
        await fill(writer, data, readers)
        address = Settings.from_url(node.connection_string) if protocol == "grpc" else node.settings
        # The random delay before a reconnect would be most of what is measured.
        async with open_connection(address.replace(reconnect_delay=0), connect=link.connect) as conn:
            before = conn.statistics()
            began = trio.current_time()
            async with trio.open_nursery() as nursery:
                for number in range(readers):
                    nursery.start_soon(run, number)
                if data == "idle" and consume is subscribe:
                    await trio.sleep(30)
                    began = trio.current_time()
                    node.faults.kill_connections()
                    await append_after_reconnect(node, readers)
            seconds = trio.current_time() - began
            # Pages that nobody waits for are a cost too.
            await trio.sleep(round_trip + 0.5)
            after = conn.statistics()
    return {
        "seconds": seconds,
        "requests": after.frames_sent - before.frames_sent,
        "bytes per byte": (after.bytes_received - before.bytes_received) / sum(delivered),
    }


async def append_after_reconnect(node, readers):
    async with open_connection(node.settings, connect=node.connect) as writer:
        await append_to_each(writer, readers)


ROWS = {
    f"{consume.__name__}-{readers}-{data}-{protocol}-{milliseconds}ms-{link}": partial(
        measure, consume, readers, data, protocol, milliseconds / 1000, RATES[link]
    )
    for consume, readers, data, protocol, milliseconds, link in product(
        (read, subscribe), (1, 8, 200), ("dense", "sparse", "idle"), ("tcp", "grpc"), (5, 80), RATES
    )
}
