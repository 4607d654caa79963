"""Groups of a stream over gRPC. The recorded conversations `persistent_…` show the rest."""

import pytest
import trio

from tests.grpc.client import named, open_client, proposed

SETTINGS = {"max_retry_count": 2, "read_batch_size": 2, "history_buffer_size": 10, "message_timeout_ms": 30_000}


async def create(client, start=None, **settings):
    stream = named("jobs") | (start or {"start": {}})
    call = await client.ask(
        "PersistentSubscriptions/Create", group_name="group", stream=stream, settings=SETTINGS | settings
    )
    assert call.code == "OK"


async def consume(client):
    call = client.call("PersistentSubscriptions/Read")
    options = {"group_name": "group", "buffer_size": 10, "uuid_option": {"string": {}}}
    await call.send({"options": named("jobs") | options})
    assert "subscription_confirmation" in await call.next_answer()
    return call


async def info(client):
    call = await client.ask("PersistentSubscriptions/GetInfo", **named("jobs"), group_name="group")
    return call.answers[0]["subscription_info"]


@pytest.mark.parametrize("version", ["22.10", "26.1"])
async def test_a_consumer_that_leaves_parks_nothing(node, client):
    await create(client)
    await client.append("jobs", proposed())
    for retries in range(6):
        async with open_client(node) as other:
            call = await consume(other)
            assert (await call.next_answer())["event"]["retry_count"] == retries
            call.request.reset()
            await trio.sleep(0.1)
    assert "parked_message_count" not in await info(client)
