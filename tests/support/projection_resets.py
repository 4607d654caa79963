"""Listeners on the streams of projections, for the tests of resets."""

import json

import pytest

from tests.support.listening import listen
from trio_extreme import CheckpointError, NewEvent, run_listeners


async def run_to_end(conn, seen, store, stream="large", **options):
    async with run_listeners(listener := listen(conn, seen, stream, checkpoints=store, resolve_links=False, **options)):
        await listener.catch_up()


async def remove_event_ref(store, name):
    """Leave the checkpoint as an operator or release 0.14 stores it."""
    await store.store(name, (await store.load(name)).partition(";")[0])


def stops(change):
    return pytest.raises(CheckpointError, match=f"projection that writes .* {change},")


def links(projection):
    metadata = json.dumps({"$v": f"{projection}:-1:1:4"}).encode()
    return [NewEvent("$>", f"0@order-{number}".encode(), metadata=metadata) for number in range(3)]
