"""Groups of `$all`. The recorded conversation `persistent_all` shows the rest."""

import json

import pytest
from trio.testing import wait_all_tasks_blocked

from tests.embedded.web.visiting import ADMIN, ask, basic, document
from tests.grpc.client import open_client, proposed

FILTER = {"event_type": {"prefix": ["Person"]}, "max": 32}


async def create(client):
    settings = {"max_retry_count": 10, "read_batch_size": 2, "history_buffer_size": 10, "message_timeout_ms": 30_000}
    settings |= {"consumer_strategy": "RoundRobin", "min_checkpoint_count": 1, "max_checkpoint_count": 1}
    options = {"group_name": "group", "settings": settings, "all": {"start": {}, "filter": FILTER}}
    assert (await client.ask("PersistentSubscriptions/Create", **options)).code == "OK"


async def consume(client):
    call = client.call("PersistentSubscriptions/Read")
    options = {"all": {}, "group_name": "group", "buffer_size": 10, "uuid_option": {"string": {}}}
    await call.send({"options": options})
    assert "subscription_confirmation" in await call.next_answer()
    return call


async def take(call, count):
    return [(await call.next_answer())["event"]["event"] for _ in range(count)]


async def test_a_restart_keeps_the_filter_and_the_checkpoint(node, client):
    await create(client)
    for stream in ("people-1", "people-2", "people-3"):
        await client.append(stream, proposed(type="PersonCreated"), proposed(type="Other"))
    call = await consume(client)
    events = await take(call, 3)
    assert [event["stream_identifier"]["stream_name"] for event in events] == ["people-1", "people-2", "people-3"]
    await call.send({"ack": {"ids": [event["id"] for event in events[:2]]}})
    await wait_all_tasks_blocked()
    node.faults.restart()
    async with open_client(node) as other:
        call = await consume(other)
        assert await take(call, 1) == events[2:]
        await other.append("people-4", proposed(type="PersonMoved"))
        assert (await take(call, 1))[0]["metadata"]["type"] == "PersonMoved"
        assert call.answers == []


async def test_a_parked_event_is_replayed(client):
    await create(client)
    await client.append("people", proposed(type="Other"), proposed(type="PersonCreated"))
    call = await consume(client)
    (event,) = await take(call, 1)
    await call.send({"nack": {"ids": [event["id"]], "action": "Park"}})
    await client.ask("PersistentSubscriptions/ReplayParked", all={}, group_name="group", no_limit={})
    (again,) = await take(call, 1)
    assert (again["id"], again["stream_revision"]) == (event["id"], "1")


async def test_settings_and_checkpoint_are_stored_and_shown_as_on_servers(node, client):
    await create(client)
    position = await client.append("people", proposed(type="PersonCreated"))
    call = await consume(client)
    await call.send({"ack": {"ids": [(await take(call, 1))[0]["id"]]}})
    await wait_all_tasks_blocked()
    (entry,) = json.loads(node.store.records("$persistentSubscriptionConfig")[-1].event.data)["entries"]
    stored_filter = {"context": "eventtype", "type": "prefix", "data": "Person", "isAllStream": True}
    assert (entry["startPosition"], entry["filter"]) == ("C:0/P:0", stored_filter)
    *_, checkpoint = node.store.records("$persistentsubscription-$all::group-checkpoint")
    page = document(ask(node.web, "/subscriptions/$all/group/info", basic(*ADMIN)))
    assert json.loads(checkpoint.event.data) == page["lastCheckpointedEventPosition"] == f"C:{position}/P:{position}"


@pytest.mark.parametrize(
    ("stored", "expected"),
    [({"context": "EventType", "type": "Prefix", "data": ["Person"]}, "PersonMoved"), ({}, "Other")],
)
async def test_a_group_that_an_earlier_release_stored_continues(node, client, stored, expected):
    position = await client.append("people", proposed(type="PersonCreated"))
    await client.append("people", proposed(type="Other"), proposed(type="PersonMoved"))
    entry = {"stream": "$all", "group": "group", "historyBufferSize": 10, "readBatchSize": 2, "filter": stored}
    entry |= {"messageTimeout": 30_000, "namedConsumerStrategy": "RoundRobin"}
    await client.append("$persistentSubscriptionConfig", proposed(json.dumps({"entries": [entry]}).encode()))
    await client.append("$persistentsubscription-$all::group-checkpoint", proposed(f'"{position}"'.encode()))
    node.faults.restart()
    async with open_client(node) as other:
        assert (await take(await consume(other), 1))[0]["metadata"]["type"] == expected
