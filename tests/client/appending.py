"""Appends to several streams, for the tests of `append_many`."""

from trio_extreme import NewAppend, NewEvent

ROUND_TRIP = 0.1


def interleaved(count, streams=7):
    return [NewAppend(f"s-{n % streams}", NewEvent(str(n)), expected=n // streams - 1) for n in range(count)]


async def stored(conn):
    return [int(event.type) async for event in conn.read_all() if event.stream.startswith("s-")]
