"""Which order of changes a node keeps: the one that servers keep, and no more."""

from random import Random
from uuid import uuid4

import pytest
import trio

from tests.embedded.raw_client import ADMIN, append, connect_raw, new_events, pack
from tests.grpc.client import named, open_client, proposed
from trio_extreme.embedded import User, open_node
from trio_extreme.model.values import Credentials
from trio_extreme.wire.commands import Command

JANE = Credentials("jane", "secret")
COUNT = 40


async def order_over_tcp(credentials, *, seed=0, version="23.10", **options):
    """Send appends to one stream together, and return their indexes in the order of the stream."""
    users = {"jane": User("secret")}
    async with open_node(port=None, version=version, users=users, random=Random(seed), **options) as node:
        raw, events = await connect_raw(node), new_events(COUNT)
        frames = [pack(Command.WRITE_EVENTS, append("people", [event]), credentials) for event in events]
        await raw.stream.send_all(b"".join(frames))
        assert len(await raw.receive_for(0.1)) == COUNT
        ids = [event.event_id for event in events]
        return [ids.index(record.id) for record in node.store.records("people")]


async def test_over_tcp_appends_of_other_users_change_places_as_the_seed_decides(autojump_clock):
    order = await order_over_tcp(JANE)
    assert order != sorted(order) == list(range(COUNT))
    assert await order_over_tcp(JANE) == order != await order_over_tcp(JANE, seed=1)


@pytest.mark.parametrize(
    ("credentials", "options"), [(ADMIN, {}), (JANE, {"insecure": True}), (JANE, {"version": "5.0"})]
)
async def test_over_tcp_the_order_holds_if_no_rights_are_looked_up(credentials, options, autojump_clock):
    assert await order_over_tcp(credentials, **options) == list(range(COUNT))


@pytest.fixture
async def node(autojump_clock):
    async with open_node(port=None, version="26.1", insecure=True, random=Random(0)) as node:
        yield node


@pytest.fixture
async def client(node):
    async with open_client(node) as client:
        await client.connection.ping()
        yield client


def batch(stream, type="tested"):
    options, events = named(stream) | {"any": {}}, [proposed(type=type)]
    return {
        "correlation_id": {"string": str(uuid4())},
        "options": options,
        "proposed_messages": events,
        "is_final": True,
    }


def types_of(node, stream):
    return [record.event.event_type for record in node.store.records(stream)]


async def test_over_grpc_the_order_holds_only_within_a_call(node, client):
    calls = {name: client.call("Streams/BatchAppend") for name in "ab"}
    for number in range(COUNT):
        for name, call in calls.items():
            await call.send(batch("people", f"{name}{number}"))
    await trio.sleep(1)
    stored = types_of(node, "people")
    for name in calls:
        assert [one for one in stored if one[0] == name] == [f"{name}{number}" for number in range(COUNT)]
    assert stored != [f"{name}{number}" for number in range(COUNT) for name in calls]


@pytest.mark.parametrize("first", ["delete", "append"])
async def test_over_grpc_a_delete_overtakes_and_is_overtaken(node, client, first):
    appends, outcomes = client.call("Streams/BatchAppend"), set()
    for stream in map(str, range(COUNT)):
        await client.append(stream, proposed())
        if first == "append":
            await appends.send(batch(stream))
        await client.call("Streams/Delete").send({"options": named(stream) | {"any": {}}}, end=True)
        if first == "delete":
            await appends.send(batch(stream))
        await trio.sleep(1)
        outcomes.add(node.store.is_soft_deleted(stream))
    assert outcomes == {True, False}


async def test_a_client_that_ends_its_side_early_gets_one_more_answer(node, client):
    call = client.call("Streams/BatchAppend")
    await call.send(*(batch("people", str(number)) for number in range(COUNT)), end=True)
    await call.ended.wait()
    assert (call.code, len(call.answers)) == ("OK", 1)
    assert types_of(node, "people") == [str(number) for number in range(COUNT)]
