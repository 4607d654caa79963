"""Creates and joins a persistent subscription with the gRPC client in client.py."""

from tests.grpc.client import named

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
