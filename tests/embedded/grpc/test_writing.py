"""Invalid and late appends in a BatchAppend call, and deletes that expect their stream to exist."""

from uuid import uuid4

import pytest
import trio

from tests.grpc.client import named, open_client, proposed
from trio_extreme.embedded import open_cluster

ANY = {"any": {}}


def batch(options, *events, is_final=True):
    fields = {"options": named("people") | options, "proposed_messages": events or [proposed()], "is_final": is_final}
    return {"correlation_id": {"string": str(uuid4())}, **fields}


def rest_of(first):
    return {"correlation_id": first["correlation_id"], "proposed_messages": [proposed()], "is_final": True}


BAD = {
    "wrong version": (batch({"stream_position": 99}), "ALREADY_EXISTS"),
    "deleted stream": (batch(named("gone") | ANY), "NOT_FOUND"),
    "past deadline": (batch(ANY | {"deadline_21_10_0": {"seconds": 1_500_000_000}}), "DEADLINE_EXCEEDED"),
    "no time": (batch(ANY | {"deadline": {}}), "DEADLINE_EXCEEDED"),
    "no expected version": (batch({}), "INVALID_ARGUMENT"),
    "huge expected version": (batch({"stream_position": 2**63}), "INVALID_ARGUMENT"),
    "no stream name": (batch(named("") | ANY), "INVALID_ARGUMENT"),
    "no type": (batch(ANY, proposed() | {"metadata": {"content-type": "application/json"}}), "INVALID_ARGUMENT"),
    "invalid id": (batch(ANY, proposed(id="none")), "INVALID_ARGUMENT"),
}


@pytest.mark.parametrize("version", ["23.10", "26.1"])
async def test_a_bad_append_fails_alone(node, client):
    await client.ask("Streams/Tombstone", **named("gone"), any={})
    call = client.call("Streams/BatchAppend")
    for name, (request, code) in BAD.items():
        await call.send(request)
        answer = await call.next_answer()
        assert (answer["correlation_id"], answer["error"]["code"]) == (request["correlation_id"], code), name
    await call.send(batch(ANY | {"deadline_21_10_0": {"seconds": 9_000_000_000}}))
    assert "success" in await call.next_answer()
    assert node.store.last_number("people") == 0


async def test_the_rest_of_an_append_that_failed_is_ignored(node, client):
    call, first = client.call("Streams/BatchAppend"), batch(ANY, proposed(id="none"), is_final=False)
    await call.send(first, rest_of(first))
    assert (await call.next_answer())["error"]["code"] == "INVALID_ARGUMENT"
    assert await call.next_answer() is None
    assert (node.store.last_number("people"), call.ended.is_set()) == (-1, False)


@pytest.mark.parametrize(
    ("deadline", "pause", "is_written"),
    [
        ({}, 1.9, True),
        ({}, 2.1, False),
        ({"deadline": {"seconds": 9}}, 2.1, False),
        ({"deadline": {"seconds": 1}}, 1.1, False),
    ],
)
async def test_an_append_in_pieces_has_two_seconds_at_most(node, client, deadline, pause, is_written):
    call, first = client.call("Streams/BatchAppend"), batch(ANY | deadline, is_final=False)
    await call.send(first)
    await trio.sleep(pause)
    await call.send(rest_of(first))
    await trio.sleep(5)
    (answer,) = call.answers
    assert answer.get("error", {}).get("code") == (None if is_written else "DEADLINE_EXCEEDED")
    assert node.store.last_number("people") == (1 if is_written else -1)


@pytest.mark.parametrize("method", ["Streams/Delete", "Streams/Tombstone"])
async def test_a_delete_may_expect_that_the_stream_exists(client, method):
    missing = await client.ask(method, **named("people"), stream_exists={})
    assert (missing.code, missing.status["actual-version"]) == ("FAILED_PRECONDITION", "-1")
    await client.append("people", proposed())
    assert (await client.ask(method, **named("people"), stream_exists={})).code == "OK"


async def test_a_follower_passes_such_a_delete_on(autojump_clock):
    async with (
        open_cluster(port=None, version="26.1", insecure=True) as cluster,
        open_client(cluster.replicas[0]) as client,
    ):
        await client.append("people", proposed())
        assert (await client.ask("Streams/Delete", **named("people"), stream_exists={})).code == "OK"
        assert cluster.master.store.is_soft_deleted("people")
