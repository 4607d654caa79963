"""Appends to several streams, where the recordings `v2_…` end: faults, elections, groups and sizes."""

import json

import pytest
import trio

from tests.grpc.appending import append, lengths, record, to_new_streams
from tests.grpc.client import named, open_client, read_options
from tests.grpc.consuming import consume, create
from trio_extreme.embedded import open_cluster
from trio_extreme.wire.commands import Command


async def test_a_lost_answer_is_a_fault_of_appends(node, client):
    request = to_new_streams("a", "b", "a")
    node.faults.drop_reply(Command.WRITE_EVENTS, kill=True)
    assert (await append(client, request)).failure is not None
    async with open_client(node) as other:
        (answer,) = (await append(other, request)).answers
    assert answer["revisions"] == [{"stream": "a", "revision": "1"}, {"stream": "b", "revision": "0"}]
    assert lengths(node, "a", "b") == [2, 1]


async def test_a_node_that_is_not_ready_writes_nothing(node, client):
    with node.faults.not_ready():
        assert (await append(client, to_new_streams("a", "b"))).code == "UNAVAILABLE"
    assert lengths(node, "a", "b") == [0, 0]


async def test_an_append_during_an_election_times_out_and_may_be_written(autojump_clock):
    async with open_cluster(port=None, version="26.1", insecure=True) as cluster, open_client(cluster.master) as client:
        request = to_new_streams("a", "b")
        await client.connection.ping()
        cluster.resign()
        call = await append(client, request)
        assert (call.code, call.details[0]["reason"]) == ("DEADLINE_EXCEEDED", "OPERATION_TIMEOUT")
        await trio.sleep(10)
        async with open_client(cluster.master) as other:
            assert (await append(other, request)).code == "OK"
        assert [lengths(node, "a", "b") for node in cluster.nodes] == [[1, 1]] * 3


async def test_subscribers_and_groups_get_the_events(client):
    await create(client)
    consumer = await consume(client)
    subscriber = client.call("Streams/Read")
    await subscriber.send({"options": read_options("b", count=None, subscription={})}, end=True)
    assert [*await subscriber.next_answer(), *await subscriber.next_answer()] == ["confirmation", "caught_up"]
    await append(client, to_new_streams("jobs", "b"))
    for call, stream in ((consumer, "jobs"), (subscriber, "b")):
        assert (await call.next_answer())["event"]["event"]["stream_identifier"] == {"stream_name": stream}


@pytest.mark.parametrize("value", [{}, {"list_value": {"values": [{}]}}])
async def test_a_property_without_a_value_ends_subscriptions_and_consumers(client, value):
    await create(client)
    assert (await append(client, {"records": [record("jobs"), record("jobs", properties={"p": value})]})).code == "OK"
    consumer = await consume(client)
    subscriber = await client.ask("Streams/Read", **read_options("jobs", count=None, subscription={}))
    await consumer.ended.wait()
    for call in (consumer, subscriber):
        assert (call.code, sum("event" in answer for answer in call.answers)) == ("UNKNOWN", 1)


async def test_properties_come_back_as_json(client):
    values = {"a": -0.5, "b": 1e100, "c": float("-inf")}
    properties = {name: {"number_value": value} for name, value in values.items()}
    properties |= {'"\\': {"string_value": "\0😀"}, "d": {"list_value": {}}}
    await append(client, {"records": [record("s", properties=properties)]})
    (answer,) = (await client.ask("Streams/Read", **read_options("s"))).answers
    schema = {"$schema.name": "tested", "$schema.format": "Json"}
    expected = values | {"c": "-Infinity", '"\\': "\0😀", "d": []} | schema
    assert json.loads(answer["event"]["event"]["custom_metadata"]) == expected


async def test_names_that_differ_in_more_than_case_are_two_streams(node, client):
    await append(client, to_new_streams("straße", "STRASSE"))
    assert lengths(node, "straße", "STRASSE") == [1, 1]


@pytest.mark.parametrize("expected", [-5, -6])
async def test_a_living_stream_that_is_expected_to_be_deleted_is_not_written(node, client, expected):
    await append(client, to_new_streams("a"))
    checks = [{"stream_state": {"stream": "a", "expected_state": expected}}]
    call = await append(client, {"records": [record("a")], "checks": checks})
    assert (call.details[0]["reason"], lengths(node, "a")) == ("APPEND_CONSISTENCY_VIOLATION", [1])
    assert (await client.ask("Streams/Delete", **named("a"), any={})).code == "OK"
