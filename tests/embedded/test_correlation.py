"""The node reads `$correlationId` as servers 23.10 and 26.1 do."""

import json

import pytest
import trio

from trio_extreme import START, ConsumerStrategy, NewEvent, PersistentSettings, open_admin

pytestmark = [pytest.mark.versions("26.1"), pytest.mark.node_options(projections=True)]

ON_SERVERS = [("r7", "r7"), (42, "42"), (True, "True"), ("", ""), ("2026-01-02T03:04:05Z", "01/02/2026 03:04:05")]


async def place(conn, *correlations):
    events = [NewEvent.json("Placed", {}, {"$correlationId": value}) for value in correlations]
    await conn.append("order-1", events)
    await trio.sleep(1)
    return events


async def ids_in(conn, stream):
    return [event.id async for event in conn.read_stream(stream, missing_ok=True)]


async def test_projections_make_a_text_of_a_correlation_id(conn):
    *events, _ = await place(conn, *[value for value, _ in ON_SERVERS], None)
    assert [await ids_in(conn, f"$bc-{text}") for _, text in ON_SERVERS] == [[event.id] for event in events]
    links = [json.loads(link.metadata) async for link in conn.read_stream("$ce-order", resolve_links=False)]
    assert [link.get("$correlationId") for link in links] == [*(text or None for _, text in ON_SERVERS), None]


@pytest.mark.parametrize("correlation", [{"id": 1}, [1]])
async def test_an_object_or_a_list_faults_the_projection_for_good(node, conn, correlation):
    first, *_ = await place(conn, "a", correlation, "a")
    async with open_admin(node.settings, connect=node.connect) as admin:
        for _ in range(2):
            assert (await admin.projection("$by_correlation_id")).status == "Faulted"
            await admin.enable_projection("$by_correlation_id")
            await trio.sleep(1)
    assert await ids_in(conn, "$bc-a") == [first.id]
    assert len(await ids_in(conn, "$ce-order")) == 3


@pytest.mark.parametrize(
    ("metadata", "consumers"),
    [
        ({"tags": [1], "$correlationId": "order-7", "user": {"id": 1}}, 1),
        ({"user": {"id": 1}, "$correlationId": "order-7"}, 2),
        ({"$correlationId": 7}, 2),
    ],
)
async def test_a_group_pins_only_by_a_text_before_any_nested_object(conn, metadata, consumers):
    strategy, got = ConsumerStrategy.PINNED_BY_CORRELATION, set()
    settings = PersistentSettings(start_from=START, resolve_link_tos=True, named_consumer_strategy=strategy)
    await conn.create_persistent("$ce-order", "group", settings)

    async def consume(number, task_status):
        async with conn.subscribe_persistent("$ce-order", "group") as events:
            task_status.started()
            async for _ in events:
                got.add(number)

    async with trio.open_nursery() as nursery:
        for number in range(2):
            await nursery.start(consume, number)
        for number in range(4):
            await conn.append(f"order-{number}", NewEvent.json("Placed", {}, metadata))
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert len(got) == consumers
