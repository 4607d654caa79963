"""Groups of a stream over gRPC. The recorded conversations `persistent_…` show the rest."""

import pytest
import trio

from tests.embedded.web.visiting import ADMIN, ask, basic, document
from tests.grpc.client import named, open_client, proposed
from tests.grpc.consuming import SETTINGS, consume, create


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


@pytest.mark.parametrize("method", ["Create", "Update"])
async def test_the_largest_number_in_the_older_field_is_the_end(client, method):
    """The official Node.js client says so by default."""
    if method == "Update":
        await create(client)
    settings = SETTINGS | {"revision": 2**64 - 1}
    call = await client.ask(f"PersistentSubscriptions/{method}", **named("jobs"), group_name="group", settings=settings)
    assert (call.code, (await info(client))["start_from"]) == ("OK", "-1")


async def test_a_resolved_event_has_the_position_of_its_link(client):
    await client.append("orders", proposed())
    position = await client.append("jobs", proposed(b"0@orders", type="$>"))
    await create(client, resolve_links=True)
    delivered = (await (await consume(client)).next_answer())["event"]
    assert delivered["event"]["stream_identifier"] == {"stream_name": "orders"}
    assert [part["commit_position"] for part in (delivered, delivered["event"], delivered["link"])] == [position] * 3


@pytest.mark.parametrize("extra_statistics", [True, False])
async def test_extra_statistics_are_the_milliseconds_until_each_ack(node, client, extra_statistics):
    await create(client, extra_statistics=extra_statistics)
    call = await consume(client)
    for seconds in (0.1, 0.6, 0.2):
        await client.append("jobs", proposed())
        event = (await call.next_answer())["event"]["event"]
        await trio.sleep(seconds)
        await call.send({"ack": {"ids": [event["id"]]}})
    await trio.sleep(1)
    (consumer,) = (await info(client))["connections"]
    figures = {one["key"]: int(one["value"]) for one in consumer.get("observed_measurements", ())}
    (on_page,) = document(ask(node.web, "/subscriptions/jobs/group/info", basic(*ADMIN)))["connections"]
    assert {one["key"]: one["value"] for one in on_page["extraStatistics"]} == figures
    expected = {"Mean": 300, "Median": 200, "Fastest": 100, "Quintile 5": 600, "Highest": 600}
    assert figures.items() >= expected.items() if extra_statistics else figures == {}
